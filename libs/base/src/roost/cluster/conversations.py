"""Describe a cached conversation without its text, and find the conversations that a prompt continues.

A hash of its start cannot tell a conversation from its forks, or from others that open alike. So it is described by a few block hashes of
its last prompt, its marks. They are dense near the end, and each is about twice as far from the end as the next:

    prompt  |-----------------------------------------------|
    marks         ^     ^     ^         ^       ^    ^  ^ ^^

A later turn still has the coarser ones among its own block hashes, so a description that is many turns old still matches. The first ones
match a prompt that was rewound by up to three quarters.
"""

import hashlib
import zlib
from collections.abc import Iterator, Mapping
from functools import lru_cache
from typing import Final, NamedTuple

from roost.cluster.errors import InvalidField
from roost.cluster.names import check_model_name
from roost.cluster.prefix import BLOCK_BYTES, BLOCKS_PER_SIZE, MAX_HASHED_BYTES, MIN_SAVED_TOKENS, TOKEN_BYTES, PromptHashes, block_ends
from roost.cluster.replica import ModelOrReplica, to_wire_name

MAX_REPORTED: Final = 1024  # conversations of one worker; the most recently used
MAX_GOSSIPED: Final = 256  # of those, that other sidecars learn of
MIN_PROMPT_BYTES: Final = MIN_SAVED_TOKENS * TOKEN_BYTES  # a shorter prefill is not worth a report
MAX_TOKENS: Final = 2**32 - 1
UNVERIFIED: Final = "#unverified "  # starts an owner that a caller whom the worker does not trust has stated
# A mark that more conversations have is a shared prefix, for which any of a cache's will do.
MAX_PER_CACHE: Final = 4  # of one worker, model and tenant
MAX_PER_MARK: Final = 64
UNCHECKED_SHARE: Final = 1 / 8  # of a conversation, that may follow its last matching mark when a long turn replaces it


class HeldConversation(NamedTuple):
    """A conversation whose KV cache a worker has. Kept conversations and recordings store these fields by position.

    - `id`: a hash of the prompt and session with which it started on that worker. It stays the same from turn to turn.
    - `model`: the model or LoRA adapter, with the number of a further replica.
    - `tenant`: from `hash_tenant`. `session`: from `hash_session`.
    - `marks`: a 32-bit hash for each of `mark_ends(prompt_bytes)`.
    - `tokens`: the length of its KV cache; an estimate until the server has counted it.
    - `is_saved`: it is outside the running model's cache, in a file or in the worker's RAM.
    - `evicted_bytes`: the end of the prompt that its server has probably evicted.
    """

    id: int
    model: ModelOrReplica
    tenant: int
    prompt_bytes: int
    marks: tuple[int, ...]
    tokens: int
    session: int = 0
    is_saved: bool = False
    evicted_bytes: int = 0

    @property
    def cached_bytes(self) -> int:
        """The length of the prompt's start that is still cached."""
        return self.prompt_bytes - self.evicted_bytes


HeldConversations = Mapping[int, HeldConversation]
"""A worker's conversations by id, least recently used first. It is the same object until it changes."""

NO_CONVERSATIONS: Final[HeldConversations] = frozendict()


class ConversationMatch(NamedTuple):
    """A conversation on `worker` that shares at least `shared_bytes` with a prompt. With `is_extended`, no later mark differs."""

    held: HeldConversation
    worker: str
    shared_bytes: int
    is_extended: bool


@lru_cache(maxsize=2048)
def mark_ends(prompt_bytes: int) -> tuple[int, ...]:
    """Return the ascending offsets of a prompt's marks: the last odd multiple of each block size, and the largest sizes. 400 kB have 12."""
    ends = set()
    size = BLOCK_BYTES
    while size <= prompt_bytes:
        count = prompt_bytes // size
        if count <= BLOCKS_PER_SIZE:
            ends.add(size)
        if count % 2 == 0:
            count -= 1
        ends.add(count * size)
        size *= 2
    return tuple(sorted(ends))


@lru_cache(maxsize=2048)
def _marked_blocks(prompt_bytes: int) -> tuple[int, ...]:
    """Return the number of the block at each of `mark_ends`."""
    return tuple(map(block_ends(prompt_bytes).index, mark_ends(prompt_bytes)))


def hash_tenant(owner: str) -> int:
    """Return a 32-bit hash of a cache's owner, which is a tenant or a single caller, or 0 for none. It only steers routing."""
    return zlib.crc32(owner.removeprefix(UNVERIFIED).encode())


def mark_of(block: int) -> int:
    """Shorten a block's hash to 32 bits."""
    return (block ^ block >> 32) & 0xFFFFFFFF


