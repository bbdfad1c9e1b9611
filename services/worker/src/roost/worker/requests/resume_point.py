"""The output that a client received before its request moved to this worker. Validation errors use the field names of worker.proto."""

from dataclasses import dataclass
from typing import Final

from roost.cluster.errors import InvalidField
from roost.cluster.limits import MAX_WAITED_S
from roost.cluster.names import check_worker_name
from roost.worker.engines.interface import Resume, ResumePolicy

MAX_TOKENS: Final = 1_048_576  # covers the longest context windows
MAX_TEXT_BYTES: Final = 8 * 1024 * 1024  # half of the gRPC message limit; the prompt may use the other half
MAX_FINGERPRINT: Final = 1_024
MAX_REASON: Final = 512
MAX_RESUMES: Final = 1_000_000
UNKNOWN_REASON: Final = "an earlier resume was approximate"


@dataclass(frozen=True, slots=True)
class Generated:
    """The output that a client received before its request moved to this worker. Raises InvalidField if a field is out of range."""

    text: str = ""
    tokens: int = 0  # 0: the generation starts over
    fingerprint: str = ""
    resumes: int = 0
    approximate_because: str = ""  # why the output may differ from an uninterrupted run
    handed_over_s: float | None = None  # seconds since the previous worker migrated the request; None if that worker failed
    handed_over_by: str = ""

    def __post_init__(self) -> None:
        if not 0 <= self.tokens <= MAX_TOKENS:
            raise InvalidField("generated.tokens", f"must be 0-{MAX_TOKENS} (got {self.tokens})")
        if self.text and not self.tokens:
            raise InvalidField("generated.tokens", "is 0 but text is set; give the number of tokens received")
        if self.tokens and not self.text:
            raise InvalidField("generated.text", f"is empty but {self.tokens} tokens were received; give their text")
        if self.handed_over_s is not None and not 0 <= self.handed_over_s <= MAX_WAITED_S:
            raise InvalidField("generated.handed_over_s", f"must be 0-{MAX_WAITED_S:g} (got {self.handed_over_s:g})")
        if self.handed_over_by:
            check_worker_name(self.handed_over_by, "generated.handed_over_by")
        _check_lengths(self)

    def resume(self, policy: ResumePolicy) -> Resume | None:
        """Return the output so far in the form that an engine needs to resume after a failover, or None if there is no output yet."""
        if not self.tokens:
            return None
        return Resume(self.tokens, text=self.text, fingerprint=self.fingerprint, policy=policy)


def _check_lengths(generated: Generated) -> None:
    size_bytes = len(generated.text) if len(generated.text) > MAX_TEXT_BYTES else len(generated.text.encode("utf-8", "replace"))
    if size_bytes > MAX_TEXT_BYTES:
        raise InvalidField("generated.text", f"takes {size_bytes} bytes or more; at most {MAX_TEXT_BYTES} (8 MiB) are allowed")
    if len(generated.fingerprint) > MAX_FINGERPRINT:
        raise InvalidField("generated.fingerprint", f"has {len(generated.fingerprint)} characters; at most {MAX_FINGERPRINT} are allowed")
    if len(generated.approximate_because) > MAX_REASON:
        raise InvalidField(
            "generated.approximate_because", f"has {len(generated.approximate_because)} characters; at most {MAX_REASON} are allowed"
        )
    if not 0 <= generated.resumes <= MAX_RESUMES:
        raise InvalidField("generated.resumes", f"must be 0-{MAX_RESUMES} (got {generated.resumes})")


NOTHING_GENERATED: Final = Generated()
