"""The metrics of saved conversations, and of what a KV cache that is too small or has lost a prompt costs its requests."""

from collections.abc import Callable

from prometheus_client import CollectorRegistry, Counter, Gauge

from roost.infra.telemetry.metrics import BoundedLabels


class KvCacheMetrics:
    """`models` bounds the label of that name."""

    def __init__(self, registry: CollectorRegistry, models: BoundedLabels) -> None:
        def counter(name: str, text: str, *labels: str) -> Counter:
            return Counter(f"roost_{name}", text, labels, registry=registry)

        self._models = models
        self._saved_bytes = Gauge(
            "roost_saved_conversation_bytes", "Disk space that the KV caches of saved conversations take.", registry=registry
        )
        self._conversations = counter(
            "conversation_events_total",
            "Saves, restores, copies from other workers and evictions of conversations, and those that failed or were not reused.",
            "event",
        )
        self._misses = counter(
            "prompt_cache_misses_total", "Requests that computed tokens again on llama.cpp, by reason.", "model", "reason"
        )
        self._pauses = counter("response_pauses_total", "Times that a running response paused for space in the KV cache.", "model")
        self._held_s = counter("tool_call_held_seconds_total", "Time for which tool calls were held for space in the KV cache.", "model")

    def init_series(self, label: str) -> None:
        """Create a model's series at 0."""
        self._pauses.labels(label)
        self._held_s.labels(label)

    def watch_conversations(self, size_bytes: Callable[[], int]) -> None:
        """Export the size of the worker's saved conversations, and create the series of their events."""
        self._saved_bytes.set_function(size_bytes)
        for event in ("saved", "restored", "copied", "evicted", "save_failed", "restore_failed", "not_reused"):
            self._conversations.labels(event)

    def conversation_event(self, event: str) -> None:
        self._conversations.labels(event).inc()

    def prompt_missed(self, model: str, reason: str) -> None:
        self._misses.labels(self._models.label_for(model), reason).inc()

    def paused(self, model: str) -> None:
        self._pauses.labels(self._models.label_for(model)).inc()

    def held(self, model: str, seconds: float) -> None:
        self._held_s.labels(self._models.label_for(model)).inc(seconds)
