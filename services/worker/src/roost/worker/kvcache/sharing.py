"""Decide whether a request fits beside those that a KV cache has admitted, and which cache would hold them all."""

from roost.worker.kvcache.admission import MIN_TOKENS, USUAL_TOKENS, Allowance, Recovery, Shortage, plan_call
from roost.worker.kvcache.effects import CacheRequest
from roost.worker.kvcache.slots import CacheAllocation
from roost.worker.kvcache.table import SlotTable


def allocation_for(table: SlotTable, request: CacheRequest, allowance: Allowance, margin_tokens: int) -> CacheAllocation:
    """Return the part of the cache that a request would start with."""
    claim = request.claim
    if not table.fits(table.firm_cells() + allowance.promised_cells):  # as text that can pause, it may use what is promised
        watched = plan_call(claim, table.layout, may_reserve=False)
        allowance = allowance if isinstance(watched, Shortage) else watched
    cells = allowance.limit_cells
    if allowance.is_watched:
        cells = min(cells, claim.cells_for(claim.least_tokens + margin_tokens))
    is_continuable = allowance.is_watched and claim.recovery is Recovery.CONTINUE and not allowance.promised_cells
    return CacheAllocation(request, allowance, None, cells, claim.cells_for(0), allowance.promised_cells, is_continuable)


def shortage_beside_others(table: SlotTable, allocation: CacheAllocation) -> Shortage | None:
    """Return what a request lacks while the admitted ones run, or None if it fits beside them."""
    active_cells = table.active_cells()
    all_cells = max(active_cells + allocation.cells, table.firm_cells() + allocation.firm_cells)
    if table.fits(all_cells):
        return None
    own_cells = allocation.cells
    if not allocation.request.claim.sequences:
        # Embeddings end long before a promise is used up, so some distance from the running requests is enough.
        if table.fits(active_cells + own_cells + USUAL_TOKENS * len(table.allocations)):
            return None
        own_cells = min(own_cells, MIN_TOKENS)  # their cells are only an upper bound
        all_cells = active_cells + own_cells
    # Short responses may delay a restart here, since requests wait for the cache anyway.
    long_running = [each for each in table.active() if not each.request.claim.is_short]
    return Shortage(own_cells, all_cells, delays_restart=any(not each.is_continuable for each in long_running))
