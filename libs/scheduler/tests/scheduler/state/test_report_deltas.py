"""A delta report leaves a scheduler in the same state as a full report."""

import random
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from roost.cluster.decision import Decision, PlacementRequest
from roost.cluster.errors import RoostError
from roost.cluster.tracking.worker_entry import unpinned_memory
from roost.cluster.view import ClusterView
from roost.cluster.worker_state import CatalogueModel, ModelPhase, ModelStatus, ModelTiming, ReportDelta, WorkerState
from roost.scheduler.placer import Placer
from roost.scheduler.registry import policy_names

MODELS = tuple("abcdefghijkl")
MEASURED = {
    name: ModelTiming(0.7, 2.0) for name in (*MODELS, *(f"old-{number}" for number in range(40)))
}  # more than are looked at one by one
CATALOGUE = tuple(CatalogueModel(name, "simulated", 10) for name in MODELS)


def status(name: str, rng: random.Random) -> ModelStatus:
    phase, size_bytes, max_parallel = (
        rng.choice([ModelPhase.READY, ModelPhase.READY, ModelPhase.LOADING]),
        rng.choice([0, 10, 10, 20]),
        rng.choice([0, 0, 0, 1]),
    )
    return ModelStatus(name, phase, size_bytes, rng.randrange(3), rng.randrange(3), 0.0, rng.random() < 0.2, max_parallel)


def next_report(before: WorkerState, rng: random.Random) -> WorkerState:
    """Draw a report with added, removed or changed models and new timings. The delta may also list unchanged names."""
    models, timings = dict(before.models), dict(before.timings)
    named = tuple(rng.sample(MODELS, rng.randrange(4)))
    for name in named:
        if rng.random() < 0.3:
            models.pop(name, None)
        elif rng.random() < 0.8:
            models[name] = status(name, rng)
    measured = tuple(rng.sample(MODELS, rng.randrange(3)))
    for name in measured:
        timings[name] = ModelTiming(rng.choice([0.3, 0.7, 1.1]), rng.choice([0.0, 2.0]))
    pinned = sum(each.size_bytes for each in models.values() if each.is_pinned)
    return replace(
        before,
        models=models,
        timings=timings,
        sequence=before.sequence + 1,
        queue_depth=rng.randrange(4),
        busy_slots=rng.randrange(3),
        changes=ReportDelta(before.sequence, named, measured, models, timings, pinned),
        catalogue=None,
    )


def first_report(node_id: str) -> WorkerState:
    return WorkerState(
        node_id, slots=2, timings=MEASURED if node_id != "w-3" else {}, epoch=1, sequence=1, memory_capacity_bytes=100, catalogue=CATALOGUE
    )


def decided(placer: Placer, request: PlacementRequest, now: float) -> Decision | str:
    try:
        return placer.decide(request, now)
    except RoostError as error:
        return str(error)


@pytest.mark.parametrize("policy", policy_names())
@settings(max_examples=25)
@given(seed=st.integers(0, 2**32))
def test_delta_and_full_reports_give_the_same_decisions(policy: str, seed: int) -> None:
    rng = random.Random(seed)
    reported, compared = ClusterView(), ClusterView()
    placers = [Placer(view, policy, rng=random.Random(seed), scheduler_id="d") for view in (reported, compared)]
    states = {name: first_report(name) for name in ("w-1", "w-2", "w-3")}
    for state in states.values():
        reported.apply(state, 0.0, is_streamed=True)
        compared.apply(state, 0.0, is_streamed=True)
    for step in range(40):
        now, name = float(step), rng.choice(list(states))
        states[name] = state = next_report(states[name], rng)
        if rng.random() < 0.2:
            continue  # a report that was lost: the next one does not follow the scheduler's last one
        reported.apply(state, now, is_streamed=True)
        compared.apply(replace(state, changes=None), now, is_streamed=True)
        assert reported.version == compared.version
        assert reported.catalogue() == compared.catalogue()
        assert unpinned_memory(state) == unpinned_memory(replace(state, changes=None))
        request = PlacementRequest(f"r-{step}", rng.choice(MODELS), rng.choice([0, 5]))
        assert decided(placers[0], request, now) == decided(placers[1], request, now)
        assert placers[0].snapshot() == placers[1].snapshot(), "what the workers disagree about is learned alike, to the last digit"


def test_a_delta_applies_only_to_the_report_that_it_follows() -> None:
    before = first_report("w")
    after = next_report(before, random.Random(1))
    assert after.changes_from(before) is after.changes
    assert after.changes_from(replace(before, sequence=9)) is None
    assert after.changes_from(replace(before, epoch=2)) is None
    assert replace(after, models=dict(after.models)).changes_from(before) is None, "the delta belongs to another mapping"
    assert replace(after, timings=dict(after.timings)).changes_from(before) is None
