"""Late binding: hold requests in the scheduler until a worker can take them, and choose which to bind next. Pure.

There is one queue per (model, excluded workers), with priority aging. Invariants: the number of queued requests is bounded; each is bound,
rejected or removed exactly once; a queue binds its head, or an equal that may bypass it. A servable queue is retried at least every
RETRY_S. At its starvation deadline it is bound whatever that costs other requests.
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

MAX_WAITING = 1_000  # each queued request holds a call open; beyond this, a rejection with a retry hint is better
WAITING_PER_SLOT = 256  # at least the workers' own queue capacity, because a rejected request loses its position
MOST_WAITING = 100_000
SOONEST_ROOM_S, LATEST_ROOM_S = 0.1, 10.0  # range of the retry hint when the queue is full
RETRY_S = 0.1  # catches changes that no report signals: decaying demand and ending residencies
SOONEST_RETRY_S = 0.005
PRESENT_S = 10.0  # a tenant counts as active for this long after a placement
AGING_S = 10.0  # a queued request gains 1 priority level per this time

_LineKey = tuple[str, frozenset[str]]


class Binding(NamedTuple):
    """A queued request's ticket, with its decision or error."""

    ticket: Ticket
    result: Decision | RoostError


Waits = Callable[[PlacementRequest, Deferral, float], None]
"""Called with the request, its deferral and the time, whenever a new or retried request is deferred."""


