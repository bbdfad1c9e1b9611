"""Copies into free memory: where requests of a model wait, it is loaded on one more worker that has room for it.

To rent or to buy: requests that wait for a slot although their model is ready, or is being loaded, pay rent for the copy that is not there.
When what they have paid together since the last copy, fading, has reached the price, the copy is bought. A load into memory that nobody
uses makes nobody wait, so its price is a share of what it takes, PRICE_LOADS of it, for the loader's time; where copies that nobody would
miss have to go for it, the price is a whole load. It goes to the worker with room
that the demand for its own models keeps least busy. So one request's wait is not weighed against a load that all later ones gain by.
Nothing is bought beside a model's first load unless its demand would keep the loader's slots busier than CROWDED: a thousand at once that
are answered in a moment are one load. Before anybody has measured how long answers take, those who will wait for it must be more than
there are slots. Where a worker has memory for all models, that is reason enough.
And memory is free for copies only beyond what models without a home will want of it (`SpareMemory`).

Who pays rent has waited already. So a model in demand is also copied into memory that is free when its workers' slots are nearly all
taken, before anybody waits: square-root staffing (Halfin and Whitt, 1981). One caller who asks after each answer causes no copy.

Prefers clusters with memory to spare, where it makes of one crowded copy as many as the demand pays for. Behaves badly where a load slows
down what runs beside it, for it takes that for free; and where several deciders each see part of the demand, for each then buys later. It
puts out nothing that is missed, which the worker sees to: a copy leaves when its memory is wanted, and is bought again only when there is
room again and it has been paid for again.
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

PRICE_LOADS = 0.3  # at 0.1 copies are bought that nobody needed, at 1 those who wait pay as much again as they gain
GROWS, MOST_GROWS = 2.0, 10.0  # times as many as wait for a load now will when it has ended: at least, and at most
HEADROOM = 1.5  # square roots of the busy slots that are kept free: about one request in twelve then finds none
# Rates show a sudden crowd ten seconds late, its line at once: so many for each slot of its workers. It may have what is spare on workers
# that are busy for less than that share; on busier ones copies would take each other's place in turn.
SURGE, QUIET = 0.5, 0.3
# On a busy worker, too, if it has a slot free, the model's own workers have none, and what waits for them is so many loads' work. Sidecars
# learn of a shift in demand half a minute late, and of this at once. At 2 loads, copies of brief models take each other's place in turn.
BACKED_UP, BACKED_UP_LOADS = 0.2, 4.0
OFTEN = 5.0  # requests within the window of the demand, before a copy is made for those to come


class _Wanted(NamedTuple):
    """A model of which there may be one more."""

    model: str
    rate: float  # of requests, 1/s
    copies: int


class SpareReplicas(Plan):
    """State: the rent that requests have paid, and what memory is to spare."""

    def __init__(self, ground: PlanContext) -> None:
        self._fleet, self._rooms = ground.fleet, ground.rooms
        self._rents = QueueingDelays(ground)
        self._spare = SpareMemory(ground.fleet, ground.rooms)

    def asked(self, request: PlacementRequest, choice: Choice | Deferral, backlog: int, now: float) -> Sequence[PlannedLoad]:
        model, rent = request.model, self._rents.pay(request, choice, backlog, now)
        told = choice.copy_to if isinstance(choice, Deferral) else ""
        if isinstance(choice, Choice) and self._costs_nothing(model, choice.candidate) and self._is_crowded(model, backlog, now):
            home = self._home(request, told, now, may_replace=False)
            return () if home is None else (self._bought(home, model, "a crowd waits for its first load, and memory is ample", now),)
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
        """Whether no rent need be paid first: its first loads are under way, and a copy would be in no model's way."""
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
        """Whether its waits are for slots: they are where it is ready, and where its first load will not have slots enough for it."""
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
        """By what factor those who wait will have grown when the load on `first` ends. Where a copy too many is in no model's way, they
        are taken to go on coming as they have.
        """
        if not self._spare.is_ample(first):
            return GROWS
        load_s = self._rooms.estimates.whole_load_s(first, model)
        lasted_s = load_s - first.state.models[model].ready_in_s + first.entry.age_s(now)
        return MOST_GROWS if MOST_GROWS * lasted_s <= load_s else max(GROWS, load_s / lasted_s)

    def _home(self, request: PlacementRequest, told: str, now: float, *, may_replace: bool) -> Candidate | None:
        """The worker with room that its own models keep least busy; not the one that is `told` to load the model anyway.

        None where no memory is to spare. `may_replace`: copies that nobody would miss may go for it.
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
        """Whether copies that nobody would miss may go for it: only if it needs the slots more than they do, or both would go in turn."""
        rooms = self._rooms
        size_bytes = rooms.estimates.size_bytes(candidate, wanted.model)
        busy_slots = wanted.rate * rooms.estimates.own_service_s(candidate, wanted.model)
        if busy_slots > SPARE_SHARE * candidate.state.slots * wanted.copies or self._is_backed_up(wanted.model, candidate):
            return size_bytes <= rooms.unmissed_bytes(candidate)
        holders = self._fleet.ready_on(wanted.model).values()
        is_surging = rooms.busy_share(candidate) < QUIET and rooms.demand.waiting(wanted.model) >= SURGE * _slots(holders) > 0
        if not is_surging and any(rooms.busy_share(holder) <= SPARE_SHARE for holder in holders):
            return False  # its own demand is no reason, and neither is that for what it lives with
        unmissed = (each for each in rooms.victims(candidate) if not each.is_held and not each.cost_s)
        spared_bytes = sum(each.size_bytes for each in unmissed if self._is_done_elsewhere(each.model, candidate))
        return size_bytes <= rooms.free_bytes(candidate) + spared_bytes

    def _is_backed_up(self, model: str, there: Candidate) -> bool:
        """Whether a long line waits for slots of its workers, here and in their queues, while one is free `there` and nothing loads."""
        holders, estimates = self._fleet.ready_on(model).values(), self._rooms.estimates
        if there.loading or there.outstanding >= there.state.slots:
            return False
        if not holders or any(each.state.busy_slots < each.state.slots for each in holders):
            return False
        waiting = self._rooms.demand.waiting(model) + sum([each.state.queue_depth for each in holders])
        work_s = waiting * estimates.own_service_s(there, model)
        return waiting >= BACKED_UP * _slots(holders) and work_s >= BACKED_UP_LOADS * estimates.whole_load_s(there, model)

    def _is_done_elsewhere(self, model: str, there: Candidate) -> bool:
        """Whether one of the others that have it could do what is done `there` of it, and not be too busy."""
        rooms, holders = self._rooms, self._fleet.ready_on(model)
        moves = rooms.demand.rate(model, rooms.now) * rooms.estimates.own_service_s(there, model) / len(holders) / there.state.slots
        return any(rooms.busy_share(holder) + moves <= SPARE_SHARE for holder in holders.values() if holder is not there)


def _slots(holders: Iterable[Candidate]) -> int:
    return sum([each.state.slots for each in holders])


def _waiting_for(model: str, candidate: Candidate) -> int:
    """Requests that a worker which loads the model has for it, or will have when they arrive."""
    status = candidate.state.models.get(model)
    return candidate.reserved.by_model.get(model, 0) + (0 if status is None else status.queued)
