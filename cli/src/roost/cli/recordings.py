"""Read recordings (files of a scheduler's inputs and decisions) to verify them, compare routing policies, or explain a request."""

import random
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from roost.client.errors import NotRecorded
from roost.client.explain import ExplainedDecision, explained_from_wire
from roost.scheduler.config import SchedulerConfig
from roost.scheduler.explain.records import DecisionRecords, SingleRequestRecords
from roost.scheduler.recording import format1
from roost.scheduler.recording.compare import ResultPair, compare
from roost.scheduler.recording.events import Event, Origin, RecordingHeader
from roost.scheduler.recording.reader import BadRecording, RecordingReader
from roost.scheduler.recording.replay import Verified, verify
from roost.scheduler.registry import policy_factory
from roost.scheduler_driver.state_codec import record_to_wire
from roost.v1 import scheduler_pb2

MAX_EXPLAINED: Final = 1_000  # decisions kept per request ID; the latest win
_PLANES: Final = {"central": scheduler_pb2.PLANE_CENTRAL, "gossip": scheduler_pb2.PLANE_GOSSIP}


@dataclass(frozen=True, slots=True)
class ReplayedFile:
    """Result of re-running a scheduler's decision log with the policy that wrote it. `note` is set if the file ends abnormally."""

    path: Path
    config: SchedulerConfig
    origin: Origin
    verified: Verified
    note: str


@dataclass(frozen=True, slots=True)
class ComparedFile:
    """Result of re-running a scheduler's decision log with another routing policy: both policies' results for each request."""

    path: Path
    config: SchedulerConfig
    origin: Origin
    results: list[ResultPair]
    note: str


def recording_files(path: Path) -> list[Path]:
    """Return a decision log's files: the rotated PATH.1, if any, then PATH. Raises BadRecording if neither exists."""
    before = path.with_name(f"{path.name}.1")
    found = [each for each in (before, path) if each.is_file()]
    if path not in found and (path.exists() or not found):
        raise BadRecording(f"{path} is not a regular file" if path.exists() else f"{path}: no such file")
    return found


def replay_file(path: Path, *, records: DecisionRecords | None = None) -> ReplayedFile:
    """Re-run a scheduler's decision log with the policy that wrote it. Raises BadRecording, or InvalidField for an unknown policy."""
    with _open_recording(path) as opened:
        verified = verify(opened.events(), random.Random, records=records)
        return ReplayedFile(path, opened.config, opened.origin, verified, opened.note)


def compare_file(path: Path, policy: str) -> ComparedFile:
    """Re-run a decision log with both the recorded routing policy and `policy`. Raises BadRecording, or InvalidField (unknown policy)."""
    policy_factory(policy)
    with _open_recording(path) as opened:
        results = compare(opened.events(), random.Random, policy)
        return ComparedFile(path, opened.config, opened.origin, results, opened.note)


def read_config(path: Path) -> SchedulerConfig:
    """Return the scheduler config stored in the header of a decision log file. Raises BadRecording."""
    with _open_recording(path) as opened:
        next(opened.events())
        return opened.config


def explain_from(path: Path, request_id: str) -> tuple[list[ExplainedDecision], list[ReplayedFile]]:
    """Find a request's routing decisions by replaying a scheduler's decision log. Return the decisions and each file's replay result.

    Raises NotRecorded if the log has no decision for the request, and the errors of `replay_file`.
    """
    explained: list[ExplainedDecision] = []
    replayed: list[ReplayedFile] = []
    for each in recording_files(path):
        records = SingleRequestRecords(request_id, MAX_EXPLAINED)
        done = replay_file(each, records=records)
        replayed.append(done)
        plane, offset_s = _PLANES.get(done.origin.plane, scheduler_pb2.PLANE_UNSPECIFIED), done.origin.wall_offset_s
        explained += [explained_from_wire(record_to_wire(record, plane, wall_offset_s=offset_s)) for record in records.of(request_id)]
    if not explained:
        raise NotRecorded(request_id, [str(each.path) for each in replayed], sum(each.verified.decisions for each in replayed))
    return explained, replayed


class _OpenRecording:
    """Reads the events of a scheduler's decision log. `config` and `origin` are available once the header has been read."""

    config: SchedulerConfig
    origin: Origin

    def __init__(self, lines: Iterator[str]) -> None:
        self._lines = lines
        self._reader = RecordingReader()

    @property
    def note(self) -> str:
        return self._reader.note

    def events(self) -> Iterator[RecordingHeader | Event | format1.Event]:
        for each in self._reader.read(self._lines):
            if isinstance(each, RecordingHeader):
                self.config, self.origin = each.config, each.origin
            yield each


@contextmanager
def _open_recording(path: Path) -> Iterator[_OpenRecording]:
    """Open a scheduler's decision log file. Read and format errors are raised as BadRecording with the file's path."""
    try:
        with path.open(encoding="utf-8", newline="\n") as lines:
            yield _OpenRecording(lines)
    except BadRecording as error:
        raise BadRecording(f"{path} {error.problem}") from error
    except UnicodeDecodeError as error:
        raise BadRecording(f"{path} is not a decision recording: not UTF-8 text") from error
    except OSError as error:
        raise BadRecording(f"{path} cannot be read: {error.strerror or error}") from error
