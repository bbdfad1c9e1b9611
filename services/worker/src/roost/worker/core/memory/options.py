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

    @property
    def device_bytes(self) -> int:
        """The memory on each of its GPUs, or its RAM if it has none."""
        footprint = self.holding.footprint
        return footprint.gpu_bytes if footprint is not None and footprint.gpus else self.holding.size_bytes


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

    def tokens_of(self, running: RunOption) -> int:
        """Return the cache that a running server's memory holds by these sizes, which may have been corrected since its start.

        That is 0 if it has less memory than the least option.
        """
        if self.covering(running.tokens).device_bytes == running.device_bytes:
            return min(max(running.tokens, self.least), self.most)
        least = self.covering(0)
        if least.device_bytes > running.device_bytes:
            return 0
        return self.largest(least, self.most, lambda option: option.device_bytes <= running.device_bytes).tokens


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
    - `ample`: it takes only free memory. A server that is slow to shrink also leaves space for the models that were used lately.
    - `spare`: for each request that may come later and take a further slot. It takes only free memory, and leaves another model its share.

    With `is_earned`, many requests have shown that `likely` is needed. It may then also evict models that have been idle for a while.
    """

    required: int = 0
    likely: int = 0
    ample: int = 0
    spare: int = 0
    is_earned: bool = False

    def merged(self, other: CacheNeed) -> CacheNeed:
        """Return the need that covers both."""
        return CacheNeed._make(map(max, self, other, strict=False))


NO_NEED: Final = CacheNeed()
