"""Decide how much of a shared KV cache a request gets for the next segment of its response. Sizes are in tokens. No IO.

llama.cpp fails every running request when its cache is full, and before that drops idle slots without notice. So a segment reserves its
prompt and the most that it may generate, and that number becomes its limit. The reservations never exceed the cache.

A segment takes half of what is free, which leaves space for the next caller and keeps the idle conversations. So a high `max_tokens` costs
nothing up front.
"""

from __future__ import annotations

import math
from typing import Final, NamedTuple

from roost.worker.engines.upstream.slots import Allowance, Shortage

MIN_TOKENS: Final = 256  # a shorter segment is not worth starting
USUAL_TOKENS: Final = 1024  # a segment of this length is worth erasing idle slots for, and a larger cache once the response is long
MAX_TOKENS: Final = 8192  # of a first segment, so that one request does not reserve a large cache
END_TOKENS: Final = 16  # left before the context's end, so that a response can still be ended if the cache cannot grow


class CacheState(NamedTuple):
    """A server's KV cache: its size, the most that one slot can hold, and what the other running requests and idle slots have."""

    capacity: int
    context: int
    reserved: int = 0
    idle: int = 0
    is_divided: bool = False  # each slot has a whole context to itself


class CacheClaim(NamedTuple):
    """What a request asks of the cache.

    - `prompt_tokens`: of its longest prompt. Unless `is_counted`, that is an upper bound.
    - `max_tokens`: the limit on the rest of its output, or 0.
    - `generated_tokens`: how far it has come. `lost_tokens` of those must be generated again.
    - `prompts`, `sequences`: how many prompts and how many choices in all it runs at a time.
    - `may_grow`: a larger cache could let it go further, and has not been refused.
    """

    prompt_tokens: int
    max_tokens: int = 0
    generated_tokens: int = 0
    lost_tokens: int = 0
    prompts: int = 1
    sequences: int = 1
    may_grow: bool = False
    is_counted: bool = True

    def cells_for(self, output_tokens: int) -> int:
        """Return the cache that the request takes with this many output tokens for each choice."""
        return self.prompts * self.prompt_tokens + self.sequences * output_tokens

    def output_in(self, cells: int) -> int:
        """Return the output tokens for each choice that `cells` hold."""
        return (cells - self.prompts * self.prompt_tokens) // self.sequences


def admit(claim: CacheClaim, cache: CacheState) -> Allowance | Shortage:
    """Return the request's allowance, or what it lacks. A request that has the cache to itself lacks nothing but a larger one."""
    wanted = claim.max_tokens or math.inf
    space = min(cache.context - claim.prompt_tokens, claim.output_in(cache.capacity))
    useful = max(USUAL_TOKENS if claim.generated_tokens else MIN_TOKENS, claim.lost_tokens + MIN_TOKENS) + END_TOKENS
    if space < min(wanted, useful) and (claim.may_grow or not claim.is_counted):
        return Shortage(claim.cells_for(int(min(wanted, useful))))
    if space <= 0:  # the server rejects such a prompt, and fails prompts that do not fit together
        is_rejected = claim.prompt_tokens >= cache.context
        return _within(Allowance(0 if is_rejected else cache.capacity), cache)

    can_end = wanted <= space or (claim.is_counted and not claim.may_grow)
    most = int(min(wanted, space)) if can_end else space - END_TOKENS
    tokens = most
    if not cache.is_divided:
        available = claim.output_in(cache.capacity - cache.reserved)
        least = min(most, max(MIN_TOKENS, 2 * claim.lost_tokens))
        if available < least:
            own = claim.cells_for(least)
            return Shortage(own, cache.reserved + own)
        free = claim.output_in(cache.capacity - cache.reserved - cache.idle)
        share = max(free // 2, min(USUAL_TOKENS, available // 2))
        tokens = max(least, min(share, max(MAX_TOKENS, claim.generated_tokens)))
        if most <= min(available, tokens + max(MIN_TOKENS, min(tokens // 2, free - tokens))):  # a short rest is not worth a pause
            tokens = most
    is_last = can_end and tokens == most
    return Allowance(claim.cells_for(tokens), 0 if tokens == wanted else tokens, is_last)


def admit_inputs(tokens: int, cache: CacheState) -> Allowance | Shortage:
    """Admit a request that generates nothing, such as one for embeddings. `tokens` is an upper bound on all its inputs."""
    return _within(Allowance(min(tokens, cache.capacity)), cache)


def _within(allowance: Allowance, cache: CacheState) -> Allowance | Shortage:
    if cache.is_divided or cache.reserved + allowance.cells <= cache.capacity:
        return allowance
    return Shortage(min(allowance.cells, MIN_TOKENS), cache.reserved + min(allowance.cells, MIN_TOKENS))
