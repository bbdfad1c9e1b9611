"""Run a Compose stack with its own project name, ports, volumes and image tag, so that it conflicts with nothing else."""

import asyncio
import fcntl
import os
import secrets
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path

import httpx
from hang_timeout import HANG_TIMEOUT_S
from unique_ports import free_port

from roost.client import ClusterState, RoostClient

WORKSPACE = Path(__file__).parents[2]
ROOST = str(Path(sys.executable).with_name("roost"))
WORKERS = ("worker-1", "worker-2", "worker-3")
SIDECARS = ("sidecar-1", "sidecar-2", "sidecar-3")
BUILT_IMAGES = ("roost-coordinator", "roost-worker", "roost-client", "roost-gossip", "roost-gateway", "roost-join")
# These deadlines only end hangs. A busy machine needs minutes per image.
BUILD_DEADLINE_S = 3000.0
START_DEADLINE_S = 600.0  # the model is fetched and made into a GGUF file
STACK_DEADLINE_S = 4000.0  # of a test that may be the first of its stack
STARTS = 3
COMMAND_DEADLINE_S = HANG_TIMEOUT_S
POLL_S = 0.5


def run(
    *command: str, deadline_s: float = COMMAND_DEADLINE_S, environment: Mapping[str, str] | None = None
) -> subprocess.CompletedProcess[str]:
    """Run a command in the workspace with text output, without checking its exit code."""
    return subprocess.run(
        command, cwd=WORKSPACE, env=environment, capture_output=True, text=True, timeout=deadline_s, check=False, stdin=subprocess.DEVNULL
    )


def succeed(*command: str, deadline_s: float = COMMAND_DEADLINE_S, environment: Mapping[str, str] | None = None) -> str:
    """Stdout of a command that must exit 0."""
    done = run(*command, deadline_s=deadline_s, environment=environment)
    assert done.returncode == 0, f"{' '.join(command)} exited {done.returncode}\n{done.stdout}\n{done.stderr}"
    return done.stdout


def eventually[T](check: Callable[[], T | None], *, what: str, deadline_s: float = HANG_TIMEOUT_S) -> T:
    """Poll `check` until it returns something other than None. The observed state is external and sends no notifications."""
    ends = time.monotonic() + deadline_s
    while time.monotonic() < ends:
        found = check()
        if found is not None:
            return found
        time.sleep(POLL_S)
    raise AssertionError(f"not within {deadline_s:.0f} s: {what}")


@dataclass(frozen=True, slots=True)
class Sample:
    """One element of an instant vector."""

    labels: Mapping[str, str]
    value: float


@dataclass(frozen=True)
class StackSpec:
    """A Compose file, with its port variables and those at which clients call it."""

    file: str
    ports: tuple[str, ...]
    called: tuple[str, ...]


_COMMON_PORTS = ("ROOST_WORKER_1_PORT", "ROOST_WORKER_2_PORT", "ROOST_WORKER_3_PORT", "ROOST_PROMETHEUS_PORT")
_SIDECAR_PORTS = ("ROOST_SIDECAR_1_PORT", "ROOST_SIDECAR_2_PORT", "ROOST_SIDECAR_3_PORT")
_GATEWAY_PORTS = ("ROOST_HTTP_PORT", "ROOST_GRPC_PORT", "ROOST_GATEWAY_CONSOLE_PORT")
_COORDINATOR_PORTS = ("ROOST_PORT", "ROOST_COORDINATOR_2_PORT", "ROOST_COORDINATOR_3_PORT")
COORDINATORS = ("coordinator", "coordinator-2", "coordinator-3")
HYBRID = StackSpec(
    "docker-compose.yml", ("ROOST_PORT", *_COMMON_PORTS, *_SIDECAR_PORTS, *_GATEWAY_PORTS, "ROOST_CONSOLE_PORT"), ("ROOST_PORT",)
)
GOSSIP = StackSpec("docker-compose.gossip.yml", (*_SIDECAR_PORTS, *_COMMON_PORTS, *_GATEWAY_PORTS), _SIDECAR_PORTS)
REPLICATED = StackSpec(
    "docker-compose.replicated.yml", (*HYBRID.ports, *_COORDINATOR_PORTS[1:], "ROOST_GATEWAY_2_CONSOLE_PORT"), _COORDINATOR_PORTS
)
SECURE = StackSpec("docker-compose.secure.yml", HYBRID.ports, HYBRID.called)
INIT = StackSpec("docker-compose.init.yml", (*HYBRID.ports, "ROOST_JOIN_PORT", "ROOST_JOIN_METRICS_PORT"), HYBRID.called)
JOIN = StackSpec("docker-compose.join.yml", ("ROOST_WORKER_1_PORT",), ())
NVIDIA = StackSpec("docker-compose.nvidia.yml", HYBRID.ports, HYBRID.called)
OVERRIDES = ("tests/containers/busy_machine.yml", "tests/containers/without_grafana.yml")


