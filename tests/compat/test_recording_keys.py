"""The recording format is pinned by a file with every key, column and enum string, in both directions."""

import json
from pathlib import Path

import pytest
from recorded_events import BEGINNING, EVENTS

from roost.cluster.decision import Action
from roost.cluster.worker_state import CacheResult, GpuSource, Liveness, ModelPhase
from roost.scheduler.recording.reader import RecordingReader
from roost.scheduler.recording.writer import RecordingWriter

LINES = (Path(__file__).parent / "fixtures/b618f2f7/every-key.jsonl").read_text().splitlines(keepends=True)


def assert_written_as_stored(beginning, events):
    writer = RecordingWriter()
    written = (writer.first_lines(beginning) + "".join(map(writer.line, events))).splitlines()
    for now, stored in zip(map(json.loads, written), map(json.loads, LINES), strict=True):
        assert {key: now.get(key) for key in stored} == stored  # a line may gain keys


def test_the_writer_uses_the_stored_keys():
    assert_written_as_stored(BEGINNING, EVENTS)


def test_the_reader_restores_every_value():
    beginning, *events = RecordingReader().read(LINES)
    assert tuple(events) == EVENTS
    assert_written_as_stored(beginning, events)  # snapshots hold objects that compare by identity


@pytest.mark.parametrize("kind", [Action, CacheResult, GpuSource, Liveness, ModelPhase])
def test_renaming_enum_values_does_not_change_the_format(kind, monkeypatch):
    for member in kind:
        monkeypatch.setattr(member, "_value_", f"renamed-{member.name}")
    assert_written_as_stored(BEGINNING, EVENTS)
    assert tuple(RecordingReader().read(LINES))[1:] == EVENTS
