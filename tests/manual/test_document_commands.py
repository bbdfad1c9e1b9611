"""Run the manual's commands and Python examples against one cluster, filling in addresses, IDs and files.

Commands that cannot run here are listed in `SKIPPED` with the reason.
"""

import re
import signal
import subprocess
import sys
import threading
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from _pytest.mark import ParameterSet
from hang_timeout import HANG_TIMEOUT_S
from local_cluster import LocalCluster, clean_environment
from manual_pages import OTHERS
from unique_ports import free_port, free_ports

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("document commands")]
SHELL_LANGUAGES = ("", "sh", "bash", "console")
FIRST_WORDS = ("roost", ".venv/bin/roost", "grpcurl", "docker", "make", "export", "curl", "helm", "kubectl")
CATALOGUE = "".join(
    f"""
[models.{name}]
engine = "simulated"
source = "published"
size = "10MB"
options = {{ tier = "nvme-pcie4", profile = "small-l40s", time_scale = 0.01 }}
"""
    for name in ("smollm2-135m-instruct", "smollm2-135m", "gemma-3-270m", "gemma-3-270m-q4_0", "llama-7b", "my-model", "mine")
)
TRACE = "req_id,arrival_s,model,prompt_tokens,output_tokens\n" + "".join(
    f"{number},{number / 4:.3f},model-{number % 7:02},{20 + number % 30},{10 + number % 90}\n" for number in range(800)
)
DOCKER = "needs Docker: tests/containers run the stack, its images and its rules"
GPU = "needs a GPU: cli/tests/test_gpus.py runs it on stand-in GPUs"
SECURED = "needs a cluster that requires certificates: test_security"
RECORDED = "needs a gateway's records: tests/managing/test_usage.py"
POSTGRESQL = "needs PostgreSQL and a stopped coordinator: tests/managing/test_database.py makes this move"
POD = "needs a pod of the chart"
SKIPPED = {
    "kubectl --namespace roost exec roost-coordinator-0 -- /operator/roost database backup /var/lib/roost/state/roost.backup": POD,
    "kubectl --namespace roost exec roost-coordinator-0 -- sh -c 'cd /var/lib/roost/state && tar -cf - roost.backup*' "
    "> roost-backup.tar": POD,
    "roost database backup move.backup --offline": POSTGRESQL,
    "roost database restore move.backup --database postgresql://roost:PASSWORD@HOST/roost --yes": POSTGRESQL,
    "roost init --database postgresql://roost:PASSWORD@HOST/roost": POSTGRESQL,
    "roost pull hf:acme/chat-GGUF:Q4_K_M": "needs a hub with two revisions: the tests of `roost pull` have a stand-in",
    "roost doctor --gpu": GPU,
    "roost doctor --gpu --models models.toml --model chat": GPU,
    "docker compose -f docker-compose.secure.yml up --build --detach --wait": DOCKER,
    "docker compose -f docker-compose.secure.yml cp certificates:/issued/user/. certs": DOCKER,
    "roost load smollm2-135m-instruct --tls-certificate certs/operator.pem --tls-key certs/operator.key "
    "--tls-authority certs/authority.pem": SECURED,
    "roost load smollm2-135m-instruct --tls-authority certs/authority.pem --token-file ada.token": SECURED,
    "roost capacity --since 7d --try workers=+1 --try memory=2x,traffic=2x --plot capacity.png": RECORDED,
    "roost capacity --export trace.csv": RECORDED,
    "roost experiment all": "takes minutes",
    "roost experiment all --live": "takes an hour",
    "roost experiment 1 --trace claude_code_sessions.jsonl.gz": "takes minutes: sim/tests/experiments runs part of it",
    "roost experiment 5 --seeds 3": "takes minutes: sim/tests/experiments runs part of it",
    "roost experiment 6 --trace arena27_trace.csv": "takes minutes: sim/tests/experiments runs part of it",
}