@dataclass(frozen=True)
class Stack:
    """A compose project. `up` builds and starts it, `remove` leaves nothing behind but the engine's build cache."""

    spec: StackSpec = HYBRID
    project: str = field(default_factory=lambda: f"roost-test-{secrets.token_hex(3)}")
    ports: list[int] = field(default_factory=lambda: [free_port() for _ in range(15)])  # enough for any StackSpec
    overrides: tuple[str, ...] = ()  # further Compose files
    settings: Mapping[str, str] = field(default_factory=dict)  # further variables

    @property
    def targets(self) -> list[str]:
        """The addresses at which clients call the cluster."""
        return [f"127.0.0.1:{self.port(name)}" for name in self.spec.called]

    def port(self, name: str) -> int:
        """The published port that the variable `name` moves."""
        return self.ports[self.spec.ports.index(name)]

    @property
    def environment(self) -> dict[str, str]:
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(("ROOST_", "COMPOSE_"))}
        ports = {name: str(self.port(name)) for name in self.spec.ports}
        files = os.pathsep.join((self.spec.file, *self.overrides))
        compose = {"COMPOSE_FILE": files, "COMPOSE_PROJECT_NAME": self.project, "COMPOSE_ANSI": "never"}
        sizing = {"ROOST_WORKER_MEMORY": "250MB"}  # small workers evict models
        return {**inherited, **ports, **compose, **sizing, "ROOST_TAG": self.project, "COMPOSE_ENV_FILES": ".env.example", **self.settings}

    def compose(self, *arguments: str, deadline_s: float = COMMAND_DEADLINE_S, settings: Mapping[str, str] | None = None) -> str:
        """Stdout of `docker compose ...`, which must succeed; `settings` are further variables of the compose file."""
        return succeed("docker", "compose", *arguments, deadline_s=deadline_s, environment={**self.environment, **(settings or {})})

    def up(self, models: Path) -> None:
        """Build and start the stack. Stacks that name the same archive in `models` prepare their models only once."""
        self.build()
        self.share_models(models)
        self.start()

    def start(self) -> None:
        """Start the stack, or bring it in line with its settings."""
        start = ("docker", "compose", "up", "--detach", "--wait", "--no-build")
        for _ in range(STARTS - 1):  # on a busy machine a service answers later than its health check waits, and Compose gives up
            if run(*start, deadline_s=START_DEADLINE_S, environment=self.environment).returncode == 0:
                return
        succeed(*start, deadline_s=START_DEADLINE_S, environment=self.environment)

    def share_models(self, archive: Path) -> None:
        """Fill the models volume from the archive, or prepare the models and write the archive."""
        folder = f"{self.container('prepare-models')}:/var/lib/roost/models"
        if archive.exists():
            self.compose("create", "--no-build", "prepare-models")
            with archive.open("rb") as content:
                subprocess.run(["docker", "cp", "-", folder], stdin=content, timeout=COMMAND_DEADLINE_S, check=True)
            return
        self.compose("up", "--no-build", "--exit-code-from", "prepare-models", "prepare-models", deadline_s=START_DEADLINE_S)
        with archive.open("wb") as content:
            subprocess.run(["docker", "cp", f"{folder}/.", "-"], stdout=content, timeout=COMMAND_DEADLINE_S, check=True)

    def build(self) -> None:
        """Build the images after any concurrent build has finished, so that its layers are reused instead of built twice."""
        with (Path(tempfile.gettempdir()) / "roost-test-images.lock").open("ab") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            self.compose("--profile", "load", "build", "--quiet", deadline_s=BUILD_DEADLINE_S)

    def remove(self) -> None:
        self.compose("--profile", "*", "down", "--volumes", "--remove-orphans", "--timeout", "5")
        left = succeed("docker", "ps", "--all", "--filter", f"label=com.docker.compose.project={self.project}", "--format", "{{.Names}}")
        assert not left, f"still there: {left}"
        run("docker", "image", "rm", *(self.image(name) for name in BUILT_IMAGES))

    def logs(self) -> str:
        """Return the tail of every log and the health check output."""
        logs = run("docker", "compose", "logs", "--no-color", "--tail", "60", environment=self.environment).stdout
        containers = run("docker", "ps", "--all", "--quiet", "--filter", f"label=com.docker.compose.project={self.project}").stdout.split()
        healths = "{{.Name}} {{if .State.Health}}{{json .State.Health}}{{end}}"
        return logs + run("docker", "inspect", "--format", healths, *containers).stdout

    def image(self, name: str) -> str:
        return f"{name}:{self.project}"

    def container(self, service: str) -> str:
        return f"{self.project}-{service}-1"

    def inspect(self, service: str, template: str) -> str:
        return succeed("docker", "inspect", "--format", template, self.container(service)).strip()

    @property
    def client_environment(self) -> dict[str, str]:
        return {**self.environment, "ROOST_COORDINATOR": " ".join(self.targets)}

    def roost(self, *arguments: str, deadline_s: float = COMMAND_DEADLINE_S) -> subprocess.CompletedProcess[str]:
        """The `roost` command on the host, against the published ports."""
        return run(ROOST, *arguments, deadline_s=deadline_s, environment=self.client_environment)

    def manage(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """The `roost` command in the gateway's container, where it is an operator."""
        return run("docker", "compose", "exec", "-T", "gateway", "roost", *arguments, environment=self.environment)

    def execute(self, *arguments: str, service: str = "gateway") -> str:
        """Stdout of the `roost` command in a container, which must succeed."""
        return self.compose("exec", "-T", service, "roost", *arguments)

    def streaming(self, *arguments: str) -> subprocess.Popen[str]:
        """Start the `roost` command on the host, with its output readable as it streams."""
        return subprocess.Popen(
            [ROOST, *arguments], cwd=WORKSPACE, env=self.client_environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
        )

    def state(self, through: str = "") -> ClusterState:
        """Return the cluster state from the target `through`, or from the first target to respond.

        Runs in process instead of through the CLI, because some tests poll twice a second. Raises ClusterUnreachable, CallTimedOut.
        """

        async def call() -> ClusterState:
            async with RoostClient(through or self.targets) as client:
                return await client.state()

        return asyncio.run(call())

    def query(self, expression: str) -> list[Sample]:
        """Return the instant vector or scalar of a Prometheus query."""
        result = self.prometheus("query", query=expression)
        assert isinstance(result, dict)
        if result["resultType"] == "scalar":
            return [Sample({}, float(result["result"][1]))]
        return [Sample(element["metric"], float(element["value"][1])) for element in result["result"]]

    def value(self, expression: str) -> float | None:
        """The one number an expression gives, None where it gives none."""
        samples = self.query(expression)
        assert len(samples) <= 1, f"{expression} gives {len(samples)} series"
        return samples[0].value if samples else None

    @cached_property
    def metrics_token(self) -> str:
        """The monitors' password, which they ask for if keys are required."""
        return self.compose("exec", "-T", "prometheus-proxy", "cat", "/scraping/metrics.token").strip()

    def prometheus(self, endpoint: str, **parameters: str) -> object:
        """Return the `data` of a Prometheus API response."""
        url = f"http://127.0.0.1:{self.port('ROOST_PROMETHEUS_PORT')}/api/v1/{endpoint}"
        response = httpx.get(url, params=parameters, auth=("", self.metrics_token), timeout=HANG_TIMEOUT_S, trust_env=False)
        return response.raise_for_status().json()["data"]
