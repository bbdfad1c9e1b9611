"""Keep recent Responses API results in memory, for `previous_response_id`, item references and retrieval by id. No IO.

Content is cut into blocks that are named by their digests. A conversation only grows, so its turns share all but their last blocks.

Each tenant has its own table and limits, so no tenant can read or evict another's responses. Empty tables are dropped every minute.
"""

from __future__ import annotations

import bisect
import hashlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

BODY: Final = "body"
CONVERSATION: Final = "conversation"
ITEM: Final = "item"
BLOCK_BYTES: Final = 8192
DIGEST_BYTES: Final = 32
_SWEEP_S: Final = 60.0
_OVERHEAD_BYTES: Final = 300  # of the Python objects around one response, output item or block

Blocks = dict[bytes, bytes]  # by digest


@dataclass(frozen=True, slots=True)
class ResponseStoreLimits:
    """Limits on the responses stored for one tenant. At a limit, the least recently used are evicted first."""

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


@dataclass(slots=True)
class ResponseDigests:
    """A stored response, with each part as its blocks' digests, concatenated."""

    response_id: str
    body: bytes
    conversation: bytes
    items: Mapping[str, bytes]
    expires_at: float

    @property
    def digests(self) -> bytes:
        return b"".join([self.body, self.conversation, *self.items.values()])

    @property
    def size(self) -> int:
        """The approximate memory use in bytes, without the blocks."""
        return len(self.digests) + _OVERHEAD_BYTES * (1 + len(self.items))


def cut(content: bytes, size: int) -> list[bytes]:
    """Split `content` into pieces of `size` bytes. The last may be shorter."""
    return [content[at : at + size] for at in range(0, len(content), size)]


def digest_of(block: bytes) -> bytes:
    return hashlib.sha256(block).digest()


def _add_blocks(content: bytes, blocks: Blocks) -> bytes:
    """Add the blocks of `content` to `blocks`, and return their digests."""
    pieces = cut(content, BLOCK_BYTES)
    digests = [digest_of(piece) for piece in pieces]
    blocks.update(zip(digests, pieces, strict=True))
    return b"".join(digests)


class _TenantResponses:
    """One tenant's responses, an index of their output items, and their blocks with reference counts."""

    def __init__(self) -> None:
        self.responses: dict[str, ResponseDigests] = {}
        self.blocks: Blocks = {}
        self._by_expiry: list[tuple[float, str]] = []
        self._by_item: dict[str, ResponseDigests] = {}
        self._references: Counter[bytes] = Counter()
        self._size = 0

    def add(self, response: ResponseDigests, blocks: Blocks) -> None:
        self.remove(response.response_id)
        self.responses[response.response_id] = response
        bisect.insort(self._by_expiry, (response.expires_at, response.response_id))
        self._by_item.update(dict.fromkeys(response.items, response))
        self._size += response.size
        for digest in cut(response.digests, DIGEST_BYTES):
            self._references[digest] += 1
            if digest not in self.blocks:
                self.blocks[digest] = blocks[digest]
                self._size += len(blocks[digest]) + _OVERHEAD_BYTES

    def remove(self, response_id: str) -> bool:
        response = self.responses.pop(response_id, None)
        if response is None:
            return False
        self._by_expiry.remove((response.expires_at, response_id))
        self._size -= response.size
        for item_id in response.items:
            if self._by_item.get(item_id) is response:  # a server may reuse item ids
                del self._by_item[item_id]
        for digest in cut(response.digests, DIGEST_BYTES):
            self._references[digest] -= 1
            if not self._references[digest]:
                del self._references[digest]
                self._size -= len(self.blocks.pop(digest)) + _OVERHEAD_BYTES
        return True

    def renew(self, part: str, ids: Iterable[str], expires_at: float) -> None:
        holders = self._by_item if part == ITEM else self.responses
        for each in ids:
            if (old := holders.get(each)) is None:
                continue
            del self._by_expiry[bisect.bisect_left(self._by_expiry, (old.expires_at, old.response_id))]
            old.expires_at = expires_at
            bisect.insort(self._by_expiry, (expires_at, old.response_id))

    def find(self, part: str, ids: Iterable[str]) -> dict[str, bytes]:
        if part == ITEM:
            return {each: self._by_item[each].items[each] for each in ids if each in self._by_item}
        held = [self.responses[each] for each in ids if each in self.responses]
        return {each.response_id: each.body if part == BODY else each.conversation for each in held}

    def evict(self, limits: ResponseStoreLimits, now: float) -> None:
        while self._by_expiry:
            expires_at, oldest = self._by_expiry[0]
            if expires_at > now and len(self.responses) <= limits.max_responses and self._size <= limits.max_bytes:
                return
            self.remove(oldest)


