"""Late binding: requests that wait in the decider until a worker has room for them, and who of them is bound next. Pure.

State: for each model (and what its requests exclude) one line of waiting requests, aged like a worker's queue, with the sums that tell
how long they have waited together and when the line is tried again. Invariants: at most `capacity` requests wait; each is bound, refused
or taken out exactly once; whoever is bound is the best of its line, or its equal who may pass; a line is tried at least every RETRY_S, and
one whose first has waited for `turn_s` of its model is bound whatever it costs others, so that no model starves.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import NamedTuple

from roost.cluster.errors import NoCapacity, NoWorkers, RoostError
from roost.cluster.names import PRIORITIES
from roost.placement.decision import Action, Decision
from roost.placement.placer import Placer
from roost.placement.policies.policy import Deferral, QueueState
from roost.placement.queueing.bypass import QueueBypass
from roost.placement.queueing.fairness import NOBODY, Tenant
from roost.placement.queueing.model_queue import ModelQueue, ModelQueueSnapshot, Ticket
from roost.placement.queueing.ordering import in_order
from roost.placement.queueing.starvation import StarvationDeadlines
from roost.placement.rejections import WorkersStarting
from roost.placement.request import PlacementRequest

MAX_WAITING = 1_000  # each holds a call open; beyond it callers are better off with a refusal and its retry hint
WAITING_PER_SLOT = 256  # no fewer than the workers' own queues would take: who is refused loses its place in the line
MOST_WAITING = 100_000
SOONEST_ROOM_S, LATEST_ROOM_S = 0.1, 10.0  # what a full room advises, whatever is under way
RETRY_S = 0.1  # what no report tells of changes by then: demand that fades, residencies that come of age
SOONEST_RETRY_S = 0.005
PRESENT_S = 10.0  # a tenant of which a request was placed within that time is there
AGING_S = 10.0  # of waiting raise a priority by one

_LineKey = tuple[str, frozenset[str]]


class Binding(NamedTuple):
    """What became of one who waited."""

    ticket: Ticket
    result: Decision | RoostError


Waits = Callable[[PlacementRequest, Deferral, float], None]
"""Told of each request that was asked for, or tried again, and waits; and of the time."""


class Dispatcher:
    """Mutable, one owner. Time is the caller's, in seconds. `waits`, if there is one, can have workers told to load a model.

    At most `capacity` wait, or `per_slot` for each slot of the fleet where that is more, and never more than MOST_WAITING. Nobody waits for
    longer than `longest_wait_s`, so nobody begins to for a worker that is barred for longer.
    """

    def __init__(
        self,
        placer: Placer,
        *,
        capacity: int = MAX_WAITING,
        per_slot: int = 0,
        aging_s: float = AGING_S,
        waits: Waits | None = None,
        longest_wait_s: float = math.inf,
    ) -> None:
        self._placer = placer
        self._shares = placer.shares
        self._longest_wait_s = longest_wait_s
        self._capacity = capacity
        self._per_slot = per_slot
        self._aging_s = aging_s
        self._waits = waits
        self._can_tell = waits is not None
        self._alone = [QueueState(weight=1.0 + priority, can_tell=self._can_tell, is_new=True) for priority in range(PRIORITIES)]
        self._given = 0  # the number of the last ticket
        self._lines: dict[_LineKey, ModelQueue] = {}
        self._turns = StarvationDeadlines(placer.fleet, placer.estimates)
        self._passing = QueueBypass(placer, aging_s=aging_s, longest_wait_s=longest_wait_s)
        self.count = 0  # of those who wait; not to be written

    def place(self, request: PlacementRequest, now: float) -> Decision | None:
        """The decision, or None if the request has to wait and may: then `wait`. Raises what `Placer.decide` raises.

        One that may not wait goes into a worker's queue, where tenants are not told apart. Raises NoCapacity instead if its tenant has had
        more than another one who is there.
        """
        if not request.may_queue:
            if request.tenant is None or not self._has_had_more(request.tenant, now):
                return self._placer.decide(request, now)
            self._placer.asked(request, now)
            found = self._placer.decide_or_wait(request, self._waiting_before(request, now), now)
            if isinstance(found, Deferral):
                raise NoCapacity("no slot is free, and other tenants have had less: let the request wait (allow_queueing)", RETRY_S)
            return found
        try:
            self._placer.asked(request, now)
            result = self._placer.decide_or_wait(request, self._waiting_before(request, now), now)
        except NoWorkers:
            if self._is_too_late(request, self._placer.failures.barred_for_s(request, self._placer.fleet, now)):
                raise
            return None
        if isinstance(result, Deferral):
            if self._waits is not None:
                self._waits(request, result, now)
            return None
        return result

    def wait(self, request: PlacementRequest, now: float) -> Ticket:
        """The request waits from now on, and is tried at the next `bind`. Raises NoCapacity, TenantLimit."""
        if request.tenant is not None:
            self._shares.check_may_wait(request.tenant)
        if self.count >= self._capacity:
            self._check_room(request)
        key = (request.model, request.excluded)
        line = self._lines.get(key)
        if line is None:
            line = self._lines[key] = ModelQueue(MOST_WAITING, self._aging_s, self._shares)
            line.retry_at = now
        self._given += 1
        ticket = Ticket(self._given, request, now, found_ready=self._placer.fleet.has_ready(request.model))
        line.add(ticket)
        self._placer.demand.waits(request.model)
        self.count += 1
        return ticket

    def _check_room(self, request: PlacementRequest) -> None:
        """Beyond `capacity`. Raises NoCapacity, with when a load under way will have a line served."""
        room = min(MOST_WAITING, max(self._capacity, self._per_slot * self._placer.fleet.slots()))
        if self.count >= room and not self._shares.is_crowded_out(request.tenant or NOBODY, room):
            ready_in_s = self._placer.fleet.next_ready_in_s(key[0] for key in self._lines)
            retry_s = 1.0 if ready_in_s is None else min(LATEST_ROOM_S, max(SOONEST_ROOM_S, ready_in_s))
            raise NoCapacity(f"{self.count} requests wait for a worker already", retry_s)

    def take_out(self, ticket: Ticket) -> bool:
        """The caller does not wait any more. False if it was answered before."""
        key = (ticket.request.model, ticket.request.excluded)
        line = self._lines.get(key)
        if line is None or not line.remove(ticket):
            return False
        self._placer.demand.waits(ticket.request.model, -1)
        self.count -= 1
        if not line.tickets:
            del self._lines[key]
        return True

    def bind(self, now: float, changed: str = "", *, has_opened: bool = False) -> list[Binding]:
        """Binds everyone for whom there is room now: the `changed` worker may have some, and lines whose time has come are tried anyway.

        `has_opened`: the changed worker takes requests that it may not have taken before.
        """
        if not self._lines:
            return []
        ready = self._placer.fleet.ready_there(changed)
        tried = [
            line
            for key, line in self._lines.items()
            if line.retry_at <= now or key[0] in ready or (has_opened and line.is_stuck and self._placer.may_take(changed, *key))
        ]
        bound: list[Binding] = []
        if self._shares.are_needed:
            self._bind_in_turns(tried, now, bound)
        else:
            for line in in_order(tried, self._placer.estimates.services, self._aging_s, now):
                self._bind_line(line, now, bound)
        self.count -= len(bound)
        self._lines = {key: line for key, line in self._lines.items() if line.tickets}
        return bound

    def next_timer(self) -> float:
        """When `bind` should be called at the latest; infinite while nobody waits for time to pass."""
        return min((line.retry_at for line in self._lines.values()), default=math.inf)

    def waiting(self) -> list[Ticket]:
        """Everyone who waits."""
        return [ticket for line in self._lines.values() for ticket in line.tickets]

    def models(self) -> tuple[str, ...]:
        """Those that requests wait for."""
        return tuple(dict.fromkeys(model for model, _ in self._lines))

    @property
    def given(self) -> int:
        """The number of the last ticket."""
        return self._given

    def standing(self, ticket: Ticket, now: float) -> tuple[int, float]:
        """How many come before it, and the seconds until a load under way of its model ends; 0.0 where there is none."""
        model = ticket.request.model
        line = self._lines.get((model, ticket.request.excluded))
        ahead = 0 if line is None else line.place(ticket, now)
        return ahead, self._placer.fleet.next_ready_in_s((model,)) or 0.0

    def is_moving(self, ticket: Ticket) -> bool:
        """Whether it waits in a line that some worker can serve."""
        line = self._lines.get((ticket.request.model, ticket.request.excluded))
        return line is not None and ticket in line.tickets and not line.is_stuck

    def __contains__(self, ticket: object) -> bool:
        """Whether it still waits."""
        if not isinstance(ticket, Ticket):
            return False
        line = self._lines.get((ticket.request.model, ticket.request.excluded))
        return line is not None and ticket in line.tickets

    def __len__(self) -> int:
        return self.count

    def snapshot(self) -> tuple[ModelQueueSnapshot, ...]:
        """Everyone who waits, line by line, and when each line is tried again."""
        return tuple(ModelQueueSnapshot(tuple(line.tickets), line.retry_at, line.is_stuck, line.served_at) for line in self._lines.values())

    def go_on(self, lines: Iterable[ModelQueueSnapshot], given: int) -> None:
        """From a snapshot: the tickets in it are those that wait from now on, and `given` is the number of the last one."""
        self._given = given
        self._turns = StarvationDeadlines(self._placer.fleet, self._placer.estimates)
        self._lines = {}
        for tickets, retry_at, is_stuck, served_at in lines:
            request = tickets[0].request
            line = self._lines[request.model, request.excluded] = ModelQueue(MOST_WAITING, self._aging_s, self._shares)
            line.retry_at, line.is_stuck, line.served_at = retry_at, is_stuck, served_at
            for ticket in tickets:
                line.add(ticket)
            self._placer.demand.waits(request.model, len(tickets))
        self.count = sum(len(line.tickets) for line in self._lines.values())

    def _bind_line(self, line: ModelQueue, now: float, bound: list[Binding]) -> None:
        while (ticket := self._passing.next_of(line, now)) is not None and self._bind_one(line, ticket, now, bound):
            pass

    def _bind_in_turns(self, lines: list[ModelQueue], now: float, bound: list[Binding]) -> None:
        """Between tenants it counts what each has had, and that is more with each that is bound."""
        while firsts := [(line.turn(ticket, now), at, ticket) for at, line in enumerate(lines) if (ticket := line.first(now)) is not None]:
            _, at, ticket = min(firsts)
            if not self._bind_one(lines[at], ticket, now, bound):
                del lines[at]

    def _bind_one(self, line: ModelQueue, ticket: Ticket, now: float, bound: list[Binding]) -> bool:
        """False if it has to wait on, and its line with it."""
        result = self._try(line, ticket, now)
        if result is None:
            return False
        line.remove(ticket)
        if ticket.request.tenant is not None:
            line.served_at = now
        self._placer.demand.waits(ticket.request.model, -1)
        bound.append(Binding(ticket, result))
        return True

    def _try(self, line: ModelQueue, ticket: Ticket, now: float) -> Decision | RoostError | None:
        request = self._placer.named(ticket.request)  # which nobody may have known when it came
        due_in_s = self._due_in_s(line, request, now)
        try:
            if request.deadline_s:
                request = replace(request, deadline_s=max(1e-6, request.deadline_s - (now - ticket.since)))
            if self._has_its_share(request, now):
                state = QueueState(weight=1.0 + request.priority, can_tell=self._can_tell, crowd=len(line.tickets) - 1)
            else:
                is_one_tenant = not self._shares.are_several
                state = QueueState(0, line.waited_s(now), line.weight, due_in_s <= 0, self._can_tell, is_one_tenant=is_one_tenant)
            result = self._placer.decide_or_wait(request, state, now)
        except NoWorkers as refusal:
            more_come = isinstance(refusal, WorkersStarting)
            barred_s = refusal.retry_after_s if more_come else self._placer.failures.barred_for_s(request, self._placer.fleet, now)
            if not more_come and self._is_too_late(request, barred_s, now - ticket.since):
                return refusal
            line.retry_at = now + max(RETRY_S, barred_s)
            line.is_stuck = True
            return None
        except RoostError as refusal:
            return refusal
        line.is_stuck = False
        if isinstance(result, Deferral):
            if self._waits is not None:
                self._waits(request, result, now)
            until_turn_s = due_in_s if due_in_s > 0 else RETRY_S  # whose turn has come waits for a slot, as others do
            line.retry_at = now + max(SOONEST_RETRY_S, min(RETRY_S, result.retry_in_s, until_turn_s))
            return None
        if result.action is Action.SERVE and not ticket.found_ready:
            self._placer.statistics.waited_for_load(result.decision_id)
            return replace(result, waited_for_load=True)
        return result

    def _due_in_s(self, line: ModelQueue, request: PlacementRequest, now: float) -> float:
        """Until the line's turn. Where there are tenants a load takes only part of its line along, and the rest has had that turn. One who
        asks for a model that nobody has need not wait until another's crowd has had a turn for each of its models.
        """
        tenant = request.tenant
        if tenant is not None and not self._placer.fleet.has_ready(request.model) and self._shares.is_outnumbered(tenant):
            return 0.0
        return self.turn_s(request.model, now) - (now - max(line.oldest_since(), line.served_at))

    def _is_too_late(self, request: PlacementRequest, barred_s: float, waited_s: float = 0.0) -> bool:
        """Whether those who could take it are barred for longer than it will wait. Where there is nobody, somebody may come any moment."""
        return min(request.deadline_s or math.inf, self._longest_wait_s - waited_s) < barred_s < math.inf

    def turn_s(self, model: str, now: float) -> float:
        """How long the first request for the model waits at most before it is bound whatever it costs others."""
        return self._turns.turn_s(model, len(self._lines), self._longest_wait_s, now)

    def _waiting_before(self, request: PlacementRequest, now: float) -> QueueState:
        line = self._lines.get((request.model, request.excluded))
        ahead = 0 if line is None else line.ahead_of(request, now)
        if request.tenant is not None and self._has_its_share(request, now):
            return QueueState(min(1, ahead), weight=1.0 + request.priority, can_tell=self._can_tell, is_new=True)
        if line is None:
            return self._alone[request.priority]
        return QueueState(ahead, line.waited_s(now), line.weight + 1 + request.priority, can_tell=self._can_tell, is_new=True)

    def _has_had_more(self, tenant: Tenant, now: float) -> bool:
        return self._shares.are_several and self._shares.would_be_ahead(tenant, 0.0, since=now - PRESENT_S)

    def _has_its_share(self, request: PlacementRequest, now: float) -> bool:
        """Whether its tenant has a worker for the model, or one loads it, and would have had more than others who are there if it paid for
        another one: then a crowd of its requests is no reason to put out what those others use.
        """
        tenant = request.tenant
        if tenant is None or not self._shares.are_several:
            return False
        load_s = self._placer.load_of_copy_s(request)
        return load_s is not None and self._shares.would_be_ahead(tenant, load_s, since=now - PRESENT_S)

    def __repr__(self) -> str:
        return f"<Dispatcher {self.count}/{self._capacity} waiting for {len(self._lines)} models>"
