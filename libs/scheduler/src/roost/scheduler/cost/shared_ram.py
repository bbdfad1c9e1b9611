"""Predict the evictions among workers that share one machine's RAM. A load on any of them may evict the models of all."""

import math
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from roost.cluster.memory.pools import FreeMemory, Holding
from roost.cluster.tracking.worker_memory import used_ram_bytes
from roost.scheduler.cost.estimates import WaitEstimator
from roost.scheduler.cost.memory import EvictionForecast, Victim
from roost.scheduler.state.candidate import Candidate
from roost.scheduler.state.fleet import Fleet

VictimsOn = Callable[[Candidate], Iterable[Victim]]
"""Returns the models that a worker may evict."""


class SharedVictim(NamedTuple):
    """A model that gives way, and the worker that has it."""

    owner: Candidate
    victim: Victim


class SharedRamCosts:
    """Answers for the whole machine of a worker that shares its RAM."""

    def __init__(self, fleet: Fleet, estimates: WaitEstimator) -> None:
        self._fleet = fleet
        self._estimates = estimates

    def free_bytes(self, candidate: Candidate) -> int:
        """Return the shared RAM that no worker uses, or needs for a load that it has been given."""
        workers = self._fleet.sharing_ram_with(candidate)
        return candidate.state.shared_ram_bytes - sum([used_ram_bytes(each.state) + self._pending_bytes(each) for each in workers])

    def lacks_ram(self, candidate: Candidate, model: str) -> bool:
        """Return whether the worker shares its RAM, and models would have to give way to this one."""
        if not candidate.state.shared_ram_id:
            return False
        wanted_bytes = self._estimates.holding(candidate, model).host_bytes
        return wanted_bytes > 0 and wanted_bytes > self.free_bytes(candidate)

    def victims_for(self, candidate: Candidate, model: str, victims_on: VictimsOn) -> list[SharedVictim] | None:
        """Return the models that give way to a load, in the order in which they do, or None if they free too little.

        The model's own replicas are no victims: they compute on the same cores, so replacing one gains nothing.
        """
        missing_bytes = self._estimates.holding(candidate, model).host_bytes - self.free_bytes(candidate)
        workers = self._fleet.sharing_ram_with(candidate)
        found = [SharedVictim(owner, victim) for owner in workers for victim in victims_on(owner) if victim.replica.model != model]
        found.sort(key=lambda each: each.victim.order)
        eviction = FreeMemory(0, 0, []).eviction_for(Holding(missing_bytes), [Holding(each.victim.holding.host_bytes) for each in found])
        return None if eviction is None else [found[at] for at in eviction.victims]

    def evicts_for_replica(self, candidate: Candidate, model: str) -> bool:
        """Return whether a load would evict for a model that the machine already has. On the same cores, that is never worth it."""
        if not candidate.state.shared_ram_id or candidate.has_or_loads(model):
            return False
        has_replica = any(each.has_or_loads(model) for each in self._fleet.sharing_ram_with(candidate))
        return has_replica and self.lacks_ram(candidate, model)

    def _pending_bytes(self, worker: Candidate) -> int:
        estimates = self._estimates
        waiting = [each.replica for each in worker.statuses if not each.size_bytes and estimates.loads.needs_memory_soon(worker, each.name)]
        return sum([estimates.holding_for(worker, replica).host_bytes for replica in waiting + worker.unreported_loads()])


def combined(forecasts: Sequence[EvictionForecast]) -> EvictionForecast:
    """Return the effect of several evictions that happen at the same time."""
    return EvictionForecast(
        memory_s=max([each.memory_s for each in forecasts]),
        eviction_s=math.fsum([each.eviction_s for each in forecasts]),
        freed_slots=math.fsum([each.freed_slots for each in forecasts]),
        unload_s=max([each.unload_s for each in forecasts]),
        own_s=math.fsum([each.own_s for each in forecasts]),
        holds=tuple([hold for each in forecasts for hold in each.holds]),
    )
