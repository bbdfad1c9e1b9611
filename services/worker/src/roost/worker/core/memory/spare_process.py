"""Decide when a worker keeps a spare vLLM process, and for which model.

1. A spare is worth its RAM only if vLLM models swap: they do not all fit, or one has been evicted.
2. It may take only the budget that the models in memory leave, and goes as soon as a load needs that.
3. It is for the load that waits for memory, or else for the model that an operator has named, or else for the likeliest next one.
"""

from collections.abc import Iterator

from roost.cluster.catalogue import Catalogue
from roost.cluster.memory.pools import Holding
from roost.cluster.replica import Replica
from roost.worker.core.cache.model_cache import ModelCache
from roost.worker.core.cache.residency import Stage


class SpareProcessPolicy:
    """`models` are those that can start from a spare, likeliest first. `requested` is the one that an operator has named, or ""."""

    def __init__(self, catalogue: Catalogue, cache: ModelCache) -> None:
        self.models: dict[str, None] = {}
        self.requested = ""
        self._catalogue = catalogue
        self._cache = cache
        self._has_evicted = False

    def record_unload(self, name: str, *, is_eviction: bool) -> None:
        """Record that a model leaves memory, which makes it the likeliest to load next."""
        if name in self.models:
            self.models = {name: None, **self.models}
            self._has_evicted |= is_eviction

    def has_space(self, size_bytes: int) -> bool:
        """Return whether the models in memory leave the RAM for a spare."""
        return self._cache.budget.fits_now(Holding(size_bytes), self._cache.resident)

    def do_models_swap(self) -> bool:
        """Return whether a spare is likely to be used."""
        if not self.models:
            return False
        return self._has_evicted or not self._cache.budget.fits_together(map(self._holding, self.models))

    def candidates(self) -> Iterator[str]:
        """Yield the models that may have to start, likeliest first."""
        waiting = [each.model for each in self._cache.waiting]
        likely = list(self.models) if self.do_models_swap() else []
        for name in (*waiting, self.requested, *likely):
            if name not in self.models:
                continue
            held = self._cache.get(Replica(name))
            is_out = held is None or held.stage is Stage.CLOSING or held.is_draining
            if is_out and self._cache.fits_beside_pinned(Replica(name), self._holding(name)):
                yield name

    def _holding(self, name: str) -> Holding:
        spec = self._catalogue.get(name)
        return Holding(spec.memory_bytes, spec.footprint)
