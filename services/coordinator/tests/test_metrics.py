"""The names, types, labels and values of the coordinator's metrics, as Prometheus sees them."""

import random

import pytest
from gpu_reports import GB, gpu_worker
from prometheus_client import CollectorRegistry, generate_latest

from roost.cluster.decision import Decision, PlacementRequest
from roost.cluster.errors import UnknownModel, WorkerSuperseded, WorkerUnreachable
from roost.cluster.view import ClusterView
from roost.cluster.worker_state import ModelPhase, ModelStatus, WorkerState
from roost.coordinator.metrics import CoordinatorMetrics
from roost.scheduler.config import SchedulerConfig
from roost.scheduler.decider import Decider
from roost.scheduler.effects import ResultEffect
from roost.scheduler.inputs import Reported, StreamLost, TimePassed
from roost.scheduler.queueing.model_queue import Ticket

GOLDEN = """\
# TYPE roost_decisions_total counter
roost_decisions_total{action="serve",policy="weighted-score"} 2.0
roost_decisions_total{action="cold_start",policy="weighted-score"} 0.0
roost_decisions_total{action="migrate",policy="weighted-score"} 0.0
# TYPE roost_refusals_total counter
roost_refusals_total{reason="UNKNOWN_MODEL"} 1.0
# TYPE roost_decision_seconds histogram
roost_decision_seconds_bucket{le="1e-06"} 0.0
roost_decision_seconds_bucket{le="2e-06"} 0.0
roost_decision_seconds_bucket{le="5e-06"} 1.0
roost_decision_seconds_bucket{le="1e-05"} 1.0
roost_decision_seconds_bucket{le="2e-05"} 1.0
roost_decision_seconds_bucket{le="5e-05"} 1.0
roost_decision_seconds_bucket{le="0.0001"} 1.0
roost_decision_seconds_bucket{le="0.0002"} 1.0
roost_decision_seconds_bucket{le="0.0005"} 1.0
roost_decision_seconds_bucket{le="0.001"} 1.0
roost_decision_seconds_bucket{le="0.002"} 1.0
roost_decision_seconds_bucket{le="0.005"} 1.0
roost_decision_seconds_bucket{le="0.01"} 1.0
roost_decision_seconds_bucket{le="+Inf"} 1.0
roost_decision_seconds_count 1.0
roost_decision_seconds_sum 3e-06
# TYPE roost_decider_wait_seconds histogram
roost_decider_wait_seconds_bucket{le="0.005",priority="3"} 0.0
roost_decider_wait_seconds_bucket{le="0.01",priority="3"} 0.0
roost_decider_wait_seconds_bucket{le="0.025",priority="3"} 0.0
roost_decider_wait_seconds_bucket{le="0.05",priority="3"} 0.0
roost_decider_wait_seconds_bucket{le="0.1",priority="3"} 0.0
roost_decider_wait_seconds_bucket{le="0.25",priority="3"} 1.0
roost_decider_wait_seconds_bucket{le="0.5",priority="3"} 1.0
roost_decider_wait_seconds_bucket{le="1.0",priority="3"} 1.0
roost_decider_wait_seconds_bucket{le="2.5",priority="3"} 1.0
roost_decider_wait_seconds_bucket{le="5.0",priority="3"} 1.0
roost_decider_wait_seconds_bucket{le="10.0",priority="3"} 1.0
roost_decider_wait_seconds_bucket{le="30.0",priority="3"} 1.0
roost_decider_wait_seconds_bucket{le="60.0",priority="3"} 1.0
roost_decider_wait_seconds_bucket{le="120.0",priority="3"} 1.0
roost_decider_wait_seconds_bucket{le="300.0",priority="3"} 1.0
roost_decider_wait_seconds_bucket{le="600.0",priority="3"} 1.0
roost_decider_wait_seconds_bucket{le="+Inf",priority="3"} 1.0
roost_decider_wait_seconds_count{priority="3"} 1.0
roost_decider_wait_seconds_sum{priority="3"} 0.25
# TYPE roost_queued_requests gauge
# TYPE roost_decider_background_queued gauge
roost_decider_background_queued 0.0
# TYPE roost_decider_background_wait_seconds histogram
roost_decider_background_wait_seconds_bucket{le="0.1"} 0.0
roost_decider_background_wait_seconds_bucket{le="1.0"} 0.0
roost_decider_background_wait_seconds_bucket{le="10.0"} 0.0
roost_decider_background_wait_seconds_bucket{le="60.0"} 0.0
roost_decider_background_wait_seconds_bucket{le="300.0"} 0.0
roost_decider_background_wait_seconds_bucket{le="1800.0"} 0.0
roost_decider_background_wait_seconds_bucket{le="3600.0"} 0.0
roost_decider_background_wait_seconds_bucket{le="21600.0"} 0.0
roost_decider_background_wait_seconds_bucket{le="+Inf"} 0.0
roost_decider_background_wait_seconds_count 0.0
roost_decider_background_wait_seconds_sum 0.0
# TYPE roost_tenant_requests_total counter
# TYPE roost_tenant_waited_seconds_total counter
# TYPE roost_recording gauge
roost_recording 1.0
# TYPE roost_recorded_bytes_total counter
roost_recorded_bytes_total 120.0
# TYPE roost_prewarm_total counter
roost_prewarm_total{result="used"} 0.0
roost_prewarm_total{result="wasted"} 0.0
# TYPE roost_workers gauge
roost_workers{liveness="live"} 1.0
roost_workers{liveness="suspect"} 1.0
roost_workers{liveness="dead"} 0.0
# TYPE roost_worker_alive gauge
roost_worker_alive{worker="worker-1"} 1.0
roost_worker_alive{worker="worker-2"} 1.0
# TYPE roost_report_age_seconds gauge
roost_report_age_seconds 1.5
# TYPE roost_reports_total counter
roost_reports_total{result="accepted"} 1.0
roost_reports_total{result="stale"} 1.0
roost_reports_total{result="invalid"} 1.0
# TYPE roost_superseded_streams_total counter
roost_superseded_streams_total 2.0
# TYPE roost_reservations gauge
roost_reservations 1.0
# TYPE roost_view_version gauge
roost_view_version 3.0
# TYPE roost_workers_wanted gauge
roost_workers_wanted 1.0
# TYPE roost_pool_workers_wanted gauge
roost_pool_workers_wanted{pool="worker"} 1.0
# TYPE roost_cluster_gpus gauge
roost_cluster_gpus 0.0
# TYPE roost_cluster_gpu_bytes gauge
# TYPE roost_worker_problem gauge
roost_worker_problem{model="",problem="suspect",worker="worker-2"} 1.0
# TYPE roost_commands_total counter
roost_commands_total{command="load_model",result="ok"} 1.0
roost_commands_total{command="drain",result="worker_unreachable"} 1.0
# TYPE roost_database_failing gauge
roost_database_failing 0.0
"""