class ResponseStore:
    """The stored responses of one gateway process."""

    def __init__(self, limits: ResponseStoreLimits, clock: Callable[[], float]) -> None:
        self.clock = clock
        self._limits = limits
        self._tenants: dict[str, _TenantResponses] = {}
        self._swept_at = clock()

    def put(self, tenant: str, response_id: str, response: StoredResponse) -> None:
        """Store a new response, as `add` does."""
        blocks: Blocks = {}
        body = _add_blocks(response.body, blocks)
        conversation = _add_blocks(response.conversation, blocks)
        items = {item_id: _add_blocks(item, blocks) for item_id, item in response.output_by_id.items()}
        expires_at = self.clock() + self._limits.max_age_s
        self.add(tenant, ResponseDigests(response_id, body, conversation, items, expires_at), blocks)

    def add(self, tenant: str, response: ResponseDigests, blocks: Blocks) -> None:
        """Store a response, given all its blocks. Skip it if it is larger than the tenant's whole storage quota."""
        block_bytes = sum(len(block) + _OVERHEAD_BYTES for block in blocks.values())
        if response.size + block_bytes <= self._limits.max_bytes:
            table = self._table(tenant)
            table.add(response, blocks)
            table.evict(self._limits, self.clock())

    def find(self, tenant: str, part: str, ids: Iterable[str]) -> dict[str, bytes]:
        """Return the digests of the BODY, CONVERSATION or ITEM for each of the ids that the tenant has here.

        A response whose CONVERSATION or ITEM is used starts its time anew, since a chat may name it in every turn.
        """
        table = self._table(tenant)
        found = table.find(part, ids)
        if part != BODY:
            table.renew(part, found, self.clock() + self._limits.max_age_s)
        return found

    def blocks(self, tenant: str, digests: bytes) -> Blocks:
        """Return those of the blocks that the tenant has here."""
        held = self._table(tenant).blocks
        return {digest: held[digest] for digest in cut(digests, DIGEST_BYTES) if digest in held}

    def delete(self, tenant: str, response_id: str) -> bool:
        """Delete one of the tenant's responses, and return whether it existed."""
        return self._table(tenant).remove(response_id)

    def newest_first(self) -> Iterator[tuple[str, ResponseDigests]]:
        """Yield every response with its tenant, except those that are deleted meanwhile."""
        held = [(tenant, each) for tenant, table in self._tenants.items() for each in table.responses.values()]
        held.sort(key=lambda entry: entry[1].expires_at, reverse=True)
        for tenant, response in held:
            if response.response_id in self._table(tenant).responses:
                yield tenant, response

    def _table(self, tenant: str) -> _TenantResponses:
        """Return the tenant's stored responses after dropping expired ones. Once a minute, drop all tenants' expired responses."""
        now = self.clock()
        if now >= self._swept_at + _SWEEP_S:
            self._swept_at = now
            for table in self._tenants.values():
                table.evict(self._limits, now)
            self._tenants = {name: table for name, table in self._tenants.items() if table.responses}
        if tenant not in self._tenants:
            self._tenants[tenant] = _TenantResponses()
        self._tenants[tenant].evict(self._limits, now)
        return self._tenants[tenant]
