"""The recorder writes every event to files that each replay alone. A write failure stops only the recorder."""

import itertools
import os
import random
import resource
import subprocess
import sys
import threading
from pathlib import Path

import pytest
import structlog

from roost.cluster.decision import PlacementRequest
from roost.cluster.view import ClusterView
from roost.cluster.worker_state import CatalogueModel, ModelPhase, ModelStatus, WorkerState
from roost.infra.process.startup import CannotStart
from roost.infra.telemetry.logs import get_logger
from roost.scheduler.config import SchedulerConfig
from roost.scheduler.decider import Decider
from roost.scheduler.inputs import Reported
from roost.scheduler.recording.journal import Journal
from roost.scheduler.recording.reader import RecordingReader
from roost.scheduler.recording.replay import Verified, verify
from roost.scheduler_driver.recorder import Recorder, StartJournal, new_seeded_rng, recording
from roost.scheduler_driver.shell import DeciderShell

CATALOGUE = tuple(CatalogueModel(f"sim-{number}", "simulated", 1) for number in range(5))


class Progress:
    """The recorder's status notifications. `is_full` is set once a whole file has been written."""

    def __init__(self, full_at: int = 0) -> None:
        self.is_on = False
        self.bytes = 0
        self.is_full = threading.Event()
        self._full_at = full_at

    def changed(self, is_on: bool, more_bytes: int) -> None:  # noqa: FBT001
        self.is_on = is_on
        self.bytes += more_bytes
        if self._full_at and self.bytes > self._full_at:
            self.is_full.set()


class Cluster:
    """A recorded scheduler with 3 workers."""

    def __init__(self, start_journal: StartJournal) -> None:
        self.decider = Decider(ClusterView(catalogue=CATALOGUE), SchedulerConfig("d"), rng=random.Random())
        self._now = 0.0
        self._shell = DeciderShell(self.decider, clock=lambda: self._now, observers=[start_journal(self.decider)])
        self._sequences = itertools.count(1)

    def run_steps(self, steps: int) -> None:
        for _ in range(steps):
            number = next(self._sequences)
            models = {"sim-0": ModelStatus("sim-0", ModelPhase.READY, 1, in_flight=number % 3)}
            state = WorkerState(f"worker-{number % 3}", models, epoch=1, sequence=number, address="127.0.0.1:8001")
            self._now = number / 100
            self._shell.handle_event(Reported(state, is_streamed=True))
            self._shell.schedule(PlacementRequest(f"r{number}", f"sim-{number % 5}"))


def verified(path: Path) -> Verified:
    with path.open() as lines:
        return verify(RecordingReader().read(lines), random.Random)


def journal_factory(recorder: Recorder) -> StartJournal:
    return lambda decider: Journal(decider, recorder.enqueue, new_seeded_rng, plane="central", wall_offset_s=0.0)


def test_every_accepted_event_is_written_by_shutdown(tmp_path: Path) -> None:
    progress = Progress()
    with recording(tmp_path / "file", 10**9, plane="gossip", changed=progress.changed, log=get_logger()) as start_journal:
        assert start_journal is not None
        Cluster(start_journal).run_steps(500)
    assert verified(tmp_path / "file") == Verified(500, 500)
    assert progress.bytes == (tmp_path / "file").stat().st_size
    assert not progress.is_on
    assert (tmp_path / "file").read_text().endswith('{"op": "end", "why": ""}\n')


def test_without_a_path_there_is_no_recorder() -> None:
    with recording(None, 1, plane="central", changed=Progress().changed, log=get_logger()) as start_journal:
        assert start_journal is None


def test_a_full_file_is_rotated_and_both_files_replay(tmp_path: Path) -> None:
    progress = Progress(full_at=20_000)
    recorder = Recorder(tmp_path / "file", 20_000, changed=progress.changed, log=get_logger())
    cluster = Cluster(journal_factory(recorder))
    with structlog.testing.capture_logs() as logged:
        while "recording_rotated" not in [line["event"] for line in logged]:
            cluster.run_steps(20)
            progress.is_full.wait(0.02)
        cluster.run_steps(20)
        recorder.close()
    first, second = verified(tmp_path / "file.1"), verified(tmp_path / "file")
    assert first.difference is None
    assert second.difference is None
    assert first.decisions >= 50
    assert second.decisions >= 20
    assert (tmp_path / "file.1").stat().st_size >= 20_000


