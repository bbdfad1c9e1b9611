"""Save one server's slots to the worker's store where that pays, and restore them. No failure to save or restore reaches a request."""

import asyncio
import time
from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from roost.cluster.prefix import MIN_COPY_S, MIN_SAVED_TOKENS
from roost.infra.telemetry.logs import get_logger
from roost.worker.conversations.files import wait_closed
from roost.worker.conversations.matching import Conversation, Owner, SlotContent
from roost.worker.conversations.misses import NOT_RESTORED
from roost.worker.conversations.returns import ConversationUse
from roost.worker.conversations.saved import SavedConversation
from roost.worker.conversations.store import UNMEASURED_TOKEN_S, ConversationStore, copy_limit_s
from roost.worker.engines.slots.calls import SlotCalls
from roost.worker.kvcache.effects import Restore
from roost.worker.kvcache.layout import SlotLayout
from roost.worker.timeouts import scaled_timeout

SAVE_MULTIPLE: Final = 3.0  # recomputing must take this many times as long as saving; the restore takes about as long again
EXPECTED_EVICTIONS: Final = 20  # still to come, once conversations evict each other; about the turns of one agent task

log = get_logger()


class SlotSaver:
    """The `SavedFiles` of one server. `token_s` is its prefill time per token; 0.0 until measured."""

    def __init__(self, model: str, store: ConversationStore, calls: SlotCalls, layout: SlotLayout) -> None:
        self.token_s = 0.0
        self._model = model
        self._store = store
        self._calls = calls
        self._layout = layout
        self._one_save = asyncio.Lock()  # the server saves one slot at a time anyway; this keeps their order, and times each alone

    def saves(self, owner: Owner) -> bool:
        return self._store.saves(owner)

    def best(self, owner: Owner, text: bytes) -> tuple[SavedConversation | None, int]:
        return self._store.best(owner, text)

    def would_save(self, content: SlotContent, lost_tokens: int) -> bool:
        """Return whether recomputing `lost_tokens` of a slot would take several times as long as saving it, and the store takes it."""
        conversation = content.conversation
        if conversation is None or not self._pays(conversation, content, lost_tokens):
            return False
        return self._store.has_space(conversation, self._layout.state_bytes(conversation.tokens), _use_of(content))

    def begin_save(self, content: SlotContent, lost_tokens: int) -> SavedConversation | None:
        """Reserve a file for a slot if `would_save`. Follow with `save`."""
        conversation, store = content.conversation, self._store
        if conversation is None or not conversation.text or lost_tokens < MIN_SAVED_TOKENS:  # no request could find one without a text
            return None
        if not self._pays(conversation, content, min(lost_tokens, conversation.tokens - store.prefix_tokens(conversation))):
            return None
        saved = store.begin(conversation, self.token_s, self._layout.state_bytes(conversation.tokens), _use_of(content))
        if saved is not None:
            store.returns.record_save(saved.use, time.monotonic())
        return saved

    def _pays(self, conversation: Conversation, content: SlotContent, lost_tokens: int) -> bool:
        if min(lost_tokens, content.unsaved_tokens) < MIN_SAVED_TOKENS or not self.saves(conversation.owner):
            return False
        if not self._store.returns.is_expected_back(_use_of(content), time.monotonic()):
            return False
        return not self.token_s or lost_tokens * self.token_s >= SAVE_MULTIPLE * self._save_s(conversation.tokens)

    def prefill_s(self, tokens: int) -> float:
        return tokens * (self.token_s or UNMEASURED_TOKEN_S)

    def restart_limit_s(self, tokens: int) -> float:
        """Return how long a restart may take that ends the evictions of conversations with this many tokens."""
        saved_s = EXPECTED_EVICTIONS * 2 * self._save_s(tokens)  # a restore takes about as long as a save
        return min(max(MIN_COPY_S, saved_s), copy_limit_s(tokens, self.token_s))

    def _save_s(self, tokens: int) -> float:
        return self._store.disk_speed.save_s(self._layout.state_bytes(tokens), time.monotonic())

    async def save(self, number: int, saved: SavedConversation) -> float | None:
        """Write a slot to the file that `begin_save` has reserved. Return the seconds that this took, or None on failure."""
        store = self._store
        async with self._one_save:
            await wait_closed()
            if saved.written.is_set():  # it has been dropped for a more recent one
                return None
            began_at = time.monotonic()
            file = await self._calls.save(number, saved.path)
        now = time.monotonic()
        store.on_event("save_failed" if file is None else "saved")
        if file is None:
            return None
        if file.tokens > saved.conversation.tokens:  # a cancelled request has gone on meanwhile
            saved.conversation = replace(saved.conversation, tokens=file.tokens)
        store.finish(saved, file.descriptor)
        store.disk_speed.record(saved.size_bytes, file.seconds or now - began_at, now)
        return now - began_at

    async def restore(self, step: Restore, saved: SavedConversation, adapter_fields: Mapping[str, object] | None) -> bool:
        """Restore a saved conversation. Return False if that fails, or would take longer than its prefill."""
        store, calls = self._store, self._calls
        self.token_s = self.token_s or saved.token_s  # a server that only restores never measures a prefill
        is_intact = False
        try:
            async with scaled_timeout(copy_limit_s(step.shared_tokens, self.token_s)):
                is_intact = await store.is_intact(saved)
        except TimeoutError:
            log.info("conversation_not_restored", model=self._model, why="reading it is slower than its prefill")
        is_restored = is_intact and await self.prepare_restore(step.slot, adapter_fields, is_clean=step.is_clean)
        is_restored = is_restored and saved.file >= 0 and await calls.restore_open_file(step.slot, saved.file)
        if is_restored:
            store.returns.record_restore(saved.use)
        elif is_intact:
            store.drop(saved, NOT_RESTORED)
        store.on_event("restored" if is_restored else "restore_failed")
        return is_restored

    async def prepare_restore(self, number: int, adapter_fields: Mapping[str, object] | None, *, is_clean: bool) -> bool:
        """Make a slot ready to read a file, and return whether that succeeded."""
        return (is_clean and adapter_fields is None) or await self._calls.reset(number, adapter_fields or {})


def _use_of(content: SlotContent) -> ConversationUse:
    """Return the use by which to judge a slot's content. A caller's shared prefixes are judged apart from its conversations."""
    if content.conversation is None or not content.conversation.is_prefix:
        return content.use
    return ConversationUse((content.use.kind, "prefix"), content.use.is_background)