class Dispatcher:
    """Owns the per-model queues. `on_deferred`, if given, may order workers to load models.

    The queues hold `capacity` requests in total, or `per_slot` per fleet slot if that is more, up to HARD_QUEUE_LIMIT. A request is not
    queued if all its workers are in backoff for longer than `longest_wait_s`.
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
        self.count = 0  # queued requests; read-only

    def place(self, request: PlacementRequest, now: float) -> Decision | None:
        """Return a decision, or None if the caller should `enqueue` the request. Raises the errors of `Placer.decide`.

        A request that may not queue here waits at a worker, where there is no tenant fairness. It is therefore rejected with NoCapacity if
        it would have to wait and its tenant has used more than another active tenant.
        """
        if not request.may_queue:
            if request.tenant is None or not self._has_had_more(request.tenant, now):
                return self._placer.decide(request, now)
            self._placer.asked(request, now)
            found = self._placer.decide_or_wait(request, self._waiting_before(request, now), now)
            if isinstance(found, Deferral):
                raise NoCapacity("no slot is free and this tenant is over its fair share; set allow_queueing to wait", RETRY_S)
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
        """Queue the request, to be tried by `bind`. Raises NoCapacity or TenantLimit."""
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
        """Raise NoCapacity if the queues are full. The retry hint is the end of the next load that will serve a queue."""
        room = min(MOST_WAITING, max(self._capacity, self._per_slot * self._placer.fleet.slots()))
        if self.count >= room and not self._shares.is_crowded_out(request.tenant or NOBODY, room):
            ready_in_s = self._placer.fleet.next_ready_in_s(key[0] for key in self._lines)
            retry_s = 1.0 if ready_in_s is None else min(LATEST_ROOM_S, max(SOONEST_ROOM_S, ready_in_s))
            raise NoCapacity(f"the queue is full: {self.count} requests are waiting for a worker", retry_s)

    def take_out(self, ticket: Ticket) -> bool:
        """Remove a queued request. Return False if it is no longer queued."""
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
        """Bind every request that can be placed now. Tries the queues that are due and those that worker `changed` can serve.

        `gained_capability` means that this worker can take requests that it could not before.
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
        """Return the time at which `bind` is next due; infinite if nothing is queued."""
        return min((line.retry_at for line in self._lines.values()), default=math.inf)

    def waiting(self) -> list[Ticket]:
        """Return the tickets of all queued requests."""
        return [ticket for line in self._lines.values() for ticket in line.tickets]

    def models(self) -> tuple[str, ...]:
        """Return the models that have queued requests."""
        return tuple(dict.fromkeys(model for model, _ in self._lines))

    @property
    def given(self) -> int:
        """The number of the last ticket issued."""
        return self._given

    def standing(self, ticket: Ticket, now: float) -> tuple[int, float]:
        """Return the number of requests ahead of the ticket, and the seconds until its model finishes loading (0.0 if not loading)."""
        model = ticket.request.model
        line = self._lines.get((model, ticket.request.excluded))
        ahead = 0 if line is None else line.place(ticket, now)
        return ahead, self._placer.fleet.next_ready_in_s((model,)) or 0.0

    def is_moving(self, ticket: Ticket) -> bool:
        """Return whether the ticket is in a queue that some worker can serve."""
        line = self._lines.get((ticket.request.model, ticket.request.excluded))
        return line is not None and ticket in line.tickets and not line.is_stuck

    def __contains__(self, ticket: object) -> bool:
        """Return whether the ticket is still queued."""
        if not isinstance(ticket, Ticket):
            return False
        line = self._lines.get((ticket.request.model, ticket.request.excluded))
        return line is not None and ticket in line.tickets

    def __len__(self) -> int:
        return self.count

    def snapshot(self) -> tuple[ModelQueueSnapshot, ...]:
        """Return each queue's tickets and retry state."""
        return tuple(ModelQueueSnapshot(tuple(line.tickets), line.retry_at, line.is_stuck, line.served_at) for line in self._lines.values())

    def go_on(self, lines: Iterable[ModelQueueSnapshot], given: int) -> None:
        """Replace the queues with those of a snapshot. `last_ticket` is the number of the last ticket issued."""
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
        """Bind requests one at a time in fair-share order, which changes with every binding."""
        while firsts := [(line.turn(ticket, now), at, ticket) for at, line in enumerate(lines) if (ticket := line.first(now)) is not None]:
            _, at, ticket = min(firsts)
            if not self._bind_one(lines[at], ticket, now, bound):
                del lines[at]

    def _bind_one(self, line: ModelQueue, ticket: Ticket, now: float, bound: list[Binding]) -> bool:
        """Try to bind or reject the ticket. Return False if it, and so its queue, must keep waiting."""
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
        request = self._placer.named(ticket.request)  # the alias may have been unknown on arrival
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
            until_turn_s = due_in_s if due_in_s > 0 else RETRY_S  # an overdue queue still has to wait for a slot
            line.retry_at = now + max(SOONEST_RETRY_S, min(RETRY_S, result.retry_in_s, until_turn_s))
            return None
        if result.action is Action.SERVE and not ticket.found_ready:
            self._placer.statistics.waited_for_load(result.decision_id)
            return replace(result, waited_for_load=True)
        return result

    def _due_in_s(self, line: ModelQueue, request: PlacementRequest, now: float) -> float:
        """Return the time until the queue's starvation deadline.

        With tenants, a load serves only part of a queue, so serving a request restarts the deadline. A request for an unloaded model is due
        at once if another tenant has far more requests queued.
        """
        tenant = request.tenant
        if tenant is not None and not self._placer.fleet.has_ready(request.model) and self._shares.is_outnumbered(tenant):
            return 0.0
        return self.turn_s(request.model, now) - (now - max(line.oldest_since(), line.served_at))

    def _is_too_late(self, request: PlacementRequest, barred_s: float, waited_s: float = 0.0) -> bool:
        """Return whether the backoff outlasts the request's remaining wait. An infinite backoff means no worker yet, and one may join."""
        return min(request.deadline_s or math.inf, self._longest_wait_s - waited_s) < barred_s < math.inf

    def turn_s(self, model: str, now: float) -> float:
        """Return how long the model's oldest request may wait before it is bound whatever that costs other requests."""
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
        """Return whether another replica of the model would put the request's tenant over its fair share.

        If so, the tenant's backlog must not justify evicting other tenants' models. False if the model has no replica yet.
        """
        tenant = request.tenant
        if tenant is None or not self._shares.are_several:
            return False
        load_s = self._placer.load_of_copy_s(request)
        return load_s is not None and self._shares.would_be_ahead(tenant, load_s, since=now - PRESENT_S)

    def __repr__(self) -> str:
        return f"<Dispatcher {self.count}/{self._capacity} waiting for {len(self._lines)} models>"
