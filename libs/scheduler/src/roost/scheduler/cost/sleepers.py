"""Price what a server's start costs a worker's sleepers. A wake costs them nothing.

- No server wakes on a GPU during a start there, so the requests for its sleepers wait for the start to end.
- Its processes and its file push other sleepers' weights out of the page cache, once those take more than the RAM budget.
- If the RAM is full, a sleeper is stopped for the new server. Its model's next request then waits for a start.
"""

import math
from collections.abc import Iterable
from typing import Final

from roost.cluster.models.tiers import DISK_BYTES_PER_S, StorageTier, StoredModel
from roost.cluster.replica import Replica
from roost.scheduler.cost.estimates import WaitEstimator
from roost.scheduler.cost.memory import Victim
from roost.scheduler.state.candidate import Candidate
from roost.scheduler.state.fleet import Fleet

MAX_REREADS: Final = 20  # of the bytes that a further server displaces, if the sleepers are requested that often


class SleeperCosts:
    """In each method, `candidate` is the record of the replica to load."""

    def __init__(self, fleet: Fleet, estimates: WaitEstimator) -> None:
        self._fleet = fleet
        self._estimates = estimates
        self._loads = estimates.loads

    def is_start_among_sleepers(self, candidate: Candidate, model: str) -> bool:
        """Return whether a load would start a server on a worker whose servers sleep."""
        return bool(self._loads.sleeping_engines(candidate)) and self._loads.tier(candidate, model) is not StorageTier.ASLEEP

    def blocked_s(self, candidate: Candidate, model: str, cards: Iterable[int], victims: Iterable[Victim], now: float) -> float:
        """Return a start's wait for its turn on these GPUs, and the total wait of the requests for their sleepers and for its victims."""
        worker, own, load_s = candidate.host, set(cards), self._loads.disk_load_s(candidate, model)
        earlier = [each for each in worker.loading_into_memory() if each.footprint and not own.isdisjoint(each.footprint.cards)]
        delays_s = [each.ready_in_s for each in earlier if not each.overdue_s]
        blocked = [each for each in worker.sleepers if _is_bound_to(worker.state.stored[each.key], own)]
        for victim in victims:
            if not self._loads.sleeps(worker, victim.replica.model):
                continue
            if self._is_only(worker, victim.replica):
                blocked.append(victim.replica)
            elif victim.cost_s:  # that is for the time of a wake
                delays_s.append(victim.cost_s * load_s / self._loads.return_s(worker, victim.replica.model))
        rates = [self._estimates.demand.rate(each.model, now) for each in blocked if each.model != model and self._is_only(worker, each)]
        return math.fsum(delays_s) + math.fsum(rates) * load_s * load_s / 2

    def lost_s(self, candidate: Candidate, model: str, now: float) -> float:
        """Return the time that sleepers lose by a new server's RAM: in wakes from the disk, and in a start if one must stop."""
        worker, demand = candidate.host, self._estimates.demand
        if not (worker.sleepers and worker.state.pools):
            return 0.0
        host, stored = worker.entry.state.pools[0], [worker.state.stored[each.key] for each in worker.sleepers]
        free_bytes, wanted = host.capacity_bytes - host.used_bytes, self._estimates.holding(candidate, model)
        returns = {each: demand.rate(each.model, now) * demand.window_s for each in worker.sleepers}
        is_cache_short = sum([each.sleeper.file_bytes for each in stored]) > free_bytes
        reads_s = min(MAX_REREADS, math.fsum(returns.values())) * wanted.size_bytes / DISK_BYTES_PER_S if is_cache_short else 0.0
        if free_bytes >= max(wanted.host_bytes, *[each.size_bytes for each in stored]):
            return reads_s
        if not all(self._is_only(worker, each) for each in returns):
            return reads_s
        # A model that has been used is more likely than not to return some day.
        return reads_s + min(
            [max(0.5, -math.expm1(-count)) * self._loads.disk_load_s(worker, each.model) for each, count in returns.items()]
        )

    def _is_only(self, worker: Candidate, replica: Replica) -> bool:
        """Return whether a model has no ready replica but this one."""
        return all(each.host is worker and each.number == replica.number for each in self._fleet.ready_on(replica.model).values())


def _is_bound_to(stored: StoredModel, cards: set[int]) -> bool:
    return stored.footprint is not None and not stored.sleeper.can_move and not cards.isdisjoint(stored.footprint.cards)
