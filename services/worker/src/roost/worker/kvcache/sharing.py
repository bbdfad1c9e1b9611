"""Decide whether a request fits beside those that a KV cache has admitted, and which cache would hold them all."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from roost.cluster.prefix import MIN_SAVED_TOKENS
from roost.worker.conversations.matching import SlotContent
from roost.worker.kvcache.admission import (
    LONG_TOKENS,
    MIN_TOKENS,
    SHORT_TOKENS,
    USUAL_TOKENS,
    Allowance,
    CacheClaim,
    Recovery,
    Shortage,
    plan_call,
)
from roost.worker.kvcache.effects import CacheRequest
from roost.worker.kvcache.slots import CacheAllocation
from roost.worker.kvcache.table import SlotTable

NEXT_TURNS: Final = 1.25  # by which the agents' conversations are expected to grow


def shortage_for_tool_calls(table: SlotTable, claim: CacheClaim) -> Shortage | None:
    """Return the cache in which all foreground requests that offer tools could call one at once, if this one is smaller.

    Return None while a request runs that cannot pause. A restart would wait for it, which may take minutes.
    """
    if not (claim.offers_tools and claim.may_grow) or table.delays_restart():
        return None
    running = [each for each in table.active() if not each.request.use.is_background]
    claims = [claim, *(each.request.claim for each in running if each.request.claim.offers_tools)]
    limit = table.layout.context_limit
    cells = sum(min(limit, each.cells_for(min(each.max_tokens or LONG_TOKENS, LONG_TOKENS))) for each in claims)
    if len(claims) == 1 or table.fits(cells):
        return None
    agents = min(table.layout.count, 2 * len(claims))  # those that start during these calls could not restart the server
    wanted_cells = round(NEXT_TURNS * cells * max(1.0, agents / len(claims)))
    contents = [*map(_content_of, running), *(slot.content for slot in table.free())]
    lost_s = sum(_lost_prefill_s(table, content) for content in contents)
    return Shortage(cells, wanted_tokens=wanted_cells, is_for_tool_calls=True, lost_s=lost_s)


def _content_of(allocation: CacheAllocation) -> SlotContent:
    """Return what a running request's slot would hold at a restart."""
    request = allocation.request
    return SlotContent(replace(request.prompt, tokens=allocation.used_cells), use=request.use._replace(is_paused=True))


def _lost_prefill_s(table: SlotTable, content: SlotContent) -> float:
    """Return how long it would take to compute again what a conversation loses in a restart."""
    tokens = content.unsaved_tokens
    if tokens < MIN_SAVED_TOKENS or content.use.is_background or table.files.would_save(content, tokens):
        return 0.0
    return table.files.prefill_s(tokens)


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
    long_running = [each for each in table.active() if not 0 < each.request.claim.max_tokens <= SHORT_TOKENS]
    return Shortage(own_cells, all_cells, delays_restart=any(not each.is_continuable for each in long_running))
