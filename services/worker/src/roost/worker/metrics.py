"""Every metric of the worker. Labels are bounded: beyond 64 models the rest are counted as `other`."""

from __future__ import annotations

from collections import Counter as Tally
from collections.abc import Collection, Sequence

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram

from roost.cluster.names import PRIORITIES
from roost.cluster.worker_state import CacheResult, GpuSource, ModelPhase, WorkerState
from roost.service.telemetry.labels import MOST_LABELS, BoundedLabels
from roost.worker.core.effects import Close, Effect, Grant
from roost.worker.requests.generation import CompletedEvent

LOOKUP_RESULTS = {CacheResult.HIT: "hit", CacheResult.COLD_START: "miss", CacheResult.JOIN: "join"}

# From a hit on an idle worker (milliseconds) to a long answer of a big model or a load from a slow disk (minutes).
LATENCY_BUCKETS = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0)
PER_TOKEN_BUCKETS = (0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0)  # a small model on an accelerator to a large one on a processor
LENGTH_BUCKETS = (16, 64, 256, 1024, 4096, 16384, 65536)  # tokens


class WorkerMetrics:
    """Owns the worker's metrics in `registry`. State: which models have a label of their own."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self._labels = BoundedLabels()

        def counter(name: str, text: str, *labels: str) -> Counter:
            return Counter(f"roost_{name}", text, labels, registry=registry)

        def gauge(name: str, text: str, *labels: str) -> Gauge:
            return Gauge(f"roost_{name}", text, labels, registry=registry)

        def histogram(name: str, text: str, *labels: str, buckets: Sequence[float] = LATENCY_BUCKETS) -> Histogram:
            return Histogram(f"roost_{name}", text, labels, registry=registry, buckets=buckets)

        self._lookups = counter("cache_lookups_total", "What requests found when they reached the model cache.", "model", "result")
        self._loads = counter("model_loads_total", "Loads that ended.", "model", "result")
        self._load_seconds = histogram("model_load_seconds", "From the start of a load to a ready model.", "model")
        self._evictions = counter("evictions_total", "Models put out to make room.", "model")
        self._cache_bytes = gauge("cache_bytes", "Bytes held by resident models.")
        self._cache_capacity = gauge("cache_capacity_bytes", "The memory budget.")
        self._resident = gauge("resident_models", "Resident models.", "phase")
        self._queue_depth = gauge("queue_depth", "Requests accepted and not yet running.", "priority")
        self._queue_wait = histogram("queue_wait_seconds", "From acceptance to holding a slot.", "priority")
        self._slots = gauge("slots", "Requests the worker can run at once.")
        self._busy_slots = gauge("busy_slots", "Requests running.")
        self._gpu = gauge("gpu_utilization_ratio", "Share of the accelerator in use.", "source")
        self._requests = counter("requests_total", "Requests that ended.", "model", "result")
        self._duration = histogram("request_duration_seconds", "From acceptance to the last token.", "model")
        self._first_token = histogram("time_to_first_token_seconds", "From acceptance to the first token.", "model", "cache")
        self._tokens = counter("tokens_generated_total", "Tokens generated.", "model")
        self._finished = counter("generations_finished_total", "Generations that came to their end, by why it was one.", "model", "reason")
        self._prefill = histogram("prefill_seconds", "From holding a slot to the first token: the prompt is read.", "model")
        self._per_token = histogram(
            "time_per_output_token_seconds", "Between one token and the next, a generation's mean.", "model", buckets=PER_TOKEN_BUCKETS
        )
        self._prompt_tokens = histogram("prompt_tokens", "Tokens of prompts.", "model", buckets=LENGTH_BUCKETS)
        self._completion_tokens = histogram("completion_tokens", "Tokens of whole answers.", "model", buckets=LENGTH_BUCKETS)
        self._resumes = counter("resumes_total", "Generations that were continued here.", "model", "exactness")
        self._migrations = counter("migrations_total", "Generations that other workers were to go on with.", "reason", "result")
        for reason in ("drain", "room"):
            for result in ("handed_over", "stayed"):
                self._migrations.labels(reason, result)
        self._pause = histogram(
            "migration_pause_seconds", "From another worker's handing a generation over to its next token here.", "model", "by"
        )
        self._state_fetches = counter("state_fetches_total", "States of generations that other workers were asked for.", "result")
        self._state_bytes = counter("state_bytes_total", "Bytes of generations' states that went from worker to worker.", "direction")
        self._connected = gauge("decider_connected", "1 while the coordinator or the sidecar takes this worker's reports.", "decider")
        self._draining = gauge("draining", "1 while the worker takes no new requests.")

    def know(self, models: Collection[str]) -> None:
        """What is counted of these models begins at 0. A series that begins at 1 has no rate until 2, and first lookups are misses.

        Where there are more than get labels of their own, those that are asked for first have them, and their series begin then.
        """
        if len(models) > MOST_LABELS:
            return
        for label in map(self._labels.of, models):
            for result in LOOKUP_RESULTS.values():
                self._lookups.labels(label, result)
            for result in ("ok", "failed"):
                self._loads.labels(label, result)
            for result in ("ok", "cancelled", "failed"):
                self._requests.labels(label, result)
            for exactness in ("exact", "approximate"):
                self._resumes.labels(label, exactness)

    def looked_up(self, model: str, result: CacheResult) -> None:
        label, found = self._labels.of(model), LOOKUP_RESULTS[result]
        self._lookups.labels(label, found).inc()
        if result is not CacheResult.HIT:  # a load takes a while: what it will be counted by is scraped at 0 before
            self._first_token.labels(label, found)
            self._load_seconds.labels(label)
            self._evictions.labels(label)

    def load_ended(self, model: str, *, is_ok: bool, seconds: float) -> None:
        """`seconds` counts for loads that ended with a ready model only."""
        self._loads.labels(self._labels.of(model), "ok" if is_ok else "failed").inc()
        if is_ok:
            self._load_seconds.labels(self._labels.of(model)).observe(seconds)

    def watch(self, effect: Effect) -> None:
        """Counts what the core's effects tell."""
        match effect:
            case Grant(job) if job.granted_at is not None:
                self._queue_wait.labels(str(job.priority)).observe(job.granted_at - job.accepted_at)
            case Close(residency, True):
                self._evictions.labels(self._labels.of(residency.name)).inc()

    def generated(self, model: str, tokens: int = 1) -> None:
        self._tokens.labels(self._labels.of(model)).inc(tokens)

    def resumed(self, model: str, *, is_exact: bool) -> None:
        """A generation that another run began goes on here."""
        self._resumes.labels(self._labels.of(model), "exact" if is_exact else "approximate").inc()

    def completed(self, model: str, completed: CompletedEvent, tokens_here: int) -> None:
        """A generation came to its end, with so many of its tokens made here."""
        label, times = self._labels.of(model), completed.times
        self._finished.labels(label, completed.reason.value).inc()
        self._prefill.labels(label).observe(times.prefill_s)
        if tokens_here > 1:
            self._per_token.labels(label).observe(times.decode_s / (tokens_here - 1))
        self._prompt_tokens.labels(label).observe(completed.prompt_tokens)
        self._completion_tokens.labels(label).observe(completed.completion_tokens)

    def migrated(self, reason: str, *, is_handed_over: bool) -> None:
        """A generation was to go on elsewhere; it stays where its caller would not have it continued. `reason` is drain, room or queue."""
        self._migrations.labels(reason, "handed_over" if is_handed_over else "stayed").inc()

    def went_on(self, model: str, pause_s: float, *, used_state: bool) -> None:
        """The first token here of a generation that another worker handed over, by the state that came along or by reading all again."""
        self._pause.labels(self._labels.of(model), "state" if used_state else "replay").observe(pause_s)

    def state_fetched(self, result: str) -> None:
        """`result` is fetched, gone (it was kept no longer) or failed."""
        self._state_fetches.labels(result).inc()

    def state_travelled(self, direction: str, size_bytes: int) -> None:
        """`direction` is sent or received."""
        self._state_bytes.labels(direction).inc(size_bytes)

    def first_token(self, model: str, result: CacheResult, seconds: float) -> None:
        self._first_token.labels(self._labels.of(model), LOOKUP_RESULTS[result]).observe(seconds)

    def request_ended(self, model: str, result: str, seconds: float) -> None:
        """`result` is ok, cancelled (it went on elsewhere, too), failed or refused; durations are those of the ok ones."""
        self._requests.labels(self._labels.of(model), result).inc()
        if result == "ok":
            self._duration.labels(self._labels.of(model)).observe(seconds)

    def refused(self, model: str) -> None:
        """A request was not accepted. Names that no catalogue knows are the caller's, so they count as `other`."""
        self._requests.labels(self._labels.of(model), "refused").inc()

    def connected(self, decider: str, *, is_connected: bool) -> None:
        """`decider` is coordinator or sidecar; one that was never told of has no series."""
        self._connected.labels(decider).set(is_connected)

    def show(self, state: WorkerState) -> None:
        """Sets every gauge to what a report says."""
        self._cache_bytes.set(state.memory_used_bytes)
        self._cache_capacity.set(state.memory_capacity_bytes)
        phases = Tally(status.phase for status in state.models.values())
        for phase in ModelPhase:
            self._resident.labels(phase.value).set(phases[phase])
        for priority in range(PRIORITIES):
            self._queue_depth.labels(str(priority)).set(state.queue_by_priority[priority])
        self._slots.set(state.slots)
        self._busy_slots.set(state.busy_slots)
        for source in (GpuSource.NVML, GpuSource.BUSY_SLOTS):
            if source is state.gpu_source:
                self._gpu.labels(source.value).set(state.gpu_utilization)
            else:
                self._gpu.remove(source.value)
        self._draining.set(state.is_draining)
