"""The CLI as a script calls it: real processes against stand-ins that implement the protocol."""

import asyncio
import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from client_peers import Roost, StandInCluster, WorkerScript
from hang_timeout import HANG_TIMEOUT_S
from platform_needs import NEEDS_DEV_FULL
from typer.testing import CliRunner

from roost.cli.app import build_app
from roost.cluster.errors import InvalidField, NoCapacity
from roost.v1 import coordinator_pb2

SUBCOMMANDS = ["up", "schedule", "generate", "state", "models", "load", "unload", "unpin", "drain", "traffic", "explain", "replay"]


def at(cluster: StandInCluster) -> tuple[str, str]:
    return ("--coordinator", cluster.scheduler.address)


async def test_schedule_prints_the_protobuf_fields(cluster: StandInCluster, roost: Roost) -> None:
    await cluster.add_worker("worker-1")
    done = await roost("schedule", "llama-7b", "--priority", "5", "--request-id", "r1", "--reserve", "--json", *at(cluster))
    assert (done.code, done.err) == (0, "")
    view = json.loads(done.out)
    assert view == {
        "worker_id": "worker-1",
        "action": "SERVE",
        "estimated_wait_time": 0.0,
        "reason": "worker-1 has llama-7b ready",
        "worker_address": cluster.scheduler.workers["worker-1"],
        "view_age_s": 0.0,
        "decision_id": "decision-1",
        "plane": "CENTRAL",
        "request_id": "r1",
        "policy": "weighted-score",
        "waited_for_load": False,
        "dry_run": False,
    }


async def test_schedule_is_a_dry_run_by_default_and_reports_whether_it_reserved(cluster: StandInCluster, roost: Roost) -> None:
    await cluster.add_worker("worker-1")
    dry, reserved = await roost("schedule", "llama-7b", *at(cluster)), await roost("schedule", "llama-7b", "--reserve", *at(cluster))
    assert [request.dry_run for request in cluster.scheduler.requests] == [True, False]
    assert "--reserve" in dry.out.splitlines()[-1]
    assert "decision-1" not in dry.out
    assert "decision-2" in reserved.out.splitlines()[-1]
    assert dry.err == reserved.err == ""


async def test_generate_prints_only_the_text(cluster: StandInCluster, roost: Roost) -> None:
    await cluster.add_worker("worker-1")
    done = await roost("generate", "llama-7b", "Say hello", "--max-tokens", "3", *at(cluster))
    assert (done.code, done.out, done.err) == (0, "Hello, world\n", "")


async def test_the_chat_flag_sends_the_prompt_as_a_user_message(cluster: StandInCluster, roost: Roost) -> None:
    worker = await cluster.add_worker("worker-1")
    done = await roost("generate", "llama-7b", "Who are you?", "--chat", *at(cluster))
    assert (done.code, done.out, done.err) == (0, "Hello, world\n", "")
    assert worker.calls[0].prompt.as_objects() == [{"role": "user", "content": "Who are you?"}]


async def test_an_empty_completion_suggests_the_chat_flag(cluster: StandInCluster, roost: Roost) -> None:
    await cluster.add_worker("worker-1", WorkerScript(tokens=()))
    done = await roost("generate", "llama-7b", "Who are you?", *at(cluster))
    assert (done.code, done.out) == (0, "\n")
    assert "--chat" in done.err


async def test_generate_reads_the_prompt_from_stdin_and_explains_on_stderr(cluster: StandInCluster, roost: Roost) -> None:
    worker = await cluster.add_worker("worker-1")
    done = await roost("generate", "llama-7b", "-", "--verbose", *at(cluster), stdin="Sag hallo, Jürgen".encode())
    assert (done.code, done.out) == (0, "Hello, world\n")
    assert worker.calls[0].prompt == "Sag hallo, Jürgen"
    chosen, timings = done.err.splitlines()
    assert chosen == "→ worker-1  SERVE: worker-1 has llama-7b ready"
    assert "2.0 tokens/s" in timings
    assert "load 0.500 s" in timings


