"""A revoked certificate loses its open connections and gets no new ones, as a client and as a server."""

import asyncio
import json
import shutil
import ssl
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, aclosing, asynccontextmanager

import fork_server
import grpc
import httpx
import psutil
import pytest
from foreground import Foreground, eventually
from grpc_health.v1.health_pb2 import HealthCheckRequest
from grpc_health.v1.health_pb2_grpc import HealthStub
from hang_timeout import HANG_TIMEOUT_S
from local_cluster import clean_environment
from prometheus_client import CollectorRegistry
from starlette.responses import PlainTextResponse
from unique_ports import free_gateway_port, free_port

from roost.cli.certificates import CertificateSubject, make_authority, revoke, sign
from roost.cli.enrolment.joined_machine import NODE_FILE
from roost.cli.enrolment.services import joined_machine_processes
from roost.cli.enrolment.state import JoinedMachineConfig, StateFolder
from roost.client.transport import revoked_workers
from roost.client.transport.channels import CannotConnect, connect
from roost.cluster.errors import RoostError
from roost.flow.schedulers import SchedulerPool
from roost.flow.stream_events import Resumed
from roost.gateway.http.server import http_server
from roost.gateway.text_client import TextClient
from roost.infra.auth import revocations
from roost.infra.auth.guard import AccessConfig
from roost.infra.auth.roles import Role
from roost.infra.process.startup import CannotStart
from roost.infra.rpc.channels import open_channel
from roost.infra.rpc.h2.client.channel import open_native_channel
from roost.infra.rpc.server import rpc_server
from roost.infra.telemetry.exposition import MetricsEndpoint, serve_metrics
from roost.infra.telemetry.metrics import GrpcMetrics
from roost.infra.tls import TlsFiles

SERVER = CertificateSubject(Role.WORKER, "gpu-1", ("127.0.0.1",))
ADA, GRACE = CertificateSubject(Role.OPERATOR, "ada"), CertificateSubject(Role.OPERATOR, "grace")
ROOST = (sys.executable, "-m", "roost.cli")
ENVIRONMENT = clean_environment() | {f"ROOST_{service}_METRICS_PORT": "0" for service in ("COORDINATOR", "GATEWAY", "WORKER", "GOSSIP")}
MODELS = """
[models.slow]
engine = "simulated"
source = "published"
size = "140MB"
limits = { context_tokens = 32768, max_tokens = 30000, parallel = 4 }
options = { profile = "8b-h100", tier = "pinned-memory-pcie4", time_scale = 200 }
"""


@pytest.fixture
def authority(tmp_path):
    make_authority(tmp_path, "roost")
    return tmp_path


def signed(folder, holder):
    certificate = sign(folder, "roost", holder, days=1)
    return TlsFiles(certificate, certificate.with_suffix(".key"), folder / "authority.pem")


async def can_read(url, tls):
    context = ssl.create_default_context(cafile=tls.authority)
    context.load_cert_chain(tls.certificate, tls.key)
    async with httpx.AsyncClient(verify=context, timeout=HANG_TIMEOUT_S, trust_env=False) as client:
        try:
            return (await client.get(url)).is_success
        except httpx.TransportError:
            return False


@asynccontextmanager
async def serving(folder, front="native"):
    metrics, access = GrpcMetrics(CollectorRegistry()), AccessConfig(has_certificates=True)
    options = {"tls": signed(folder, SERVER), "access": access, "front": front}
    async with rpc_server(host="127.0.0.1", port=0, services=(), metrics=metrics, **options) as server, asyncio.timeout(HANG_TIMEOUT_S):
        yield f"127.0.0.1:{server.port}"


async def is_admitted(address, tls):
    async with open_channel(address, tls=tls, has_retries=False) as channel:
        try:
            await HealthStub(channel).Check(HealthCheckRequest())
        except grpc.aio.AioRpcError:
            return False
    return True


@pytest.mark.parametrize("front", ["native", "grpc"])
async def test_a_revoked_caller_loses_its_stream_and_only_a_new_certificate_admits_it(authority, front):
    ada, grace = signed(authority, ADA), signed(authority, GRACE)
    async with serving(authority, front) as address, open_channel(address, tls=ada) as channel:
        stream = HealthStub(channel).Watch(HealthCheckRequest())
        await stream.read()
        revoke(authority, [ADA])
        with pytest.raises(grpc.aio.AioRpcError):
            await stream.read()
        assert not await is_admitted(address, ada)
        assert await is_admitted(address, grace)
        assert await is_admitted(address, signed(authority, ADA))


