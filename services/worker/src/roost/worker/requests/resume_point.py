"""The output that a client received before its request moved to this worker. Validation errors use the field names of worker.proto."""

from dataclasses import dataclass
from typing import Final

from roost.cluster.errors import InvalidField
from roost.cluster.limits import MAX_WAITED_S
from roost.cluster.names import check_worker_name
from roost.worker.engines.interface import Resume, ResumePolicy

MAX_TOKEN_ID: Final = 2**31 - 1
MAX_TOKENS: Final = 1_048_576  # covers the longest context windows
MAX_TEXT_BYTES: Final = 8 * 1024 * 1024  # half of the gRPC message limit; the prompt may use the other half
MAX_FINGERPRINT: Final = 1_024
MAX_REASON: Final = 512
MAX_RESUMES: Final = 1_000_000
UNKNOWN_REASON: Final = "an earlier resume was approximate"


@dataclass(frozen=True, slots=True)
class Generated:
    """The output that a client received before its request moved to this worker. Raises InvalidField if a field is out of range."""

    ids: tuple[int, ...] = ()
    text: str = ""
    tokens: int = 0  # without this and `ids`, the generation starts over
    fingerprint: str = ""
    resumes: int = 0
    approximate_because: str = ""  # why the output may differ from an uninterrupted run
    handed_over_s: float | None = None  # seconds since the previous worker migrated the request; None if that worker failed
    handed_over_by: str = ""
    seed_was_chosen: bool = False  # by the first worker, not by the caller

    def __post_init__(self) -> None:
        if len(self.ids) > MAX_TOKENS:
            raise InvalidField("generated.ids", f"has {len(self.ids)} entries; at most {MAX_TOKENS} are allowed")
        for at, token in enumerate(self.ids):
            if not 0 <= token <= MAX_TOKEN_ID:
                raise InvalidField(f"generated.ids[{at}]", f"must be 0-{MAX_TOKEN_ID} (got {token}); omit all ids if any is unknown")
        if not 0 <= self.tokens <= MAX_TOKENS:
            raise InvalidField("generated.tokens", f"must be 0-{MAX_TOKENS} (got {self.tokens})")
        if self.ids and self.tokens not in (0, len(self.ids)):
            raise InvalidField(
                "generated.tokens", f"is {self.tokens} but there are {len(self.ids)} ids; give an id for every token, or no ids"
            )
        if self.text and not self.first_index:
            raise InvalidField("generated.tokens", "is 0 but text is set; give the number of tokens received")
        if self.tokens and not self.ids and not self.text:
            raise InvalidField("generated.text", f"is empty but {self.tokens} tokens were received; give their text, or their ids")
        if self.handed_over_s is not None and not 0 <= self.handed_over_s <= MAX_WAITED_S:
            raise InvalidField("generated.handed_over_s", f"must be 0-{MAX_WAITED_S:g} (got {self.handed_over_s:g})")
        if self.handed_over_by:
            check_worker_name(self.handed_over_by, "generated.handed_over_by")
        _check_lengths(self)

    @property
    def first_index(self) -> int:
        """The position in the output at which this worker resumes: the number of tokens that the client already has."""
        return len(self.ids) or self.tokens

    def resume(self, policy: ResumePolicy) -> Resume | None:
        """Return the output so far in the form that an engine needs to resume after a failover, or None if there is no output yet."""
        if not self.first_index:
            return None
        return Resume(self.first_index, self.ids, self.text, self.fingerprint, policy)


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
