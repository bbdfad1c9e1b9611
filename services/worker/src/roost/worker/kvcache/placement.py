"""Choose a request's slot and the saved conversation to restore into it, and clear that slot."""

from typing import Final, NamedTuple

from roost.cluster.prefix import MIN_SAVED_TOKENS, TOKEN_BYTES
from roost.worker.conversations.matching import Conversation, choose_slot, is_long_prefill
from roost.worker.kvcache.effects import CacheRequest, SavedFile
from roost.worker.kvcache.slots import CacheAllocation, CacheSlot, is_foreign
from roost.worker.kvcache.table import SlotTable

# Attention also passes over the cells of idle slots. That and a save both take time in proportion to those cells, so erasing them pays
# from a certain number of output tokens.
CPU_ERASE_TOKENS: Final = 128
GPU_ERASE_TOKENS: Final = 2048
MIN_SLOWING_TOKENS: Final = 2048  # fewer idle cells make no difference


class SlotPlacement(NamedTuple):
    """A slot, the file to restore into it if any, and the tokens that the request then reuses."""

    slot: CacheSlot
    file: SavedFile | None
    shared_tokens: int

    @property
    def reuses_slot(self) -> bool:
        """Whether the request goes on from much of what the slot holds."""
        return self.file is None and self.shared_tokens >= MIN_SAVED_TOKENS


def choose(table: SlotTable, prompt: Conversation) -> SlotPlacement:
    """Choose among the free slots, of which there must be one."""
    file, saved_tokens = table.files.best(prompt.owner, prompt.text)
    prefix = None
    if file is not None and file.conversation.is_prefix_of(prompt.owner, prompt.text):
        prefix = file.conversation
    contents = {slot.number: slot.content for slot in table.idle() or table.free()}
    prefilling = min((slot.number for slot in table.slots.values() if _has_long_prefill(slot.user)), default=None)
    can_save = table.files.saves(prompt.owner)
    choice = choose_slot(contents, prompt.owner, prompt.text, saved_tokens, can_save=can_save, prefilling=prefilling, prefix=prefix)
    return SlotPlacement(table.slots[choice.number], file if choice.restores else None, choice.shared_tokens)


def place(table: SlotTable, allocation: CacheAllocation, placement: SlotPlacement, usual_output_tokens: float) -> None:
    """Give a request its slot, and begin the saves and erases that it needs or gains from."""
    request = allocation.request
    if should_leave_first_slot(table, request.prompt, placement):
        table.evict(placement.slot)
        placement = choose(table, request.prompt)
    erases_idle = should_erase_idle(table, request, placement, usual_output_tokens)
    is_rejected = request.claim.prompt_tokens >= table.layout.context
    if placement.file is not None and not is_rejected and can_restore(table, placement.file, placement.shared_tokens):
        allocation.to_restore = placement.file
        allocation.cells = max(allocation.cells, placement.file.conversation.tokens)
    allocation.slot = placement.slot
    allocation.shared_tokens = placement.shared_tokens
    placement.slot.user = allocation
    table.allocations[request] = allocation
    if erases_idle:
        for slot in [each for each in table.slots.values() if each.content.cells]:
            table.evict(slot)
    clear_slot(table, allocation, placement)


def _has_long_prefill(user: CacheAllocation | None) -> bool:
    return user is not None and is_long_prefill(user.request.prompt.text, user.shared_tokens)


def crowded_tokens(table: SlotTable, placement: SlotPlacement, cells: int) -> int:
    """Return the cache that would hold all conversations, if one that returns from its file would evict others. Otherwise 0."""
    if placement.file is None or placement.file.conversation.is_prefix or table.layout.is_divided:
        return 0
    idle_cells = table.idle_cells(placement.slot.number)
    tokens = table.active_cells() + idle_cells + cells
    return tokens if tokens > table.layout.capacity and idle_cells >= MIN_SLOWING_TOKENS else 0


def should_leave_first_slot(table: SlotTable, prompt: Conversation, placement: SlotPlacement) -> bool:
    """Return whether a conversation that began short should move to a higher slot before a long prefill."""
    if table.unpinned() or table.layout.draft_tokens or table.layout.is_divided:
        return False
    if placement.slot.number or placement.file is not None or not is_long_prefill(prompt.text, placement.shared_tokens):
        return False
    has_other = any(slot.number and slot.content.cells < MIN_SAVED_TOKENS for slot in table.idle())
    return has_other and table.files.would_save(placement.slot.content, placement.shared_tokens)


def should_erase_idle(table: SlotTable, request: CacheRequest, placement: SlotPlacement, usual_output_tokens: float) -> bool:
    """Return whether the idle conversations would slow a request down by more than it takes to save and restore them."""
    if table.layout.is_divided or table.allocations or placement.reuses_slot:  # its own cells may lie above them
        return False
    if request.use.is_background:
        return False
    if table.idle_cells(placement.slot.number) < max(MIN_SLOWING_TOKENS, 2 * len(request.prompt.text) // TOKEN_BYTES):
        return False
    expected_tokens = usual_output_tokens if request.expected_tokens is None else request.expected_tokens
    if expected_tokens < (GPU_ERASE_TOKENS if table.layout.is_on_gpu else CPU_ERASE_TOKENS):
        return False
    at_stake = [slot.content for slot in table.free() if slot.content.unsaved_tokens >= MIN_SLOWING_TOKENS]
    return all(table.files.would_save(content, content.unsaved_tokens) for content in at_stake)


def can_restore(table: SlotTable, file: SavedFile, shared_tokens: int) -> bool:
    """Return whether a saved conversation fits now, and saves more than a draft model would have to see again."""
    layout = table.layout
    space = layout.context
    if not layout.is_divided:
        space = min(space, layout.capacity - table.active_cells())
    return file.conversation.tokens <= space and shared_tokens >= layout.draft_tokens + MIN_SAVED_TOKENS


def clear_slot(table: SlotTable, allocation: CacheAllocation, placement: SlotPlacement) -> None:
    """Save what a request is about to overwrite. Erase the slot too if that frees much, or if it is another owner's."""
    slot, prompt = placement.slot, allocation.request.prompt
    table.save(slot, placement.shared_tokens if placement.file is None else 0)
    surplus_cells = slot.content.cells - allocation.cells
    frees_much = not (table.layout.is_divided or placement.reuses_slot) and allocation.cells > 0 and surplus_cells >= MIN_SAVED_TOKENS
    # Otherwise a retry could not tell its own tokens from the other owner's.
    hides_prefill = placement.file is None and is_long_prefill(prompt.text) and is_foreign(slot.content, prompt.owner)
    if (frees_much or hides_prefill) and not slot.is_busy:
        table.evict(slot)
