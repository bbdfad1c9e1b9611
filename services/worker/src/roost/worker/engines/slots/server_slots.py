"""Drive the `KvCacheManager` of a llama.cpp server: report its events, and carry out its effects."""

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, cast

from roost.cluster.errors import EngineFailed
from roost.cluster.replica import Replica
from roost.worker.conversations.matching import Conversation
from roost.worker.conversations.saved import SavedConversation
from roost.worker.conversations.store import ConversationStore, save_limit_s
from roost.worker.engines.slots.calls import SlotCalls
from roost.worker.engines.slots.saving import SlotSaver
from roost.worker.engines.slots.siblings import Siblings
from roost.worker.kvcache.effects import CacheEffect, CacheRequest, Erase, Grow, PauseCall, Restore, RunCall, Save, Wait
from roost.worker.kvcache.layout import SlotLayout
from roost.worker.kvcache.manager import MARGIN_S, KvCacheManager
from roost.worker.kvcache.slots import CallOutcome, Ending

COUNT_S: Final = 2.0  # that an unload waits for the lengths of cancelled prefills
POLL_S: Final = MARGIN_S / 4
MAX_LISTINGS: Final = 3  # before a choice, if requests come and go meanwhile


@dataclass(eq=False, slots=True)
class AdmittedCall:
    """The driver's side of a request that the manager knows.

    `on_poll` is set while its tokens are counted, and returns whether any have come since its last call.
    """

    adapter_fields: Mapping[str, object] | None
    verdict: asyncio.Future[RunCall | Wait | Grow]
    on_pause: Callable[[], None] | None = None
    on_poll: Callable[[], bool] | None = None


