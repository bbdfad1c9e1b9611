"""Keep recent Responses API results in memory, for `previous_response_id`, item references and retrieval by id.

Each tenant has its own table and limits, so no tenant can read or evict another's responses. The number of tables is bounded, because only
the cluster's configuration can define tenants.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Final

_SWEEP_S: Final = 60.0
_OVERHEAD_BYTES: Final = 400  # of the Python objects around one response or output item


@dataclass(frozen=True, slots=True)
class ResponseStoreLimits:
    """Limits on the responses stored for one tenant. At a limit, the oldest responses are evicted first."""

    max_responses: int = 10_000
    max_bytes: int = 64 * 1024 * 1024
    max_age_s: float = 3600.0


@dataclass(frozen=True, slots=True)
class StoredResponse:
    """A finished Responses API result, stored so that a later request can continue from it.

    `conversation` holds the items of all turns so far as comma-separated JSON, so it stays usable after earlier responses are evicted.
    """

    body: bytes = field(repr=False)
    conversation: bytes = field(repr=False)
    output_by_id: Mapping[str, bytes] = field(repr=False)

    @property
    def size(self) -> int:
        """The approximate memory use in bytes."""
        items = sum(len(item) + _OVERHEAD_BYTES for item in self.output_by_id.values())
        return len(self.body) + len(self.conversation) + items + _OVERHEAD_BYTES


class _TenantResponses:
    """One tenant's responses with their expiry times, oldest first, and an index of their output items."""

    def __init__(self) -> None:
        self.responses: OrderedDict[str, tuple[float, StoredResponse]] = OrderedDict()
        self.response_id_by_item: dict[str, str] = {}
        self.size = 0

    def add(self, response_id: str, response: StoredResponse, expires_at: float) -> None:
        self.remove(response_id)
        self.responses[response_id] = (expires_at, response)
        self.response_id_by_item.update(dict.fromkeys(response.output_by_id, response_id))
        self.size += response.size

    def remove(self, response_id: str) -> bool:
        if response_id not in self.responses:
            return False
        _, response = self.responses.pop(response_id)
        self.size -= response.size
        for item_id in response.output_by_id:
            if self.response_id_by_item.get(item_id) == response_id:  # a server may reuse item ids
                del self.response_id_by_item[item_id]
        return True

    def evict(self, limits: ResponseStoreLimits, now: float) -> None:
        while self.responses:
            oldest, (expires_at, _) = next(iter(self.responses.items()))
            if expires_at > now and len(self.responses) <= limits.max_responses and self.size <= limits.max_bytes:
                return
            self.remove(oldest)


class ResponseStore:
    """The stored responses of one gateway process."""

    def __init__(self, limits: ResponseStoreLimits, clock: Callable[[], float]) -> None:
        self._limits = limits
        self._clock = clock
        self._tenants: dict[str, _TenantResponses] = {}
        self._swept_at = clock()

    def put(self, tenant: str, response_id: str, response: StoredResponse) -> None:
        """Store a Responses API result for later requests to refer to. Skip it if it is larger than the tenant's whole storage quota."""
        if response.size <= self._limits.max_bytes:
            now, table = self._clock(), self._table(tenant)
            table.add(response_id, response, now + self._limits.max_age_s)
            table.evict(self._limits, now)

    def get(self, tenant: str, response_id: str) -> StoredResponse | None:
        """Return the tenant's stored response with this ID, or None if it is unknown or has expired."""
        entry = self._table(tenant).responses.get(response_id)
        return None if entry is None else entry[1]

    def item(self, tenant: str, item_id: str) -> bytes | None:
        """Return the JSON of a stored Responses API output item, such as a message, or None if the tenant has no item with this ID."""
        table = self._table(tenant)
        response_id = table.response_id_by_item.get(item_id)
        return None if response_id is None else table.responses[response_id][1].output_by_id[item_id]

    def delete(self, tenant: str, response_id: str) -> bool:
        """Delete one of the tenant's responses, and return whether it existed."""
        return self._table(tenant).remove(response_id)

    def _table(self, tenant: str) -> _TenantResponses:
        """Return the tenant's stored responses after dropping expired ones. Once a minute, drop all tenants' expired responses."""
        now = self._clock()
        if now >= self._swept_at + _SWEEP_S:
            self._swept_at = now
            for table in self._tenants.values():
                table.evict(self._limits, now)
            self._tenants = {name: table for name, table in self._tenants.items() if table.responses}
        if tenant not in self._tenants:
            self._tenants[tenant] = _TenantResponses()
        self._tenants[tenant].evict(self._limits, now)
        return self._tenants[tenant]
