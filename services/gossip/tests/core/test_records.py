"""Encoding a worker's state as gossip records and back, and which changes are published."""

import contextlib
from collections.abc import Mapping
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from roost.cluster.errors import InvalidField
from roost.cluster.replica import as_replica
from roost.cluster.worker_state import (
    CacheCounters,
    CatalogueModel,
    GpuSource,
    Liveness,
    ModelFailure,
    ModelPhase,
    ModelStatus,
    ModelTiming,
    WorkerState,
)
from roost.gossip.core.publishing import Publisher
from roost.gossip.core.records import DEMAND, MODEL, SIDECAR, Record, SidecarRecord, load_of, records_of
from roost.gossip.core.remote_worker import RemoteReport, RemoteWorker
from roost.gossip.protocol.counters import Counters
from roost.gossip.protocol.state.cold_state import MAX_COLD_VALUE_BYTES, ColdState, StateTooLarge
from roost.gossip.protocol.state.hot_state import Load
from roost.gossip.wire.record_format import record_from_bytes, record_to_bytes
from roost.scheduler.cost.demand import Demand

names = st.text(st.characters(categories=["L", "N"]), min_size=1, max_size=20)
seconds = st.floats(0, 1e4)
statuses = st.builds(ModelStatus, names, st.sampled_from(ModelPhase), st.integers(0, 2**50), is_pinned=st.booleans())
states = st.builds(
    lambda models, timings, **fields: WorkerState("worker-1", {each.name: each for each in models}, timings=timings, **fields),
    models=st.lists(statuses, max_size=5),
    timings=st.dictionaries(names, st.builds(ModelTiming, seconds, seconds, seconds), max_size=5),
    epoch=st.integers(0, 2**63),
    address=st.sampled_from(["", "10.0.0.1:8001", "[::1]:8001"]),
    http_address=st.sampled_from(["", "10.0.0.1:8000"]),
    peer_address=st.sampled_from(["", "worker-1:8001"]),
    memory_capacity_bytes=st.integers(0, 2**60),
    slots=st.integers(1, 4096),
    cache=st.none() | st.builds(CacheCounters, *[st.integers(0, 2**64 - 1)] * 5),
    gpu_source=st.sampled_from(GpuSource),
    failing=st.dictionaries(
        names, st.builds(ModelFailure, st.integers(1, 2**32 - 1), st.integers(0, 2**32 - 1), st.text(max_size=80)), max_size=32
    ),
)
catalogues = st.none() | st.lists(
    st.builds(CatalogueModel, names, names, st.integers(0, 2**60)), max_size=5, unique_by=lambda m: m.name
).map(lambda models: tuple(sorted(models, key=lambda model: model.name)))


def written(records: Mapping[str, Record]) -> dict[str, bytes]:
    return {key: record_to_bytes(record) for key, record in records.items()}


def decode(keys: Mapping[str, bytes]) -> RemoteReport | None:
    return RemoteWorker("worker-1", record_from_bytes).update(keys)


@given(st.lists(st.tuples(states, catalogues, st.booleans()), min_size=2, max_size=4))
def test_incremental_updates_equal_a_full_read_and_earlier_states_are_not_mutated(
    reports: list[tuple[WorkerState, tuple[CatalogueModel, ...] | None, bool]],
) -> None:
    remote, received = RemoteWorker("worker-1", record_from_bytes), []
    for state, catalogue, is_broken in reports:
        keys = written(records_of(state, Liveness.LIVE, catalogue))
        if is_broken:
            with pytest.raises(InvalidField):
                remote.update({**keys, "w": b"\xff"})
        else:
            received.append((remote.update(keys), keys))
    assert [published for published, _ in received] == [decode(keys) for _, keys in received]


@given(states, catalogues, st.sampled_from([Liveness.LIVE, Liveness.SUSPECT]))
def test_published_state_survives_a_round_trip(
    state: WorkerState, catalogue: tuple[CatalogueModel, ...] | None, liveness: Liveness
) -> None:
    published = decode(written(records_of(state, liveness, catalogue)))
    assert published is not None
    assert published.liveness is liveness
    used_bytes = sum(model.size_bytes for model in state.models.values())
    assert published.state == replace(state, catalogue=catalogue, memory_used_bytes=used_bytes)
    assert published.with_load(Load(), timestamp=0.0, loading_for_s={}) == published.state