@pytest.mark.parametrize("words", [("explain",), ("schedule",), ("load",), ("unload",), ("drain",)])
async def test_a_name_that_is_not_valid_text_is_rejected_in_one_line(cluster: StandInCluster, roost: Roost, words: tuple[str, ...]) -> None:
    done = await roost(*words, "abc\udcff", *at(cluster))
    assert (done.code, done.err.count("\n")) == (2, 1), done.err


async def test_generate_as_json_is_one_object(cluster: StandInCluster, roost: Roost) -> None:
    await cluster.add_worker("worker-1", WorkerScript(rejection=NoCapacity("full", 0.1)))
    await cluster.add_worker("worker-2")
    done = await roost("generate", "llama-7b", "Say hello", "--json", *at(cluster))
    view = json.loads(done.out)
    assert (done.code, view["text"], view["worker_id"], view["action"], view["cache"], view["attempts"]) == (
        0, "Hello, world", "worker-2", "SERVE", "hit", 2,
    )  # fmt: skip
    assert view["tokens"][1] == {"index": 1, "text": ","}
    assert view["usage"] == {"prompt_tokens": 4, "completion_tokens": 3}
    assert view["timings"] == {"queued_s": 0.25, "load_s": 0.5, "prefill_s": 0.125, "decode_s": 1.0}
    assert (view["finish_reason"], bool(view["request_id"])) == ("length", True)


async def test_an_interrupted_generate_reports_it_and_keeps_the_partial_output(cluster: StandInCluster, roost: Roost) -> None:
    await cluster.add_worker("worker-1", WorkerScript(breaks_after=2))
    done = await roost("generate", "llama-7b", "Say hello", "--resume", "never", *at(cluster))
    assert (done.code, done.out) == (1, "Hello,\n")
    assert re.fullmatch(r"roost: worker-1 .* 2 .*Socket closed \[GENERATION_INTERRUPTED]\n", done.err)


async def test_generate_reports_a_failover_on_stderr_and_in_json(cluster: StandInCluster, roost: Roost) -> None:
    await cluster.add_worker("worker-1", WorkerScript(breaks_after=2))
    await cluster.add_worker("worker-2")
    shown, viewed = await asyncio.gather(*(roost("generate", "llama-7b", "Say hello", *at(cluster), *flags) for flags in ((), ("--json",))))
    assert (shown.code, shown.out) == (0, "Hello, world\n")
    assert shown.err == viewed.err
    assert re.fullmatch(r"roost: worker-1 .*worker-2 .*token 2\n", shown.err)
    view = json.loads(viewed.out)
    assert (view["text"], view["resumes"], view["exactness"]) == ("Hello, world", 1, "exact")
    assert view["resumed"] == [
        {
            "from_worker": "worker-1",
            "to_worker": "worker-2",
            "index": 2,
            "exactness": "exact",
            "approximate_because": "",
            "was_handed_over": False,
        }
    ]


async def test_state_as_json_has_its_fixed_names(cluster: StandInCluster, roost: Roost) -> None:
    done = await roost("state", "--json", *at(cluster))
    view = json.loads(done.out)
    assert (done.code, view["cache_hit_rate"], view["total_requests"], view["active_workers"]) == (0, 0.75, 2**40, 1)
    assert (view["average_gpu_utilization"], view["total_queue_depth"], view["policy"], view["plane"]) == (
        0.5, 0, "weighted-score", "CENTRAL",
    )  # fmt: skip
    worker = view["workers"][0]
    assert (worker["node_id"], worker["liveness"], worker["age_s"], worker["loaded_models"]) == ("worker-1", "suspect", 1.5, ["llama-7b"])
    assert (worker["slots"], worker["busy_slots"], worker["draining"], worker["queue_depth"]) == (4, 0, False, 0)


