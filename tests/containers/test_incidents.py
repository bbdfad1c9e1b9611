"""Healthy traffic, and then one incident after another. The shipped panels must agree with the client, and the right alert must hold.

Roost's processes, Prometheus and the llama.cpp behind `agent` are real. The other servers are stand-ins or simulated, with known times.
"""

import asyncio
import itertools
import statistics
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from threading import Event
from typing import NamedTuple

import httpx
import pytest
from engine_subjects import needs_xllamacpp
from hang_timeout import HANG_TIMEOUT_S
from local_cluster import LocalCluster
from tiny_gguf import write_tiny_gguf
from unique_ports import free_port

from roost.client import RoostClient
from tests.containers import paced_server
from tests.containers.observed import prometheus_for
from tests.containers.stack import eventually

pytestmark = [pytest.mark.containers, needs_xllamacpp, pytest.mark.timeout(1500)]
SLOTS = 4  # of `chat`, on 2 workers
FLOOD = 30
SMALL = [f"small-{number}" for number in range(9)]
# These tell of the machine that runs the test. One scrape that times out makes those of the second set pending.
OF_THE_MACHINE = {"RoostEventLoopLag", "RoostDecisionsSlow", "RoostReportsStale"}
OF_A_SCRAPE = {"RoostCoordinatorDown", "RoostGatewayDown", "RoostWorkerUnreachable"}


class Answer(NamedTuple):
    code: str
    ttft_s: float
    ended_at: float


def catalogues(folder):
    def paced(name, start_s, worker):
        command = f'["{sys.executable}", "-I", "-S", "{paced_server.__file__}", "{{port}}", "{start_s}", "{folder / worker}"]'
        return f'[models.{name}]\ncommand = {command}\nsize = "50MB"\nlimits.parallel = 2\noptions.check_timeout_s = 300\n'

    broken = f'[models.broken]\ncommand = ["{sys.executable}", "-c", "raise SystemExit(1)", "{{port}}"]\nsize = "10MB"\n'
    simulated = 'engine = "simulated"\nsource = "published"\nsize = "100MB"\noptions = { tier = "nvme-pcie4", time_scale = 40 }\n'
    agent = f'[models.agent]\nsource = "path:{write_tiny_gguf(folder / "agent.gguf", trained=8192, only_words=True)}"\n'
    return {
        "worker-1": (broken + paced("chat", 0, "worker-1") + paced("large", 60, "worker-1"), "1GB"),
        "worker-2": (broken + paced("chat", 0, "worker-2") + agent, "1GB"),
        "worker-3": (broken + "".join(f"[models.{name}]\n{simulated}" for name in SMALL), "320MB"),
    }


class Stage:
    """The cluster, its Prometheus, and a client that keeps its own count."""

    def __init__(self, folder, stack):
        self.folder, self.answers = folder, []
        self.cluster = cluster = LocalCluster(folder, coordinator_args=("--database", str(folder / "roost.db")))
        stack.callback(cluster.stop)
        cluster.start_coordinator()
        for name, (text, memory) in catalogues(folder).items():
            (folder / name).mkdir()
            (folder / name / "models.toml").write_text(text)
            cluster.start_worker(
                name,
                "--models",
                str(folder / name / "models.toml"),
                "--memory",
                memory,
                "--slots",
                "8",
                "--models-dir",
                str(folder / name / "store"),
            )
        cluster.await_live(3)
        self.keys = asyncio.run(self._set_up())
        port = free_port()
        self.gateway = cluster.start_gateway(port)
        self.http = stack.enter_context(httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=HANG_TIMEOUT_S + 60, trust_env=False))
        self.pool = stack.enter_context(ThreadPoolExecutor(FLOOD + 10))
        for name in ("worker-1", "worker-2"):
            stack.callback((folder / name / "hold").unlink, missing_ok=True)  # or the pool would wait for its requests
        self.observed = stack.enter_context(prometheus_for(cluster))
        self.until(lambda: self.observed.query('roost_gateway_model_requests_total{model="broken"}'), "the models' series")
        self.until(lambda: self.observed.query('roost_gateway_tenant_wait_seconds_count{tenant="flood"}'), "the tenants' series")

    async def _set_up(self):
        async with RoostClient(self.cluster.address) as client:
            await client.load_model("chat", replicas=2)
            settings = {name: {"tenant": name, "tokens_per_day": 1_000_000} for name in ("flood", "quiet", "team")}
            return {name: (await client.admin.put("key", name, each)).secret for name, each in settings.items()}

    def ask(self, model, key="team", text="hi", *, is_stream=True, max_tokens=9):
        body = {"model": model, "messages": [{"role": "user", "content": text}], "max_tokens": max_tokens, "stream": is_stream}
        began_at, first_at = time.monotonic(), None
        with self.http.stream("POST", "/v1/chat/completions", json=body, headers={"authorization": f"Bearer {self.keys[key]}"}) as response:
            code = "ok" if response.is_success else httpx.Response(500, content=response.read()).json()["error"]["code"]
            for line in response.iter_lines() if code == "ok" else ():
                first_at = first_at or (time.monotonic() if '" a"' in line else None)
        self.answers.append(answer := Answer(code, (first_at or began_at) - began_at, time.monotonic()))
        return answer

    @contextmanager
    def traffic(self, callers, ask):
        """Have each caller send one request after another."""
        stop = Event()

        def repeat():
            while not stop.is_set():
                ask()

        running = [self.pool.submit(repeat) for _ in range(callers)]
        try:
            yield
        finally:
            stop.set()
            for each in running:
                each.result()

    def until(self, find, what):
        return eventually(lambda: find() or None, what=what)

    def alert(self, name):
        return self.until(lambda: self.observed.alerts(name), name)

    def settle(self):
        """Wait until Prometheus has counted each request so far, once. Return a function that gives the window since then."""
        self.until(lambda: self.observed.value("sum(roost_gateway_requests_total)") == len(self.answers), "the client's count")
        time.sleep(2)
        began_at = time.monotonic()
        time.sleep(3)  # so that a window which starts here has a scrape from before the next request
        return lambda: time.monotonic() - began_at