@given(states, catalogues)
def test_every_record_fits_a_packet(state: WorkerState, catalogue: tuple[CatalogueModel, ...] | None) -> None:
    assert all(len(value) <= MAX_COLD_VALUE_BYTES for value in written(records_of(state, Liveness.LIVE, catalogue)).values())


@given(st.dictionaries(st.sampled_from(["w", "m/a", "t/a", "c/a", "f/a", "d/a", "s", "x", "m/"]), st.binary(max_size=40)))
def test_any_record_from_another_member_is_parsed_or_rejected(records: Mapping[str, bytes]) -> None:
    with contextlib.suppress(InvalidField):
        decode(records)


def state(**fields: object) -> WorkerState:
    models = {"sim-a": ModelStatus("sim-a", ModelPhase.LOADING, 100, ready_in_s=2.0)}
    return WorkerState("worker-1", **{"models": models, "epoch": 1, **fields})  # type: ignore[arg-type]


def test_a_gone_worker_has_no_models_and_a_disconnected_one_takes_no_requests() -> None:
    assert not any(key.startswith(MODEL) for key in records_of(state(), Liveness.DEAD, None))
    assert load_of(state(), Liveness.LIVE) == Load()
    assert load_of(state(), Liveness.SUSPECT) == Load(is_draining=True)


def test_remaining_load_time_decreases_without_updates() -> None:
    published = decode(written(records_of(state(), Liveness.LIVE, None)))
    assert published is not None
    nearer = published.with_load(Load(queue_depth=2), timestamp=5.0, loading_for_s={as_replica("sim-a"): 0.5})
    assert (nearer.models["sim-a"].ready_in_s, nearer.queue_depth, nearer.timestamp) == (1.5, 2, 5.0)
    assert published.with_load(Load(), timestamp=5.0, loading_for_s={as_replica("sim-a"): 99.0}).models[
        "sim-a"
    ].ready_in_s == pytest.approx(0.05)


@pytest.mark.parametrize(("busy_slots", "queued"), [(1, 5), (2, 0)])
def test_requests_queued_beside_a_free_slot_are_assumed_to_wait_for_the_running_load(busy_slots: int, queued: int) -> None:
    published = decode(written(records_of(state(slots=2), Liveness.LIVE, None)))
    assert published is not None
    assert (
        published.with_load(Load(5, busy_slots), timestamp=5.0, loading_for_s={as_replica("sim-a"): 0.5}).models["sim-a"].queued == queued
    )


def test_a_partly_received_catalogue_is_not_treated_as_complete() -> None:
    records = records_of(state(), Liveness.LIVE, (CatalogueModel("a", "simulated", 1), CatalogueModel("b", "simulated", 1)))
    del records["c/a"]
    published = decode(written(records))
    assert published is not None
    assert published.state.catalogue is None


class Replica:
    """What the node would hold."""

    def __init__(self) -> None:
        self.cold = ColdState(1)
        self.writes: list[Mapping[str, bytes | None]] = []

    def publish(self, changes: Mapping[str, bytes | None]) -> None:
        self.cold.write(changes)
        self.writes.append(changes)


def test_only_changes_are_published_and_removed_entries_are_deleted() -> None:
    replica, counters = Replica(), Counters()
    publishing = Publisher(replica.publish, counters, write=record_to_bytes)
    publishing.publish_addresses(SidecarRecord("127.0.0.1:7846"))
    publishing.publish_worker(state(), Liveness.LIVE, 0.0)
    publishing.publish_worker(state(queue_depth=7, sequence=2), Liveness.LIVE, 0.0)
    publishing.publish_worker(state(models={"sim-a": ModelStatus("sim-a", ModelPhase.LOADING, 100, ready_in_s=1.0)}), Liveness.LIVE, 0.0)
    assert [sorted(write) for write in replica.writes] == [[SIDECAR], ["m/sim-a", "w"]]
    publishing.publish_worker(state(models={}), Liveness.LIVE, 0.0)
    assert replica.writes[-1] == {"m/sim-a": None}
    publishing.publish_worker(state(models={}), Liveness.SUSPECT, 0.0)
    assert list(replica.writes[-1]) == ["w"]


