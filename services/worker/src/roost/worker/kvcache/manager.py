"""Own the slots and cells of one llama.cpp server's KV cache. Events go in, and effects come out. No IO.

llama.cpp drops idle slots when its cache is full, and then fails every running request. So each request keeps a margin ahead of it:

    |  A: prompt, output  | margin |  B: prompt, output  | margin |  idle  |  idle  |     free     |
                                                          <----- B's promise ----->

A promise is for output that could not be continued after a pause, such as a tool call. It takes no cell before it is used, but all
promises together fit the cache. After each event:

1. If the requests and idle slots exceed the cache, idle slots are saved and erased.
2. If the requests alone exceed it, plain text pauses, lowest rank first.
3. A request that was admitted runs once its slot has been prepared and its cells are free.
"""

from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Final

from roost.worker.conversations.matching import EMPTY, UNKNOWN, Conversation, SlotContent
from roost.worker.kvcache import placement as rules
from roost.worker.kvcache.admission import (
    LONG_TOKENS,
    Shortage,
    plan_call,
)
from roost.worker.kvcache.effects import (
    CacheEffect,
    CacheRequest,
    Grow,
    PauseCall,
    Restore,
    RunCall,
    Save,
    SavedFile,
    SavedFiles,
    Step,
    Wait,
)
from roost.worker.kvcache.layout import SlotLayout
from roost.worker.kvcache.pressure import evict_idle, is_prepared, pause_excess
from roost.worker.kvcache.sharing import allocation_for, shortage_beside_others
from roost.worker.kvcache.slots import (
    AllocationStage,
    CacheAllocation,
    CacheSlot,
    CallOutcome,
    Ending,
    SlotStatus,
    content_after,
    doubted,
    is_foreign,
    recounted,
)
from roost.worker.kvcache.table import SlotTable
from roost.worker.kvcache.tool_calls import shortage_for_tool_calls

# A margin covers the tokens that the server generates until the worker has seen them, and a pause has reached it.
MARGIN_S: Final = 1.0
MIN_MARGIN_TOKENS: Final = 128
MAX_MARGIN_SHARE: Final = 0.5  # of the cache, for the margins of all slots
# A renewed margin gets these extra tokens, so that not every token renews it.
STEP_TOKENS: Final = 32
OUTPUT_WEIGHT: Final = 0.3  # of a response, in the usual number of output tokens
MAX_CROWDED_OUT: Final = 64

Effects = list[CacheEffect]


