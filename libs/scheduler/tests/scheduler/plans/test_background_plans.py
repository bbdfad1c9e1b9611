"""Background plans: emptying a draining worker, and freeing a worker for a model that fits nowhere."""

from dataclasses import replace

import pytest
from placement_cases import GB, Case

from roost.cluster.worker_state import CatalogueModel, ModelPhase, ModelStatus, ModelTiming, WorkerState
from roost.scheduler.plans.background import COOLDOWN_S, MAX_PER_MINUTE, POLL_INTERVAL_S, BackgroundPlanner
from roost.scheduler.plans.defragment import Defragment
from roost.scheduler.plans.plan import Plan, PlannedAction, PlannedLoad, PlannedMigration
from roost.scheduler.plans.scale_in import DrainMigration

SERVICE_S, LOAD_S, NOW = 30.0, 1.0, 10.0
SIZES = {"a": 5 * GB, "b": 5 * GB, "big": 10 * GB}
MODELS = tuple(CatalogueModel(name, "simulated", size) for name, size in SIZES.items())


def holder(node_id: str, *, slots: int = 4, service_s: float = SERVICE_S, is_draining: bool = False, **running: int) -> WorkerState:
    """Build a worker with memory for 2 small models or 1 big one, running the given number of requests per model."""
    return WorkerState(
        node_id,
        epoch=1,
        sequence=1,
        slots=slots,
        busy_slots=sum(running.values()),
        models={name: ModelStatus(name, ModelPhase.READY, SIZES[name], in_flight=count) for name, count in running.items()},
        timings={name: ModelTiming(service_s, LOAD_S) for name in SIZES},
        memory_capacity_bytes=10 * GB,
        memory_used_bytes=sum(SIZES[name] for name in running),
        catalogue=MODELS,
        is_draining=is_draining,
    )


def drained(*others: WorkerState, **running: int) -> list[PlannedAction]:
    return polled(DrainMigration, holder("w0", is_draining=True, **running), *others)


def polled(make: type[DrainMigration | Defragment], *states: WorkerState, queued_models: tuple[str, ...] = ()) -> list[PlannedAction]:
    placer = Case("expected-wait", states).placer
    placer.advance(NOW)
    return [step._replace(why="") for step in make(placer.plan_context).propose(queued_models, NOW)]


def test_a_draining_workers_streams_migrate_if_others_have_enough_slots() -> None:
    assert drained(holder("w1", a=2), holder("w2", a=3), a=3) == [PlannedMigration("w0", "a")]


def test_with_too_few_slots_the_model_is_first_loaded_on_another_worker() -> None:
    assert drained(holder("w1", a=2), holder("w2"), a=3) == [PlannedLoad("w2", "a")]
    assert drained(holder("w1", b=1), a=1) == [PlannedLoad("w1", "a")]


@pytest.mark.parametrize(
    "other",
    [holder("w1", a=4), holder("w1", big=1), replace(holder("w1"), is_draining=True)],
    ids=["no slots", "no memory", "all drain"],
)
def test_streams_without_a_destination_stay(other: WorkerState) -> None:
    assert drained(other, a=1) == []


def test_two_models_do_not_get_the_same_slots() -> None:
    assert len(drained(holder("w1", slots=3, a=0, b=0), a=2, b=2)) == 1


def test_an_idle_model_is_not_moved() -> None:
    assert drained(holder("w1", a=0), a=0) == []


def test_a_straggler_gets_a_replica_elsewhere_and_then_migrates() -> None:
    first, second = holder("w1", a=1), holder("w2", b=2)
    assert polled(Defragment, first, second, queued_models=("big",)) == [PlannedLoad("w2", "a")]
    assert polled(Defragment, first, holder("w2", a=0, b=2), queued_models=("big",)) == [PlannedMigration("w1", "a")]


@pytest.mark.parametrize(
    ("states", "queued_models"),
    [
        ((holder("w1", a=1), holder("w2", b=2)), ()),
        ((holder("w1", a=1), holder("w2", b=2), holder("w3")), ("big",)),
        ((holder("w1", a=1), holder("w2", b=2), holder("w3", a=0)), ("big",)),
        ((holder("w1", a=1), holder("w2", a=1, b=1)), ("a",)),
        ((holder("w1", a=1, b=1), holder("w2", big=1)), ("big",)),
        ((holder("w1", service_s=1.0, a=1), holder("w2", service_s=1.0, b=2)), ("big",)),
    ],
    ids=["no queue", "memory is free", "idle models are evicted anyway", "it is ready", "no memory elsewhere", "requests end sooner"],
)
def test_nothing_moves_without_a_benefit(states: tuple[WorkerState, ...], queued_models: tuple[str, ...]) -> None:
    assert polled(Defragment, *states, queued_models=queued_models) == []


class Always(Plan):
    """A plan that always proposes the same action."""

    def __init__(self, *steps: PlannedAction) -> None:
        self.steps = steps

    def propose(self, queued_models: object, now: float) -> tuple[PlannedAction, ...]:
        del queued_models, now
        return self.steps


def test_a_disabled_plan_proposes_actions_but_starts_none() -> None:
    step = PlannedMigration("w", "a", "why")
    planner = BackgroundPlanner({"on": Always(step), "off": Always(PlannedLoad("w", "b"))}, enabled=("on",))
    assert planner.poll(tuple, 0.0) == (step,)
    assert [(each.plan, each.is_enabled) for each in planner.proposals] == [("on", True), ("off", False)]


def test_a_step_starts_once_until_reports_reflect_it_and_planning_is_infrequent() -> None:
    planner = BackgroundPlanner({"on": Always(PlannedMigration("w", "a"))}, enabled=("on",))
    times = [number * POLL_INTERVAL_S / 4 for number in range(int(4 * 2 * COOLDOWN_S / POLL_INTERVAL_S))]
    assert [now for now in times if planner.poll(tuple, now)] == [0.0, COOLDOWN_S]


def test_steps_are_rate_limited_per_minute() -> None:
    planner = BackgroundPlanner({"on": Always(*(PlannedLoad(f"w{number}", "a") for number in range(2 * MAX_PER_MINUTE)))}, enabled=("on",))
    assert len(planner.poll(tuple, 0.0)) == MAX_PER_MINUTE
    assert not planner.poll(tuple, 59.0)
    assert len(planner.poll(tuple, 60.0)) == MAX_PER_MINUTE
