"""Decide whether an evicted server sleeps, is parked or stops. Sleepers are a cache, limited only by the memory that they take.

1. An evicted server sleeps, if the next load fits beside what it keeps.
2. If that load needs its GPU memory too, it is parked. So is a sleeper that is in a load's way.
   Without parking, the load first waits for busy servers to sleep, if that is quicker than the starts that it saves.
3. If either step lacks RAM, sleepers that are worth less are stopped for it. Otherwise the server stops.

A sleeper's worth is the start time that it is expected to save, for each byte of its RAM.
"""

import math
from collections.abc import Callable
from typing import Final, Protocol

from roost.cluster.catalogue import Catalogue
from roost.cluster.memory.pools import Holding
from roost.cluster.sizes import format_size
from roost.worker.core.cache.residency import CacheEffect, Cause, Park, Residency, Stage
from roost.worker.core.cache.sleep import as_parked, larger, needs_of, on_gpus_of, ram_growth, with_more_ram
from roost.worker.core.cache.table import ResidencyTable

NO_SLEEPER_LIMIT: Final = 1024  # the most that --max-sleepers takes; their processes would need terabytes
RECENT_S: Final = 60.0  # uses within this time count as about equally recent
RETURN_S: Final = 600.0  # a stopped server costs a start if its model returns within about this time
MIN_SAVED_S: Final = 0.001
MIN_UNPARKED: Final = 2  # on each GPU, if they fit
UNPARKED_SHARE: Final = 0.125  # of a GPU may hold further sleepers' residues


class BusySeconds(Protocol):
    """See `TimeEstimates.busy_s`."""

    def __call__(self, residency: Residency, now: float, *, shares_turn: bool) -> float: ...


