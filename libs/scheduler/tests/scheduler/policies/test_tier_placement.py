"""Placement by storage tier, and placement of LoRA adapters with their base model."""

import random
from dataclasses import replace

import pytest
from placement_cases import GB

from roost.cluster.decision import Action, PlacementRequest
from roost.cluster.errors import NoWorkers
from roost.cluster.memory.pools import Footprint, MemoryPool
from roost.cluster.models.replicas import merged
from roost.cluster.models.tiers import FetchRates, Sleeper, StorageTier, StoredModel, WeightsPlace
from roost.cluster.view import ClusterView
from roost.cluster.worker_state import CatalogueModel, ModelPhase, ModelStatus, ModelTiming, WorkerState
from roost.scheduler.config import SchedulerConfig
from roost.scheduler.decider import Decider
from roost.scheduler.explain.records import DecisionRecords
from roost.scheduler.inputs import Reported
from roost.scheduler.load_targets import LoadRequest, load_targets
from roost.scheduler.registry import policy_names
from roost.scheduler.replacements import next_replacements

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
    swaps, unloads, loads = (cost_on(decider, name) for name in ("swaps", "unloads", "loads"))
    assert 0.0 < swaps.eviction_s < min(unloads.eviction_s, loads.eviction_s + loads.crowding_s - swaps.crowding_s)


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


def gpu_worker(node_id, gpus, *statuses, asleep=(), host_bytes=500 * GB, stored=None):
    """Build the report of a worker whose GPUs each hold one model. `asleep` has each sleeper's name and GPU."""
    catalogue = (*[replace(each, footprint=Footprint(1, SIZE, 0), download_bytes=0, can_replicate=True) for each in BASES], ADAPTER)
    sleepers = {name: StoredModel(StorageTier.ASLEEP, GB, 0, Footprint(1, 0, GB, (card,))) for name, card in asleep}
    used = [SIZE * any(each.footprint.cards == (card,) for each in statuses) for card in range(gpus)]
    pools = (MemoryPool("host", host_bytes, GB * len(sleepers)), *[MemoryPool(f"gpu{n}", SIZE, used[n]) for n in range(gpus)])
    by_name = {name: merged([each for each in statuses if each.name == name]) for name in {each.name for each in statuses}}
    memory = {"memory_capacity_bytes": host_bytes + gpus * SIZE, "memory_used_bytes": sum(used) + GB * len(sleepers), "pools": pools}
    return worker(node_id, stored=sleepers | (stored or {}), catalogue=catalogue, models=by_name, slots=64, **memory)


def on_gpu(name, card, phase=ModelPhase.READY, **fields):
    return ModelStatus(name, phase, SIZE, footprint=Footprint(1, SIZE, 0, (card,)), **fields)


@pytest.mark.parametrize("seed", range(4))
def test_a_start_keeps_off_the_gpu_whose_sleeper_is_in_demand(seed):
    decider = cluster(gpu_worker("w1", 1, asleep=[("b", 0)]), gpu_worker("w2", 1, asleep=[("c", 0)]), seed=seed)
    add_demand(decider, "bc"[seed % 2])
    assert place(decider).worker_id == ("w2", "w1")[seed % 2]


@pytest.mark.parametrize("seed", range(4))
def test_a_start_keeps_off_the_worker_whose_ram_is_full_of_sleepers(seed):
    workers = gpu_worker("full", 1, asleep=[("b", 0)], host_bytes=GB), gpu_worker("ample", 1, asleep=[("c", 0)])
    assert place(cluster(*workers, seed=seed)).worker_id == "ample"


@pytest.mark.parametrize(("ready_in_s", "replica"), [(20.0, 0), (200.0, 2)])
def test_a_sleeper_behind_a_long_start_is_started_on_another_gpu_of_its_worker(ready_in_s, replica):
    starting = on_gpu("b", 0, ModelPhase.LOADING, ready_in_s=ready_in_s, queued=1)
    assert place(cluster(gpu_worker("w", 2, starting, asleep=[("a", 0)]))).replica == replica


def test_an_adapters_requests_use_all_replicas_of_a_worker():
    state = gpu_worker("w", 2, on_gpu("a", 0, max_parallel=4), on_gpu("a", 1, max_parallel=4, number=2), stored={"a-support": LOADED})
    decider = cluster(replace(state, timings={**state.timings, "a-support": ModelTiming(load_time_s=LOAD_S)}))
    assert sorted(place(decider, "a-support").replica for _ in range(8)) == [1] * 4 + [2] * 4


def test_a_model_that_was_stopped_beside_sleepers_is_not_priced_as_one():
    def eviction_s(timing):
        decider = cluster(worker("w", "b", stored={"a": ASLEEP}, timings={"a": ModelTiming(1.0, LOAD_S, wake_time_s=WAKE_S), "b": timing}))
        add_demand(decider, "b")
        return cost_on(decider, "w").eviction_s

    stopped = ModelTiming(1.0, LOAD_S, unload_time_s=1.0)
    assert eviction_s(stopped) > 5 * eviction_s(replace(stopped, wake_time_s=WAKE_S))


def test_plans_wake_a_sleeper_instead_of_starting_beside_it():
    fleet = cluster(gpu_worker("w", 2, asleep=[("a", 0)])).placer.fleet
    assert fleet.loaders("a") == [fleet.get("w")]


def test_a_drain_finds_the_free_gpu_beside_a_sleeper_whose_own_is_taken():
    leaving = gpu_worker("old", 1, on_gpu("a", 0))
    decider = cluster(leaving, gpu_worker("w", 2, on_gpu("b", 0), asleep=[("a", 0)]))
    assert [each.model for each in next_replacements(decider.placer.plan_context, leaving, {"a": 1}, ())] == ["a"]
