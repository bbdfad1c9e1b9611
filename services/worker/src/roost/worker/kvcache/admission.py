"""Decide how far a call to llama.cpp may go, and how much of the KV cache it is promised. Sizes are in tokens, each of which takes a cell.

A high `max_tokens` costs nothing up front: the call runs to the end of the context, and its tokens are counted as they stream. Only a
response that could not be continued after a pause is promised its space in advance.
"""

import enum
import math
from typing import Final, NamedTuple

from roost.worker.kvcache.layout import SlotLayout

MIN_TOKENS: Final = 256  # a call with less space is not worth starting
SHORT_TOKENS: Final = 512  # a limit up to this is reserved at once, which is cheaper than counting
USUAL_TOKENS: Final = 1024  # a paused response waits for this much space, so that it does not pause again at once
LONG_TOKENS: Final = 8192  # 0.1% of 41,597 traced steps that end in a tool call have more
# Agents state a limit that they never reach. Promising it all would let only one of their streams run at a time.
MAX_PROMISED_TOKENS: Final = 2 * LONG_TOKENS


class Recovery(enum.Enum):
    """How a response goes on after a pause."""

    CONTINUE = enum.auto()  # from its text
    RERUN = enum.auto()  # from its start, of which the client has seen nothing
    NONE = enum.auto()  # a rerun would have to repeat what the client has seen, which llama.cpp does not promise


class CacheClaim(NamedTuple):
    """What a request asks of the cache for its next call.

    - `prompt_tokens`: of its longest prompt. Unless `is_counted`, that is an upper bound.
    - `max_tokens`: the limit on the rest of its output, or 0.
    - `generated_tokens`: how far it has come. `lost_tokens` of those must be generated again.
    - `prompts`, `sequences`: how many prompts and how many choices in all it runs at a time. Embeddings have no sequences.
    - `may_grow`: a larger cache has not been refused.
    - `can_stream`: the server can be asked for a stream, so that the tokens can be counted.
    - `reaches_limit`: it will generate all of `max_tokens`.
    - `offers_tools`: it is a stream that may come to a tool call.
    - `starts_tool_call`: it has paused for the space of the tool call that comes next.
    """

    prompt_tokens: int
    max_tokens: int = 0
    generated_tokens: int = 0
    lost_tokens: int = 0
    prompts: int = 1
    sequences: int = 1
    may_grow: bool = False
    is_counted: bool = True
    recovery: Recovery = Recovery.CONTINUE
    can_stream: bool = True
    reaches_limit: bool = False
    offers_tools: bool = False
    starts_tool_call: bool = False

    def cells_for(self, output_tokens: int) -> int:
        """Return the cache that the request takes with this many output tokens for each choice."""
        return self.prompts * self.prompt_tokens + self.sequences * output_tokens

    def output_in(self, cells: int) -> int:
        """Return the output tokens for each choice that `cells` hold."""
        return (cells - self.prompts * self.prompt_tokens) // self.sequences

    @property
    def is_short(self) -> bool:
        """Whether a restart may wait for its end."""
        return 0 < self.max_tokens <= SHORT_TOKENS

    @property
    def least_tokens(self) -> int:
        """The output for which there must be space before the call starts."""
        tokens = self.lost_tokens + (USUAL_TOKENS if self.generated_tokens else MIN_TOKENS)
        return min(tokens, self.max_tokens or tokens)


class Allowance(NamedTuple):
    """The terms of one call.

    - `limit_cells`: the most that it can take. It is not paused within `promised_cells`.
    - `max_tokens`: the limit to send instead of the request's own, or 0.
    - `context`: the length at which the server ends it anyway.
    - `is_last`: the response ends if the call reaches one of these limits.
    - `is_watched`: its tokens are counted, and it takes cells as it goes. Otherwise it reserves `limit_cells`, and is never paused.
    """

    limit_cells: int
    promised_cells: int
    max_tokens: int = 0
    context: int = 0
    is_last: bool = True
    is_watched: bool = False


