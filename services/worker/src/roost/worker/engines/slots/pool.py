"""Bring a request to a llama.cpp server's KV cache: fetch its conversation, have it admitted, and prepare its slot."""

import time
from collections.abc import Mapping
from typing import Final

from roost.cluster.model_spec import MAX_CONTEXT_TOKENS
from roost.worker.conversations.matching import LONG_PREFILL_BYTES, MAX_TEXT_BYTES, Conversation, Owner
from roost.worker.conversations.returns import ConversationUse
from roost.worker.conversations.store import UNMEASURED_TOKEN_S, is_continued
from roost.worker.engines.slots.claims import claim_for_inputs, claim_for_response, must_take_turns
from roost.worker.engines.slots.counting import count_prompt
from roost.worker.engines.slots.leases import Slot
from roost.worker.engines.slots.prefix_sharing import share_prefix
from roost.worker.engines.slots.server_slots import ServerSlots
from roost.worker.engines.upstream.segments import SegmentedResponse
from roost.worker.engines.upstream.slots import RequestOrigin
from roost.worker.kvcache.admission import AFTER_RESTART, Recovery, Shortage
from roost.worker.kvcache.effects import CacheRequest, RunCall
from roost.worker.kvcache.slots import Ending

LIKELY_LIMIT_TOKENS: Final = 512  # a response is expected to reach a limit up to this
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

    async def take(self, text: bytes | None, origin: RequestOrigin, request: SegmentedResponse | int) -> Slot | Shortage:
        """Reserve the best slot for a prompt and a part of the cache, and bring the prompt's conversation into the slot."""
        slots = self._slots
        owner = Owner(slots.model, self._fingerprint, origin.owner)
        prompt = Conversation(owner, (text or b"")[:MAX_TEXT_BYTES], turn=origin.turn if text else None)
        if not isinstance(request, SegmentedResponse):
            return await self._admit(CacheRequest(prompt, claim_for_inputs(request), is_pinned=False), origin)
        if request.use is None:
            request.use = self._begin_turn(prompt, origin)
            await self._fetch(prompt, origin.cache_peer, request.use)
        if len(prompt.text) < LONG_PREFILL_BYTES or not self.saves or request.has_begun:
            return await self._take(prompt, origin, request, is_pinned=text is not None)
        sibling = await slots.siblings.enter(prompt, lambda: slots.cached_bytes(prompt), lambda: slots.token_s or UNMEASURED_TOKEN_S)
        taken = None
        try:
            taken = await self._take(prompt, origin, request, is_pinned=True)
        finally:
            if isinstance(taken, Slot):
                taken.on_release = lambda: slots.siblings.leave(sibling)
                slots.siblings.prepared(sibling)
            else:
                slots.siblings.leave(sibling)
        return taken

    def _begin_turn(self, prompt: Conversation, origin: RequestOrigin) -> ConversationUse:
        user = origin.user
        if not (prompt.text and self.saves):
            return ConversationUse(is_background=user.is_background)
        returns = self._slots.store.returns
        return returns.begin_turn(prompt.owner, prompt.text, user.caller, time.monotonic(), is_background=user.is_background)

    async def _fetch(self, prompt: Conversation, peer: str, use: ConversationUse) -> None:
        """Copy a prompt's conversation from the worker or the other replica that has more of it."""
        slots, owner, text = self._slots, prompt.owner, prompt.text
        replicas = [each for each in slots.store.servers if each is not slots and each.model == slots.model]
        if not (text and (peer or replicas) and self.saves):
            return
        live = [each.shared_tokens(owner, text) for each in slots.idle_conversations()]
        wanted = Conversation(owner, text, tokens=max(slots.store.best(owner, text)[1], *live, 0))
        if peer:
            await slots.store.fetch(peer, wanted, slots.token_s, self._token_bytes, ConversationUse(is_background=use.is_background))
            return
        for replica in replicas:
            if any(is_continued(each, wanted) for each in replica.idle_conversations()):
                await replica.save_idle(lambda held: is_continued(held, wanted))

    async def _take(self, prompt: Conversation, origin: RequestOrigin, response: SegmentedResponse, *, is_pinned: bool) -> Slot | Shortage:
        slots = self._slots
        claim = await claim_for_response(slots, response, prompt)
        is_continuable = claim.recovery is Recovery.CONTINUE and claim.can_stream and not claim.starts_tool_call
        if not is_continuable and origin.user.is_cache_growing():  # every other request would wait for its end
            return AFTER_RESTART
        if must_take_turns(slots, claim, response):  # llama.cpp runs a batch that names a slot one prompt at a time
            claim, is_pinned = claim._replace(prompts=1, sequences=1), True
        if claim.is_counted:
            prompt = Conversation(prompt.owner, prompt.text, claim.prompt_tokens, turn=prompt.turn)
        limit = response.tokens_left
        is_likely = limit > 0 and (limit <= LIKELY_LIMIT_TOKENS or response.request.ignores_eos)
        request = CacheRequest(prompt, claim, is_pinned, response.use or ConversationUse(), origin.user.rank)
        request.expected_tokens = limit if is_likely else None
        request.may_evict = response.may_evict
        request.queued_tokens = origin.user.queued_tokens()
        earlier = slots.conversations()
        taken = await self._admit(request, origin)
        if isinstance(taken, Shortage):
            return self._with_siblings(taken, prompt)
        try:
            await self._prepare(taken, prompt, response, earlier)
        except BaseException:
            taken.release(Ending.UNSENT)
            raise
        return taken

    async def _admit(self, request: CacheRequest, origin: RequestOrigin) -> Slot | Shortage:
        verdict = await self._slots.admit(request, self._adapter_fields)
        if not isinstance(verdict, RunCall):
            return verdict.shortage
        origin.user.record_admitted()
        return Slot(self._slots, verdict, origin.user, self._adapter_fields)

    async def _prepare(self, slot: Slot, prompt: Conversation, response: SegmentedResponse, earlier: list[Conversation]) -> None:
        slots = self._slots
        is_long = len(prompt.text) >= LONG_PREFILL_BYTES and slot.number is not None
        if is_long and not response.generated_tokens:
            slot.watch_for_miss(response)
        if slot.is_restored and slots.layout.draft_tokens:
            counted = await count_prompt(slots.calls, response.request.path, response.prompt_fields())
            await slot.rewind(() if counted is None else counted.ids[: slot.shared_tokens - slots.layout.draft_tokens])
        if is_long and self.saves:
            await share_prefix(slots, slot, prompt, response, earlier)

    def _with_siblings(self, shortage: Shortage, prompt: Conversation) -> Shortage:
        """Ask for a quick restart at once only if the long prompts that have arrived together cannot fit. They would evict each other."""
        if not (shortage.all_tokens and shortage.max_restart_s):
            return shortage
        tokens = shortage.own_tokens * self._slots.siblings.text_bytes // len(prompt.text)
        if tokens <= self._slots.layout.capacity:
            return shortage._replace(max_restart_s=0.0)
        return shortage._replace(all_tokens=max(tokens, shortage.all_tokens))
