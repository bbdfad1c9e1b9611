"""The requests that `KvCacheManager` is given, what it asks of the saved conversations, and the effects that it returns."""

from dataclasses import dataclass
from typing import NamedTuple, Protocol

from roost.worker.conversations.matching import Conversation, Owner, SlotContent
from roost.worker.conversations.returns import FIRST_USE, ConversationUse
from roost.worker.kvcache.admission import Allowance, CacheClaim, Shortage


@dataclass(eq=False, slots=True)
class CacheRequest:
    """One call that asks for a part of the cache.

    - `is_pinned`: it names its slot. The server chooses the slots of an unpinned request, such as one for several choices or embeddings.
    - `rank`: the lowest pauses first.
    - `expected_tokens`: its likely output, if that is known.
    - `may_evict`: it need not ask for a larger cache before it evicts another conversation, or for others' tool calls.
    - `queued_tokens`: the cache for which agents wait in the queue, or 0.
    """

    prompt: Conversation
    claim: CacheClaim
    is_pinned: bool = True
    use: ConversationUse = FIRST_USE
    rank: tuple[int, int] = (0, 0)
    expected_tokens: int | None = None
    may_evict: bool = True
    queued_tokens: int = 0

    @property
    def number(self) -> int:
        """Its place in the worker's order of arrival."""
        return -self.rank[1]


class SavedFile(Protocol):
    """A saved conversation. It may still be being written."""

    @property
    def conversation(self) -> Conversation: ...


class SavedFiles(Protocol):
    """The accounts of the saved conversations. No call waits."""

    def saves(self, owner: Owner) -> bool:
        """Return whether this model's conversations are saved."""

    def best(self, owner: Owner, text: bytes) -> tuple[SavedFile | None, int]:
        """Return the best file for a prompt to start from, and the tokens that they share."""

    def would_save(self, content: SlotContent, lost_tokens: int) -> bool:
        """Return whether a slot would be saved rather than lose this many tokens."""

    def begin_save(self, content: SlotContent, lost_tokens: int) -> SavedFile | None:
        """Reserve a file if `would_save`."""

    def prefill_s(self, tokens: int) -> float:
        """Return how long it takes to compute tokens that were not saved."""

    def restart_limit_s(self, tokens: int) -> float:
        """Return how long a restart may take that ends the evictions of conversations with this many tokens."""


class RunCall(NamedTuple):
    """The request may make its call, in `slot` if it is pinned. That holds the file `restored`, of which it shares `shared_tokens`."""

    request: CacheRequest
    allowance: Allowance
    slot: int | None
    restored: SavedFile | None
    shared_tokens: int


class Wait(NamedTuple):
    """The request is turned away until others have freed some of the cache."""

    request: CacheRequest
    shortage: Shortage


class Grow(NamedTuple):
    """The request is turned away, and asks for a larger cache."""

    request: CacheRequest
    shortage: Shortage


class PauseCall(NamedTuple):
    """End the request's call now, and release it."""

    request: CacheRequest


class Save(NamedTuple):
    """Write a slot to its file."""

    slot: int
    file: SavedFile


class Erase(NamedTuple):
    """Empty a slot."""

    slot: int


class Restore(NamedTuple):
    """Read a file into a slot for `request`. With `is_clean`, the slot is empty."""

    slot: int
    file: SavedFile
    request: CacheRequest
    shared_tokens: int
    is_clean: bool


Step = Save | Erase | Restore
"""Work on a slot. Report its end with `KvCacheManager.end_step`."""

CacheEffect = RunCall | Wait | Grow | PauseCall | Step
