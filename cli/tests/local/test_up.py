"""`roost up` with real coordinator and worker processes: it starts, serves, reports, and leaves nothing behind."""

import asyncio
import json
import os
import re
import signal
import socket
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
from hang_timeout import HANG_TIMEOUT_S
from unique_ports import free_ports

if TYPE_CHECKING:
    from client_peers import Roost

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def logs_in_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Send the default logs of clusters to the test's own folder."""
    monkeypatch.setenv("TMPDIR", str(tmp_path))


def ports(base: int) -> list[str]:
    return ["--coordinator-port", str(base), "--base-worker-port", str(base), "--base-metrics-port", str(base + 10), "--gateway-port", "0"]


def processes_of(base: int, words: str = "") -> list[int]:
    """Find the coordinators and workers that have a port of this cluster and `words` in their command line."""
    wanted = re.compile(rf"roost\.(coordinator|worker).*--port (?:{'|'.join(str(base + offset) for offset in range(10))})\b")
    found = []
    for folder in Path("/proc").glob("[0-9]*"):
        try:
            line = (folder / "cmdline").read_bytes().replace(b"\0", b" ").decode()
        except OSError:
            continue
        if wanted.search(line) and words in line:
            found.append(int(folder.name))
    return found


async def wait_for_exit(base: int) -> None:
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while processes_of(base):  # noqa: ASYNC110 - they are not our children, so poll
            await asyncio.sleep(0.05)


@asynccontextmanager
async def running(base: int, *arguments: str) -> AsyncIterator[asyncio.subprocess.Process]:
    """Run `roost up` and read its stdout. Kill it if the test has not stopped it."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "roost.cli", "up", *ports(base), *arguments),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.communicate()
        await wait_for_exit(base)


async def line_with(process: asyncio.subprocess.Process, text: str) -> str:
    assert process.stdout is not None
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while line := (await process.stdout.readline()).decode():
            if text in line:
                return line
    raise AssertionError(f"no line with {text!r}")


async def test_a_cluster_starts_serves_and_prints_a_summary(roost: Roost, tmp_path: Path) -> None:
    base = free_ports(20)
    done = await roost(
        *("up", "--workers", "2", "--duration", "1.5", *ports(base), "--log-dir", str(tmp_path / "logs"), "--simulated"),
        *("--record", str(tmp_path / "kept"), "--model", "opt-1.3b", "--prompt", "Hello", "--max-tokens", "4", "--json"),
    )
    assert done.code == 0, done.err
    view = json.loads(done.out)
    assert (view["state"]["total_requests"], view["state"]["cold_starts"], view["ended_early"]) == (1, 1, [])
    assert [worker["node_id"] for worker in view["state"]["workers"]] == ["worker-1", "worker-2"]
    assert len(view["first_request"]["tokens"]) == 4
    assert sorted(path.name for path in (tmp_path / "logs").iterdir()) == ["coordinator.log", "worker-1.log", "worker-2.log"]
    assert "COLD_START" in done.err
    assert not processes_of(base)
    replayed = await roost("replay", str(tmp_path / "kept" / "coordinator.jsonl"))
    assert (replayed.code, "1 of 1 decisions" in replayed.out) == (0, True), replayed


@pytest.mark.sweep(0)
async def test_a_cluster_starts_in_a_folder_with_files_that_shadow_stdlib_modules(tmp_path: Path) -> None:
    (tmp_path / "logging.py").write_text("raise SystemExit('the shadowing module was imported')")
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-P", "-m", "roost.cli", "up", "--workers", "1", "--duration", "0.1", *ports(free_ports(20))),
        *("--simulated", "--model", "opt-1.3b", "--json"),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        cwd=tmp_path,
    )
    out, err = await asyncio.wait_for(process.communicate(), HANG_TIMEOUT_S)
    assert process.returncode == 0, err.decode()
    assert json.loads(out)["state"]["total_requests"] == 1


async def test_workers_are_called_by_the_advertised_name_and_the_first_request_is_short(roost: Roost) -> None:
    base = free_ports(20)
    done = await roost(
        *("up", "--workers", "1", "--duration", "0.1", *ports(base), "--simulated", "--host", "0.0.0.0", "--advertise", "localhost"),
        *("--no-require-keys", "--model", "opt-1.3b", "--json"),
    )
    assert done.code == 0, done.err
    view = json.loads(done.out)
    assert [worker["address"] for worker in view["state"]["workers"]] == [f"localhost:{base + 1}"]
    assert f"localhost:{base};" in done.err
    assert len(view["first_request"]["tokens"]) == 32


async def test_ctrl_c_stops_everything() -> None:
    base = free_ports(20)
    async with running(base, "--workers", "2") as process:
        await line_with(process, "Ready: 2 of 2")
        assert len(processes_of(base)) == 3
        process.send_signal(signal.SIGINT)
        out, err = await asyncio.wait_for(process.communicate(), HANG_TIMEOUT_S)
        assert (process.returncode, err) == (0, b"")
        assert b"Stopped." in out
        assert not processes_of(base)


async def test_ctrl_c_also_ends_the_first_models_download(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The hub accepts the connection and never responds."""
    base, models = free_ports(20), tmp_path / "models"
    monkeypatch.setenv("ROOST_MODELS_DIR", str(models))
    with socket.create_server(("127.0.0.1", 0)) as hub:
        monkeypatch.setenv("HF_ENDPOINT", f"http://127.0.0.1:{hub.getsockname()[1]}")
        async with running(base, "--workers", "1", "--model", "smollm2-135m") as process:
            await line_with(process, "smollm2-135m: fetching")
            process.send_signal(signal.SIGINT)
            out, err = await asyncio.wait_for(process.communicate(), HANG_TIMEOUT_S)
            assert (process.returncode, err) == (0, b"")
            assert b"Stopped." in out
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while any(str(models).encode() in line for line in command_lines()):  # noqa: ASYNC110 - as in `wait_for_exit`
            await asyncio.sleep(0.05)


