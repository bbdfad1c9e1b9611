"""Make requests and load commands wait for a model's download, and hand them to the model cache once the files are on disk."""

from collections.abc import Mapping

from roost.cluster.catalogue import Catalogue, ModelSpec
from roost.cluster.decision import Tenant
from roost.cluster.errors import RoostError
from roost.cluster.memory.pools import Holding
from roost.cluster.replica import Replica
from roost.worker.core.cache.model_cache import Acquired, ModelCache
from roost.worker.core.cache.residency import Residency, StopFetch
from roost.worker.core.dispatcher import JobDispatcher, arrival_order
from roost.worker.core.jobs import Job
from roost.worker.core.loading.lifecycle import ModelLifecycle
from roost.worker.core.memory.options import NO_NEED, CacheNeed
from roost.worker.core.outbox import CoreOutbox
from roost.worker.core.replicas import replica_for
from roost.worker.core.tiers import ModelFiles, Tiers


class ModelFetches:
    """Takes the results of the `StartFetch` action. `tiers` records which files are on disk and which downloads are running."""

    def __init__(
        self, catalogue: Catalogue, cache: ModelCache, dispatcher: JobDispatcher, lifecycle: ModelLifecycle, outbox: CoreOutbox
    ) -> None:
        self.tiers = Tiers()
        self._catalogue = catalogue
        self._cache = cache
        self._dispatcher = dispatcher
        self._lifecycle = lifecycle
        self._outbox = outbox

    def set_files(self, files: Mapping[str, ModelFiles | None]) -> None:
        """Record, by model name, whether each model's files are on disk. A None value means that the model never needs a download."""
        self._outbox.has_changes |= self.tiers.set_files(files)

    def fetch_progress(self, name: str, done_bytes: int, total_bytes: int, now: float) -> None:
        """Record how much of a model's files has arrived. `total_bytes` is 0 if unknown. Call this about once a second."""
        self.tiers.progress(name, done_bytes, total_bytes, now)
        self._outbox.has_changes = True

    def fetched(self, residency: Residency, size_bytes: int, now: float) -> None:
        """Record that a model's download of `size_bytes` has finished. Load the model if a request or load command waits for it."""
        self.set_files({residency.model: ModelFiles(is_on_disk=True, size_bytes=size_bytes)})
        if self.tiers.end(residency):
            spec = self._catalogue.get(residency.model)
            if spec.base:
                self._acquire_base_models(residency, now)
            else:
                self._dispatcher.apply_cache_effects(self._cache.take_over(residency, Holding(spec.memory_bytes, spec.footprint), now))
            self._dispatcher.advance(now)

    def fetch_failed(self, residency: Residency, error: RoostError, now: float) -> None:
        """Record that a model's download failed, and reject the requests and load commands that wait for the model."""
        if self.tiers.end(residency):
            self._lifecycle.failed(residency, error, now)

    def must_fetch(self, name: str) -> bool:
        """Return whether a new request for the model must first wait for a download."""
        tiers = self.tiers
        return (name in tiers.missing and not self._cache.replicas_of(name)) or name in tiers.fetches

    def would_add_fetch(self, name: str) -> bool:
        """Return whether a request for the model would start a download beside another. Background work may not, as few run at once."""
        return bool(self.tiers.fetches) and name not in self.tiers.fetches and self.must_fetch(name)

    def acquire(  # noqa: PLR0913
        self,
        spec: ModelSpec,
        now: float,
        in_place_of: tuple[Replica, ...],
        replica: Replica,
        *,
        adapter: str = "",
        tenant: Tenant | None = None,
        priority: int = 0,
        need: CacheNeed = NO_NEED,
        evicts_no_other: bool = False,
    ) -> Acquired:
        """Take a lease on the download that an adapter or its model needs, else on its cache entry. Raises ModelTooLarge, NoCapacity."""
        if adapter and self.must_fetch(adapter):
            return self.tiers.join(adapter, now)
        if self.must_fetch(spec.name):
            self._cache.check_capacity(Replica(spec.name), Holding(spec.memory_bytes, spec.footprint))
            return self.tiers.join(spec.name, now)
        return self._cache.acquire(
            replica,
            spec.memory_bytes,
            now,
            in_place_of,
            spec.footprint,
            tenant=tenant,
            priority=priority,
            need=need,
            evicts_no_other=evicts_no_other,
        )

    def stop_fetch(self, name: str) -> None:
        """Cancel the model's download if nothing waits for it."""
        fetch = self.tiers.fetches.get(name)
        if fetch is not None and not fetch.residency.is_in_use and self.tiers.end(fetch.residency):
            self._outbox.effects.append(StopFetch(fetch.residency))

    def _acquire_base_models(self, fetched: Residency, now: float) -> None:
        """Request the base model, loading it if needed, for each request whose LoRA adapter has just finished downloading."""
        for holder in sorted([self._dispatcher.holders.pop(lease) for lease in fetched.leases], key=arrival_order):
            try:
                spec = self._catalogue.get(holder.model)
                replica = replica_for(self._cache, spec)
                acquired = self.acquire(spec, now, (), replica, tenant=holder.lease.tenant, priority=holder.lease.priority)
            except RoostError as error:
                self._dispatcher.reject(holder, error)
            else:
                acquired.lease.priority, acquired.lease.is_use = holder.lease.priority, holder.lease.is_use
                acquired.lease.need = holder.lease.need
                acquired.lease.tenant, holder.lease = holder.lease.tenant, acquired.lease
                self._dispatcher.holders[acquired.lease] = holder
                if isinstance(holder, Job) and holder.replica != acquired.lease.residency.replica:
                    self._dispatcher.queue_at(holder, acquired.lease.residency, now)
                self._dispatcher.apply_cache_effects(acquired.effects)
        fetched.leases.clear()
