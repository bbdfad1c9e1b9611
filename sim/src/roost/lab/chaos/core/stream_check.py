"""Check received tokens against the expected output, and measure stalls and goodput."""

from collections.abc import Sequence
from dataclasses import dataclass, field


@dataclass
class CheckedStream:
    """Count one stream's lost, repeated and wrong tokens.

    `expected` holds the token texts from index 0. If `may_differ` is set, only indexes are checked.
    """

    expected: Sequence[str]
    may_differ: bool = False
    next_index: int = 0
    lost: int = 0
    repeated: int = 0
    wrong: int = 0

    def check_token(self, index: int, text: str) -> None:
        """Check a received token's index and text."""
        if index < self.next_index:
            self.repeated += 1
            return
        self.lost += index - self.next_index
        self.next_index = index + 1
        if not self.may_differ and (index >= len(self.expected) or self.expected[index] != text):
            self.wrong += 1

    def complete(self) -> None:
        """Mark the stream as complete, and count expected tokens that never arrived as lost."""
        if self.may_differ:
            return
        self.lost += max(0, len(self.expected) - self.next_index)
        self.next_index = max(self.next_index, len(self.expected))


@dataclass
class StallTracker:
    """Measure token stalls after the first fault, in seconds.

    `recovery_s` is the longest time in which requests were open and none received a token. `longest_s` is the longest wait of a single
    request for its next token, including the first. Time before `begin` is not counted.
    """

    begins: float | None = None
    recovery_s: float = 0.0
    longest_s: float = 0.0
    _open: dict[int, float] = field(default_factory=dict)
    _since: float | None = None

    def begin(self, now: float) -> None:
        """Start measuring token stalls. Call this when the first fault is injected."""
        self.begins = now
        if self._open:
            self._since = now

    def opened(self, request: int, now: float) -> None:
        if not self._open:
            self._since = now
        self._open[request] = now

    def token(self, request: int, now: float) -> None:
        self._measure(request, now)
        self._open[request] = self._since = now

    def closed(self, request: int, now: float) -> None:
        """Stop tracking a request that has completed or failed. The gap between its last token and `now` is measured as a stall."""
        self._measure(request, now)
        del self._open[request]
        if not self._open:
            self._since = None

    def _measure(self, request: int, now: float) -> None:
        if self.begins is None:
            return
        self.longest_s = max(self.longest_s, now - max(self.begins, self._open[request]))
        if self._since is not None:
            self.recovery_s = max(self.recovery_s, now - max(self.begins, self._since))


@dataclass
class GoodputTracker:
    """Arrival times of the tokens of completed requests, for computing goodput."""

    token_times: list[float] = field(default_factory=list)

    def add(self, token_times: Sequence[float]) -> None:
        """Record when each token of a successful request arrived, for computing goodput."""
        self.token_times += token_times

    def rate(self, begins: float, ends: float) -> float:
        """Return the tokens per second between two times."""
        return sum(begins <= at < ends for at in self.token_times) / (ends - begins)