def commands_of(text: str) -> list[str]:
    """Extract the commands of a page's shell blocks, dropping comments and joining continued lines."""
    text = re.sub(r"<!-- on: .*?^```$", "", text, flags=re.DOTALL | re.MULTILINE)  # see test_several_hosts.py
    blocks = [block for kind, block in re.findall(r"^```(\S*)\n(.*?)^```$", text, re.DOTALL | re.MULTILINE) if kind in SHELL_LANGUAGES]
    lines = [line.split("  #")[0].strip() for block in blocks for line in re.sub(r"\\\n\s*", "", block).splitlines()]
    return [line.removeprefix("$ ") for line in lines if line.removeprefix("$ ").split(" ")[0] in FIRST_WORDS]


COMMANDS = [(path.name, command) for path in OTHERS for command in commands_of(path.read_text("utf-8"))]
RUNNABLE = [(name, command) for name, command in COMMANDS if command not in SKIPPED]
LONG = "simulator.md"  # its simulations are slow
SERVERS = [command for _, command in RUNNABLE if re.match(r"(\.venv/bin/)?roost (serve|up|gossip|worker|coordinator)\b", command)]
ONCE = [(name, command) for name, command in RUNNABLE if command not in SERVERS]


def cases(texts: Iterable[tuple[str, str]]) -> list[ParameterSet]:
    """Build test parameters from (page, command or program) pairs."""
    return [
        pytest.param(
            name, text, id=f"{name}-{text.splitlines()[0][:60]}", marks=[pytest.mark.theory, pytest.mark.sweep(0)] if name == LONG else []
        )
        for name, text in texts
    ]


