"""The worker's Prometheus exposition, compared with a golden file."""

import re
from dataclasses import replace

from gpu_reports import GB, gpu_worker
from prometheus_client import CollectorRegistry, generate_latest
from tier_reports import tiered_worker

from roost.cluster.replica import Replica
from roost.cluster.worker_state import CacheResult, GpuSource, ModelPhase, ModelStatus, WorkerState
from roost.infra.telemetry.metrics import MAX_LABELS
from roost.worker.core.cache.residency import Lease, Residency
from roost.worker.core.effects import Grant
from roost.worker.core.jobs import Job
from roost.worker.engines.interface import FinishReason
from roost.worker.metrics import LOOKUP_RESULTS, WorkerMetrics
from roost.worker.requests.generation import CompletedEvent, PhaseTimes

GOLDEN = """\
roost_background_requests 0.0
roost_busy_slots 1.0
roost_cache_bytes 40.0
roost_cache_capacity_bytes 100.0
roost_cache_lookups_total{model="a",result="hit"} 1.0
roost_cache_lookups_total{model="a",result="join"} 1.0
roost_cache_lookups_total{model="a",result="miss"} 1.0
roost_completion_tokens_count{model="a"} 1.0
roost_completion_tokens_sum{model="a"} 21.0
roost_decider_connected{decider="coordinator"} 1.0
roost_draining 0.0
roost_evictions_total{model="a"} 1.0
roost_generations_finished_total{model="a",reason="length"} 1.0
roost_gpu_lost{problem=""} 0.0
roost_gpu_utilization_ratio{source="busy_slots"} 0.5
roost_loading_seconds_total 0.0
roost_migration_pause_seconds_count{by="state",model="a"} 1.0
roost_migration_pause_seconds_sum{by="state",model="a"} 0.125
roost_migrations_total{reason="drain",result="handed_over"} 0.0
roost_migrations_total{reason="drain",result="stayed"} 1.0
roost_migrations_total{reason="room",result="handed_over"} 1.0
roost_migrations_total{reason="room",result="stayed"} 0.0
roost_model_load_seconds_count{model="a"} 1.0
roost_model_load_seconds_sum{model="a"} 0.3
roost_model_loads_total{model="a",result="failed"} 1.0
roost_model_loads_total{model="a",result="ok"} 1.0
roost_model_unloads_total{model="a",reason="crashed"} 0.0
roost_model_unloads_total{model="a",reason="evicted"} 0.0
roost_model_unloads_total{model="a",reason="idle"} 0.0
roost_prefill_seconds_count{model="a"} 1.0
roost_prefill_seconds_sum{model="a"} 0.5
roost_prompt_tokens_count{model="a"} 1.0
roost_prompt_tokens_sum{model="a"} 7.0
roost_queue_depth{priority="0"} 2.0
roost_queue_depth{priority="1"} 0.0
roost_queue_depth{priority="2"} 0.0
roost_queue_depth{priority="3"} 0.0
roost_queue_depth{priority="4"} 0.0
roost_queue_depth{priority="5"} 0.0
roost_queue_depth{priority="6"} 0.0
roost_queue_depth{priority="7"} 0.0
roost_queue_depth{priority="8"} 0.0
roost_queue_depth{priority="9"} 1.0
roost_queue_wait_seconds_count{priority="0"} 1.0
roost_queue_wait_seconds_sum{priority="0"} 0.25
roost_request_duration_seconds_count{model="a"} 1.0
roost_request_duration_seconds_sum{model="a"} 2.0
roost_requests_total{model="a",result="cancelled"} 1.0
roost_requests_total{model="a",result="failed"} 1.0
roost_requests_total{model="a",result="ok"} 1.0
roost_requests_total{model="a",result="refused"} 1.0
roost_resident_models{phase="loading"} 0.0
roost_resident_models{phase="ready"} 1.0
roost_resumes_total{exactness="approximate",model="a"} 1.0
roost_resumes_total{exactness="exact",model="a"} 2.0
roost_saved_conversation_bytes 0.0
roost_slots 2.0
roost_state_bytes_total{direction="received"} 3.7e+06
roost_state_fetches_total{result="fetched"} 1.0
roost_tier_bytes{tier="adapter"} 0.0
roost_tier_bytes{tier="asleep"} 0.0
roost_tier_bytes{tier="disk"} 0.0
roost_tier_bytes{tier="fetching"} 0.0
roost_tier_bytes{tier="ready"} 40.0
roost_tier_models{tier="adapter"} 0.0
roost_tier_models{tier="asleep"} 0.0
roost_tier_models{tier="disk"} 0.0
roost_tier_models{tier="fetching"} 0.0
roost_tier_models{tier="ready"} 1.0
roost_time_per_output_token_seconds_count{model="a"} 1.0
roost_time_per_output_token_seconds_sum{model="a"} 0.25
roost_time_to_first_token_seconds_count{cache="hit",model="a"} 1.0
roost_time_to_first_token_seconds_count{cache="join",model="a"} 0.0
roost_time_to_first_token_seconds_count{cache="miss",model="a"} 0.0
roost_time_to_first_token_seconds_sum{cache="hit",model="a"} 0.5
roost_time_to_first_token_seconds_sum{cache="join",model="a"} 0.0
roost_time_to_first_token_seconds_sum{cache="miss",model="a"} 0.0
roost_tokens_generated_total{model="a"} 1.0
"""