class KvCacheManager:
    """Decides which requests run, wait and pause on one server, and which slots are saved, erased and restored.

    Each request that `arrive` admits must be released. Events for any other request are ignored.
    """

    def __init__(self, layout: SlotLayout, files: SavedFiles) -> None:
        self._layout = layout
        self._table = SlotTable(layout, files)
        self._margin_tokens = MIN_MARGIN_TOKENS
        self._usual_output_tokens = 0.0
        self._unpinned_count = 0
        self._crowded_out: deque[SavedFile] = deque(maxlen=MAX_CROWDED_OUT)  # evicted for others that returned from their files
        self._crowded_save_s = 0.0  # spent on saving those

    # --- events of a request ---

    def arrive(self, request: CacheRequest) -> Effects:
        """Admit a request, which later gets RunCall, or turn it away with Wait or Grow."""
        table = self._table
        allowance = plan_call(request.claim, self._layout)
        if isinstance(allowance, Shortage):
            return [Grow(request, allowance._replace(delays_restart=self.delays_restart()))]
        if not request.may_evict and (shortage := shortage_for_tool_calls(table, request)) is not None:
            return [Grow(request, shortage)]
        allocation = allocation_for(table, request, allowance, self._margin_tokens)
        placement = rules.choose(table, request.prompt) if request.is_pinned and table.free() else None
        if (shortage := shortage_beside_others(table, allocation)) is not None:
            if placement is not None and placement.file is not None:
                shortage = shortage._replace(max_restart_s=table.files.restart_limit_s(placement.shared_tokens))
            return [Wait(request, shortage)]
        if placement is None:
            table.allocations[request] = allocation
            self._save_idle(lambda _: True)
            return self._settle()

        crowded_tokens = rules.crowded_tokens(table, placement, allocation.cells)
        if crowded_tokens and placement.file in self._crowded_out and not request.may_evict:
            max_restart_s = max(table.files.restart_limit_s(placement.shared_tokens), self._crowded_save_s)
            return [Grow(request, Shortage(crowded_tokens, max_restart_s=max_restart_s))]
        rules.place(table, allocation, placement, self._usual_output_tokens)
        effects = self._settle()
        if crowded_tokens:
            self._crowded_out.extend(effect.file for effect in effects if isinstance(effect, Save))
        return effects

    def send(self, request: CacheRequest) -> Effects:
        """Record that a request has made its call. It can be paused from now on."""
        allocation = self._table.allocations.get(request)
        if allocation is None or allocation.stage is not AllocationStage.READY:
            return []
        allocation.stage = AllocationStage.SENT
        return self._settle()

    def progress(self, request: CacheRequest, prompt_tokens: int, output_tokens: int, tokens_per_s: float = 0.0) -> Effects:
        """Record the server's counts for a watched call: of its longest prompt, and of its longest choice so far."""
        allocation = self._table.allocations.get(request)
        if allocation is None or not allocation.allowance.is_watched:
            return []
        if tokens_per_s:
            most_tokens = MAX_MARGIN_SHARE * self._layout.capacity / self._layout.count
            self._margin_tokens = round(max(MIN_MARGIN_TOKENS, min(MARGIN_S * tokens_per_s, most_tokens)))
        claim = request.claim
        allocation.output_tokens = max(allocation.output_tokens, output_tokens)
        used_cells = claim.prompts * prompt_tokens + claim.sequences * allocation.output_tokens
        if allocation.has_begun:
            return self._settle() if self._use(allocation, used_cells) else []
        allocation.has_begun = True
        self._table.outdate(allocation.slot)
        allocation.cells = allocation.used_cells = 0  # they were those of an upper bound, or of a longer file
        if allocation.slot is not None and allocation.slot.content is not EMPTY:
            allocation.slot.content = allocation.slot.content._replace(cells=0)
        self._use(allocation, used_cells)
        return self._settle()

    def promise_tool_call(self, request: CacheRequest) -> bool:
        """Promise a tool call that has just begun its space, and return whether that was possible. If not, the call must be held back."""
        allocation = self._table.allocations.get(request)
        if allocation is None or allocation.stage is not AllocationStage.SENT:
            return False
        cells = allocation.used_cells + self.tool_call_tokens(request)
        if allocation.allowance.is_last:
            cells = min(cells, allocation.allowance.limit_cells)
        fits_alone = cells <= allocation.allowance.limit_cells
        if not fits_alone or not self._table.fits(self._table.firm_cells(without=allocation) + max(cells, allocation.cells)):
            allocation.holds_tool_call = True
            return False
        allocation.promised_cells = max(allocation.promised_cells, cells)
        allocation.is_continuable = False
        return True

    def give_way(self, request: CacheRequest) -> Effects:
        """Pause a request for a restart or for a request that waits, if it can be continued."""
        allocation = self._table.allocations.get(request)
        if allocation is None or allocation.stage is not AllocationStage.SENT or not allocation.is_continuable:
            return []
        allocation.stage = AllocationStage.PAUSING
        return [PauseCall(request)]

    def overwrite(self, request: CacheRequest, conversation: Conversation | None) -> None:
        """Record that a request has itself put a conversation into its slot, or None if it has failed to."""
        allocation = self._table.allocations.get(request)
        if allocation is not None and allocation.slot is not None:
            content = SlotContent(conversation, cells=allocation.slot.cells, use=request.use)
            self._table.set_content(allocation.slot, content)

    def save_prefix(self, request: CacheRequest, prefix: Conversation) -> Effects:
        """Save the shared prefix that a request has computed in its slot."""
        table = self._table
        allocation = table.allocations.get(request)
        if allocation is None or allocation.slot is None:
            return []
        file = table.files.begin_save(SlotContent(prefix, use=request.use), prefix.tokens)
        if file is not None:
            table.add_step(allocation.slot, Save(allocation.slot.number, file))
        return self._settle()

    def release(self, request: CacheRequest, outcome: CallOutcome) -> Effects:
        """Free a request's slot. What it holds stays for the conversation's next turn."""
        table = self._table
        allocation = table.allocations.pop(request, None)
        if allocation is None:
            return []
        if outcome.ending is Ending.COMPLETE and outcome.output_tokens >= 0:
            self._usual_output_tokens += OUTPUT_WEIGHT * (outcome.output_tokens - self._usual_output_tokens)
        slot = allocation.slot
        table.outdate(slot)
        if slot is None:
            self._release_unpinned(allocation)
            return self._settle()
        table.set_content(slot, content_after(request, slot.content, slot.kept_cells, outcome))
        slot.user = None
        table.slots[slot.number] = table.slots.pop(slot.number)
        if outcome.ending is Ending.DAMAGED:
            table.evict(slot)
        return self._settle()

    # --- events of the server ---

    def end_step(self, step: Step, *, is_ok: bool, seconds: float = 0.0) -> Effects:
        """Record that a save, erase or restore has ended after `seconds`."""
        table = self._table
        slot = table.slots[step.slot]
        slot.steps.popleft()
        if slot.steps:
            table.effects.append(slot.steps[0])
        if isinstance(step, Save):
            self._end_save(slot, step.file, seconds, is_ok=is_ok)
        elif isinstance(step, Restore):
            self._end_restore(slot, step, is_ok=is_ok)
        elif not slot.is_erasing:
            slot.erased_cells = 0
            table.set_content(slot, EMPTY if is_ok else UNKNOWN)  # the server then drops it when it needs the space
        return self._settle()

    def listed(self, statuses: Mapping[int, SlotStatus], epoch: int) -> Effects:
        """Take the server's list of its slots. `epoch` is the value of `listing_epoch` from before the call."""
        table = self._table
        is_server_busy = any(status.is_busy for status in statuses.values())
        for slot in [each for each in table.slots.values() if each.epoch <= epoch]:
            status = statuses.get(slot.number)
            is_busy = status is not None and status.is_busy
            slot.is_busy = is_busy and slot.user is None and bool(table.unpinned())
            if slot.user is None and slot.content.is_cut:
                slot.content = recounted(slot.content, status, is_server_busy=is_server_busy)
            elif slot.user is not None and slot.user.has_begun and status is not None and is_busy:
                self._use(slot.user, status.tokens)
        return self._settle()

    def save_idle(self, wanted: Callable[[Conversation], bool]) -> Effects:
        """Save the `wanted` conversations in free slots, where that pays. The most recently used go first."""
        self._save_idle(wanted)
        return self._settle()

    # --- queries ---

    def needs_listing(self) -> bool:
        """Return whether the server knows something about the free slots that the next choice depends on."""
        return any(slot.content.is_cut for slot in self._table.free()) or self.has_unpinned()

    def listing_epoch(self) -> int:
        """Return a number that grows whenever a request begins or ends, which outdates a list of the slots."""
        return self._table.epoch

    def has_unpinned(self) -> bool:
        return bool(self._table.unpinned())

    def unpinned_count(self) -> int:
        """Return how many unpinned requests have run so far. Each may have overwritten a slot between another request's calls."""
        return self._unpinned_count

    def free_contents(self) -> list[SlotContent]:
        """Return what the free slots probably hold, least recently used first."""
        return [slot.content for slot in self._table.free()]

    def found(self, request: CacheRequest) -> SlotContent:
        """Return what a request's slot held when its call began, or holds now if that has not been made."""
        allocation = self._table.allocations.get(request)
        return UNKNOWN if allocation is None or allocation.slot is None else allocation.slot.content

    def may_reuse(self, request: CacheRequest) -> bool:
        """Return whether every slot that the request's call may run in is free of other owners' tokens."""
        table, owner = self._table, request.prompt.owner
        allocation = table.allocations.get(request)
        if allocation is None or allocation.slot is not None:
            return not is_foreign(self.found(request), owner)
        has_other_owner = any(other.prompt.owner != owner for other in table.allocations)
        return not has_other_owner and not any(is_foreign(slot.content, owner) or slot.is_erasing for slot in table.slots.values())

    def is_saving(self, number: int | None = None) -> bool:
        """Return whether a slot, or any slot, has a save that has not ended."""
        return self._table.is_saving(number)

    def files_to_restore(self) -> list[SavedFile]:
        return [each.to_restore for each in self._table.allocations.values() if each.to_restore is not None]

    def delays_restart(self, without: CacheRequest | None = None) -> bool:
        """Return whether a restart would have to wait for the end of a request."""
        return self._table.delays_restart(without)

    def fill(self) -> float:
        """Return the share of the cache that admitted requests take, with their margins."""
        return min(1.0, self._table.active_cells() / self._layout.capacity)

    def unused_cells(self, without: SlotContent | None = None) -> int:
        """Return the cells that a request can have without evicting anything but `without`."""
        if self._layout.is_divided:
            return self._layout.context
        return self._layout.capacity - self._table.kept_cells() + (0 if without is None else without.cells)

    def tool_call_tokens(self, request: CacheRequest) -> int:
        """Return the space that a tool call needs from now on: enough for nearly any, or the rest of the response's limit."""
        allocation = self._table.allocations[request]
        tokens = min(LONG_TOKENS, self._layout.context_limit - allocation.used_cells)
        if request.claim.max_tokens:
            tokens = min(tokens, request.claim.max_tokens - allocation.output_tokens)
        return tokens

    def cells_to_promise(self, request: CacheRequest) -> int:
        """Return the size of a cache in which a request's tool call could be promised its space now."""
        allocation = self._table.allocations[request]
        return self._table.firm_cells(without=allocation) + allocation.used_cells + self.tool_call_tokens(request)

    # --- after each event ---

    def _settle(self) -> Effects:
        table = self._table
        if not self._layout.is_divided:
            evict_idle(table)
            pause_excess(table)
        for allocation in list(table.allocations.values()):
            if allocation.stage is AllocationStage.WAITING and is_prepared(table, allocation):
                self._start(allocation)
        effects, table.effects = table.effects, []
        return effects

    def _start(self, allocation: CacheAllocation) -> None:
        table, request, slot = self._table, allocation.request, allocation.slot
        if slot is not None and allocation.to_restore is not None:
            is_clean = slot.content is EMPTY
            slot.content = UNKNOWN._replace(cells=slot.cells)
            table.add_step(slot, Restore(slot.number, allocation.to_restore, request, allocation.shared_tokens, is_clean))
            return
        allocation.stage = AllocationStage.READY
        if slot is None:
            self._unpinned_count += 1
            table.outdate(None)
            for each in table.slots.values():
                each.content = doubted(each.content, request.prompt.owner)
        number = None if slot is None else slot.number
        table.effects.append(RunCall(request, allocation.allowance, number, allocation.restored, allocation.shared_tokens))

    # --- details ---

    def _use(self, allocation: CacheAllocation, used_cells: int) -> bool:
        """Record that a watched call has at least this many cells, and return whether its margin has been renewed."""
        allocation.used_cells = max(allocation.used_cells, used_cells)
        sequences, limit_cells = allocation.request.claim.sequences, allocation.allowance.limit_cells
        if allocation.cells >= min(limit_cells, allocation.used_cells + sequences * self._margin_tokens):
            return False
        allocation.cells = min(limit_cells, allocation.used_cells + sequences * (self._margin_tokens + STEP_TOKENS))
        return True

    def _save_idle(self, wanted: Callable[[Conversation], bool]) -> None:
        for slot in reversed(self._table.free()):
            if slot.content.conversation is not None and wanted(slot.content.conversation):
                self._table.save(slot)

    def _release_unpinned(self, allocation: CacheAllocation) -> None:
        """Record that a request may have left its longest sequence in any slot."""
        table, claim = self._table, allocation.request.claim
        if allocation.stage is AllocationStage.WAITING:
            return
        cells = claim.prompt_tokens + claim.output_in(allocation.cells) if claim.sequences else allocation.cells
        cells = max(0, min(cells, self._layout.context))
        for slot in table.slots.values():
            slot.is_busy = slot.is_busy and bool(table.unpinned())
            if slot.user is None:
                content = doubted(slot.content, allocation.request.prompt.owner)
                slot.content = content._replace(cells=max(content.cells, cells))

    def _end_save(self, slot: CacheSlot, file: SavedFile, seconds: float, *, is_ok: bool) -> None:
        if file in self._crowded_out:
            self._crowded_save_s += seconds
        held = slot.content.conversation
        if is_ok and held is not None and replace(held, tokens=file.conversation.tokens) == file.conversation:
            slot.content = slot.content._replace(is_saved=True)

    def _end_restore(self, slot: CacheSlot, step: Restore, *, is_ok: bool) -> None:
        if slot.user is not None and slot.user.request is step.request:
            slot.user.to_restore = None
            slot.user.restored = step.file if is_ok else None
        if slot.is_erasing:
            return
        if is_ok:
            conversation = step.file.conversation
            self._table.set_content(slot, SlotContent(conversation, is_saved=True, cells=conversation.tokens, use=step.request.use))
        else:
            self._table.evict(slot)
