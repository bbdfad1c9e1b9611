"""What a person sees on the overview during one incident after another. Prometheus scrapes as often as under Compose.

Roost's processes and Prometheus are real. The model servers and the GPUs are stand-ins, and a download larger than any disk stands in
for a full one. With `-s`, each incident prints how long it took to show.
"""

import http.server
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import httpx
import pytest
from hang_timeout import HANG_TIMEOUT_S
from local_cluster import LocalCluster, live
from stand_in_gpus import StandInGpus
from unique_ports import free_port

from tests.containers import paced_server
from tests.containers.as_seen import as_seen, needs_npm
from tests.containers.observed import prometheus_for, shipped_panel
from tests.containers.stack import Sample, eventually

pytestmark = [pytest.mark.containers, needs_npm, pytest.mark.timeout(1500)]
STATS = ("Failed requests", "Mean TTFT", "Queued requests", "Requests and token speed")
PATIENCE_S = 20


class HugeFile(http.server.BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def do_GET(self):
        self.send_response(200)
        self.send_header("content-length", str(10**15))
        self.end_headers()

    do_HEAD = do_GET  # noqa: N815


def catalogue(folder, download_port):
    def paced(name):
        (folder / name).mkdir()
        command = f'["{sys.executable}", "-I", "-S", "{paced_server.__file__}", "{{port}}", "0", "{folder / name}"]'
        return f'[models.{name}]\ncommand = {command}\nsize = "50MB"\nlimits.parallel = 4\noptions.check_timeout_s = 300\n'

    killed = f'[models.killed]\ncommand = ["{sys.executable}", "-c", "import os; os.kill(os.getpid(), 9)", "{{port}}"]\nsize = "10MB"\n'
    download = f'[models.download]\nsource = "http://127.0.0.1:{download_port}/a.gguf"\nsize = "10MB"\n'
    return paced("chat") + paced("slow") + paced("hung") + killed + download


class Stage:
    def __init__(self, folder, stack):
        self.folder = folder
        files = stack.enter_context(http.server.ThreadingHTTPServer(("127.0.0.1", 0), HugeFile))
        threading.Thread(target=files.serve_forever, daemon=True).start()
        stack.callback(files.shutdown)
        (folder / "models.toml").write_text(catalogue(folder, files.server_port))
        (folder / "spare.toml").write_text('[models.spare]\nengine = "simulated"\nsource = "published"\nsize = "10MB"\n')
        self.cluster = cluster = LocalCluster(folder, worker_args=("--models-dir", str(folder / "store"), "--slots", "8"))
        stack.callback(cluster.stop)
        cluster.start_coordinator()
        cluster.start_worker("worker-1", "--models", str(folder / "models.toml"), "--memory", "1GB")
        self.gpus = StandInGpus(folder / "gpus", [10**9, 10**9], llama_cpp=False)
        with pytest.MonkeyPatch.context() as patch:
            for name, value in self.gpus.environment.items():
                patch.setenv(name, value)
            self.start_spare("worker-gpu")
        cluster.await_live(2)
        cluster.start_gateway(port := free_port())
        self.http = stack.enter_context(httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=HANG_TIMEOUT_S, trust_env=False))
        self.pool = stack.enter_context(ThreadPoolExecutor(4))
        self.observed = stack.enter_context(prometheus_for(cluster, "10s"))

    def start_spare(self, name, *flags):
        self.cluster.start_worker(name, "--models", str(self.folder / "spare.toml"), *flags)

    def ask(self, model, timeout_s=HANG_TIMEOUT_S):
        """Return the status, or None after giving up."""
        body = {"model": model, "messages": [{"role": "user", "content": "hi"}], "max_tokens": 9}
        with suppress(httpx.TimeoutException):
            return self.http.post("/v1/chat/completions", json=body, timeout=timeout_s).status_code
        return None

    def shows(self, title, holds):
        """Wait until a panel's rows or values satisfy `holds`, and return them."""
        began_at, last = time.monotonic(), [None, None]

        def look():
            time.sleep(1)
            results = self.observed.results(title)
            if results != last[0]:  # each start of Node takes a second
                last[:] = results, as_seen(shipped_panel("overview", title), results)
            return last if holds(last[1]) else None

        try:
            eventually(look, what=f"the incident in {title}")
        finally:
            print(f"  {title} after {time.monotonic() - began_at:.0f} s: {last[1]}")
        return last[1]

    def names(self, problem, **cells):
        self.shows("Problems", lambda rows: any(problem in row["problem"] and cells.items() <= row.items() for row in rows))

    def target(self, name):
        return f"127.0.0.1:{self.cluster.metrics_ports[name]}"


def a_newcomer_arrives(stage):
    assert [colour for _, colour in stage.observed.seen("Failed requests")] == ["plain"]
    assert [stage.ask("chat"), stage.ask("chatt"), stage.ask("chat")] == [200, 404, 200]
    stage.shows("Failed requests", lambda values: values == [("0.0%", "green")])
    speed = stage.shows("Requests and token speed", lambda values: len(values) == 2)
    assert [text.split()[-1] for text, _ in speed] == ["req/s", "tok/s"]
    assert stage.observed.panel("control", "Replicas by device") == {"worker-1 host: chat #1": 3}
    memory = stage.observed.panel("control", "Planned and measured memory")
    assert memory["worker-1 host"] > 0 < memory["worker-1 host planned"]
    assert {"worker-gpu gpu1", "worker-gpu gpu1 planned"} <= memory.keys()
    for title in ("Free disk", "CPU by worker"):
        assert stage.observed.panel("control", title, 60).keys() == {"worker-1", "worker-gpu"}


