"""The scheduler's queue for one model, and the handles (tickets) of the requests in it."""

import math
from collections import OrderedDict
from dataclasses import dataclass
from typing import NamedTuple

from roost.cluster.decision import NO_TENANT, PlacementRequest, Tenant
from roost.scheduler.queueing.fairness import FairShareKey, QueueHead, Shares, served_meanwhile
from roost.scheduler.queueing.priority_queue import PriorityQueue, QueueHandle


@dataclass(frozen=True, slots=True, eq=False)
class Ticket:
    """A handle for a request in the scheduler's queue, compared by identity.

    `number` is a serial number from 1, and `since` is the arrival time. `found_ready` is True if some worker had the model loaded when the
    request arrived.
    """

    number: int
    request: PlacementRequest
    since: float
    found_ready: bool


class ModelQueueSnapshot(NamedTuple):
    """The saved state of one model's queue. `tickets` holds its requests in arrival order and is never empty."""

    tickets: tuple[Ticket, ...]
    retry_at: float
    is_stuck: bool
    served_at: float = -math.inf


class ModelQueue:
    """The scheduler's queue for one model: a priority queue per tenant. `shares` decides which tenant goes next, by fair queueing."""

    def __init__(self, capacity: int, aging_s: float, shares: Shares) -> None:
        self._capacity = capacity
        self._aging_s = aging_s
        self._shares = shares
        self._queues: dict[Tenant, PriorityQueue[Ticket]] = {}  # empty queues are removed
        self.tickets: OrderedDict[Ticket, QueueHandle] = OrderedDict()  # by arrival
        self.weight = 0.0
        self.weighted_arrivals = 0.0
        self.retry_at = 0.0
        self.served_at = -math.inf  # when a tenant's request was last bound from this queue
        self.held_by = ""  # the placement rule that last kept the queue waiting
        self.stuck_since = math.inf  # when no worker was eligible any more; only a new or changed worker can help

    @property
    def is_stuck(self) -> bool:
        """Whether no worker was eligible at the last attempt to place a request."""
        return self.stuck_since < math.inf

    def add(self, ticket: Ticket) -> None:
        tenant = _tenant_of(ticket.request)
        queue = self._queues.get(tenant)
        if queue is None:
            queue = self._queues[tenant] = PriorityQueue(capacity=self._capacity, aging_s=self._aging_s)
        self.tickets[ticket] = queue.push(ticket, ticket.request.priority_within_tenant, ticket.since)
        self._shares.on_enqueued(tenant)
        self._count(ticket, 1)

    def remove(self, ticket: Ticket) -> bool:
        handle = self.tickets.pop(ticket, None)
        if handle is None:
            return False
        tenant = _tenant_of(ticket.request)
        self._queues[tenant].remove(handle)
        if not self._queues[tenant]:
            del self._queues[tenant]
        self._shares.on_dequeued(tenant)
        self._count(ticket, -1)
        return True

    def first(self, now: float) -> Ticket | None:
        """Return the next request, or None if empty. Tenants take turns by fair queueing; a tenant's requests go by priority and age."""
        firsts = [first[1] for queue in self._queues.values() if (first := queue.first(now)) is not None]
        if len(firsts) > 1:
            return min(firsts, key=lambda ticket: self.fair_share_key(ticket, now))
        return firsts[0] if firsts else None

    def head(self, now: float) -> QueueHead:
        """Return what decides which of a tenant's models is served first."""
        first = self.first(now)
        if first is None:
            return QueueHead(self.model, 0, now)
        return QueueHead(first.request.model, first.request.priority_within_tenant, first.since)

    def fair_share_key(self, ticket: Ticket, now: float) -> FairShareKey:
        """Return a queued request's sort key for fair queueing between tenants. The lowest key goes first, even across models."""
        request = ticket.request
        return self._shares.sort_key(_tenant_of(request).name, request.priority, ticket.since, now, aging_s=self._aging_s)

    def ahead_of(self, request: PlacementRequest, now: float) -> int:
        """Count the queued requests that would get a worker before this one if it were queued now."""
        tenant = _tenant_of(request)
        queue = self._queues.get(tenant)
        return self._with_other_tenants(0 if queue is None else queue.ahead_of(request.priority_within_tenant, now), tenant)

    def position(self, ticket: Ticket, now: float) -> int:
        """Count the queued requests that will get a worker before this one, assuming no new arrivals."""
        handle, tenant = self.tickets.get(ticket), _tenant_of(ticket.request)
        return 0 if handle is None else self._with_other_tenants(self._queues[tenant].position(handle, now), tenant)

    def _with_other_tenants(self, ahead: int, tenant: Tenant) -> int:
        """Estimate a request's queue position among all tenants, from its position (`ahead`) within its own tenant."""
        others = [(other, len(queue)) for other, queue in self._queues.items() if other != tenant]
        return ahead + served_meanwhile(ahead + 1, tenant, others)

    @property
    def model(self) -> str:
        """The model that the requests ask for. The queue must not be empty."""
        return next(iter(self.tickets)).request.model

    def waited_s(self, now: float) -> float:
        return max(0.0, self.weight * now - self.weighted_arrivals)

    def oldest_since(self) -> float:
        return next(iter(self.tickets)).since

    def _count(self, ticket: Ticket, by: int) -> None:
        weight = by * (1 + ticket.request.priority)
        self.weight += weight
        self.weighted_arrivals += weight * ticket.since


def _tenant_of(request: PlacementRequest) -> Tenant:
    return request.tenant or NO_TENANT