async def test_state_and_models_print_readable_tables(cluster: StandInCluster, roost: Roost) -> None:
    state, models = await asyncio.gather(roost("state", *at(cluster)), roost("models", *at(cluster)))
    assert (state.code, models.code) == (0, 0)
    assert "hit rate 75.0%" in state.out
    assert "suspect" in state.out
    simulated, real = (next(line for line in models.out.splitlines() if name in line) for name in ("llama-7b", "tiny"))
    assert "SIMULATED" in simulated
    assert "13.5 GB" in simulated
    assert "SIMULATED" not in real


async def test_models_as_json_has_its_fixed_names(cluster: StandInCluster, roost: Roost) -> None:
    done = await roost("models", "--json", *at(cluster))
    assert json.loads(done.out)["models"][0] == {
        "name": "llama-7b",
        "aliases": [],
        "engine": "simulated",
        "size_bytes": 13_480_000_000,
        "simulated": True,
        "context_tokens": 0,
        "ready_on": ["worker-1"],
        "loading_on": [],
        "asleep_on": [],
        "passed_over": [],
        "base": "",
        "download_bytes": 0,
        "background_queued": 0,
        "queued": 0,
        "cannot_run": False,
        "file_bytes": 0,
    }


async def test_an_operator_loads_unloads_and_drains(cluster: StandInCluster, roost: Roost) -> None:
    load, unload, drain = await asyncio.gather(
        roost("load", "llama-7b", "--replicas", "2", "--pin", "--json", *at(cluster)),
        roost("unload", "llama-7b", *at(cluster)),
        roost("drain", "worker-1", *at(cluster)),
    )
    assert json.loads(load.out) == {"model": "llama-7b", "outcomes": [{"worker_id": "worker-1", "elapsed_s": 1.5, "unchanged": False}]}
    assert (unload.code, drain.code) == (0, 0)
    assert "llama-7b" in unload.out
    assert re.search("worker-1 .* 3 ", drain.out)


async def test_plan_shows_its_actions_and_applies_them_on_request(cluster: StandInCluster, roost: Roost) -> None:
    shown, done = await asyncio.gather(roost("plan", *at(cluster)), roost("plan", "drain", "--do", "--json", *at(cluster)))
    assert (shown.code, done.code) == (0, 0)
    assert "move llama-7b" in shown.out
    assert "--do" in shown.out
    [step] = json.loads(done.out)["steps"]
    assert (step["action"], step["reason"], step["elapsed_s"], step["failure"]) == ("move", "why", 1.5, "")


async def test_a_forecast_shows_when_replicas_unload_and_when_loads_pay_off(cluster: StandInCluster, roost: Roost) -> None:
    shown, as_json = await asyncio.gather(roost("forecast", *at(cluster)), roost("forecast", "--json", *at(cluster)))
    _, _, *rows = filter(str.strip, shown.out.splitlines())
    assert [row.split() for row in rows] == [
        ["llama-7b", "30.0", "1", "of", "2", "-", "in", "use", "-", "-"],
        ["phi-2", "0.0", "0", "of", "0", "-", "-", "in", "4", "min", "3", "of", "3"],
    ]
    assert [model["loads_in_s"] for model in json.loads(as_json.out)["models"]] == [None, 240.0]


async def test_an_operator_unpins_a_model_and_unloads_it_once_it_is_free(cluster: StandInCluster, roost: Roost) -> None:
    unpin = await roost("unpin", "llama-7b", "--worker", "worker-1", *at(cluster))
    await roost("unload", "llama-7b", "--when-free", *at(cluster))
    assert unpin.code == 0
    assert "was not pinned" in unpin.out
    assert cluster.scheduler.operations == [
        coordinator_pb2.UnpinModelRequest(model="llama-7b", worker_id="worker-1"),
        coordinator_pb2.UnloadModelRequest(model="llama-7b", when_free=True),
    ]


