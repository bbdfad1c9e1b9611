"""The gateway's Prometheus metrics. All labels have bounded cardinality."""

from collections import Counter as Tally
from collections.abc import Iterable, Mapping
from typing import Final

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, Summary

from roost.infra.auth.tenants import OTHERS
from roost.infra.telemetry.collectors import SnapshotGauge
from roost.infra.telemetry.metrics import OTHER, BoundedLabels, cache_children
from roost.infra.telemetry.queued import QueuedGauge

_TTFT_BUCKETS_S: Final = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 15.0, 20.0, 30.0, 45.0, 60.0, 120.0, 300.0, 600.0)
_LATENCY_BUCKETS_S: Final = (0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 120.0, 300.0, 600.0, 1800.0)
_WAIT_BUCKETS_S: Final = (0.1, 1.0, 10.0, 60.0, 300.0)
_PROTOCOLS: Final = ("anthropic", "grpc", "ollama", "open-inference", "openai")
_PHASES: Final = ("queue", "load", "prefill")
# recording.rules.yml and scripts/dashboards/expressions.py list these too.
CALLERS_FAULTS: Final = (
    "invalid_field",
    "not_allowed",
    "not_identified",
    "not_served_here",
    "quota_exceeded",
    "tenant_limit",
    "unknown_model",
)
_USUAL_FAILURES: Final = (
    "cluster_unreachable",
    "deadline_impossible",
    "engine_failed",
    "gave_up",
    "generation_interrupted",
    "internal",
    "model_load_failed",
    "model_server_error",
    "model_too_large",
    "no_capacity",
    "no_worker_took_it",
    "no_workers",
    "timed_out",
)
_OUTCOMES: Final[Mapping[str, str]] = {"ok": "ok", "cancelled": "cancelled", **dict.fromkeys(CALLERS_FAULTS, "rejected")}

type Exemplar = dict[str, str] | None
"""The `trace_id` of a sampled request, which links a latency sample to its trace."""


def is_failure(result: str) -> bool:
    """Return whether a request's result counts against the cluster."""
    return result not in _OUTCOMES