def times_agree(stage):
    """A lone user's streams, whole responses and 60 s load."""
    observed = stage.observed
    window_s = stage.settle()
    began_at = time.monotonic()
    whole = [stage.ask("chat", is_stream=False) for _ in range(2)]
    delay_s = max(0, (whole[-1].ended_at - began_at) / 2 - paced_server.PREFILL_S - 8 * paced_server.TOKEN_S)  # on a busy machine
    stage.settle()
    assert [each.code for each in whole] == ["ok", "ok"]
    assert observed.panel("overview", "Mean TTFT", window_s())["mean"] == pytest.approx(paced_server.PREFILL_S, abs=0.5 + delay_s)

    window_s = stage.settle()
    loading = stage.pool.submit(stage.ask, "large")
    stage.until(lambda: observed.panel("overview", "Models on workers").get("worker-1: large") == 2, "the load in the timeline")
    stage.until(lambda: observed.panel("overview", "Queued requests") == {"queued": 1}, "the request that waits for it")
    answers = [loading.result(), stage.ask("large"), stage.ask("large")]
    stage.settle()
    mean_s = statistics.mean(each.ttft_s for each in answers)
    phases = observed.panel("overview", "Wait by phase", window_s())
    assert observed.panel("overview", "Mean TTFT", window_s())["mean"] == pytest.approx(mean_s, rel=0.15)
    assert (phases["load"], sum(phases.values())) == pytest.approx((mean_s - paced_server.PREFILL_S, mean_s), rel=0.15)
    assert observed.panel("overview", "Model cache hit rate", window_s())["hit rate"] == pytest.approx(2 / 3, rel=0.05)


def healthy_traffic(stage):
    assert stage.ask("agent", text="be " * 1500, max_tokens=1).code == "ok"
    with (
        stage.traffic(SLOTS, lambda: stage.ask("chat")),
        stage.traffic(1, lambda: (stage.ask("agent", text="be " * 1500, max_tokens=1), time.sleep(0.5))),
    ):
        stage.until(
            lambda: stage.observed.value("count(instance_model:roost_time_per_output_token_seconds:mean{model='chat'})") == 2,
            "both workers' speeds",
        )
        stage.until(lambda: stage.observed.value("count_over_time((model:roost_prompt_reuse:ratio > 0.8)[5m:1s])") > 20, "the usual reuse")
    assert stage.observed.panel("cache", "Load time by model").keys() == {"agent", "chat", "large"}
    assert stage.ask("typo").code == "model_not_found"
    stage.settle()
    alerts = stage.observed.query("last_over_time(ALERTS[1h])")
    assert {each.labels["alertname"] for each in alerts} <= OF_THE_MACHINE | OF_A_SCRAPE
    assert stage.observed.panel("overview", "Failed requests", 600) == {"failed": 0}
    assert stage.observed.panel("queues", "Quota used by tenant")["team"] > 0


def a_system_prompt_changes(stage):
    turns = itertools.count()
    with stage.traffic(1, lambda: (stage.ask("agent", text=f"{next(turns)} " + "be " * 1500, max_tokens=1), time.sleep(0.2))):
        assert stage.alert("RoostPromptReuseCollapsed")[0]["model"] == "agent"
        assert stage.observed.panel("overview", "Prompt cache hit rate", 10)["hit rate"] < 0.1
        assert stage.observed.panel("cache", "Prompt cache misses by reason").keys() == {"agent changed"}