@pytest.mark.parametrize("subcommand", ["schedule x", "state", "state --watch", "models", "load x", "unload x", "drain w", "traffic"])
async def test_a_dead_cluster_is_one_line_and_exit_code_3(subcommand: str, roost: Roost, dead_address: str) -> None:
    done = await roost(*subcommand.split(), "--coordinator", dead_address)
    assert (done.code, done.out) == (3, "")
    assert done.err.count("\n") == 1
    assert f"{dead_address}: Connection refused" in done.err
    assert "roost up" in done.err


async def test_generate_reports_waiting_for_a_scheduler_and_then_the_timeout(roost: Roost, dead_address: str) -> None:
    done = await roost("generate", "x", "y", "--timeout", "1.5", "--coordinator", dead_address)
    waits, fails = done.err.splitlines()
    assert (done.code, done.out) == (3, "")
    assert waits.endswith(f"{dead_address}: Connection refused")
    assert f"{dead_address}: Connection refused" in fails
    assert "roost up" in fails
    as_json = await roost("generate", "x", "y", "--timeout", "0.5", "--json", "--coordinator", dead_address)
    assert (as_json.code, as_json.err.count("\n")) == (3, 1)


async def test_ctrl_c_immediately_ends_a_wait_for_a_scheduler(dead_address: str) -> None:
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "roost.cli", "generate", "llama-7b", "go", "--coordinator", dead_address),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    assert process.stderr is not None
    assert b"waiting for a scheduler" in await asyncio.wait_for(process.stderr.readline(), HANG_TIMEOUT_S)
    process.send_signal(signal.SIGINT)
    out, err = await asyncio.wait_for(process.communicate(), HANG_TIMEOUT_S)
    assert (process.returncode, out, err) == (130, b"", b"")


async def test_failures_have_their_exit_code_and_reason(cluster: StandInCluster, roost: Roost) -> None:
    unknown, invalid, none = await asyncio.gather(
        roost("schedule", "lama-7b", *at(cluster)),
        roost("schedule", "llama-7b", "--priority", "11", "--json", *at(cluster)),
        roost("schedule", "llama-7b", *at(cluster)),
    )
    assert unknown.code == 4
    assert re.fullmatch(r"roost: .*'lama-7b'.*llama-7b.*\[UNKNOWN_MODEL]\n", unknown.err)
    assert invalid.code == 2
    assert json.loads(invalid.out)["error"] | {"message": ""} == {
        "reason": "INVALID_FIELD", "field": "priority", "exit_code": 2, "message": "",
    }  # fmt: skip
    assert (none.code, "[NO_WORKERS]" in none.err) == (5, True)
    await cluster.add_worker("worker-1", WorkerScript(rejection=InvalidField("max_tokens", "must be at most 2048 (got 9000)")))
    rejected = await roost("generate", "llama-7b", "Hi", "--max-tokens", "9000", *at(cluster))
    assert (rejected.code, rejected.err) == (2, "roost: max_tokens: must be at most 2048 (got 9000) [INVALID_FIELD]\n")


@pytest.mark.parametrize("address", ["nonsense", "http://127.0.0.1:9000", "127.0.0.1:99999", "127.0.0.1:", ":9000", "[::1:9000", ""])
async def test_a_bad_address_is_one_line_and_exit_code_2(address: str, roost: Roost) -> None:
    done = await roost("state", "--coordinator", address)
    assert (done.code, done.out, done.err.count("\n")) == (2, "", 1)
    assert "coordinator: " in done.err


async def test_the_environment_names_several_targets(cluster: StandInCluster, roost: Roost, dead_address: str) -> None:
    await cluster.add_worker("worker-1")
    both = (dead_address, cluster.scheduler.address)
    written = ("{},{}", "{} {}", "{}, {}", '"{},{}"\r')  # the last comes from an env file written on Windows
    runs = await asyncio.gather(*(roost("schedule", "llama-7b", env={"ROOST_COORDINATOR": each.format(*both)}) for each in written))
    assert [run.code for run in runs] == [0, 0, 0, 0]


