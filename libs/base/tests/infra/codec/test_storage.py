from dataclasses import replace

import pytest

from roost.cluster.errors import InvalidField
from roost.cluster.memory.pools import Footprint, MemoryPool
from roost.cluster.models.tiers import NOTHING_STORED, UNMEASURED_RATES, FetchRates, StorageTier, StoredModel
from roost.cluster.worker_state import CatalogueModel, ModelTiming, ReportDelta, WorkerState
from roost.infra.codec.report_deltas import ReportReader, delta_to_wire
from roost.infra.codec.workers import state_from_wire, state_to_wire
from roost.v1 import messages_pb2

STATE = WorkerState(
    "w",
    epoch=1,
    sequence=1,
    timings={"asleep": ModelTiming(load_time_s=9.0, wake_time_s=0.5, unload_time_s=0.25, kv_token_bytes=4096, keeps_kv_in_ram=True)},
    catalogue=(CatalogueModel("adapter", "e", 0, base="asleep"), CatalogueModel("disk", "e", 5, download_bytes=7)),
    pools=(MemoryPool("host", 100, 8), MemoryPool("gpu0", 100, 2)),
    stored={
        "adapter": StoredModel(StorageTier.READY),
        "asleep": StoredModel(StorageTier.ASLEEP, 10, footprint=Footprint(1, 2, 8, (0,))),
        "disk": StoredModel(StorageTier.DISK, 7),
        "fetching": StoredModel(StorageTier.FETCHING, 90, 30),
    },
    fetch_rates=FetchRates(3e6, 4e8),
)


def following(before, **fields):
    delta = ReportDelta(before.sequence, (), (), before.models, before.timings, 0)
    return replace(before, sequence=before.sequence + 1, catalogue=None, changes=delta, **fields)


def sent(wire):
    return messages_pb2.WorkerLoadReport.FromString(wire.SerializeToString())


def test_a_full_report_carries_tiers_speeds_timings_and_catalogue_fields():
    assert state_from_wire(sent(state_to_wire(STATE))) == STATE


def test_a_worker_without_tiers_sends_no_storage():
    plain = WorkerState("w", epoch=1, sequence=1)
    assert not state_to_wire(plain).HasField("storage")
    assert not delta_to_wire(following(plain), plain).HasField("storage")
    assert state_from_wire(state_to_wire(plain)).stored is NOTHING_STORED


def test_unchanged_storage_is_not_sent_again_and_stays_the_same_object():
    reader = ReportReader()
    first = reader.read(state_to_wire(STATE))
    delta = delta_to_wire(following(STATE), STATE)
    assert not delta.HasField("storage")
    second = reader.read(sent(delta))
    assert second.stored is first.stored
    assert second.fetch_rates == STATE.fetch_rates
    assert reader.read(state_to_wire(STATE)).stored is first.stored


def test_fetch_progress_sends_only_the_model_that_is_fetched():
    after = following(STATE, stored={**STATE.stored, "fetching": StoredModel(StorageTier.FETCHING, 90, 60)})
    assert [each.name for each in delta_to_wire(after, STATE).storage.models] == ["fetching"]


@pytest.mark.parametrize(
    "fields",
    [
        {"stored": {"disk": StoredModel(StorageTier.DISK, 7), "new": StoredModel(StorageTier.DISK, 1)}},
        {"stored": NOTHING_STORED},
        {"fetch_rates": FetchRates(1e6, 2e6)},
        {"fetch_rates": UNMEASURED_RATES},
    ],
)
def test_a_delta_gives_the_same_state_as_a_full_report(fields):
    reader, after = ReportReader(), following(STATE, **fields)
    reader.read(state_to_wire(STATE))
    assert reader.read(sent(delta_to_wire(after, STATE))) == after


def test_a_tier_from_a_newer_release_counts_as_not_stored():
    wire = state_to_wire(STATE)
    wire.storage.models[0].tier = 99
    assert set(state_from_wire(wire).stored) == {"asleep", "disk", "fetching"}


@pytest.mark.parametrize(
    ("spoil", "field"),
    [
        (lambda wire: setattr(wire.storage.models[0], "name", ""), "storage.models.name"),
        (lambda wire: setattr(wire.storage.models[0], "name", "disk"), "storage"),
        (lambda wire: setattr(wire.storage.models[0], "done_bytes", 2**64 - 1), "storage.models"),
        (lambda wire: wire.storage.models[1].footprint.cards.__setitem__(0, 1), "storage.models.footprint.cards"),
        (lambda wire: wire.storage.removed_models.append("other"), "storage.removed_models"),
        (lambda wire: setattr(wire.storage.fetch_rates, "hub_bytes_per_s", float("nan")), "storage.fetch_rates"),
        (lambda wire: setattr(wire.storage.fetch_rates, "peer_bytes_per_s", -1.0), "storage.fetch_rates"),
        (lambda wire: setattr(wire.timings[0], "wake_time_s", float("inf")), "timings.wake_time_s"),
        (lambda wire: setattr(wire.catalogue.models[0], "base", "\x1b[2J"), "catalogue.base"),
        (lambda wire: setattr(wire.catalogue.models[1], "download_bytes", 2**64 - 1), "catalogue.download_bytes"),
    ],
)
def test_an_invalid_report_is_rejected_with_its_field(spoil, field):
    wire = state_to_wire(STATE)
    spoil(wire)
    with pytest.raises(InvalidField) as raised:
        state_from_wire(wire)
    assert raised.value.field == field
