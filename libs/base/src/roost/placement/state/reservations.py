"""Decisions that no report has shown yet, so that a burst between two reports spreads instead of piling up.

So do loads that workers were told to begin: until a report shows one, it counts as a request that is on its way to its model, and the
memory as taken. Else whoever decides next would have another model loaded there, and each would put out the other. Whoever wants to know
whether a worker was told, policies and plans alike, asks here.

State: open reservations in the order they were made, and one `ReservationTotals` a worker that holds and sums its own. Invariants: a tally's counts
are the sums of its open reservations; none is older than the bound after `expire`. Whoever drops reservations is told which workers
became lighter. Time never goes back.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Container, Iterable
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field

from roost.cluster.names import PRIORITIES
from roost.cluster.tracking.worker_entry import WorkerEntry, is_later_life
from roost.cluster.values import value
from roost.cluster.worker_state import DecisionOutcome

SIMPLE_REPORTER_BOUND_S = 1.0  # a reporter that lists no arrivals has counted a request by its next report after this
TOLD_FOR_S = 1.0  # a worker that was told to load a model reports that it does by then, or has not heard of it


@dataclass(slots=True)
class ReservationTotals:
    """Open reservations of one worker, oldest first, and their counts: in all, by model, and by each priority above the lowest.

    `loads` are the models of those that stand for a load.
    """

    open: dict[str, Reservation] = field(default_factory=dict)
    count: int = 0
    by_priority: list[int] = field(default_factory=lambda: [0] * PRIORITIES)
    by_model: dict[str, int] = field(default_factory=dict)
    loads: dict[str, str] = field(default_factory=dict)

    def at_or_above(self, priority: int) -> int:
        """Those that a request of this priority has to let go first."""
        if priority == 0:
            return self.count
        counts, total = self.by_priority, 0
        for above in range(priority, PRIORITIES):  # compiled, a fifth of the time of a sum of a slice
            total += counts[above]
        return total


@value
class Reservation:
    """One decision on its way. `made_at` is the decider's time in seconds."""

    node_id: str
    model: str
    priority: int
    made_at: float


