"""Choose the context length and the number of slots with which a llama.cpp model starts. No IO.

Each slot has a KV cache of the full context length, so memory grows with their product. Both double, so that a model restarts only a few
times. The stronger the reason for more, the more it may cost: see `Growth`.
"""

from __future__ import annotations

import enum
from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

from roost.cluster.model_spec import DEFAULT_CONTEXT_TOKENS, ModelSpec


class Growth(enum.Enum):
    """Why a model wants more memory, from the weakest reason to the strongest."""

    LONG_ANSWERS = enum.auto()  # takes only memory that is free
    SLOTS = enum.auto()  # also takes the space for long answers, and memory from models that have long been idle
    LONG_PROMPTS = enum.auto()  # also takes the memory of its other slots, and other models' spare memory
    REJECTED_PROMPT = enum.auto()  # also evicts other models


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


def slots_for(requests: int, limit: int) -> int:
    """Round a number of concurrent requests up to a power of 2 that is at most `limit`."""
    return min(limit, 1 << max(0, requests - 1).bit_length())


def choose_shape(least: Shape, fits: Callable[[Shape, Growth], bool], *, likely: int, ample: int, limit: int, choices: int = 1) -> Shape:
    """Return a shape with at least the context of `least`, and at most its slots. If nothing fits, it has 1 slot.

    `likely` and `ample` are the context lengths wanted for long prompts and long answers. The slots for a request's `choices` count as
    much as its prompt.
    """

    def longest(wanted: int, parallel: int, reason: Growth) -> int:
        tokens = step_for(wanted, limit)
        while tokens > least.context_tokens and not fits(Shape(tokens, parallel), reason):
            tokens = 1 << (tokens - 1).bit_length() - 1
        return max(tokens, least.context_tokens)

    tokens, slots = longest(likely, 1, Growth.LONG_PROMPTS), least.parallel
    while slots > 1 and not fits(Shape(tokens, slots), Growth.SLOTS if slots > choices else Growth.LONG_PROMPTS):
        slots -= 1
    return Shape(max(tokens, longest(ample, slots, Growth.LONG_ANSWERS)), slots)
