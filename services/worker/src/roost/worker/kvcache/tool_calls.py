"""Find out that overlapping agents need a larger KV cache for their tool calls, and whether the server can restart for it.

A call that streams cannot pause, and one that is held would be lost. So the server restarts only between calls. An agent that arrives
during a call may wait a while for that moment. It keeps no other request out meanwhile, and nobody waits twice for the same call.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from roost.cluster.prefix import MIN_SAVED_TOKENS
from roost.worker.conversations.matching import SlotContent
from roost.worker.kvcache.admission import LONG_TOKENS, CacheClaim, Shortage
from roost.worker.kvcache.effects import CacheRequest
from roost.worker.kvcache.slots import CacheAllocation
from roost.worker.kvcache.table import SlotTable

NEXT_TURNS: Final = 1.25  # by which the agents' conversations are expected to grow


class ToolCallSpace:
    """The agents of one server: those in `table`, and those that wait for the end of their calls."""

    def __init__(self, table: SlotTable) -> None:
        self._table = table
        self._waiting: set[CacheRequest] = set()

    def shortage(self, request: CacheRequest) -> Shortage | None:
        """Return the cache in which all agents could call a tool at once, if this one is smaller and a restart is in sight."""
        table = self._table
        if not (request.claim.offers_tools and request.claim.may_grow):
            return None
        others = [*map(_counted_claim, self._foreground()), *(each.claim for each in self._waiting)]
        claims = [request.claim, *(each for each in others if each.offers_tools)]
        limit = table.layout.context_limit
        cells = sum(min(limit, each.cells_for(min(each.max_tokens or LONG_TOKENS, LONG_TOKENS))) for each in claims)
        if len(claims) == 1 or table.fits(cells):
            return None
        if self._delaying() and not self.is_worth_waiting(request):
            return None
        agents = min(table.layout.count, 2 * len(claims))  # so that those that come later need no further restart
        wanted_cells = round(NEXT_TURNS * cells * max(1.0, agents / len(claims)))
        return self._as_of_now(Shortage(cells, wanted_tokens=wanted_cells, is_for_tool_calls=True))

    def begin_wait(self, request: CacheRequest) -> None:
        """Record that an agent waits. It counts as present, or those that come after it would find space and begin further calls."""
        self._waiting.add(request)

    def is_worth_waiting(self, request: CacheRequest) -> bool:
        """Return whether tool calls delay a restart, and nothing else. None may be less urgent than `request`, or have outlasted a wait."""
        delaying = self._delaying()
        are_calls = all(each.request.claim.offers_tools and not each.has_outlasted_wait for each in delaying)
        return bool(delaying) and are_calls and all(each.request.priority >= request.priority for each in delaying)

    def give_up(self) -> None:
        """Record that the present calls have outlasted a wait."""
        for each in self._delaying():
            each.has_outlasted_wait = True

    def end_wait(self, request: CacheRequest, shortage: Shortage) -> Shortage:
        """Record that an agent no longer waits. Return its shortage, with what a restart would cost now."""
        self._waiting.discard(request)
        return self._as_of_now(shortage)

    def _foreground(self) -> list[CacheAllocation]:
        """Return the running requests without background work, which a restart stops."""
        return [each for each in self._table.active() if not each.request.use.is_background]

    def _delaying(self) -> list[CacheAllocation]:
        long_running = [each for each in self._foreground() if not each.request.claim.is_short]
        return [each for each in long_running if each.holds_tool_call or not each.is_continuable]

    def _as_of_now(self, shortage: Shortage) -> Shortage:
        contents = [*map(_content_of, self._foreground()), *(slot.content for slot in self._table.free())]
        lost_s = sum(map(self._lost_prefill_s, contents))
        return shortage._replace(delays_restart=bool(self._delaying()), lost_s=lost_s)

    def _lost_prefill_s(self, content: SlotContent) -> float:
        """Return how long it would take to compute again what a conversation loses in a restart."""
        files, tokens = self._table.files, content.unsaved_tokens
        if tokens < MIN_SAVED_TOKENS or content.use.is_background or files.would_save(content, tokens):
            return 0.0
        return files.prefill_s(tokens)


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
