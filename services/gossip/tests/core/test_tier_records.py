"""Gossiping a worker's stored models and download speeds."""

from dataclasses import replace

import pytest

from roost.cluster.errors import InvalidField
from roost.cluster.memory.pools import Footprint, MemoryPool
from roost.cluster.models.tiers import NOTHING_STORED, FetchRates, Sleeper, StorageTier, StoredModel, WeightsPlace
from roost.cluster.worker_state import CatalogueModel, Liveness, ModelPhase, ModelStatus, ModelTiming, WorkerState
from roost.gossip.core.publishing import Publisher
from roost.gossip.core.records import MAX_PUBLISHED_STORED
from roost.gossip.core.remote_worker import RemoteWorker
from roost.gossip.protocol.counters import Counters
from roost.gossip.protocol.state.cold_state import ColdState
from roost.gossip.protocol.state.hot_state import Load
from roost.gossip.wire.record_format import record_from_bytes, record_to_bytes

STATE = WorkerState(
    "w",
    {"base": ModelStatus("base", ModelPhase.READY, 3)},
    epoch=1,
    memory_used_bytes=13,
    timings={"asleep": ModelTiming(load_time_s=9.0, wake_time_s=0.5, unload_time_s=0.25, kv_token_bytes=4096, keeps_kv_in_ram=True)},
    catalogue=(CatalogueModel("adapter", "e", 0, base="base"), CatalogueModel("disk", "e", 5, download_bytes=7)),
    pools=(MemoryPool("host", 100, 11), MemoryPool("gpu0", 100, 2)),
    stored={
        "adapter": StoredModel(StorageTier.READY),
        "asleep": StoredModel(StorageTier.ASLEEP, 10, footprint=Footprint(1, 2, 8, (0,))),
        "disk": StoredModel(StorageTier.DISK, 7),
    },
    fetch_rates=FetchRates(3e6, 4e8),
)


class TierSidecar:
    def __init__(self, state):
        self.cold, self.writes = ColdState(1), []
        self.publisher = Publisher(self.write, Counters(), write=record_to_bytes)
        self.report(state, 0.0)

    def write(self, changes):
        self.cold.write(changes)
        self.writes.append(sorted(changes))

    def report(self, state, now, liveness=Liveness.LIVE):
        self.publisher.publish_worker(state, liveness, now)


def received(keys):
    return RemoteWorker("w", record_from_bytes).update(keys).with_load(Load(), timestamp=0.0, loading_for_s={})


def fetching(done_bytes, size_bytes, ready_in_s):
    status = ModelStatus("m", ModelPhase.LOADING, ready_in_s=ready_in_s)
    return WorkerState("w", {"m": status}, epoch=1, stored={"m": StoredModel(StorageTier.FETCHING, size_bytes, done_bytes)})


def test_tiers_arrive_and_a_sleeping_model_counts_as_used_memory():
    assert received(TierSidecar(STATE).cold.items()) == STATE


def test_a_worker_without_tiers_has_no_tier_keys():
    keys = TierSidecar(WorkerState("w", epoch=1)).cold.items()
    assert list(keys) == ["w"]
    assert received(keys).stored is NOTHING_STORED


def test_stored_models_stay_the_same_object_while_other_records_change():
    sidecar, remote = TierSidecar(STATE), RemoteWorker("w", record_from_bytes)
    before = remote.update(sidecar.cold.items()).state
    sidecar.report(replace(STATE, models={}), 1.0)
    assert sidecar.writes[1:] == [["m/base"]]
    assert remote.update(sidecar.cold.items()).state.stored is before.stored


@pytest.mark.parametrize("size_bytes", [1000 * 10**6, 0])
def test_a_thousand_progress_reports_cause_ten_updates_which_renew_the_time_left(size_bytes):
    sidecar = TierSidecar(fetching(0, size_bytes, 20.0))
    for second in range(1, 1000):
        sidecar.report(fetching(second * 10**6, size_bytes, 1000.0 - second), float(second))
    assert 9 <= len(sidecar.writes[1:]) <= 10
    state = received(sidecar.cold.items())
    assert state.models["m"].ready_in_s == 1000 - state.stored["m"].done_bytes / 10**6


