"""The `spare-memory` plan: load extra replicas of busy models into spare memory (`SpareMemory`).

A replica is added in three cases:

1. The model's accumulated queueing delay reaches the replica's cost (the ski rental rule). The cost is FREE_MEMORY_COST_LOADS load times in
   free memory, or a full load time if spare replicas must be evicted.
2. A burst waits for the model's first load, and the worker has memory for all models.
3. The model's workers are nearly out of slots, although no request waits yet (square-root staffing; Halfin and Whitt, 1981). A single
   sequential client never triggers this.

During a model's first load, cases 1 and 2 also require demand above BUSY_UTILIZATION of the loaders' slots, or, before any service time is
measured, more expected requests than slots. The replica goes to the eligible worker with the lowest utilization. It evicts nothing that is
needed, and is itself evicted when its memory is needed.

Weaknesses: it ignores that a load can slow running requests. Schedulers that see only part of the demand add replicas later.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from roost.placement.cost.demand import WINDOW_S
from roost.placement.cost.eviction import SPARE_SHARE
from roost.placement.cost.spare_memory import SpareMemory
from roost.placement.plans.plan import Plan, PlanContext, PlannedLoad
from roost.placement.plans.queueing_delay import CROWDED, LOOK_AGAIN_S, QueueingDelays
from roost.placement.policies.policy import Choice, Deferral
from roost.placement.request import PlacementRequest
from roost.placement.state.candidate import Candidate

PRICE_LOADS = 0.3  # at 0.1 unneeded replicas are loaded; at 1 the extra waiting cancels the gain
GROWS, MOST_GROWS = 2.0, 10.0  # bounds on the factor by which a load's queue grows until the load ends
HEADROOM = 1.5  # free slots to keep, in square roots of the busy slots; about 1 request in 12 then finds none
# Rates show a burst 10 s late, but the queue shows it at once. A model with SURGE queued requests per slot may replace spare replicas on
# workers below QUIET utilization. On busier workers, replicas would keep evicting each other.
SURGE, QUIET = 0.5, 0.3
# A busy worker with a free slot also qualifies if the model's own workers are full, with BACKED_UP queued requests per slot and
# BACKED_UP_LOADS load times of queued work. Sidecars see this at once, but a rate change 30 s late. At 2 load times, replicas of fast
# models keep evicting each other.
BACKED_UP, BACKED_UP_LOADS = 0.2, 4.0
OFTEN = 5.0  # per demand window, before a replica is added ahead of any wait


class _Wanted(NamedTuple):
    """A model that may get another replica."""

    model: str
    rate: float  # requests per second
    copies: int


class SpareReplicas(Plan):
    """Adds replicas in spare memory, based on queueing delay and slot headroom."""

    def __init__(self, ground: PlanContext) -> None:
        self._fleet, self._rooms = ground.fleet, ground.rooms
        self._rents = QueueingDelays(ground)
        self._spare = SpareMemory(ground.fleet, ground.rooms)

    def asked(self, request: PlacementRequest, choice: Choice | Deferral, backlog: int, now: float) -> Sequence[PlannedLoad]:
        model, rent = request.model, self._rents.pay(request, choice, backlog, now)
        told = choice.copy_to if isinstance(choice, Deferral) else ""
        if isinstance(choice, Choice) and self._costs_nothing(model, choice.candidate) and self._is_crowded(model, backlog, now):
            home = self._home(request, told, now, may_replace=False)
            return () if home is None else (self._bought(home, model, "a burst is waiting for its first load; memory is free", now),)
        if rent is None or now < rent.looks_at:
            return ()
        load_s = self._rents.load_s(model)
        if rent.paid_s < PRICE_LOADS * load_s or not self._is_crowded(model, backlog, now):
            return ()
        home = self._home(request, told, now, may_replace=rent.paid_s >= load_s)
        if home is None:
            rent.looks_at = now + LOOK_AGAIN_S
            return ()
        return (self._bought(home, model, f"{rent.told(now)}, a load takes {load_s:.1f} s", now),)

    def _costs_nothing(self, model: str, chosen: Candidate) -> bool:
        """Return whether a replica is free of cost: the model's first load is in progress, and the worker can hold all models."""
        return model in chosen.loading and not self._fleet.has_ready(model) and self._spare.is_ample(chosen)

    def served(self, request: PlacementRequest, now: float) -> PlannedLoad | None:
        fleet, model = self._fleet, request.model
        holders = [*fleet.ready_on(model).values(), *fleet.loading_on(model).values(), *fleet.about_to_load(model)]
        slots, busy = _slots(holders), sum([each.outstanding for each in holders])
        if slots - busy >= HEADROOM * math.sqrt(max(0, busy - 1)) or self._rooms.demand.rate(model, now) * WINDOW_S < OFTEN:
            return None
        home = self._home(request, "", now, may_replace=False)
        why = f"its workers have {busy} requests for {slots} slots, and memory is free"
        return None if home is None else self._bought(home, model, why, now)

    def _bought(self, home: Candidate, model: str, why: str, now: float) -> PlannedLoad:
        self._rents.spend(model, now)
        self._spare.taken()
        return PlannedLoad(home.node_id, model, why, evicts_no_other=True)

    def _is_crowded(self, model: str, backlog: int, now: float) -> bool:
        """Return whether the model is short of slots: it is ready somewhere, or its first loads will provide too few."""
        if self._fleet.has_ready(model):
            return True
        loading = self._fleet.loading_on(model)
        slots = _slots((*loading.values(), *self._fleet.about_to_load(model)))
        first = min(loading.values(), key=lambda each: each.state.models[model].ready_in_s)
        if self._rooms.estimates.is_service_known:
            return self._rooms.demand.rate(model, now) * self._rooms.estimates.own_service_s(first, model) >= CROWDED * slots
        waiting = 1 + backlog + sum(_waiting_for(model, candidate) for candidate in loading.values())
        return self._grows(model, first, now) * waiting > slots

    def _grows(self, model: str, first: Candidate, now: float) -> float:
        """Estimate the factor by which the queue grows until the load on `first` ends. With ample memory, extrapolate the arrivals."""
        if not self._spare.is_ample(first):
            return GROWS
        load_s = self._rooms.estimates.whole_load_s(first, model)
        lasted_s = load_s - first.state.models[model].ready_in_s + first.entry.age_s(now)
        return MOST_GROWS if MOST_GROWS * lasted_s <= load_s else max(GROWS, load_s / lasted_s)

    def _home(self, request: PlacementRequest, told: str, now: float, *, may_replace: bool) -> Candidate | None:
        """Return the least utilized worker with spare memory for the model, or None. `already_chosen` names a worker to skip.

        `may_replace` allows evicting spare replicas.
        """
        rooms, model = self._rooms, request.model
        if not self._fleet.may_copy(model):
            return None
        wanted = _Wanted(model, rooms.demand.rate(model, now), self._fleet.copies(model))
        homes = [
            each
            for group in self._fleet.groups_for(model)
            for each in group.members
            if not (each.node_id in request.excluded or each.node_id == told or each.reserved.loads or each.has_or_loads(model))
            and (rooms.has_room(each, model) or (may_replace and self._may_replace(each, wanted)))
            and self._spare.allows(each, rooms.estimates.size_bytes(each, model), now)
        ]
        return min(homes, key=rooms.busy_share, default=None)

    def _may_replace(self, candidate: Candidate, wanted: _Wanted) -> bool:
        """Return whether spare replicas on the worker may be evicted for this model. It must need the slots more, to avoid thrashing."""
        rooms = self._rooms
        size_bytes = rooms.estimates.size_bytes(candidate, wanted.model)
        busy_slots = wanted.rate * rooms.estimates.own_service_s(candidate, wanted.model)
        if busy_slots > SPARE_SHARE * candidate.state.slots * wanted.copies or self._is_backed_up(wanted.model, candidate):
            return size_bytes <= rooms.unmissed_bytes(candidate)
        holders = self._fleet.ready_on(wanted.model).values()
        is_surging = rooms.busy_share(candidate) < QUIET and rooms.demand.waiting(wanted.model) >= SURGE * _slots(holders) > 0
        if not is_surging and any(rooms.busy_share(holder) <= SPARE_SHARE for holder in holders):
            return False  # neither this model nor its neighbors overload its workers
        unmissed = (each for each in rooms.victims(candidate) if not each.is_held and not each.cost_s)
        spared_bytes = sum(each.size_bytes for each in unmissed if self._is_done_elsewhere(each.model, candidate))
        return size_bytes <= rooms.free_bytes(candidate) + spared_bytes

    def _is_backed_up(self, model: str, there: Candidate) -> bool:
        """Return whether the model's workers are full and have a long backlog, while the candidate has a free slot and no load."""
        holders, estimates = self._fleet.ready_on(model).values(), self._rooms.estimates
        if there.loading or there.outstanding >= there.state.slots:
            return False
        if not holders or any(each.state.busy_slots < each.state.slots for each in holders):
            return False
        waiting = self._rooms.demand.waiting(model) + sum([each.state.queue_depth for each in holders])
        work_s = waiting * estimates.own_service_s(there, model)
        return waiting >= BACKED_UP * _slots(holders) and work_s >= BACKED_UP_LOADS * estimates.whole_load_s(there, model)

    def _is_done_elsewhere(self, model: str, there: Candidate) -> bool:
        """Return whether another replica of the model could absorb the candidate's share without exceeding SPARE_SHARE."""
        rooms, holders = self._rooms, self._fleet.ready_on(model)
        moves = rooms.demand.rate(model, rooms.now) * rooms.estimates.own_service_s(there, model) / len(holders) / there.state.slots
        return any(rooms.busy_share(holder) + moves <= SPARE_SHARE for holder in holders.values() if holder is not there)


def _slots(holders: Iterable[Candidate]) -> int:
    return sum([each.state.slots for each in holders])


def _waiting_for(model: str, candidate: Candidate) -> int:
    """Count the queued and reserved requests for the model on a worker that is loading it."""
    status = candidate.state.models.get(model)
    return candidate.reserved.by_model.get(model, 0) + (0 if status is None else status.queued)
