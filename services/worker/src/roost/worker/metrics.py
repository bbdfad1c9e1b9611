"""The worker's Prometheus metrics. To bound cardinality, only 256 models get their own label value; all further ones share `other`."""

from collections import Counter as Tally
from collections.abc import Collection, Mapping, Sequence

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram

from roost.cluster.gpu_status import GPU_LOST
from roost.cluster.memory.pool_use import pool_uses
from roost.cluster.models.tier_use import TIER_LABELS, tier_uses
from roost.cluster.models.tiers import UNMEASURED_RATES, StorageTier
from roost.cluster.names import PRIORITIES
from roost.cluster.replica import model_of
from roost.cluster.worker_state import CacheResult, GpuSource, ModelPhase, WorkerState
from roost.infra.telemetry.metrics import MAX_LABELS, BoundedLabels, cache_children
from roost.worker.activity_metrics import ActivityMetrics
from roost.worker.core.effects import Grant
from roost.worker.kv_cache_metrics import KvCacheMetrics
from roost.worker.requests.generation import CompletedEvent
from roost.worker.sleep_metrics import SleepMetrics

LOOKUP_RESULTS = {CacheResult.HIT: "hit", CacheResult.COLD_START: "miss", CacheResult.JOIN: "join"}

# From a cache hit on an idle worker (milliseconds) to a long completion or a load from a slow disk (minutes).
LATENCY_BUCKETS = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 20.0, 30.0, 60.0, 120.0, 300.0, 600.0)
PER_TOKEN_BUCKETS = (0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0)  # from a small model on a GPU to a large one on a CPU
LENGTH_BUCKETS = (16, 64, 256, 1024, 4096, 16384, 65536)  # tokens


class TierMetrics:
    """Gauges of a worker's storage tiers: where its models' weights are, and how fast they are downloaded or woken."""

    def __init__(self, registry: CollectorRegistry, labels: BoundedLabels) -> None:
        def gauge(name: str, text: str, label: str) -> Gauge:
            return Gauge(f"roost_{name}", text, (label,), registry=registry)

        self._labels = labels
        self._models = gauge("tier_models", "Models by storage tier: ready, asleep, disk (downloaded), fetching or adapter.", "tier")
        self._bytes = gauge("tier_bytes", "Memory of the ready or sleeping models, or file size of those on disk or fetching.", "tier")
        self._received = gauge("fetch_received_bytes", "Bytes that a running download or copy of a model has received.", "model")
        self._size = gauge("fetch_size_bytes", "Final size of a running download or copy of a model; 0 if unknown.", "model")
        self._speed = gauge("fetch_bytes_per_second", "Smoothed speed of finished fetches from the hub or from a peer.", "source")
        self._wake = gauge("model_wake_seconds", "Smoothed time from asleep to ready.", "model")
        self._exported: dict[Gauge, Collection[str]] = {}  # label values

    def update(self, state: WorkerState) -> None:
        """Set the gauges from a worker state report."""
        ready = [status.size_bytes for status in state.models.values() if status.is_ready]
        uses, empty = tier_uses(state.stored), dict.fromkeys(TIER_LABELS.values(), 0)
        self._replace(self._models, {"ready": len(ready), **empty, **{use.label: len(use.models) for use in uses}})
        self._replace(self._bytes, {"ready": sum(ready), **empty, **{use.label: use.size_bytes for use in uses}})
        received, sizes = Tally[str](), Tally[str]()
        for name, model in state.stored.items():
            if model.tier is StorageTier.FETCHING:
                received[self._labels.label_for(model_of(name))] += model.done_bytes
                sizes[self._labels.label_for(model_of(name))] += model.size_bytes
        self._replace(self._received, received)
        self._replace(self._size, sizes)
        speeds = zip(("hub", "peer"), state.fetch_rates, UNMEASURED_RATES, strict=True)
        self._replace(self._speed, {source: speed for source, speed, assumed in speeds if speed != assumed})
        # In ascending order, so that the slowest of the models that share the label `other` is exported.
        woken = sorted((timing.wake_time_s, model_of(name)) for name, timing in state.timings.items() if timing.wake_time_s)
        self._replace(self._wake, {self._labels.label_for(name): wake_s for wake_s, name in woken})

    def _replace(self, gauge: Gauge, values: Mapping[str, float]) -> None:
        """Replace all series of `gauge` with `values`, which maps each label value to a number."""
        for label in self._exported.get(gauge, ()):
            if label not in values:
                gauge.remove(label)
        for label, number in values.items():
            gauge.labels(label).set(number)
        self._exported[gauge] = values