async def test_a_closed_pipe_exits_quietly(cluster: StandInCluster) -> None:
    await cluster.add_worker("worker-1", WorkerScript(tokens=["line\n"] * 2000))
    process = await asyncio.create_subprocess_shell(
        f"{sys.executable} -m roost.cli generate llama-7b go -c {cluster.scheduler.address} | head -n 1",
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    out, err = await asyncio.wait_for(process.communicate(), HANG_TIMEOUT_S)
    assert (out, err) == (b"line\n", b"")


async def test_a_service_starts_in_a_folder_with_files_that_shadow_stdlib_modules(tmp_path: Path) -> None:
    (tmp_path / "logging.py").write_text("raise SystemExit('the shadowing module was imported')")
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-P", "-m", "roost.cli", "worker", "--help"), stdout=asyncio.subprocess.PIPE, cwd=tmp_path
    )
    out, _ = await asyncio.wait_for(process.communicate(), HANG_TIMEOUT_S)
    assert (process.returncode, b"--node-id" in out) == (0, True)


@pytest.mark.slow
@pytest.mark.parametrize("subcommand", ["--help", "state", "models --json", "up --workers 1 --gateway-port 0"])
async def test_every_subcommand_exits_with_the_sigpipe_code_on_a_closed_pipe(cluster: StandInCluster, subcommand: str) -> None:
    reading, writing = os.pipe()
    os.close(reading)
    where = {**os.environ, "ROOST_COORDINATOR": cluster.scheduler.address}
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "roost.cli", *subcommand.split(), stdout=writing, stderr=asyncio.subprocess.PIPE, env=where
    )
    os.close(writing)
    _, err = await asyncio.wait_for(process.communicate(), HANG_TIMEOUT_S)
    assert (process.returncode, err) == (141, b"")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("redirection", "code", "words"),
    [
        (">&-", 0, b""),
        (">&- 2>&-", 0, b""),
        pytest.param(">/dev/full", 1, b"roost: the output cannot be written: No space left on device\n", marks=NEEDS_DEV_FULL),
    ],
)
async def test_unwritable_output_causes_no_traceback(cluster: StandInCluster, redirection: str, code: int, words: bytes) -> None:
    await cluster.add_worker("worker-1")
    for subcommand in (f"state -c {cluster.scheduler.address}", "--version"):
        process = await asyncio.create_subprocess_shell(
            f"{sys.executable} -m roost.cli {subcommand} {redirection}", stderr=asyncio.subprocess.PIPE
        )
        _, err = await asyncio.wait_for(process.communicate(), HANG_TIMEOUT_S)
        assert (process.returncode, err) == (code, words)


async def test_an_unwritable_path_is_named_without_a_traceback(roost: Roost, tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    folder = tmp_path / "file" / "certs"
    done = await roost("certs", "init", str(folder))
    assert (done.code, done.err) == (1, f"roost: {folder}: Not a directory\n")


async def test_traffic_counts_its_request_outcomes(cluster: StandInCluster, roost: Roost) -> None:
    await cluster.add_worker("worker-1")
    done = await roost(
        "traffic", "--models", "llama-7b,lama-7b", "--rate", "40", "--duration", "1", "--seed", "3", "--zipf", "0", "--json", *at(cluster)
    )
    view = json.loads(done.out)
    assert done.code == 0
    assert view["sent"] == view["ok"] + view["failed"]
    assert view["ok"] > 0
    assert view["failed_by_reason"] == {"UNKNOWN_MODEL": view["failed"]}
    assert (view["hit_rate"], view["cache"]["hit"]) == (1.0, view["ok"])
    assert 0 < view["ttft_p50_s"] <= view["ttft_p95_s"]


async def test_a_short_run_of_traffic_is_never_empty(cluster: StandInCluster, roost: Roost) -> None:
    await cluster.add_worker("worker-1")
    done = await roost("traffic", "--models", "llama-7b", "--rate", "0.001", "--duration", "1", "--seed", "3", "--json", *at(cluster))
    assert json.loads(done.out)["ok"] == 1


async def test_ctrl_c_during_startup_imports_causes_no_traceback() -> None:
    interrupted = """
import signal, sys
import roost.cli.command as command
class Interrupting:
    def find_spec(self, name, path, target=None):
        if name == "roost.cli.runner": signal.raise_signal(signal.SIGINT)
sys.meta_path.insert(0, Interrupting())
command.main()
"""
    process = await asyncio.create_subprocess_exec(sys.executable, "-c", interrupted, stderr=asyncio.subprocess.PIPE)
    _, err = await asyncio.wait_for(process.communicate(), HANG_TIMEOUT_S)
    assert (process.returncode, err) == (-signal.SIGINT, b"")


async def test_ctrl_c_ends_a_generation_on_the_worker_too(cluster: StandInCluster) -> None:
    worker = await cluster.add_worker("worker-1", WorkerScript(hangs_after=1))
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "roost.cli", "generate", "llama-7b", "go", *at(cluster)),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    assert process.stdout is not None
    assert await asyncio.wait_for(process.stdout.readexactly(5), HANG_TIMEOUT_S) == b"Hello"
    process.send_signal(signal.SIGINT)
    out, err = await asyncio.wait_for(process.communicate(), HANG_TIMEOUT_S)
    assert (process.returncode, out, err) == (130, b"\n", b"")
    await asyncio.wait_for(worker.cancelled.wait(), HANG_TIMEOUT_S)