class Reservations:
    """Bounded by time: at most what was decided within `bound_s`."""

    def __init__(self, *, bound_s: float) -> None:
        self._bound_s = bound_s
        self._open: dict[str, Reservation] = {}
        self._tallies: dict[str, ReservationTotals] = {}
        self._about_to_load: dict[str, dict[str, None]] = {}  # by model the workers, in the order in which they were told
        self.next_expiry = math.inf  # none reaches the bound before: asked with each decision, when nearly always none has

    def open(self) -> tuple[tuple[str, Reservation], ...]:
        """Every open one by its decision, in the order they were made."""
        return tuple(self._open.items())

    def tally(self, node_id: str) -> ReservationTotals:
        """The worker's tally; the same object until the worker is forgotten."""
        tally = self._tallies.get(node_id)
        if tally is None:
            tally = self._tallies[node_id] = ReservationTotals()
        return tally

    def count(self, node_id: str) -> int:
        tally = self._tallies.get(node_id)
        return 0 if tally is None else tally.count

    def make(self, decision_id: str, reservation: Reservation, tally: ReservationTotals | None = None) -> None:
        """Keep one, in the worker's `tally` where the caller has it at hand."""
        model, priority = reservation.model, reservation.priority
        if not self._open:
            self.next_expiry = reservation.made_at + self._bound_s
        self._open[decision_id] = reservation
        if tally is None:
            tally = self.tally(reservation.node_id)
        tally.open[decision_id] = reservation
        tally.count += 1
        if priority:
            tally.by_priority[priority] += 1
        by_model = tally.by_model
        by_model[model] = by_model[model] + 1 if model in by_model else 1

    def make_for_load(self, node_id: str, model: str, now: float) -> None:
        """The worker was told to load the model."""
        name = _name_of_load(node_id, model)
        if name not in self._open:
            self.make(name, Reservation(node_id, model, 0, now))
            self.tally(node_id).loads[name] = model
            self._about_to_load.setdefault(model, {})[node_id] = None

    def about_to_load(self, model: str) -> Collection[str]:
        """The workers that were told to load the model, and whose reports do not show it yet."""
        return self._about_to_load.get(model, ())

    def go_on(self, reservations: Iterable[tuple[str, Reservation]]) -> None:
        """With those that were `open` elsewhere."""
        for name, reservation in reservations:
            if name == _name_of_load(reservation.node_id, reservation.model):
                self.make_for_load(reservation.node_id, reservation.model, reservation.made_at)
            else:
                self.make(name, reservation)

    def drop(self, decision_id: str) -> str | None:
        """Drop one. The worker it was for, or None if it is not open."""
        reservation = self._open.pop(decision_id, None)
        if reservation is None:
            return None
        node_id, model, priority = reservation.node_id, reservation.model, reservation.priority
        tally = self._tallies[node_id]
        del tally.open[decision_id]
        tally.count -= 1
        if tally.loads and tally.loads.pop(decision_id, None) is not None:
            told = self._about_to_load[model]
            del told[node_id]
            if not told:
                del self._about_to_load[model]
        if priority:
            tally.by_priority[priority] -= 1
        by_model = tally.by_model
        if by_model[model] == 1:
            del by_model[model]
        else:
            by_model[model] -= 1
        return node_id

    def reported(self, before: WorkerEntry | None, after: WorkerEntry, *, is_whole: bool) -> None:
        """Drop what this report answers: loads it shows, decisions it names, and unnamed ones of an earlier life or for a simple reporter.

        `is_whole`: it tells all that there is, not only what has changed.
        """
        state = after.state
        if self._about_to_load:
            self.drop_loads(state.node_id, state.models, after.received_at)
        if is_whole and before is not None and is_later_life(before.state, state):
            self.drop_made_before(state.node_id, math.inf)
        elif state.outcomes:  # the placer settles them; without their reservations its followers hear of this worker once, not twice
            self.drop_reached(state.node_id, state.outcomes)
        elif state.epoch == 0:
            self.drop_made_before(state.node_id, after.received_at - SIMPLE_REPORTER_BOUND_S)

    def drop_reached(self, node_id: str, outcomes: tuple[DecisionOutcome, ...]) -> None:
        """Drop those for this worker that its report names."""
        tally = self._tallies.get(node_id)
        if tally is None:
            return
        for outcome in outcomes:
            if outcome.decision_id in tally.open:
                self.drop(outcome.decision_id)

    def drop_loads(self, node_id: str, shown: Container[str], now: float) -> None:
        """Drop the loads that the worker's report has `shown`, and those that it should have."""
        tally = self._tallies.get(node_id)
        if tally is not None and tally.loads:
            for name, model in tuple(tally.loads.items()):
                if model in shown or tally.open[name].made_at + TOLD_FOR_S <= now:
                    self.drop(name)

    def drop_made_before(self, node_id: str, before: float) -> bool:
        """Drop the worker's reservations that were made before then; True if there were any."""
        tally = self._tallies.get(node_id)
        if tally is None or tally.count == 0:
            return False
        old = [decision_id for decision_id, reservation in tally.open.items() if reservation.made_at < before]
        for decision_id in old:
            self.drop(decision_id)
        return bool(old)

    def expire(self, now: float) -> AbstractSet[str]:
        """Drop those that have reached the bound; the workers they were for."""
        if now < self.next_expiry:
            return frozenset()
        expired: list[str] = []
        self.next_expiry = math.inf
        for decision_id, reservation in self._open.items():
            if reservation.made_at + self._bound_s > now:
                self.next_expiry = reservation.made_at + self._bound_s
                break
            expired.append(decision_id)
        # In order, so that a run can be repeated.
        return dict.fromkeys([node_id for decision_id in expired if (node_id := self.drop(decision_id)) is not None]).keys()

    def forget(self, node_id: str) -> None:
        """The worker is not known any more."""
        self.drop_made_before(node_id, float("inf"))
        self._tallies.pop(node_id, None)

    def __len__(self) -> int:
        return len(self._open)

    def __repr__(self) -> str:
        workers = sum(tally.count > 0 for tally in self._tallies.values())
        return f"<Reservations {len(self)} open on {workers} workers, bound {self._bound_s:g} s>"


def _name_of_load(node_id: str, model: str) -> str:
    """No decision is called so."""
    return f"load of {model} on {node_id}"