class Shortage(NamedTuple):
    """The KV cache has too little space for a request, which needs `own_tokens`, and should have `wanted_tokens` if that is more.

    With the running requests it would need `all_tokens`. That is 0 if the cache is too small even for this request alone.

    With `max_restart_s`, conversations evict each other, and each eviction writes a whole one to disk. A larger cache is then worth a
    restart of that many seconds. If `all_tokens` is 0, the request could run now, and `own_tokens` would hold all conversations.

    `is_for_tool_calls`: the request could run now, and `own_tokens` would let several call a tool at once. A restart costs
    the other conversations `lost_s` of prefill, and must wait for the requests whose numbers are in `delayed_by`.

    `delays_restart`: a running request cannot pause, so a restart would have to wait for its end.
    """

    own_tokens: int
    all_tokens: int = 0
    max_restart_s: float = 0.0
    wanted_tokens: int = 0
    delays_restart: bool = False
    is_for_tool_calls: bool = False
    lost_s: float = 0.0
    delayed_by: frozenset[int] = frozenset()


AFTER_RESTART: Final = Shortage(0)
"""A request needs nothing but to wait for a restart that has been decided."""


def plan_call(claim: CacheClaim, layout: SlotLayout, *, may_reserve: bool = True) -> Allowance | Shortage:
    """Return the terms of a request's next call, or the larger cache that it should get first. Other requests play no part.

    Unless `may_reserve`, even a short response is watched if it can be.
    """
    if not claim.sequences:
        return _reserved(min(claim.prompt_tokens, layout.capacity))
    space = _space(claim, layout)
    most_tokens = min(claim.max_tokens or math.inf, layout.context_limit - claim.prompt_tokens)
    promised_tokens = int(min(_promised_tokens(claim), most_tokens))
    needed_tokens = claim.least_tokens
    wanted_tokens = promised_tokens if claim.recovery is Recovery.NONE or claim.starts_tool_call else 0
    if claim.recovery is Recovery.NONE and claim.max_tokens:
        needed_tokens = max(needed_tokens, min(claim.max_tokens, LONG_TOKENS))
        wanted_tokens = int(most_tokens)
    needed_tokens = int(min(needed_tokens, most_tokens))
    could_grow = space < most_tokens and claim.prompt_tokens < layout.context_limit
    if could_grow and claim.may_grow and space < max(needed_tokens, wanted_tokens):
        return Shortage(cache_for(claim, needed_tokens, layout), wanted_tokens=cache_for(claim, wanted_tokens, layout))
    if space <= 0:  # the server rejects such a prompt, and fails prompts that do not fit together
        return _reserved(0 if claim.prompt_tokens >= layout.context else layout.capacity)

    tokens = int(min(space, most_tokens))
    is_watched = claim.can_stream and not (may_reserve and 0 < claim.max_tokens <= min(SHORT_TOKENS, space))
    if not claim.can_stream:
        tokens = min(tokens, promised_tokens)
    is_last = tokens == most_tokens or (tokens == space and not claim.may_grow)
    ends_by_itself = tokens == claim.max_tokens or (tokens == layout.context - claim.prompt_tokens and not layout.server_context)
    limit_cells = claim.cells_for(tokens)
    promised_cells = limit_cells
    if is_watched:
        promised_cells = claim.cells_for(min(tokens, promised_tokens)) if promised_tokens else 0
    return Allowance(limit_cells, promised_cells, 0 if ends_by_itself else tokens, layout.context, is_last, is_watched)


def cache_for(claim: CacheClaim, output_tokens: int, layout: SlotLayout) -> int:
    """Return the size of a cache that gives the request alone this many output tokens for each choice."""
    if layout.is_divided:  # only a part of a larger cache would be this request's
        return (claim.prompt_tokens + output_tokens) * layout.parts
    return claim.cells_for(output_tokens)


def _space(claim: CacheClaim, layout: SlotLayout) -> int:
    return min(layout.context - claim.prompt_tokens, claim.output_in(layout.capacity))


def _promised_tokens(claim: CacheClaim) -> int:
    if claim.recovery is Recovery.NONE and claim.max_tokens:
        return claim.max_tokens if claim.reaches_limit else max(MAX_PROMISED_TOKENS, 2 * claim.lost_tokens)
    if claim.recovery is Recovery.NONE or not claim.can_stream:
        return max(LONG_TOKENS, 2 * claim.lost_tokens)
    if claim.starts_tool_call:
        return LONG_TOKENS + claim.least_tokens  # the model may write more text first
    if claim.recovery is Recovery.RERUN:
        return max(USUAL_TOKENS, 2 * claim.lost_tokens)
    return 0


def _reserved(cells: int) -> Allowance:
    return Allowance(cells, cells)
