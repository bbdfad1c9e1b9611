"""Recordings of workers with GPUs."""

import json
import random
from dataclasses import replace

import pytest
from gpu_reports import gpu_worker
from recorded_histories import History, entries_of

from roost.cluster.errors import InvalidField
from roost.cluster.memory.pools import Footprint
from roost.cluster.worker_state import CatalogueModel
from roost.scheduler.recording.catalogue_json import catalogue_from_json, catalogue_to_json
from roost.scheduler.recording.replay import verify
from roost.scheduler.recording.state_json import state_from_json, state_to_json
from roost.scheduler.registry import policy_names

STATE = gpu_worker("w", 4)


def stored(value):
    return json.loads(json.dumps(value))


@pytest.mark.parametrize("policy", policy_names())
@pytest.mark.parametrize(("seed", "file_events"), [(1, 7), (2, 60), (3, 10**9)])
@pytest.mark.slow
@pytest.mark.sweep(6)
def test_a_history_with_gpus_replays_to_the_same_decisions(policy, seed, file_events):
    history = History(policy, seed, file_events=file_events, is_view_shared=seed == 2, has_gpus=True)
    history.run_steps(300)
    assert '"pools"' in history.files[-1]
    for text in history.files:
        result = verify(entries_of(text), random.Random)
        assert (result.difference, result.identical) == (None, result.decisions)


def test_pools_are_written_only_when_they_change():
    assert state_from_json(stored(state_to_json(STATE, None)), None, None) == STATE
    later = replace(STATE, sequence=2)
    assert state_to_json(later, STATE) == {"node_id": "w", "sequence": 2}
    assert state_from_json(state_to_json(later, STATE), STATE, None) == later


@pytest.mark.parametrize("more", [{}, {"aliases": ("b",)}, {"aliases": ("b",), "min_copies": 1}])
def test_a_catalogue_footprint_follows_the_other_optional_columns(more):
    catalogue = (CatalogueModel("a", "command", 9, footprint=Footprint(2, 4, 1), **more),)
    assert catalogue_from_json(stored(catalogue_to_json(catalogue))) == catalogue


def test_a_line_that_removes_a_models_gpu_is_rejected():
    with pytest.raises(InvalidField):
        state_from_json(stored(state_to_json(replace(STATE, pools=STATE.pools[:2]), STATE)), STATE, None)
