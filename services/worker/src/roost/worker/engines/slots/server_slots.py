"""Assign requests to the slots of a llama.cpp server, and save and restore the slots' KV caches.

A slot is one of the server's parallel sequences. The server reveals a request's slot only at its end, so Roost picks the slot itself.
Before a request overwrites a conversation that is slow to recompute, the slot is saved. No failure to save or restore reaches a request.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import BinaryIO, Final

from roost.cluster.model_spec import MAX_CONTEXT_TOKENS
from roost.cluster.prefix import MIN_SAVED_TOKENS, TOKEN_BYTES
from roost.service.telemetry.logs import get_logger
from roost.worker.byte_chunks import CHUNK_BYTES, ByteChunks
from roost.worker.conversations.files import wait_closed
from roost.worker.conversations.matching import EMPTY, MAX_TEXT_BYTES, UNKNOWN, Conversation, Owner, SlotContent, choose_slot
from roost.worker.conversations.store import UNLOAD_SAVE_S, ConversationStore, SavedConversation, copy_limit_s
from roost.worker.engines.slots.calls import SlotCalls
from roost.worker.engines.upstream.slots import RequestOrigin
from roost.worker.engines.upstream.sse import prompt_token_s, token_count
from roost.worker.timeouts import scaled_timeout

SAVE_MULTIPLE: Final = 3.0  # recomputing must take this many times as long as saving; the restore takes about as long again
SAVE_OVERHEAD_S: Final = 0.005
REUSED_SHARE: Final = 0.25  # of the expected tokens; a restore that gives fewer has not paid
_TIMED_BYTES: Final = 8_000_000  # a smaller save says little about the disk's speed
_NOT_OF_CACHES: Final = ("batch_tokens=", "context_tokens=", "n_gpu_layers=", "threads=")  # a KV cache fits a server that differs in these

log = get_logger()


class ServerSlots:
    """The `count` slots of one server. `state_bytes` returns the size of a slot's file with a given number of tokens."""

    def __init__(self, model: str, store: ConversationStore, calls: SlotCalls, *, count: int, state_bytes: Callable[[int], int]) -> None:
        self.model, self.store, self.calls, self.state_bytes = model, store, calls, state_bytes
        self.free = dict.fromkeys(range(count), EMPTY)  # least recently used first
        self.token_s = 0.0  # of a prefill; 0.0 until measured
        self.unpinned: list[Owner] = []  # of the running requests whose slots the server chose
        self._saving: dict[int, asyncio.Task[None]] = {}
        self._one_save = asyncio.Lock()  # the server saves one slot at a time anyway; this keeps their order, and times each alone
        store.servers.add(self)

    def pool(self, fingerprint: str, adapter_fields: Mapping[str, object] | None = None, *, can_export: bool = True) -> AdapterSlots:
        """Return the slots as seen by the base model or one LoRA adapter. `adapter_fields` select it, if the server has adapters."""
        kept = ";".join(part for part in fingerprint.split(";") if not part.startswith(_NOT_OF_CACHES))
        token_bytes = max(1, self.state_bytes(MAX_CONTEXT_TOKENS + 1) - self.state_bytes(MAX_CONTEXT_TOKENS))  # beyond any window
        self.store.on_saving(self.model, token_bytes if self.store.saves(Owner(self.model, kept, "")) else 0)
        return AdapterSlots(self, kept, adapter_fields, can_export=can_export)

    def start_save(self, number: int, content: SlotContent, lost_tokens: int) -> SavedConversation | None:
        """Start saving a slot if recomputing `lost_tokens` of it would take several times as long. Call `wait_saved` before using it."""
        conversation, store = content.conversation, self.store
        if conversation is None or min(lost_tokens, content.unsaved_tokens) < MIN_SAVED_TOKENS or number in self._saving:
            return None
        size_bytes = self.state_bytes(conversation.tokens)
        is_worth = not self.token_s or lost_tokens * self.token_s >= SAVE_MULTIPLE * (SAVE_OVERHEAD_S + size_bytes / store.bytes_per_s)
        if not (is_worth and store.saves(conversation.owner) and store.has_space(size_bytes)):
            return None
        saved = store.begin(conversation, self.token_s, size_bytes)
        task = self._saving[number] = asyncio.create_task(self._save(number, saved), name="save a conversation")
        task.add_done_callback(lambda _: self._end_save(number, saved))
        return saved

    def _end_save(self, number: int, saved: SavedConversation) -> None:
        del self._saving[number]
        if saved.file < 0:
            self.store.drop(saved)

    async def wait_saved(self, number: int) -> None:
        """Wait until the slot is not being saved."""
        if number in self._saving:
            await asyncio.wait({self._saving[number]})

    async def _save(self, number: int, saved: SavedConversation) -> None:
        async with self._one_save:
            await wait_closed()
            began_at = time.monotonic()
            file = await self.calls.save(number)
        self.store.on_event("save_failed" if file is None else "saved")
        if file is None:
            return
        self.store.finish(saved, file)
        if saved.size_bytes >= _TIMED_BYTES:  # a save also waits for the server's current batch, so one slow save counts little
            self.store.bytes_per_s += 0.2 * (saved.size_bytes / (time.monotonic() - began_at) - self.store.bytes_per_s)
        if (content := self.free.get(number)) is not None and content.conversation is saved.conversation:
            self.free[number] = content._replace(is_saved=True)

    async def save_idle(self, wanted: Callable[[Conversation], bool] = lambda _: True) -> None:
        """Save the `wanted` conversations in idle slots, where that pays. The most recently used get the time and the space first.

        Gives up waiting after UNLOAD_SAVE_S.
        """
        started = [
            self.start_save(number, content, content.conversation.tokens)
            for number, content in reversed(self.free.items())
            if content.conversation is not None and wanted(content.conversation)
        ]
        for saved in filter(None, reversed(started)):
            self.store.touch(saved)
        if self._saving:
            await asyncio.wait(self._saving.values(), timeout=UNLOAD_SAVE_S)

    def doubt(self, owner: Owner) -> None:
        """Record that the server may have run a request of `owner` in any idle slot."""
        for number, content in self.free.items():
            self.free[number] = _doubted(content, owner)

    def close(self) -> None:
        """End any save, and remove the slot folder. Idempotent."""
        self.store.servers.discard(self)
        for task in self._saving.values():
            task.cancel()
        self.free.clear()
        self.calls.folder.close()


