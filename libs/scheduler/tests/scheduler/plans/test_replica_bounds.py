"""Schedulers enforce the minimum and maximum replica counts of catalogue entries."""

import random
from dataclasses import replace

import pytest
from placement_cases import GB, MODELS, timings, worker

from roost.cluster.decision import Decision, PlacementRequest
from roost.cluster.memory.victims import Victims
from roost.cluster.models.known_models import KnownModels
from roost.cluster.replica import Replica
from roost.cluster.view import ClusterView
from roost.cluster.worker_state import CatalogueModel, WorkerState
from roost.scheduler.config import SchedulerConfig
from roost.scheduler.decider import Decider
from roost.scheduler.effects import Effect, LoadEffect, MigrateEffect
from roost.scheduler.inputs import Reported, TimePassed
from roost.scheduler.recording.catalogue_json import catalogue_from_json, catalogue_to_json

LOADS = timings(llama_7b=(10.0, 0.1), phi_2=(10.0, 0.1))


def spacious_worker(node_id: str, *ready: str, **fields: object) -> WorkerState:
    used = {"memory_capacity_bytes": 20 * GB, "memory_used_bytes": 5 * GB * len(ready), "slots": 1, "timings": LOADS}
    return worker(node_id, *ready, **used | fields)


def decider(*workers: WorkerState, least: int = 0, most: int = 0, **config: object) -> Decider:
    """Build a scheduler with these replica bounds for llama-7b."""
    wanted = tuple(replace(each, min_copies=least, max_copies=most) if each.name == "llama-7b" else each for each in MODELS)
    scheduler = Decider(ClusterView(catalogue=wanted), SchedulerConfig("c1", can_send_commands=True, **config), rng=random.Random(1))  # type: ignore[arg-type]
    for state in workers:
        scheduler.handle_event(Reported(state, is_streamed=True, stream=1), 0.0)
    scheduler.effects()
    return scheduler


def effects_at(of: Decider, now: float) -> list[Effect]:
    """Advance time and return the commands sent to workers."""
    of.handle_event(TimePassed(), now)
    return [effect._replace(why="") for effect in of.effects() if isinstance(effect, LoadEffect | MigrateEffect)]


def test_a_model_below_its_minimum_replicas_is_loaded_without_demand() -> None:
    scheduler = decider(spacious_worker("w1", "llama-7b"), spacious_worker("w2"), spacious_worker("w3"), least=2)
    assert effects_at(scheduler, 1.0) == [LoadEffect("w2", "llama-7b")]
    scheduler.handle_event(Reported(spacious_worker("w2", loading={"llama-7b": 1.0}, sequence=2), is_streamed=True, stream=1), 1.1)
    assert effects_at(scheduler, 10.0) == []


def test_its_eviction_victims_are_idle_and_not_required_replicas() -> None:
    busy = replace(spacious_worker("w1", "phi-2", memory_capacity_bytes=13 * GB, busy_slots=1), queue_depth=0)
    status = replace(busy.models["phi-2"], in_flight=1)
    busy = replace(busy, models={"phi-2": status})
    assert effects_at(decider(busy, least=1), 1.0) == []
    spare = spacious_worker("w2", "phi-2", memory_capacity_bytes=13 * GB)
    assert effects_at(decider(busy, spare, least=1), 1.0) == [
        LoadEffect("w2", "llama-7b", victims=Victims(in_place_of=(Replica("phi-2"),)))
    ]


def test_the_least_busy_excess_replica_is_unloaded() -> None:
    scheduler = decider(spacious_worker("w1", "llama-7b"), spacious_worker("w2", "llama-7b"), most=1)
    assert effects_at(scheduler, 1.0) == [MigrateEffect("w1", "llama-7b")]


@pytest.mark.parametrize(("most", "replicas"), [(0, {"w1", "w2"}), (1, {"w1"})], ids=["no bound", "at most one"])
def test_a_burst_creates_no_replica_beyond_the_maximum(most: int, replicas: set[str]) -> None:
    scheduler = decider(spacious_worker("w1", "llama-7b"), spacious_worker("w2"), most=most)
    answers = [scheduler.schedule(PlacementRequest(f"r{number}", "llama-7b", may_queue=False), 0.1) for number in range(6)]
    actual = [effect.node_id for effect in scheduler.effects() if isinstance(effect, LoadEffect)]
    assert {answer.worker_id for answer in answers if isinstance(answer, Decision)} | set(actual) == replicas


def test_a_forecast_includes_the_replica_bounds_of_unrequested_models() -> None:
    scheduler = decider(spacious_worker("w1"), least=1, most=2)
    fleet, costs, forecaster = scheduler.placer.plan_context
    [forecast] = forecaster.forecasts(fleet, costs, 1.0)
    assert (forecast.model, forecast.copies_held, forecast.copies_wanted) == ("llama-7b", 0, 1)
    assert (forecast.min_copies, forecast.max_copies) == (1, 2)


def test_only_one_sidecar_loads_a_missing_replica() -> None:
    names = ("w1", "w2", "w3")
    began = [effects_at(decider(*map(spacious_worker, names), least=1, is_view_shared=True, local_worker=name), 1.0) for name in names]
    assert sorted(map(len, began)) == [0, 0, 1]


def test_bounds_are_recorded_and_hold_where_only_workers_know_the_size() -> None:
    own = (
        CatalogueModel("a", "llamacpp", 0, min_copies=1, max_copies=2, aliases=("b",)),
        CatalogueModel("c", "simulated", 1, cold_start_worth_s=60.0),
    )
    assert catalogue_from_json(catalogue_to_json(own)) == own
    known = KnownModels(own)
    known.share((CatalogueModel("a", "llamacpp", 5 * GB),), None)
    actual = known.get("a")
    assert actual is not None
    assert (actual.size_bytes, actual.min_copies) == (5 * GB, 1)
