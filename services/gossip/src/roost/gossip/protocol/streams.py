"""Track outgoing TCP requests until they complete.

At most `capacity` requests are pending. Each has a ("stream", request) timer, so it expires even if the IO layer never reports a result.
"""

import enum
from dataclasses import dataclass

from roost.gossip.protocol.config import Address
from roost.gossip.protocol.counters import Counters
from roost.gossip.protocol.messages import StreamBody
from roost.gossip.protocol.timers import Timers

_GRACE_S = 1.0  # lets the driver's own timeout fire first


class Purpose(enum.Enum):
    """Why a gossip node sends a TCP request to a peer."""

    JOIN = "join"
    PING = "ping"
    PUSH_PULL = "push_pull"
    COLD_PUSH = "cold_push"


@dataclass(frozen=True, slots=True)
class PendingExchange:
    """An outgoing TCP request that has not completed."""

    request: int
    purpose: Purpose
    address: Address
    body: StreamBody
    timeout_s: float


class Streams:
    """Tracks this gossip node's TCP requests to its peers until they complete or time out."""

    def __init__(self, capacity: int, timers: Timers, counters: Counters) -> None:
        self._capacity = capacity
        self._timers = timers
        self._counters = counters
        self._requests = 0
        self._unsent: list[PendingExchange] = []
        self._waiting: dict[int, PendingExchange] = {}

    def next_request(self) -> int:
        """Return a new request number. Numbers wrap at 32 bits."""
        self._requests = self._requests % 0xFFFF_FFFF + 1
        return self._requests

    def submit(self, exchange: PendingExchange, now: float) -> None:
        if len(self._waiting) >= self._capacity:
            self._counters.count("streams_full")
            return
        self._unsent.append(exchange)
        self._waiting[exchange.request] = exchange
        self._timers.set(("stream", exchange.request), now + exchange.timeout_s + _GRACE_S)

    def drain(self) -> list[PendingExchange]:
        unsent, self._unsent = self._unsent, []
        return unsent

    def complete(self, request: int) -> PendingExchange | None:
        """Remove and return a request that has completed or failed. Return None if it is not pending."""
        self._timers.cancel(("stream", request))
        return self._waiting.pop(request, None)

    def __len__(self) -> int:
        return len(self._waiting)
