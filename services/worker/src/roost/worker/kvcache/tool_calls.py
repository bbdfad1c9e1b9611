"""Find out that overlapping agents need a larger KV cache for their tool calls, and which requests a restart would have to wait for.

A call that streams cannot pause, and one that is held would be lost. So the server restarts only between calls.
"""

from dataclasses import replace
from typing import Final

from roost.cluster.prefix import MIN_SAVED_TOKENS
from roost.worker.conversations.matching import SlotContent
from roost.worker.kvcache.admission import LONG_TOKENS, CacheClaim, Shortage
from roost.worker.kvcache.effects import CacheRequest
from roost.worker.kvcache.slots import CacheAllocation
from roost.worker.kvcache.table import SlotTable

NEXT_TURNS: Final = 1.25  # by which the agents' conversations are expected to grow


def shortage_for_tool_calls(table: SlotTable, request: CacheRequest) -> Shortage | None:
    """Return the cache in which all foreground requests that offer tools could call one at once, if this one is smaller.

    Return None while a request runs that cannot pause and is neither an agent's nor short. It may take minutes.
    """
    if not (request.claim.offers_tools and request.claim.may_grow):
        return None
    running = [each for each in table.active() if not each.request.use.is_background]  # a restart stops background work
    claims = [request.claim, *(each for each in map(_counted_claim, running) if each.offers_tools)]
    limit = table.layout.context_limit
    cells = sum(min(limit, each.cells_for(min(each.max_tokens or LONG_TOKENS, LONG_TOKENS))) for each in claims)
    if (len(claims) == 1 or table.fits(cells)) and table.fits(request.queued_tokens):
        return None
    delaying = [each.request for each in running if each.holds_tool_call or not each.is_continuable]
    if not all(each.claim.offers_tools or each.claim.is_short for each in delaying):
        return None
    if request.queued_tokens:  # an agent has waited already, and short requests may never stop coming
        delaying = [each for each in delaying if each.claim.offers_tools]
    agents = min(table.layout.count, 2 * len(claims))  # so that those that come later need no further restart
    wanted_cells = round(NEXT_TURNS * cells * max(1.0, agents / len(claims)))
    contents = [*map(_content_of, running), *(slot.content for slot in table.free())]
    lost_s = sum(_lost_prefill_s(table, content) for content in contents)
    delayed_by = frozenset(each.number for each in delaying)
    return Shortage(cells, wanted_tokens=wanted_cells, is_for_tool_calls=True, lost_s=lost_s, delayed_by=delayed_by)


def _lost_prefill_s(table: SlotTable, content: SlotContent) -> float:
    """Return how long it would take to compute again what a conversation loses in a restart."""
    tokens = content.unsaved_tokens
    if tokens < MIN_SAVED_TOKENS or content.use.is_background or table.files.would_save(content, tokens):
        return 0.0
    return table.files.prefill_s(tokens)


def _counted_claim(allocation: CacheAllocation) -> CacheClaim:
    """Return a running request's claim, with the server's count of its prompt in place of an upper bound."""
    claim = allocation.request.claim
    if claim.is_counted or not allocation.has_begun:
        return claim
    return claim._replace(prompt_tokens=min(claim.prompt_tokens, allocation.used_cells))


def _content_of(allocation: CacheAllocation) -> SlotContent:
    """Return what a running request's slot would hold at a restart."""
    request = allocation.request
    return SlotContent(replace(request.prompt, tokens=allocation.used_cells), use=request.use._replace(is_paused=True))
