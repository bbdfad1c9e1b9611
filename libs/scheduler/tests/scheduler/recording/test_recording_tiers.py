"""Recordings of workers with stored models."""

import json
import random
from dataclasses import replace

import pytest
from recorded_histories import TieredHistory, entries_of

from roost.cluster.errors import InvalidField
from roost.cluster.memory.pools import Footprint, MemoryPool
from roost.cluster.models.tiers import FetchRates, StorageTier, StoredModel
from roost.cluster.worker_state import CatalogueModel, ModelTiming, WorkerState
from roost.scheduler.recording.catalogue_json import catalogue_from_json, catalogue_to_json
from roost.scheduler.recording.replay import verify
from roost.scheduler.recording.state_json import state_from_json, state_to_json

STORED = {
    "adapter": StoredModel(StorageTier.READY),
    "asleep": StoredModel(StorageTier.ASLEEP, 10, footprint=Footprint(1, 2, 8, (0,))),
    "disk": StoredModel(StorageTier.DISK, 7),
    "fetching": StoredModel(StorageTier.FETCHING, 90, 30),
}
STATE = WorkerState(
    "w",
    timings={
        "asleep": ModelTiming(wake_time_s=0.5),
        "disk": ModelTiming(unload_time_s=0.25),
        "saving": ModelTiming(kv_token_bytes=4096),
        "keeping": ModelTiming(keeps_kv_in_ram=True),
    },
    pools=(MemoryPool("host", 100, 8), MemoryPool("gpu0", 100, 2)),
    stored=STORED,
    fetch_rates=FetchRates(3e6, 4e8),
)


def reread(value):
    return json.loads(json.dumps(value))


@pytest.mark.parametrize(("seed", "file_events"), [(1, 7), (2, 60), (3, 10**9)])
def test_a_history_with_tiers_replays_to_the_same_decisions(seed, file_events):
    history = TieredHistory("expected-wait", seed, file_events=file_events, is_view_shared=seed == 2)
    history.run_steps(400)
    assert '"asleep"' in "".join(history.files)
    for text in history.files:
        result = verify(entries_of(text), random.Random)
        assert (result.difference, result.identical) == (None, result.decisions)


def test_tiers_are_written_only_when_they_change():
    assert state_from_json(reread(state_to_json(STATE, None)), None, None) == STATE
    fields = state_to_json(replace(STATE, sequence=2), STATE)
    assert fields == {"node_id": "w", "sequence": 2}
    assert state_from_json(fields, STATE, None).stored is STATE.stored


def test_nothing_is_added_without_tiers():
    fields = state_to_json(WorkerState("w", timings={"m": ModelTiming(1.0, 2.0)}), None)
    assert reread(fields) == {"node_id": "w", "timings": [["m", 1.0, 2.0]]}
    assert reread(catalogue_to_json([CatalogueModel("m", "e", 1)])) == [["m", "e", 1, False, 0, 0.0]]


def test_fetch_progress_writes_one_row():
    later = replace(STATE, stored=STORED | {"fetching": StoredModel(StorageTier.FETCHING, 90, 60)})
    assert reread(state_to_json(later, STATE)) == {"node_id": "w", "stored_changes": [["fetching", "fetching", 90, 60]]}


@pytest.mark.parametrize("stored", [{}, {"disk": STORED["disk"], "new": StoredModel(StorageTier.DISK, 1)}, dict(reversed(STORED.items()))])
def test_a_change_is_read_back_in_the_same_order(stored):
    fields = reread(state_to_json(replace(STATE, stored=stored), STATE))
    assert list(state_from_json(fields, STATE, None).stored.items()) == list(stored.items())


@pytest.mark.parametrize("more", [{}, {"aliases": ("b",), "min_copies": 1, "footprint": Footprint(2, 4, 1)}])
def test_a_catalogue_keeps_download_sizes_and_bases(more):
    catalogue = (CatalogueModel("a", "e", 9, download_bytes=5, **more), CatalogueModel("c", "e", 0, base="a"))
    assert catalogue_from_json(reread(catalogue_to_json(catalogue))) == catalogue


@pytest.mark.parametrize("fields", [{"fetch_rates": [0, 1]}, {"stored": [["m", "disk", -1]]}, {"pools": []}])
def test_an_invalid_line_is_rejected(fields):
    with pytest.raises(InvalidField):
        state_from_json({"node_id": "w", **fields}, STATE, None)
