"""A request's hold on one slot of a llama.cpp server, or on those that the server chooses. See `SlotLease`."""

import asyncio
import os
import time
from collections.abc import Callable, Mapping, Sequence
from typing import BinaryIO, Final, cast

from roost.cluster.prefix import MIN_SAVED_TOKENS
from roost.cluster.values import table
from roost.infra.telemetry.logs import get_logger
from roost.worker.byte_chunks import CHUNK_BYTES, ByteChunks
from roost.worker.conversations.matching import EMPTY, Conversation
from roost.worker.conversations.misses import NOT_RESTORED, Prefill, parts_of
from roost.worker.conversations.saved import SavedConversation
from roost.worker.engines.slots.server_slots import ServerSlots
from roost.worker.engines.upstream.segments import SegmentedResponse
from roost.worker.engines.upstream.slots import CacheUser
from roost.worker.engines.upstream.sse import prompt_token_s, token_count
from roost.worker.kvcache.admission import Recovery, Shortage, plan_call
from roost.worker.kvcache.effects import RunCall
from roost.worker.kvcache.slots import CallOutcome, Ending

REUSED_SHARE: Final = 0.25  # of the expected tokens; a restore that gives fewer has not paid

log = get_logger()


class Slot:
    """The part of the cache that `run` has given a request, until it is released. `on_release` is then called once."""

    def __init__(self, slots: ServerSlots, run: RunCall, user: CacheUser, adapter_fields: Mapping[str, object] | None) -> None:
        self.allowance = run.allowance
        self.number = run.slot
        self.shared_tokens = run.shared_tokens
        self.is_restored = run.restored is not None
        self.wants_larger_cache = False
        self.on_release: Callable[[], None] | None = None
        self._slots = slots
        self._manager = slots.manager
        self._request = run.request
        self._user = user
        self._adapter_fields = adapter_fields
        self._source = cast("SavedConversation | None", run.restored)
        # Of a mere prefix, a model with context checkpoints may reuse nothing, which says nothing about its other restores.
        is_whole = run.restored is not None and run.shared_tokens == run.restored.conversation.tokens
        self._restored_tokens = run.shared_tokens if is_whole else 0  # that the request is expected to reuse
        self._is_cut = False  # during the prefill of a shared prefix
        self._is_released = False
        self._watched: tuple[SegmentedResponse, Prefill] | None = None
        self._cached_tokens = -1  # that the request found in the slot
        self._interrupt: Callable[[], None] | None = None
        self._may_ask_to_grow = run.request.claim.may_grow
        self._has_events = True  # since the last poll
        self._has_output = False
        self._hold: tuple[float, int] | None = None  # since when a tool call is held, and the cache that would have its space

    @property
    def request_fields(self) -> Mapping[str, object]:
        """The request body fields that select this slot. They keep the server from reusing another owner's tokens."""
        fields: dict[str, object] = {} if self.number is None else {"id_slot": self.number}
        return fields if self._manager.may_reuse(self._request) else {**fields, "cache_prompt": False}

    @property
    def held_bytes(self) -> int:
        """How much of the request's text the slot holds."""
        held, prompt = self._manager.found(self._request).conversation, self._request.prompt
        if held is None:
            return 0
        return held.shared_bytes(prompt.owner, prompt.text)

    # --- before the call ---

    def watch_for_miss(self, response: SegmentedResponse) -> None:
        """Note what the caches have, so that `release` can record a miss in the response. Call this before any prefill."""
        slots, owner, text = self._slots, self._request.prompt.owner, self._request.prompt.text
        saved, _ = slots.store.best(owner, text)
        saved_bytes = 0 if saved is None else saved.conversation.shared_bytes(owner, text)
        held_bytes = 0 if self._manager.found(self._request).is_doubtful else self.held_bytes
        draft_tokens = slots.layout.draft_tokens if self.is_restored else 0
        self._watched = response, Prefill(slots.store.history.count, held_bytes, saved_bytes, slots.layout.has_checkpoints, draft_tokens)

    async def share_prefix(self, text: bytes, ids: Sequence[int]) -> Mapping[str, object]:
        """Compute the first tokens of the prompt, which are those of `text`, and save them. Return llama.cpp's timings, or {}."""
        slots, manager, prompt = self._slots, self._manager, self._request.prompt
        held = manager.found(self._request).conversation
        if self.number is None or held is None or not manager.may_reuse(self._request) or manager.has_unpinned():
            return {}
        if len(ids) < held.tokens == held.shared_tokens(prompt.owner, prompt.text):  # a retry has come further already
            return {}
        self._is_cut = True
        epoch = manager.unpinned_count()
        timings = await slots.calls.compute_prefix(self.number, ids, self._adapter_fields or {})
        if not timings:
            return {}
        slots.saver.token_s = prompt_token_s(timings) or slots.token_s
        self._record_reuse(token_count(timings.get("cache_n")))
        if manager.unpinned_count() == epoch:  # or the server may have given the slot to one of them
            slots.perform(manager.save_prefix(self._request, Conversation(prompt.owner, text, len(ids), len(ids), is_prefix=True)))
            await slots.wait_saved(self.number)
        return timings

    async def rewind(self, ids: Sequence[int]) -> None:
        """Cut the slot back to these first tokens of the prompt, if there are any, so that the server computes the rest again."""
        if ids and self.number is not None:
            self._restored_tokens = min(self._restored_tokens, len(ids))
            self._is_cut = True
            await self._slots.calls.prefill(self.number, ids, self._adapter_fields or {})

    async def restore(self, kv_cache: ByteChunks) -> bool:
        """Restore the KV cache of a migrated request. Return whether that succeeded."""
        slots, request = self._slots, self._request
        if self.number is None:
            return False
        with slots.calls.folder.new_file() as path:
            try:
                await asyncio.to_thread(_write_pieces, path.open("wb"), kv_cache)
            except OSError as error:  # the disk is full: fall back to a prefill
                log.warning("state_not_put_in", slot=self.number, error=str(error))
                return False
            is_clean = self._manager.found(request) is EMPTY
            self._manager.overwrite(request, None)
            is_ready = await slots.saver.prepare_restore(self.number, self._adapter_fields, is_clean=is_clean)
            self.is_restored = is_ready and await slots.calls.restore(self.number, path)
        if self.is_restored:
            self._manager.overwrite(request, request.prompt)
            self._source = None
            self._restored_tokens = 0
        return self.is_restored

    # --- during the call ---

    def watch(self, interrupt: Callable[[], None]) -> None:
        self._interrupt = interrupt
        self._slots.watch(self._request, self._pause, self._poll)

    def record_progress(self, prompt_tokens: int, output_tokens: int, tokens_per_s: float) -> None:
        self._has_events = True
        if output_tokens and not self._has_output:
            self._has_output = True
            self._user.record_decoding()
        request = self._request
        if request.claim.prompts > 1:  # the count is that of any one prompt
            prompt_tokens = request.claim.prompt_tokens
        self._slots.perform(self._manager.progress(request, prompt_tokens, output_tokens, tokens_per_s))
        self._give_way()

    def _poll(self) -> bool:
        has_events, self._has_events = self._has_events, False
        self._give_way()
        return has_events

    def _give_way(self) -> None:
        if self._user.must_pause():
            self._slots.perform(self._manager.give_way(self._request))

    def _pause(self) -> None:
        self._request.use = self._request.use._replace(is_paused=True)
        if self._interrupt is not None:
            self._interrupt()

    def start_tool_call(self, *, is_awaited: bool) -> bool:
        manager, request = self._manager, self._request
        if self._is_released:
            return False
        if manager.promise_tool_call(request):
            self._end_hold()
            return True
        if not is_awaited:
            return False
        cells = manager.cells_to_promise(request)
        self._hold = (time.monotonic() if self._hold is None else self._hold[0]), cells
        # Beside a request that cannot pause, a restart would have to wait. The call is then better held, and generated meanwhile.
        if self._may_ask_to_grow and not manager.delays_restart(without=request):
            self._may_ask_to_grow = False
            tokens = cells * self._slots.layout.parts
            self.wants_larger_cache = self._user.can_grow(Shortage(0, wanted_tokens=tokens), 0)
        if self.wants_larger_cache:
            self._slots.perform(manager.give_way(request))
        return False

    def _end_hold(self) -> None:
        if self._hold is not None:
            began_at, cells = self._hold
            self._user.record_wait(cells, time.monotonic() - began_at)
            self._hold = None

    def can_go_on(self, prompt_tokens: int, output_tokens: int) -> bool:
        claim = self._request.claim
        generated_tokens = claim.generated_tokens - claim.lost_tokens + output_tokens
        lost_tokens = output_tokens if claim.recovery is Recovery.CONTINUE else generated_tokens
        next_claim = claim._replace(prompt_tokens=prompt_tokens, generated_tokens=generated_tokens, lost_tokens=lost_tokens, may_grow=True)
        plan = plan_call(next_claim, self._slots.layout)
        if not isinstance(plan, Shortage):
            return plan.limit_cells > self.allowance.limit_cells
        return self._user.can_grow(plan._replace(wanted_tokens=0), generated_tokens)

    # --- after the call ---

    def distrust(self) -> None:
        """Delete the file that the slot was restored from."""
        if self._source is not None:
            self._slots.store.drop(self._source, NOT_RESTORED)
            self._slots.store.on_event("restore_failed")
            self._source = None

    async def export_kv_cache(self, tokens: int, max_bytes: int) -> ByteChunks:
        """Export the slot's KV cache. Return () if that fails or it exceeds `max_bytes`."""
        if self.number is None or self._is_released or self._slots.layout.state_bytes(tokens) > max_bytes:
            return ()
        file = await self._slots.calls.save(self.number)
        if file is None:
            return ()
        pieces = await asyncio.to_thread(_read_pieces, os.fdopen(file.descriptor, "rb"), max_bytes)
        return () if self._is_released else pieces  # a pause may have given the slot to another request

    def release(self, ending: Ending, timings: object = None) -> None:
        """Free the slot, and learn from llama.cpp's last `timings`. Idempotent."""
        if self._is_released:
            return
        self._is_released = True
        self._end_hold()
        if ending is Ending.UNSENT and self._is_cut:
            ending = Ending.CUT
        outcome = CallOutcome(ending)
        cached, computed, predicted = (token_count(table(timings).get(name)) for name in ("cache_n", "prompt_n", "predicted_n"))
        if self.number is not None and min(cached, computed) >= 0 < predicted:
            self._slots.saver.token_s = prompt_token_s(timings) or self._slots.token_s
            self._record_reuse(cached)
            self._record_miss(cached + computed)
            outcome = CallOutcome(ending, cached + computed, predicted)
        self._slots.release(self._request, outcome)
        if self.on_release is not None:
            self.on_release()

    def _record_reuse(self, cached_tokens: int) -> None:
        if self._cached_tokens < 0:
            self._cached_tokens = cached_tokens
        if self._restored_tokens and cached_tokens >= 0:
            is_reused = cached_tokens >= min(MIN_SAVED_TOKENS, REUSED_SHARE * self._restored_tokens)
            self._slots.store.record_reuse(self._request.prompt.owner, is_reused=is_reused)
            self._restored_tokens = 0

    def _record_miss(self, prompt_tokens: int) -> None:
        if self._watched is None:
            return
        response, prefill = self._watched
        parts = parts_of(response.request.fields, response.request.prompt_names)
        prefill = prefill._replace(prompt_tokens=prompt_tokens, cached_tokens=self._cached_tokens, token_s=self._slots.token_s)
        response.cache_miss = self._slots.store.history.record(self._request.prompt, parts, prefill)


def _write_pieces(file: BinaryIO, pieces: ByteChunks) -> None:
    with file:
        file.writelines(pieces)


def _read_pieces(file: BinaryIO, max_bytes: int) -> ByteChunks:
    with file:
        return () if os.fstat(file.fileno()).st_size > max_bytes else tuple(iter(lambda: file.read(CHUNK_BYTES), b""))
