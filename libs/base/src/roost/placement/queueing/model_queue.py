"""Who waits for the same model in a decider: their tickets, in the order in which they are bound, and how long they have waited."""

from __future__ import annotations

import math
from collections import OrderedDict
from dataclasses import dataclass
from typing import NamedTuple

from roost.placement.queueing.fairness import NOBODY, Shares, Tenant, Turn
from roost.placement.queueing.priority_queue import PriorityQueue, QueueHandle
from roost.placement.request import PlacementRequest


@dataclass(frozen=True, slots=True, eq=False)
class Ticket:
    """One waiting request, compared by identity. `number` names it among those of one decider, from 1; it waits since `since`.

    `found_ready`: when it came, some worker had its model ready.
    """

    number: int
    request: PlacementRequest
    since: float
    found_ready: bool


class ModelQueueSnapshot(NamedTuple):
    """Those who wait for the same model, by arrival; never nobody."""

    tickets: tuple[Ticket, ...]
    retry_at: float
    is_stuck: bool
    served_at: float = -math.inf


class ModelQueue:
    """Those who wait for the same model: each tenant's in an order of their own, and between tenants by `shares`."""

    def __init__(self, capacity: int, aging_s: float, shares: Shares) -> None:
        self._capacity = capacity
        self._aging_s = aging_s
        self._shares = shares
        self._queues: dict[Tenant, PriorityQueue[Ticket]] = {}  # none is empty
        self.tickets: OrderedDict[Ticket, QueueHandle] = OrderedDict()  # by arrival
        self.weight = 0.0
        self.weighted_arrivals = 0.0
        self.retry_at = 0.0
        self.served_at = -math.inf  # when a request of a tenant was bound from it last
        self.is_stuck = False  # no worker can take them: only one that opens can change that

    def add(self, ticket: Ticket) -> None:
        tenant = _tenant_of(ticket.request)
        queue = self._queues.get(tenant)
        if queue is None:
            queue = self._queues[tenant] = PriorityQueue(capacity=self._capacity, aging_s=self._aging_s)
        self.tickets[ticket] = queue.push(ticket, ticket.request.own_priority, ticket.since)
        self._shares.came(tenant)
        self._count(ticket, 1)

    def remove(self, ticket: Ticket) -> bool:
        place = self.tickets.pop(ticket, None)
        if place is None:
            return False
        tenant = _tenant_of(ticket.request)
        self._queues[tenant].remove(place)
        if not self._queues[tenant]:
            del self._queues[tenant]
        self._shares.went(tenant)
        self._count(ticket, -1)
        return True

    def first(self, now: float) -> Ticket | None:
        """The best by tenant, priority and age: it is bound next, unless an equal may pass it."""
        firsts = [first[1] for queue in self._queues.values() if (first := queue.first(now)) is not None]
        return min(firsts, key=lambda ticket: self.turn(ticket, now)) if len(firsts) > 1 else firsts[0] if firsts else None

    def newest_of_equals(self) -> Ticket | None:
        """Who came last, if all are of one tenant and one priority."""
        if len(self._queues) != 1:
            return None
        newest = next(reversed(self.tickets))
        depths = next(iter(self._queues.values())).depth_by_priority()
        return newest if depths[newest.request.own_priority] == len(self.tickets) else None

    def turn(self, ticket: Ticket, now: float) -> Turn:
        """Of the first of a tenant's, to be compared with other tenants' in any line."""
        request = ticket.request
        return self._shares.turn(_tenant_of(request).name, request.priority, ticket.since, now, aging_s=self._aging_s)

    def ahead_of(self, request: PlacementRequest, now: float) -> int:
        """How many would be bound before one that came now."""
        tenant = _tenant_of(request)
        queue = self._queues.get(tenant)
        return self._with_others(0 if queue is None else queue.ahead_of(request.own_priority, now), tenant)

    def place(self, ticket: Ticket, now: float) -> int:
        """How many are bound before it, if nobody else comes."""
        place, tenant = self.tickets.get(ticket), _tenant_of(ticket.request)
        return 0 if place is None else self._with_others(self._queues[tenant].place(place, now), tenant)

    def _with_others(self, ahead: int, tenant: Tenant) -> int:
        """Between tenants their weights decide, as far as that can be told before."""
        others = [(other.weight / tenant.weight, len(queue)) for other, queue in self._queues.items() if other != tenant]
        return ahead + sum(min(waiting, int((ahead + 1) * ratio)) for ratio, waiting in others)

    def waited_s(self, now: float) -> float:
        return max(0.0, self.weight * now - self.weighted_arrivals)

    def oldest_since(self) -> float:
        return next(iter(self.tickets)).since

    def _count(self, ticket: Ticket, by: int) -> None:
        weight = by * (1 + ticket.request.priority)
        self.weight += weight
        self.weighted_arrivals += weight * ticket.since


def _tenant_of(request: PlacementRequest) -> Tenant:
    return request.tenant or NOBODY
