from dataclasses import replace

import pytest

from roost.cluster.errors import InvalidField
from roost.cluster.memory.pools import Footprint, MemoryPool
from roost.cluster.view import ClusterView
from roost.cluster.worker_state import CatalogueModel, ModelPhase, ModelStatus, ReportDelta, WorkerState
from roost.infra.codec.report_deltas import ReportReader, delta_to_wire
from roost.infra.codec.workers import state_from_wire, state_to_wire

POOLS = (MemoryPool("host", 100, 5), MemoryPool("gpu0", 20, 0, 24, 3, 0.0, "L4"), MemoryPool("gpu1", 23, 10, 24, 0, None, "L4"))
STATE = WorkerState(
    "w",
    {"a": ModelStatus("a", ModelPhase.READY, 12, footprint=Footprint(1, 10, 2, (1,))), "b": ModelStatus("b", ModelPhase.READY, 3)},
    epoch=1,
    sequence=1,
    catalogue=(
        CatalogueModel("a", "command", 12, footprint=Footprint(1, 10, 2)),
        CatalogueModel("b", "llamacpp", 3),
        CatalogueModel("c", "llama-server", 0, footprint=Footprint(0, 0, 0)),
    ),
    pools=POOLS,
)


def next_report(pools=POOLS, **changed):
    models = {**STATE.models, **changed}
    changes = ReportDelta(1, tuple(changed), (), models, STATE.timings, 0)
    return replace(STATE, sequence=2, models=models, catalogue=None, pools=pools, changes=changes)


def reader_after_first_report():
    reader = ReportReader()
    reader.read(state_to_wire(STATE))
    return reader


def test_pools_and_footprints_arrive_as_sent():
    assert state_from_wire(state_to_wire(STATE)) == STATE


def test_a_delta_carries_new_readings_and_footprints():
    after = next_report(
        (*POOLS[:2], POOLS[2]._replace(utilization=0.5)), c=ModelStatus("c", ModelPhase.READY, 8, footprint=Footprint(2, 4, 0, (0, 1)))
    )
    wire = delta_to_wire(after)
    assert [each.name for each in wire.models] == ["c"]
    assert reader_after_first_report().read(wire) == after


@pytest.mark.parametrize("pools", [(), POOLS[:2]])
def test_a_delta_cannot_remove_a_gpu_that_unchanged_models_refer_to(pools):
    with pytest.raises(InvalidField) as rejected:
        reader_after_first_report().read(delta_to_wire(next_report(pools)))
    assert rejected.value.field == "pools"


def test_footprints_of_loaded_models_are_ignored_without_pools():
    assert state_from_wire(state_to_wire(replace(STATE, pools=()))).models["a"].footprint is None


@pytest.mark.parametrize(
    ("footprint", "field"),
    [
        (Footprint(1, 1, 0, (2,)), "models.footprint.cards"),
        (Footprint(2, 1, 0, (1, 1)), "models.footprint.cards"),
        (Footprint(1, 1, 0, (0, 1)), "models.footprint.cards"),
        (Footprint(65, 1, 0), "models.footprint.gpus"),
        (Footprint(1, 2**63, 0, (0,)), "models.footprint"),
    ],
)
def test_an_impossible_footprint_is_rejected_in_full_and_delta_reports(footprint, field):
    state = next_report(c=ModelStatus("c", ModelPhase.READY, 1, footprint=footprint))
    for wire in (state_to_wire(state), delta_to_wire(state)):
        with pytest.raises(InvalidField) as rejected:
            reader_after_first_report().read(wire)
        assert rejected.value.field == field


@pytest.mark.parametrize(
    ("spoil", "field"),
    [
        (lambda wire: setattr(wire.pools[0], "name", "gpu9"), "pools"),
        (lambda wire: setattr(wire.pools[2], "name", "gpu0"), "pools"),
        (lambda wire: setattr(wire.pools[1], "name", ""), "pools.name"),
        (lambda wire: setattr(wire.pools[1], "device", "\x1b[2J"), "pools.device"),
        (lambda wire: setattr(wire.pools[1], "utilization", float("nan")), "pools.utilization"),
        (lambda wire: setattr(wire.pools[1], "capacity_bytes", 2**64 - 1), "pools"),
        (lambda wire: [wire.pools.add(name=f"more{number}") for number in range(63)], "pools"),
        (lambda wire: wire.catalogue.models[0].footprint.cards.append(0), "catalogue.footprint.cards"),
    ],
)
def test_a_report_with_impossible_pools_is_rejected(spoil, field):
    wire = state_to_wire(STATE)
    spoil(wire)
    with pytest.raises(InvalidField) as rejected:
        state_from_wire(wire)
    assert rejected.value.field == field


def test_watchers_see_a_change_in_a_pool():
    view = ClusterView()
    view.apply(STATE, 0.0, is_streamed=True)
    version = view.version
    view.apply(replace(STATE, sequence=2), 0.1, is_streamed=True)
    assert view.version == version
    view.apply(replace(STATE, sequence=3, pools=(*POOLS[:2], POOLS[2]._replace(other_bytes=4))), 0.2, is_streamed=True)
    assert view.version > version