class Sleepers:
    """Holds those rules.

    `saved_s` returns by how much a server's wake is quicker than its start, and `busy_s` for how long its requests will keep it awake.
    """

    def __init__(self, table: ResidencyTable, limit: int, saved_s: Callable[[Residency], float], busy_s: BusySeconds) -> None:
        self.limit = limit
        self._table = table
        self._budget = table.budget
        self._saved_s = saved_s
        self._busy_s = busy_s

    def worth(self, server: Residency, now: float) -> float:
        """Return the seconds of starts that a sleeping server is expected to save in each second, for each byte of its RAM."""
        host_bytes = (server.unparked or server.asleep or server.holding).host_bytes
        return _use_rate(server, now) * max(MIN_SAVED_S, self._saved_s(server)) / max(1, host_bytes)

    def stoppable(self, now: float) -> list[Residency]:
        """Return the sleepers that no load waits for, from the one that is worth least."""
        table = self._table
        asleep = [each for each in table.resident.values() if each.stage is Stage.ASLEEP and each.replica not in table.waiting]
        return sorted(asleep, key=lambda each: (self.worth(each, now), each.last_use))

    def should_write_early(self, server: Residency, catalogue: Catalogue) -> bool:
        """Return whether to write an awake server's weights now: it is quiet, and there are sleepers or the models do not all fit."""
        table, budget = self._table, self._budget
        if server.is_in_use or server.is_pinned or table.waiting or not self.limit:
            return False
        if any(each.awake is not None for each in table.resident.values()):
            return True
        absent = [spec for spec in catalogue if spec.footprint and spec.footprint.gpus and not table.replicas_of(spec.name)]
        wanted = [Holding(spec.memory_bytes, spec.footprint) for spec in absent]
        possible = [each for each in wanted if budget.too_large("", each) is None]
        held = [each.holding.on(()) for each in table.resident.values()]
        return bool(possible) and not budget.fits_together([*held, *possible])

    def instead_of_stopping(
        self, stopped: list[Residency], wanted: Holding, closing: list[Residency], awake: list[Residency], now: float
    ) -> list[Residency] | None:
        """Return the `awake` servers whose sleep makes room, if waiting for their requests costs less than the servers `stopped`.

        The list is empty while one of them is still loading. Otherwise return None.
        """
        loss_s = sum([min(1.0, RETURN_S * _use_rate(each, now)) * self._saved_s(each) for each in stopped if each.asleep is not None])
        loading = [each for each in self._table.resident.values() if each.stage is Stage.LOADING and each not in awake]
        offered = [each for each in (*awake, *loading) if each.asleep is not None or each in loading]
        own_cards = {0} if len(self._budget.pools) == 2 else set(() if wanted.footprint is None else wanted.footprint.cards)
        movable = [each for each in offered if not each.is_fixed]
        cheap = [each for each in movable if self._busy_s(each, now, shares_turn=not own_cards.isdisjoint(each.cards)) < loss_s]
        victims = self._budget.victims_that_sleep(wanted, closing, cheap)
        return [] if victims and any(each in loading for each in victims) else victims

    def evict(
        self, victim: Residency, wanted: Holding, leaving: list[Residency], cause: Cause, now: float, *, may_displace: bool
    ) -> list[CacheEffect]:
        """Free an idle server's GPU memory, so that `wanted` fits once all those `leaving` have done so.

        With `may_displace`, other sleepers may be stopped for their RAM. The victim then stays until they have gone.
        """
        kept, why = self._kept_by(victim, wanted, leaving, now)
        if kept is not None and self._budget.gpus_for(more := ram_growth(victim.holding, kept)) is None:
            displaced = self._displaced_for(victim, more, now) if may_displace else None
            if displaced is not None:
                return [self._stop_for(each, victim) for each in displaced]
            kept, why = None, f"the RAM budget (--host-memory) has no space for the {format_size(more.host_bytes)} that it would take"
        if kept is not None and victim.stage is Stage.ASLEEP:
            return [self._begin_park(victim)]
        is_asleep = victim.stage is Stage.ASLEEP
        is_at_limit = self._count() >= self.limit
        effects: list[CacheEffect] = [self._table.close(victim, is_eviction=True, cause=cause)]
        victim.closing_since = now
        victim.why_not_asleep = "" if is_asleep else why
        if kept is not None:
            if is_at_limit:
                effects.append(self._stop_for(self.stoppable(now)[0], victim))
            self._begin_sleep(victim, kept)
        return effects

    def _kept_by(self, victim: Residency, wanted: Holding, leaving: list[Residency], now: float) -> tuple[Holding | None, str]:
        """Return the memory that a victim may keep. If it must stop, return None, and why if it has a sleep mode."""
        if victim.asleep is None or victim.stage not in (Stage.READY, Stage.ASLEEP) or victim.is_parked:
            return None, ""
        is_awake = victim.stage is Stage.READY
        if is_awake and self._count() >= self.limit and not (self.limit and self.stoppable(now)):
            return None, f"--max-sleepers is {self.limit}"
        asleep = on_gpus_of(victim.holding, victim.asleep)
        choices = [asleep] if is_awake else []
        if victim.parking is not None:
            choices.append(as_parked(asleep))
        for kept in choices:
            if self._budget.fits_after(wanted, leaving, kept):
                return kept, ""
        for kept in choices:  # it may lack only the RAM of other sleepers
            displaced = self._displaced_for(victim, ram_growth(victim.holding, kept), now)
            gone = dict.fromkeys([*leaving, *(displaced or ())])
            if displaced and self._budget.fits_after(wanted, gone, kept):
                return kept, ""
        if is_awake and self._budget.gpus_for(ram_growth(victim.holding, asleep)) is None:
            return None, f"the RAM budget (--host-memory) has no space for the {format_size(asleep.host_bytes)} that it would take"
        return None, "the next model needs even the memory that a sleeping server keeps; give that model a smaller `size`"

    def _displaced_for(self, victim: Residency, more: Holding, now: float) -> list[Residency] | None:
        """Return the sleepers, worth less than a victim, that must stop before `more` fits. Return None if all would not suffice."""
        closing = [each for each in self._table.resident.values() if each.stage is Stage.CLOSING and not each.is_stuck]
        stopping = [each for each in closing if each.awake is None]
        own_worth = self.worth(victim, now)
        lesser = [each for each in self.stoppable(now) if self.worth(each, now) < own_worth]
        for count in range(len(lesser) + 1):
            if self._budget.fits_after(more, [*stopping, *lesser[:count]], Holding(0)):
                return lesser[:count]
        return None

    def _count(self) -> int:
        return sum([each.awake is not None and each.stage is not Stage.LOADING for each in self._table.resident.values()])

    def _stop_for(self, sleeper: Residency, other: Residency) -> CacheEffect:
        return self._table.close(sleeper, is_eviction=False, cause=Cause("evicted", other.model))

    def _begin_sleep(self, victim: Residency, kept: Holding) -> None:
        victim.awake = victim.holding
        victim.asleep = on_gpus_of(victim.holding, victim.asleep or kept)
        victim.must_park = kept != victim.asleep
        self._budget.change(victim, larger(victim.holding, kept))

    def _begin_park(self, sleeper: Residency) -> Park:
        """Mark a sleeper as being parked. The cache treats that like going to sleep, with less to keep."""
        sleeper.stage, sleeper.unparked = Stage.CLOSING, sleeper.holding
        sleeper.asleep = as_parked(sleeper.holding)
        self._budget.change(sleeper, larger(sleeper.holding, sleeper.asleep))
        self._table.changed[sleeper.replica] = None
        return Park(sleeper)

    def park_if_free(self, sleeper: Residency) -> list[CacheEffect]:
        """Park a sleeper that no load waits for, if that takes only free RAM."""
        if sleeper.stage is not Stage.ASLEEP or sleeper.parking is None or sleeper.is_parked or sleeper.replica in self._table.waiting:
            return []
        has_ram = self._budget.gpus_for(ram_growth(sleeper.holding, as_parked(sleeper.holding))) is not None
        return [self._begin_park(sleeper)] if has_ram else []

    def slept(self, sleeper: Residency, holding: Holding) -> list[CacheEffect]:
        """Record what a server keeps now that it is asleep or parked. Park it at once if a load still waits for that."""
        sleeper.stage, sleeper.is_evicted = Stage.ASLEEP, False
        sleeper.asleep = on_gpus_of(sleeper.holding, holding)
        self._budget.change(sleeper, sleeper.asleep)
        self._table.changed[sleeper.replica] = None
        if sleeper.is_parked and sleeper.parking is not None and sleeper.parking.can_move:
            types = [(pool.device, pool.total_bytes) for pool in self._budget.pools[1:]]
            sleeper.other_gpus = tuple([card for card, each in enumerate(types) if each != types[sleeper.cards[0]]])
        if sleeper.keeps_ram and sleeper.awake is not None and not sleeper.is_parked:
            more_bytes = max(0, holding.host_bytes - sleeper.awake.host_bytes)
            sleeper.awake = with_more_ram(sleeper.awake, more_bytes)
            sleeper.kept_ram_bytes += more_bytes
        must_park, sleeper.must_park = sleeper.must_park, False
        others = [needs_of(load, self._table.resident.get(each)) for each, load in self._table.waiting.items() if each != sleeper.replica]
        is_awaited = any(self._budget.gpus_for(each) is None for each in others)  # it may keep less than was expected
        if must_park and is_awaited and self._budget.gpus_for(ram_growth(sleeper.holding, as_parked(sleeper.holding))) is not None:
            return [self._begin_park(sleeper)]
        return []

    def park_unlikely(self, now: float) -> list[CacheEffect]:
        """On each GPU that is at rest, park the sleepers that the next swap could have to wait for. The likeliest stay as they are."""
        if self._table.waiting:
            return []
        effects: list[CacheEffect] = []
        for card, pool in enumerate(self._budget.pools[1:]):
            servers = [each for each in self._table.resident.values() if card in each.cards]
            if all(each.stage in (Stage.READY, Stage.ASLEEP) for each in servers):
                for sleeper in _in_the_way(servers, pool.capacity_bytes, now):
                    effects += self.park_if_free(sleeper)
        return effects


