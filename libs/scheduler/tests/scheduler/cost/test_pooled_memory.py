"""Placement on workers with GPUs: what fits, what a load evicts, what it waits for, and what is rejected."""

from dataclasses import replace

import pytest
from placement_cases import GB, Case, running

from roost.cluster.decision import Move, PlacementRequest
from roost.cluster.errors import ModelTooLarge, NoWorkers
from roost.cluster.memory.pools import HOST, Footprint, MemoryPool
from roost.cluster.tracking.worker_memory import has_gained_memory
from roost.cluster.worker_state import CatalogueModel, ModelPhase, ModelStatus, ModelTiming, WorkerState
from roost.scheduler.load_targets import LoadRequest, load_targets
from roost.scheduler.plans.defragment import Defragment
from roost.scheduler.plans.migration import Migration
from roost.scheduler.plans.plan import PlannedMigration
from roost.scheduler.registry import policy_names

every_policy = pytest.mark.parametrize("policy", policy_names())
SERVICE_S, LOAD_S = 30.0, 1.0
FOOTPRINTS = {
    **dict.fromkeys(("a", "b", "c", "d"), Footprint(1, 12 * GB, 0)),
    **dict.fromkeys(("large", "large-2", "large-3"), Footprint(1, 20 * GB, 0)),
    "pair": Footprint(2, 20 * GB, 0),
    "huge": Footprint(1, 30 * GB, 0),
    "cpu": Footprint(0, 0, 40 * GB),
}
MODELS = {
    name: CatalogueModel(name, "simulated", each.gpus * each.gpu_bytes + each.host_bytes, footprint=each)
    for name, each in FOOTPRINTS.items()
}
QUICK = dict.fromkeys(MODELS, ModelTiming(0.1, LOAD_S))  # slots are not contended


def on(name, *cards, **fields):
    return ModelStatus(name, ModelPhase.READY, MODELS[name].size_bytes, footprint=FOOTPRINTS[name]._replace(cards=cards), **fields)


def waiting(name):
    return ModelStatus(name, ModelPhase.LOADING, queued=1, ready_in_s=SERVICE_S + LOAD_S)


def worker(node_id, *models, gpus=(24, 24), host=64, unloading=(), **fields):
    """Build a worker with GPUs of these sizes in GB. `unloading` models hold memory, but are not listed."""
    held = [each.footprint for each in (*models, *unloading) if each.footprint]
    cards = [
        MemoryPool(f"gpu{card}", size * GB, sum(each.gpu_bytes for each in held if card in each.cards)) for card, size in enumerate(gpus)
    ]
    common = {
        "models": {each.name: each for each in models},
        "pools": (MemoryPool(HOST, host * GB, sum(each.host_bytes for each in held)), *cards) if gpus else (),
        "memory_capacity_bytes": (host + sum(gpus)) * GB,
        "memory_used_bytes": sum(each.size_bytes for each in (*models, *unloading)),
        "busy_slots": sum(each.in_flight for each in models),
        "timings": dict.fromkeys(MODELS, ModelTiming(SERVICE_S, LOAD_S)),
        "catalogue": tuple(MODELS.values()),
    }
    return WorkerState(node_id, **common | {"epoch": 1, "sequence": 1, "slots": 8} | fields)


def cluster(*workers, popular=()):
    case = Case("expected-wait", workers)
    for name in popular * 30:
        case.placer.record_arrival(PlacementRequest("r", name), 0.0)
    return case


def costs_on(case, node_id="w"):
    return case.placer.plan_context.eviction, case.placer.fleet.get(node_id)


def evicted_for(case, model):
    eviction, candidate = costs_on(case)
    victims = eviction.victims_for(candidate, model, eviction.victims(candidate))
    return None if victims is None else {each.replica.model for each in victims}


