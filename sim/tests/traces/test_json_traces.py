"""JSON traces as other tools write them."""

import json
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest

from roost.sim import Simulation
from roost.sim.trace_files.table import UnreadableTrace
from roost.sim.traces import read_prefix_trace, read_trace

LENGTHS = {"input_length": 64, "output_length": 5}
MOONCAKE = {"hash_ids": [0]}
BAILIAN = {"chat_id": 1, "parent_chat_id": -1, **MOONCAKE}


def written(folder: Path, rows: Iterable[dict[str, Any]]) -> Path:
    path = folder / "trace.jsonl"
    path.write_text("\n".join(map(json.dumps, rows)))
    return path


def arrivals(folder: Path, times: Iterable[object], name: str = "timestamp", **fields: Any) -> list[float]:
    path = written(folder, ({name: time, **LENGTHS, **fields} for time in times))
    return [row.arrival_s for row in read_trace(path)]


@pytest.mark.parametrize(
    ("times", "fields"),
    [
        ([0, 1500], MOONCAKE),
        ([0.0001, 1500.0001], MOONCAKE),
        ([0.0, 1.5], BAILIAN),
        ([0.0, 1500.0000000001], BAILIAN),
        ([1_715_000_000_000, 1_715_000_001_500], {}),
        ([1_715_000_000, 1_715_000_001.5], {}),
        (["0 s", "1.5 s"], {}),
        (["2024-05-10T10:00:00Z", "2024-05-10T10:00:01.5Z"], {}),
    ],
)
def test_times_are_read_in_the_unit_that_the_file_shows(tmp_path: Path, times: list[object], fields: dict[str, Any]) -> None:
    assert arrivals(tmp_path, times, **fields) == pytest.approx([0.0, 1.5], abs=1e-6)


@pytest.mark.parametrize("times", [[0] * 50, range(50), [0, 0, 0, 1], [5.25 * step for step in range(20_000)]], ids=range(4))
def test_a_burst_or_a_long_busy_trace_stays_in_milliseconds(tmp_path: Path, times: list[float]) -> None:
    assert arrivals(tmp_path, times, **MOONCAKE) == [time / 1000 for time in times]


