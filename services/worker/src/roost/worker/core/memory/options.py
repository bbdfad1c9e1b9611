"""The ways in which a model can run, and what its requests need of them. Sizes of KV caches are in tokens."""

from bisect import bisect_left
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, NamedTuple

from roost.cluster.memory.pools import Holding

DENSE_FACTOR: Final = 1.5  # code, JSON and other languages have up to this many more tokens per byte, and indented text as many fewer
STEP_TOKENS: Final = 256  # llama.cpp rounds a KV cache up to a multiple of this


class RunOption(NamedTuple):
    """One way to run a model: the size of its KV cache, and the memory that it then takes on each device.

    `offloaded_bytes` are the weights that stay in RAM although the model could use GPUs. `is_on_cpu` marks an encoder that leaves them.
    `spare_tokens` of the cache are there only for a third and later request, so one conversation is unlikely to fill them.
    `is_paged` marks a server that manages its cache by itself, as vLLM does. If it `is_whole`, it cannot grow.
    """

    tokens: int
    holding: Holding
    slots: int = 1
    offloaded_bytes: int = 0
    is_on_cpu: bool = False
    spare_tokens: int = 0
    is_paged: bool = False
    is_whole: bool = False

    @property
    def gpus(self) -> int:
        footprint = self.holding.footprint
        return 0 if footprint is None else footprint.gpus


@dataclass(frozen=True, slots=True)
class CacheSizes:
    """A model's options from `least` to `most` tokens. There can be thousands, so `option_for` computes only those that are asked for."""

    least: int
    most: int
    option_for: Callable[[int], RunOption]

    def covering(self, tokens: int) -> RunOption:
        """Return the smallest option that holds `tokens`, or the largest if none does."""
        if tokens <= self.least:
            return self.option_for(self.least)
        rounded = tokens + -tokens % STEP_TOKENS
        return self.option_for(min(rounded, self.most))

    def largest(self, low: RunOption, up_to: int, is_good: Callable[[RunOption], bool]) -> RunOption:
        """Return the largest good option between `low` and the one that covers `up_to`, or else `low`."""
        if up_to <= low.tokens:
            return low
        high = self.covering(up_to)
        if is_good(high):
            return high
        first = (low.tokens // STEP_TOKENS + 1) * STEP_TOKENS
        between = range(first, high.tokens, STEP_TOKENS)
        good = bisect_left(between, True, key=lambda tokens: not is_good(self.option_for(tokens)))
        return self.option_for(between[good - 1]) if good else low


@dataclass(frozen=True, slots=True)
class ModelOptions:
    """All ways to run one model.

    - `context_tokens`: the most that one request can have. Only overlapping requests can use a larger cache.
    - `start_tokens`: the cache to start with where memory is free.
    - `on_cpu`: for an embedder or reranker that may leave the GPUs to a larger model, its options there.
    """

    sizes: CacheSizes
    context_tokens: int = 0
    start_tokens: int = 0
    on_cpu: CacheSizes | None = None

    @classmethod
    def fixed(cls, holding: Holding) -> ModelOptions:
        """Return the options of a model that can run in only one way."""
        option = RunOption(0, holding)
        return cls(CacheSizes(0, 0, lambda _: option))


class CacheNeed(NamedTuple):
    """The cache that requests need, by what it may cost.

    - `required`: a request cannot start or go on without it. It may evict models and push weights to RAM.
    - `likely`: it may take other models' spare cache.
    - `ample`: it takes only free memory.
    - `spare`: for each request that may come later and take a further slot. It takes only free memory, and leaves another model its share.
    """

    required: int = 0
    likely: int = 0
    ample: int = 0
    spare: int = 0

    def merged(self, other: CacheNeed) -> CacheNeed:
        """Return the need that covers both."""
        return CacheNeed(*map(max, self, other, strict=False))


NO_NEED: Final = CacheNeed()
