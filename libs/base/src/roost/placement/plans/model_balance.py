"""The `housing` plan: rebalance models when memory is full and one worker is much busier than another.

No single request waits long enough to justify a rebalance, so queueing delay is accumulated per model. When the avoidable share of that
delay reaches the cost (load times plus evictions), the plan does one of two things:

- Replicate the hot model on a quiet worker, replacing a model that has other replicas or is rarely requested. If the hot model alone
  overloads its workers, any quieter model may be replaced.
- Swap a hot model and a cold one. Each swap narrows the utilization gap by at least MIN_GAIN, so steady demand converges.

It suits clusters whose models only just fit. It lags if demand changes faster than it is measured. Sidecars do not run it, because they
would act independently.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterator, Sequence
from itertools import islice, product
from typing import NamedTuple

from roost.placement.cost.memory import Victim
from roost.placement.cost.queueing_theory import BUSIEST, mean_queue
from roost.placement.plans.plan import Plan, PlanContext, PlannedLoad
from roost.placement.plans.queueing_delay import LOOK_AGAIN_S, QueueingDelays
from roost.placement.policies.load import load
from roost.placement.policies.policy import Choice, Deferral
from roost.placement.request import PlacementRequest
from roost.placement.state.candidate import Candidate

LEAST_BUSY = 0.3  # with 1-2 slots, about this share of requests already waits
LEAST_GAP = 0.2  # utilization gap between the hot worker and a new replica's worker
QUIETER = 0.7  # a replaced model may have at most this share of the hot model's utilization
OVERRUN = 1.2  # utilization; the margin above 1 covers estimation error
TAKES_TURNS = 0.6  # a model below this utilization may lose its dedicated worker; simulated waits drop 4%
LEAST_GAIN = 0.05  # utilization; about the error of a 30 s rate estimate with 1 s requests
EXCHANGE_CAUTION = 2.0  # both models are unavailable during a swap; at 1, simulated waits were 1% longer than with no swaps
LOOKED_AT = 12  # least loaded workers, and cheapest models on each


class _Change(NamedTuple):
    """A possible rebalance, which pays off once the accumulated queueing delay reaches `break_even_s`."""

    rent_s: float
    wishes: tuple[PlannedLoad, ...]


class ModelBalance(Plan):
    """Replicates or swaps models based on their accumulated queueing delay."""

    needs_whole_view = True

    def __init__(self, ground: PlanContext) -> None:
        self._fleet, self._rooms = ground.fleet, ground.rooms
        self._rents = QueueingDelays(ground)

    def asked(self, request: PlacementRequest, choice: Choice | Deferral, backlog: int, now: float) -> Sequence[PlannedLoad]:
        fleet, model = self._fleet, request.model
        rent = self._rents.pay(request, choice, backlog, now)
        if rent is None or now < rent.looks_at or fleet.loading_on(model) or fleet.about_to_load(model):
            return ()
        rent.looks_at = now + LOOK_AGAIN_S
        if rent.paid_s < self._rents.load_s(model) or (isinstance(choice, Deferral) and choice.copy_to):
            return ()
        home = min(fleet.ready_on(model).values(), key=self._rooms.busy_share)
        best = min(self._changes(request, home), default=None)
        if best is None or best.rent_s > rent.paid_s:
            return ()
        why = f"{home.node_id} is at {self._rooms.busy_share(home):.0%} slot utilization, and {model}'s {rent.told(now)}"
        for holder in fleet.ready_on(model).values():
            for neighbour in holder.ready:  # their delay had the same cause
                self._rents.spend(neighbour, now)
        return [wish._replace(why=why) for wish in best.wishes]

    def _changes(self, request: PlacementRequest, home: Candidate) -> Iterator[_Change]:
        fleet, busy = self._fleet, self._rooms.busy_share(home)
        if busy < LEAST_BUSY:
            return
        may_exchange = busy >= BUSIEST and self._is_stuck(home)
        others = (each for each in fleet.candidates() if each is not home and each.node_id not in request.excluded and _is_at_rest(each))
        for other in heapq.nsmallest(LOOKED_AT, others, key=load):
            if other.state.queue_depth:  # utilization assumes equal use of replicas; a worker with a queue is already busy
                continue
            gap = busy - self._rooms.busy_share(other)
            if gap >= LEAST_GAP and (copy := self._copy(request, other, gap / busy)) is not None:
                yield copy
            if may_exchange and gap >= 2 * LEAST_GAIN:
                yield from self._exchanges(home, other)

    def _is_stuck(self, home: Candidate) -> bool:
        """Return whether only a swap can relieve the worker: its models have no other replicas, and no pending load will reshuffle them.

        Pending loads are ignored for an overloaded worker, because its models are always in use and too costly to evict.
        """
        fleet = self._fleet
        is_alone = all(fleet.copies(model) == 1 for model in home.ready)
        if len(home.ready) == 1 or any(self._is_overrun(model, home) for model in home.ready):  # sharing the worker is not the cause
            return False
        is_always_busy = self._rooms.busy_share(home) >= 1.0
        return is_alone and _is_at_rest(home) and (is_always_busy or all(map(fleet.has_ready, self._rooms.demand.lines)))

    def _is_overrun(self, model: str, there: Candidate) -> bool:
        """Return whether the model's demand exceeds what its replicas could serve even on dedicated workers."""
        return self._rooms.share_of(there, model) > OVERRUN and self._rooms.demand.waiting(model) > 0

    def _copy(self, request: PlacementRequest, there: Candidate, spared: float) -> _Change | None:
        """Price a new replica on the candidate. `spared` is the share of the queueing delay that it is expected to remove."""
        rooms, model = self._rooms, request.model
        if not self._may_load(there, model) or not self._fleet.may_copy(model):
            return None
        load_s, leaving = rooms.estimates.whole_load_s(there, model), []
        short = rooms.estimates.size_bytes(there, model) - rooms.free_bytes(there)
        for victim in self._movable(there):
            if short > 0 and self._may_yield(victim.model, request, there):
                short -= victim.size_bytes
                leaving.append(victim.model)
        if short > 0:
            return None
        return _Change((load_s + sum(rooms.room(there, model))) / spared, (PlannedLoad(there.node_id, model, in_place_of=tuple(leaving)),))

    def _may_yield(self, resident: str, request: PlacementRequest, there: Candidate) -> bool:
        """Return whether `resident` may be evicted for a replica of the request's model.

        A sole replica may be evicted if the hot model is overloaded, or if it gets at most 1 request per load time. One with a dedicated
        worker is evicted only for overload, and never for a tenant's request, because it may serve another tenant.
        """
        rooms, model, copies = self._rooms, request.model, len(self._fleet.ready_on(resident))
        is_rare = rooms.demand.rate(resident, rooms.now) * rooms.estimates.whole_load_s(there, resident) <= 1.0
        is_overrun = self._is_overrun(model, there)
        may_take_turns = is_overrun and request.tenant is None and rooms.share_of(there, resident) < TAKES_TURNS
        may_go = (is_rare or is_overrun) if len(there.ready) > 1 else may_take_turns
        if copies == 1 and not may_go:
            return False
        return rooms.share_of(there, resident) * copies / max(1, copies - 1) <= QUIETER * rooms.share_of(there, model)

    def _exchanges(self, home: Candidate, other: Candidate) -> Iterator[_Change]:
        """Yield possible swaps, each priced by how much it shortens both workers' queues in total."""
        rooms = self._rooms
        busy, busy_there = rooms.busy_share(home), rooms.busy_share(other)
        for goes, comes in product(self._movable(home), self._movable(other)):
            relief = rooms.share_of(home, goes.model) - rooms.share_of(home, comes.model)
            burden = rooms.share_of(other, goes.model) - rooms.share_of(other, comes.model)
            if min(relief, busy - busy_there - burden) < LEAST_GAIN:
                continue
            shorter = mean_queue(busy) + mean_queue(busy_there) - mean_queue(busy - relief) - mean_queue(busy_there + burden)
            if shorter <= 0 or not (self._fits(goes.model, other, comes) and self._fits(comes.model, home, goes)):
                continue
            spared = shorter / mean_queue(busy)
            loads_s = rooms.estimates.whole_load_s(other, goes.model) + rooms.estimates.whole_load_s(home, comes.model)
            wishes = (
                PlannedLoad(other.node_id, goes.model, in_place_of=(comes.model,)),
                PlannedLoad(home.node_id, comes.model, in_place_of=(goes.model,)),
            )
            yield _Change(EXCHANGE_CAUTION * (loads_s + goes.cost_s + comes.cost_s) / spared, wishes)

    def _movable(self, there: Candidate) -> Iterator[Victim]:
        return islice((each for each in self._rooms.victims(there) if not self._fleet.must_keep(each.model)), LOOKED_AT)

    def _fits(self, model: str, there: Candidate, leaving: Victim) -> bool:
        room_bytes = self._rooms.free_bytes(there) + leaving.size_bytes
        return self._may_load(there, model) and self._rooms.estimates.size_bytes(there, model) <= room_bytes

    def _may_load(self, there: Candidate, model: str) -> bool:
        return not there.has_or_loads(model) and there.group in self._fleet.groups_for(model)


def _is_at_rest(candidate: Candidate) -> bool:
    """Return whether the worker has no pending loads and no failures."""
    return not (candidate.loading or candidate.reserved.loads or candidate.state.failing)