def test_an_existing_recording_is_rotated_at_startup(tmp_path: Path) -> None:
    for _ in range(2):
        recorder = Recorder(tmp_path / "file", 10**9, changed=Progress().changed, log=get_logger())
        Cluster(journal_factory(recorder)).run_steps(7)
        recorder.close()
    assert verified(tmp_path / "file.1") == verified(tmp_path / "file") == Verified(7, 7)


def test_a_buffer_overflow_ends_the_recording_with_one_log_line_and_scheduling_continues(tmp_path: Path) -> None:
    progress = Progress()
    with structlog.testing.capture_logs() as logged:
        recorder = Recorder(tmp_path / "file", 10**9, changed=progress.changed, log=get_logger(), max_waiting=20)
        cluster = Cluster(journal_factory(recorder))
        while not recorder.has_stopped:
            cluster.run_steps(20)
        cluster.run_steps(10)
        recorder.close()
    assert [line["event"] for line in logged] == ["recording_stopped"]
    assert "20 events" in logged[0]["why"]
    assert not progress.is_on
    reader = RecordingReader()
    with (tmp_path / "file").open() as lines:
        result = verify(reader.read(lines), random.Random)
    assert result.difference is None
    assert "recording stopped" in reader.note


def full_disk(path: Path) -> None:
    """Runs in its own process, with a file size limit of 30 kB."""
    resource.setrlimit(resource.RLIMIT_FSIZE, (30_000, 30_000))
    progress = Progress()
    recorder = Recorder(path, 10**9, changed=progress.changed, log=get_logger())
    cluster = Cluster(journal_factory(recorder))
    while not recorder.has_stopped:
        cluster.run_steps(10)
    cluster.run_steps(100)
    recorder.close()
    sys.stdout.write(f"decided {cluster.decider.placer.statistics.total_requests}, on: {progress.is_on}\n")


def test_a_full_disk_ends_the_recording_with_one_log_line_and_scheduling_continues(tmp_path: Path) -> None:
    ran = subprocess.run([sys.executable, __file__, str(tmp_path / "file")], capture_output=True, text=True, timeout=60, check=True)
    assert ran.stdout.count("recording_stopped") + ran.stderr.count("recording_stopped") == 1
    assert "File too large" in ran.stdout + ran.stderr
    assert "on: False" in ran.stdout
    assert verified(tmp_path / "file").difference is None
    assert verified(tmp_path / "file").decisions > 20


def test_a_file_that_is_not_a_recording_is_left_alone(tmp_path: Path) -> None:
    for name in ("file", "file.1"):
        folder = tmp_path / f"beside-{name}"
        folder.mkdir()
        (folder / name).write_text("the only copy of my thesis\n")
        with pytest.raises(CannotStart, match=r"record \(--record\): .* not a recording"):
            Recorder(folder / "file", 10**9, changed=Progress().changed, log=get_logger())
        assert (folder / name).read_text() == "the only copy of my thesis\n"
        assert len(list(folder.iterdir())) == 1


def test_two_schedulers_do_not_share_a_file(tmp_path: Path) -> None:
    recorder = Recorder(tmp_path / "file", 10**9, changed=Progress().changed, log=get_logger())
    Cluster(journal_factory(recorder))
    with pytest.raises(CannotStart, match="another process"):
        Recorder(tmp_path / "file", 10**9, changed=Progress().changed, log=get_logger())
    recorder.close()


def test_a_folder_that_is_not_there_is_named(tmp_path: Path) -> None:
    with pytest.raises(CannotStart, match=r"nowhere/file.*No such file"):
        Recorder(tmp_path / "nowhere" / "file", 10**9, changed=Progress().changed, log=get_logger())


if __name__ == "__main__":
    os.environ["COLUMNS"] = "200"
    full_disk(Path(sys.argv[1]))
