"""The slots of a llama.cpp server: what each holds, how much of the KV cache is taken, and saving and erasing them.

A slot is one of the server's parallel sequences. The server reveals a request's slot only at its end, so Roost picks the slot itself.
Before a conversation that is slow to recompute is overwritten or erased, it is saved. No failure to save or restore reaches a request.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final

from roost.cluster.prefix import MIN_COPY_S, MIN_SAVED_TOKENS
from roost.worker.conversations.files import close_later, wait_closed
from roost.worker.conversations.matching import EMPTY, UNKNOWN, Conversation, Owner, SlotContent
from roost.worker.conversations.store import ConversationStore, SavedConversation, copy_limit_s, save_limit_s
from roost.worker.engines.slots.admission import CacheState
from roost.worker.engines.slots.calls import SlotCalls
from roost.worker.engines.slots.siblings import Siblings

SAVE_MULTIPLE: Final = 3.0  # recomputing must take this many times as long as saving; the restore takes about as long again
SAVE_OVERHEAD_S: Final = 0.005
EXPECTED_EVICTIONS: Final = 20  # still to come, once conversations evict each other; about the turns of one agent task
COUNT_S: Final = 2.0  # that an unload waits for the lengths of cancelled prefills
_TIMED_BYTES: Final = 8_000_000  # a smaller save says little about the disk's speed


@dataclass(frozen=True, slots=True)
class SlotLayout:
    """How a server was started. Sizes are in tokens.

    - `capacity`: of its whole KV cache. `context`: the most that a request can have now, and `context_limit` after a restart.
    - `server_context`: the most that the server itself accepts, if that is more than `context`.
    - `parts`: by how much more than a slot's context the cache must grow, for an old build that divides it among its slots.
    - `state_bytes`: returns the size of a slot's file with a given number of tokens.
    - `draft_tokens`: how much of a restored conversation is computed again, because its file lacks the draft model's cache.
    - `checkpoint_tokens`: the distance between context checkpoints, for a model that can go back only to one of them. Otherwise 0.
    """

    count: int
    capacity: int
    context: int
    context_limit: int
    state_bytes: Callable[[int], int]
    server_context: int = 0
    parts: int = 1
    is_on_gpu: bool = False
    draft_tokens: int = 0
    checkpoint_tokens: int = 0

    @property
    def has_checkpoints(self) -> bool:
        return self.checkpoint_tokens > 0

    @property
    def is_divided(self) -> bool:
        """Whether each slot has a whole context to itself."""
        return self.capacity >= self.count * self.context


class ServerSlots:
    """The slots of one server. Hold `lock` from choosing a slot until the idle ones have made space for it."""

    def __init__(self, model: str, store: ConversationStore, calls: SlotCalls, layout: SlotLayout) -> None:
        self.model, self.store, self.calls, self.layout = model, store, calls, layout
        self.free = dict.fromkeys(range(layout.count), EMPTY)  # least recently used first
        self.taken: dict[int, Owner] = {}  # the other slots
        self.reserved = 0  # cells of the running requests
        self.prefilling: set[int] = set()  # the slots whose requests have long prompts
        self.token_s = 0.0  # of a prefill; 0.0 until measured
        self.usual_output_tokens = 0.0
        self.crowded_out: set[SavedConversation] = set()  # evicted for others that returned from their files
        self.eviction_save_s = 0.0  # spent on saving those
        self.unpinned_count = 0  # of all requests so far whose slots the server chose
        self.unpinned: list[Owner] = []  # of the running requests whose slots the server chose
        self.siblings = Siblings()
        self.lock = asyncio.Lock()
        self.chosen: int | None = None  # the idle slot that the holder of `lock` is about to take
        self._busy: frozenset[int] = frozenset()  # the slots in `free` that those requests were last seen in
        self._saving: dict[int, asyncio.Task[None]] = {}
        self._one_save = asyncio.Lock()  # the server saves one slot at a time anyway; this keeps their order, and times each alone
        store.servers.add(self)

    async def find_busy(self) -> None:
        """Ask the server which slots it has given to the unpinned requests. A call for one of those would wait until that has ended."""
        while running := len(self.unpinned):
            self._busy = frozenset(number for number, status in (await self.calls.list_slots()).items() if status.is_busy)
            if len(self.unpinned) == running:  # or a slot that counts as busy holds cells that nobody reserves
                return
        self._busy = frozenset()

    async def count_cut(self) -> None:
        """Ask the server how far the cancelled requests have come. Their slots keep all that they had reserved until the server is idle.

        A busy server may not even have begun such a request, and notices late that its caller has gone.
        """
        cut = {number: content for number, content in self.free.items() if content.is_cut}
        if not cut:
            return
        statuses = await self.calls.list_slots()
        is_busy = any(each.is_busy for each in statuses.values())
        for number, content in cut.items():
            if self.free.get(number) is not content or content.conversation is None:
                continue
            status = statuses.get(number)
            if status is None or status.tokens < 0:
                self.free[number] = content._replace(is_cut=False)
                continue
            conversation = replace(content.conversation, tokens=status.tokens)
            cells = max(content.cells, status.tokens) if is_busy or content.is_doubtful else status.tokens
            if conversation != content.conversation:
                content = content._replace(conversation=conversation, is_saved=False)  # noqa: PLW2901
            self.free[number] = content._replace(cells=cells, is_cut=is_busy)

    def idle(self) -> dict[int, SlotContent]:
        """Return the free slots that no unpinned request was using at the last `find_busy`."""
        return {number: content for number, content in self.free.items() if number not in self._busy}

    def idle_conversations(self) -> list[Conversation]:
        """Return what the idle slots probably hold, least recently used first."""
        return [each.conversation for each in self.free.values() if each.conversation is not None]

    def conversations(self) -> list[Conversation]:
        """Return what the idle slots and the store hold."""
        idle = [each.conversation for each in self.free.values() if each.conversation is not None and not each.is_doubtful]
        return [*idle, *(saved.conversation for saved in self.store)]

    def cached_bytes(self, prompt: Conversation) -> int:
        """Return the most of a prompt's text that an idle slot or a saved conversation has."""
        return max((each.shared_bytes(prompt.owner, prompt.text) for each in self.conversations()), default=0)

    def state(self, without: int | None = None) -> CacheState:
        """Return the state of the cache for a request that takes the idle slot `without`."""
        layout = self.layout
        idle = sum(content.cells for number, content in self.free.items() if number != without)
        return CacheState(layout.capacity, layout.context, self.reserved, idle, layout.is_divided)

    async def make_space(self, cells: int, without: int | None = None) -> None:
        """Save and erase idle slots other than `without`, until `cells` are free. Those with little to lose go first."""
        if self.layout.is_divided:
            return
        others = [number for number, content in self.idle().items() if content.cells and number != without]
        for number in sorted(others, key=lambda number: self.free[number].unsaved_tokens >= MIN_SAVED_TOKENS):
            state = self.state(without)
            if state.reserved + state.idle + cells <= state.capacity:
                return
            await self.save_and_erase(number)

    async def erase_idle(self) -> None:
        """Save and erase all idle slots."""
        for number in [number for number, content in self.free.items() if content.cells]:
            await self.save_and_erase(number)

    async def save_and_erase(self, number: int) -> None:
        """Free an idle slot's part of the cache."""
        await self.save(number)
        is_erased = await self.calls.erase(number)
        if number in self.free:
            self.free[number] = EMPTY if is_erased else UNKNOWN  # the server then drops it when it needs the space
            for owner in self.unpinned:
                self.free[number] = doubted(self.free[number], owner)

    async def save(self, number: int, shared_tokens: int = 0) -> None:
        """Save an idle slot, if losing all but `shared_tokens` of it would cost much."""
        if (content := self.free.get(number)) is not None:
            self._start_save(number, content, content.unsaved_tokens - shared_tokens)
        if number in self._saving:
            await asyncio.wait({self._saving[number]})

    async def save_prefix(self, number: int, prefix: Conversation) -> None:
        """Save the shared prefix in a slot that its request has taken."""
        if self._start_save(number, SlotContent(prefix), prefix.tokens) is not None:
            await asyncio.wait({self._saving[number]})

    def would_save(self, content: SlotContent, lost_tokens: int) -> bool:
        """Return whether recomputing `lost_tokens` of a slot would take several times as long as saving it, and the store has space."""
        conversation, store = content.conversation, self.store
        if conversation is None or min(lost_tokens, content.unsaved_tokens) < MIN_SAVED_TOKENS:
            return False
        size_bytes = self.layout.state_bytes(conversation.tokens)
        is_worth = not self.token_s or lost_tokens * self.token_s >= SAVE_MULTIPLE * self._save_s(conversation.tokens)
        return is_worth and store.saves(conversation.owner) and store.has_space(size_bytes)

    def restart_limit_s(self, tokens: int) -> float:
        """Return how long a restart may take that ends the evictions of conversations with this many tokens."""
        saved_s = EXPECTED_EVICTIONS * 2 * self._save_s(tokens)  # a restore takes about as long as a save
        return min(max(MIN_COPY_S, saved_s), copy_limit_s(tokens, self.token_s))

    def _save_s(self, tokens: int) -> float:
        return SAVE_OVERHEAD_S + self.layout.state_bytes(tokens) / self.store.bytes_per_s

    def _start_save(self, number: int, content: SlotContent, lost_tokens: int) -> SavedConversation | None:
        conversation = content.conversation
        if conversation is None or not conversation.text or number in self._saving:  # no request could find one without a text
            return None
        if not self.would_save(content, min(lost_tokens, conversation.tokens - self.store.prefix_tokens(conversation))):
            return None
        saved = self.store.begin(conversation, self.token_s, self.layout.state_bytes(conversation.tokens))
        task = self._saving[number] = asyncio.create_task(self._save(number, saved, self.unpinned_count), name="save a conversation")
        task.add_done_callback(lambda _: self._end_save(number, saved))
        return saved

    def _end_save(self, number: int, saved: SavedConversation) -> None:
        del self._saving[number]
        if saved.file < 0:
            self.store.drop(saved)

    async def _save(self, number: int, saved: SavedConversation, unpinned_count: int) -> None:
        async with self._one_save:
            await wait_closed()
            began_at = time.monotonic()
            file = await self.calls.save(number, saved.path)
        if file is not None and self.unpinned_count != unpinned_count:  # the server may have given the slot to that request first
            close_later(file.descriptor)
            file = None
        self.store.on_event("save_failed" if file is None else "saved")
        if file is None:
            return
        content = self.free.get(number)
        is_current = content is not None and content.conversation is saved.conversation
        if file.tokens > saved.conversation.tokens:  # a cancelled request has gone on meanwhile
            saved.conversation = replace(saved.conversation, tokens=file.tokens)
        self.store.finish(saved, file.descriptor)
        if saved.size_bytes >= _TIMED_BYTES:  # a save also waits for the server's current batch, so one slow save counts little
            self.store.bytes_per_s += 0.2 * (saved.size_bytes / (time.monotonic() - began_at) - self.store.bytes_per_s)
        if content is not None and is_current:
            self.free[number] = content._replace(is_saved=True)

    async def save_idle(self, wanted: Callable[[Conversation], bool] = lambda _: True) -> None:
        """Save the `wanted` conversations in idle slots, where that pays. The most recently used get the time and the space first.

        Gives up waiting after `save_limit_s`.
        """
        with suppress(TimeoutError):
            await asyncio.wait_for(self.count_cut(), COUNT_S)
        started = [
            self._start_save(number, content, content.conversation.tokens)
            for number, content in reversed(self.free.items())
            if number != self.chosen and content.conversation is not None and wanted(content.conversation)
        ]
        for saved in filter(None, reversed(started)):
            self.store.touch(saved)
        if self._saving:
            await asyncio.wait(self._saving.values(), timeout=save_limit_s(self.store.reserved_bytes))

    def doubt(self, owner: Owner, cells: int = 0) -> None:
        """Record that the server may have run a request of `owner` in any idle slot, and left `cells` there."""
        for number, content in self.free.items():
            self.free[number] = doubted(content, owner)._replace(cells=max(content.cells, cells))

    def close(self) -> None:
        """End any save, and remove the slot folder. Idempotent."""
        self.store.servers.discard(self)
        for task in self._saving.values():
            task.cancel()
        self.free.clear()
        self.calls.folder.close()


def doubted(content: SlotContent, owner: Owner) -> SlotContent:
    """Return what is known of a slot that a request of `owner` may have used."""
    if content is EMPTY:
        return SlotContent(Conversation(owner), is_doubtful=True)
    if is_foreign(content, owner):
        return UNKNOWN._replace(cells=content.cells)
    return content._replace(is_doubtful=True)


def is_foreign(content: SlotContent, owner: Owner) -> bool:
    """Return whether a slot may hold another owner's tokens."""
    return content is not EMPTY and (content.conversation is None or content.conversation.owner != owner)
