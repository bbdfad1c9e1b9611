"""One generation's pass through the schedulers: which to call next, with what timeout, and why earlier ones failed. Pure.

Every success and failure is reported to the `SchedulerPool`, which all of a client's generations share.
"""

from __future__ import annotations

from typing import Generic

from roost.flow.config import WAITING_SILENCE_S, FlowConfig
from roost.flow.effects import TargetT
from roost.flow.errors import ClusterUnreachable, Failure
from roost.flow.schedulers import SchedulerPool


class SchedulerRound(Generic[TargetT]):
    """A cursor over the schedulers. `is_waiting` means that the current one has queued the request and sends heartbeats."""

    __slots__ = ("_asked", "_deciders", "_failures", "_patience_s", "_round", "_terms", "is_waiting")

    def __init__(self, deciders: SchedulerPool[TargetT], terms: FlowConfig) -> None:
        self._deciders = deciders
        self._terms = terms
        self._failures: list[Failure] = []
        self.is_waiting = False
        self._begin()
        self._patience_s = self._first_patience_s()

    def another(self) -> SchedulerRound[TargetT]:
        """Return an independent round through the same schedulers."""
        return SchedulerRound(self._deciders, self._terms)

    def _begin(self) -> None:
        self._round = self._deciders.order()
        self._asked = 0

    def _first_patience_s(self) -> float:
        """Return the initial timeout: the long one if there is no other scheduler to fail over to."""
        return self._terms.answer_s if len(self._round) == 1 else min(self._terms.answer_s, self._terms.patience_s)

    @property
    def answer_s(self) -> float:
        """The time that the current scheduler may take until its next message."""
        return max(WAITING_SILENCE_S, self._patience_s) if self.is_waiting else self._patience_s

    @property
    def silent(self) -> Failure:
        """The failure to record if the current scheduler times out."""
        return Failure(str(self._round[self._asked - 1]), f"no response within {self.answer_s:g} s")

    @property
    def is_round_over(self) -> bool:
        return self._asked >= len(self._round)

    def next(self) -> TargetT:
        """Advance to the next scheduler and return it, starting a new round if needed."""
        if self._asked == 0 or self.is_round_over:
            self._begin()
        self._asked += 1
        self.is_waiting = False
        return self._round[self._asked - 1]

    def answered(self, now: float) -> None:
        """Record a response from the current scheduler."""
        self._deciders.answered(self._round[self._asked - 1], now)
        self._failures.clear()
        self._patience_s = self._first_patience_s()

    def rest(self) -> None:
        """Make the next call start again from the preferred scheduler."""
        self._asked = 0

    def failed(self, failure: Failure, now: float) -> None:
        """Record that the current scheduler was unreachable, timed out, or is shutting down."""
        self._failures.append(failure)
        self._deciders.failed(self._round[self._asked - 1], now)

    def nobody_answered(self) -> ClusterUnreachable:
        """Return the error for a round without any response. The timeout doubles, in case the schedulers are only slow."""
        error = ClusterUnreachable(self._failures)
        self._failures.clear()
        self._patience_s = min(self._terms.answer_s, 2 * self._patience_s)
        return error

    def __repr__(self) -> str:
        return f"<SchedulerRound {self._asked}/{len(self._round)}, {self._patience_s:g} s each>"
