"""Who lives with whom: where memory is full and one worker's models keep it far busier than another's, a model changes its home.

Models come to live together by what was asked for first, and popularity drifts. No single request waits long enough to pay for mending
that, but all later ones wait again. So their waits are added up as rent, and when the share of it that would be spared has reached the
price (the loads, and what those wait who ask meanwhile), one of two things is begun:

- a copy on a worker with little to do, in place of a model that others have, too, or that is hardly asked for; in place of any
  quieter one where a model alone is asked for more than its workers can do;
- where there is no such model, an exchange: a busy one and a quiet one take each other's place. Each exchange makes the two workers more
  alike by LEAST_GAIN, so a steady demand comes to rest.

Prefers clusters whose models just fit. Behaves badly where the demand changes faster than it is measured, for then it houses models for a
demand that is past; and where several deciders would each begin their own, so sidecars do without it.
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

LEAST_BUSY = 0.3  # share of slots: with one or two of them, about as many of its requests wait. Whether that pays, the rent says
LEAST_GAP = 0.2  # share of slots by which the home of a copy is less busy
QUIETER = 0.7  # what leaves for a copy keeps at most that share of the slots busy that the copied model does
OVERRUN = 1.2  # share of slots; beyond 1 by what rates and service times are wrong
TAKES_TURNS = 0.6  # share of slots up to which a model gives up a worker of its own; drawn clusters that have one wait 4 % less
LEAST_GAIN = 0.05  # share of slots; rates that are counted over 30 s are wrong by about as much where answers take a second
EXCHANGE_CAUTION = 2.0  # times its price: both models are away meanwhile. At 1 drawn clusters waited 1 % longer than without any
LOOKED_AT = 12  # workers with least to do, and models of each that are cheapest to put out


class _Change(NamedTuple):
    """What could be begun; it pays when the requests have waited `rent_s` together."""

    rent_s: float
    wishes: tuple[PlannedLoad, ...]


class ModelBalance(Plan):
    """State: the rent that requests have paid."""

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
        why = f"{home.node_id} is asked for {self._rooms.busy_share(home):.0%} of its slots' time, and {model}'s {rent.told(now)}"
        for holder in fleet.ready_on(model).values():
            for neighbour in holder.ready:  # they have paid for the same crowd
                self._rents.spend(neighbour, now)
        return [wish._replace(why=why) for wish in best.wishes]

    def _changes(self, request: PlacementRequest, home: Candidate) -> Iterator[_Change]:
        fleet, busy = self._fleet, self._rooms.busy_share(home)
        if busy < LEAST_BUSY:
            return
        may_exchange = busy >= BUSIEST and self._is_stuck(home)
        others = (each for each in fleet.candidates() if each is not home and each.node_id not in request.excluded and _is_at_rest(each))
        for other in heapq.nsmallest(LOOKED_AT, others, key=load):
            if other.state.queue_depth:  # shares take copies for equally used; who has a queue is helping out already
                continue
            gap = busy - self._rooms.busy_share(other)
            if gap >= LEAST_GAP and (copy := self._copy(request, other, gap / busy)) is not None:
                yield copy
            if may_exchange and gap >= 2 * LEAST_GAIN:
                yield from self._exchanges(home, other)

    def _is_stuck(self, home: Candidate) -> bool:
        """Whether nothing else relieves it: no copies that take its requests, no models that wait for memory and change who lives where.
        Those seldom come to a worker that is asked for more than it can do: its models are always in use, and dear to put out.
        """
        fleet = self._fleet
        is_alone = all(fleet.copies(model) == 1 for model in home.ready)
        if len(home.ready) == 1 or any(self._is_overrun(model, home) for model in home.ready):  # it is not the company that crowds it
            return False
        is_always_busy = self._rooms.busy_share(home) >= 1.0
        return is_alone and _is_at_rest(home) and (is_always_busy or all(map(fleet.has_ready, self._rooms.demand.lines)))

    def _is_overrun(self, model: str, there: Candidate) -> bool:
        """Whether its own demand is more than its copies could serve if they had their workers to themselves."""
        return self._rooms.share_of(there, model) > OVERRUN and self._rooms.demand.waiting(model) > 0

    def _copy(self, request: PlacementRequest, there: Candidate, spared: float) -> _Change | None:
        """`spared`: the share of the waits that it is expected to spare."""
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
        """An only copy may where the other's line would grow without end, or less than one request comes within its load. One that has
        the worker to itself must take turns with a third then: only for the first reason, and not for a tenant, as it may be another's.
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
        """Each is priced by how much shorter both queues get together: one that only moves the crowd spares nothing."""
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
    """Nothing is being loaded there, and nothing fails."""
    return not (candidate.loading or candidate.reserved.loads or candidate.state.failing)