def exposition(registry: CollectorRegistry) -> str:
    """Return the series, without those that test_sleep_metrics.py checks."""
    lines = generate_latest(registry).decode().splitlines()
    return "".join(f"{line}\n" for line in sorted(lines) if not re.search(r"^#|_bucket|_created|^roost_sleep|^roost_wake_", line))


def state(source: GpuSource = GpuSource.BUSY_SLOTS) -> WorkerState:
    return WorkerState(
        node_id="w",
        models={"a": ModelStatus("a", ModelPhase.READY, 40)},
        queue_depth=3,
        queue_by_priority=(2, 0, 0, 0, 0, 0, 0, 0, 0, 1),
        gpu_utilization=0.5,
        gpu_source=source,
        memory_capacity_bytes=100,
        memory_used_bytes=40,
        slots=2,
        busy_slots=1,
    )


def test_the_exposition_is_what_dashboards_rely_on() -> None:
    registry = CollectorRegistry()
    metrics = WorkerMetrics(registry)
    for result in LOOKUP_RESULTS:
        metrics.record_lookup("a", result)
    metrics.load_ended("a", is_ok=True, seconds=0.3)
    metrics.load_ended("a", is_ok=False, seconds=0.0)
    metrics.evicted("a")
    residency = Residency(1, Replica("a"), 40)
    metrics.observe_effect(Grant(Job(Replica("a"), 0, 1.0, CacheResult.HIT, Lease(residency), granted_at=1.25)))
    metrics.first_token("a", CacheResult.HIT, 0.5)
    metrics.generated("a")
    times = PhaseTimes(queued_s=0.0, load_s=0.0, prefill_s=0.5, decode_s=2.5)
    metrics.completed("a", CompletedEvent(FinishReason.LENGTH, 7, 21, times, CacheResult.HIT, resumes=1), tokens_here=11)
    for is_exact in (True, True, False):
        metrics.resumed("a", is_exact=is_exact)
    metrics.migrated("room", is_handed_over=True)
    metrics.migrated("drain", is_handed_over=False)
    metrics.record_migration_pause("a", 0.125, used_kv_cache=True)
    metrics.record_kv_fetch("fetched")
    metrics.record_kv_bytes("received", 3_700_000)
    for ended in ("ok", "cancelled", "failed"):
        metrics.request_ended("a", ended, 2.0)
    metrics.record_rejection("a")
    metrics.connected("coordinator", is_connected=True)
    metrics.update_gauges(state())
    assert exposition(registry) == GOLDEN


def test_only_the_gpu_metric_source_in_use_is_exported() -> None:
    registry = CollectorRegistry()
    metrics = WorkerMetrics(registry)
    metrics.update_gauges(state(GpuSource.BUSY_SLOTS))
    metrics.update_gauges(state(GpuSource.NVML))
    shown = [line for line in exposition(registry).splitlines() if line.startswith("roost_gpu_utilization")]
    assert shown == ['roost_gpu_utilization_ratio{source="nvml"} 0.5']