def command_lines() -> Iterator[bytes]:
    """Return the command lines of all processes."""
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):  # it has ended meanwhile
            yield path.read_bytes()


@pytest.mark.sweep(0)
async def test_a_completely_frozen_cluster_is_stopped() -> None:
    base = free_ports(20)
    async with running(base, "--workers", "2") as process:
        await line_with(process, "Ready: 2 of 2")
        for frozen in processes_of(base):
            os.kill(frozen, signal.SIGSTOP)
        process.send_signal(signal.SIGINT)
        await asyncio.wait_for(process.communicate(), HANG_TIMEOUT_S)
        assert process.returncode == 0
        assert not processes_of(base)


async def test_a_gracefully_stopped_worker_disappears_from_the_state(roost: Roost, tmp_path: Path) -> None:
    base = free_ports(20)
    async with running(base, "--workers", "2", "--log-dir", str(tmp_path / "logs")) as process:
        await line_with(process, "Ready: 2 of 2")
        (leaving,) = processes_of(base, "--node-id worker-1")
        os.kill(leaving, signal.SIGTERM)
        await line_with(process, "worker-1 exited with status 0")
        done = await roost("state", "--json", "--coordinator", f"127.0.0.1:{base}")
        assert [worker["node_id"] for worker in json.loads(done.out)["workers"]] == ["worker-2"]
        process.send_signal(signal.SIGINT)
        await asyncio.wait_for(process.communicate(), HANG_TIMEOUT_S)
    log = (tmp_path / "logs" / "coordinator.log").read_text()
    assert "worker_left" in log
    assert "worker_suspected" not in log


async def test_nothing_is_left_when_the_command_itself_is_killed() -> None:
    base = free_ports(20)
    async with running(base, "--workers", "1") as process:
        await line_with(process, "Ready: 1 of 1")
        process.kill()
        await asyncio.wait_for(wait_for_exit(base), HANG_TIMEOUT_S)