async def test_interrupted_traffic_prints_its_counts(cluster: StandInCluster) -> None:
    worker = await cluster.add_worker("worker-1", WorkerScript(hangs_after=1))
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "roost.cli", "traffic", "--duration", "0", "--rate", "20", "--json", *at(cluster)),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    await asyncio.wait_for(worker.called.wait(), HANG_TIMEOUT_S)
    process.send_signal(signal.SIGTERM)
    out, err = await asyncio.wait_for(process.communicate(), HANG_TIMEOUT_S)
    view = json.loads(out)
    assert (process.returncode, err, view["unfinished"] > 0) == (0, b"", True)


async def test_a_target_that_is_not_a_scheduler_gives_a_one_line_error(cluster: StandInCluster, roost: Roost) -> None:
    worker = await cluster.add_worker("worker-1")
    done = await roost("state", "--coordinator", worker.address)
    assert (done.code, done.err.count("\n")) == (3, 1)
    assert "not implement" in done.err


@pytest.mark.parametrize("subcommand", SUBCOMMANDS)
def test_every_subcommand_has_help(subcommand: str) -> None:
    result = CliRunner().invoke(build_app(subcommand), [subcommand, "--help"])
    assert result.exit_code == 0
    assert "roost" in result.output


def test_the_command_shows_its_version_and_its_exit_codes() -> None:
    runner = CliRunner()
    assert runner.invoke(build_app(), ["--version"]).output == "roost 0.7.0\n"
    assert re.search(r" 3 \D*reach", " ".join(runner.invoke(build_app(), ["--help"]).output.split()))


def test_the_version_is_printed_before_any_large_import() -> None:
    program = "import sys; sys.argv[1:] = ['--version']; from roost.cli.command import main; main(); print(*sys.modules)"
    version, modules = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout.splitlines()
    assert version == "roost 0.7.0"
    assert not {"importlib.metadata", "typer", "grpc", "roost.client"} & set(modules.split())


@pytest.mark.parametrize(
    "arguments",
    [
        "schedule",
        "nonsense",
        "schedule x --timeout nan",
        "schedule x --timeout 0",
        "load x --replicas 0",
        "up --workers 0",
        "up --workers 3 --coordinator-port 8001",
        "up --base-worker-port 65534",
        "up --models /does/not/exist.toml",
        "traffic --models x --rate 1e9 --coordinator 127.0.0.1:1",
    ],
)
def test_wrong_usage_has_exit_code_2(arguments: str) -> None:
    result = CliRunner().invoke(build_app(arguments.partition(" ")[0]), arguments.split())
    assert (result.exit_code, result.exception.__class__) == (2, SystemExit)
