"""Traces with prefixes: their files, and their replay."""

import json
import tarfile
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from roost.sim import BatchingServer, PrefixTrace, Simulation, named_models
from roost.sim.trace_files.table import UnreadableTrace
from roost.sim.traces import read_prefix_trace, read_trace

Json = dict[str, Any]
MOONCAKE = {"timestamp": 0, "input_length": 1100, "output_length": 5, "hash_ids": [0, 1, 2]}


def step(blocks: int = 10, **fields: Any) -> Json:
    return {"model": "large", "in": 64 * blocks + 1, "out": 5, "hash_runs": [[1, blocks]], **fields}


def conversation(*steps: Any, **fields: Any) -> Json:
    return {"block_size": 64, "requests": steps, **fields}


def read(folder: Path, *lines: Json) -> PrefixTrace:
    path = folder / "trace.jsonl"
    path.write_text("\n".join(map(json.dumps, lines)))
    return read_prefix_trace(path)


def archive_of(folder: Path, content: Json) -> Path:
    (folder / "one.json").write_text(json.dumps(content, indent=2))
    with tarfile.open(folder / "all.tar.gz", "w:gz") as archive:
        archive.add(folder / "one.json", "traces/one.json")
    return folder / "all.tar.gz"


def cached_tokens(trace: PrefixTrace, requests: int | None = None) -> float:
    return Simulation(trace=trace).run(requests=requests).totals["cached_tokens"]


def test_mooncake_requests_arrive_on_time_and_share_their_leading_blocks(tmp_path: Path) -> None:
    later = {**MOONCAKE, "timestamp": 4000, "hash_ids": [0, 1, 7]}
    trace = read(tmp_path, later, MOONCAKE, {**later, "hash_ids": None})
    assert list(Simulation(trace=replace(trace, speed=2.0)).run().ledger.arrival_s) == [0.0, 2.0, 2.0]
    assert cached_tokens(trace) == 1024
    assert read_trace(tmp_path / "trace.jsonl")[0] == (0.0, "", 1100, 5, 0.0)


def test_an_archive_with_whole_lists_of_ids_gives_the_same_trace(tmp_path: Path) -> None:
    path = archive_of(tmp_path, conversation(step(3, hash_runs=None, hash_ids=[1, 2, 9])))
    assert read_prefix_trace(path) == read(tmp_path, conversation(step(3, hash_runs=[[1, 2], [9, 1]])))


def test_conversations_share_only_global_ids_or_a_system_prompt(tmp_path: Path) -> None:
    local = read(tmp_path, *[conversation(step(hash_runs=[[1, 2], [5, 8]]))] * 2)
    assert cached_tokens(local, requests=6) == 0
    assert cached_tokens(replace(local, system_tokens=200), requests=6) == 5 * 192
    assert cached_tokens(read(tmp_path, *[conversation(step(), hash_id_scope="global")] * 2)) == 640


def test_an_agent_pauses_after_each_response_and_stops_before_a_long_prompt(tmp_path: Path) -> None:
    trace = read(tmp_path, conversation(step(), step(think_time=3), step(think_time=900), step(99), step()))
    run = Simulation(trace=replace(trace, max_pause_s=10, max_prompt_tokens=1000), service=2.0).run()
    assert list(run.ledger.arrival_s) == [0.0, 5.0, 17.0]


def test_subagents_run_side_by_side_while_their_parent_waits(tmp_path: Path) -> None:
    subagents = [{"type": "subagent", "duration_ms": 30_000, "requests": [step(model="small")] * count} for count in (0, 1, 2)]
    trace = read(tmp_path, conversation(step(), *subagents, step(think_time=31)))
    run = Simulation(trace=trace, models=named_models(["large", "small"], 4), slots=4, service=2.0).run()
    sent = [(record.arrival_s, record.model) for record in run.ledger.records()]
    assert sent == [(0, "large"), (2, "small"), (2, "small"), (4, "small"), (7, "large")]


def test_a_replay_ends_when_no_request_can_run(tmp_path: Path) -> None:
    trace = replace(read(tmp_path, conversation(step())), agents=1)
    assert not Simulation(trace=replace(trace, max_prompt_tokens=1)).run(requests=5).ttfts
    assert not Simulation(trace=trace, server=BatchingServer(cache_tokens=1)).run(duration_s=5).ttfts


@pytest.mark.parametrize(
    ("bad", "field"),
    [
        ({**MOONCAKE, "hash_ids": "0 1"}, "hash_ids"),
        ({**MOONCAKE, "hash_ids": [0, -1]}, "hash_ids"),
        ({**MOONCAKE, "hash_ids": [0, 1, 2, 3]}, "hash_ids"),
        (conversation(step(), block_size=0), "block_size"),
        (conversation(step(), hash_id_scope="team"), "hash_id_scope"),
        (conversation(7), "requests[0]"),
        (conversation(step(), step(out=None)), "requests[1].out"),
        (conversation(step(think_time=-1)), "requests[0].think_time"),
        (conversation(step(hash_runs=[[1, 10**30]])), "requests[0].hash_runs"),
        (conversation({"type": "subagent", "requests": [step(hash_runs=[1])]}), "requests[0].requests[0].hash_runs"),
    ],
)
def test_an_error_names_the_line_and_the_field(tmp_path: Path, bad: Json, field: str) -> None:
    good = MOONCAKE if "timestamp" in bad else conversation(step())
    with pytest.raises(UnreadableTrace) as caught:
        read(tmp_path, good, bad)
    assert (caught.value.line, caught.value.column) == (2, field)


def test_an_error_in_an_archive_names_its_file(tmp_path: Path) -> None:
    with pytest.raises(UnreadableTrace, match=r"traces/one\.json"):
        read_prefix_trace(archive_of(tmp_path, conversation(step(out="many"))))


def test_a_truncated_archive_is_rejected(tmp_path: Path) -> None:
    path = archive_of(tmp_path, conversation(*map(step, range(2000))))
    path.write_bytes(path.read_bytes()[:-2000])
    with pytest.raises(UnreadableTrace):
        read_prefix_trace(path)