def test_a_measurement_is_republished_when_it_changes_by_a_tenth() -> None:
    replica = Replica()
    publishing = Publisher(replica.publish, Counters(), write=record_to_bytes)
    for number, service_time_s in enumerate((1.0, 1.05, 1.09, 1.2)):
        publishing.publish_worker(state(timings={"sim-a": ModelTiming(service_time_s)}), Liveness.LIVE, 10.0 * number)
    assert ["t/sim-a" in write for write in replica.writes] == [True, True]


def test_a_first_measurement_is_published_at_once_and_later_ones_every_two_seconds_even_without_new_reports() -> None:
    replica = Replica()
    publishing = Publisher(replica.publish, Counters(), write=record_to_bytes)
    received: list[float] = []
    for now, service_time_s in ((0.0, 0.0), (0.1, 1.0), (0.5, 2.0), (1.0, 4.0), (2.0, 4.0)):
        publishing.publish_worker(state(timings={"sim-a": ModelTiming(service_time_s, 3.0)}), Liveness.LIVE, now)
        published = decode(replica.cold.items())
        assert published is not None
        received.append(published.state.timings["sim-a"].service_time_s)
    assert received == [0.0, 1.0, 1.0, 1.0, 4.0]


def test_failures_are_published_once_they_affect_routing_and_on_each_further_failure() -> None:
    replica = Replica()
    publishing = Publisher(replica.publish, Counters(), write=record_to_bytes)
    for loads, calls in ((0, 1), (0, 2), (0, 2), (1, 2), (0, 0)):
        publishing.publish_worker(state(failing={"sim-a": ModelFailure(loads, calls)} if loads or calls else {}), Liveness.LIVE, 0.0)
    assert ["f/sim-a" in write for write in replica.writes] == [False, True, True, True]
    assert replica.writes[-1] == {"f/sim-a": None}


def test_published_failures_are_limited_to_what_fits() -> None:
    failing = {f"model-{number:04}": ModelFailure(1, 0, "é" * 200) for number in range(256)}
    replica, counters = Replica(), Counters()
    Publisher(replica.publish, counters, write=record_to_bytes).publish_worker(state(failing=failing), Liveness.LIVE, 0.0)
    published = decode(replica.cold.items())
    assert published is not None
    assert (len(published.state.failing), counters["publish_too_large"]) == (32, 0)


def test_state_beyond_the_limit_is_omitted_and_counted() -> None:
    counters = Counters()
    published: list[Mapping[str, bytes | None]] = []

    def publish(changes: Mapping[str, bytes | None]) -> None:
        if any(key.startswith("t/") for key in changes):
            raise StateTooLarge
        published.append(changes)

    Publisher(publish, counters, write=record_to_bytes).publish_worker(state(timings={"sim-a": ModelTiming(1.0)}), Liveness.LIVE, 0.0)
    assert (sorted(published[0]), counters["publish_too_large"]) == (["m/sim-a", "w"], 1)


def test_a_worker_with_thousands_of_models_is_published_as_far_as_it_fits() -> None:
    models = {f"model-{number:04}": ModelStatus(f"model-{number:04}", ModelPhase.READY, 1) for number in range(3000)}
    catalogue = tuple(CatalogueModel(name, "simulated", 1) for name in models)
    replica = Replica()
    Publisher(replica.publish, Counters(), write=record_to_bytes).publish_worker(
        state(models=models, catalogue=catalogue), Liveness.LIVE, 0.0
    )
    published = decode(replica.cold.items())
    assert published is not None
    assert (len(published.state.models), published.state.catalogue) == (500, None)


def in_use(replica: Replica) -> bool:
    published = decode(replica.cold.items())
    assert published is not None
    return published.state.models["sim-a"].in_flight > 0


