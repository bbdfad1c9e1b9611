"""Run the commands of the README and the quickstart against real local clusters."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest
from example_cluster import needs
from foreground import Foreground
from hang_timeout import HANG_TIMEOUT_S
from installed_servers import SEARCH_PATH
from local_cluster import clean_environment
from tiny_gguf import write_tiny_gguf
from unique_ports import GATEWAY_GRPC_OFFSET, free_gateway_port, free_port, free_ports

pytestmark = pytest.mark.slow
ROOT = Path(__file__).parents[2]
PAGES = (ROOT / "README.md").read_text("utf-8") + (ROOT / "docs/start/first-request.md").read_text("utf-8")
COMMANDS = [line for block in re.findall(r"^```sh\n(.*?)^```", PAGES, re.DOTALL | re.MULTILINE) for line in block.splitlines() if line]
INSTALL = 'uv tool install ".[all]"'  # test_distribution.py installs Roost as a uv tool
UP = "roost up --model smollm2-135m-instruct"  # `make run` calls it
COMPOSE = [command for command in COMMANDS if command.startswith("docker compose ")]  # see tests/containers
SERVE = [command for command in COMMANDS if command.startswith("roost serve")]
WITH_COORDINATOR = [command for command in COMMANDS if re.match("roost (?!up |serve)", command)]
CURL = [command for command in COMMANDS if command.startswith("curl ")]
GRPCURL = [command for command in COMMANDS if command.startswith("grpcurl ")]
type Running = tuple[subprocess.Popen[str], dict[str, str], list[str]]  # process, client environment, output lines
MODEL = "smollm2-135m-instruct"  # the model that the pages use
needs_real_model = pytest.mark.skipif(
    shutil.which("make") is None or not (ROOT / ".venv").exists(), reason="needs make and this checkout's .venv"
)


def start_make_run(folder: Path) -> Running:
    """Start `make run` on free ports and wait until it has printed its example commands."""
    coordinator = free_port()
    metrics = free_ports(104)  # the gateway's is 80 above the first, and the sidecars' are 100 above the workers'
    flags = f"--coordinator-port {coordinator} --base-worker-port {free_ports(4)} --base-metrics-port {metrics} --log-dir {folder}"
    gateway = free_gateway_port()  # other tests' clusters may have the default ports
    flags += f" --gateway-port {gateway} --base-sidecar-port {free_ports(4)} --base-gossip-port {free_ports(4)}"
    environment = {**clean_environment(), "ROOST_COORDINATOR": f"127.0.0.1:{coordinator}", "GATEWAY": f"127.0.0.1:{gateway}"}
    process = subprocess.Popen(
        ["make", "run", f"UP_ARGS={flags}"],
        cwd=ROOT,
        env=environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    )
    assert process.stdout is not None
    printed: list[str] = []
    last_example = f" generate {MODEL} "
    watchdog = threading.Timer(HANG_TIMEOUT_S, process.kill)
    watchdog.start()
    for line in process.stdout:
        printed.append(line)
        if last_example in line:
            break
    watchdog.cancel()
    assert last_example in printed[-1], "".join(printed)
    threading.Thread(target=process.stdout.read, daemon=True).start()  # a full pipe would block the process
    return process, environment, printed


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Running]:
    process, environment, printed = start_make_run(tmp_path_factory.mktemp("logs"))
    yield process, environment, printed
    if process.poll() is None:
        os.killpg(process.pid, signal.SIGINT)
    end(process)


@pytest.mark.xdist_group("make run")
@needs_real_model
@pytest.mark.timeout(900)
@pytest.mark.e2e
def test_make_run_prints_the_chosen_worker_and_a_real_completion(
    running: Running,
) -> None:
    process, environment, printed = running
    text = "".join(printed)
    assert process.poll() is None
    assert re.search(r"worker-[123]\s+COLD_START", text)
    answer = roost(environment, "generate", MODEL, "The capital of France is the city of", "--max-tokens", "8", "--json")
    generated = json.loads(answer)
    assert generated["cache"] == "hit"
    assert generated["text"].split()
    assert generated["text"].strip()[:20] in text  # greedy sampling repeats the printed text


@pytest.mark.xdist_group("make run")
@needs_real_model
@pytest.mark.timeout(900)
@pytest.mark.parametrize("client", ["curl ", "import openai"])
def test_the_client_examples_printed_by_make_run_work(client: str, running: Running) -> None:
    _, environment, printed = running
    [line] = [example for line in printed if client in (example := line.partition(": ")[2].strip())]
    done = subprocess.run(
        ["bash", "-c", line], cwd=ROOT, env=environment, capture_output=True, text=True, timeout=HANG_TIMEOUT_S, check=False
    )
    assert done.returncode == 0, done.stderr
    assert "Paris" in done.stdout


@pytest.mark.xdist_group("make run")
@needs_real_model
@pytest.mark.timeout(900)
@pytest.mark.parametrize("command", WITH_COORDINATOR)
def test_a_quickstart_command_succeeds(command: str, running: Running) -> None:
    if "explain" in command:
        succeeds(CURL[-1].replace("127.0.0.1:8080", "$GATEWAY"), running[1])
    succeeds(command, running[1])


@pytest.mark.xdist_group("make run")
@needs_real_model
@pytest.mark.timeout(900)
@pytest.mark.parametrize("command", CURL)
@pytest.mark.e2e
def test_the_readme_curl_request_returns_a_completion(command: str, running: Running) -> None:
    output = succeeds(command.replace("127.0.0.1:8080", "$GATEWAY"), running[1])
    assert json.loads(output)["choices"][0]["message"]["content"]


@pytest.mark.xdist_group("make run")
@needs_real_model
@needs("grpcurl")
@pytest.mark.timeout(900)
@pytest.mark.parametrize("command", GRPCURL)
def test_the_readme_grpc_call_names_a_worker_and_completes(command: str, running: Running) -> None:
    port = int(running[1]["GATEWAY"].rpartition(":")[2]) + GATEWAY_GRPC_OFFSET
    output = succeeds(command.replace(":9080", f":{port}"), running[1] | {"PATH": SEARCH_PATH})
    assert re.search(r"worker-[123]", output)
    assert '"finish_reason"' in output


@pytest.mark.xdist_group("make run")
@needs_real_model
@pytest.mark.timeout(900)
def test_the_first_model_rejects_tools_and_takes_the_other_fields_that_agents_and_benchmarks_send(running: Running) -> None:
    chat = {"model": MODEL, "temperature": 0, "messages": [{"role": "user", "content": "What is the capital of France?"}]}
    tool = {"type": "function", "function": {"name": "read", "parameters": {"type": "object", "properties": {}}}}
    with httpx.Client(base_url=f"http://{running[1]['GATEWAY']}/v1", timeout=HANG_TIMEOUT_S, trust_env=False) as http:
        assert http.post("/chat/completions", json={**chat, "tools": [tool]}).json()["error"]["param"] == "tools"
        agent = http.post("/chat/completions", json={**chat, "max_tokens": 32_000, "stop": "."}).raise_for_status()
        benchmark = http.post("/chat/completions", json={**chat, "ignore_eos": True, "max_tokens": 30}).raise_for_status()
        assert agent.json()["usage"]["completion_tokens"] > 0
        assert benchmark.json()["usage"]["completion_tokens"] == 30
        assert http.get(f"/models/{MODEL}").json()["max_model_len"] == 8192


def local(command: str) -> str:
    """Make a command call the `roost` of this environment, which need not be on PATH."""
    return re.sub("^roost ", f"{Path(sys.executable).with_name('roost')} ", command)


def succeeds(command: str, environment: dict[str, str]) -> str:
    done = subprocess.run(
        ["bash", "-c", local(command)], cwd=ROOT, env=environment, capture_output=True, text=True, timeout=HANG_TIMEOUT_S, check=False
    )
    assert done.returncode == 0, done.stderr
    assert done.stdout.strip()
    assert "Traceback" not in done.stderr
    return done.stdout


@pytest.mark.parametrize("command", SERVE)
def test_a_documented_roost_serve_starts_and_stops(command: str, tmp_path: Path) -> None:
    command = re.sub(r"^roost serve [^-#]\S*", f"roost serve {write_tiny_gguf(tmp_path / 'tiny.gguf')}", command.partition("  #")[0])
    words = [*command.split()[1:], "--port=0", "--console-port=0", "--coordinator-port=0", f"--state-dir={tmp_path}"]
    with Foreground([sys.executable, "-m", "roost.cli", *words], tmp_path / "output", clean_environment()) as server:
        server.printed("Ready")
        assert server.stop() == 0


def test_every_command_on_these_pages_is_covered() -> None:
    calls = {*WITH_COORDINATOR, *CURL, *GRPCURL}
    assert set(COMMANDS) == {*calls, *SERVE, INSTALL, *COMPOSE, UP, "make run", "make test"}


@pytest.mark.xdist_group("make run")
@needs_real_model
def test_the_quickstart_program_runs(running: Running, tmp_path: Path) -> None:
    _, environment, _ = running
    [program] = re.findall(r"^```python\n(.*?)^```", PAGES, re.DOTALL | re.MULTILINE)
    script = tmp_path / "program.py"
    port = int(environment["GATEWAY"].rpartition(":")[2]) + GATEWAY_GRPC_OFFSET
    script.write_text(program.replace(":9080", f":{port}"))
    done = subprocess.run([sys.executable, script], env=environment, capture_output=True, text=True, timeout=HANG_TIMEOUT_S, check=False)
    assert done.returncode == 0, done.stderr
    assert done.stdout.strip()


def test_make_help_lists_every_target() -> None:
    makefile = (ROOT / "Makefile").read_text()
    targets = set(re.findall(r"^\.PHONY: (.+)$", makefile, re.MULTILINE))
    listing = ["make", "--no-print-directory", "help"]
    shown = subprocess.run(listing, cwd=ROOT, capture_output=True, text=True, check=True, timeout=HANG_TIMEOUT_S).stdout
    assert {line.split()[1] for line in shown.splitlines()} == targets


@pytest.mark.parametrize(
    "bench",
    [
        "scheduler/bench_decisions.py --workers 10 100",
        *(
            pytest.param(each, marks=pytest.mark.theory)
            for each in (
                "scheduler/bench_recording.py --workers 10",
                "scheduler/bench_rpc.py --rounds 2",
                "scheduler/bench_security.py --rounds 2 --concurrency 4",
            )
        ),
        pytest.param(
            "scheduler/bench_grpc_servers.py --rounds 1 --turn 0.1",
            marks=[pytest.mark.theory, pytest.mark.skipif(not shutil.which("grpc_cpp_plugin"), reason="needs gRPC for C++")],
        ),
    ],
)
@pytest.mark.sweep(1)
def test_a_benchmark_prints_its_table(bench: str) -> None:
    name, *options = bench.split()
    command = [sys.executable, f"bench/{name}", "--json", *options]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=HANG_TIMEOUT_S, check=False)
    assert done.returncode == 0, done.stderr
    assert len([json.loads(line) for line in done.stdout.splitlines()]) > 1


def test_ctrl_c_leaves_no_process(tmp_path: Path) -> None:
    coordinator = free_port()
    flags = ["--coordinator-port", str(coordinator), "--base-worker-port", str(free_ports(4)), "--base-metrics-port", str(free_ports(4))]
    flags += ["--gateway-port", "0"]
    process = subprocess.Popen(
        [sys.executable, "-m", "roost.cli", "up", "--workers", "2", "--log-dir", str(tmp_path), *flags],
        env=clean_environment(),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    )
    assert process.stdout is not None
    for line in process.stdout:
        if "Ready" in line:
            break
    members = children_of(process.pid)
    assert len(members) >= 3
    process.send_signal(signal.SIGINT)
    assert end(process) == 0
    assert [pid for pid in members if Path(f"/proc/{pid}").exists()] == []


def end(process: subprocess.Popen[str]) -> int:
    """Wait for the process, close its pipes and return its exit code."""
    with process:
        return process.wait()


def children_of(pid: int) -> list[int]:
    """List all descendants of a process from /proc."""
    found: list[int] = []
    for folder in Path("/proc").glob("[0-9]*"):
        try:
            parent = int((folder / "stat").read_text().rpartition(")")[2].split()[1])
        except OSError:
            continue  # the process has exited
        if parent == pid:
            child = int(folder.name)
            found += [child, *children_of(child)]
    return found


def roost(environment: dict[str, str], *arguments: str) -> str:
    command = [sys.executable, "-m", "roost.cli", *arguments]
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=True, timeout=HANG_TIMEOUT_S).stdout
