"""Keep recent Responses API results in memory, for `previous_response_id`, item references and retrieval by id. No IO.

Content is cut into blocks that are named by their digests. A conversation only grows, so its turns share all but their last blocks.

Each owner, a tenant or a single caller, has its own table and limits. When all together take too much, the largest table gives way.
Empty tables are dropped every minute.
"""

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
    """Limits on the responses stored for one owner, and for all together. At a limit, the least recently used are evicted first."""

    max_responses: int = 10_000
    max_bytes: int = 64 * 1024 * 1024
    max_age_s: float = 3600.0
    max_total_bytes: int = 512 * 1024 * 1024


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


class _OwnedResponses:
    """One owner's responses, an index of their output items, and their blocks with reference counts."""

    def __init__(self) -> None:
        self.responses: dict[str, ResponseDigests] = {}
        self.blocks: Blocks = {}
        self._by_expiry: list[tuple[float, str]] = []
        self._by_item: dict[str, ResponseDigests] = {}
        self._references: Counter[bytes] = Counter()
        self.size = 0

    def add(self, response: ResponseDigests, blocks: Blocks) -> None:
        self.remove(response.response_id)
        self.responses[response.response_id] = response
        bisect.insort(self._by_expiry, (response.expires_at, response.response_id))
        self._by_item.update(dict.fromkeys(response.items, response))
        self.size += response.size
        for digest in cut(response.digests, DIGEST_BYTES):
            self._references[digest] += 1
            if digest not in self.blocks:
                self.blocks[digest] = blocks[digest]
                self.size += len(blocks[digest]) + _OVERHEAD_BYTES

    def remove(self, response_id: str) -> bool:
        response = self.responses.pop(response_id, None)
        if response is None:
            return False
        self._by_expiry.remove((response.expires_at, response_id))
        self.size -= response.size
        for item_id in response.items:
            if self._by_item.get(item_id) is response:  # a server may reuse item ids
                del self._by_item[item_id]
        for digest in cut(response.digests, DIGEST_BYTES):
            self._references[digest] -= 1
            if not self._references[digest]:
                del self._references[digest]
                self.size -= len(self.blocks.pop(digest)) + _OVERHEAD_BYTES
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

    def evict_oldest(self) -> int:
        """Remove the least recently used response, and return the bytes that this frees."""
        before = self.size
        self.remove(self._by_expiry[0][1])
        return before - self.size

    def evict(self, limits: ResponseStoreLimits, now: float) -> None:
        while self._by_expiry:
            expires_at, oldest = self._by_expiry[0]
            if expires_at > now and len(self.responses) <= limits.max_responses and self.size <= limits.max_bytes:
                return
            self.remove(oldest)


class ResponseStore:
    """The stored responses of one gateway process."""

    def __init__(self, limits: ResponseStoreLimits, clock: Callable[[], float]) -> None:
        self.clock = clock
        self._limits = limits
        self._owners: dict[str, _OwnedResponses] = {}
        self._swept_at = clock()
        self._size_bound = 0  # at least the size of all tables, which saves adding them up for each response

    def put(self, owner: str, response_id: str, response: StoredResponse) -> None:
        """Store a new response, as `add` does."""
        blocks: Blocks = {}
        body = _add_blocks(response.body, blocks)
        conversation = _add_blocks(response.conversation, blocks)
        items = {item_id: _add_blocks(item, blocks) for item_id, item in response.output_by_id.items()}
        expires_at = self.clock() + self._limits.max_age_s
        self.add(owner, ResponseDigests(response_id, body, conversation, items, expires_at), blocks)

    def add(self, owner: str, response: ResponseDigests, blocks: Blocks) -> None:
        """Store a response, given all its blocks. Skip it if it is larger than the owner's whole storage quota."""
        block_bytes = sum(len(block) + _OVERHEAD_BYTES for block in blocks.values())
        if response.size + block_bytes <= self._limits.max_bytes:
            table = self._table(owner)
            table.add(response, blocks)
            table.evict(self._limits, self.clock())
            self._size_bound += response.size + block_bytes
            if self._size_bound > self._limits.max_total_bytes:
                self._shrink()

    def _shrink(self) -> None:
        """Evict from the largest tables until all fit together."""
        total = sum(table.size for table in self._owners.values())
        while total > self._limits.max_total_bytes:
            largest = max(self._owners.values(), key=lambda table: table.size)
            total -= largest.evict_oldest()
        self._size_bound = total

    def find(self, owner: str, part: str, ids: Iterable[str]) -> dict[str, bytes]:
        """Return the digests of the BODY, CONVERSATION or ITEM for each of the ids that the owner has here.

        A response whose CONVERSATION or ITEM is used starts its time anew, since a chat may name it in every turn.
        """
        table = self._table(owner)
        found = table.find(part, ids)
        if part != BODY:
            table.renew(part, found, self.clock() + self._limits.max_age_s)
        return found

    def blocks(self, owner: str, digests: bytes) -> Blocks:
        """Return those of the blocks that the owner has here."""
        held = self._table(owner).blocks
        return {digest: held[digest] for digest in cut(digests, DIGEST_BYTES) if digest in held}

    def delete(self, owner: str, response_id: str) -> bool:
        """Delete one of the owner's responses, and return whether it existed."""
        return self._table(owner).remove(response_id)

    def newest_first(self) -> Iterator[tuple[str, ResponseDigests]]:
        """Yield every response with its owner, except those that are deleted meanwhile."""
        held = [(owner, each) for owner, table in self._owners.items() for each in table.responses.values()]
        held.sort(key=lambda entry: entry[1].expires_at, reverse=True)
        for owner, response in held:
            if response.response_id in self._table(owner).responses:
                yield owner, response

    def _table(self, owner: str) -> _OwnedResponses:
        """Return the owner's stored responses after dropping expired ones. Once a minute, drop all owners' expired responses."""
        now = self.clock()
        if now >= self._swept_at + _SWEEP_S:
            self._swept_at = now
            for table in self._owners.values():
                table.evict(self._limits, now)
            self._owners = {name: table for name, table in self._owners.items() if table.responses}
        if owner not in self._owners:
            self._owners[owner] = _OwnedResponses()
        self._owners[owner].evict(self._limits, now)
        return self._owners[owner]
