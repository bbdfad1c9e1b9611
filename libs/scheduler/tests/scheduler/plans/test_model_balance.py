"""Rebalancing models when memory is full: 2 workers with 1 slot and memory for 2 models each, 0.1 s per response, 1 s per load."""

from collections.abc import Mapping
from dataclasses import replace

import pytest
from placement_cases import GB, Case, worker

from roost.cluster.decision import Cost, PlacementRequest
from roost.cluster.worker_state import CatalogueModel, ModelTiming, WorkerState
from roost.scheduler.plans.replication.controller import ReplicaController
from roost.scheduler.policies.choice import Deferral

CATALOGUE = tuple(CatalogueModel(name, "simulated", 5 * GB) for name in "abcd")
UNEVEN = {"a": 7, "b": 5, "c": 2, "d": 3}  # requests a second


def holding(node_id: str, models: str, **fields: object) -> WorkerState:
    full = {"memory_capacity_bytes": 10 * GB, "memory_used_bytes": 10 * GB, "timings": dict.fromkeys("abcd", ModelTiming(0.1, 1.0))}
    return worker(node_id, *models, **full | {"catalogue": CATALOGUE} | fields)


IDLE_C = UNEVEN | {"c": 0}
TOO_MANY = {"b": 0.1, "d": 0.1}  # with these in use too, the models must take turns


def planned_loads(rates: Mapping[str, float], other: WorkerState, waited_s: float = 100.0, queued_model: str = "b") -> list[str]:
    placer = Case("expected-wait", [holding("busy", "ab"), other]).placer
    placer.demand.set_remote_rates("another scheduler", tuple(rates.items()))
    placer.advance(1.0)
    placer.demand.add_queued(queued_model)
    loads = ReplicaController(placer.plan_context, ["housing"]).on_wait(PlacementRequest("r", "a"), Deferral(0.1, Cost(waited_s)), 0, 1.0)
    return [f"{load.node_id}: {load.model} for {' '.join(map(str, load.in_place_of))}" for load in loads]


@pytest.mark.parametrize(
    ("rates", "changes"),
    [
        pytest.param(UNEVEN, [], id="every other model needs its only replica"),
        pytest.param(IDLE_C, ["quiet: a for c"], id="a replica replaces an unused model"),
        pytest.param({"a": 7, "b": 3, "c": 5, "d": 4}, [], id="both are as busy"),
        pytest.param({"a": 12, "b": 2, "c": 2, "d": 2}, [], id="a swap would only move the queue"),
        pytest.param({"a": 3, "b": 2}, ["quiet: a for c"], id="at one slot that is half busy, half of the requests wait"),
        pytest.param({"a": 1, "b": 1}, [], id="no worker is busy"),
    ],
)
def test_a_model_moves_if_that_evens_out_worker_load(rates: Mapping[str, int], changes: list[str]) -> None:
    assert planned_loads(rates, holding("quiet", "cd")) == changes


@pytest.mark.parametrize(
    ("rates", "changes"),
    [
        pytest.param(TOO_MANY | {"a": 15, "c": 3}, ["quiet: a for c"], id="the other's queue grows without end"),
        pytest.param(TOO_MANY | {"a": 9, "c": 3}, [], id="the other's worker keeps up"),
        pytest.param(TOO_MANY | {"a": 15, "c": 7}, [], id="it is too busy to take turns"),
        pytest.param({"a": 15, "c": 3}, [], id="each model in use can have a first replica"),
    ],
)
def test_a_model_gives_up_a_dedicated_worker_only_to_a_model_with_too_few(rates: Mapping[str, int], changes: list[str]) -> None:
    lone = holding("quiet", "c", memory_capacity_bytes=5 * GB, memory_used_bytes=5 * GB)
    assert planned_loads(rates, lone, waited_s=1000.0, queued_model="a") == changes


def test_nothing_moves_until_the_accumulated_queueing_delay_pays_for_it() -> None:
    assert planned_loads(IDLE_C, holding("quiet", "cd"), waited_s=0.5) == []


def test_a_pinned_model_stays() -> None:
    state = holding("quiet", "cd")
    pinned = replace(state, models={**state.models, "c": replace(state.models["c"], is_pinned=True)})
    assert planned_loads(IDLE_C, pinned) == []


def test_nothing_goes_to_a_worker_that_cannot_load_it() -> None:
    assert planned_loads(IDLE_C, holding("quiet", "cd", catalogue=CATALOGUE[2:])) == []


def test_a_worker_with_a_queue_is_not_considered_lightly_loaded() -> None:
    assert planned_loads(IDLE_C, holding("quiet", "cd", busy_slots=1, queue_depth=2)) == []