def _doubted(content: SlotContent, owner: Owner) -> SlotContent:
    if content is EMPTY:
        return SlotContent(Conversation(owner), is_doubtful=True)
    return content._replace(is_doubtful=True) if content.conversation is not None and content.conversation.owner == owner else UNKNOWN


def _is_foreign(content: SlotContent, owner: Owner) -> bool:
    return content is not EMPTY and (content.conversation is None or content.conversation.owner != owner)


class AdapterSlots:
    """A server's slots as seen by the requests of one LoRA adapter, or of the base model. See `SlotPool`."""

    def __init__(self, slots: ServerSlots, fingerprint: str, adapter_fields: Mapping[str, object] | None, *, can_export: bool) -> None:
        self.can_export = can_export
        self._slots = slots
        self._fingerprint = fingerprint
        self._adapter_fields = adapter_fields

    @property
    def saves(self) -> bool:
        """Whether conversations are saved."""
        return self._slots.store.saves(Owner(self._slots.model, self._fingerprint, ""))

    async def take(self, text: bytes | None, origin: RequestOrigin) -> Slot | UnpinnedSlots:
        """Reserve the best slot for a prompt, and bring its conversation into it."""
        slots, store, owner = self._slots, self._slots.store, Owner(self._slots.model, self._fingerprint, origin.tenant)
        text = text and text[:MAX_TEXT_BYTES]
        if text and origin.cache_peer and store.saves(owner):
            live = [each.conversation.shared_tokens(owner, text) for each in slots.free.values() if each.conversation is not None]
            wanted = Conversation(owner, text, tokens=max(store.best(owner, text)[1], *live, 0))
            await store.fetch(origin.cache_peer, wanted, slots.token_s)
        if text is None or not slots.free:
            await slots.save_idle()
            return UnpinnedSlots(slots, owner)
        saved, saved_tokens = store.best(owner, text)
        choice = choose_slot(slots.free, owner, text, saved_tokens, can_save=store.saves(owner))
        content = slots.free.pop(choice.number)
        slot = Slot(slots, choice.number, content, Conversation(owner, text), self._adapter_fields)
        try:
            slots.start_save(choice.number, content, content.unsaved_tokens - (0 if choice.restores else choice.shared_tokens))
            await slots.wait_saved(choice.number)
            if choice.restores and saved is not None:
                await slot.restore_saved(saved, choice.shared_tokens)
        except BaseException:
            slot.release(None)
            raise
        return slot


class UnpinnedSlots:
    """The lease of a request whose slots the server chooses, such as one for several choices or for embeddings. See `SlotLease`."""

    def __init__(self, slots: ServerSlots, owner: Owner) -> None:
        self._slots, self._owner = slots, owner
        is_shared = any(_is_foreign(each, owner) for each in slots.free.values()) or not slots.free
        self.request_fields: Mapping[str, object] = {"cache_prompt": False} if is_shared else {}
        slots.unpinned.append(owner)
        slots.doubt(owner)

    async def restore(self, kv_cache: ByteChunks) -> bool:  # noqa: ARG002
        return False

    async def export_kv_cache(self, tokens: int, max_bytes: int) -> ByteChunks:  # noqa: ARG002
        return ()

    def release(self, timings: object) -> None:  # noqa: ARG002
        self._slots.unpinned.remove(self._owner)


