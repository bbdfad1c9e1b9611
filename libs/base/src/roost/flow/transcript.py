"""The client's record of a generation so far, from which another worker can resume it."""

from array import array
from dataclasses import dataclass

from roost.cluster.chat import is_plain_text
from roost.cluster.fingerprints import weights_digest
from roost.cluster.limits import MAX_WAITED_S
from roost.flow.stream_events import Accepted, Exactness, ResumePolicy, Started, Token


@dataclass(frozen=True, slots=True)
class ResumeState:
    """The tokens generated so far, and the other state that a new worker needs to resume a generation."""

    tokens: tuple[Token, ...]
    fingerprint: str  # identifies the first worker's weights and settings; may be empty
    resumes: int  # earlier failovers and migrations
    exactness: Exactness  # whether they left the output unchanged
    approximate_because: str
    handed_over_s: float | None = None  # time since a planned migration; None after a failure
    handed_over_by: str = ""  # the worker that it migrated from

    @property
    def ids(self) -> tuple[int, ...]:
        """The ids of the tokens generated so far, or an empty tuple if any id is unknown."""
        ids = tuple(token.id for token in self.tokens)
        return () if any(one < 0 for one in ids) else ids

    @property
    def text(self) -> str:
        return "".join(token.text for token in self.tokens)


class PackedTokens:
    """Stores a stream's tokens in a sixth of the memory of `Token` objects, because a gateway keeps them for every stream."""

    __slots__ = ("_deltas", "_numbers", "_text", "count")

    def __init__(self) -> None:
        self.count = 0
        self._numbers = array("q")  # per token: its id and the end offset of its text
        self._text = bytearray()
        self._deltas: dict[int, str] = {}

    def append(self, token: Token) -> None:
        self._text += token.text.encode()
        self._numbers.append(token.id)
        self._numbers.append(len(self._text))
        if token.delta:
            self._deltas[self.count] = token.delta
        self.count += 1

    @property
    def are_plain_text(self) -> bool:
        """Whether all tokens are plain text. Another worker cannot resume a stream that contains a tool call or reasoning."""
        return all(map(is_plain_text, self._deltas.values()))

    def unpacked(self) -> tuple[Token, ...]:
        """Rebuild the stream's `Token` objects from their compact storage, in order."""
        tokens, begins_at = [], 0
        for index in range(self.count):
            ends_at = self._numbers[2 * index + 1]
            tokens.append(Token(index, self._numbers[2 * index], self._text[begins_at:ends_at].decode(), self._deltas.get(index, "")))
            begins_at = ends_at
        return tuple(tokens)


class Transcript:
    """The client's record of a generation so far, kept for failover: its tokens, its sampling seed and the first worker's settings."""

    __slots__ = (
        "_began_with",
        "approximate_because",
        "doubts_weights",
        "exactness",
        "fingerprint",
        "handed_over_at",
        "handed_over_by",
        "relayed_tokens",
        "resumes",
        "seed",
        "tokens",
    )

    def __init__(self) -> None:
        self.tokens = PackedTokens()
        self.seed: int | None = None
        self.fingerprint = ""
        self._began_with = ""  # the fingerprint of the first output, also of a forwarded stream
        self.doubts_weights = False  # a worker that is to resume has not yet shown that it has the same weights
        self.resumes = 0
        self.exactness = Exactness.UNKNOWN
        self.approximate_because = ""
        self.handed_over_at: float | None = None  # the time of a planned migration; None after a failure
        self.handed_over_by = ""
        self.relayed_tokens: int | None = None  # of a forwarded stream, whose events the caller keeps; None before its first event

    @property
    def has_output(self) -> bool:
        """Whether the caller has received any output: a token, or an event of an HTTP stream that is passed through."""
        return self.tokens.count > 0 or self.relayed_tokens is not None

    def on_call(self) -> None:
        """Record that a worker is being called."""
        self.doubts_weights = self.has_output and bool(weights_digest(self._began_with))

    def _on_fingerprint(self, fingerprint: str) -> None:
        if not self.has_output:
            self._began_with = fingerprint
        elif fingerprint:
            self.doubts_weights = False

    def on_accepted(self, step: Accepted) -> None:
        """Save the worker's sampling seed and engine settings for use in a failover. They are fixed once the first token has arrived."""
        self._on_fingerprint(step.fingerprint)
        if not self.tokens.count:
            self.seed, self.fingerprint = step.seed, step.fingerprint

    def on_started(self, step: Started) -> None:
        """Record that an engine has started or resumed the generation."""
        self._on_fingerprint(step.fingerprint or self._began_with)
        if not self.tokens.count:
            self.fingerprint = step.fingerprint or self.fingerprint
        else:
            self.resumes += 1
        self.exactness, self.approximate_because = step.exactness, step.approximate_because

    def on_worker_left(self, worker_id: str, handed_over_at: float | None) -> None:
        """Record that the stream lost its worker. `handed_over_at` is the time of a planned migration, or None after a failure."""
        self.handed_over_at, self.handed_over_by = handed_over_at, "" if handed_over_at is None else worker_id

    def resume_mismatch(self, step: Accepted | Started, policy: ResumePolicy) -> str:
        """Return why the new worker's output after a failover is not an acceptable continuation under `policy`, or "" if it is."""
        if self.doubts_weights and weights_digest(step.fingerprint) not in ("", weights_digest(self._began_with)):
            return "has other weights under this model's name"
        if self.relayed_tokens is not None:
            return ""
        emitted = self.tokens.count
        if isinstance(step, Accepted):
            return "" if step.resumed_from == emitted else f"would resume at token {step.resumed_from}, expected token {emitted}"
        if emitted and policy is ResumePolicy.EXACT and step.exactness is not Exactness.EXACT:
            return f"cannot resume exactly: {step.approximate_because or 'no reason given'}"
        return ""

    def resume_state(self, now: float) -> ResumeState | None:
        """Return what a new worker needs to resume this generation, such as the tokens so far. Return None before the first token."""
        if not self.has_output:
            return None
        handed_over_s = None if self.handed_over_at is None else min(MAX_WAITED_S, max(0.0, now - self.handed_over_at))
        return ResumeState(
            self.tokens.unpacked(),
            self.fingerprint,
            self.resumes,
            self.exactness,
            self.approximate_because,
            handed_over_s,
            self.handed_over_by,
        )
