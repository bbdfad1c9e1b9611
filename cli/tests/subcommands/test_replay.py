"""`roost replay` and `roost explain --file`, on recordings made by a scheduler in this process."""

import json
import random
import re
from pathlib import Path

import pytest
from typer.testing import CliRunner

from roost.cli.app import build_app
from roost.cli.recordings import explain_from, recording_files
from roost.cluster.decision import PlacementRequest
from roost.cluster.errors import InvalidField
from roost.cluster.view import ClusterView
from roost.cluster.worker_state import CatalogueModel, ModelPhase, ModelStatus, WorkerState
from roost.scheduler.config import SchedulerConfig
from roost.scheduler.decider import Decider
from roost.scheduler.inputs import Reported
from roost.scheduler.recording.events import Event, RecordingHeader
from roost.scheduler.recording.journal import Journal
from roost.scheduler.recording.writer import RecordingWriter

CATALOGUE = (CatalogueModel("llama-7b", "simulated", 13), CatalogueModel("phi-2", "simulated", 5))


def record(file: Path, *names: str, policy: str = "weighted-score", scheduler_id: str = "c1") -> Path:
    """Record one request per name. w-0 has llama-7b ready and is busy; w-1 is empty."""
    writer, text = RecordingWriter(), ""

    def write(event: RecordingHeader | Event) -> bool:
        nonlocal text
        text += writer.first_lines(event) if isinstance(event, RecordingHeader) else writer.line(event)
        return False

    scheduler = Decider(ClusterView(catalogue=CATALOGUE), SchedulerConfig(scheduler_id, policy), rng=random.Random())
    journal = Journal(scheduler, write, lambda: (7, random.Random(7)), plane="central", wall_offset_s=1e9)
    models = {"llama-7b": ModelStatus("llama-7b", ModelPhase.READY, 13)}
    for state in (
        WorkerState("w-0", models, epoch=1, sequence=1, queue_depth=5, catalogue=CATALOGUE),
        WorkerState("w-1", epoch=1, sequence=1, catalogue=CATALOGUE),
    ):
        scheduler.handle_event(Reported(state, is_streamed=True), 1.0)
        journal.record_event(Reported(state, is_streamed=True), 1.0, scheduler.effects())
    for number, name in enumerate(names):
        request = PlacementRequest(name, "llama-7b")
        journal.record_request(request, 2.0 + number, scheduler.schedule(request, 2.0 + number))
    file.write_text(text)
    return file


def roost(*arguments: object) -> tuple[int, str, str]:
    done = CliRunner().invoke(build_app(str(arguments[0])), [str(each) for each in arguments])
    return done.exit_code, done.stdout, done.stderr


def test_a_recording_replays_identically(tmp_path: Path) -> None:
    code, out, err = roost("replay", record(tmp_path / "f", "r1", "r2", "r3"))
    assert (code, err) == (0, "")
    assert re.search(r" 3 .*weighted-score.*central.*\(c1\)$", out.splitlines()[0])
    assert out.splitlines()[1] == "3 of 3 decisions identical"


def test_the_rotated_file_is_read_first(tmp_path: Path) -> None:
    record(tmp_path / "f.1", "r1", "r2")
    file = record(tmp_path / "f", "r3")
    code, out, _ = roost("replay", file, "--json")
    report = json.loads(out)
    assert code == 0
    assert [Path(each["file"]).name for each in report["files"]] == ["f.1", "f"]
    assert (report["decisions"], report["identical"], report["difference"]) == (3, 3, None)
    assert recording_files(tmp_path / "f.1") == [tmp_path / "f.1"]


def test_a_difference_is_shown_and_exits_with_1(tmp_path: Path) -> None:
    file = record(tmp_path / "f", "r1", "r2", "r3")
    text = file.read_text()
    file.write_text(text.replace('"worker":"w-0"', '"worker":"w-1"', 2).replace('"worker":"w-1"', '"worker":"w-0"', 1))
    code, out, _ = roost("replay", file)
    assert code == 1
    assert "1 of 3 decisions identical" in out
    assert re.search(r"decision 2 .*r2:\n  recorded w-1 SERVE", out)
    assert "  replayed w-0 SERVE" in out
    code, out, _ = roost("replay", file, "--json")
    assert code == 1
    assert json.loads(out)["difference"]["replayed"]["worker_id"] == "w-0"


def test_another_policy_is_compared_with_the_recorded_one(tmp_path: Path) -> None:
    file = record(tmp_path / "f", "r1", "r2", "r3")
    code, out, _ = roost("replay", file, "--policy", "least-loaded", "--json")
    report = json.loads(out)
    assert code == 0
    assert report["is_open_loop"] is True
    assert (report["asked"], report["elsewhere"]) == (3, 3)
    assert (report["recorded"]["served"], report["replayed"]["cold_starts"]) == (3, 3)
    assert [each["model"] for each in report["models"]] == ["llama-7b"]
    code, out, _ = roost("replay", file, "--policy", "least-loaded")
    assert code == 0
    assert re.search(r"3 of 3 requests \(100\.0%\).*least-loaded.*weighted-score", out)
    assert "Open loop" in out


@pytest.mark.parametrize(
    ("content", "options", "why"),
    [
        (None, (), "no such file"),
        ("hello\n", (), "recording"),
        ('{"roost_recording": 3}\n', (), "format 3"),
        ("", ("--policy", "best"), "'best' is not one of expected-wait"),
    ],
)
def test_an_unreplayable_file_is_a_usage_error(content: str | None, options: tuple[str, ...], why: str, tmp_path: Path) -> None:
    file = record(tmp_path / "f", "r1")
    if content is None:
        file.unlink()
    elif content:
        file.write_text(content)
    code, out, err = roost("replay", file, *options)
    assert (code, out) == (2, "")
    assert why in err
    assert len(err.splitlines()) == 1


def test_a_folder_is_not_a_recording(tmp_path: Path) -> None:
    with pytest.raises(InvalidField, match="regular file"):
        recording_files(tmp_path)


def test_a_decision_is_explained_from_a_recording(tmp_path: Path) -> None:
    record(tmp_path / "f.1", "r1")
    file = record(tmp_path / "f", "r2")
    (explained,), _ = explain_from(file, "r1")
    assert explained.decision is not None
    assert (explained.decision.worker_id, explained.decided_at) == ("w-0", 1e9 + 2.0)
    assert explained.considered[0].queue_depth == 5
    code, out, _ = roost("explain", "r2", "--file", file, "--json")
    assert code == 0
    assert json.loads(out)["decisions"][0]["decision"]["worker_id"] == "w-0"


def test_a_request_that_is_not_recorded_exits_with_4(tmp_path: Path) -> None:
    code, out, err = roost("explain", "r9", "--file", record(tmp_path / "f", "r1", "r2"), "--json")
    assert code == 4
    assert json.loads(out)["error"]["reason"] == "UNKNOWN_REQUEST"
    assert re.search(r"'r9'.* 2 ", err)
