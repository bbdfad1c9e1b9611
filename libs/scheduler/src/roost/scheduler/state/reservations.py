"""Reservations: requests assigned to a worker that its reports do not show yet. Counting them stops a burst from all going to one worker.

A load command is reserved too, as one request for its model plus the model's memory. Otherwise the next decision could load a second model
on the same worker, and the two would evict each other.

Invariants: each worker's `ReservationTotals` sums its open reservations; none is older than `bound_s` after `expire`; time never decreases.
"""

import math
from collections.abc import Collection, Iterable, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from typing import NamedTuple

from roost.cluster.models.replicas import find_replica
from roost.cluster.names import PRIORITIES
from roost.cluster.replica import Replica, place_of, to_wire_name
from roost.cluster.tracking.worker_entry import WorkerEntry, has_restarted
from roost.cluster.values import value
from roost.cluster.worker_state import DecisionOutcome, ModelStatus

SIMPLE_REPORTER_BOUND_S = 1.0  # a worker that reports no outcomes is assumed to include a request in its reports after this
LOAD_COMMAND_TIMEOUT_S = 1.0  # a load command that is not reported within this time is assumed lost


class ReservedWork(NamedTuple):
    """The expected prefill and the prompt tokens of requests that are on their way to a server."""

    prefill_ms: int = 0  # an integer, so that sums do not drift
    prompt_tokens: int = 0

    @property
    def prefill_s(self) -> float:
        return self.prefill_ms / 1000


NO_RESERVED_WORK = ReservedWork()


@dataclass(slots=True)
class ReservationTotals:
    """Counts of the requests and model loads that were assigned to one worker, but that its reports do not show yet.

    `by_model` and `work` are about each model's first replica, and the other counts about the whole worker.
    """

    open: dict[str, Reservation] = field(default_factory=dict)  # by id, oldest first
    count: int = 0
    by_priority: list[int] = field(default_factory=lambda: [0] * PRIORITIES)  # priority 0 is not counted
    by_model: dict[str, int] = field(default_factory=dict)
    loads: dict[str, Replica] = field(default_factory=dict)  # by reservation id, for load commands
    work: dict[str, ReservedWork] = field(default_factory=dict)  # by model, if there is any
    further: dict[Replica, ReservationTotals] = field(default_factory=dict)  # the part for each replica but the first

    def of_replica(self, replica: Replica) -> ReservationTotals:
        """Return the part for one of the worker's further replicas. It is updated in place."""
        totals = self.further.get(replica)
        if totals is None:
            totals = self.further[replica] = ReservationTotals()
        return totals

    def by_replica(self) -> dict[Replica, int]:
        """Return the count of each replica that has any."""
        counts = {Replica(model): count for model, count in self.by_model.items()}
        for replica, part in self.further.items():
            if part.count:
                counts[replica] = part.count
        return counts

    def count_for(self, replica: Replica) -> int:
        """Count one replica's requests and loads."""
        totals = self if replica.number == 1 else self.further.get(replica)
        return 0 if totals is None else totals.by_model.get(replica.model, 0)

    def count_in(self, decision_id: str, reservation: Reservation) -> None:
        """Add a reservation to the counts of the whole worker."""
        self.open[decision_id] = reservation
        self.count += 1
        if reservation.priority:
            self.by_priority[reservation.priority] += 1

    def count_out(self, decision_id: str) -> None:
        """Reverse `count_in`."""
        reservation = self.open.pop(decision_id)
        self.count -= 1
        if reservation.priority:
            self.by_priority[reservation.priority] -= 1

    def add(self, decision_id: str, reservation: Reservation) -> None:
        """Add a reservation to the totals of its own replica."""
        self.count_in(decision_id, reservation)
        model = reservation.model
        self.by_model[model] = self.by_model.get(model, 0) + 1
        if reservation.work is not None:
            self.add_work(model, reservation.work, 1)

    def remove(self, decision_id: str, reservation: Reservation) -> None:
        """Reverse `add`."""
        self.count_out(decision_id)
        model = reservation.model
        self.by_model[model] -= 1
        if not self.by_model[model]:
            del self.by_model[model]
        if reservation.work is not None:
            self.add_work(model, reservation.work, -1)

    def add_work(self, model: str, work: ReservedWork, sign: int) -> None:
        before = self.work.pop(model, NO_RESERVED_WORK)
        after = ReservedWork(before.prefill_ms + sign * work.prefill_ms, before.prompt_tokens + sign * work.prompt_tokens)
        if after != NO_RESERVED_WORK:
            self.work[model] = after

    def at_or_above(self, priority: int) -> int:
        """Count the requests with at least this priority that are assigned to the worker but not yet reported by it."""
        if priority == 0:
            return self.count
        counts, total = self.by_priority, 0
        for above in range(priority, PRIORITIES):  # 5 times faster than sum() of a slice when compiled
            total += counts[above]
        return total


