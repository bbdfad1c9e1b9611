"""Whom a client asks for a worker: coordinators while they live, sidecars when none does, and back without flapping. Pure.

State: the deciders in the order in which they are preferred, the last one that answered, and those that have fallen. Invariants: one that
did not answer has fallen until it has answered for STEADY_S, whether questions or probes; who has fallen is asked only after all others.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, Generic

from roost.cluster.limits import MAX_SIDECARS
from roost.flow.effects import TargetT

STEADY_S: Final = 2.0  # of answers, before one that had fallen is preferred again
PROBE_S: Final = 0.25  # between probes of one that has just fallen, or answers again
LATEST_PROBE_S: Final = 1.0  # of one that has long been gone: each costs a connection attempt


@dataclass(slots=True)
class _Fallen:
    """`answers_since`: infinite while it does not answer."""

    probe_at: float
    pause_s: float = PROBE_S
    answers_since: float = math.inf


class SchedulerPool(Generic[TargetT]):
    """`coordinators` are preferred to `sidecars`; within each the last one that answered, then the others as they were given."""

    def __init__(self, coordinators: Sequence[TargetT], sidecars: Iterable[TargetT] = ()) -> None:
        self._ranks = dict.fromkeys(coordinators, 0)
        self._given = len(self._ranks)
        self._good: TargetT | None = None
        self._fallen: dict[TargetT, _Fallen] = {}
        self._order: tuple[TargetT, ...] | None = None
        self.learn(sidecars)

    def learn(self, sidecars: Iterable[TargetT]) -> None:
        """There are these sidecars, too."""
        for sidecar in sidecars:
            if sidecar not in self._ranks and len(self._ranks) < self._given + MAX_SIDECARS:
                self._ranks[sidecar] = 1
                self._order = None

    def order(self) -> tuple[TargetT, ...]:
        """All of them, in the order in which they are to be asked now."""
        if self._order is None:
            self._order = tuple(sorted(self._ranks, key=self._preference))
        return self._order

    def _preference(self, target: TargetT) -> tuple[bool, float, int, bool]:
        fallen = self._fallen.get(target)
        return (fallen is not None, 0.0 if fallen is None else fallen.answers_since, self._ranks[target], target != self._good)

    def answered(self, target: TargetT, now: float) -> None:
        """It said something: a decision, a refusal, or that it lives."""
        fallen = self._fallen.get(target)
        if fallen is None:
            if target != self._good:
                self._good, self._order = target, None
            return
        if fallen.answers_since == math.inf:
            fallen.answers_since, self._order = now, None
        fallen.probe_at, fallen.pause_s = now + PROBE_S, PROBE_S
        if now - fallen.answers_since >= STEADY_S:
            del self._fallen[target]
            self._order = None

    def failed(self, target: TargetT, now: float) -> None:
        """It was not reached, did not answer in time, or is stopping."""
        fallen = self._fallen.get(target)
        if fallen is None:
            fallen = self._fallen[target] = _Fallen(now)
        elif fallen.answers_since == math.inf:
            fallen.pause_s = min(LATEST_PROBE_S, 2 * fallen.pause_s)
        fallen.probe_at, fallen.answers_since, self._order = now + fallen.pause_s, math.inf, None

    def next_probe(self) -> float | None:
        """When somebody should be probed; None while nobody has fallen, or there is no choice."""
        return min((fallen.probe_at for fallen in self._fallen.values()), default=None) if len(self._ranks) > 1 else None

    def to_probe(self, now: float) -> tuple[TargetT, ...]:
        """Who should be asked now whether it lives; `answered` or `failed` is to be told of each."""
        return tuple(target for target, fallen in self._fallen.items() if fallen.probe_at <= now)

    def __iter__(self) -> Iterator[TargetT]:
        return iter(self.order())

    def __len__(self) -> int:
        return len(self._ranks)

    def __repr__(self) -> str:
        return f"<Deciders {', '.join(f'{target} (fallen)' if target in self._fallen else str(target) for target in self)}>"
