"""Placement by storage tier, and placement of LoRA adapters with their base model."""

import random
from dataclasses import replace

import pytest
from placement_cases import GB

from roost.cluster.decision import Action, PlacementRequest
from roost.cluster.errors import NoWorkers
from roost.cluster.memory.pools import Footprint, MemoryPool
from roost.cluster.models.tiers import FetchRates, Sleeper, StorageTier, StoredModel, WeightsPlace
from roost.cluster.view import ClusterView
from roost.cluster.worker_state import CatalogueModel, ModelPhase, ModelStatus, ModelTiming, WorkerState
from roost.scheduler.config import SchedulerConfig
from roost.scheduler.decider import Decider
from roost.scheduler.explain.records import DecisionRecords
from roost.scheduler.inputs import Reported
from roost.scheduler.load_targets import LoadRequest, load_targets
from roost.scheduler.registry import policy_names

SIZE, LOAD_S, WAKE_S, SLEEP_S = 10 * GB, 60.0, 2.0, 10.0
BASES = tuple(CatalogueModel(name, "simulated", SIZE, load_time_s=LOAD_S, download_bytes=SIZE) for name in ("a", "b", "c"))
ADAPTER = CatalogueModel("a-support", "simulated", 0, base="a", aliases=("support",))
ON_DISK, ASLEEP, LOADED = StoredModel(StorageTier.DISK, SIZE), StoredModel(StorageTier.ASLEEP, GB), StoredModel(StorageTier.READY)
RATES = FetchRates(100e6, 1e9)
both_planes = pytest.mark.parametrize("is_view_shared", [False, True], ids=["central", "gossip"])


def worker(node_id, *ready, stored=None, fetching=None, **fields):
    """Build the report of a worker with memory for one model. `fetching` maps names to the bytes that have arrived."""
    stored = dict.fromkeys(ready, ON_DISK) | (stored or {})
    models = {name: ModelStatus(name, ModelPhase.READY, SIZE) for name in ready}
    for name, done_bytes in (fetching or {}).items():
        models[name], stored[name] = ModelStatus(name, ModelPhase.LOADING), StoredModel(StorageTier.FETCHING, SIZE, done_bytes)
    common = {
        "models": models,
        "stored": stored,
        "catalogue": (*BASES, ADAPTER),
        "fetch_rates": RATES,
        "memory_capacity_bytes": SIZE + 2 * GB,
        "memory_used_bytes": SIZE * len(ready) + sum(each.size_bytes for each in stored.values() if each.tier is StorageTier.ASLEEP),
        "timings": {name: ModelTiming(1.0, LOAD_S, wake_time_s=WAKE_S) for name in ("a", "b", "c")},
    }
    return WorkerState(node_id, **common | {"epoch": 1, "sequence": 1, "slots": 4} | fields)


def cluster(*workers, policy="expected-wait", is_view_shared=False, seed=1):
    config = SchedulerConfig("c", policy, is_view_shared=is_view_shared)
    decider = Decider(ClusterView(), config, rng=random.Random(seed), records=DecisionRecords())
    for state in workers:
        report(decider, state)
    return decider


def report(decider, state):
    assert decider.handle_event(Reported(state, is_streamed=True, stream=1), 0.0)


def place(decider, model="a", **fields):
    return decider.schedule(PlacementRequest("r", model, **fields), 0.0)


def cost_on(decider, node_id, model="a"):
    return decider.placer.plan_context.costs.of(decider.placer.fleet.get(node_id), PlacementRequest("r", model))[0]


def add_demand(decider, model):
    for _ in range(30):
        decider.placer.record_arrival(PlacementRequest("r", model), 0.0)


@both_planes
@pytest.mark.parametrize("others", [2, 60])
def test_a_cold_start_goes_to_the_nearest_tier(others, is_view_shared):
    workers = [worker("asleep", stored={"a": ASLEEP}), worker("disk", stored={"a": ON_DISK}), *(worker(f"w{n}") for n in range(others))]
    for seed in range(5):
        assert place(cluster(*workers, is_view_shared=is_view_shared, seed=seed)).worker_id == "asleep"
        assert place(cluster(*workers[1:], is_view_shared=is_view_shared, seed=seed)).worker_id == "disk"


