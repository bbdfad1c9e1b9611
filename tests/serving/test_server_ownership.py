"""Real workers that share a stand-in for Ollama. Each has its own TMPDIR, so the file lock does not apply, as on separate machines."""

import asyncio
import fcntl
import json
import socket
import threading
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from hang_timeout import HANG_TIMEOUT_S
from local_cluster import LocalCluster

from roost.client import RoostClient
from roost.cluster.config_entries import MODEL
from roost.cluster.errors import ChangeRefused
from roost.v1 import worker_pb2

pytestmark = pytest.mark.slow
SIOCGIFADDR = 0x8915
SIZES = {"small:latest": 100 << 20, "large:latest": 900 << 20}


class OllamaStandIn(BaseHTTPRequestHandler):
    def do_GET(self):
        names = list(self.server.loaded) if self.path == "/api/ps" else SIZES
        self.reply({"models": [{"name": name, "size": SIZES[name]} for name in names], "data": [{"id": name} for name in names]})

    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if body.get("keep_alive") == 0:
            self.server.unloads.append(body["model"])
            self.server.loaded.discard(body["model"])
        elif "keep_alive" in body:
            self.server.loaded.add(body["model"])
        self.reply({})

    def reply(self, body):
        data = json.dumps(body).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    def log_message(self, *_):
        pass


def own_ip():
    for _, name in socket.if_nameindex():
        with socket.socket() as probe, suppress(OSError):
            ip = socket.inet_ntoa(fcntl.ioctl(probe, SIOCGIFADDR, name.encode().ljust(40, b"\0"))[20:24])
            if not ip.startswith("127."):
                return ip
    return pytest.skip("this machine has only loopback addresses")


@pytest.fixture
def ollama(request):
    host = own_ip() if request.param == "remote" else "127.0.0.1"
    with ThreadingHTTPServer((host, 0), OllamaStandIn) as server:
        server.loaded, server.unloads = set(), []
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture
def cluster(ollama, tmp_path, monkeypatch):
    host, port = ollama.server_address
    monkeypatch.setenv("no_proxy", host)
    entry = '[models.{0}]\nsource = "http://{1}:{2}/v1#{0}:latest"\nengine = "openai"\nsize = {3}\noptions = {{ residency = "ollama" }}\n'
    models = tmp_path / "models.toml"
    models.write_text("".join(entry.format(name, host, port, SIZES[f"{name}:latest"]) for name in ("small", "large")))
    made = LocalCluster(tmp_path, models, coordinator_args=("--database", str(tmp_path / "roost.db")))
    try:
        made.start_coordinator()
        yield made
    finally:
        made.stop()


@pytest.fixture
def start(cluster, monkeypatch):
    def start_worker(name, memory):
        (cluster.folder / name).mkdir(exist_ok=True)
        with monkeypatch.context() as patch:
            patch.setenv("TMPDIR", str(cluster.folder / name))
            cluster.start_worker(name, "--memory", memory, "--cluster-models", "trusted")

    return start_worker


def wait_until(holds):
    deadline = time.monotonic() + HANG_TIMEOUT_S
    while not holds():
        assert time.monotonic() < deadline
        time.sleep(0.1)


def state_of(cluster, name):
    with cluster.worker(name) as worker:
        return worker.GetState(worker_pb2.GetStateRequest(), timeout=HANG_TIMEOUT_S)


def offered_by(cluster, name):
    with cluster.worker(name) as worker:
        return [model.name for model in worker.ListModels(worker_pb2.ListModelsRequest(), timeout=HANG_TIMEOUT_S).catalogue]


@pytest.mark.parametrize("ollama", ["loopback", "remote"], indirect=True)
@pytest.mark.sweep(1)
def test_a_second_worker_leaves_the_server_alone_until_the_first_is_killed(cluster, ollama, start):
    ollama.loaded.add("large:latest")
    start("owner", "2GB")
    state = cluster.await_live(1)
    assert list(state.workers[0].report.loaded_models) == ["large"]

    start("newcomer", "500MB")  # too small for the loaded model, which it would purge
    cluster.await_live(2)
    wait_until(lambda: "server_claimed" in cluster.log("newcomer"))
    wait_until(lambda: state_of(cluster, "owner").server_claims[0].confirmed)
    assert not offered_by(cluster, "newcomer")
    assert not state_of(cluster, "newcomer").server_claims
    assert not ollama.unloads

    cluster.kill("owner")
    wait_until(lambda: "small" in offered_by(cluster, "newcomer"))
    wait_until(lambda: ollama.unloads == ["large:latest"])


@pytest.mark.parametrize("ollama", ["loopback"], indirect=True)
def test_a_worker_that_started_without_a_scheduler_yields_without_unloading(cluster, ollama, start):
    ollama.loaded.add("small:latest")
    start("owner", "2GB")
    wait_until(lambda: any(claim.confirmed for claim in state_of(cluster, "owner").server_claims))
    cluster.kill("coordinator")
    start("newcomer", "2GB")
    wait_until(lambda: state_of(cluster, "newcomer").report.loaded_models)

    cluster.start_coordinator()
    wait_until(lambda: not offered_by(cluster, "newcomer") and not state_of(cluster, "newcomer").report.models)
    assert list(state_of(cluster, "owner").report.loaded_models) == ["small"]
    assert not ollama.unloads


def put(cluster, name, settings):
    async def write():
        async with RoostClient(cluster.address) as client:
            revisions = {each.name: each.revision for each in await client.admin.entries(MODEL)}
            await client.admin.put(MODEL, name, settings, revision=revisions.get(name, 0))

    asyncio.run(write())


def verdicts(cluster, name):
    async def read():
        async with RoostClient(cluster.address) as client:
            return await client.admin.get(MODEL, name)

    return asyncio.run(read())


@pytest.mark.parametrize("ollama", ["loopback"], indirect=True)
@pytest.mark.sweep(0)
def test_only_the_owner_is_said_to_serve_a_model_and_a_change_can_hand_the_server_over(cluster, ollama, start):
    cluster.kill("coordinator")
    cluster.models_file.write_text("")  # or else its models would keep the server with its first owner
    cluster.start_coordinator()
    start("first", "2GB")
    start("second", "4GB")
    cluster.await_live(2)
    settings = {"source": "http://{}:{}/v1#small:latest".format(*ollama.server_address), "options": {"residency": "ollama"}, "size": "1GB"}
    put(cluster, "shared", settings | {"workers": ["first"]})
    wait_until(lambda: any(claim.confirmed for claim in state_of(cluster, "first").server_claims))

    put(cluster, "shared", settings)
    wait_until(lambda: "first" in verdicts(cluster, "shared").refusals.get("second", ""))
    assert verdicts(cluster, "shared").workers == ("first",)

    with pytest.raises(ChangeRefused):  # only the standby has the memory
        put(cluster, "shared", settings | {"size": "3GB"})

    put(cluster, "shared", settings | {"workers": ["second"]})
    with pytest.raises(ChangeRefused):  # a model stays guarded while it has only a standby
        put(cluster, "shared", settings | {"workers": ["typo"]})
    wait_until(lambda: verdicts(cluster, "shared").workers == ("second",) and "shared" in offered_by(cluster, "second"))