def test_two_half_empty_gpus_do_not_fit_one_large_model():
    split, packed = worker("split", on("a", 0), on("b", 1), timings=QUICK), worker("packed", on("c", 0), on("d", 0), timings=QUICK)
    assert split.memory_used_bytes == packed.memory_used_bytes
    for order in ((split, packed), (packed, split)):
        assert cluster(*order, popular=("a", "b", "c", "d")).decide("large").worker_id == "packed"


def test_only_models_on_the_chosen_gpu_are_evicted_and_priced():
    case = cluster(worker("w", on("a", 0), on("b", 0), on("large-2", 1), on("cpu")), popular=("b", "b", "large-2"))
    eviction, candidate = costs_on(case)
    assert [each.replica.model for each in eviction.victims(candidate)] == ["a", "cpu", "large-2", "b"]
    assert evicted_for(case, "large") == {"large-2"}
    case.placer.demand.record_report(running(**{"large-2": 2}), eviction.now)
    assert (
        eviction.forecast_for(candidate, "large").eviction_s
        == eviction.prices.cost_s(candidate, "large-2", eviction.prices.usage(candidate, "large-2"))
        > 0
    )
    assert eviction.forecast_for(candidate, "c").eviction_s == 0
    assert eviction.fits_at_no_cost(candidate, "c")
    assert not eviction.fits_at_no_cost(candidate, "large")


def test_a_two_gpu_model_evicts_from_exactly_two_gpus():
    state = worker("w", on("a", 0), on("b", 1), on("c", 2), on("d", 3), gpus=(24,) * 4)
    assert evicted_for(cluster(state, popular=("a", "c")), "pair") == {"b", "d"}


def test_a_load_that_is_decided_but_not_reported_takes_its_gpu():
    case = cluster(worker("w", on("a", 0)), popular=("a",))
    eviction, candidate = costs_on(case)
    assert eviction.fits_without_eviction(candidate, "large-2")
    case.decide("large")
    assert not eviction.fits_without_eviction(candidate, "large-2")
    assert eviction.fits_without_eviction(candidate, "b")
    assert not eviction.may_be_evicted(candidate, "a")
    case.placer.advance(60.0)  # the worker never confirms it
    assert eviction.fits_without_eviction(candidate, "large-2")


def test_a_pending_load_claims_its_victim_and_leaves_other_gpus_alone():
    case = cluster(worker("w", on("a", 0), on("b", 1)), popular=("b",))
    case.decide("large")
    eviction, candidate = costs_on(case)
    assert eviction.may_be_evicted(candidate, "a")
    assert not eviction.may_be_evicted(candidate, "b")
    assert evicted_for(case, "large-2") == {"b"}


def test_a_burst_of_cold_starts_spreads_over_the_free_gpus():
    case = cluster(*(worker(name, on(name, 0), timings=QUICK) for name in "abc"), popular=("a", "b", "c"))
    assert {case.decide(model).worker_id for model in ("large", "large-2", "large-3")} == {"a", "b", "c"}


@pytest.mark.parametrize(
    ("state", "model", "memory_s"),
    [
        (worker("w", on("a", 0, in_flight=1), on("b", 1)), "large", 0.0),
        (worker("w", on("a", 0, in_flight=1), on("b", 1)), "pair", SERVICE_S),
        (worker("w", on("a", 0, in_flight=1), on("b", 1, in_flight=1)), "large", SERVICE_S),
        (worker("w", on("a", 0, in_flight=1), on("b", 1, in_flight=1)), "c", 0.0),
        (worker("w", on("a", 0, is_pinned=True), unloading=[on("b", 1)]), "large", SERVICE_S),
        (worker("w", waiting("pair"), unloading=[on("a", 0)], gpus=(24, 24)), "cpu", SERVICE_S),
    ],
    ids=["one GPU is idle", "both are needed", "both are busy", "fits beside them", "being unloaded", "behind a waiting load"],
)
def test_a_load_waits_for_busy_models_only_on_the_gpus_that_it_needs(state, model, memory_s):
    assert cluster(state).decide(model).estimated_wait_s == pytest.approx(LOAD_S + memory_s)


