"""Late binding at the worker: who waits in one worker's queue goes to another one that is expected to serve it sooner.

A sidecar binds requests to workers' queues at once, by news that may be half a second old, for slots that are free are taken before news of
them come to whoever waits for one. So it looks again, for its own worker's waiting requests, of which it knows all: where they would go if
they were asked for now. If that costs clearly less than to stay, some are handed on, and asked for anew. Each is so in its HAND_ON_ATTEMPTS
only: a mistake costs one question more, and nobody goes round in circles. For a load one goes at a time, and only to a worker that has a
slot and memory for it at once: each look is one more chance to put out what others use.

Sidecars that hear of the same cheap place in memory all send their loads there before they hear of each other, and these then wait in a
line for it. So the load that is last in that line goes as a whole, with all who wait for it, where it would be ready clearly sooner.

Prefers answers that take longer than news do. Behaves badly where they are far shorter, for what was free is taken when the request comes.
"""

from __future__ import annotations

import math
from typing import NamedTuple

from roost.cluster.worker_state import ModelStatus, WorkerState
from roost.placement.effects import RerouteEffect
from roost.placement.placer import Placer
from roost.placement.plans.destinations import free_slots
from roost.placement.plans.migration import MARGIN
from roost.placement.policies.policy import Choice
from roost.placement.request import PlacementRequest
from roost.placement.state.candidate import Candidate
from roost.placement.state.failures import without

PAUSE_S = 0.02  # until a request that is handed on has reached its next worker
LOAD_MARGIN = 1.5  # times what a load costs, with what others lose by it
STUCK_LOADS = 2.2  # until a load is ready, of its own: it waits for more than one other. At 1.5 a quarter more loads are made
LOOKED_AT = 2  # models, those of which most wait: each costs as much as a decision
# All sidecars hear of a free slot at once. The one with the longest queue takes it; the next one what is free still after a turn: the other
# worker has told by then what came.
TURN_S = 0.6
LOOKS_EVERY_S = 0.05  # as often as a worker reports; of a hundred others there are news all the time


class _Gain(NamedTuple):
    """So many requests for the model can go `to` that worker, of which the last gains `seconds`."""

    seconds: float
    model: str
    requests: int
    to: str


class Rerouter:
    """`own` is the worker whose requests are handed on. State: when it is next worth a look, and its last report by which
    some were: the next one shows what came of it.
    """

    def __init__(self, placer: Placer, own: str) -> None:
        self._placer = placer
        self._own = own
        self._looks_at = -math.inf
        self._acted_on: WorkerState | None = None

    @property
    def is_looking(self) -> bool:
        """Whether requests wait there, and news of other workers may help them."""
        own = self._placer.fleet.get(self._own)
        return own is not None and own.state.queue_depth > 0

    def look(self, now: float) -> RerouteEffect | None:
        """What to hand on now, if anything: of the model that gains most."""
        own = self._placer.fleet.get(self._own)
        if now < self._looks_at or own is None or not own.state.queue_depth or own.state is self._acted_on:
            return None
        self._looks_at = now + LOOKS_EVERY_S
        self._placer.advance(now)
        waiting = sorted((each for each in own.state.models.values() if each.queued), key=lambda each: (-each.queued, each.name))
        found = [self._gain(own, each, now) for each in waiting[:LOOKED_AT]]
        if without_memory := [each for each in waiting if not (each.is_ready or each.size_bytes)]:
            found.append(self._gain_of_load(own, max(without_memory, key=lambda each: each.ready_in_s), now))
        best = max(filter(None, found), default=None)
        if best is None:
            return None
        self._acted_on = own.state
        return RerouteEffect(self._own, best.model, f"{best.to} is expected to serve it {best.seconds:.2f} s sooner", best.requests)

    def _gain(self, own: Candidate, status: ModelStatus, now: float) -> _Gain | None:
        """Of those who wait for a slot, now or when the load has ended. None where staying is as good."""
        model = status.name
        staying_s = self._staying_s(own, model)
        if staying_s <= PAUSE_S or (choice := self._elsewhere(model, now)) is None:
            return None
        other = choice.candidate
        if model not in other.ready:
            gained_s = staying_s - LOAD_MARGIN * _idle_load_s(choice)
            is_for_slot = status.is_ready or status.queued > own.state.slots
            return _Gain(gained_s, model, 1, other.node_id) if gained_s > 0 and is_for_slot else None
        free, ahead = free_slots(other, model), self._ahead(own, other, model)
        going_s = choice.cost.total_s if choice.cost is not None else 0.0 if free > 0 else math.inf
        gained_s = staying_s - PAUSE_S - MARGIN * going_s
        if gained_s <= 0 or (free <= ahead and other.entry.age_s(now) < TURN_S * ahead):
            return None
        return _Gain(gained_s, model, max(1, min(free - ahead, status.queued)), other.node_id)

    def _gain_of_load(self, own: Candidate, status: ModelStatus, now: float) -> _Gain | None:
        """Of all who wait for a load that has no memory yet: when they have gone it is not begun."""
        if status.ready_in_s < STUCK_LOADS * self._placer.ground.costs.estimates.whole_load_s(own, status.name):
            return None
        choice = self._elsewhere(status.name, now)
        if choice is None or choice.cost is None or choice.cost.memory_s:
            return None
        gained_s = status.ready_in_s - LOAD_MARGIN * choice.cost.total_s
        return _Gain(gained_s, status.name, status.queued, choice.candidate.node_id) if gained_s > 0 else None

    def _elsewhere(self, model: str, now: float) -> Choice | None:
        """Where a request would go now that may not stay."""
        placer, request = self._placer, PlacementRequest("", model, excluded=frozenset({self._own}))
        choice = placer.choose(without(request, placer.failures.passed_over(request, placer.fleet, now)))
        return choice if isinstance(choice, Choice) else None

    def _ahead(self, own: Candidate, other: Candidate, model: str) -> int:
        """How many workers with the model have longer queues, from which requests may go there first."""
        place = own.state.queue_depth, own.node_id
        holders = self._placer.fleet.ready_on(model).values()
        return sum((each.state.queue_depth, each.node_id) > place for each in holders if each is not other)

    def _staying_s(self, own: Candidate, model: str) -> float:
        """What the last of them waits: as long as one more would, but for one turn."""
        costs = self._placer.ground.costs
        cost, _ = costs.of(own, PlacementRequest("", model))
        return cost.queue_s + cost.load_s + cost.memory_s - costs.estimates.own_service_s(own, model) / own.state.slots

    def __repr__(self) -> str:
        return f"<HandingOn for {self._own}>"


def _idle_load_s(choice: Choice) -> float:
    """What it costs where nothing but the load is waited for, and nothing else is on its way there; else infinite."""
    cost, there = choice.cost, choice.candidate
    return math.inf if cost is None or cost.queue_s or cost.memory_s or there.loading or there.reserved.count else cost.total_s