def test_the_end_of_a_fetch_is_published_at_once():
    sidecar = TierSidecar(fetching(99, 100, 1.0))
    sidecar.report(WorkerState("w", epoch=1, stored={"m": StoredModel(StorageTier.DISK, 100)}), 0.01)
    assert received(sidecar.cold.items()).stored["m"].tier is StorageTier.DISK


def test_a_long_list_is_cut_and_keeps_sleeping_models():
    stored = {f"a-{number}": StoredModel(StorageTier.DISK, 10**9) for number in range(5000)} | STATE.stored
    state = received(TierSidecar(replace(STATE, stored=stored)).cold.items())
    assert len(state.stored) == MAX_PUBLISHED_STORED
    assert (state.stored["asleep"], state.catalogue) == (STATE.stored["asleep"], STATE.catalogue)


def test_stored_models_are_dropped_before_the_catalogue_and_the_resident_models():
    names = [f"{number:03}" + "x" * 110 for number in range(200)]
    models = {name: ModelStatus(name, ModelPhase.READY, 1) for name in names}
    catalogue, stored = tuple(CatalogueModel(name, "e", 1) for name in names), dict.fromkeys(names, StoredModel(StorageTier.DISK, 1))
    state = received(TierSidecar(WorkerState("w", models, epoch=1, catalogue=catalogue, stored=stored)).cold.items())
    assert (state.models, state.catalogue, state.stored) == (models, catalogue, {})


def test_a_dead_worker_offers_no_stored_models():
    sidecar = TierSidecar(STATE)
    sidecar.report(STATE, 1.0, Liveness.DEAD)
    assert not received(sidecar.cold.items()).stored


def test_a_sleeping_models_footprint_waits_for_the_pool_records():
    state = received({key: value for key, value in TierSidecar(STATE).cold.items().items() if key != "p/1"})
    assert state.stored["asleep"] == StoredModel(StorageTier.ASLEEP, 10)


def test_invalid_download_speeds_are_rejected():
    with pytest.raises(InvalidField):
        received(TierSidecar(STATE).cold.items() | {"r": record_to_bytes(FetchRates(float("nan"), 1.0))})


def with_sleepers(count, **facts):
    sleeper = Sleeper(WeightsPlace.PAGE_CACHE, 2**40, is_parked=True, can_move=True, wake_s=1.0)._replace(**facts)
    stored = {f"{number:0128}": StoredModel(StorageTier.ASLEEP, 2**35, 0, Footprint(1, 0, 2**35, (0,)), sleeper) for number in range(count)}
    timings = dict.fromkeys(stored, ModelTiming(load_time_s=50.0, wake_time_s=1.0, unload_time_s=0.1))
    catalogue = tuple(CatalogueModel(name, "command", 2**36) for name in stored)
    return replace(STATE, stored=stored, timings=timings, catalogue=catalogue, pools=(MemoryPool("host", 2**50), MemoryPool("gpu0", 2**40)))


def test_a_hundred_sleepers_with_the_longest_names_all_arrive():
    state = with_sleepers(100)
    assert received(TierSidecar(state).cold.items()).stored == state.stored


@pytest.mark.parametrize(
    ("facts", "is_sent"),
    [({"wake_s": 1.02}, False), ({"wake_s": 2.0}, True), ({"weights_in": WeightsPlace.DISK}, True), ({"can_move": False}, True)],
)
def test_a_sleeper_is_gossiped_again_unless_only_its_wake_time_drifts(facts, is_sent):
    sidecar, changed = TierSidecar(with_sleepers(1)), with_sleepers(1, **facts)
    sidecar.report(changed, 1.0)
    assert (received(sidecar.cold.items()).stored == changed.stored) == is_sent
