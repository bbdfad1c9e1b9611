"""What the caller has of a generation: enough to go on with it elsewhere. Pure."""

from __future__ import annotations

from array import array
from dataclasses import dataclass

from roost.cluster.deltas import is_plain_text
from roost.cluster.limits import MAX_WAITED_S
from roost.flow.stream_events import Accepted, Exactness, ResumePolicy, Started, Token


@dataclass(frozen=True, slots=True)
class ResumeState:
    """What a worker is told that goes on with a generation. `fingerprint` is that of the worker that began, "" if it told none.

    `resumes`: how often it was continued before; `exactness` and `approximate_because` are what was said of it last. `handed_over_s`: since
    the worker before, `handed_over_by`, handed it over; None and "" where that one was lost.
    """

    tokens: tuple[Token, ...]
    fingerprint: str
    resumes: int
    exactness: Exactness
    approximate_because: str
    handed_over_s: float | None = None
    handed_over_by: str = ""

    @property
    def ids(self) -> tuple[int, ...]:
        """One for every token, or none at all where an engine did not tell one."""
        ids = tuple(token.id for token in self.tokens)
        return () if any(one < 0 for one in ids) else ids

    @property
    def text(self) -> str:
        return "".join(token.text for token in self.tokens)


class PackedTokens:
    """The tokens that were told, from the first on, in a sixth of the memory of their objects: a gateway keeps those of all its streams."""

    __slots__ = ("_deltas", "_numbers", "_text", "count")

    def __init__(self) -> None:
        self.count = 0
        self._numbers = array("q")  # of each its id, and where its text ends
        self._text = bytearray()
        self._deltas: dict[int, str] = {}

    def append(self, token: Token) -> None:
        """The next one."""
        self._text += token.text.encode()
        self._numbers.append(token.id)
        self._numbers.append(len(self._text))
        if token.delta:
            self._deltas[self.count] = token.delta
        self.count += 1

    @property
    def are_plain_text(self) -> bool:
        """Whether no token carries a tool call or reasoning, which no other worker could resume."""
        return all(map(is_plain_text, self._deltas.values()))

    def unpacked(self) -> tuple[Token, ...]:
        """As they came."""
        tokens, begins_at = [], 0
        for index in range(self.count):
            ends_at = self._numbers[2 * index + 1]
            tokens.append(Token(index, self._numbers[2 * index], self._text[begins_at:ends_at].decode(), self._deltas.get(index, "")))
            begins_at = ends_at
        return tuple(tokens)


class Transcript:
    """State: the tokens told, and what they depend on. Invariants: tokens are numbered from 0 without gaps; fingerprint and seed are those
    of the worker that told the first of them; what is approximate stays so. `handed_over_at`: when its last worker did that, which
    is `handed_over_by`; None and "" if it was lost.
    """

    __slots__ = ("approximate_because", "exactness", "fingerprint", "handed_over_at", "handed_over_by", "resumes", "seed", "tokens")

    def __init__(self) -> None:
        self.tokens = PackedTokens()
        self.seed: int | None = None
        self.fingerprint = ""
        self.resumes = 0
        self.exactness = Exactness.UNKNOWN
        self.approximate_because = ""
        self.handed_over_at: float | None = None
        self.handed_over_by = ""

    def accepted(self, step: Accepted) -> None:
        """A worker has it."""
        if not self.tokens.count:
            self.seed, self.fingerprint = step.seed, step.fingerprint

    def started(self, step: Started) -> None:
        """Its engine has begun, or goes on."""
        if not self.tokens.count:
            self.fingerprint = step.fingerprint or self.fingerprint
        else:
            self.resumes += 1
        self.exactness, self.approximate_because = step.exactness, step.approximate_because

    def left(self, worker_id: str, handed_over_at: float | None) -> None:
        """Its worker makes no more of it."""
        self.handed_over_at, self.handed_over_by = handed_over_at, "" if handed_over_at is None else worker_id

    def misfit(self, step: Accepted | Started, policy: ResumePolicy) -> str:
        """Why the worker would not go on as it is wanted to; "" if it would."""
        told = self.tokens.count
        if isinstance(step, Accepted):
            return "" if step.resumed_from == told else f"it would begin at token {step.resumed_from} where {told} is due"
        if told and policy is ResumePolicy.EXACT and step.exactness is not Exactness.EXACT:
            return f"it cannot go on exactly: {step.approximate_because or 'it does not say why'}"
        return ""

    def told(self, now: float) -> ResumeState | None:
        """None while there is no token."""
        if not self.tokens.count:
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

    def __repr__(self) -> str:
        return f"<Tale {self.tokens.count} tokens, {self.resumes} resumes, {self.exactness.value}>"
