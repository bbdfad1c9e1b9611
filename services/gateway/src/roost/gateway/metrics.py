"""The gateway's Prometheus metrics. All labels have bounded cardinality."""

from __future__ import annotations

from typing import Final, TypeAlias

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram

from roost.service.auth.tenants import OTHERS
from roost.service.telemetry.labels import BoundedLabels, cache_children

_TTFT_BUCKETS_S: Final = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 120.0, 300.0, 600.0)
_LATENCY_BUCKETS_S: Final = (0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0, 1800.0)

Exemplar: TypeAlias = dict[str, str] | None
"""The `trace_id` of a sampled request, which links a latency sample to its trace."""


class GatewayMetrics:
    """Request counts, token counts, latency and TTFT of the gateway."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self._running = Gauge("roost_gateway_running", "Generation requests in progress.", registry=registry)
        self._requests = Counter(
            "roost_gateway_requests",
            "Finished generation requests, by result: ok, cancelled (the client disconnected), or the error reason.",
            ["protocol", "result"],
            registry=registry,
        )
        self._tenants = BoundedLabels()
        self._tenant_requests = Counter(
            "roost_gateway_tenant_requests",
            "Finished generation requests, by tenant and result. Requests without a tenant count as others.",
            ["tenant", "result"],
            registry=registry,
        )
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
            "Time to first token (TTFT), including cold starts.",
            ["protocol"],
            registry=registry,
            buckets=_TTFT_BUCKETS_S,
        )
        self._tokens = Counter("roost_gateway_tokens", "Tokens sent to clients.", ["protocol"], registry=registry)
        self._resumes = Counter(
            "roost_gateway_resumes", "Times that a generation resumed transparently on another worker.", registry=registry
        )
        cache_children(self._first_token, self._seconds, self._requests, self._tenant_requests, self._tokens)

    def record_start(self) -> None:
        self._running.inc()

    def withdraw_start(self) -> None:
        """Undo `record_start` for a request that is about to start again."""
        self._running.dec()

    def record_ttft(self, protocol: str, seconds: float, exemplar: Exemplar = None) -> None:
        self._first_token.labels(protocol).observe(seconds, exemplar)

    def record_latency(self, protocol: str, seconds: float, exemplar: Exemplar = None) -> None:
        self._seconds.labels(protocol).observe(seconds, exemplar)

    def record_group_choice(self, group: str, model: str, result: str) -> None:
        self._group_requests.labels(self._names.label_for(group), self._names.label_for(model), result).inc()

    def record_end(self, protocol: str, tenant: str, result: str, *, tokens: int, resumes: int) -> None:
        self._running.dec()
        self._requests.labels(protocol, result).inc()
        self._tenant_requests.labels(self._tenants.label_for(tenant or OTHERS), result).inc()
        self._tokens.labels(protocol).inc(tokens)
        if resumes:
            self._resumes.inc(resumes)
