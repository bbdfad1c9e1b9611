"""Free the cells of a KV cache that is too full: first those of idle slots, and then those of running calls."""

from roost.cluster.prefix import MIN_SAVED_TOKENS
from roost.worker.kvcache.admission import Recovery
from roost.worker.kvcache.effects import PauseCall
from roost.worker.kvcache.slots import AllocationStage, CacheAllocation
from roost.worker.kvcache.table import SlotTable


def evict_idle(table: SlotTable) -> None:
    """Evict idle slots until the rest fits. Background work goes first, and then those with little to lose."""
    if table.fits(table.kept_cells()):
        return
    slots = [slot for slot in table.idle() if slot.content.cells]
    slots.sort(key=lambda slot: (not slot.content.use.is_background, slot.content.unsaved_tokens >= MIN_SAVED_TOKENS))
    for slot in slots:
        table.evict(slot)
        if table.fits(table.kept_cells()):
            return


def pause_excess(table: SlotTable) -> None:
    """Pause calls until the rest fits."""
    while not table.fits(table.active_cells()):
        sent = [each for each in table.active() if each.stage is AllocationStage.SENT and each.allowance.is_watched]
        pausable = [each for each in sent if each.is_continuable or each.cells > each.promised_cells]
        if not pausable:
            return
        victim = min(pausable, key=_cost_of_pause)
        victim.stage = AllocationStage.PAUSING
        table.effects.append(PauseCall(victim.request))


def is_prepared(table: SlotTable, allocation: CacheAllocation) -> bool:
    """Return whether an admitted request has its slot and cells, or nothing under way would free more."""
    has_pending_io = table.is_saving() if allocation.slot is None else bool(allocation.slot.steps)
    if has_pending_io:
        return False
    if table.fits(table.taken_cells()):
        return True
    is_freeing = any(slot.is_erasing and not slot.is_busy for slot in table.slots.values())
    return not is_freeing and all(each.stage is not AllocationStage.PAUSING for each in table.allocations.values())


def _cost_of_pause(allocation: CacheAllocation) -> tuple[int, tuple[int, int]]:
    """Order plain text before held tool calls, and those before what has outgrown its promise. A stream of that kind may break."""
    if allocation.is_continuable:
        loss = 1 if allocation.holds_tool_call else 0
    else:
        loss = 2 if allocation.request.claim.recovery is Recovery.RERUN else 3
    return loss, allocation.request.rank