def _use_rate(server: Residency, now: float) -> float:
    """Estimate how often a model returns, from its number of wakes and the time since its last use."""
    return math.sqrt(1 + server.wakes) / (RECENT_S + max(0.0, now - server.last_use / 1e6))


def _in_the_way(servers: list[Residency], capacity_bytes: int, now: float) -> list[Residency]:
    """Return the sleepers of one GPU whose residue would keep its largest server from waking, or would take too much of it."""
    if not any(each.stage is Stage.ASLEEP for each in servers):
        return []
    largest = max(servers, key=lambda each: _gpu_bytes(each.awake or each.holding))
    room_bytes = capacity_bytes - _gpu_bytes(largest.awake or largest.holding)
    for each in servers:
        if each is not largest and each.stage is Stage.READY:
            room_bytes -= _gpu_bytes(each.holding if each.is_fixed else each.asleep)
    unparked = [each for each in servers if each.stage is Stage.ASLEEP and not each.is_parked]
    in_the_way, kept, kept_bytes = [], 0, 0
    for sleeper in sorted(unparked, key=lambda each: (each.parking is not None, -_use_rate(each, now))):
        residue_bytes = _gpu_bytes(sleeper.holding)
        blocking_bytes = 0 if sleeper is largest else residue_bytes
        is_affordable = kept < MIN_UNPARKED or kept_bytes + residue_bytes <= UNPARKED_SHARE * capacity_bytes
        if sleeper.parking is None or (is_affordable and blocking_bytes <= max(0, room_bytes)):
            room_bytes -= blocking_bytes
            kept += 1
            kept_bytes += residue_bytes
        else:
            in_the_way.append(sleeper)
    return in_the_way


def _gpu_bytes(held: Holding | None) -> int:
    return 0 if held is None or held.footprint is None else held.footprint.gpu_bytes
