"""Migrating streams so that an absent model can load: when they move, where to, and when they stay."""

from dataclasses import replace

import pytest
from placement_cases import GB, Case

from roost.cluster.decision import Action, Decision, Move, PlacementRequest
from roost.cluster.worker_state import CatalogueModel, ModelPhase, ModelStatus, ModelTiming, WorkerState
from roost.scheduler.plans.migration import Migration
from roost.scheduler.tuning.values import DEFAULT_TUNING

SERVICE_S, LOAD_S = 30.0, 1.0
MODELS = tuple(CatalogueModel(name, "simulated", 10 * GB) for name in ("popular", "other", "absent"))
NOW = 10.0


def holder(node_id: str, *, running: int = 0, model: str = "popular", slots: int = 4) -> WorkerState:
    """Build a worker whose memory one model fills, with this many requests for that model."""
    status = ModelStatus(model, ModelPhase.READY, 10 * GB, in_flight=running)
    timings = {each.name: ModelTiming(SERVICE_S, LOAD_S) for each in MODELS}
    return WorkerState(
        node_id,
        epoch=1,
        sequence=1,
        slots=slots,
        busy_slots=running,
        models={model: status},
        timings=timings,
        memory_capacity_bytes=10 * GB,
        memory_used_bytes=10 * GB,
        catalogue=MODELS,
    )


def decided(*states: WorkerState, now: float = NOW) -> Decision:
    return schedule(Case("expected-wait", states), now)


def schedule(case: Case, now: float) -> Decision:
    if case.placer.override is None:
        case.placer.override = Migration(case.placer.plan_context).override
    return case.decide("absent", now=now)


def test_streams_move_where_their_model_is_ready_and_the_absent_one_is_loaded() -> None:
    decision = decided(holder("w1", running=1), holder("w2", running=2))
    assert decision.action is Action.MIGRATE
    assert (decision.worker_id, decision.moves) == ("w1", (Move("popular", 1, "w2"),))  # the one with fewer to move
    assert decision.estimated_wait_s == pytest.approx(LOAD_S + DEFAULT_TUNING.migration_pause_s)
    assert all(value in decision.reason for value in ("popular", "w2", "w1", "1.3 s"))


@pytest.mark.parametrize(
    "states",
    [
        (holder("w1", running=1), holder("w2", running=1, model="other")),
        (holder("w1", running=3), holder("w2", running=3)),
    ],
    ids=["no other replica", "no slots for them elsewhere"],
)
def test_streams_without_a_destination_do_not_move(states: tuple[WorkerState, ...]) -> None:
    decision = decided(*states)
    assert decision.action is Action.COLD_START
    assert not decision.moves


@pytest.mark.parametrize(("load_s", "action"), [(10.0, Action.MIGRATE), (1.1 * LOAD_S, Action.COLD_START)])
def test_streams_move_if_the_workers_with_free_memory_would_load_much_more_slowly(load_s: float, action: Action) -> None:
    slow = {"popular": ModelTiming(SERVICE_S, load_s), "absent": ModelTiming(SERVICE_S, load_s)}
    spacious = replace(holder("w2", running=1), memory_capacity_bytes=30 * GB, timings=slow)
    assert decided(holder("w1", running=1), spacious).action is action


def test_streams_of_a_model_may_go_to_several_workers() -> None:
    decision = decided(holder("w1", running=2), holder("w2", running=3), holder("w3", running=3))
    assert (decision.worker_id, set(decision.moves)) == ("w1", {Move("popular", 1, "w2"), Move("popular", 1, "w3")})


def test_unused_memory_is_taken_without_a_migration() -> None:
    assert decided(holder("w1", running=1), holder("w2")).action is Action.COLD_START


def test_a_migrated_model_has_a_cooldown() -> None:
    case = Case("expected-wait", (holder("w1", running=1), holder("w2", running=1)))
    assert schedule(case, NOW).moves
    case.placer.advance(
        NOW + 0.9 * DEFAULT_TUNING.migration_model_cooldown_s
    )  # the reservation is forgotten, and no report came: the command was ignored
    assert not schedule(case, NOW + 0.9 * DEFAULT_TUNING.migration_model_cooldown_s).moves
    assert schedule(case, NOW + 1.1 * DEFAULT_TUNING.migration_model_cooldown_s).moves


@pytest.mark.parametrize(("load_s", "is_moved"), [(LOAD_S, True), (60.0, False)])
def test_a_replica_in_demand_that_is_slow_to_reload_stays(load_s: float, *, is_moved: bool) -> None:
    times = {"popular": ModelTiming(SERVICE_S, load_s), "absent": ModelTiming(SERVICE_S, LOAD_S)}
    case = Case("expected-wait", [replace(holder(name, running=1), timings=times) for name in ("w1", "w2")])
    for at in (0.0, NOW / 2, NOW):  # more than one replica could serve
        case.placer.record_arrival(PlacementRequest("r", "popular"), at)
    assert bool(schedule(case, NOW).moves) is is_moved


def test_streams_of_three_models_may_fill_the_free_slots_of_one_worker():
    small = ("a", "b", "c")
    catalogue = (*(CatalogueModel(name, "simulated", GB) for name in small), CatalogueModel("absent", "simulated", 3 * GB))

    def worker(node_id, running, slots):
        return replace(
            holder(node_id, running=3 * running, slots=slots),
            models={name: ModelStatus(name, ModelPhase.READY, GB, in_flight=running) for name in small},
            timings={each.name: ModelTiming(SERVICE_S, LOAD_S) for each in catalogue},
            memory_capacity_bytes=3 * GB,
            memory_used_bytes=3 * GB,
            catalogue=catalogue,
        )

    decision = decided(worker("w1", running=1, slots=4), worker("w2", running=2, slots=9))
    assert set(decision.moves) == {Move(name, 1, "w2") for name in small}
