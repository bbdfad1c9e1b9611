"""Apply what happens to a worker's models: loads and unloads that end, crashes, sleep, and changes of size or of available memory."""

from collections.abc import Callable

from roost.cluster.errors import ModelLoadFailed, RoostError
from roost.cluster.memory.pools import Holding, MemoryPool
from roost.cluster.replica import ModelOrReplica, Replica, further_replicas
from roost.worker.core.cache.model_cache import ModelCache
from roost.worker.core.cache.residency import Cause, Residency, Stage
from roost.worker.core.dispatcher import JobDispatcher
from roost.worker.core.memory.resizer import ModelResizer
from roost.worker.core.reporting.failures import ModelFailures
from roost.worker.core.timings import MeasuredTimes, SpareUse


class ModelLifecycle:
    """Takes the results of the `StartLoad` and `Close` actions, and counts and times them. Times are monotonic seconds.

    `cache_lost` is called with a model whose server has dropped its KV cache.
    """

    def __init__(
        self,
        cache: ModelCache,
        dispatcher: JobDispatcher,
        resizer: ModelResizer,
        times: MeasuredTimes,
        failures: ModelFailures,
        cache_lost: Callable[[Replica], None],
    ) -> None:
        self._cache_lost = cache_lost
        self._resizer = resizer
        self.loads = 0  # successful loads
        self.evictions = 0
        self._cache = cache
        self._dispatcher = dispatcher
        self._times = times
        self._failures = failures

    def loaded(self, residency: Residency, max_parallel: int, now: float, *, is_timed: bool = True, spare: SpareUse | None = None) -> None:
        """Mark a model as ready for `max_parallel` concurrent requests. Do nothing if its load was cancelled."""
        if residency.stage is not Stage.LOADING:
            return
        self.loads += 1
        if residency.awake is not None:
            residency.wake_times_s[residency.wake_kind] = now - residency.load_started_at
            self._times.woke(residency.model, now - residency.load_started_at, now)
        elif is_timed:  # false for a model that its server already had in memory
            self._times.loaded(residency.model, now - residency.load_started_at, spare, now)
        self._failures.loaded(residency.model)
        self._failures.loaded(further_replicas(residency.model))
        self._resizer.loaded(residency)
        self._dispatcher.apply_cache_effects(self._cache.loaded(residency, max_parallel, now))
        self._dispatcher.count_slots()
        self._dispatcher.advance(now)

    def failed(self, residency: Residency, error: RoostError, now: float) -> None:
        """Record that a model failed to load, free its memory, and reject the requests and load commands that wait for it."""
        self._failures.load_failed(self._failure_key(residency), error)
        if self._cache.has_replicas:
            self._dispatcher.move_to_siblings(residency, now)
        self._dispatcher.advance(now, self._cache.load_failed(residency, error, now))

    def _failure_key(self, residency: Residency) -> ModelOrReplica:
        """Return the name under which a replica's failure counts. A model that still has a working replica is not failing."""
        return further_replicas(residency.model) if self._cache.has_serving_sibling(residency) else residency.model

    def lost(self, residency: Residency, now: float, cause: Cause | None = None) -> bool:
        """Mark a loaded model as unusable, for example because its server crashed. Return False if it was already marked.

        The caller must `release` the model's running requests. Its queued requests wait for it to load again.
        """
        effects = self._cache.lost(residency, now, cause)
        if effects and cause is not None and cause.reason == "crashed" and self._cache.has_serving_sibling(residency):
            self._failures.load_failed(further_replicas(residency.model), ModelLoadFailed(residency.model, f"it crashed: {cause.detail}"))
        self._dispatcher.advance(now, effects)
        return bool(effects)

    def set_silent(self, residency: Residency, now: float, *, is_silent: bool) -> None:
        """Record whether a replica's server is silent. It then gets no request while a sibling serves, so repeat the call meanwhile."""
        is_avoided = is_silent and residency.stage is Stage.READY and self._cache.has_serving_sibling(residency)
        if is_avoided == bool(residency.silent_since):
            return
        residency.silent_since = now if is_avoided else 0.0
        self._dispatcher.slots.mark_changed(residency.replica)
        if is_avoided:
            self._dispatcher.move_to_siblings(residency, now)
        self._dispatcher.advance(now)

    def closed(self, residency: Residency, now: float) -> None:
        """Record that a model has finished unloading, and start the loads that were waiting for its memory."""
        self._count_eviction(residency, now)
        self._cache_lost(residency.replica)
        self._dispatcher.advance(now, self._cache.closed(residency, now))

    def slept(self, residency: Residency, holding: Holding, now: float) -> None:
        """Record that a model has gone to sleep, or has been parked. `holding` is the memory that it still uses."""
        self._count_eviction(residency, now)
        self._cache_lost(residency.replica)
        self._dispatcher.advance(now, self._cache.slept(residency, holding, now))

    def measured(self, residency: Residency, host_bytes: int, gpu_bytes: int, now: float) -> None:
        """Take in a new measurement of a server that can sleep. See `ModelCache.measured`."""
        self._dispatcher.advance(now, self._cache.measured(residency, host_bytes, gpu_bytes, now))

    def park_unlikely(self, now: float) -> None:
        """Park the sleepers that the next swap could have to wait for. Call this about once a second."""
        if effects := self._cache.sleepers.park_unlikely(now):
            self._dispatcher.advance(now, tuple(effects))

    def _count_eviction(self, residency: Residency, now: float) -> None:
        if residency.is_evicted and residency.has_memory:
            self.evictions += 1
            self._times.evicted(residency.model, now - residency.closing_since, now)

    def close_failed(self, residency: Residency, now: float, *, is_usable: bool) -> None:
        """Record that unloading a model failed. If `is_usable`, the model serves requests again and is not evicted for now."""
        self._dispatcher.apply_cache_effects(self._cache.close_failed(residency, now, is_usable=is_usable))
        self._dispatcher.count_slots()
        self._dispatcher.advance(now)

    def allow_eviction(self, residency: Residency, now: float) -> None:
        """Let a model whose unload failed be evicted again."""
        self._dispatcher.advance(now, self._cache.allow_eviction(residency, now))

    def restart_when_free(self, residency: Residency, now: float, cause: Cause) -> None:
        """Start no more requests on a model's server, and restart it for the queued ones once the running ones have ended."""
        self._dispatcher.mark_outdated(residency, cause)
        self._dispatcher.advance(now)

    def resize(self, replica: Replica, holding: Holding, now: float, *, is_for_next: bool = False) -> None:
        """Change how much memory is reserved for a model, and evict models if the worker's memory limit is then exceeded."""
        self._dispatcher.advance(now, self._cache.resize(replica, holding, now, is_for_next=is_for_next))

    def requeue(self, residency: Residency, holding: Holding, now: float, *, is_retry: bool) -> None:
        """Retry a model load whose memory estimate was wrong, ahead of other waiting loads. `holding` is the corrected estimate."""
        self._dispatcher.advance(now, self._cache.requeue(residency, holding, now, is_retry=is_retry))

    def review_memory(self, now: float) -> None:
        """Start the loads that now fit, and evict the models that must give way, after other workers' claims on the RAM have changed."""
        effects = self._cache.advance_loads(now)
        if effects or self._cache.has_changes:
            self._dispatcher.advance(now, effects)

    def set_pools(self, pools: tuple[MemoryPool, ...], now: float) -> None:
        """Update the memory available to models in host RAM and on each GPU. A GPU's share changes with what other programs use."""
        if (effects := self._cache.set_pools(pools, now)) is not None:
            self._dispatcher.advance(now, effects)
