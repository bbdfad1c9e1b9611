"""Forecasting demand from request history, and prewarming models before their requests arrive."""

import random
from collections.abc import Iterator, Sequence
from dataclasses import replace

import pytest
from placement_cases import GB, MODELS, Case, timings, worker

from roost.cluster.decision import PlacementRequest
from roost.cluster.view import ClusterView
from roost.cluster.worker_state import WorkerState
from roost.scheduler.config import SchedulerConfig
from roost.scheduler.decider import Decider
from roost.scheduler.effects import LoadEffect
from roost.scheduler.forecast.forecaster import SAMPLE_INTERVAL_S
from roost.scheduler.inputs import Reported, TimePassed
from roost.scheduler.plans.background import owner_of
from roost.scheduler.plans.plan import PlannedAction, PlannedLoad, PlannedMigration
from roost.scheduler.plans.prewarm import Prewarm, Release
from roost.scheduler.tuning.values import DEFAULT_TUNING

PERIOD_S, ROUNDS = 60.0, 12
LOADS = timings(llama_7b=(0.1, 1.0), phi_2=(0.1, 1.0))
FREE = {"memory_capacity_bytes": 20 * GB, "slots": 4, "timings": LOADS}
FULL = {"memory_capacity_bytes": 13 * GB, "memory_used_bytes": 5 * GB, "slots": 4, "timings": LOADS}


def looks(until_s: float) -> Iterator[float]:
    return (number * SAMPLE_INTERVAL_S for number in range(1, int(until_s / SAMPLE_INTERVAL_S)))


def add_periodic_traffic(case: Case, *also: str) -> None:
    """Request llama-7b once every PERIOD_S. The models in `also` are requested once at the start."""
    placer, request_times = case.placer, 0.0
    for now in looks(ROUNDS * PERIOD_S):
        if now >= request_times:
            for model in ("llama-7b", *(also if not request_times else ())):
                placer.record_arrival(PlacementRequest("r", model), now)
            request_times += PERIOD_S
        learn(case, now)


def learn(case: Case, now: float) -> None:
    fleet, costs, forecaster = case.placer.plan_context
    forecaster.sample(fleet, costs, now)


def steps(case: Case, after_s: float, queued_models: Sequence[str] = ()) -> list[PlannedAction]:
    """Return the steps started at this time after the last request."""
    now = (ROUNDS - 1) * PERIOD_S + after_s
    case.placer.advance(now)
    return [step._replace(why="") for step in Prewarm(case.placer.plan_context).propose(queued_models, now)]


def test_a_periodic_model_is_loaded_shortly_before_its_next_request() -> None:
    case = Case("expected-wait", [worker("w", **FREE)])
    add_periodic_traffic(case)
    assert [steps(case, after_s) for after_s in (10.0, 40.0, 56.0, 200.0)] == [[], [], [PlannedLoad("w", "llama-7b")], []]
    assert steps(case, 56.0, queued_models=("phi-2",)) == []


def test_a_model_without_expected_demand_is_evicted_for_a_prewarm() -> None:
    case = Case("expected-wait", [worker("w", "phi-2", **FULL)])
    add_periodic_traffic(case, "phi-2")
    assert steps(case, 56.0) == [PlannedMigration("w", "phi-2")]


@pytest.mark.parametrize(
    "state",
    [worker("w", "llama-7b", **FREE), worker("w", loading={"phi-2": 1.0}, **FREE), worker("w", "phi-2", **FULL)],
    ids=["it is there", "the worker loads something", "the loaded model has no history"],
)
def test_no_prewarm_starts_without_a_benefit(state: WorkerState) -> None:
    case = Case("expected-wait", [state])
    add_periodic_traffic(case)
    assert steps(case, 56.0) == []


def test_a_forecast_gives_the_last_replicas_unload_time_and_the_next_load_time() -> None:
    case = Case("expected-wait", [worker("w", "llama-7b", **FREE)])
    add_periodic_traffic(case)
    fleet, costs, forecaster = case.placer.plan_context
    [forecast] = forecaster.forecasts(fleet, costs, (ROUNDS - 1) * PERIOD_S + 20.0)
    assert (forecast.model, forecast.copies_held, forecast.copies_wanted, forecast.held_for_s) == ("llama-7b", 1, 0, 0.0)
    assert forecast.idle_s == pytest.approx(20.0, abs=1.0)
    assert forecast.loads_in_s == pytest.approx(34.0, abs=2.0)


