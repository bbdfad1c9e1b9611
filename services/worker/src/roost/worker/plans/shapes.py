"""Choose the context length and the number of slots with which a llama.cpp model starts. No IO.

Each slot has its own KV cache of the full context length, so memory grows with their product. Lengths double, so that a conversation
restarts its model only a few times. The stronger the reason for a longer context, the more it may cost:

1. Space for long answers takes only spare memory.
2. A request that is likely not to fit may also take the memory of the model's other slots.
3. A prompt that the engine has rejected may also evict other models.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

from roost.cluster.model_spec import DEFAULT_CONTEXT_TOKENS, ModelSpec


class Shape(NamedTuple):
    """A model's context length in tokens, and how many requests it runs at a time."""

    context_tokens: int
    parallel: int


def shape_of(spec: ModelSpec) -> Shape:
    """Return a model's context length and slots."""
    return Shape(spec.context_tokens, spec.max_parallel)


def shaped(spec: ModelSpec, shape: Shape) -> ModelSpec:
    """Return `spec` with another context length and number of slots."""
    return replace(spec, context_tokens=shape.context_tokens, max_parallel=shape.parallel)


def step_for(tokens: int, limit: int) -> int:
    """Round `tokens` up to a power of 2 that is at least the default context length, and at most `limit`."""
    return min(limit, max(DEFAULT_CONTEXT_TOKENS, 1 << max(0, tokens - 1).bit_length()))


def choose_shape(least: Shape, fits: Callable[[Shape], bool], *, likely: int, ample: int, limit: int) -> Shape:
    """Return a shape with at least the context of `least`, and at most its slots. `fits` says whether a shape evicts no model.

    `likely` and `ample` are the context lengths wanted for reasons 2 and 1 above. If nothing fits, the result has 1 slot.
    """

    def longest(wanted: int, parallel: int) -> int:
        tokens = step_for(wanted, limit)
        while tokens > least.context_tokens and not fits(Shape(tokens, parallel)):
            tokens = 1 << (tokens - 1).bit_length() - 1
        return max(tokens, least.context_tokens)

    tokens = max(longest(ample, least.parallel), longest(likely, 1))
    return Shape(tokens, next((slots for slots in range(least.parallel, 1, -1) if fits(Shape(tokens, slots))), 1))