@pytest.mark.parametrize(
    ("times", "fields"),
    [
        *(([step * gap for step in range(200)], {}) for gap in (0.25, 2, 30, 600, 3600)),
        ([0, 0.4, 2.5], MOONCAKE),
        ([step // 3 for step in range(300)], MOONCAKE),
    ],
    ids=range(7),
)
def test_times_that_fit_both_units_are_refused_until_the_field_names_one(
    tmp_path: Path, times: list[float], fields: dict[str, Any]
) -> None:
    with pytest.raises(UnreadableTrace) as caught:
        arrivals(tmp_path, times, **fields)
    assert caught.value.column == "timestamp"
    span = times[-1] - times[0]
    assert arrivals(tmp_path, times, "timestamp_s")[-1] == pytest.approx(span)
    assert arrivals(tmp_path, times, "timestamp_ms")[-1] == pytest.approx(span / 1000)


def test_a_field_that_states_its_unit_wins(tmp_path: Path) -> None:
    assert arrivals(tmp_path, [0, 30], "timestamp_s", timestamp=7) == [0, 30]


def test_seconds_of_the_day_are_not_read_as_a_spreadsheets_days(tmp_path: Path) -> None:
    (path := tmp_path / "trace.csv").write_text("TIMESTAMP,ContextTokens,GeneratedTokens\n40000,5,5\n43600,5,5\n")
    with pytest.raises(UnreadableTrace) as caught:
        read_trace(path)
    assert (caught.value.line, caught.value.column) == (3, "TIMESTAMP")


@pytest.mark.parametrize("time", [-1, 1_715_000_000_000_000, "soon", None])
def test_an_impossible_time_is_rejected(tmp_path: Path, time: object) -> None:
    with pytest.raises(UnreadableTrace) as caught:
        arrivals(tmp_path, [0, time])
    assert (caught.value.line, caught.value.column) == (2, "timestamp")


def test_a_session_with_delays_is_rejected_with_a_remedy(tmp_path: Path) -> None:
    rows = [{"session_id": "a", "timestamp": 0, **LENGTHS}, {"session_id": "a", "delay": 500, **LENGTHS}]
    with pytest.raises(UnreadableTrace, match=r"line 2.*delay.*think_time"):
        read_trace(written(tmp_path, rows))


def test_a_row_names_its_model_and_block_size(tmp_path: Path) -> None:
    row = {**LENGTHS, "model": "a", "block_size": 16}
    ids = ([1, 2, 3, 4], [1, 2, 3, 9], None)
    rows = [{**row, "timestamp": 60_000 * step, "hash_ids": each} for step, each in enumerate(ids)]
    path = written(tmp_path, [*rows, {**LENGTHS, "timestamp": 200_000}])
    assert [each.model for each in read_trace(path)] == ["a", "a", "a", ""]
    trace = read_prefix_trace(path)
    assert [each.model for each in trace.requests] == ["a", "a", "a", "model"]
    assert Simulation(trace=trace).run().totals["cached_tokens"] == 48


def test_roosts_own_columns_may_be_json_lines(tmp_path: Path) -> None:
    row = {"arrival_s": 0.25, "model": "a", "prompt_tokens": 7, "output_tokens": 3}
    assert read_trace(written(tmp_path, [row])) == [(0.25, "a", 7, 3, 0.0)]
    with pytest.raises(UnreadableTrace) as caught:
        read_trace(written(tmp_path, [{**row, "arrival_s": None}]))
    assert caught.value.column == "arrival_s"


CONVERSATIONS = [{"block_size": 64, "requests": [{"model": name, "in": 64, "out": 5, "hash_ids": [1]}]} for name in "ab"]


@pytest.mark.parametrize(
    "text",
    [json.dumps(CONVERSATIONS), json.dumps(CONVERSATIONS, indent=2), "\r\n".join(json.dumps(each, indent=2) for each in CONVERSATIONS)],
    ids=range(3),
)
def test_an_array_or_indented_json_gives_the_same_trace(tmp_path: Path, text: str) -> None:
    (tmp_path / "trace.json").write_text(text)
    assert read_prefix_trace(tmp_path / "trace.json") == read_prefix_trace(written(tmp_path, CONVERSATIONS))


@pytest.mark.parametrize(("rest", "line"), [("", 3), ("{}]", 4), ("7]", 4), ('{\n"a" 1}]', 5)])
def test_an_error_in_an_array_names_its_line(tmp_path: Path, rest: str, line: int) -> None:
    (tmp_path / "trace.json").write_text(f"\n[\n{json.dumps(CONVERSATIONS[0])},\n{rest}")
    with pytest.raises(UnreadableTrace) as caught:
        read_prefix_trace(tmp_path / "trace.json")
    assert caught.value.line == line


def test_a_folder_gives_the_conversations_of_its_visible_json_files(tmp_path: Path) -> None:
    folder = tmp_path / "traces"
    (folder / ".backup").mkdir(parents=True)
    (folder / ".backup/a.json").write_text(json.dumps(CONVERSATIONS[0]))
    (folder / "README.md").write_text("Two conversations")
    with pytest.raises(UnreadableTrace):
        read_prefix_trace(folder)
    for name, conversation in zip("ab", CONVERSATIONS, strict=True):
        (folder / f"{name}.json").write_text(json.dumps(conversation, indent=2))
    assert read_prefix_trace(folder) == read_prefix_trace(written(tmp_path, CONVERSATIONS))


@pytest.mark.parametrize(
    "fields", [{"block_size": 0}, {"block_size": "auto"}, {"block_size": 4096}, {"model": "m" * 200}, {"model": {"id": 1}}]
)
def test_a_model_or_block_size_that_earlier_releases_ignored_refuses_no_trace(tmp_path: Path, fields: dict[str, object]) -> None:
    path = tmp_path / "trace.jsonl"
    path.write_text(json.dumps({"timestamp": 0, "input_length": 1000, "output_length": 5, "hash_ids": [1, 2], **fields}))
    assert [(each.model, each.prompt_tokens) for each in read_prefix_trace(path).requests] == [("model", 1000)]