def test_prewarm_loads_are_counted_by_outcome() -> None:
    case, now = Case("expected-wait", [worker("w", "phi-2", **FREE)]), 0.0
    learn(case, now)
    for sequence, there, is_requested in ((2, "llama-7b", False), (3, "llama-7b", True), (4, "phi-2", False), (5, "llama-7b", False)):
        now += 2.0
        case.view.apply(worker("w", there, sequence=sequence, **FREE), now, is_streamed=True)
        learn(case, now)
        if is_requested:
            case.placer.record_arrival(PlacementRequest("r", there), now + 0.1)
            learn(case, now + 0.6)
    assert case.placer.forecaster.prewarmed == {"used": 1, "wasted": 1}


def test_only_the_sidecar_that_owns_a_model_prewarms_it() -> None:
    names = ("w0", "w1", "w2")
    began = {name: _started_by_sidecar(name, names) for name in names}
    assert [name for name, loads in began.items() if loads] == [owner_of("llama-7b", names)]


def _started_by_sidecar(name: str, names: Sequence[str]) -> list[LoadEffect]:
    """All sidecars receive the same updates here."""
    config = SchedulerConfig(f"g-{name}", is_view_shared=True, can_send_commands=True, local_worker=name, plans=("prewarm",))
    decider, started, request_times = Decider(ClusterView(catalogue=MODELS, dead_after_s=1e9), config, rng=random.Random(1)), [], 0.0
    for each in names:
        decider.handle_event(Reported(worker(each, **FREE), is_streamed=True, stream=1), 0.0)
    for now in looks(ROUNDS * PERIOD_S):
        if now >= request_times:
            decider.schedule(PlacementRequest("r", "llama-7b"), now)
            request_times += PERIOD_S
        decider.handle_event(TimePassed(), now)
        started += [effect for effect in decider.effects() if isinstance(effect, LoadEffect)]
    return started


def releases(case: Case, from_s: float, until_s: float) -> list[float]:
    """Return the seconds after the last request at which the replica would be unloaded, checking once a second."""
    plan = Release(case.placer.plan_context)
    found: list[float] = []
    for after_s in range(int(from_s), int(until_s)):
        now = (ROUNDS - 1) * PERIOD_S + after_s
        case.placer.advance(now)
        learn(case, now)
        steps = [step._replace(why="") for step in plan.propose((), now)]
        assert steps in ([], [PlannedMigration("w", "llama-7b")])
        found += [after_s] * len(steps)
    return found


def test_an_idle_model_is_unloaded_after_a_while_but_not_when_a_request_is_due() -> None:
    case = Case("expected-wait", [worker("w", "llama-7b", **FREE)])
    add_periodic_traffic(case)
    first, *_ = releases(case, 1, 300)
    assert first > PERIOD_S + DEFAULT_TUNING.release_steady_s, "it was expected after a minute"


def test_a_model_is_kept_for_its_catalogue_entrys_cold_start_cost() -> None:
    found = []
    for worth_s in (0.0, 100.0):
        case = Case("expected-wait", [worker("w", "llama-7b", **FREE)])
        case.view.set_catalogue(tuple(replace(model, cold_start_worth_s=worth_s) for model in MODELS))
        case.placer.record_arrival(PlacementRequest("r", "llama-7b"), (ROUNDS - 1) * PERIOD_S)
        found.append(releases(case, 1, 300)[0])
    assert found == pytest.approx([30 * 1.0 + DEFAULT_TUNING.release_steady_s, 100 + DEFAULT_TUNING.release_steady_s], abs=2)


def test_a_model_with_several_replicas_or_no_request_history_stays() -> None:
    two = Case("expected-wait", [worker("w", "llama-7b", **FREE), worker("v", "llama-7b", **FREE)])
    add_periodic_traffic(two)
    never_requested = Case("expected-wait", [worker("w", "phi-2", **FREE)])
    add_periodic_traffic(never_requested)
    assert releases(two, 1, 300) == releases(never_requested, 1, 300) == []
