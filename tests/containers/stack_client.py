"""Helpers that call a running stack as a user on the host would."""

import asyncio
import json
import math
import re
import subprocess
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass

import httpx
from hang_timeout import HANG_TIMEOUT_S

from roost.client import CallTimedOut, ClusterUnreachable, RoostClient
from roost.cluster.errors import UnknownModel
from roost.infra.tls import TlsFiles
from tests.containers.stack import BUILD_DEADLINE_S, WORKERS, WORKSPACE, Sample, Stack, eventually

FIRST_MODEL = "smollm2-135m-instruct"  # the manual's; it shares its file with MODEL
MODEL = "smollm2-135m"  # on the deterministic engine
MODELS = (MODEL, f"{MODEL}-q4_k_m", f"{MODEL}-q4_0", f"{MODEL}-q6_k")
OWN_MODEL = "own"  # in the stack's folder of models
DASHBOARDS = ("overview", "cache", "queues", "control")
# Panels for events that the tests in Compose do not cause. test_incidents.py causes most.
MAY_BE_EMPTY = {
    *("Firing alerts", "Gossip drops by reason", "Downloads", "Model memory by GPU", "Utilisation by GPU", "Agents' holds"),
    *("Failed requests by model", "Failed requests by reason", "Quota used by tenant", "Prompt cache misses by reason"),
    *("Problems", "Problems by worker", "Restarts", "Wake time", "Failed sleep steps"),
    *("Queued requests by place", "Queued requests by model", "Queued requests by tenant", "Interrupted responses"),
}
_DRAIN_EACH_LINE = """
import asyncio, json, sys
from roost.client import RoostClient
async def drain(worker, resume):
    async with RoostClient("coordinator:9000") as client:
        await client.drain_worker(worker, grace_s=0.0, resume=resume)
print("ready")
for line in sys.stdin:
    asyncio.run(drain(*json.loads(line)))
    print("done")
"""


@dataclass(frozen=True)
class Completion:
    """The output of `roost generate --json`."""

    text: str
    worker_id: str
    cache: str
    completion_tokens: int


def generate(stack: Stack, model: str, prompt: str = "The capital of France is", max_tokens: int = 16, *, through: str = "") -> Completion:
    """`through` is the address to call instead of all the stack's targets."""
    target = ("--coordinator", through) if through else ()
    done = stack.roost("generate", model, prompt, "--max-tokens", str(max_tokens), "--json", *target)
    assert done.returncode == 0, done.stderr
    output = json.loads(done.stdout)
    return Completion(output["text"], output["worker_id"], output["cache"], output["usage"]["completion_tokens"])


def generate_through_gateway(stack: Stack, model: str) -> str:
    """Return the text generated through the OpenAI API."""
    body = json.dumps({"model": model, "prompt": "The capital of France is", "max_tokens": 4}).encode()
    url = f"http://127.0.0.1:{stack.port('ROOST_HTTP_PORT')}/v1/completions"
    with urllib.request.urlopen(urllib.request.Request(url, body), timeout=HANG_TIMEOUT_S) as response:
        text = json.loads(response.read())["choices"][0]["text"]
    assert isinstance(text, str)
    return text


def status_inside(stack: Stack, service: str, port: int, path: str) -> int:
    """Return the HTTP status that another container of the stack gets from the gateway, while it claims to call 127.0.0.1."""
    connect = f"import http.client; connection = http.client.HTTPConnection('gateway:{port}')"
    program = f"{connect}; connection.request('GET', '{path}', headers={{'host': '127.0.0.1'}}); print(connection.getresponse().status)"
    return int(stack.compose("exec", "-T", service, "python", "-c", program))


def status_outside(stack: Stack, port: str, path: str, **headers: str) -> int:
    """Return the HTTP status that the host gets at the published port which the variable `port` moves."""
    return httpx.get(f"http://127.0.0.1:{stack.port(port)}{path}", headers=headers, timeout=HANG_TIMEOUT_S, trust_env=False).status_code


def drain(worker: str, target: str, *, resume: bool = False, tls: TlsFiles | None = None) -> None:
    """Drain a worker and migrate its streams immediately. Runs in process, because on a busy machine the CLI would start too late."""

    async def call() -> None:
        async with RoostClient(target, tls=tls) as client:
            await client.drain_worker(worker, grace_s=0.0, resume=resume)

    asyncio.run(call())