@value
class Reservation:
    """A request assigned to a worker that has not reported it yet. `number` is its replica's. `made_at` is scheduler time."""

    node_id: str
    model: str
    priority: int
    made_at: float
    work: ReservedWork | None = None
    number: int = 1

    @property
    def replica(self) -> Replica:
        return Replica(self.model, self.number)


class Reservations:
    """All requests and loads assigned to workers but not reported by them yet, oldest first. Each expires after `bound_s` seconds."""

    def __init__(self, *, bound_s: float) -> None:
        self._bound_s = bound_s
        self._open: dict[str, Reservation] = {}
        self._totals: dict[str, ReservationTotals] = {}
        self._about_to_load: dict[str, dict[str, None]] = {}  # model -> places, in command order
        self.next_expiry = math.inf  # lower bound on the next expiry; a cheap check for every decision

    def open(self) -> tuple[tuple[str, Reservation], ...]:
        """Return the requests assigned to workers but not yet reported by them, as (decision id, reservation) pairs, oldest first."""
        return tuple(self._open.items())

    def totals(self, node_id: str) -> ReservationTotals:
        """Return the counts of requests assigned to the worker but not yet reported by it. The returned object is updated in place."""
        totals = self._totals.get(node_id)
        if totals is None:
            totals = self._totals[node_id] = ReservationTotals()
        return totals

    def count(self, node_id: str) -> int:
        totals = self._totals.get(node_id)
        return 0 if totals is None else totals.count

    def make(self, decision_id: str, reservation: Reservation, totals: ReservationTotals | None = None) -> None:
        """Reserve a slot on a worker for a request just routed to it, until the worker confirms that the request arrived.

        `totals` is that worker's reservation counters. They are looked up if omitted.
        """
        if not self._open:
            self.next_expiry = reservation.made_at + self._bound_s
        self._open[decision_id] = reservation
        if totals is None:
            totals = self.totals(reservation.node_id)
        if reservation.number > 1:
            totals.count_in(decision_id, reservation)
            totals = totals.of_replica(reservation.replica)
        totals.add(decision_id, reservation)

    def make_for_load(self, node_id: str, replica: Replica, now: float) -> None:
        """Reserve memory and 1 request slot on a worker ordered to load a replica, until it reports that. Idempotent."""
        name = _load_reservation_id(node_id, replica)
        if name not in self._open:
            self.make(name, Reservation(node_id, replica.model, 0, now, number=replica.number))
            self.totals(node_id).loads[name] = replica
            self._about_to_load.setdefault(replica.model, {})[place_of(node_id, replica.number)] = None

    def about_to_load(self, model: str) -> Collection[str]:
        """Return the places to which a load of the model was ordered that has not been reported yet."""
        return self._about_to_load.get(model, ())

    def restore(self, reservations: Iterable[tuple[str, Reservation]]) -> None:
        """Restore from a snapshot the requests that were assigned to workers but not yet reported by them."""
        for name, reservation in reservations:
            if name == _load_reservation_id(reservation.node_id, reservation.replica):
                self.make_for_load(reservation.node_id, reservation.replica, reservation.made_at)
            else:
                self.make(name, reservation)

    def drop(self, decision_id: str) -> str | None:
        """Stop holding worker capacity for this routing decision. Return the worker's name, or None if nothing was held."""
        reservation = self._open.pop(decision_id, None)
        if reservation is None:
            return None
        node_id, model = reservation.node_id, reservation.model
        totals = self._totals[node_id]
        if reservation.number > 1:
            totals.count_out(decision_id)
            totals.further[reservation.replica].remove(decision_id, reservation)
        else:
            totals.remove(decision_id, reservation)
        if totals.loads and totals.loads.pop(decision_id, None) is not None:
            places = self._about_to_load[model]
            del places[place_of(node_id, reservation.number)]
            if not places:
                del self._about_to_load[model]
        return node_id

    def apply_report(self, before: WorkerEntry | None, after: WorkerEntry, *, is_whole: bool) -> None:
        """Release the slots and memory reserved for requests and load commands, once the worker reports receiving them.

        A worker restart releases all of its reservations. Restarts are detected only in full reports (`is_whole`), not in deltas. For a
        worker that does not confirm individual requests, reservations expire after a fixed time.
        """
        state = after.state
        if self._about_to_load:
            self.drop_loads(state.node_id, state.models, after.received_at)
        if is_whole and before is not None and has_restarted(before.state, state):
            self.drop_made_before(state.node_id, math.inf)
        elif state.outcomes:  # drop them before `settle` would, so that fleet listeners are notified only once
            self.drop_confirmed(state.node_id, state.outcomes)
        elif state.epoch == 0:
            self.drop_made_before(state.node_id, after.received_at - SIMPLE_REPORTER_BOUND_S)

    def drop_confirmed(self, node_id: str, outcomes: tuple[DecisionOutcome, ...]) -> None:
        """Release the slots reserved for requests on their way to a worker, once its report (`outcomes`) shows that they arrived."""
        totals = self._totals.get(node_id)
        if totals is None:
            return
        for outcome in outcomes:
            if outcome.decision_id in totals.open:
                self.drop(outcome.decision_id)

    def drop_loads(self, node_id: str, models: Mapping[str, ModelStatus], now: float) -> None:
        """Release the memory and slots reserved on a worker for model loads, once those loads have started or timed out.

        `models` are those that the worker now lists as loading or loaded.
        """
        totals = self._totals.get(node_id)
        if totals is not None and totals.loads:
            for name, replica in tuple(totals.loads.items()):
                if find_replica(models, replica) is not None or totals.open[name].made_at + LOAD_COMMAND_TIMEOUT_S <= now:
                    self.drop(name)

    def drop_made_before(self, node_id: str, before: float) -> bool:
        """Stop holding the worker's capacity for requests assigned to it before the time `before`. Return whether there were any."""
        totals = self._totals.get(node_id)
        if totals is None or totals.count == 0:
            return False
        old = [decision_id for decision_id, reservation in totals.open.items() if reservation.made_at < before]
        for decision_id in old:
            self.drop(decision_id)
        return bool(old)

    def expire(self, now: float) -> AbstractSet[str]:
        """Stop holding capacity for assigned requests that their worker did not confirm in time. Return the affected workers."""
        if now < self.next_expiry:
            return frozenset()
        expired: list[str] = []
        self.next_expiry = math.inf
        for decision_id, reservation in self._open.items():
            if reservation.made_at + self._bound_s > now:
                self.next_expiry = reservation.made_at + self._bound_s
                break
            expired.append(decision_id)
        # A dict keeps the order, for reproducibility.
        return dict.fromkeys([node_id for decision_id in expired if (node_id := self.drop(decision_id)) is not None]).keys()

    def forget(self, node_id: str) -> None:
        """Drop all state of a removed worker."""
        self.drop_made_before(node_id, float("inf"))
        self._totals.pop(node_id, None)

    def __len__(self) -> int:
        return len(self._open)


def _load_reservation_id(node_id: str, replica: Replica) -> str:
    """Build the id under which a worker's memory is reserved for a load. It cannot collide with the ids used for requests."""
    return f"load of {to_wire_name(replica.key)} on {node_id}"  # recordings store it
