"""A worker's replicas reach every kind of scheduler, and an operator's loads count them."""

import json
from dataclasses import replace

import pytest

from roost.cluster.errors import InvalidField, NoWorkers
from roost.cluster.memory.pools import HOST, Footprint, MemoryPool
from roost.cluster.models.replicas import all_replicas, by_model
from roost.cluster.replica import Replica, from_wire_name
from roost.cluster.view import ClusterView
from roost.cluster.worker_state import CatalogueModel, Liveness, ModelPhase, ModelStatus, WorkerState
from roost.gossip.core.records import records_of, replica_records
from roost.gossip.core.remote_worker import RemoteWorker
from roost.gossip.protocol.state.hot_state import Load
from roost.gossip.wire.record_format import record_from_bytes, record_to_bytes
from roost.infra.codec.workers import state_from_wire, state_to_wire
from roost.scheduler.load_targets import LoadRequest, load_targets
from roost.scheduler.recording.state_json import state_from_json, state_to_json

MODEL = CatalogueModel("m", "command", 60, footprint=Footprint(1, 60, 0), can_replicate=True)


def box(node_id="box", gpus=4, **requests_by_number):
    """Return the report of a worker with replica N of `m` on GPU N - 1, given as nN=requests."""
    numbers = {int(key[1:]): count for key, count in requests_by_number.items()}
    replicas = [
        ModelStatus("m", ModelPhase.READY, 60, count, max_parallel=8, footprint=Footprint(1, 60, 0, (number - 1,)), number=number)
        for number, count in numbers.items()
    ]
    pools = MemoryPool(HOST, 10), *[MemoryPool(f"gpu{card}", 80, 60 * (card + 1 in numbers)) for card in range(gpus)]
    models, busy = by_model(replicas), sum(numbers.values())
    return WorkerState(node_id, models, slots=32, busy_slots=busy, pools=pools, memory_capacity_bytes=1000, catalogue=(MODEL,))


def through_gossip(state, *, is_older=False):
    counts = {each.replica: each.in_flight for each in all_replicas(state.models)}
    in_use = {name for name, count in counts.items() if count}
    records = records_of(state, Liveness.LIVE, state.catalogue, in_use) | ({} if is_older else replica_records(state, in_use, counts))
    report = RemoteWorker("box", record_from_bytes).update({key: record_to_bytes(record) for key, record in records.items()})
    return report.with_load(Load(busy_slots=state.busy_slots), timestamp=0.0, loading_for_s={})


def through_a_recording(state):
    empty = WorkerState("box")
    return state_from_json(json.loads(json.dumps(state_to_json(state, empty))), empty, None)


@pytest.mark.parametrize("encoding", [lambda state: state_from_wire(state_to_wire(state)), through_gossip, through_a_recording])
@pytest.mark.parametrize("state", [box(n1=5, n3=2), box(n2=1)])
def test_each_replica_arrives_with_its_gpus_and_requests(encoding, state):
    assert encoding(state).models == state.models


def test_an_older_scheduler_sees_one_model_with_the_slots_and_memory_of_all():
    state = box(n1=5, n3=2)
    wire = state_to_wire(state)
    wire.models[0].ClearField("replicas")
    for seen in (state_from_wire(wire), through_gossip(state, is_older=True)):
        assert (list(seen.models), seen.models["m"].max_parallel, seen.models["m"].footprint.cards) == (["m"], 16, (0, 2))
        assert [pool.used_bytes for pool in seen.pools] == [0, 60, 0, 60, 0]


@pytest.mark.parametrize("number", [0, 1, 65])
def test_a_report_with_a_wrong_replica_number_is_rejected(number):
    wire = state_to_wire(box(n1=0, n2=0))
    wire.models[0].replicas[1].replica = number
    with pytest.raises(InvalidField):
        state_from_wire(wire)


@pytest.mark.parametrize("name", ["m#2", "m #2", "#2 ", "m# ", "m#x ", "m#٢ ", "m#65 "])
def test_no_other_name_is_taken_for_a_replica(name):
    assert from_wire_name(name) == name


def targets(replicas, *states):
    view = ClusterView()
    for state in states:
        view.apply(state, 0.0, is_streamed=True)
    return load_targets(view, LoadRequest("m", replicas), lambda _: 0, lambda _: True)


def test_replicas_spread_over_workers_before_their_gpus():
    two = targets(2, box("a", n1=0), box("b", gpus=2))
    assert (two.unchanged, two.to_load, two.replicas) == (("a",), ("b",), {})
    five = targets(5, box("a", n3=0), box("b", gpus=2))
    assert five.replicas == {name: (Replica("m", 1), Replica("m", 2)) for name in "ab"}
    assert targets(2, box(n1=0, n3=0)).to_load == ()


def test_more_replicas_than_gpus_are_refused_and_an_older_worker_gets_one():
    with pytest.raises(NoWorkers, match="at most 4"):
        targets(5, box())
    with pytest.raises(NoWorkers):
        targets(2, replace(box(), catalogue=(replace(MODEL, can_replicate=False),)))