def test_each_tier_costs_its_measured_time():
    decider = cluster(worker("asleep", stored={"a": ASLEEP}), worker("disk", stored={"a": ON_DISK}), worker("empty"))
    assert [cost_on(decider, name).load_s for name in ("asleep", "disk", "empty")] == [WAKE_S, LOAD_S, LOAD_S + 10.0]
    assert cost_on(decider, "empty", "b").load_s == LOAD_S + 100.0


def test_a_worker_without_measurements_is_assumed_to_fetch_as_fast_as_the_others():
    source = worker("source", stored={"a": ON_DISK})
    decider = cluster(source, worker("new", fetch_rates=FetchRates()))
    assert cost_on(decider, "new").load_s == LOAD_S + 10.0
    report(decider, replace(source, sequence=2, fetch_rates=FetchRates(100e6, 2e9)))
    assert cost_on(decider, "new").load_s == LOAD_S + 5.0


def test_files_that_were_removed_are_no_longer_copied():
    decider = cluster(worker("source", stored={"a": ON_DISK}), worker("empty"))
    report(decider, worker("source", sequence=2))
    assert cost_on(decider, "empty").load_s == LOAD_S + 100.0


def test_a_decision_record_names_each_workers_tier():
    decider = cluster(worker("asleep", stored={"a": ASLEEP}), worker("disk", stored={"a": ON_DISK}), worker("empty"))
    place(decider)
    tiers = {each.entry.node_id: each.tier for each in decider.records.of("r")[-1].considered}
    assert tiers == {"asleep": "asleep", "disk": "disk", "empty": "peer"}
    place(decider, "b")
    assert {each.tier for each in decider.records.of("r")[-1].considered} == {"hub"}


def test_a_load_waits_for_its_victim_to_go_to_sleep():
    timings = {"b": ModelTiming(1.0, LOAD_S, unload_time_s=SLEEP_S)}
    assert cost_on(cluster(worker("w", "b", stored={"a": ON_DISK}, timings=timings)), "w").load_s == SLEEP_S + LOAD_S


def test_a_sleeping_model_is_evicted_at_no_cost():
    decider = cluster(worker("w", stored={"a": ON_DISK, "b": StoredModel(StorageTier.ASLEEP, 5 * GB)}))
    add_demand(decider, "b")
    cost = cost_on(decider, "w")
    assert (cost.eviction_s, cost.memory_s) == (0.0, 0.0)


def test_an_eviction_for_a_wake_up_is_cheaper_only_if_the_victim_can_sleep_too():
    other_engine = (BASES[0], replace(BASES[1], engine="command"))
    timings = {"a": ModelTiming(1.0, LOAD_S, wake_time_s=WAKE_S), "b": ModelTiming(1.0, LOAD_S)}  # b has never slept
    decider = cluster(
        worker("swaps", "b", stored={"a": ASLEEP}, timings=timings),
        worker("unloads", "b", stored={"a": ASLEEP}, catalogue=other_engine, timings=timings),
        worker("loads", "b", stored={"a": ON_DISK}, timings=timings),
        worker("elsewhere", "c"),
    )
    for _ in range(20):
        add_demand(decider, "b")  # all 3 replicas are needed
    swaps, unloads, loads = (cost_on(decider, name).eviction_s for name in ("swaps", "unloads", "loads"))
    assert 0.0 < swaps < unloads == loads


@pytest.mark.parametrize(("done_bytes", "fits"), [(0, True), (9 * GB, False)])
def test_a_fetch_claims_memory_only_near_its_end(done_bytes, fits):
    decider = cluster(worker("w", stored={"a": ON_DISK}, fetching={"b": done_bytes}))
    assert decider.placer.plan_context.eviction.fits_without_eviction(decider.placer.fleet.get("w"), "a") is fits


def test_a_request_joins_a_fetch_instead_of_starting_another():
    decision = place(cluster(worker("empty"), worker("fetching", fetching={"a": 5 * GB})))
    assert (decision.worker_id, decision.estimated_wait_s) == ("fetching", LOAD_S + 50.0)


