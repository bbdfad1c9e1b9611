"""`roost simulate` as a user types it."""

import json
from pathlib import Path

import pytest
from typer.testing import CliRunner

from roost.cli.simulate import build_app

QUICK = ["--workers", "4", "--duration", "10", "--service", "0.2", "--load", "0.5"]


def simulate(*arguments: str) -> str:
    result = CliRunner().invoke(build_app(), [*QUICK, *arguments])
    assert result.exit_code == 0, result.output
    return result.stdout


def usage_error(*arguments: str) -> str:
    result = CliRunner().invoke(build_app(), [*QUICK, *arguments])
    assert result.exit_code == 2
    return result.stderr


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["central", "gossip", "hybrid"])
def test_each_mode_ends_with_a_table(mode: str) -> None:
    table = simulate("--mode", mode)
    assert f"{mode}, expected-wait, 4 workers, seed 1" in table
    assert "cache hit rate" in table


def test_the_same_command_gives_the_same_numbers() -> None:
    assert simulate("--json", "--seed", "7") == simulate("--json", "--seed", "7") != simulate("--json", "--seed", "8")


def test_json_is_one_object_and_has_no_nan() -> None:
    report = json.loads(simulate("--json", "--duration", "2", "--kill-coordinator", "0"), parse_constant=pytest.fail)
    assert report["success_rate"] == 0.0
    assert report["hit_rate"] is None
    assert report["events"][0] == [0.0, "coordinator killed"]


def test_a_trace_is_replayed(tmp_path: Path) -> None:
    path = tmp_path / "t.csv"
    path.write_text("arrival_s,model,prompt_tokens,output_tokens\n0,a,1,1\n1,a,1,1\n2,b,1,1\n99,b,1,1\n", encoding="utf-8")
    assert json.loads(simulate("--trace", str(path), "--json"))["requests"] == 3
    assert json.loads(simulate("--trace", str(path), "--speed", "10", "--json"))["requests"] == 4
    assert "2 models, the most popular has 67%" in simulate("--trace", str(path))
    assert "3 models" in simulate("--trace", str(path), "--mapping", "round-robin", "--models", "5")


def test_clients_can_run_in_a_closed_loop() -> None:
    assert json.loads(simulate("--clients", "3", "--think", "0.5", "--json"))["served"] > 10


@pytest.mark.parametrize(
    ("arguments", "why"),
    [
        (["--policy", "best"], "policy: 'best' is not one of"),
        (["--mode", "anarchy"], "plane must be one of"),
        (["--trace", "nowhere.csv"], "--trace: nowhere.csv cannot be read: No such file"),
        (["--mapping", "stripe"], "--trace"),
        (["--kill-worker", "soon"], "--kill-worker: must be SECONDS:WORKER"),
        (["--kill-worker", "1:9"], "--kill-worker: worker must be 0-3"),
        (["--rate", "0"], "--rate: must be more than 0"),
    ],
)
def test_invalid_arguments_are_rejected_with_the_fix(arguments: list[str], why: str) -> None:
    assert why in usage_error(*arguments)


def test_a_trace_with_prefixes_is_replayed_and_its_tokens_are_counted(tmp_path: Path) -> None:
    lines = [{"timestamp": at_ms, "input_length": 1100, "output_length": 5, "hash_ids": [0, 1]} for at_ms in (0, 50_000, 90_000)]
    path = tmp_path / "chats.jsonl"
    path.write_text("\n".join(map(json.dumps, lines)))
    arguments = ["--trace", str(path), "--workers", "1"]
    totals = json.loads(CliRunner().invoke(build_app(), [*arguments, "--json"]).stdout)["totals"]
    assert (totals["prompt_tokens"], totals["cached_tokens"], totals["computed_over_perfect"]) == (2200, 1024, 1.0)
    assert "1,024" in CliRunner().invoke(build_app(), arguments).stdout


def test_clients_gives_the_number_of_agents(tmp_path: Path) -> None:
    steps = [{"model": "m", "in": 700, "out": 5, "hash_runs": [[1, 10]], "think_time": pause_s} for pause_s in (0, 50)]
    path = tmp_path / "agents.jsonl"
    path.write_text(json.dumps({"block_size": 64, "requests": steps}))
    assert json.loads(simulate("--trace", str(path), "--clients", "3", "--json"))["requests"] == 3


def test_a_trace_with_another_block_size_runs_without_its_prefixes(tmp_path: Path) -> None:
    path = tmp_path / "chats.jsonl"
    path.write_text(json.dumps({"timestamp": 0, "input_length": 64, "output_length": 5, "hash_ids": [1, 2, 3, 4]}))
    result = CliRunner().invoke(build_app(), ["--trace", str(path), "--json"])
    assert json.loads(result.stdout)["requests"] == 1
    assert "hash_ids" in result.stderr