async def test_a_caller_drops_a_revoked_server_and_does_not_connect_again(authority):
    async with serving(authority) as address:
        channel = open_native_channel(address, tls=signed(authority, ADA))
        await connect(channel, HANG_TIMEOUT_S)
        stream = HealthStub(channel).Watch(HealthCheckRequest())
        await stream.read()
        revoke(authority, [SERVER])
        with pytest.raises(grpc.aio.AioRpcError):
            await stream.read()
        with pytest.raises(CannotConnect):
            await connect(channel, HANG_TIMEOUT_S)
        await channel.close()


async def test_the_http_api_and_the_metrics_port_refuse_a_revoked_certificate(authority):
    ada, grace, server = (signed(authority, each) for each in (ADA, GRACE, SERVER))
    revoke(authority, [ADA])
    endpoint = MetricsEndpoint("127.0.0.1", 0, server, AccessConfig(has_certificates=True))
    async with http_server(PlainTextResponse("ok"), host="127.0.0.1", port=0, tls=server, shares_port=False) as api:
        with serve_metrics(CollectorRegistry(), endpoint) as metrics:
            for port in (api.port, metrics.port):
                assert [await can_read(f"https://127.0.0.1:{port}/metrics", each) for each in (grace, ada)] == [True, False]


@pytest.mark.parametrize("content", [None, "", '{"format": 1, "revoked": {}}', '{"format": 2, "revoked": {}}'])
def test_a_lost_damaged_or_older_list_lets_nobody_back_in(authority, monkeypatch, content):
    monkeypatch.setattr(revocations, "CHECK_S", 0)
    file = revoke(authority, [ADA])
    revoked = revocations.RevokedCertificates(file)
    file.unlink()
    if content is not None:
        file.write_text(content)
    assert revoked.cutoff(ADA.identity)


@pytest.mark.parametrize("content", ["", "[]", '{"format": 2, "revoked": {}}', '{"format": 1, "revoked": {"operator/ada": "1"}}'])
def test_a_service_does_not_start_with_a_damaged_list(tmp_path, content):
    (tmp_path / "authority.revoked").write_text(content)
    with pytest.raises(CannotStart):
        revocations.revoked_by(tmp_path / "authority.pem")


async def test_a_grpcio_caller_refuses_a_revoked_worker_until_that_has_a_new_certificate(authority, monkeypatch):
    monkeypatch.setattr(revocations, "CHECK_S", 0)
    workers = revoked_workers.RevokedWorkers(SchedulerPool(()), None, signed(authority, ADA))
    async with serving(authority) as address:
        assert await workers.check(SERVER.name, address, None) == ""
        revoke(authority, [SERVER])
        assert await workers.check(SERVER.name, address, None) == revoked_workers.REVOKED
    assert await workers.check(SERVER.name, address, None) == revoked_workers.UNCHECKED
    async with serving(authority) as address:
        assert await workers.check(SERVER.name, address, None) == ""
    await workers.close()


async def short_answers_from(scheduler, tls):
    """Send a burst of short requests, and return the workers that have answered."""
    async with TextClient(scheduler, tls=tls) as client:
        calls = (client.generate_text("slow", "Once", max_tokens=1, timeout_s=3) for _ in range(3))
        return {each.worker_id for each in await asyncio.gather(*calls, return_exceptions=True) if not isinstance(each, RoostError)}


async def worker_left(scheduler, tls):
    """Stream until the response goes on elsewhere, and return the worker that it has left."""
    async with TextClient(scheduler, tls=tls) as client, aclosing(client.generate("slow", "Once", max_tokens=30000)) as events:
        async with asyncio.timeout(HANG_TIMEOUT_S):
            return await anext(event.from_worker async for event in events if isinstance(event, Resumed))