class ServerSlots:
    """The slots of one server. The server reveals a request's slot only at its end, so the worker picks the slot itself."""

    def __init__(self, replica: Replica, store: ConversationStore, calls: SlotCalls, layout: SlotLayout) -> None:
        self.replica = replica
        self.model, self.store, self.calls, self.layout = replica.model, store, calls, layout
        self.saver = SlotSaver(self.model, store, calls, layout)
        self.manager = KvCacheManager(layout, self.saver)
        self.siblings = Siblings()
        self._admitted: dict[CacheRequest, AdmittedCall] = {}
        self._effects: deque[CacheEffect] = deque()
        self._tasks: set[asyncio.Task[None]] = set()
        self._unwritten: set[SavedConversation] = set()
        self._step_ended = asyncio.Event()
        self._is_polling = False
        self._is_closed = False
        store.servers.add(self)

    @property
    def token_s(self) -> float:
        """The prefill time per token; 0.0 until measured."""
        return self.saver.token_s

    # --- requests ---

    async def admit(self, request: CacheRequest, adapter_fields: Mapping[str, object] | None) -> RunCall | Wait | Grow:
        """Wait until a request may run or is turned away. After RunCall, follow with `release`."""
        await self._refresh()
        admitted = self._admitted[request] = AdmittedCall(adapter_fields, asyncio.get_running_loop().create_future())
        try:
            self.perform(self.manager.arrive(request))
            verdict = await admitted.verdict
        except BaseException:
            self.release(request, CallOutcome(Ending.UNSENT))
            raise
        if not isinstance(verdict, RunCall):
            del self._admitted[request]
        return verdict

    def watch(self, request: CacheRequest, on_pause: Callable[[], None], on_poll: Callable[[], bool]) -> None:
        """Record that a request has made a call whose tokens are counted. `on_pause` must end the call, and release the request."""
        admitted = self._admitted[request]
        admitted.on_pause, admitted.on_poll = on_pause, on_poll
        if not self._is_polling:
            self._is_polling = True
            self._start(self._poll(), "count the tokens of silent calls")
        self.perform(self.manager.send(request))

    def release(self, request: CacheRequest, outcome: CallOutcome) -> None:
        """Free a request's part of the cache. Idempotent."""
        self._admitted.pop(request, None)
        self.perform(self.manager.release(request, outcome))

    async def _refresh(self) -> None:
        """Ask the server how far cancelled requests have come, and which slots it has given to unpinned ones."""
        for _ in range(MAX_LISTINGS):
            if not self.manager.needs_listing() or await self._list():
                return

    async def _list(self) -> bool:
        """Pass the server's list of its slots to the manager. Return whether all of it was still current."""
        epoch = self.manager.listing_epoch()
        statuses = await self.calls.list_slots()
        self.perform(self.manager.listed(statuses, epoch))
        return epoch == self.manager.listing_epoch()

    async def _poll(self) -> None:
        """Count the tokens of calls without events. The server holds back some output, and goes on when a client stops reading."""
        while True:
            await asyncio.sleep(POLL_S)
            has_events = [each.on_poll() for each in list(self._admitted.values()) if each.on_poll is not None]
            if not has_events:
                self._is_polling = False
                return
            if not all(has_events):
                await self._list()

    # --- effects ---

    def perform(self, effects: Iterable[CacheEffect]) -> None:
        """Carry out the effects of an event."""
        self._effects.extend(effects)
        while self._effects:
            effect = self._effects.popleft()
            if isinstance(effect, Save):
                self._unwritten.add(cast("SavedConversation", effect.file))
                self._start(self._save(effect), "save a conversation")
            elif isinstance(effect, Erase):
                self._start(self._erase(effect), "erase a slot")
            elif isinstance(effect, Restore):
                self._start(self._restore(effect), "restore a conversation")
            elif (admitted := self._admitted.get(effect.request)) is None:
                continue
            elif not isinstance(effect, PauseCall):
                if not admitted.verdict.done():
                    admitted.verdict.set_result(effect)
            elif admitted.on_pause is not None:
                admitted.on_pause()
        if self._is_closed:
            self._abandon()

    def _start(self, work: Coroutine[None, None, None], name: str) -> None:
        task = asyncio.create_task(work, name=name)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _save(self, step: Save) -> None:
        saved = cast("SavedConversation", step.file)
        seconds = None
        with suppress(OSError):  # such as a lack of file descriptors
            seconds = await self.saver.save(step.slot, saved)
        if seconds is None:
            self.store.drop(saved)
        self._unwritten.discard(saved)
        self._end(self.manager.end_step(step, is_ok=seconds is not None, seconds=seconds or 0.0))

    async def _erase(self, step: Erase) -> None:
        is_erased = await self.calls.erase(step.slot)
        self._end(self.manager.end_step(step, is_ok=is_erased))

    async def _restore(self, step: Restore) -> None:
        admitted = self._admitted.get(step.request)
        saved = cast("SavedConversation", step.file)
        is_restored = False
        with suppress(OSError):
            is_restored = admitted is not None and await self.saver.restore(step, saved, admitted.adapter_fields)
        self._end(self.manager.end_step(step, is_ok=is_restored))

    def _end(self, effects: Iterable[CacheEffect]) -> None:
        self._step_ended.set()
        self._step_ended = asyncio.Event()
        self.perform(effects)

    async def wait_saved(self, number: int | None = None) -> None:
        """Wait for the saves of a slot, or of all slots."""
        while self.manager.is_saving(number) and not self._is_closed:
            await self._step_ended.wait()

    # --- conversations ---

    def cache_fill(self) -> float | None:
        return None if self.layout.is_divided else self.manager.fill()

    def files_to_restore(self) -> Sequence[object]:
        return self.manager.files_to_restore()

    def idle_conversations(self) -> list[Conversation]:
        """Return what the idle slots probably hold, least recently used first."""
        return [each.conversation for each in self.manager.free_contents() if each.conversation is not None]

    def conversations(self) -> list[Conversation]:
        """Return what the idle slots and the store hold."""
        idle = [each.conversation for each in self.manager.free_contents() if each.conversation is not None and not each.is_doubtful]
        return [*idle, *(saved.conversation for saved in self.store)]

    def cached_bytes(self, prompt: Conversation) -> int:
        """Return the most of a prompt's text that an idle slot or a saved conversation has."""
        return max((each.shared_bytes(prompt.owner, prompt.text) for each in self.conversations()), default=0)

    async def save_idle(self, wanted: Callable[[Conversation], bool] = lambda _: True) -> None:
        """Save the `wanted` conversations in idle slots, where that pays. Gives up waiting after `save_limit_s`."""
        with suppress(TimeoutError):
            await asyncio.wait_for(self._refresh(), COUNT_S)
        effects = self.manager.save_idle(wanted)
        for effect in reversed(effects):  # the most recently used is saved first, but must be evicted last
            if isinstance(effect, Save):
                self.store.touch(cast("SavedConversation", effect.file))
        self.perform(effects)
        with suppress(TimeoutError):
            await asyncio.wait_for(self.wait_saved(), save_limit_s(self.store.reserved_bytes))

    def close(self) -> None:
        """End any save, and remove the slot folder. Idempotent."""
        self._is_closed = True
        self.store.servers.discard(self)
        self._abandon()
        self._step_ended.set()
        self.calls.close()

    def _abandon(self) -> None:
        """Stop all work on a server that has closed. Requests that wait for it fail."""
        for task in self._tasks:
            task.cancel()
        while self._unwritten:
            self.store.drop(self._unwritten.pop())
        for admitted in self._admitted.values():
            if not admitted.verdict.done():
                admitted.verdict.set_exception(EngineFailed(self.model, "it was unloaded"))
