"""The desired worker count that is exported to an autoscaler."""

from dataclasses import replace

import placement_cases
import pytest
from placement_cases import GB, Case, timings, worker

from roost.cluster.decision import PlacementRequest
from roost.cluster.worker_state import CatalogueModel
from roost.scheduler.autoscaling import PEAK_FOR_S, WorkersWanted

TRAFFIC_S = 120.0


def add_traffic(case: Case, rate: float, *models: str) -> float:
    """Send requests for each model at the given rate per second, and return the time of the last one."""
    for number in range(int(rate * TRAFFIC_S)):
        for model in models:
            case.placer.record_arrival(PlacementRequest("r", model), number / rate)
    return TRAFFIC_S


def measured(memory_gb: int = 100, count: int = 1) -> Case:
    """Workers with 4 slots, on which a request takes 2 seconds."""
    times = timings(llama_7b=(2.0, 1.0), phi_2=(2.0, 1.0))
    capacity = {"slots": 4, "memory_capacity_bytes": memory_gb * GB, "timings": times}
    return Case("expected-wait", [worker(f"w{number}", "llama-7b", **capacity) for number in range(count)])


@pytest.mark.parametrize(("rate", "wanted"), [(0.5, 1), (3.0, 2), (15.0, 10)])
@pytest.mark.parametrize("count", [1, 5])
def test_the_target_slot_utilization_is_four_fifths_at_any_size(rate: float, wanted: int, count: int) -> None:
    case = measured(count=count)
    assert WorkersWanted().update(case.placer.plan_context, add_traffic(case, rate, "llama-7b")) == wanted


def test_models_in_demand_must_fit_in_memory() -> None:
    case = measured(memory_gb=13)
    assert WorkersWanted().update(case.placer.plan_context, add_traffic(case, 0.5, "llama-7b", "phi-2")) == 2


def test_requests_without_a_measured_service_time_add_no_workers() -> None:
    case = Case("expected-wait", [worker("w", "llama-7b", slots=4)])
    assert WorkersWanted().update(case.placer.plan_context, add_traffic(case, 15.0, "llama-7b")) == 1


def test_a_peak_counts_for_a_while_and_then_the_desired_count_drops_to_zero() -> None:
    case, wanted = measured(), WorkersWanted()
    now = add_traffic(case, 15.0, "llama-7b")
    assert [wanted.update(case.placer.plan_context, now + later) for later in (0.0, 0.9 * PEAK_FOR_S, 2.0 * PEAK_FOR_S)] == [10, 10, 0]


def test_minimums_are_a_floor_without_traffic(monkeypatch):
    catalogue = [CatalogueModel(name, "simulated", size * GB, min_copies=2) for name, size in {"a": 9, "b": 9, "c": 5, "huge": 99}.items()]
    monkeypatch.setattr(placement_cases, "MODELS", tuple(catalogue))
    case = Case("expected-wait", [worker("pool-0", memory_capacity_bytes=15 * GB)])
    wanted = WorkersWanted()
    assert (wanted.update(case.placer.plan_context, 0.0), wanted.by_pool) == (4, {"pool": 4})


def test_a_pin_keeps_the_pods_up_to_its_own():
    pinned = worker("pool-2", "phi-2")
    pinned = replace(pinned, models={"phi-2": replace(pinned.models["phi-2"], is_pinned=True)})
    case = Case("expected-wait", [worker("pool-0"), worker("pool-1"), pinned, worker("pool-3")])
    assert WorkersWanted().update(case.placer.plan_context, 0.0) == 3


def test_a_model_that_fits_no_worker_asks_for_none():
    case = Case("expected-wait", [worker("w", slots=4, memory_capacity_bytes=GB, timings=timings(llama_7b=(2.0, 1.0)))])
    assert WorkersWanted().update(case.placer.plan_context, add_traffic(case, 15.0, "llama-7b")) == 0


def test_a_pool_is_asked_for_the_work_of_its_own_replicas():
    capacity = {"slots": 4, "memory_capacity_bytes": 100 * GB, "timings": timings(llama_7b=(2.0, 1.0), phi_2=(2.0, 1.0))}
    case, wanted = Case("expected-wait", [worker("gpu-0", "llama-7b", **capacity), worker("cpu-0", "phi-2", **capacity)]), WorkersWanted()
    wanted.update(case.placer.plan_context, add_traffic(case, 15.0, "llama-7b"))
    assert wanted.by_pool == {"gpu": 10, "cpu": 0}