def roost(*words):
    done = fork_server.run("roost.cli", *words, environment=ENVIRONMENT)
    return json.loads(done.stdout) if done.returncode == 0 and "--json" in words else done.returncode == 0


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs the address 127.0.0.2")
def test_a_removed_machine_that_keeps_running_is_cut_off_and_its_stream_fails_over(tmp_path, monkeypatch):
    cluster, models = tmp_path / "cluster", tmp_path / "models.toml"
    models.write_text(MODELS)
    ports = {name: free_port() for name in ("join", "coordinator", "gossip", "sidecar")} | {"gateway": free_gateway_port()}
    init = ["init", f"--dir={cluster}", "--host=127.0.0.1", "--node-id=first", "--sidecars", f"--models={models}"]
    init += [f"--{name}-port={port}" for name, port in ports.items()]

    def credentials(folder, certificate, key):
        return f"--tls-authority={folder}/authority.pem", f"--tls-certificate={folder}/{certificate}", f"--tls-key={folder}/{key}"

    operator, sold = credentials(cluster, "operator.pem", "operator.key"), credentials(tmp_path / "sold", "worker.pem", "node.key")
    coordinator, sidecar_of_kept = f"--coordinator=127.0.0.1:{ports['coordinator']}", f"--coordinator=127.0.0.3:{ports['sidecar']}"

    def known_workers():
        return [each["node_id"] for each in roost("state", "--json", coordinator, *operator)["workers"]]

    def live_workers():
        """Return the number of requests that each live worker runs."""
        state = roost("state", "--json", coordinator, *operator) or {"workers": []}
        return {each["node_id"]: each["busy_slots"] for each in state["workers"] if each["liveness"] == "live"}

    def members():
        listed = roost("members", "--json", sidecar_of_kept, *operator) or {"members": []}
        return {each["node_id"] for each in listed["members"] if each["status"] == "alive"}

    with ExitStack() as running:

        def start(name, *command):
            return running.enter_context(Foreground(command, tmp_path / f"{name}.out", ENVIRONMENT))

        line = start("init", *ROOST, *init).printed(r"roost (join \S+ roost-join-\S+)\n")[1].split()

        def join(name, host):
            return (
                *line,
                f"--dir={tmp_path / name}",
                f"--node-id={name}",
                f"--advertise={host}",
                f"--port={free_port()}",
                f"--models={models}",
            )

        # Without `roost join` above them, this machine's services do not learn of its removal.
        assert roost(*join("sold", "127.0.0.2"), "--no-start")
        for spec in joined_machine_processes(tmp_path / "sold", StateFolder(tmp_path / "sold").read(NODE_FILE, JoinedMachineConfig)):
            running.callback(start(f"sold-{spec.name}", sys.executable, "-m", spec.module, *spec.arguments).process.kill)
        eventually(lambda: live_workers() == {"sold": 0})
        assert roost("load", "slow", coordinator, *operator)
        (kept := start("kept", *ROOST, *join("kept", "127.0.0.3"))).printed("Ready")
        eventually(lambda: members() == {"first", "sold", "kept"})
        assert roost("members", sidecar_of_kept, *sold)
        assert not roost("certs", "revoke", str(cluster), "worker", "sold")

        context = ssl.create_default_context(cafile=cluster / "authority.pem")
        headers = {"Authorization": f"Bearer {(cluster / 'api.token').read_text().strip()}"}
        client = running.enter_context(httpx.Client(verify=context, headers=headers, timeout=HANG_TIMEOUT_S, trust_env=False))
        url, body = f"https://127.0.0.1:{ports['gateway']}/v1/completions", {"model": "slow", "prompt": "Once", "temperature": 0}
        with client.stream("POST", url, json=body | {"stream": True, "max_tokens": 30000}) as response:
            assert response.headers["x-roost-worker"] == "sold"
            # Python clients outside the cluster: they call through grpcio, and have no list beside the CA's certificate.
            outside = TlsFiles(
                cluster / "operator.pem", cluster / "operator.key", shutil.copy(cluster / "authority.pem", tmp_path / "ca.pem")
            )
            pool = running.enter_context(ThreadPoolExecutor())
            schedulers = f"127.0.0.1:{ports['coordinator']}", f"127.0.0.2:{ports['sidecar']},127.0.0.3:{ports['sidecar']}"  # its own first
            moves = [pool.submit(asyncio.run, worker_left(each, outside)) for each in schedulers]
            eventually(lambda: live_workers()["sold"] == 3)
            assert roost("nodes", "remove", "sold", f"--dir={cluster}")
            assert [each.result() for each in moves] == ["sold", "sold"]
            monkeypatch.setattr(revoked_workers, "CALL_DELAY_S", HANG_TIMEOUT_S)
            assert "sold" not in asyncio.run(short_answers_from(schedulers[1], outside))
            eventually(lambda: live_workers() == {"kept": 1})
        assert client.post(url, json=body | {"max_tokens": 2}).headers["x-roost-worker"] == "kept"

        eventually(lambda: members() == {"first", "kept"})
        eventually(lambda: known_workers() == ["kept"])
        assert not roost("members", sidecar_of_kept, *sold)
        assert not roost("state", coordinator, *sold)
        assert not roost(*join("again", "127.0.0.4"), "--no-start")

        for each in (*psutil.Process(kept.process.pid).children(recursive=True), kept.process):
            each.kill()
        eventually(lambda: not live_workers())
        assert known_workers() == ["kept"]
        assert roost("nodes", "remove", "kept", f"--dir={cluster}")
        eventually(lambda: not known_workers())