class _OneSeries:
    """A gauge that has only the series of its latest label value."""

    def __init__(self, gauge: Gauge) -> None:
        self._gauge = gauge
        self._label: str | None = None

    def set(self, label: str, number: float) -> None:
        self._gauge.labels(label).set(number)
        if self._label not in (None, label):
            self._gauge.remove(self._label)
        self._label = label


class WorkerMetrics:
    """Registers the worker's metrics in `registry` and updates them."""

    def __init__(self, registry: CollectorRegistry) -> None:  # noqa: PLR0915 - one for each metric
        self._labels = BoundedLabels()

        def counter(name: str, text: str, *labels: str) -> Counter:
            return Counter(f"roost_{name}", text, labels, registry=registry)

        def gauge(name: str, text: str, *labels: str) -> Gauge:
            return Gauge(f"roost_{name}", text, labels, registry=registry)

        def histogram(name: str, text: str, *labels: str, buckets: Sequence[float] = LATENCY_BUCKETS) -> Histogram:
            return Histogram(f"roost_{name}", text, labels, registry=registry, buckets=buckets)

        self._lookups = counter("cache_lookups_total", "Model cache lookups, by result.", "model", "result")
        self._loads = counter(
            "model_loads_total", "Finished model loads, by result. A failed download is a failed load.", "model", "result"
        )
        self._load_seconds = histogram("model_load_seconds", "Time to load a model.", "model")
        self._evictions = counter("evictions_total", "Models evicted to free memory.", "model")
        self._unloads = counter("model_unloads_total", "Models that were unloaded or put to sleep, by reason.", "model", "reason")
        self._cache_bytes = gauge("cache_bytes", "Bytes held by resident models.")
        self._cache_capacity = gauge("cache_capacity_bytes", "Memory budget for models.")
        self._resident = gauge("resident_models", "Resident models.", "phase")
        self._queue_depth = gauge("queue_depth", "Requests accepted and not yet running.", "priority")
        self._queue_wait = histogram("queue_wait_seconds", "Time from acceptance to getting a slot.", "priority")
        self._slots = gauge("slots", "Requests the worker can run at once.")
        self._busy_slots = gauge("busy_slots", "Requests running, without background requests.")
        self._background = gauge("background_requests", "Background requests that are running or queued.")
        self._preemptions = counter("preemptions_total", "Running background requests that were stopped for other work.", "model")
        self._gpu = gauge(
            "gpu_utilization_ratio", "Mean GPU utilisation (source nvml), or the share of busy slots (source busy_slots), 0-1.", "source"
        )
        self._gpu_lost = _OneSeries(gauge("gpu_lost", "1 while a new process cannot open a GPU, with the driver's message.", "problem"))
        self._stopped = _OneSeries(gauge("rollout_stopped", "1 while a model that worked fails after a change or a restart.", "model"))
        self._pool_capacity = gauge("pool_capacity_bytes", "Memory budget for models on the host or on one GPU. Only with GPUs.", "pool")
        self._pool_used = gauge("pool_used_bytes", "Bytes that resident models are counted for on the host or on one GPU.", "pool")
        self._pool_total = gauge("pool_total_bytes", "A GPU's whole memory.", "pool", "device")
        self._pool_other = gauge("pool_other_bytes", "Memory that other programs use on a GPU.", "pool")
        self._pool_utilization = gauge("pool_utilization_ratio", "A GPU's utilisation, 0-1, if its driver reports it.", "pool")
        self._pool_models = gauge("pool_model_bytes", "Bytes that a resident model is counted for in a pool.", "pool", "model")
        self._placed: Collection[tuple[str, str]] = ()  # the label values of `_pool_models`
        self._tiers = TierMetrics(registry, self._labels)
        self.sleep = SleepMetrics(registry)
        self.activity = ActivityMetrics(registry, self._labels)
        self.kv_cache = KvCacheMetrics(registry, self._labels)
        self._requests = counter("requests_total", "Finished attempts on this worker, by result.", "model", "result")
        self._duration = histogram("request_duration_seconds", "Time from acceptance to the last token.", "model")
        self._first_token = histogram(
            "time_to_first_token_seconds", "TTFT from acceptance; for an unstreamed response, until its prefill ended.", "model", "cache"
        )
        self._tokens = counter("tokens_generated_total", "Tokens generated.", "model")
        self._finished = counter("generations_finished_total", "Completed generations, by finish reason.", "model", "reason")
        self._prefill = histogram("prefill_seconds", "Time from getting a slot to the first token.", "model")
        self._per_token = histogram(
            "time_per_output_token_seconds", "Mean inter-token latency per generation.", "model", buckets=PER_TOKEN_BUCKETS
        )
        self._prompt_tokens = histogram("prompt_tokens", "Prompt length in tokens.", "model", buckets=LENGTH_BUCKETS)
        self._prefill_tokens = counter(
            "prefill_tokens_total", "Prompt tokens reused from a KV cache or recomputed, if the server counts them.", "model", "result"
        )
        self._completion_tokens = histogram("completion_tokens", "Completion length in tokens.", "model", buckets=LENGTH_BUCKETS)
        self._resumes = counter("resumes_total", "Generations resumed on this worker.", "model", "exactness")
        self._migrations = counter("migrations_total", "Requests selected to move to another worker.", "reason", "result")
        for reason in ("drain", "room"):
            for result in ("handed_over", "stayed"):
                self._migrations.labels(reason, result)
        self._pause = histogram(
            "migration_pause_seconds", "Time from the start of a migration to the next token on this worker.", "model", "by"
        )
        self._state_fetches = counter("state_fetches_total", "KV cache fetches from other workers.", "result")
        self._state_bytes = counter("state_bytes_total", "KV cache bytes transferred between workers.", "direction")
        self._connected = gauge("decider_connected", "1 while the coordinator or the sidecar accepts this worker's reports.", "decider")
        self._draining = gauge("draining", "1 while the worker is draining and rejects new requests.")
        cache_children(self._lookups, self._first_token, self._queue_wait, self._tokens, self._finished, self._prefill, self._per_token)
        cache_children(self._prompt_tokens, self._completion_tokens, self._requests, self._duration)

    def init_series(self, models: Collection[str]) -> None:
        """Create the models' counter series at 0, so that `rate()` sees their first increment.

        Do nothing if there are more models than the label cardinality limit allows; the first models to get requests then get the labels.
        """
        if len(models) > MAX_LABELS:
            return
        for label in map(self._labels.label_for, models):
            for result in LOOKUP_RESULTS.values():
                self._lookups.labels(label, result)
            for result in ("ok", "failed"):
                self._loads.labels(label, result)
            for result in ("ok", "cancelled", "failed"):
                self._requests.labels(label, result)
            for exactness in ("exact", "approximate"):
                self._resumes.labels(label, exactness)
            self._evictions.labels(label)
            self.kv_cache.init_series(label)

    def record_lookup(self, model: str, result: CacheResult) -> None:
        label, found = self._labels.label_for(model), LOOKUP_RESULTS[result]
        self._lookups.labels(label, found).inc()
        if result is not CacheResult.HIT:  # create the load's series now, so that they are scraped at 0 first
            self._first_token.labels(label, found)
            self._load_seconds.labels(label)
            self._evictions.labels(label)
            for reason in ("evicted", "idle", "crashed"):
                self._unloads.labels(label, reason)

    def load_ended(self, model: str, *, is_ok: bool, seconds: float) -> None:
        """Count a finished load. Record its duration only if it succeeded."""
        self._loads.labels(self._labels.label_for(model), "ok" if is_ok else "failed").inc()
        if is_ok:
            self._load_seconds.labels(self._labels.label_for(model)).observe(seconds)

    def observe_effect(self, effect: Grant) -> None:
        """Update the queue wait histogram when a request leaves the queue to run."""
        if (job := effect.job).granted_at is not None and not job.is_background:
            self._queue_wait.labels(str(job.priority)).observe(job.granted_at - job.accepted_at)

    def unloaded(self, model: str, reason: str) -> None:
        self._unloads.labels(self._labels.label_for(model), reason).inc()

    def preempted(self, model: str) -> None:
        self._preemptions.labels(self._labels.label_for(model)).inc()

    def evicted(self, model: str) -> None:
        self._evictions.labels(self._labels.label_for(model)).inc()

    def generated(self, model: str, tokens: int = 1) -> None:
        self._tokens.labels(self._labels.label_for(model)).inc(tokens)

    def resumed(self, model: str, *, is_exact: bool) -> None:
        """Count a generation that was resumed on this worker."""
        self._resumes.labels(self._labels.label_for(model), "exact" if is_exact else "approximate").inc()

    def completed(self, model: str, completed: CompletedEvent, tokens_here: int) -> None:
        """Record a completed generation. `tokens_here` counts only the tokens generated by this worker."""
        label, times = self._labels.label_for(model), completed.times
        self._finished.labels(label, completed.reason.value).inc()
        # Otherwise it came in one piece, and nobody has seen where its prefill ended. A rejection has no prompt.
        if times.decode_s or (tokens_here <= 1 and completed.prompt_tokens and not completed.is_estimate):
            self._prefill.labels(label).observe(times.prefill_s)
        if times.decode_s and tokens_here > 1:
            self._per_token.labels(label).observe(times.decode_s / (tokens_here - 1))
        self._prompt_tokens.labels(label).observe(completed.prompt_tokens)
        self._completion_tokens.labels(label).observe(completed.completion_tokens)

    def prefilled(self, model: str, reused: int, recomputed: int) -> None:
        """Count a request's prompt tokens by whether the model server had them in its KV cache."""
        label = self._labels.label_for(model)
        self._prefill_tokens.labels(label, "reused").inc(reused)
        self._prefill_tokens.labels(label, "recomputed").inc(recomputed)

    def migrated(self, reason: str, *, is_handed_over: bool) -> None:
        """Count an attempt to move a request to another worker. `is_handed_over` is whether the request could move.

        `reason` is "drain" (the worker drains), "room" (the model is being unloaded) or "queue" (the request was still queued).
        """
        self._migrations.labels(reason, "handed_over" if is_handed_over else "stayed").inc()

    def record_migration_pause(self, model: str, pause_s: float, *, used_kv_cache: bool) -> None:
        """Record how long a stream paused while it moved to this worker. `used_kv_cache` is true if its KV cache was transferred too."""
        self._pause.labels(self._labels.label_for(model), "state" if used_kv_cache else "replay").observe(pause_s)

    def record_kv_fetch(self, result: str) -> None:
        """Count a KV cache fetch. `result` is fetched, gone (expired) or failed."""
        self._state_fetches.labels(result).inc()

    def record_kv_bytes(self, direction: str, size_bytes: int) -> None:
        """Count KV cache bytes. `direction` is sent or received."""
        self._state_bytes.labels(direction).inc(size_bytes)

    def first_token(self, model: str, result: CacheResult, seconds: float) -> None:
        self._first_token.labels(self._labels.label_for(model), LOOKUP_RESULTS[result]).observe(seconds)

    def request_ended(self, model: str, result: str, seconds: float) -> None:
        """Count a finished request, and record its duration if it succeeded. `result` is ok, cancelled (or migrated), failed or refused."""
        self._requests.labels(self._labels.label_for(model), result).inc()
        if result == "ok":
            self._duration.labels(self._labels.label_for(model)).observe(seconds)

    def record_rejection(self, model: str) -> None:
        """Count a request that was rejected on arrival. For an unknown model, pass the label value "other" as `model`."""
        self._requests.labels(self._labels.label_for(model), "refused").inc()

    def connected(self, decider: str, *, is_connected: bool) -> None:
        """Set the gauge that shows whether the worker is connected to the scheduler `decider` (its coordinator or sidecar)."""
        self._connected.labels(decider).set(is_connected)

    def set_stopped_rollout(self, model: str) -> None:
        """Name a model whose failure has stopped a rollout, or "" for none."""
        self._stopped.set(model, bool(model))

    def update_gauges(self, state: WorkerState) -> None:
        """Set the gauges from a worker state report."""
        self._cache_bytes.set(state.memory_used_bytes)
        self._cache_capacity.set(state.memory_capacity_bytes)
        phases = Tally(status.phase for status in state.models.values())
        for phase in ModelPhase:
            self._resident.labels(phase.value).set(phases[phase])
        for priority in range(PRIORITIES):
            self._queue_depth.labels(str(priority)).set(state.queue_by_priority[priority])
        self._slots.set(state.slots)
        self._busy_slots.set(state.busy_slots)
        self._background.set(sum(status.background for status in state.models.values()))
        for source in (GpuSource.NVML, GpuSource.BUSY_SLOTS):
            if source is state.gpu_source:
                self._gpu.labels(source.value).set(state.gpu_utilization)
            else:
                self._gpu.remove(source.value)
        is_gpu_lost = state.gpu_state == GPU_LOST
        self._gpu_lost.set(state.gpu_problem if is_gpu_lost else "", is_gpu_lost)
        self._draining.set(state.is_draining)
        self._update_pools(state)
        self._tiers.update(state)
        self.sleep.update(state.stored)

    def _update_pools(self, state: WorkerState) -> None:
        placed: Tally[tuple[str, str]] = Tally()
        for pool, is_gpu, residents in pool_uses(state):
            self._pool_capacity.labels(pool.name).set(pool.capacity_bytes)
            self._pool_used.labels(pool.name).set(pool.used_bytes)
            if is_gpu:
                self._pool_total.labels(pool.name, pool.device).set(pool.total_bytes)
                self._pool_other.labels(pool.name).set(pool.other_bytes)
            if pool.utilization is None:
                self._pool_utilization.remove(pool.name)
            else:
                self._pool_utilization.labels(pool.name).set(pool.utilization)
            for status, size_bytes in residents:
                placed[pool.name, self._labels.label_for(status.name)] += size_bytes
        for labels in self._placed:
            if labels not in placed:
                self._pool_models.remove(*labels)
        for labels, size_bytes in placed.items():
            self._pool_models.labels(*labels).set(size_bytes)
        self._placed = placed