@every_policy
@pytest.mark.parametrize(
    "unable",
    [
        worker("unable", gpus=(), host=500),
        worker("unable", gpus=(80,)),
        worker("unable", gpus=(80, 16, 16)),
        worker("unable", on("a", 0, is_pinned=True)),
    ],
    ids=["no GPU", "too few GPUs", "small GPUs", "pinned"],
)
def test_a_worker_that_cannot_hold_the_model_is_never_chosen(policy, unable):
    case = Case(policy, [unable, worker("able", queue_depth=50)])
    assert set(case.burst(10, "pair")) == {"able"}
    assert (case.view.can_load("unable", "pair"), case.view.can_load("able", "pair")) == (False, True)
    assert case.view.can_load("unable", "cpu")


@every_policy
def test_what_a_worker_can_load_follows_the_capacity_of_its_gpus(policy):
    free, taken = worker("w"), worker("w", gpus=(24, 10), host=78, sequence=2, catalogue=None)
    assert free.memory_capacity_bytes == taken.memory_capacity_bytes
    case = Case(policy, [free, taken])
    with pytest.raises(ModelTooLarge):
        case.decide("pair")
    case.view.apply(replace(free, sequence=3, catalogue=None), 0.1, is_streamed=True)
    assert case.decide("pair").worker_id == "w"
    assert has_gained_memory(taken, free)
    assert not has_gained_memory(free, free)


@pytest.mark.parametrize(
    ("workers", "model", "needed", "available"),
    [
        ([worker("cpu", gpus=(), host=500), worker("w")], "huge", 30, 24),
        ([worker("w", gpus=(80, 16))], "pair", 20, 16),
        ([worker("w", gpus=(), host=500)], "large", 20, 0),
        ([worker("w", host=32)], "cpu", 40, 32),
    ],
    ids=["larger than a GPU", "larger than the second GPU", "no GPU", "larger than the host pool"],
)
def test_a_model_that_fits_no_worker_is_rejected_at_once_with_the_sizes(workers, model, needed, available):
    case = cluster(*workers)
    with pytest.raises(ModelTooLarge) as request:
        case.decide(model)
    with pytest.raises(ModelTooLarge) as command:
        load_targets(case.view, LoadRequest(model), lambda _: 0, lambda _: True)
    for error in (request.value, command.value):
        assert (error.size_bytes, error.budget_bytes) == (needed * GB, available * GB)


@pytest.mark.parametrize("other", [worker("w", on("a", 0, is_pinned=True)), worker("w", is_draining=True)], ids=["pinned", "draining"])
def test_a_model_that_could_fit_later_is_not_called_too_large(other):
    with pytest.raises(NoWorkers):
        cluster(worker("small", gpus=(24,)), other).decide("pair")


def test_a_load_command_prefers_a_worker_with_a_free_gpu():
    view = cluster(worker("split", on("a", 0), on("b", 1)), worker("tight", on("c", 0), on("d", 0), on("cpu"))).view
    assert load_targets(view, LoadRequest("large"), lambda _: 0, lambda _: True).to_load == ("tight",)


def test_streams_migrate_only_off_the_gpu_that_the_load_needs():
    busy = worker("w", on("a", 0, in_flight=1), on("b", 0, in_flight=1), on("c", 1, in_flight=1))
    case = cluster(busy, worker("other", on("a", 0, is_pinned=True), on("c", 0, is_pinned=True), gpus=(24,)))
    steps = list(Defragment(case.placer.plan_context).propose(("large",), 0.0))
    assert [step._replace(why="") for step in steps] == [PlannedMigration("w", "c")]
    case.placer.override = Migration(case.placer.plan_context).override
    assert case.decide("large").moves == (Move("c", 1, "other"),)


def test_a_report_that_names_a_gpu_that_it_does_not_list_is_survived():
    case = cluster(worker("w", on("a", 7, in_flight=1), on("b", 9, is_pinned=True), on("large-2", 0), on("large-3", 1)))
    assert case.decide("large").worker_id == "w"