def describe(model: str, owner: str, prompt: PromptHashes, session: int = 0) -> HeldConversation | None:
    """Describe the conversation that starts with this prompt. Return None if the prompt is too short to matter."""
    if prompt.length < MIN_PROMPT_BYTES:
        return None
    length = block_ends(prompt.length)[-1]
    blocks = prompt.blocks
    marks = tuple([mark_of(blocks[at]) for at in _marked_blocks(length)])
    start = f"{model} {owner} {session} {prompt.blocks[-1]}"
    digest = hashlib.blake2b(start.encode(), digest_size=8).digest()
    return HeldConversation(int.from_bytes(digest), model, hash_tenant(owner), length, marks, length // TOKEN_BYTES, session)


def check_conversation(held: HeldConversation) -> HeldConversation:
    """Return a description that has come from another process. Raises InvalidField."""
    check_model_name(to_wire_name(held.model), "conversations.model")
    if not BLOCK_BYTES <= held.prompt_bytes <= MAX_HASHED_BYTES:
        raise InvalidField("conversations.prompt_bytes", f"must be {BLOCK_BYTES}-{MAX_HASHED_BYTES} (got {held.prompt_bytes})")
    if not 0 <= held.evicted_bytes <= held.prompt_bytes:
        raise InvalidField("conversations.evicted_bytes", f"must be 0-{held.prompt_bytes} (got {held.evicted_bytes})")
    expected = len(mark_ends(held.prompt_bytes))
    if len(held.marks) != expected:
        raise InvalidField("conversations.marks", f"must have {expected} entries for this length (got {len(held.marks)})")
    return held


def changes_between(before: HeldConversations, after: HeldConversations) -> tuple[list[HeldConversation], list[int]]:
    """Return the conversations that are new or have changed, and the ids of those that have gone."""
    changed = [held for key, held in after.items() if (old := before.get(key)) is not held and old != held]
    return changed, sorted(before.keys() - after.keys())


def with_changes(before: HeldConversations, changed: list[HeldConversation], removed: list[int]) -> HeldConversations:
    """Apply the result of `changes_between`. Raises InvalidField if there are too many conversations."""
    after = before.copy() if isinstance(before, dict) else dict(before)
    for key in removed:
        after.pop(key, None)
    for held in changed:
        after.pop(held.id, None)
        after[held.id] = held
    if len(after) > MAX_REPORTED:
        raise InvalidField("conversations", f"lists {len(after)} conversations; at most {MAX_REPORTED} are allowed")
    return after or NO_CONVERSATIONS


def is_next_turn(match: ConversationMatch) -> bool:
    """Return whether the prompt replaces the conversation, rather than branching from it."""
    rest_bytes = match.held.prompt_bytes - match.shared_bytes
    if rest_bytes <= MIN_PROMPT_BYTES:
        return True
    return match.is_extended and rest_bytes <= UNCHECKED_SHARE * match.held.prompt_bytes


_Holders = tuple[tuple[HeldConversation, str], ...]  # with their workers, newest first


class ConversationIndex:
    """Finds conversations by their marks and sessions. Its owner bounds their number."""

    def __init__(self) -> None:
        self._by_key: dict[int, _Holders] = {}

    def add(self, held: HeldConversation, worker: str = "") -> None:
        added = ((held, worker),)
        for key in _keys_of(held):
            others = self._by_key.get(key)
            self._by_key[key] = added if others is None else added + _with_space_for(held, worker, others)

    def remove(self, held: HeldConversation, worker: str = "") -> None:
        for key in _keys_of(held):
            others = [each for each in self._by_key.pop(key, ()) if each[0].id != held.id or each[1] != worker]
            if others:
                self._by_key[key] = tuple(others)

    def matches(self, model: ModelOrReplica, tenant: int | None, prompt: PromptHashes) -> Iterator[ConversationMatch]:
        """Yield each worker's best match for a prompt, longest first. A `tenant` of None matches those of all tenants."""
        ends = block_ends(prompt.length)
        workers: set[str] = set()
        for at in range(len(ends) - 1, -1, -1):
            end = ends[at]
            entries = self._by_key.get(end << 32 | mark_of(prompt.blocks[at]))
            if entries is None:
                continue
            found = []
            for held, worker in entries:
                if worker not in workers and _is_visible(held, model, tenant):
                    found.append(ConversationMatch(held, worker, end, _is_extended(held, end, ends)))
            if len(found) > 1:
                found.sort(key=_rank, reverse=True)
            for match in found:
                if match.worker not in workers:
                    workers.add(match.worker)
                    yield match

    def worker_of_session(self, model: str, tenant: int | None, session: int) -> str:
        """Return the worker with the longest conversation of a session, or ""."""
        entries = self._by_key.get(-session, ())
        lengths = [(held.prompt_bytes, worker) for held, worker in entries if _is_visible(held, model, tenant)]
        return max(lengths)[1] if lengths else ""


def _with_space_for(new: HeldConversation, new_worker: str, holders: _Holders) -> _Holders:
    cache = new_worker, new.model, new.tenant
    alike = [at for at, (held, worker) in enumerate(holders) if (worker, held.model, held.tenant) == cache]
    if len(alike) < MAX_PER_CACHE:
        return holders[: MAX_PER_MARK - 1]
    oldest = alike[-1]
    return holders[:oldest] + holders[oldest + 1 :]


def _keys_of(held: HeldConversation) -> tuple[int, ...]:
    keys = _keys_of_marks(held.prompt_bytes, held.marks)
    return (*keys, -held.session) if held.session else keys


@lru_cache(maxsize=256)  # a turn enters and leaves an index several times
def _keys_of_marks(prompt_bytes: int, marks: tuple[int, ...]) -> tuple[int, ...]:
    return tuple([end << 32 | mark for end, mark in zip(mark_ends(prompt_bytes), marks, strict=True)])


def _is_visible(held: HeldConversation, model: ModelOrReplica, tenant: int | None) -> bool:
    """A worker that was not told the owner keeps one cache for all."""
    return held.model == model and (tenant is None or held.tenant in (0, tenant))


def _is_extended(held: HeldConversation, shared_bytes: int, ends: tuple[int, ...]) -> bool:
    if held.prompt_bytes > ends[-1]:
        return False
    if shared_bytes >= held.prompt_bytes:
        return True
    return not any(end > shared_bytes and end in ends for end in mark_ends(held.prompt_bytes))


def _rank(match: ConversationMatch) -> tuple[bool, int, bool]:
    return match.is_extended, match.held.cached_bytes, not match.held.is_saved