def callers_give_up(stage):
    (stage.folder / "slow/hold").touch()
    assert list(stage.pool.map(stage.ask, ["slow"] * 4, [PATIENCE_S] * 4)) == [None] * 4
    (stage.folder / "slow/hold").unlink()
    stage.shows("Failed requests", lambda values: values[0][1] == "red")
    stage.shows("Mean TTFT", lambda values: values[0][1] in {"orange", "red"})
    stage.names("requests fail", model="slow")


def a_server_is_killed_at_each_load(stage):
    assert stage.ask("killed") >= 500
    stage.names("load", model="killed", worker="worker-1")


def a_download_does_not_fit(stage):
    assert stage.ask("download") >= 500
    stage.names("download", model="download", worker="worker-1")


def a_start_hangs(stage):
    assert stage.ask("hung") == 200
    (stage.folder / "hung/start").write_text("1000")
    stage.cluster.kill("worker-1")
    stage.cluster.start_worker("worker-1", "--models", str(stage.folder / "models.toml"), "--memory", "1GB")
    stage.cluster.await_live(2)
    stage.pool.submit(stage.ask, "hung", 60)
    stage.names("load", model="hung", worker="worker-1")


def a_stream_hangs(stage):
    (stage.folder / "chat/hold").touch()
    body = {"model": "chat", "messages": [{"role": "user", "content": "hi"}], "stream": True}
    response = stage.pool.submit(stage.http.post, "/v1/chat/completions", json=body)
    try:
        stage.names("no token", model="chat")
    finally:
        (stage.folder / "chat/hold").unlink()
    assert response.result().is_success


def a_gpu_is_lost(stage):
    stage.gpus.lose("unknown error", cards=[1], nvml_card=15)
    stage.names("GPU", worker="worker-gpu")
    rows = stage.shows("Firing alerts", lambda rows: any(row["alertname"] == "RoostGpuLost" for row in rows))
    [row] = [row for row in rows if row["alertname"] == "RoostGpuLost"]
    assert (row["worker"], row["remedy"]) == ("worker-gpu", "A lost GPU")


def a_worker_keeps_dying(stage):
    """Prometheus does not scrape this worker or the next, like one behind NAT."""
    for _ in range(4):
        stage.start_spare("worker-2")
        stage.cluster.await_live(3)
        time.sleep(3)  # the coordinator looks once a second
        stage.cluster.kill("worker-2")
        stage.cluster.await_state(lambda state: live(state) == 2)
    stage.names("restarted", worker="worker-2")
    stage.names("dead", worker="worker-2")
    stage.shows(
        "Firing alerts", lambda rows: [row["alertname"] for row in rows if row.get("worker") == "worker-2"] == ["RoostWorkerRestarting"]
    )


def a_worker_cannot_be_called(stage):
    stage.start_spare("worker-3", "--advertise", f"127.0.0.1:{free_port()}")
    stage.names("no gateway can call", worker="worker-3")


def the_coordinator_pauses(stage):
    stage.cluster.coordinator.send_signal(signal.SIGSTOP)
    try:
        stage.names("does not respond", instance=stage.target("coordinator"))
    finally:
        stage.cluster.coordinator.send_signal(signal.SIGCONT)


def the_gateway_dies(stage):
    stage.cluster.gateway.kill()
    stage.shows("Failed requests", lambda values: [("gateway" in text, colour) for text, colour in values] == [(True, "red")])
    stage.shows("Mean TTFT", lambda values: [colour for _, colour in values] == ["plain"])
    stage.names("does not respond", instance=stage.target("gateway"))


@pytest.mark.sweep(0)
def test_the_overview_names_each_incident(engine, tmp_path):
    with ExitStack() as stack:
        stage = Stage(tmp_path, stack)
        for scene in (
            a_newcomer_arrives,
            callers_give_up,
            a_server_is_killed_at_each_load,
            a_download_does_not_fit,
            a_stream_hangs,
            a_start_hangs,
            a_gpu_is_lost,
            a_worker_keeps_dying,
            a_worker_cannot_be_called,
            the_coordinator_pauses,
            the_gateway_dies,
        ):
            print(time.strftime("%T"), scene.__name__)
            scene(stage)


@pytest.mark.parametrize("title", STATS)
@pytest.mark.sweep(0)
def test_missing_data_is_never_green(title):
    panel = shipped_panel("overview", title)
    assert as_seen(panel, [[] for _ in panel["targets"]]) == [(panel["fieldConfig"]["defaults"]["noValue"], "plain")]


@pytest.mark.sweep(0)
def test_an_empty_cell_does_not_say_that_there_are_no_alerts():
    panel = shipped_panel("overview", "Firing alerts")
    alerts = [{"alertname": "RoostGatewayDown", "instance": "gateway-1"}, {"alertname": "RoostModelFailing", "model": "m"}]
    first, _ = as_seen(panel, [[Sample(each, 1) for each in alerts]])
    assert list(first.items()) == [("alertname", "RoostGatewayDown"), ("model", "-"), ("instance", "gateway-1")]