@dataclass(frozen=True)
class Workspace:
    """A hybrid cluster, and a folder with the files that the documented commands expect."""

    cluster: LocalCluster
    sidecar: str
    folder: Path

    def fill_in(self, command: str) -> str:
        """Replace the command's example addresses and IDs with those of this cluster."""
        command = re.sub(r"^(\.venv/bin/)?roost ", f"{sys.executable} -m roost.cli ", command)
        command = command.replace("127.0.0.1:9000", self.cluster.address)
        command = command.replace("OLD_KEY_ID", "$(tail -1 ids)").replace("KEY_ID", "$(head -1 ids)").replace("REQUEST_ID", "mine")
        if "simulate" in command:  # a shorter run shows as well that the command works
            command = re.sub(r" --duration \d+", "", command) + (" --duration 45" if "--restart" in command else " --duration 10")
        assert "10.0.0." not in command, "distinct hosts must stay distinct; mark the block with `<!-- on: ADDRESS -->`"
        return command

    def environment(self, command: str) -> dict[str, str]:
        needs_sidecar = re.search(r"roost (keys|members)", command)
        return {**clean_environment(), "ROOST_COORDINATOR": self.sidecar if needs_sidecar else self.cluster.address}

    def run(self, command: str) -> str:
        """Run a command, assert that it succeeds and return its output."""
        done = subprocess.run(
            ["bash", "-c", self.fill_in(command)],
            cwd=self.folder,
            env=self.environment(command),
            capture_output=True,
            text=True,
            timeout=HANG_TIMEOUT_S,
            check=False,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        assert "Traceback" not in done.stderr
        return done.stdout


@pytest.fixture(scope="module")
def workspace(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Workspace]:
    folder = tmp_path_factory.mktemp("documents")
    models = folder / "models.toml"
    models.write_text(CATALOGUE)
    (folder / "arena27_trace.csv").write_text(TRACE)
    cluster = LocalCluster(folder, models, coordinator_args=("--database", str(folder / "roost.db")))
    addresses: list[str] = []
    try:
        cluster.start_coordinator()
        for number in (1, 2):
            key = folder / f"sidecar-{number}.key"
            key.write_text("MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=\n")
            key.chmod(0o600)
            addresses.append(cluster.start_sidecar(f"worker-{number}", "--key-file", str(key)))
            cluster.start_worker(f"worker-{number}", "--sidecar", addresses[-1])
        cluster.await_live(2)
        yield Workspace(cluster, addresses[0], folder)
    finally:
        cluster.stop()


@pytest.mark.parametrize(("document", "command"), cases(ONCE))
def test_a_documented_command_succeeds(document: str, command: str, workspace: Workspace) -> None:
    del document
    if "decisions/" in command and not (workspace.folder / "decisions/coordinator.jsonl").exists():
        record(workspace)
    output = workspace.run(command)
    if "keys list" in command or "keys install" in command:
        found = re.findall(r"\b[0-9a-f]{16}\b|\b[0-9a-f]{8}\b", workspace.run("roost keys list"))
        (workspace.folder / "ids").write_text("\n".join(dict.fromkeys(reversed(found))) + "\n")
    assert output or ">" in command
    if "drain" in command and "--resume" not in command:
        workspace.run(f"{command} --resume")


def record(workspace: Workspace) -> None:
    """Create a recording by serving one request with the documented `roost up --record` command."""
    [command] = [each for each in SERVERS if "--record" in each]
    with serving(workspace, command) as port:
        workspace.run(f'roost generate llama-7b "Once" --max-tokens 2 --request-id mine --coordinator 127.0.0.1:{port}')


class serving:  # noqa: N801  # used as a context manager
    """Run a server command on free ports for the duration of the block, and assert a clean exit."""

    def __init__(self, workspace: Workspace, command: str) -> None:
        self._port = free_port()
        subcommand = next(word for word in command.split() if word in ("serve", "up", "gossip", "worker", "coordinator"))
        flags = {
            "serve": f"--coordinator-port {self._port} --port 0 --console-port 0 --state-dir state-{self._port}",
            "up": f"--coordinator-port {self._port} --base-worker-port {free_ports(4)} --base-metrics-port {free_ports(4)} "
            f"--gateway-port 0 --log-dir logs --models models.toml",
            "gossip": f"--port {free_port()} --grpc-port {self._port} --metrics-port 0",
            "worker": f"--port {self._port} --metrics-port 0 --coordinator-host '' --models models.toml",
            "coordinator": f"--port {self._port} --metrics-port 0",
        }[subcommand]
        self._process = subprocess.Popen(
            ["bash", "-c", f"exec {workspace.fill_in(command)} {flags}"],
            cwd=workspace.folder,
            env=clean_environment(),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )

    def __enter__(self) -> int:
        assert self._process.stdout is not None
        watchdog = threading.Timer(HANG_TIMEOUT_S, self._process.kill)
        watchdog.start()
        printed = []
        for line in self._process.stdout:
            printed.append(line)
            if "Ready" in line or "_started" in line:
                break
        watchdog.cancel()
        assert re.search("Ready|_started", printed[-1]), "".join(printed)
        threading.Thread(target=self._process.stdout.read, daemon=True).start()
        return self._port

    def __exit__(self, *_: object) -> None:
        self._process.send_signal(signal.SIGINT)
        with self._process:
            assert self._process.wait() == 0


@pytest.mark.parametrize("command", SERVERS, ids=lambda command: command[:70])
def test_a_documented_server_starts_and_stops(command: str, workspace: Workspace) -> None:
    with serving(workspace, command) as port:
        assert port


def test_the_skip_list_names_only_documented_commands() -> None:
    assert len(ONCE) >= 12
    assert set(SKIPPED) <= {command for _, command in COMMANDS}


PROGRAMS = [
    (path.name, program)
    for path in OTHERS
    for program in re.findall(r"^```python\n(.*?)^```", path.read_text("utf-8"), re.DOTALL | re.MULTILINE)
]


@pytest.mark.parametrize(("document", "program"), cases(PROGRAMS))
def test_a_documented_program_runs(document: str, program: str, workspace: Workspace) -> None:
    script = workspace.folder / f"{document}.py"
    script.write_text(program.replace("9000", str(workspace.cluster.port)).replace("8009", str(free_port())))
    environment = {**clean_environment(), "ROOST_WORKER_MODELS": str(workspace.folder / "models.toml")}
    done = subprocess.run(
        [sys.executable, script], cwd=workspace.folder, env=environment, capture_output=True, text=True, timeout=HANG_TIMEOUT_S, check=False
    )
    assert done.returncode == 0, done.stderr