def test_counters_of_a_known_model_start_at_zero() -> None:
    registry = CollectorRegistry()
    metrics = WorkerMetrics(registry)
    metrics.init_series(["a"])
    for result in LOOKUP_RESULTS.values():
        assert registry.get_sample_value("roost_cache_lookups_total", {"model": "a", "result": result}) == 0
    for name in ("roost_model_loads_total", "roost_requests_total"):
        assert registry.get_sample_value(name, {"model": "a", "result": "failed"}) == 0
    metrics.record_lookup("a", CacheResult.COLD_START)
    assert registry.get_sample_value("roost_time_to_first_token_seconds_count", {"model": "a", "cache": "miss"}) == 0


def test_requested_models_get_the_labels_when_models_exceed_the_label_limit() -> None:
    registry = CollectorRegistry()
    metrics = WorkerMetrics(registry)
    metrics.init_series([f"m{number}" for number in range(MAX_LABELS + 1)])
    metrics.record_lookup(f"m{MAX_LABELS}", CacheResult.HIT)
    shown = [line for line in exposition(registry).splitlines() if line.startswith("roost_cache_lookups_total")]
    assert shown == [f'roost_cache_lookups_total{{model="m{MAX_LABELS}",result="hit"}} 1.0']


def test_models_beyond_the_label_limit_count_as_other() -> None:
    registry = CollectorRegistry()
    metrics = WorkerMetrics(registry)
    for number in range(MAX_LABELS + 10):
        metrics.evicted(f"m{number}")
    shown = [line for line in exposition(registry).splitlines() if line.startswith("roost_evictions_total")]
    assert len(shown) == MAX_LABELS + 1
    assert 'roost_evictions_total{model="other"} 10.0' in shown


def test_each_pool_has_its_series_and_an_evicted_model_loses_its_own() -> None:
    registry = CollectorRegistry()
    metrics, report = WorkerMetrics(registry), gpu_worker("w", 4)
    metrics.update_gauges(report)
    value = registry.get_sample_value
    assert value("roost_pool_capacity_bytes", {"pool": "gpu1"}) == 49 * GB
    assert value("roost_pool_other_bytes", {"pool": "gpu1"}) == 30 * GB
    assert value("roost_pool_used_bytes", {"pool": "host"}) == 1.5 * GB
    assert [value("roost_pool_utilization_ratio", {"pool": pool}) for pool in ("host", "gpu0")] == [None, 0.8]
    assert [value("roost_pool_model_bytes", {"pool": f"gpu{at}", "model": "llama-70b"}) for at in range(4)] == [
        None,
        None,
        70 * GB,
        70 * GB,
    ]
    metrics.update_gauges(replace(report, models={"qwen3-8b": report.models["qwen3-8b"]}))
    assert "llama-70b" not in exposition(registry)


def test_each_tier_has_its_series_and_a_finished_fetch_loses_its_own() -> None:
    registry = CollectorRegistry()
    metrics, report = WorkerMetrics(registry), tiered_worker("w")
    metrics.update_gauges(report)
    value = registry.get_sample_value
    assert [value("roost_tier_bytes", {"tier": tier}) for tier in ("ready", "asleep", "disk")] == [16 * GB, 9 * GB, GB]
    assert value("roost_tier_models", {"tier": "adapter"}) == 1
    assert [value(f"roost_fetch_{kind}_bytes", {"model": "llama-70b"}) for kind in ("received", "size")] == [10 * GB, 40 * GB]
    assert [value("roost_fetch_bytes_per_second", {"source": source}) for source in ("hub", "peer")] == [8e7, None]
    assert value("roost_model_wake_seconds", {"model": "gemma-4b"}) == 1.5
    metrics.update_gauges(replace(report, stored={}))
    assert "llama-70b" not in exposition(registry)
    assert value("roost_tier_models", {"tier": "fetching"}) == 0
