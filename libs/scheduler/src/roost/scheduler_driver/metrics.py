"""A scheduler's Prometheus metrics, and the spans of the scheduling requests that are traced."""

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram

from roost.cluster.decision import Action, Decision, PlacementRequest, Tenant
from roost.cluster.errors import NoWorkers, RoostError
from roost.cluster.names import PRIORITIES
from roost.cluster.tracking.worker_entry import WorkerEntry
from roost.infra.auth.tenants import OTHERS
from roost.infra.telemetry.metrics import BoundedLabels
from roost.infra.telemetry.queued import QueuedGauge, QueuedRequest, WaitPlace
from roost.infra.telemetry.tracing import Spans
from roost.scheduler.effects import Effect, ResultEffect
from roost.scheduler.inputs import SchedulerInput
from roost.scheduler.queueing.model_queue import Ticket
from roost.scheduler_driver.observers import Observer
from roost.v1 import scheduler_pb2

# A decision costs from under a microsecond (an index) to milliseconds (a scan of 10,000 workers).
DECISION_BUCKETS_S: Final = (1e-6, 2e-6, 5e-6, 1e-5, 2e-5, 5e-5, 1e-4, 2e-4, 5e-4, 1e-3, 2e-3, 5e-3, 1e-2)

# Up to the scheduler's maximum queueing time.
WAIT_BUCKETS_S: Final = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 120.0, 300.0, 600.0)

BACKGROUND_BUCKETS_S: Final = (0.1, 1.0, 10.0, 60.0, 300.0, 1800.0, 3600.0, 21_600.0)
_SERVE: Final = Action.SERVE  # avoids a Python-level enum lookup and hash per decision
SCHEDULE: Final = "schedule"


def _tenant_of(request: PlacementRequest) -> str:
    return "" if request.tenant is None else request.tenant.name