def test_a_load_command_goes_to_the_nearest_tier():
    view = cluster(worker("empty"), worker("has-files", stored={"a": ON_DISK}), worker("sleeps", stored={"a": ASLEEP})).view
    assert load_targets(view, LoadRequest("a"), lambda _: 0, lambda _: True).to_load == ("sleeps",)
    assert load_targets(view, LoadRequest("a", replicas=2), lambda _: 0, lambda _: True).to_load == ("has-files", "sleeps")


@both_planes
@pytest.mark.parametrize("name", ["a-support", "support"])
def test_an_adapter_goes_where_its_base_is(name, is_view_shared):
    decision = place(cluster(worker("empty"), worker("base", "a"), worker("other", "b"), is_view_shared=is_view_shared), name)
    assert (decision.worker_id, decision.action) == ("base", Action.SERVE)


@both_planes
def test_an_adapter_prefers_a_worker_that_has_it_loaded(is_view_shared):
    workers = [*(worker(f"w{n}", "a") for n in range(20)), worker("loaded", "a", stored={"a-support": LOADED})]
    assert {place(cluster(*workers, is_view_shared=is_view_shared, seed=seed), "a-support").worker_id for seed in range(8)} == {"loaded"}


def test_an_adapter_does_not_queue_to_save_its_own_load():
    busy = worker("loaded", "a", stored={"a-support": LOADED}, busy_slots=4, queue_depth=8)
    assert place(cluster(busy, worker("idle", "a")), "a-support").worker_id == "idle"


@pytest.mark.parametrize("policy", policy_names())
def test_an_adapter_goes_only_to_workers_that_offer_it(policy):
    decider = cluster(worker("lacks", "a", catalogue=BASES), worker("offers"), policy=policy)
    assert {place(decider, "a-support").worker_id for _ in range(6)} == {"offers"}
    with pytest.raises(NoWorkers):
        place(decider, "a-support", excluded=frozenset({"offers"}))


def test_an_adapter_that_a_worker_adds_later_is_placed_there():
    decider = cluster(worker("base", "a", catalogue=BASES), worker("offers"))
    assert decider.preview(PlacementRequest("r", "a-support"), 0.0).worker_id == "offers"
    report(decider, worker("base", "a", sequence=2))
    assert place(decider, "a-support").worker_id == "base"


@both_planes
def test_a_wake_costs_what_the_worker_expects_from_where_the_weights_are(is_view_shared):
    on_disk = ASLEEP._replace(sleeper=Sleeper(WeightsPlace.DISK, SIZE, wake_s=8.0))
    cached = ASLEEP._replace(sleeper=Sleeper(WeightsPlace.PAGE_CACHE, SIZE, wake_s=0.8))
    decider = cluster(worker("cold", stored={"a": on_disk}), worker("warm", stored={"a": cached}), is_view_shared=is_view_shared)
    assert [cost_on(decider, name).load_s for name in ("cold", "warm")] == [8.0, 0.8]
    assert place(decider).worker_id == "warm"


@pytest.mark.parametrize(("can_move", "victims"), [(True, []), (False, ["b"])])
def test_a_parked_sleeper_that_can_move_evicts_nothing_while_another_gpu_is_free(can_move, victims):
    needs = Footprint(1, SIZE, 0)
    parked = StoredModel(StorageTier.ASLEEP, GB, 0, Footprint(1, 0, GB, (0,)), Sleeper(is_parked=True, can_move=can_move))
    state = worker(
        "w",
        stored={"a": parked},
        models={"b": ModelStatus("b", ModelPhase.READY, SIZE, footprint=needs._replace(cards=(0,)))},
        catalogue=tuple(replace(each, footprint=needs) for each in BASES),
        pools=(MemoryPool("host", SIZE, GB), MemoryPool("gpu0", SIZE, SIZE), MemoryPool("gpu1", SIZE)),
        memory_capacity_bytes=3 * SIZE,
        memory_used_bytes=SIZE + GB,
    )
    placer = cluster(state).placer
    predicted = placer.plan_context.costs.eviction.predicted_victims(placer.fleet.get("w"), "a")
    assert [each.replica.model for each in predicted] == victims
