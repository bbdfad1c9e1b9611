"""A request's hold on one slot of a llama.cpp server, or on those that the server chooses. See `SlotLease`."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from typing import BinaryIO, Final

from roost.cluster.prefix import MIN_SAVED_TOKENS, TOKEN_BYTES
from roost.service.telemetry.logs import get_logger
from roost.worker.byte_chunks import CHUNK_BYTES, ByteChunks
from roost.worker.conversations.matching import EMPTY, UNKNOWN, Conversation, Owner, SlotContent
from roost.worker.conversations.misses import NOT_RESTORED, Prefill, parts_of
from roost.worker.conversations.store import SavedConversation, copy_limit_s
from roost.worker.engines.slots.server_slots import ServerSlots, doubted, is_foreign
from roost.worker.engines.upstream.segments import SegmentedResponse
from roost.worker.engines.upstream.slots import Allowance
from roost.worker.engines.upstream.sse import prompt_token_s, token_count
from roost.worker.timeouts import scaled_timeout

REUSED_SHARE: Final = 0.25  # of the expected tokens; a restore that gives fewer has not paid
OUTPUT_WEIGHT: Final = 0.3  # of a response, in the usual number of output tokens

log = get_logger()


class UnpinnedSlots:
    """The lease of a request whose slots the server chooses, such as one for several choices or for embeddings.

    It may leave `slot_cells` in any slot.
    """

    is_restored = False

    def __init__(self, slots: ServerSlots, owner: Owner, allowance: Allowance, slot_cells: int) -> None:
        self.allowance = allowance
        self._slots = slots
        self._owner = owner
        self._slot_cells = slot_cells
        is_shared = any(is_foreign(each, owner) for each in slots.free.values()) or not slots.free
        is_shared |= any(each != owner for each in slots.taken.values())  # such a slot is idle between its request's calls
        self.request_fields: Mapping[str, object] = {"cache_prompt": False} if is_shared else {}
        slots.reserved += allowance.cells
        slots.unpinned.append(owner)
        slots.unpinned_count += 1
        slots.doubt(owner)

    async def restore(self, kv_cache: ByteChunks) -> bool:  # noqa: ARG002
        return False

    async def export_kv_cache(self, tokens: int, max_bytes: int) -> ByteChunks:  # noqa: ARG002
        return ()

    def distrust(self) -> None:
        pass

    async def erase(self) -> None:
        pass

    def release(self, timings: object, *, is_cut: bool = False) -> None:  # noqa: ARG002
        self._slots.reserved -= self.allowance.cells
        self._slots.unpinned.remove(self._owner)
        self._slots.doubt(self._owner, self._slot_cells)


class Slot:
    """The idle slot `number`, taken for the prompt `request`. It reserves `cells` of the KV cache until it is released."""

    def __init__(
        self,
        slots: ServerSlots,
        number: int,
        request: Conversation,
        allowance: Allowance,
        cells: int,
        adapter_fields: Mapping[str, object] | None,
    ) -> None:
        self.allowance = allowance
        self.is_restored = False
        self._slots = slots
        self._number = number
        self._content = slots.free.pop(number, UNKNOWN)  # a server that has closed has no slots
        self._request = request
        self._cells = cells
        self._adapter_fields = adapter_fields
        self._source: SavedConversation | None = None
        self._restored_tokens = 0  # that the request is expected to reuse
        self._is_erased = False
        self._is_cut = False  # during the prefill of a shared prefix
        self._watched: tuple[SegmentedResponse, Prefill] | None = None
        self._cached_tokens = -1  # that the request found in the slot
        self.on_release: Callable[[], None] = lambda: None
        slots.reserved += cells
        slots.taken[number] = request.owner

    @property
    def request_fields(self) -> Mapping[str, object]:
        """The request body fields that select this slot. They keep the server from reusing another owner's tokens."""
        fields: dict[str, object] = {"id_slot": self._number}
        return {**fields, "cache_prompt": False} if is_foreign(self._content, self._request.owner) else fields

    @property
    def held_bytes(self) -> int:
        """How much of the request's text the slot holds."""
        held, request = self._content.conversation, self._request
        if held is None:
            return 0
        return held.shared_bytes(request.owner, request.text)

    def watch_for_miss(self, response: SegmentedResponse) -> None:
        """Note what the caches have, so that `release` can record a miss in the response. Call this before any prefill."""
        slots, owner, text = self._slots, self._request.owner, self._request.text
        saved, _ = slots.store.best(owner, text)
        saved_bytes = 0 if saved is None else saved.conversation.shared_bytes(owner, text)
        held_bytes = 0 if self._content.is_doubtful else self.held_bytes
        draft_tokens = slots.layout.draft_tokens if self.is_restored else 0
        self._watched = response, Prefill(slots.store.history.count, held_bytes, saved_bytes, slots.layout.has_checkpoints, draft_tokens)

    async def restore_saved(self, saved: SavedConversation, shared_tokens: int) -> None:
        """Restore a saved conversation. If that fails, or would take longer than its prefill, the request repeats the prefill."""
        slots, store = self._slots, self._slots.store
        slots.token_s = slots.token_s or saved.token_s  # a server that only restores never measures a prefill
        is_intact = False
        try:
            async with scaled_timeout(copy_limit_s(shared_tokens, slots.token_s)):
                is_intact = await store.is_intact(saved)
        except TimeoutError:
            log.info("conversation_not_restored", model=slots.model, why="reading it is slower than its prefill")
        if is_intact and await self._restore(lambda: self._restore_file(saved)):
            self._content = SlotContent(saved.conversation, is_saved=True)
            self._source = saved
            # Of a mere prefix, a model with context checkpoints may reuse nothing, which says nothing about its other restores.
            self._restored_tokens = shared_tokens if shared_tokens == saved.conversation.tokens else 0
        elif is_intact:
            store.drop(saved, NOT_RESTORED)
        store.on_event("restored" if self.is_restored else "restore_failed")

    async def _restore_file(self, saved: SavedConversation) -> bool:
        return saved.file >= 0 and await self._slots.calls.restore_open_file(self._number, saved.file)

    async def _restore(self, read_file: Callable[[], Awaitable[bool]]) -> bool:
        is_clean = self._content is EMPTY and self._adapter_fields is None
        self._content = UNKNOWN
        is_ready = is_clean or await self._slots.calls.reset(self._number, self._adapter_fields or {})
        self.is_restored = is_ready and await read_file()
        return self.is_restored

    async def share_prefix(self, text: bytes, ids: Sequence[int]) -> Mapping[str, object]:
        """Compute the first tokens of the prompt, which are those of `text`, and save them. Return llama.cpp's timings, or {}."""
        slots, owner = self._slots, self._request.owner
        if slots.unpinned or (held := self._content.conversation) is None or is_foreign(self._content, owner):
            return {}
        if len(ids) < held.tokens == held.shared_tokens(owner, self._request.text):  # a retry has come further already
            return {}
        self._is_cut = True
        timings = await slots.calls.compute_prefix(self._number, ids, self._adapter_fields or {})
        if not timings:
            return {}
        slots.token_s = prompt_token_s(timings) or slots.token_s
        self._record_reuse(token_count(timings.get("cache_n")))
        if not slots.unpinned:  # or the server may have given the slot to one of them
            await slots.save_prefix(self._number, Conversation(owner, text, len(ids), len(ids), is_prefix=True))
        return timings

    async def rewind(self, ids: Sequence[int]) -> None:
        """Cut the slot back to these first tokens of the prompt, if there are any, so that the server computes the rest again."""
        if ids:
            self._restored_tokens = min(self._restored_tokens, len(ids))
            await self._slots.calls.prefill(self._number, ids, self._adapter_fields or {})

    async def restore(self, kv_cache: ByteChunks) -> bool:
        """Restore the KV cache of a migrated request. Return whether that succeeded."""
        with self._slots.calls.folder.new_file() as path:
            try:
                await asyncio.to_thread(_write_pieces, path.open("wb"), kv_cache)
            except OSError as error:  # the disk is full: fall back to a prefill
                log.warning("state_not_put_in", slot=self._number, error=str(error))
                return False
            if await self._restore(lambda: self._slots.calls.restore(self._number, path)):
                self._content = SlotContent(self._request)
                self._source = None
                self._restored_tokens = 0
        return self.is_restored

    def distrust(self) -> None:
        """Delete the file that the slot was restored from."""
        if self._source is not None:
            self._slots.store.drop(self._source, NOT_RESTORED)
            self._slots.store.on_event("restore_failed")
            self._source = None

    async def erase(self) -> None:
        """Empty the slot after an error."""
        self._content = UNKNOWN
        self._is_erased = await self._slots.calls.erase(self._number)

    async def export_kv_cache(self, tokens: int, max_bytes: int) -> ByteChunks:
        """Export the slot's KV cache. Return () if that fails or it exceeds `max_bytes`."""
        if self._slots.layout.state_bytes(tokens) > max_bytes or (file := await self._slots.calls.save(self._number)) is None:
            return ()
        return await asyncio.to_thread(_read_pieces, os.fdopen(file.descriptor, "rb"), max_bytes)

    def release(self, timings: object, *, is_cut: bool = False) -> None:
        """Free the slot. After a response without timings, it counts with all that it had reserved."""
        slots, request, content = self._slots, self._request, self._content
        is_cut = not timings and (is_cut or self._is_cut)
        if self._is_erased:
            content = EMPTY
        elif is_cut and (timings is not None or not is_foreign(content, request.owner)):
            content = SlotContent(self._whole_prompt(), cells=self._cells, is_cut=True)
        elif timings is not None:
            content = self._served(timings if isinstance(timings, dict) else {})
        elif is_foreign(content, request.owner):  # the request may have overwritten a part of it
            content = SlotContent(None, cells=self._cells)
        elif content is EMPTY:
            content = SlotContent(Conversation(request.owner), cells=self._cells)
        else:
            content = content._replace(cells=self._cells, is_counted=False)
        for owner in slots.unpinned:
            content = doubted(content, owner)
        slots.reserved -= self._cells
        slots.prefilling.discard(self._number)
        slots.taken.pop(self._number, None)
        slots.free[self._number] = content
        self.on_release()

    def _whole_prompt(self) -> Conversation:
        """Return the request as if its prefill had ended. If it was not counted, the slot's last prompt shows how long a token is."""
        request, before = self._request, self._content.conversation
        tokens = request.prompt_tokens or len(request.text) // TOKEN_BYTES
        if not request.prompt_tokens and before is not None and before.text:
            tokens = len(request.text) * before.prompt_tokens // len(before.text)
        return replace(request, prompt_tokens=tokens, tokens=tokens)

    def _record_reuse(self, cached_tokens: int) -> None:
        if self._cached_tokens < 0:
            self._cached_tokens = cached_tokens
        if self._restored_tokens and cached_tokens >= 0:
            is_reused = cached_tokens >= min(MIN_SAVED_TOKENS, REUSED_SHARE * self._restored_tokens)
            self._slots.store.record_reuse(self._request.owner, is_reused=is_reused)
            self._restored_tokens = 0

    def _record_miss(self, prompt_tokens: int) -> None:
        if self._watched is None:
            return
        response, prefill = self._watched
        parts = parts_of(response.request.fields, response.request.prompt_names)
        prefill = prefill._replace(prompt_tokens=prompt_tokens, cached_tokens=self._cached_tokens, token_s=self._slots.token_s)
        response.cache_miss = self._slots.store.history.record(self._request, parts, prefill)

    def _served(self, timings: Mapping[str, object]) -> SlotContent:
        """Return what the slot holds after the response, and learn from llama.cpp's `timings`, which a cut response lacks."""
        slots, request = self._slots, self._request
        cached, computed, predicted = (token_count(timings.get(name)) for name in ("cache_n", "prompt_n", "predicted_n"))
        slots.token_s = prompt_token_s(timings) or slots.token_s
        self._record_reuse(cached)
        if min(cached, computed) >= 0:
            self._record_miss(cached + computed)
        if min(cached, computed, predicted) < 0:
            prompt_tokens = len(request.text) // TOKEN_BYTES if computed < 0 else max(0, cached) + computed
            conversation = replace(request, prompt_tokens=prompt_tokens, tokens=prompt_tokens + max(0, predicted))
            return SlotContent(conversation, cells=self._cells)
        conversation = replace(request, prompt_tokens=cached + computed, tokens=cached + computed + predicted)
        slots.usual_output_tokens += OUTPUT_WEIGHT * (predicted - slots.usual_output_tokens)
        return SlotContent(conversation, cells=conversation.tokens, is_counted=True)


def _write_pieces(file: BinaryIO, pieces: ByteChunks) -> None:
    with file:
        file.writelines(pieces)


def _read_pieces(file: BinaryIO, max_bytes: int) -> ByteChunks:
    with file:
        return () if os.fstat(file.fileno()).st_size > max_bytes else tuple(iter(lambda: file.read(CHUNK_BYTES), b""))
