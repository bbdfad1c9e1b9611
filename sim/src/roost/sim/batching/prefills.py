"""Count the prompt tokens that servers compute, beside those of a perfect cache: one per model, unbounded, for the whole cluster."""

import math
from collections import defaultdict
from collections.abc import Collection
from dataclasses import dataclass
from itertools import takewhile

from roost.sim.batching.batch import BatchedRequest, reusable_tokens


@dataclass(slots=True)
class PrefillCounts:
    """One request's prefill. `computed_tokens` covers all its attempts; the others are 0 unless a server finished it."""

    prompt_tokens: int = 0
    cached_tokens: int = 0
    computed_tokens: int = 0
    perfect_tokens: int = 0  # that a perfect cache leaves to compute


class PrefillLog:
    """Keeps the `counts` of a simulation, by request number."""

    def __init__(self) -> None:
        self.counts: defaultdict[int, PrefillCounts] = defaultdict(PrefillCounts)
        self._seen: defaultdict[str, set[int]] = defaultdict(set)

    def record_attempt(self, request: BatchedRequest) -> None:
        self.counts[request.req.number].computed_tokens += request.prefilled_tokens - request.cached_tokens

    def record_finish(self, request: BatchedRequest) -> None:
        req = request.req
        ids = request.allocation.ids
        seen = self._seen[req.model]
        known_blocks = len(list(takewhile(seen.__contains__, ids)))
        seen.update(ids[known_blocks:])
        counts = self.counts[req.number]
        counts.prompt_tokens = max(1, req.prompt_tokens)
        counts.cached_tokens = request.cached_tokens
        counts.perfect_tokens = counts.prompt_tokens - reusable_tokens(req, known_blocks * request.allocation.block_tokens)


def prefill_totals(counts: Collection[PrefillCounts]) -> dict[str, float]:
    """Add up the counts. `computed_over_perfect` is NaN if no request finished."""
    computed = sum(each.computed_tokens for each in counts)
    perfect = sum(each.perfect_tokens for each in counts)
    return {
        "prompt_tokens": sum(each.prompt_tokens for each in counts),
        "cached_tokens": sum(each.cached_tokens for each in counts),
        "computed_tokens": computed,
        "perfect_tokens": perfect,
        "computed_over_perfect": computed / perfect if perfect else math.nan,
    }
