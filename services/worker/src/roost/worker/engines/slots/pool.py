"""Admit a request to a llama.cpp server: count its prompt, choose its slot, make space in the KV cache, and restore its conversation."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Final

from roost.cluster.conversations import HeldConversation
from roost.cluster.errors import InvalidField, NotServedHere
from roost.cluster.model_spec import MAX_CONTEXT_TOKENS
from roost.cluster.prefix import MIN_SAVED_TOKENS, TOKEN_BYTES
from roost.relay.json_fields import is_set
from roost.worker.conversations.matching import (
    EMPTY,
    LONG_PREFILL_BYTES,
    MAX_TEXT_BYTES,
    Conversation,
    Owner,
    SlotChoice,
    choose_slot,
    is_long_prefill,
)
from roost.worker.conversations.store import UNMEASURED_TOKEN_S, SavedConversation
from roost.worker.engines.slots.admission import CacheClaim, CacheState, admit, admit_inputs
from roost.worker.engines.slots.counting import SPECIAL_TOKENS, count_media, count_prompt
from roost.worker.engines.slots.leases import Slot, UnpinnedSlots
from roost.worker.engines.slots.prefix_sharing import share_prefix
from roost.worker.engines.slots.server_slots import ServerSlots, is_foreign
from roost.worker.engines.upstream.segments import SegmentedResponse
from roost.worker.engines.upstream.slots import Allowance, RequestOrigin, Shortage

# Attention also passes over the cells of idle slots. That and a save both take time in proportion to those cells, so erasing them pays
# from a certain number of output tokens.
CPU_ERASE_TOKENS: Final = 128
GPU_ERASE_TOKENS: Final = 2048
MIN_SLOWING_TOKENS: Final = 2048  # fewer idle cells make no difference
LIKELY_LIMIT_TOKENS: Final = 512  # a response is expected to reach a limit up to this
TEMPLATE_TOKENS: Final = 512  # at most, that a chat template adds beyond a token for each byte of the request
BOUND_SHARE: Final = 1 / 3  # of the free cache, which an upper bound on a prompt may waste to save counting it
_TAIL_CHARACTERS: Final = 64  # of the output, which the prompt of a continuation must end with
_NOT_OF_CACHES: Final = ("batch_tokens=", "context_tokens=", "n_gpu_layers=", "threads=")  # a KV cache fits a server that differs in these


class AdapterSlots:
    """A server's slots as seen by the base model or one LoRA adapter, which `adapter_fields` select. See `SlotPool`."""

    def __init__(
        self, slots: ServerSlots, fingerprint: str, adapter_fields: Mapping[str, object] | None = None, *, can_export: bool = True
    ) -> None:
        self.can_export = can_export
        self._slots = slots
        self._fingerprint = ";".join(part for part in fingerprint.split(";") if not part.startswith(_NOT_OF_CACHES))
        self._adapter_fields = adapter_fields
        state_bytes = slots.layout.state_bytes
        self._token_bytes = max(1, state_bytes(MAX_CONTEXT_TOKENS + 1) - state_bytes(MAX_CONTEXT_TOKENS))  # beyond any window
        slots.store.on_saving(slots.model, self._token_bytes if self.saves else 0, slots.layout.checkpoint_tokens)

    @property
    def saves(self) -> bool:
        """Whether conversations are saved."""
        return self._slots.store.saves(Owner(self._slots.model, self._fingerprint, ""))

    @property
    def shares_cache(self) -> bool:
        """Whether the slots could fill the KV cache together."""
        return not self._slots.layout.is_divided

    async def take(self, text: bytes | None, origin: RequestOrigin, request: SegmentedResponse | int) -> Slot | UnpinnedSlots | Shortage:
        """Reserve the best slot for a prompt and a part of the cache, and bring the prompt's conversation into the slot."""
        slots = self._slots
        owner = Owner(slots.model, self._fingerprint, origin.tenant)
        text = text and text[:MAX_TEXT_BYTES]
        if text and origin.cache_peer and self.saves:
            live = [each.conversation.shared_tokens(owner, text) for each in slots.free.values() if each.conversation is not None]
            wanted = Conversation(owner, text, tokens=max(slots.store.best(owner, text)[1], *live, 0))
            await slots.store.fetch(origin.cache_peer, wanted, slots.token_s, self._token_bytes)
        prompt = Conversation(owner, text or b"")
        if len(prompt.text) < LONG_PREFILL_BYTES or not self.saves:
            return await self._take(owner, text, request, origin.turn)
        sibling = await slots.siblings.enter(prompt, lambda: slots.cached_bytes(prompt), lambda: slots.token_s or UNMEASURED_TOKEN_S)
        taken = None
        try:
            taken = await self._take(owner, text, request, origin.turn)
        finally:
            if isinstance(taken, Slot):
                taken.on_release = lambda: slots.siblings.leave(sibling)
                slots.siblings.prepared(sibling)
            else:
                slots.siblings.leave(sibling)
        return taken

    async def _take(
        self, owner: Owner, text: bytes | None, request: SegmentedResponse | int, turn: HeldConversation | None
    ) -> Slot | UnpinnedSlots | Shortage:
        slots = self._slots
        claim = await self._claim(request, owner, text) if isinstance(request, SegmentedResponse) else request
        if isinstance(claim, CacheClaim) and isinstance(request, SegmentedResponse) and self._must_take_turns(claim, request):
            claim, text = claim._replace(prompts=1, sequences=1), b""  # llama.cpp runs a batch that names a slot one prompt at a time
        if text is None and not isinstance(self._admit(claim, slots.state()), Shortage):
            await slots.save_idle()  # before the lock, so that requests for other slots need not wait for all the saves
        async with slots.lock:
            await slots.count_cut()
            await slots.find_busy()
            if text is None or not slots.free:
                return await self._take_any(owner, claim)
            counted_tokens = claim.prompt_tokens if isinstance(claim, CacheClaim) and claim.is_counted else 0
            prompt = Conversation(owner, text, counted_tokens, turn=turn if text else None)
            earlier = slots.conversations()
            try:
                taken = await self._take_one(prompt, claim, request)
            finally:
                slots.chosen = None
        if isinstance(taken, Shortage):
            return taken
        slot, saved, shared_tokens = taken
        try:
            if saved is not None:
                await slot.restore_saved(saved, shared_tokens)
            if isinstance(request, SegmentedResponse) and not request.generated_tokens and len(text) >= LONG_PREFILL_BYTES:
                slot.watch_for_miss(request)
            if slot.is_restored and slots.layout.draft_tokens and isinstance(request, SegmentedResponse):
                counted = await count_prompt(slots.calls, request.request.path, request.prompt_fields())
                await slot.rewind(() if counted is None else counted.ids[: shared_tokens - slots.layout.draft_tokens])
            if len(text) >= LONG_PREFILL_BYTES and self.saves and isinstance(request, SegmentedResponse):
                await share_prefix(slots, slot, prompt, request, earlier)
        except BaseException:
            slot.release(None)
            raise
        return slot

    # --- the prompt's length ---

    async def _claim(self, response: SegmentedResponse, owner: Owner, text: bytes | None) -> CacheClaim | int:
        """Return what a response's next segment asks of the cache. Its prompt is counted unless an upper bound is good enough."""
        layout = self._slots.layout
        if layout.is_divided and layout.context >= layout.context_limit and not (layout.server_context or response.continued_text):
            return 0
        if response.prompt_tokens is None and not response.generated_tokens and (bound := self._bound(response, owner, text)) is not None:
            return bound
        if response.prompt_tokens is None:
            await self._count(response)
        tokens = response.prompt_tokens
        if tokens is None:  # the server will probably reject it
            return self._claim_for(response, min(response.request.size_bytes, layout.context // 2))._replace(may_grow=False)
        claim = self._claim_for(response, tokens)
        if tokens >= layout.context and not claim.may_grow and response.continued_text:
            response.start_over()
            return await self._claim(response, owner, text)
        if layout.context <= tokens < layout.server_context and not claim.may_grow:
            raise InvalidField("prompt", f"request ({tokens} tokens) exceeds the available context size ({layout.context} tokens)")
        return claim

    def _claim_for(self, response: SegmentedResponse, prompt_tokens: int) -> CacheClaim:
        layout, request = self._slots.layout, response.request
        prompts = min(layout.count, request.prompts)
        sequences = min(layout.count, request.prompts * request.choices)
        can_use_more = layout.context < layout.context_limit or (sequences > 1 and not layout.is_divided)
        return CacheClaim(
            prompt_tokens,
            response.tokens_left,
            response.generated_tokens,
            response.generated_tokens - response.kept_tokens,
            prompts,
            sequences,
            may_grow=response.may_grow and can_use_more and prompt_tokens < layout.context_limit,
        )

    def _bound(self, response: SegmentedResponse, owner: Owner, text: bytes | None) -> CacheClaim | None:
        """Return a claim that takes each new byte of the request for a token, or None if that would cost the request or an idle slot."""
        slots, request = self._slots, response.request
        if count_media(request.fields) or response.has_sent:
            return None
        known_tokens, new_bytes, own_slot = 0, request.size_bytes, None
        for number, content in slots.free.items():
            earlier = content.conversation
            if not text or earlier is None or not content.is_counted or earlier.prompt_tokens <= known_tokens:
                continue
            if earlier.shared_tokens(owner, text) == earlier.tokens:
                known_tokens, new_bytes, own_slot = earlier.prompt_tokens, max(0, request.size_bytes - len(earlier.text)), number
        slack = new_bytes + (TEMPLATE_TOKENS if request.is_chat else SPECIAL_TOKENS)
        claim = self._claim_for(response, known_tokens + slack)._replace(is_counted=False)
        state = slots.state(own_slot)
        free = state.context if state.is_divided else state.capacity - state.reserved - state.idle
        allowance = admit(claim, state)
        if isinstance(allowance, Shortage) or allowance.cells > free or claim.prompts * slack > BOUND_SHARE * (free - known_tokens):
            return None
        return claim

    async def _count(self, response: SegmentedResponse) -> None:
        """Count the next segment's prompt. If the server would not continue the output so far, have the response start over."""
        request = response.request
        counted = await count_prompt(self._slots.calls, request.path, response.prompt_fields())
        tail = response.continued_text.rstrip()[-_TAIL_CHARACTERS:]
        if response.continued_text and (counted is None or (request.is_chat and not counted.text.rstrip().endswith(tail))):
            response.start_over()
            await self._count(response)
        elif counted is not None:
            response.record_count(counted.tokens)
            if response.prompt_tokens is None:
                await self._count(response)

    # --- slots ---

    def _must_take_turns(self, claim: CacheClaim, response: SegmentedResponse) -> bool:
        """Return whether a batch's prompts must run one after the other, because the cache cannot grow to hold several.

        For several choices, raises NotServedHere instead, so that the gateway runs each as a request of its own.
        """
        request = response.request
        if claim.sequences == 1 or claim.may_grow or not self.shares_cache:
            return False
        if 0 < claim.max_tokens <= claim.output_in(self._slots.layout.capacity):
            return False
        if request.choices > 1 and not (request.is_native or response.has_sent or is_set(request.fields, "echo")):
            raise NotServedHere(
                f"the KV cache of {self._slots.model} cannot hold {request.choices} choices at a time", "call Generate for each"
            )
        return request.choices == 1

    def _admit(self, claim: CacheClaim | int, state: CacheState) -> Allowance | Shortage:
        if isinstance(claim, int):
            return admit_inputs(claim, state)
        admitted = admit(claim, state)
        layout = self._slots.layout
        if isinstance(admitted, Shortage) and layout.is_divided:  # only a part of a larger cache would be this request's
            return Shortage(admitted.own_tokens // claim.sequences * layout.parts)
        return admitted

    async def _take_any(self, owner: Owner, claim: CacheClaim | int) -> UnpinnedSlots | Shortage:
        slots = self._slots
        allowance = self._admit(claim, slots.state())
        if isinstance(allowance, Shortage):
            return allowance
        await slots.save_idle()
        await slots.make_space(allowance.cells)
        slot_cells = allowance.cells
        if not isinstance(claim, int):
            slot_cells = claim.prompt_tokens + claim.output_in(allowance.cells)
        return UnpinnedSlots(slots, owner, allowance, max(0, min(slot_cells, slots.layout.context)))

    async def _take_one(
        self, prompt: Conversation, claim: CacheClaim | int, request: SegmentedResponse | int
    ) -> tuple[Slot, SavedConversation | None, int] | Shortage:
        """Return a slot with its space, the conversation to restore into it, and the tokens that the request should then reuse."""
        slots = self._slots
        choice, saved = self._choose(prompt)
        allowance = self._admit(claim, slots.state(choice.number))
        if isinstance(allowance, Shortage):
            return allowance if saved is None else self._with_siblings(allowance, prompt, choice.shared_tokens)
        crowded_tokens = self._crowded_tokens(choice.number, saved, allowance)
        if crowded_tokens and saved in slots.crowded_out and isinstance(request, SegmentedResponse) and not request.may_evict:
            max_restart_s = max(slots.restart_limit_s(choice.shared_tokens), slots.eviction_save_s)
            return Shortage(crowded_tokens, max_restart_s=max_restart_s)
        began_at = time.monotonic()
        saved_before = set(slots.store) if crowded_tokens else set()
        if self._should_leave_first_slot(prompt, choice):
            await slots.save_and_erase(choice.number)
            choice, saved = self._choose(prompt)
        if self._should_erase_idle(prompt, choice, request):
            await slots.erase_idle()
        if saved is not None and not self._can_restore(saved, choice.shared_tokens, allowance):
            saved = None

        number = slots.chosen = choice.number
        await slots.save(number, 0 if choice.restores else choice.shared_tokens)
        reuses_little = choice.restores or choice.shared_tokens < MIN_SAVED_TOKENS
        surplus_cells = slots.idle().get(number, EMPTY).cells - allowance.cells
        if not slots.layout.is_divided and reuses_little and allowance.cells and surplus_cells >= MIN_SAVED_TOKENS:
            await slots.save_and_erase(number)
        elif not choice.restores and is_long_prefill(prompt.text) and is_foreign(slots.idle().get(number, EMPTY), prompt.owner):
            await slots.save_and_erase(number)  # or a retry could not tell its own tokens from another owner's
        # The server frees a slot's old tokens only when it gets to the new prompt.
        cells = max(allowance.cells, slots.free.get(number, EMPTY).cells, 0 if saved is None else saved.conversation.tokens)
        await slots.make_space(cells, number)
        if crowded_tokens:
            slots.eviction_save_s += time.monotonic() - began_at
            slots.crowded_out = {each for each in slots.store if each in slots.crowded_out or each not in saved_before}
        slot = Slot(slots, number, prompt, allowance, cells, self._adapter_fields)
        if is_long_prefill(prompt.text, choice.shared_tokens):
            slots.prefilling.add(number)
        return slot, saved, choice.shared_tokens

    def _with_siblings(self, shortage: Shortage, prompt: Conversation, shared_tokens: int) -> Shortage:
        """Ask for a quick restart at once if the long prompts that have arrived together cannot fit. They would evict each other."""
        slots = self._slots
        tokens = shortage.own_tokens * slots.siblings.text_bytes // len(prompt.text)
        if not shortage.all_tokens or tokens <= slots.layout.capacity:
            return shortage
        return Shortage(shortage.own_tokens, max(tokens, shortage.all_tokens), slots.restart_limit_s(shared_tokens))

    def _crowded_tokens(self, number: int, saved: SavedConversation | None, allowance: Allowance) -> int:
        """Return the cache that would hold all conversations, if one that returns from its file would evict others. Otherwise 0."""
        if saved is None or saved.conversation.is_prefix or not self.shares_cache:
            return 0
        state = self._slots.state(number)
        tokens = state.reserved + state.idle + allowance.cells
        return tokens if tokens > state.capacity and state.idle >= MIN_SLOWING_TOKENS else 0

    def _choose(self, prompt: Conversation) -> tuple[SlotChoice, SavedConversation | None]:
        slots = self._slots
        saved, saved_tokens = slots.store.best(prompt.owner, prompt.text)
        prefilling = min(slots.prefilling, default=None)
        prefix = saved.conversation if saved is not None and saved.conversation.is_prefix_of(prompt.owner, prompt.text) else None
        free = slots.idle() or slots.free
        choice = choose_slot(free, prompt.owner, prompt.text, saved_tokens, can_save=self.saves, prefilling=prefilling, prefix=prefix)
        return choice, saved if choice.restores else None

    def _can_restore(self, saved: SavedConversation, shared_tokens: int, allowance: Allowance) -> bool:
        """Return whether a saved conversation fits now, and saves more than a draft model would have to see again."""
        slots, layout = self._slots, self._slots.layout
        space = layout.context if layout.is_divided else min(layout.context, layout.capacity - slots.reserved)
        is_rejected = not allowance.cells and not layout.is_divided
        return not is_rejected and saved.conversation.tokens <= space and shared_tokens >= layout.draft_tokens + MIN_SAVED_TOKENS

    def _should_leave_first_slot(self, prompt: Conversation, choice: SlotChoice) -> bool:
        """Return whether a conversation that began short should move to a higher slot before a long prefill."""
        slots = self._slots
        if slots.unpinned or slots.layout.draft_tokens:
            return False
        if choice.number != 0 or choice.restores or not is_long_prefill(prompt.text, choice.shared_tokens):
            return False
        has_other = any(number and content.cells < MIN_SAVED_TOKENS for number, content in slots.idle().items())
        return has_other and self.shares_cache and slots.would_save(slots.free[0], choice.shared_tokens)

    def _should_erase_idle(self, prompt: Conversation, choice: SlotChoice, request: SegmentedResponse | int) -> bool:
        """Return whether the idle conversations would slow a request down by more than it takes to save and restore them."""
        slots = self._slots
        is_placed_anew = choice.restores or choice.shared_tokens < MIN_SAVED_TOKENS  # or its own cells may lie above them
        if not isinstance(request, SegmentedResponse) or not self.shares_cache or slots.reserved or not is_placed_anew:
            return False
        if slots.state(choice.number).idle < max(MIN_SLOWING_TOKENS, 2 * len(prompt.text) // TOKEN_BYTES):
            return False
        limit = request.tokens_left
        is_likely = limit > 0 and (limit <= LIKELY_LIMIT_TOKENS or request.request.ignores_eos)
        expected_tokens = limit if is_likely else slots.usual_output_tokens
        if expected_tokens < (GPU_ERASE_TOKENS if slots.layout.is_on_gpu else CPU_ERASE_TOKENS):
            return False
        at_stake = [content for content in slots.free.values() if content.unsaved_tokens >= MIN_SLOWING_TOKENS]
        return all(slots.would_save(content, content.unsaved_tokens) for content in at_stake)