class Slot:
    """The slot that one request uses, which held `content` before. See `SlotLease`."""

    def __init__(
        self, slots: ServerSlots, number: int, content: SlotContent, request: Conversation, adapter_fields: Mapping[str, object] | None
    ) -> None:
        self._slots = slots
        self._number = number
        self._content = content
        self._request = request
        self._adapter_fields = adapter_fields
        self._restored_tokens = 0  # that the request is expected to reuse

    @property
    def request_fields(self) -> Mapping[str, object]:
        """The request body fields that select this slot. They keep the server from reusing another owner's tokens."""
        fields: dict[str, object] = {"id_slot": self._number}
        return {**fields, "cache_prompt": False} if _is_foreign(self._content, self._request.owner) else fields

    async def restore_saved(self, saved: SavedConversation, shared_tokens: int) -> None:
        """Restore a saved conversation. If that fails, or would take longer than its prefill, the request repeats the prefill."""
        slots, store, is_restored = self._slots, self._slots.store, False
        slots.token_s = slots.token_s or saved.token_s  # a server that only restores never measures a prefill
        with ExitStack() as held:
            path, is_copied = held.enter_context(slots.calls.folder.new_file()), False
            try:
                async with scaled_timeout(copy_limit_s(shared_tokens, slots.token_s)):
                    await asyncio.shield(saved.checksum)
                    is_copied = held.enter_context(store.space_for_copy(saved)) and await store.write_to(saved, path)
            except TimeoutError:
                log.info("conversation_not_restored", model=slots.model, why="copying it is slower than its prefill")
            if is_copied and await self._restore(path):
                self._content, is_restored = SlotContent(saved.conversation, is_saved=True), True
                # Of a mere prefix, a model with context checkpoints may reuse nothing, which says nothing about its other restores.
                self._restored_tokens = shared_tokens if shared_tokens == saved.conversation.tokens else 0
            elif is_copied:
                store.drop(saved)
        store.on_event("restored" if is_restored else "restore_failed")

    async def _restore(self, path: Path) -> bool:
        calls, is_clean, self._content = self._slots.calls, self._content is EMPTY and self._adapter_fields is None, UNKNOWN
        return (is_clean or await calls.reset(self._number, self._adapter_fields or {})) and await calls.restore(self._number, path)

    async def restore(self, kv_cache: ByteChunks) -> bool:
        """Restore the KV cache of a migrated request. Return whether that succeeded."""
        with self._slots.calls.folder.new_file() as path:
            try:
                await asyncio.to_thread(_write_pieces, path.open("wb"), kv_cache)
            except OSError as error:  # the disk is full: fall back to a prefill
                log.warning("state_not_put_in", slot=self._number, error=str(error))
                return False
            if is_restored := await self._restore(path):
                self._content, self._restored_tokens = SlotContent(self._request), 0
        return is_restored

    async def export_kv_cache(self, tokens: int, max_bytes: int) -> ByteChunks:
        """Export the slot's KV cache. Return () if that fails or it exceeds `max_bytes`."""
        if self._slots.state_bytes(tokens) > max_bytes or (descriptor := await self._slots.calls.save(self._number)) is None:
            return ()
        return await asyncio.to_thread(_read_pieces, os.fdopen(descriptor, "rb"), max_bytes)

    def release(self, timings: object) -> None:
        """Free the slot."""
        slots, request, content = self._slots, self._request, self._content
        if timings is not None:
            content = SlotContent(self._served(timings if isinstance(timings, dict) else {}))
        elif _is_foreign(content, request.owner):  # the request may have overwritten a part of it
            content = UNKNOWN
        elif content is EMPTY:
            content = SlotContent(Conversation(request.owner))
        for owner in slots.unpinned:
            content = _doubted(content, owner)
        slots.free[self._number] = content

    def _served(self, timings: Mapping[str, object]) -> Conversation:
        """Return what the slot holds after the response, and learn from llama.cpp's `timings`, which a cut response lacks."""
        slots, request = self._slots, self._request
        cached, computed, predicted = (token_count(timings.get(name)) for name in ("cache_n", "prompt_n", "predicted_n"))
        slots.token_s = prompt_token_s(timings) or slots.token_s
        if self._restored_tokens and cached >= 0:
            slots.store.record_reuse(request.owner, is_reused=cached >= min(MIN_SAVED_TOKENS, REUSED_SHARE * self._restored_tokens))
        prompt_tokens = len(request.text) // TOKEN_BYTES if computed < 0 else max(0, cached) + computed
        return Conversation(request.owner, request.text, prompt_tokens, prompt_tokens + max(0, predicted))


def _write_pieces(file: BinaryIO, pieces: ByteChunks) -> None:
    with file:
        file.writelines(pieces)


def _read_pieces(file: BinaryIO, max_bytes: int) -> ByteChunks:
    with file:
        return () if os.fstat(file.fileno()).st_size > max_bytes else tuple(iter(lambda: file.read(CHUNK_BYTES), b""))