def a_worker_is_throttled(stage):
    (stage.folder / "worker-2/slow").write_text("1.5")
    with stage.traffic(SLOTS, lambda: stage.ask("chat")):
        assert [each["worker"] for each in stage.alert("RoostWorkerSlow")] == ["worker-2"]
        shown = stage.observed.panel("control", "Time per token by worker")
    (stage.folder / "worker-2/slow").unlink()
    assert (shown["worker-1: chat"], shown["worker-2: chat"]) == pytest.approx((paced_server.TOKEN_S, 1.5 * paced_server.TOKEN_S), rel=0.15)


def a_tenant_floods(stage):
    observed, holds = stage.observed, [stage.folder / name / "hold" for name in ("worker-1", "worker-2")]
    window_s = stage.settle()
    for hold in holds:
        hold.touch()
    flood = [stage.pool.submit(stage.ask, "chat", "flood", is_stream=False) for _ in range(FLOOD)]
    stage.until(lambda: observed.panel("overview", "Queued requests") == {"queued": FLOOD - SLOTS}, "the whole queue")
    (stage.folder / "worker-1/waiting").write_text("1")
    stage.until(lambda: observed.panel("overview", "Queued requests by place").get("engine") == 1, "the server's own queue")
    (stage.folder / "worker-1/waiting").unlink()
    quiet = stage.pool.submit(stage.ask, "chat", "quiet", is_stream=False)
    expected = {"flood": FLOOD - SLOTS, "quiet": 1}
    stage.until(lambda: observed.panel("queues", "Queued requests by tenant") == expected, "each tenant's part of the queue")
    assert stage.alert("RoostQueueGrowing")[0]["model"] == "chat"
    for hold in holds:
        hold.unlink()
    assert sum(each.result().ended_at < quiet.result().ended_at for each in flood) < FLOOD / 2
    stage.settle()
    assert [each["tenant"] for each in stage.alert("RoostClientsWaiting")] == ["flood"]
    waits = observed.panel("queues", "Wait by tenant", window_s())
    assert waits["quiet"] < waits["flood"]


def a_model_cannot_load(stage):
    observed, window_s = stage.observed, stage.settle()
    failed = [*stage.pool.map(stage.ask, ["broken"] * 10), *(stage.ask("broken") for _ in range(10))]
    served = [stage.ask("agent", max_tokens=1) for _ in range(20)]
    stage.settle()
    assert ({each.code for each in failed}, {each.code for each in served}) == ({"model_load_failed"}, {"ok"})
    assert observed.panel("overview", "Failed requests", window_s())["failed"] == pytest.approx(0.5, rel=0.05)
    assert observed.panel("queues", "Failed requests by model", window_s()).keys() == {"broken"}
    assert observed.panel("queues", "Failed requests by reason", window_s()).keys() == {"model_load_failed"}
    assert observed.value('last_over_time(roost_gateway_model_requests_total{outcome="failed"}[1m])') == len(failed)
    assert observed.query('roost_refusals_total{reason="NO_WORKERS"}') == []
    for name in ("RoostModelLoadsFailing", "RoostModelFailing"):
        assert {each["model"] for each in stage.alert(name)} == {"broken"}
    assert observed.query('last_over_time(ALERTS{alertname="RoostRequestsFailing"}[10m])')


def models_evict_each_other(stage):
    names = itertools.cycle(SMALL)
    with stage.traffic(6, lambda: stage.ask(next(names), max_tokens=1)):
        assert [each["worker"] for each in stage.alert("RoostCacheThrashing")] == ["worker-3"]
        stage.until(lambda: stage.observed.panel("overview", "Time spent loading")["worker-3"] > 0.5, "the loads in their panel")
        assert stage.observed.panel("overview", "Model cache hit rate")["hit rate"] < 0.5


def the_database_and_the_gateway_fail(stage):
    stage.settle()
    (stage.folder / "roost.db").unlink()
    stage.alert("RoostDatabaseFailing")
    stage.gateway.kill()
    stage.alert("RoostGatewayDown")


@pytest.mark.sweep(0)
def test_the_panels_agree_with_the_client_and_each_incident_has_its_alert(engine, tmp_path):
    with ExitStack() as stack:
        stage = Stage(tmp_path, stack)
        for scene in (
            times_agree,
            healthy_traffic,
            a_system_prompt_changes,
            a_worker_is_throttled,
            a_tenant_floods,
            a_model_cannot_load,
            models_evict_each_other,
            the_database_and_the_gateway_fail,
        ):
            print(time.strftime("%T"), scene.__name__)
            scene(stage)