def test_model_use_is_published_immediately_and_its_end_a_second_later() -> None:
    replica = Replica()
    publishing = Publisher(replica.publish, Counters(), write=record_to_bytes)
    published: list[bool] = []
    for now, running in ((0.0, 0), (1.0, 1), (5.0, 3), (6.0, 0), (6.5, 1), (7.0, 0), (7.9, 0), (8.0, 0)):
        publishing.publish_worker(
            state(models={"sim-a": ModelStatus("sim-a", ModelPhase.READY, 100, in_flight=running)}), Liveness.LIVE, now
        )
        published.append(in_use(replica))
    assert published == [False, True, True, True, True, True, True, False]
    assert len(replica.writes) == 3  # not one for each request


def test_use_that_ends_before_it_could_spread_is_not_published() -> None:
    models = {"sim-a": ModelStatus("sim-a", ModelPhase.READY, 100, queued=1)}
    published: list[bool] = []
    for service_time_s in (0.0, 0.05, 1.0):
        replica, timings = Replica(), {"sim-a": ModelTiming(service_time_s)}
        Publisher(replica.publish, Counters(), write=record_to_bytes).publish_worker(
            state(models=models, timings=timings), Liveness.LIVE, 0.0
        )
        published.append(in_use(replica))
    assert published == [True, False, True]


def test_counts_are_published_at_most_every_five_seconds() -> None:
    replica = Replica()
    publishing = Publisher(replica.publish, Counters(), write=record_to_bytes)
    for number, now in enumerate((0.0, 1.0, 4.9, 5.0, 6.0)):
        publishing.publish_worker(state(cache=CacheCounters(hits=number)), Liveness.LIVE, now)
    publishing.publish_worker(state(models={}, cache=CacheCounters(hits=5)), Liveness.LIVE, 7.0)
    assert [sorted(write) for write in replica.writes] == [["m/sim-a", "n", "w"], ["n"], ["m/sim-a"]]


def test_a_sidecars_demand_is_published_when_it_changes_by_half_and_deleted_when_it_decays() -> None:
    replica, demand = Replica(), Demand()
    publishing = Publisher(replica.publish, Counters(), write=record_to_bytes)
    publishing.publish_worker(state(), Liveness.LIVE, 0.0)
    published: list[tuple[float, list[bytes | None]]] = []
    for second in range(400):
        if second < 100:
            demand.record_arrival("sim-a", float(second))
        before = len(replica.writes)
        publishing.publish_demand(demand, float(second))
        publishing.publish_worker(state(queue_depth=second), Liveness.LIVE, float(second))
        published += [(float(second), list(write.values())) for write in replica.writes[before:]]
    assert {key for write in replica.writes[1:] for key in write} == {DEMAND + "sim-a"}
    assert len([at for at, _ in published if at < 100]) == 1
    assert len(published) < 15
    assert published[-1][1] == [None]


def test_other_sidecars_demand_arrives_with_their_workers_state() -> None:
    demand, replica = Demand(), Replica()
    for second in range(60):
        demand.record_arrival("sim-a", second / 2)
    publishing = Publisher(replica.publish, Counters(), write=record_to_bytes)
    publishing.publish_worker(state(), Liveness.LIVE, 30.0)
    publishing.publish_demand(demand, 30.0)
    published = decode(replica.cold.items())
    assert published is not None
    assert dict(published.demand) == {"sim-a": pytest.approx(2.0, rel=0.1)}


def test_requests_that_queue_beside_free_slots_are_ascribed_to_the_model_at_its_limit() -> None:
    models = {name: ModelStatus(name, ModelPhase.READY, 1, max_parallel=64) for name in ("full", "idle")}
    published = decode(written(records_of(WorkerState("worker-1", models, slots=128), Liveness.LIVE, None, {as_replica("full")})))
    assert published is not None
    seen = published.with_load(Load(queue_depth=9, busy_slots=64), timestamp=0.0, loading_for_s={}).models
    assert [(each.in_flight, each.queued, each.max_parallel) for each in seen.values()] == [(64, 9, 64), (0, 0, 64)]
