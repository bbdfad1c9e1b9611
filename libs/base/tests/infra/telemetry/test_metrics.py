import asyncio
import gc

from hang_timeout import HANG_TIMEOUT_S
from prometheus_client import CollectorRegistry, generate_latest

from roost.infra.telemetry.metrics import ServiceMetrics


def test_the_exposition_holds_what_every_service_has(registry: CollectorRegistry) -> None:
    ServiceMetrics("service", registry)
    names = {line.split()[2] for line in generate_latest(registry).decode().splitlines() if line.startswith("# TYPE")}
    assert {name for name in names if name.startswith("roost_")} == {
        "roost_build_info",
        "roost_config_file_broken",
        "roost_event_loop_lag_seconds",
        "roost_gc_pause_seconds",
        "roost_grpc_handled_total",
        "roost_grpc_handling_seconds",
        "roost_log_write_errors_total",
    }
    assert {"process_resident_memory_bytes", "python_info", "python_gc_collections_total"} <= names


def test_config_files_that_are_not_configured_are_exported_as_not_broken(registry: CollectorRegistry) -> None:
    gc.collect()  # drop the file readers of earlier tests
    ServiceMetrics("service", registry)
    assert [registry.get_sample_value("roost_config_file_broken", {"file": kind}) for kind in ("tenants", "tokens")] == [0, 0]


def test_two_services_in_one_process_do_not_share_a_registry() -> None:
    for name in ("coordinator", "worker"):
        registry = CollectorRegistry()
        ServiceMetrics(name, registry)
        assert registry.get_sample_value("roost_build_info", {"service": name, "version": "0.7.0"}) == 1


async def test_the_lag_of_the_event_loop_is_sampled(registry: CollectorRegistry) -> None:
    metrics = ServiceMetrics("service", registry)
    async with asyncio.timeout(HANG_TIMEOUT_S), asyncio.TaskGroup() as tasks:
        sampling = tasks.create_task(metrics.measure_event_loop_lag(0.01))
        while (registry.get_sample_value("roost_event_loop_lag_seconds_count") or 0) <= 3:
            assert not sampling.done()
            await asyncio.sleep(0.01)
        sampling.cancel()


async def test_garbage_collector_pauses_are_exported_while_the_service_runs(registry: CollectorRegistry) -> None:
    measuring = asyncio.create_task(ServiceMetrics("service", registry).measure_event_loop_lag())
    await asyncio.sleep(0)
    gc.collect(0)
    measuring.cancel()
    await asyncio.wait({measuring})
    paused_s = registry.get_sample_value("roost_gc_pause_seconds_sum")
    assert paused_s
    gc.collect(0)
    assert registry.get_sample_value("roost_gc_pause_seconds_sum") == paused_s
