"""The background requests that wait for the same models. Tenants take turns, each with its begun responses first, and then by arrival."""

import math

from roost.cluster.decision import NO_TENANT, PlacementRequest
from roost.scheduler.queueing.fairness import TenantTurns
from roost.scheduler.queueing.model_queue import Ticket

QueueKey = tuple[tuple[str, ...], frozenset[str]]
"""The model, or a group's models in order, and the excluded workers."""


def key_of(request: PlacementRequest) -> QueueKey:
    """Return the key of the queue that a request belongs in."""
    if request.group is None or not request.group.fallbacks:
        return (request.model,), request.excluded
    return (request.adapter or request.model, *request.group.fallbacks), request.excluded


class BackgroundQueue:
    """`request` stands for all its requests, with the model that they wait for now."""

    def __init__(self, request: PlacementRequest, now: float) -> None:
        self.request = request
        self.names = key_of(request)[0]
        self.tickets: dict[Ticket, int] = {}  # by arrival, with a serial number
        self.since = now
        self.placed_at = now  # when a request last left for a worker
        self.stuck_since = math.inf  # since when no worker has been eligible
        self.retry_at = math.inf
        self._arrivals = 0
        self._lines: dict[tuple[str, bool], dict[Ticket, None]] = {}  # see `_line_of`
        self._turns = TenantTurns()

    @property
    def model(self) -> str:
        return self.request.model

    @property
    def oldest(self) -> Ticket:
        return next(iter(self.tickets))

    def add(self, ticket: Ticket) -> None:
        self.tickets[ticket] = self._arrivals
        self._arrivals += 1
        self._lines.setdefault(_line_of(ticket), {})[ticket] = None

    def remove(self, ticket: Ticket) -> None:
        line = _line_of(ticket)
        del self.tickets[ticket]
        del self._lines[line][ticket]
        if not self._lines[line]:
            del self._lines[line]

    @property
    def has_continued(self) -> bool:
        """Whether a request has begun its response."""
        return any(is_continued for _, is_continued in self._lines)

    def take_turn(self) -> Ticket:
        """Return the request that goes next, and charge its tenant. The caller removes it."""
        firsts = [next(iter(tickets)) for tickets in self._lines.values()]
        ticket = min(firsts, key=self._rank)
        self._turns.charge(ticket.request.tenant or NO_TENANT)
        return ticket

    def position(self, ticket: Ticket) -> int:
        """Count the requests that arrived before this one. Those that have left out of order may still be counted."""
        return self.tickets[ticket] - self.tickets[self.oldest]

    def _rank(self, ticket: Ticket) -> tuple[float, bool, int]:
        return self._turns.rank(ticket.request.tenant or NO_TENANT), not ticket.request.is_continued, ticket.number


def _line_of(ticket: Ticket) -> tuple[str, bool]:
    return (ticket.request.tenant or NO_TENANT).name, ticket.request.is_continued
