"""One generation's way through the deciders: who is asked next, how long each has to answer, and what became of those before. Pure.

State: the deciders in the order of this round, how many of them were asked, and why each did not answer. Invariant: whoever was asked is
told to `SchedulerPool`, which all generations of a client share, as answering or as failed.
"""

from __future__ import annotations

from typing import Generic

from roost.flow.config import WAITING_SILENCE_S, FlowConfig
from roost.flow.effects import TargetT
from roost.flow.errors import ClusterUnreachable, Failure
from roost.flow.schedulers import SchedulerPool


class SchedulerRound(Generic[TargetT]):
    """`is_waiting`: the one that is asked lets the request wait, and says so every second."""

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
        """Where there is only one, nothing is won by leaving it."""
        return self._terms.answer_s if len(self._round) == 1 else min(self._terms.answer_s, self._terms.patience_s)

    @property
    def answer_s(self) -> float:
        """What the one that is asked may take until its next word."""
        return max(WAITING_SILENCE_S, self._patience_s) if self.is_waiting else self._patience_s

    @property
    def silent(self) -> Failure:
        """What is said of the one that is asked if it takes longer."""
        return Failure(str(self._round[self._asked - 1]), f"did not answer within {self.answer_s:g} s")

    @property
    def is_round_over(self) -> bool:
        return self._asked >= len(self._round)

    def next(self) -> TargetT:
        """Who is asked now: the next of this round, or the first of a new one."""
        if self._asked == 0 or self.is_round_over:
            self._begin()
        self._asked += 1
        self.is_waiting = False
        return self._round[self._asked - 1]

    def answered(self, now: float) -> None:
        """The one that was asked has said something."""
        self._deciders.answered(self._round[self._asked - 1], now)
        self._failures.clear()
        self._patience_s = self._first_patience_s()

    def rest(self) -> None:
        """Whoever is asked next is the first again."""
        self._asked = 0

    def failed(self, failure: Failure, now: float) -> None:
        """The one that was asked was not reached, did not answer in time, or is stopping."""
        self._failures.append(failure)
        self._deciders.failed(self._round[self._asked - 1], now)

    def nobody_answered(self) -> ClusterUnreachable:
        """All were tried. They may only be slow, so the next round has twice the patience."""
        error = ClusterUnreachable(self._failures)
        self._failures.clear()
        self._patience_s = min(self._terms.answer_s, 2 * self._patience_s)
        return error

    def __repr__(self) -> str:
        return f"<Asking {self._asked}/{len(self._round)}, {self._patience_s:g} s each>"