class DecisionMetrics(Observer):
    """Records scheduling decisions as Prometheus metrics, each labelled with the routing policy's name, `policy`."""

    def __init__(self, registry: CollectorRegistry, policy: str) -> None:
        decisions = Counter(
            "roost_decisions", "Requests assigned to a worker, by policy and action.", ["policy", "action"], registry=registry
        )
        self._decisions = {action: decisions.labels(policy, action.value) for action in Action}
        self._served = self._decisions[_SERVE]
        self._rejections = Counter(
            "roost_refusals",
            "Attempts rejected by the scheduler, by reason. ALL_WORKERS_TRIED: the request has tried every worker that could take it.",
            ["reason"],
            registry=registry,
        )
        self.placed = 0  # requests that have been assigned a worker, for the web console
        self.rejected = 0  # all reasons together, for the web console
        self._decision_seconds = Histogram(
            "roost_decision_seconds",
            "Time to make one scheduling decision, excluding RPC overhead.",
            registry=registry,
            buckets=DECISION_BUCKETS_S,
        )

        waits = Histogram(
            "roost_decider_wait_seconds",
            "Time that requests spent in the scheduler's queue before assignment; excludes requests that never queued.",
            ["priority"],
            buckets=WAIT_BUCKETS_S,
            registry=registry,
        )
        self._waits = [waits.labels(priority) for priority in range(PRIORITIES)]
        self._queued = QueuedGauge(registry)
        self._background: set[Ticket] = set()
        queued = Gauge("roost_decider_background_queued", "Background requests in the scheduler's queue.", registry=registry)
        queued.set_function(lambda: len(self._background))
        self._background_waits = Histogram(
            "roost_decider_background_wait_seconds",
            "Time that background requests spent in the scheduler's queue before each assignment.",
            buckets=BACKGROUND_BUCKETS_S,
            registry=registry,
        )
        self._tenants = BoundedLabels()
        self._tenant_requests = Counter(
            "roost_tenant_requests",
            "Requests by tenant and result (placed, or the rejection reason). Requests without a tenant count as others.",
            ["tenant", "result"],
            registry=registry,
        )
        self._tenant_wait_seconds = Counter(
            "roost_tenant_waited_seconds", "Total time that each tenant's requests spent queued.", ["tenant"], registry=registry
        )
        self._recording = Gauge("roost_recording", "1 while decisions are being written to the --record file.", registry=registry)
        self._recorded_bytes = Counter("roost_recorded_bytes", "Bytes written to the --record file.", registry=registry)
        prewarms = Counter(
            "roost_prewarm",
            "Models loaded ahead of demand, by whether a request arrived before eviction (used) or not (wasted).",
            ["result"],
            registry=registry,
        )
        self._prewarms = {result: prewarms.labels(result) for result in ("used", "wasted")}
        self._prewarmed: Mapping[str, int] = {}

    def update_prewarms(self, prewarmed: Mapping[str, int]) -> None:
        """Update the counters of model loads made ahead of predicted demand. `prewarmed` holds the "used" and "wasted" totals so far."""
        for result, counter in self._prewarms.items():
            counter.inc(prewarmed.get(result, 0) - self._prewarmed.get(result, 0))
        self._prewarmed = dict(prewarmed)

    def update_queued(self, tickets: Iterable[Ticket], tenant_of: Callable[[PlacementRequest], str] = _tenant_of) -> None:
        """Set the gauge of the foreground requests in the scheduler's queue."""
        self._queued.set(QueuedRequest(each.request.model, tenant_of(each.request), WaitPlace.SCHEDULER) for each in tickets)

    def update_recording(self, is_on: bool, more_bytes: int) -> None:  # noqa: FBT001  # the recorder passes both positionally
        """Update the metrics of the decision log file: whether it is being written, and the bytes added. Thread-safe."""
        self._recording.set(is_on)
        self._recorded_bytes.inc(more_bytes)

    def record_request(self, request: PlacementRequest, now: float, outcome: Decision | Ticket | RoostError, elapsed_s: float) -> None:
        del now
        if request.tenant is not None and not isinstance(outcome, Ticket):
            self._count_tenant(request.tenant, outcome)
        if type(outcome) is Decision:
            (self._served if outcome.action is _SERVE else self._decisions[outcome.action]).inc()
            self.placed += 1
            self._decision_seconds.observe(elapsed_s)
        elif isinstance(outcome, RoostError):
            self._count_rejection(request, outcome)
        elif isinstance(outcome, Ticket) and request.is_background:
            self._background.add(outcome)

    def record_cancel(self, ticket: Ticket, now: float) -> None:
        del now
        self._background.discard(ticket)

    def record_event(self, event: SchedulerInput, now: float, effects: Sequence[Effect]) -> None:
        del event
        if effects:
            self.record_timer(now, effects)

    def record_timer(self, now: float, effects: Sequence[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, ResultEffect):
                self._count_dequeued(effect, now)

    def _count_dequeued(self, effect: ResultEffect, now: float) -> None:
        """Count a request that left the scheduler's queue, because it was assigned a worker or rejected."""
        ticket, result = effect
        tenant, is_background = ticket.request.tenant, ticket.request.is_background
        self._background.discard(ticket)
        if tenant is not None:
            self._count_tenant(tenant, result, 0.0 if is_background else now - ticket.since)
        if isinstance(result, RoostError):
            self._count_rejection(ticket.request, result)
            return
        (self._background_waits if is_background else self._waits[ticket.request.priority]).observe(now - ticket.since)
        self._decisions[result.action].inc()
        self.placed += 1

    def _count_rejection(self, request: PlacementRequest, error: RoostError) -> None:
        self.rejected += 1
        is_retry = error.reason == NoWorkers.reason and bool(request.excluded - request.lacking_adapter)
        self._rejections.labels("ALL_WORKERS_TRIED" if is_retry else error.reason).inc()

    def _count_tenant(self, tenant: Tenant, result: Decision | RoostError, waited_s: float = 0.0) -> None:
        label = self._tenants.label_for(tenant.name or OTHERS)
        self._tenant_requests.labels(label, result.reason.lower() if isinstance(result, RoostError) else "placed").inc()
        self._tenant_wait_seconds.labels(label).inc(waited_s)


class ClusterGpuMetrics:
    """Prometheus gauges summed over the GPUs of all serving workers. They have no per-GPU labels, as each worker exports those itself."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self._gpus = Gauge("roost_cluster_gpus", "GPUs of live workers that are not draining.", registry=registry)
        self._bytes = Gauge(
            "roost_cluster_gpu_bytes",
            "Memory of those GPUs, by kind: capacity (for models), used (by models), other (programs), largest_free (on one GPU).",
            ["kind"],
            registry=registry,
        )

    def measure(self, entries: Iterable[WorkerEntry]) -> None:
        """Update the gauges, in O(workers + GPUs)."""
        gpus = [pool for entry in entries if entry.state.pools and entry.is_available for pool in entry.state.pools[1:]]
        self._gpus.set(len(gpus))
        if not gpus:
            self._bytes.clear()
            return
        self._bytes.labels("capacity").set(sum(pool.capacity_bytes for pool in gpus))
        self._bytes.labels("used").set(sum(pool.used_bytes for pool in gpus))
        self._bytes.labels("other").set(sum(pool.other_bytes for pool in gpus))
        self._bytes.labels("largest_free").set(max(max(0, pool.capacity_bytes - pool.used_bytes) for pool in gpus))


class CommandMetrics:
    """Counts commands by type and result."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self._commands = Counter("roost_commands", "Commands to workers, by type and result.", ["command", "result"], registry=registry)

    def record_command(self, command: str, outcome: object) -> None:
        """Count a finished command. `outcome` is a RoostError if the command failed."""
        self._commands.labels(command, outcome.reason.lower() if isinstance(outcome, RoostError) else "ok").inc()


class ScheduleSpans:
    """Tracks the trace and start time of each sampled request on one stream until its response."""

    def __init__(self, spans: Spans) -> None:
        self._spans = spans
        self._open: dict[int | str, tuple[str, float]] = {}

    def on_request(self, message: scheduler_pb2.ScheduleStreamRequest) -> None:
        """Remember when a scheduling request arrived, if its trace is sampled, so that `on_response` can export its span."""
        if self._spans.is_sampled(message.request.traceparent):
            self._open[message.number or message.request.request_id] = (message.request.traceparent, time.time())

    @property
    def is_any_open(self) -> bool:
        return bool(self._open)

    def on_response(self, message: scheduler_pb2.ScheduleStreamResponse) -> None:
        """End a request's span if `message` is its final response rather than a queue position update."""
        if message.HasField("response") or message.HasField("refusal"):
            found = self._open.pop(message.number or message.request_id, None)
            if found is not None:
                export_schedule_span(self._spans, *found, message.response, message.refusal.reason)


def export_schedule_span(
    spans: Spans, traceparent: str, began_s: float, response: scheduler_pb2.ScheduleResponse, error_reason: str
) -> None:
    """Export the span of a request that started at `began_s` (Unix time) and ends now."""
    span = spans.begin(SCHEDULE, traceparent, at_s=began_s, is_server=True)
    if span is None:
        return
    attributes = {
        "roost.request_id": response.request_id,
        "roost.decision_id": response.decision_id,
        "roost.worker_id": response.worker_id,
        "roost.action": scheduler_pb2.Action.Name(response.action).removeprefix("ACTION_").lower(),
        "roost.reason": response.reason,
        "roost.policy": response.policy,
    }
    span.end(error_reason, {} if error_reason else attributes)