@contextmanager
def drainer(stack: Stack) -> Iterator[Callable[[str, bool], None]]:
    """Yield a function that does the same from the gateway's container. Its arguments are the worker, and whether to resume it."""
    command = ["docker", "exec", "-i", stack.container("gateway"), "python", "-u", "-c", _DRAIN_EACH_LINE]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1) as process:
        assert process.stdout.readline()

        def call(worker: str, resume: bool) -> None:  # noqa: FBT001
            print(json.dumps([worker, resume]), file=process.stdin)
            assert process.stdout.readline()

        yield call


def request_unknown_model(stack: Stack) -> None:
    """Send one request for an unknown model."""

    async def call() -> None:
        async with RoostClient(stack.targets) as client:
            await client.schedule("smollm2-136m")

    with suppress(UnknownModel):
        asyncio.run(call())


def liveness(stack: Stack, *, through: str = "") -> dict[str, str]:
    return {worker.state.node_id: worker.liveness.value for worker in stack.state(through).workers}


def all_live(stack: Stack, *, through: str = "") -> bool | None:
    """Return True if the target responds and sees all workers. A newly started target may not respond yet."""
    try:
        return stack.state(through).active_workers == len(WORKERS) or None
    except ClusterUnreachable, CallTimedOut:
        return None


def stops_cleanly(stack: Stack, *services: str) -> None:
    """Assert that the containers exit by themselves on `docker compose stop`. One killed after the grace period has another exit code."""
    stack.compose("stop", *services)
    for service in services:
        assert stack.inspect(service, "{{.State.ExitCode}} {{.State.OOMKilled}}") == "0 false", service


@contextmanager
def load_on(stack: Stack, rate: float = 0.3, models: Sequence[str] = ()) -> Iterator[None]:
    """Run the `load` profile, by default with its own models, for the duration of the block. Assert that no request fails."""
    stack.compose("--profile", "load", "build", "--quiet", "load", deadline_s=BUILD_DEADLINE_S)
    # Long timeouts keep slow requests from failing. 2 concurrent requests to real models saturate a small machine.
    limits = {"ROOST_LOAD_DURATION": "3600", "ROOST_LOAD_RATE": str(rate), "ROOST_LOAD_CONCURRENCY": "2", "ROOST_LOAD_TIMEOUT": "3600"}
    settings = {"ROOST_LOAD_MODELS": ",".join(models), **limits}
    stack.compose("--profile", "load", "up", "--detach", "--no-deps", "--no-build", "--force-recreate", "load", settings=settings)

    def output() -> str:
        return stack.compose("--profile", "load", "logs", "--no-log-prefix", "load")

    try:
        eventually(lambda: re.search(r"ok [1-9]", output()), what="the first requests")
        yield
        assert stack.inspect("load", "{{.State.Status}}") == "running", "the load ended before the rest did"
    finally:  # or the load would continue during later tests
        stack.compose("--profile", "load", "stop", "load")
    *_, last = re.findall(r"failed \d+.*", output())
    assert stack.inspect("load", "{{.State.ExitCode}}") == "0", output()
    assert re.match(r"failed 0\b", last), output()


def queries_of(*dashboards: str) -> dict[str, str]:
    """Each query of these dashboards, with Grafana's variables as Grafana would fill them, and its panel's title."""
    queries: dict[str, str] = {}
    for dashboard in dashboards:
        document = json.loads((WORKSPACE / f"deploy/grafana/dashboards/{dashboard}.json").read_text())
        chosen = {f"${variable['name']}": ".*" for variable in document["templating"]["list"]}
        for panel in document["panels"]:
            for target in panel.get("targets", ()):
                expression = target["expr"]
                for variable, value in {"$__rate_interval": "40s", **chosen}.items():
                    expression = expression.replace(variable, value)
                queries[expression] = panel["title"]
    return queries


def has_numbers(samples: list[Sample]) -> bool:
    """Check that some series is not NaN. A series for a method or model that was unused in the window may be NaN."""
    return any(math.isfinite(sample.value) for sample in samples)