class GatewayMetrics:
    """Request counts, token counts, latency and TTFT of the gateway."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self._running = Gauge("roost_gateway_running", "Generation requests in progress.", registry=registry)
        text = "Finished requests, each once, by result: ok, cancelled, gave_up (left after 10 s without output), or the error reason."
        self._requests = Counter("roost_gateway_requests", text, ["protocol", "result"], registry=registry)
        self._tenants = BoundedLabels()
        text = "Finished requests, by tenant and result. Requests without a tenant count as others."
        self._tenant_requests = Counter("roost_gateway_tenant_requests", text, ["tenant", "result"], registry=registry)
        self._models = BoundedLabels()
        text = "Finished requests, by model and outcome: ok, cancelled, rejected (the caller's fault) or failed."
        self._model_requests = Counter("roost_gateway_model_requests", text, ["model", "outcome"], registry=registry)
        text = (
            "Time that served or abandoned requests spent before their first token, by phase: queue, load, or prefill if that was observed."
        )
        self._waits = Summary("roost_gateway_wait_seconds", text, ["model", "phase"], registry=registry)
        text = "Time that served or abandoned requests spent in queues and loads, by tenant."
        self._tenant_waits = Histogram("roost_gateway_tenant_wait_seconds", text, ["tenant"], registry=registry, buckets=_WAIT_BUCKETS_S)
        text = "The highest share of a daily or monthly quota that one of a tenant's keys has used."
        self._quotas = SnapshotGauge("roost_gateway_quota_used_ratio", text, ["tenant"], registry)
        self.queued = QueuedGauge(registry)
        text = "Requests that have had no token for 30 s. An unstreamed response of a model server counts only until it starts."
        self._stalled = SnapshotGauge("roost_gateway_stalled_requests", text, ["model"], registry)
        self._names = BoundedLabels()
        self._group_requests = Counter(
            "roost_gateway_group_requests",
            "Finished requests for a model group, by the model that got them last and their result.",
            ["group", "model", "result"],
            registry=registry,
        )
        self._seconds = Histogram(
            "roost_gateway_request_seconds",
            "Latency from arrival to the last token.",
            ["protocol"],
            registry=registry,
            buckets=_LATENCY_BUCKETS_S,
        )
        self._first_token = Histogram(
            "roost_gateway_first_token_seconds",
            "Time to first token (TTFT), including cold starts. An unstreamed response counts until its prefill ended, if that is known.",
            ["protocol"],
            registry=registry,
            buckets=_TTFT_BUCKETS_S,
        )
        text = "Waits of the requests that gave up or timed out before their first token."
        self._vain_waits = Summary("roost_gateway_unanswered_seconds", text, registry=registry)
        self._tokens = Counter("roost_gateway_tokens", "Tokens sent to clients.", ["protocol"], registry=registry)
        self._resumes = Counter(
            "roost_gateway_resumes", "Times that a generation resumed transparently on another worker.", registry=registry
        )
        cache_children(self._first_token, self._seconds, self._tokens, self._waits, self._tenant_waits)
        cache_children(self._requests, self._tenant_requests, self._model_requests)
        for protocol in _PROTOCOLS:
            self._first_token.labels(protocol)
            for result in (*_OUTCOMES, *_USUAL_FAILURES):
                self._requests.labels(protocol, result)

    def init_series(self, models: Iterable[str], tenants: Iterable[str]) -> None:
        """Create the series of these models and tenants at 0, because `rate()` does not see what a series has at its first scrape."""
        for model in {self._models.label_for(name) for name in models}:
            for outcome in {*_OUTCOMES.values(), "failed"}:
                self._model_requests.labels(model, outcome)
            for phase in _PHASES:
                self._waits.labels(model, phase)
        for tenant in {self._tenants.label_for(name) for name in (OTHERS, *tenants)}:
            self._tenant_requests.labels(tenant, "ok")
            self._tenant_waits.labels(tenant)

    def set_quotas(self, shares: Iterable[tuple[str, float]]) -> None:
        """Export the used shares of the keys' quotas, each with its key's tenant."""
        ascending = sorted(shares, key=lambda each: each[1])
        self._quotas.set({(self._tenants.label_for(tenant or OTHERS),): share for tenant, share in ascending})

    def set_stalled(self, models: Iterable[str]) -> None:
        """Export the stalled requests, given the model of each."""
        self._stalled.set(Tally((self._models.label_for(model),) for model in models))

    def record_start(self) -> None:
        self._running.inc()

    def withdraw_start(self) -> None:
        """Undo `record_start` for a request that is about to start again."""
        self._running.dec()

    def record_ttft(self, protocol: str, seconds: float, exemplar: Exemplar = None) -> None:
        self._first_token.labels(protocol).observe(seconds, exemplar)

    def record_unanswered(self, seconds: float) -> None:
        self._vain_waits.observe(seconds)

    def record_latency(self, protocol: str, seconds: float, exemplar: Exemplar = None) -> None:
        self._seconds.labels(protocol).observe(seconds, exemplar)

    def record_group_choice(self, group: str, model: str, result: str) -> None:
        self._group_requests.labels(self._names.label_for(group), self._names.label_for(model), result).inc()

    def record_end(self, protocol: str, *, tokens: int, resumes: int) -> None:
        """Count the end of a generation. A request may have several."""
        self._running.dec()
        self._tokens.labels(protocol).inc(tokens)
        if resumes:
            self._resumes.inc(resumes)

    def record_result(self, protocol: str, model: str, tenant: str, result: str) -> None:
        """Count a client's request. `model` is empty if it is unknown."""
        self._requests.labels(protocol, result).inc()
        self._tenant_requests.labels(self._tenants.label_for(tenant or OTHERS), result).inc()
        self._model_requests.labels(self._models.label_for(model) if model else OTHER, _OUTCOMES.get(result, "failed")).inc()

    def record_waits(self, model: str, tenant: str, queued_s: float, load_s: float, prefill_s: float | None) -> None:
        """Record where a request's wait went. `prefill_s` is None if nobody has seen its end."""
        label = self._models.label_for(model)
        self._waits.labels(label, "queue").observe(queued_s)
        self._waits.labels(label, "load").observe(load_s)
        if prefill_s is not None:
            self._waits.labels(label, "prefill").observe(prefill_s)
        self._tenant_waits.labels(self._tenants.label_for(tenant or OTHERS)).observe(queued_s + load_s)
