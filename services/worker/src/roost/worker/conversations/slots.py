"""Assign requests to the slots of a llama.cpp server, and save and restore the slots' KV caches.

A slot is one of the server's parallel sequences. The server reveals a request's slot only at its end, so Roost picks the slot itself.
Before a request overwrites a conversation that is slow to recompute, the slot is saved. No failure to save or restore reaches a request.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

import httpx

from roost.service.telemetry.logs import get_logger
from roost.worker.conversations.matching import EMPTY, MAX_TEXT_BYTES, MIN_TOKENS, UNKNOWN, Conversation, Owner, SlotContent, choose_slot
from roost.worker.conversations.store import ConversationStore, SavedConversation, SlotFolder
from roost.worker.engines.byte_chunks import CHUNK_BYTES, ByteChunks
from roost.worker.engines.upstream.slots import RequestOrigin
from roost.worker.engines.upstream.sse import prompt_token_s, token_count

SAVE_MULTIPLE: Final = 3.0  # recomputing must take this many times as long as saving; the restore takes about as long again
SAVE_OVERHEAD_S: Final = 0.005
UNLOAD_SAVE_S: Final = 20.0  # the longest that saving may delay an unload; the worker allows a close 30 s
REUSED_SHARE: Final = 0.25  # of the expected tokens; a restore that gives fewer has not paid
BYTES_PER_TOKEN: Final = 4  # of text, if the server gave no count
_TIMED_BYTES: Final = 8_000_000  # a smaller save says little about the disk's speed

log = get_logger()


class ServerSlots:
    """The `count` slots of the server at `root_url`, which reads and writes slot files in `folder`. `token_bytes` is a token's KV size."""

    def __init__(  # noqa: PLR0913
        self,
        model: str,
        store: ConversationStore,
        folder: SlotFolder,
        client: httpx.AsyncClient,
        *,
        root_url: str,
        count: int,
        token_bytes: int,
    ) -> None:
        self.model, self.store, self.token_bytes = model, store, token_bytes
        self.free = dict.fromkeys(range(count), EMPTY)  # least recently used first
        self.token_s = 0.0  # of a prefill; 0.0 until measured
        self.unpinned: list[Owner] = []  # of the running requests whose slots the server chose
        self._folder = folder
        self._client = client
        self._url = root_url
        self._saving: dict[int, asyncio.Task[None]] = {}
        store.servers.add(self)

    def pool(self, fingerprint: str, adapter_fields: Mapping[str, object] | None = None, *, can_export: bool = True) -> AdapterSlots:
        """Return the slots as seen by the base model or one LoRA adapter. `adapter_fields` select it, if the server has adapters."""
        # A KV cache also fits a longer context, and a growing conversation is what makes the context grow.
        kept = ";".join(part for part in fingerprint.split(";") if not part.startswith("context_tokens="))
        self.store.on_saving(self.model, self.token_bytes if self.store.saves(Owner(self.model, kept, "")) else 0)
        return AdapterSlots(self, kept, adapter_fields, can_export=can_export)

    def start_save(self, number: int, content: SlotContent, lost_tokens: int) -> None:
        """Start saving a slot if recomputing `lost_tokens` of it would take several times as long. Call `wait_saved` before using it."""
        conversation, store = content.conversation, self.store
        if conversation is None or min(lost_tokens, content.unsaved_tokens) < MIN_TOKENS or number in self._saving:
            return
        size_bytes = conversation.tokens * self.token_bytes
        is_worth = not self.token_s or lost_tokens * self.token_s >= SAVE_MULTIPLE * (SAVE_OVERHEAD_S + size_bytes / store.bytes_per_s)
        if is_worth and store.saves(conversation.owner) and store.has_space(size_bytes):
            saved = store.begin(conversation, self.token_s, size_bytes)
            task = self._saving[number] = asyncio.create_task(self._save(number, saved), name="save a conversation")
            task.add_done_callback(lambda _: self._end_save(number, saved))

    def _end_save(self, number: int, saved: SavedConversation) -> None:
        del self._saving[number]
        if saved.file < 0:
            self.store.drop(saved)

    async def wait_saved(self, number: int) -> None:
        """Wait until the slot is not being saved."""
        if number in self._saving:
            await asyncio.wait({self._saving[number]})

    async def _save(self, number: int, saved: SavedConversation) -> None:
        began_at = time.monotonic()
        file = await self.save_to_file(number)
        self.store.on_event("save_failed" if file is None else "saved")
        if file is None:
            return
        self.store.finish(saved, file)
        if saved.size_bytes >= _TIMED_BYTES:  # a save also waits for the server's current batch, so one slow save counts little
            self.store.bytes_per_s += 0.2 * (saved.size_bytes / (time.monotonic() - began_at) - self.store.bytes_per_s)
        if (content := self.free.get(number)) is not None and content.conversation is saved.conversation:
            self.free[number] = content._replace(is_saved=True)

    async def save_idle(self, wanted: Callable[[Conversation], bool] = lambda _: True) -> None:
        """Save the `wanted` conversations in idle slots, where that pays. Gives up waiting after UNLOAD_SAVE_S."""
        for number, content in self.free.items():
            if content.conversation is not None and wanted(content.conversation):
                self.start_save(number, content, content.conversation.tokens)
        if self._saving:
            await asyncio.wait(self._saving.values(), timeout=UNLOAD_SAVE_S)

    @contextmanager
    def new_file(self) -> Iterator[Path]:
        """Yield a path that the server can reach by its name, and remove the file afterwards."""
        path = self._folder.path / secrets.token_hex(8)
        try:
            yield path
        finally:
            with suppress(OSError):
                path.unlink()

    async def save_to_file(self, number: int) -> int | None:
        """Have the server save a slot once it is idle. Return the descriptor of the file, which has no name, or None on failure."""
        with self.new_file() as path, suppress(OSError):
            reply = await self.post(f"/slots/{number}?action=save", {"filename": path.name})
            if reply.get("n_written") == path.stat().st_size > 0:  # a full disk truncates it
                return os.open(path, os.O_RDONLY)
        return None

    async def post(self, path: str, body: Mapping[str, object]) -> Mapping[str, Any]:
        """Make a management call, and return its JSON response, or {} on any failure."""
        try:
            reply = (await self._client.post(f"{self._url}{path}", json=body)).raise_for_status().json()
        except (httpx.HTTPError, ValueError, RuntimeError) as error:  # RuntimeError: the client has been closed
            log.info("slot_call_failed", model=self.model, path=path, why=str(error)[:200])
            return {}
        return reply if isinstance(reply, dict) else {}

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
        self._folder.close()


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
            await store.fetch(origin.cache_peer, Conversation(owner, text, tokens=max(store.best(owner, text)[1], *live, 0)))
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
        """Restore a saved conversation. If that fails, the request repeats its prefill."""
        store = self._slots.store
        with self._slots.new_file() as path:
            is_copied = await store.write_to(saved, path)
            if is_copied and await self._restore(path):
                self._content, self._restored_tokens = SlotContent(saved.conversation, is_saved=True), shared_tokens
            elif is_copied:
                store.drop(saved)
        store.on_event("restored" if self._restored_tokens else "restore_failed")

    async def _restore(self, path: Path) -> bool:
        slots, is_clean, self._content = self._slots, self._content is EMPTY and self._adapter_fields is None, UNKNOWN
        # A restore keeps the slot's last adapter, and llama.cpp b9222 even its last context checkpoints, from which it then continues the
        # restored conversation. A prompt of one token replaces both.
        reset = {"prompt": [0], "n_predict": 0, "cache_prompt": False, "id_slot": self._number, **(self._adapter_fields or {})}
        if not is_clean and not await slots.post("/completion", reset):
            return False
        return bool(await slots.post(f"/slots/{self._number}?action=restore", {"filename": path.name}))

    async def restore(self, kv_cache: ByteChunks) -> bool:
        """Restore the KV cache of a migrated request. Return whether that succeeded."""
        with self._slots.new_file() as path:
            try:
                with path.open("wb") as file:
                    for piece in kv_cache:
                        file.write(piece)
                        await asyncio.sleep(0)  # yield to other tasks
            except OSError as error:  # the disk is full: fall back to a prefill
                log.warning("state_not_put_in", slot=self._number, error=str(error))
                return False
            if is_restored := await self._restore(path):
                self._content, self._restored_tokens = SlotContent(self._request), 0
        return is_restored

    async def export_kv_cache(self, tokens: int, max_bytes: int) -> ByteChunks:
        """Export the slot's KV cache. Return () if that fails or it exceeds `max_bytes`."""
        if tokens * self._slots.token_bytes > max_bytes or (descriptor := await self._slots.save_to_file(self._number)) is None:
            return ()
        pieces = []
        with os.fdopen(descriptor, "rb") as file:  # just written, so in the page cache
            while os.fstat(descriptor).st_size <= max_bytes and (piece := file.read(CHUNK_BYTES)):
                pieces.append(piece)
                await asyncio.sleep(0)  # yield to other tasks
        return tuple(pieces)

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
            slots.store.record_reuse(request.owner, is_reused=cached >= min(MIN_TOKENS, REUSED_SHARE * self._restored_tokens))
        prompt_tokens = len(request.text) // BYTES_PER_TOKEN if computed < 0 else max(0, cached) + computed
        return Conversation(request.owner, request.text, prompt_tokens, prompt_tokens + max(0, predicted))