async def test_a_taken_port_is_named_before_anything_starts(roost: Roost) -> None:
    base = free_ports(20)
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", base + 2))
        taken.listen()
        done = await roost("up", "--workers", "2", *ports(base))
    assert done.code == 1
    assert re.search(rf"worker-2 .*127\.0\.0\.1:{base + 2}: .*--base-worker-port", done.err)
    assert "Traceback" not in done.err
    assert not processes_of(base)


@pytest.mark.parametrize(
    ("host", "why"), [("192.0.2.7", "Cannot assign requested address"), ("nowhere.invalid", "not known|name resolution")]
)
async def test_a_host_that_is_not_this_machine_is_named_and_no_port_is_blamed(roost: Roost, host: str, why: str) -> None:
    base = free_ports(20)
    done = await roost("up", "--workers", "1", *ports(base), "--host", host)
    assert done.code == 1
    assert f"coordinator cannot listen on {host}:{base}: " in done.err
    assert re.search(f"({why}); .*--host", done.err)


async def test_a_deleted_folder_does_not_prevent_startup(tmp_path: Path) -> None:
    program = (
        "import os, sys; from roost.cli.local.lifecycle import relative_to_cwd; os.rmdir(os.getcwd()); print(relative_to_cwd(sys.argv[1]))"
    )
    gone = tmp_path / "gone"
    gone.mkdir()
    done = await asyncio.create_subprocess_exec(sys.executable, "-c", program, "/bin/roost", cwd=gone, stdout=asyncio.subprocess.PIPE)
    assert (await done.communicate())[0] == b"/bin/roost\n"


async def test_a_process_that_dies_at_its_start_is_named_with_the_end_of_its_log(roost: Roost) -> None:
    base = free_ports(20)
    done = await roost("up", "--workers", "1", *ports(base), "--policy", "no-such-policy")
    assert done.code == 1
    assert re.search(r"coordinator .*status 2\b", done.err)
    assert "  | " in done.err
    assert "no-such-policy" in done.err
    assert "Traceback" not in done.err
    assert not processes_of(base)


async def test_a_worker_that_dies_later_is_reported_and_the_others_keep_running(roost: Roost) -> None:
    base = free_ports(20)
    async with running(base, "--workers", "2", "--simulated") as process:
        await line_with(process, "Ready: 2 of 2")
        (victim,) = processes_of(base, "--node-id worker-1")
        os.kill(victim, signal.SIGKILL)
        assert "signal 9" in await line_with(process, "worker-1 was killed")
        done = await roost("schedule", "opt-1.3b", "--json", "--coordinator", f"127.0.0.1:{base}")
        assert json.loads(done.out)["worker_id"] == "worker-2"
        process.send_signal(signal.SIGTERM)
        await asyncio.wait_for(process.communicate(), HANG_TIMEOUT_S)
        assert process.returncode == 0


async def test_a_first_request_that_fails_ends_the_cluster_with_its_exit_code(roost: Roost) -> None:
    base = free_ports(20)
    done = await roost("up", "--workers", "1", *ports(base), "--model", "no-such-model")
    assert done.code == 4
    assert "[UNKNOWN_MODEL]" in done.err
    assert not processes_of(base)


async def test_a_second_ctrl_c_exits_as_interrupted() -> None:
    base = free_ports(20)
    async with running(base, "--workers", "1") as process:
        await line_with(process, "Ready: 1 of 1")
        (worker,) = processes_of(base, "roost.worker")
        os.kill(worker, signal.SIGSTOP)  # a worker that does not end by itself
        process.send_signal(signal.SIGINT)
        await line_with(process, "Stopping")
        process.send_signal(signal.SIGINT)
        await asyncio.wait_for(process.communicate(), HANG_TIMEOUT_S)
        assert process.returncode == 130


async def test_a_service_subcommand_passes_on_all_arguments(roost: Roost) -> None:
    shown, rejected = await asyncio.gather(roost("worker", "--help"), roost("coordinator", "--port", "x"))
    assert (shown.code, "--node-id" in shown.out) == (0, True)
    assert (rejected.code, "port" in rejected.err) == (2, True)
