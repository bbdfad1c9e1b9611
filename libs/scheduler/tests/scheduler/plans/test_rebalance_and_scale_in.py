"""Opportunistic migration plans: from the longest queue to free slots, and off a surplus worker."""

from dataclasses import replace

import pytest
from placement_cases import GB, Case

from roost.cluster.decision import PlacementRequest
from roost.cluster.worker_state import CatalogueModel, ModelPhase, ModelStatus, ModelTiming, WorkerState
from roost.scheduler.plans.plan import PlannedAction, PlannedMigration
from roost.scheduler.plans.rebalance import Rebalance
from roost.scheduler.plans.scale_in import ScaleIn

NOW, TRAFFIC_S = 120.0, 120.0
MODELS = tuple(CatalogueModel(name, "simulated", GB) for name in "ab")


def holder(node_id: str, *, queued: int = 0, service_s: float = 30.0, slots: int = 4, **running: int) -> WorkerState:
    """Build a worker with these models ready and this many requests running. `queued` more wait for another model."""
    return WorkerState(
        node_id,
        epoch=1,
        sequence=1,
        slots=slots,
        busy_slots=sum(running.values()),
        queue_depth=queued,
        models={name: ModelStatus(name, ModelPhase.READY, GB, in_flight=count) for name, count in running.items()},
        timings={name: ModelTiming(service_s, 1.0) for name in "ab"},
        memory_capacity_bytes=10 * GB,
        memory_used_bytes=len(running) * GB,
        catalogue=MODELS,
    )


def rebalanced(*states: WorkerState) -> list[PlannedAction]:
    placer = Case("expected-wait", states).placer
    placer.advance(NOW)
    return [step._replace(why="") for step in Rebalance(placer.plan_context).propose((), NOW)]


def test_a_model_that_runs_elsewhere_too_leaves_the_longest_queue() -> None:
    assert rebalanced(holder("w0", queued=3, a=3, b=1), holder("w1", queued=1, a=4), holder("w2", a=0)) == [PlannedMigration("w0", "a")]


@pytest.mark.parametrize(
    "states",
    [
        (holder("w0", a=4), holder("w1", a=0)),
        (holder("w0", queued=3, a=3, b=1), holder("w1", a=2)),
        (holder("w0", queued=3, a=3, b=1), holder("w1", b=4)),
        (holder("w0", queued=3, service_s=0.5, a=3, b=1), holder("w1", service_s=0.5, a=0)),
    ],
    ids=["no queue", "too few slots elsewhere", "no other replica", "requests end sooner"],
)
def test_nothing_leaves_a_queue_without_a_benefit(states: tuple[WorkerState, ...]) -> None:
    assert rebalanced(*states) == []


def scaled_in(*states: WorkerState, rate: float = 0.05, queued_models: tuple[str, ...] = ()) -> list[PlannedAction]:
    """Run the plan with each model requested at the given rate per second."""
    placer = Case("expected-wait", states).placer
    for number in range(int(rate * TRAFFIC_S)):
        placer.record_arrival(PlacementRequest("r", "a"), number / rate)
    placer.advance(NOW)
    return [step._replace(why="") for step in ScaleIn(placer.plan_context).propose(queued_models, NOW)]


FEW = holder("w0", a=1), holder("w1", a=1, b=0), holder("w2", a=1, b=0)


def test_the_last_of_the_least_busy_workers_is_cleared_of_models_that_others_have_too() -> None:
    assert scaled_in(*FEW) == [PlannedMigration("w2", "a"), PlannedMigration("w2", "b")]
    assert scaled_in(holder("w0", a=0, b=0), *FEW[1:]) == [PlannedMigration("w0", "a"), PlannedMigration("w0", "b")]


@pytest.mark.parametrize(
    ("states", "rate", "queued_models"),
    [
        (FEW, 1.0, ()),
        (FEW, 0.0, ()),
        (FEW, 0.05, ("b",)),
        (FEW[:1], 0.05, ()),
        ((holder("w0", a=4), holder("w1", a=1), holder("w2", b=1)), 0.05, ()),
        ((replace(FEW[0], is_draining=True), FEW[1]), 0.05, ()),
    ],
    ids=["all are needed", "no traffic", "requests wait", "there is one only", "its request has nowhere to go", "the other one drains"],
)
def test_no_worker_is_emptied_that_may_be_needed(states: tuple[WorkerState, ...], rate: float, queued_models: tuple[str, ...]) -> None:
    assert scaled_in(*states, rate=rate, queued_models=queued_models) == []
