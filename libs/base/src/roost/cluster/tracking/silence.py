"""Detect workers that stopped reporting (ignoring this scheduler's own stalls), and two running workers that share a name.

Workers are kept in order of last report, so a query takes O(silent workers). Times must not decrease.
"""

import math
from collections import OrderedDict
from collections.abc import Mapping
from typing import Final

from roost.cluster.tracking.worker_entry import WorkerEntry
from roost.cluster.worker_state import Liveness, WorkerState

# A worker is suspect after this long without a report, even with an open stream: a frozen process or dead machine does not close it.
# Workers report at least once a second, and 2 late reports are normal under load.
SUSPECT_AFTER_S = 3.0
# A timer this late means that the scheduler itself stalled. A healthy worker's last report can be 1 s older than the stall, and must not
# look like SUSPECT_AFTER_S of silence afterwards.
STALL_S = 1.5
_DEAD = Liveness.DEAD  # cached: enum member lookup is slow
EXPIRES_AFTER_S: Final = 10.0  # after the last rejected report; the worker retries every 2 s
CONFIRM_AFTER_S: Final = 1.0  # rejected reports must span this long, to rule out late reports from a previous run


class SilenceTracker:
    """Orders workers by the time of their last report. The read-only `alive` and `dead` map each worker's name to that time."""

    def __init__(self) -> None:
        self.alive: OrderedDict[str, float] = OrderedDict()
        self.dead: OrderedDict[str, float] = OrderedDict()
        self.advanced_at = 0.0
        self.counts_from = -math.inf  # end of this scheduler's last stall

    def restore(self, entries: Mapping[str, WorkerEntry], alive: tuple[str, ...], dead: tuple[str, ...]) -> None:
        """Restore, from a snapshot, the lists of alive and dead workers, each ordered by the time of the last report."""
        self.alive.update((node_id, entries[node_id].received_at) for node_id in alive)
        self.dead.update((node_id, entries[node_id].received_at) for node_id in dead)

    def update(self, before: WorkerEntry | None, after: WorkerEntry) -> None:
        """Record when a worker last reported and whether it is marked dead, keeping workers sorted by the time of their last report."""
        node_id, received_at = after.state.node_id, after.received_at
        is_dead = after.liveness is _DEAD
        order = self.dead if is_dead else self.alive
        if before is not None and (before.liveness is _DEAD) is not is_dead:
            del self._order(before)[node_id]
        order[node_id] = received_at
        if before is None or before.received_at != received_at:
            order.move_to_end(node_id)

    def remove(self, entry: WorkerEntry) -> None:
        """Stop tracking a worker that was removed from the cluster."""
        del self._order(entry)[entry.node_id]

    def tick(self, now: float, expected_interval_s: float | None) -> None:
        """Record a timer tick. A very late tick means that this process stalled, so restart every worker's report timeout.

        `expected_interval_s` is the normal time between ticks; None disables the check.
        """
        if expected_interval_s is not None and now - self.advanced_at > expected_interval_s + STALL_S:
            self.counts_from = now
        self.advanced_at = now

    def silent_alive(self, bound_s: float, now: float) -> list[str]:
        """Return the workers, not yet marked dead, that have sent no report for over `bound_s` seconds."""
        cutoff = now - bound_s
        return _silent(self.alive, cutoff) if cutoff > self.counts_from else []

    def silent_dead(self, bound_s: float, now: float) -> list[str]:
        """Return the workers already marked dead whose last report is more than `bound_s` seconds old."""
        return _silent(self.dead, now - bound_s)

    def longest_dead(self) -> str | None:
        return next(iter(self.dead), None)

    def _order(self, entry: WorkerEntry) -> OrderedDict[str, float]:
        return self.dead if entry.liveness is _DEAD else self.alive


def _silent(order: Mapping[str, float], cutoff: float) -> list[str]:
    """Return the workers whose last report is older than `cutoff`. The argument `order` must list them oldest report first."""
    found: list[str] = []
    for node_id, received_at in order.items():
        if received_at >= cutoff:
            break
        found.append(node_id)
    return found


class NameConflicts:
    """Detects two running workers that use the same name.

    The scheduler rejects the older worker's reports. This class records that worker's address, and when it was first and last rejected.
    """

    def __init__(self) -> None:
        self._rejected: dict[str, tuple[str, float, float]] = {}

    def record_rejection(self, state: WorkerState, now: float) -> None:
        """Record a report that was rejected because a worker that started later is using the same name."""
        self._rejected = {name: each for name, each in self._rejected.items() if now - each[2] < EXPIRES_AFTER_S}
        _, since, _ = self._rejected.get(state.node_id, ("", now, now))
        self._rejected[state.node_id] = state.address, since, now

    def address_of(self, node_id: str, now: float) -> str:
        """Return the address of a second running worker that uses the name `node_id`, or an empty string if none is confirmed."""
        address, since, last = self._rejected.get(node_id, ("", now, now))
        return address if last - since >= CONFIRM_AFTER_S and now - last < EXPIRES_AFTER_S else ""