def test_the_exposition_is_as_documented() -> None:
    registry = CollectorRegistry()
    metrics = CoordinatorMetrics(registry, "weighted-score")
    decider = Decider(ClusterView(), SchedulerConfig("c", "weighted-score"), rng=random.Random(1))
    for number in (1, 2):
        state = WorkerState(f"worker-{number}", {"sim-a": ModelStatus("sim-a", ModelPhase.READY)}, epoch=1, sequence=1)
        decider.handle_event(Reported(state, is_streamed=True, stream=number), 0.5)
    decider.handle_event(StreamLost("worker-2", 1, 2), 1.0)

    request = PlacementRequest("r", "sim-a", 3)
    decision = decider.schedule(request, 1.0)
    metrics.record_request(request, 1.0, decision, 3e-6)
    metrics.record_request(request, 1.0, UnknownModel("sim-x"), 1e-6)
    assert isinstance(decision, Decision)
    metrics.record_event(TimePassed(), 1.25, [ResultEffect(Ticket(1, request, 1.0, found_ready=True), decision)])
    metrics.update_recording(True, 120)
    metrics.record_report(is_accepted=True)
    metrics.record_report(is_accepted=False)
    metrics.record_invalid_report()
    superseded = WorkerSuperseded("worker-1", 1, 2)
    for ended_with in (superseded, ExceptionGroup("a stream's tasks", [superseded])):
        with pytest.raises(ExceptionGroup), metrics.counting_superseded():
            raise ended_with
    with metrics.counting_superseded():
        pass
    metrics.commands.record_command("load_model", "done")
    metrics.commands.record_command("drain", WorkerUnreachable("worker-1", "it is gone"))
    metrics.measure(decider, 2.0)

    lines = generate_latest(registry).decode().splitlines(keepends=True)
    of_others = [f'priority="{priority}"' for priority in range(10) if priority != 3]  # all there from the start, and 0
    skipped = ["# HELP ", "_created", *of_others]
    assert "".join(line for line in lines if not any(marker in line for marker in skipped)) == GOLDEN
    assert all(family.documentation for family in registry.collect())


def test_gpu_totals_count_only_the_workers_that_take_requests() -> None:
    registry = CollectorRegistry()
    decider = Decider(ClusterView(), SchedulerConfig("c"), rng=random.Random(1))
    for number, gpus in enumerate((2, 8), start=1):
        decider.handle_event(Reported(gpu_worker(f"worker-{number}", gpus), is_streamed=True, stream=number), 0.5)
    decider.handle_event(StreamLost("worker-2", 1, 2), 1.0)
    CoordinatorMetrics(registry, "expected-wait").measure(decider, 1.0)
    assert registry.get_sample_value("roost_cluster_gpus") == 2
    kinds = ("capacity", "used", "other", "largest_free")
    assert [registry.get_sample_value("roost_cluster_gpu_bytes", {"kind": kind}) / GB for kind in kinds] == [128, 18, 30, 61]
