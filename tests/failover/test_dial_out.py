"""Workers that cannot be called, as real processes on loopback. A closed port as the advertised address stands in for NAT."""

import asyncio
import json
import socket
import ssl
from contextlib import ExitStack, closing, suppress
from functools import partial
from http.client import HTTPConnection, HTTPSConnection

import grpc
import httpx
import pytest
from certificates import NEEDS_OPENSSL, identity_certificate
from hang_timeout import HANG_TIMEOUT_S
from secured_cluster import Cluster, wait_until
from unique_ports import free_port

from roost.client.transport import worker_channels
from roost.cluster.errors import NotAllowed
from roost.gateway.text_client import TextClient
from roost.infra.errors import from_rpc_error
from roost.infra.rpc.channels import open_channel
from roost.infra.rpc.dial_out import PREFIX, dial
from roost.infra.rpc.server_tls import server_context
from roost.v1 import coordinator_pb2, coordinator_pb2_grpc

pytestmark = [pytest.mark.slow, NEEDS_OPENSSL]


class Site(Cluster):
    def __init__(self, folder, cleanup):
        super().__init__(folder, cleanup)
        self.http_ports = {}
        identity_certificate(folder, "operator", "spiffe://roost/operator/operator")

    def coordinator(self, *flags):
        self.start("coordinator", *self.tls_flags("coordinator"), "--models=models.toml", *flags)

    def gateway(self, *flags, name="gateway"):
        self.http_ports[name] = free_port()
        cluster = (f"--cluster={self.address()}", *self.tls_flags("gateway", "cluster"))
        self.start("gateway", f"--http-port={self.http_ports[name]}", *cluster, *flags, name=name)

    def worker(self, name, *flags, port=None):
        identity_certificate(self.folder, name, f"spiffe://roost/worker/{name}")
        coordinator = ("--coordinator-host=localhost", f"--coordinator-port={self.ports['coordinator']}")
        advertised = () if port == 0 else (f"--advertise=127.0.0.1:{port or free_port()}",)
        self.start(
            "worker", f"--node-id={name}", "--models=models.toml", *coordinator, *self.tls_flags(name), *advertised, *flags, name=name
        )

    def workers(self):
        return {each["node_id"]: each for each in json.loads(self.roost("state", "--json", certificate="operator").stdout)["workers"]}

    def await_reach(self, name, reach):
        wait_until(lambda: self.workers().get(name, {}).get("reach") == reach)

    def chat(self, gateway="gateway", user="", **fields):
        """Return the worker that has answered, or else the error."""
        body = {"model": "small", "max_tokens": 3, "messages": [{"role": "user", "content": "Hi"}], **fields}
        headers = {"authorization": f"Bearer {self.tokens[user]}"} if user else {}
        secure = partial(HTTPSConnection, context=ssl.create_default_context(cafile=self.folder / "authority.pem"))
        with closing((secure if user else HTTPConnection)("localhost", self.http_ports[gateway], timeout=HANG_TIMEOUT_S)) as connection:
            connection.request("POST", "/v1/chat/completions", json.dumps(body), headers)
            response = connection.getresponse()
            text = response.read().decode()
            return response.getheader("x-roost-worker") if response.status == 200 else text

    def scrape(self, worker, user):
        url = f"https://localhost:{self.metrics_ports['gateway']}/metrics/workers/{worker}"
        headers = {"authorization": f"Bearer {self.tokens[user]}"} if user else {}
        context = ssl.create_default_context(cafile=self.folder / "authority.pem")
        return httpx.get(url, headers=headers, verify=context, timeout=HANG_TIMEOUT_S, trust_env=False)

    def kill(self, name):
        self.processes[name].kill()
        self.processes[name].wait()


async def forward_port(port, target):
    async def copy(reader, writer):
        with suppress(OSError), closing(writer):
            while data := await reader.read(65536):
                writer.write(data)

    async def carry(reader, writer):
        with suppress(OSError), closing(writer):
            far_reader, far_writer = await asyncio.open_connection("127.0.0.1", target)
            await asyncio.gather(copy(reader, far_writer), copy(far_reader, writer))

    return await asyncio.start_server(carry, "127.0.0.1", port)


@pytest.fixture
def site(tmp_path):
    with ExitStack() as cleanup:
        yield Site(tmp_path, cleanup)


@pytest.mark.e2e
def test_two_gateways_keep_their_connections_without_the_coordinator(site):
    site.coordinator("--tenants=tenants")
    site.gateway("--tokens=tokens", "--tenants=tenants", "--metrics-tls", *site.tls_flags("gateway")[:2])
    site.gateway(name="second")
    site.worker("home")
    site.await_reach("home", "dial_out")
    assert [site.chat(user="rita"), site.chat(user="rita", service_tier="flex"), site.chat("second")] == ["home"] * 3
    assert "simulated" in site.roost("logs", "small", certificate="operator").stderr  # only the worker knows that
    wait_until(lambda: site.log("home").count("dialled_out") == 2)
    assert site.scrape("nobody", "prometheus").status_code == 404

    site.kill("coordinator")
    assert [site.chat(user="rita"), site.chat("second")] == ["home"] * 2
    assert 'worker="home"' in site.scrape("home", "prometheus").text
    assert [site.scrape("home", user).status_code for user in ("rita", "")] == [403, 401]

    port = site.ports["coordinator"]
    site.coordinator(f"--port={port}")
    site.ports["coordinator"] = port
    site.kill("second")
    site.gateway(name="second")
    wait_until(lambda: site.chat("second") == "home")
    site.kill("home")
    site.worker("home")
    wait_until(lambda: site.chat("second") == site.chat(user="rita") == "home")


async def test_callers_without_a_port_go_through_the_coordinator(site):
    site.coordinator()
    site.gateway("--front=grpc")
    site.worker("home")
    site.await_reach("home", "relay")
    assert site.chat() == "home"
    async with TextClient(site.address(), tls=site.tls()) as client:
        answers = await asyncio.gather(*(client.generate_text("small", "word " * 20_000, max_tokens=3) for _ in range(4)))
        assert all(each.text for each in answers)
        await client.expire_model("small", keep_s=60)


@pytest.mark.sweep(0)
def test_a_worker_that_cannot_dial_out_gets_nothing_until_it_is_reached(site):
    """As in GPUStack #1902, where the state gave no reason."""
    site.coordinator()
    site.gateway()
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        port = reserved.getsockname()[1]
        site.worker("closed", "--front=grpc", port=port)
        site.await_reach("closed", "unreachable")
        assert site.workers()["closed"]["liveness"] == "suspect"
        for words in (["state"], ["doctor"], ["load", "small", "--worker", "closed"]):
            done = site.roost(*words, certificate="operator")
            assert f"127.0.0.1:{port}" in done.stdout + done.stderr
            assert "--advertise" in done.stdout + done.stderr
        assert site.roost("load", "small", certificate="operator").returncode
        assert not site.workers()["closed"]["models"]

    async def open_port():
        async with await forward_port(port, site.ports["closed"]):
            await asyncio.to_thread(wait_until, lambda: site.chat() == "closed")
            await asyncio.to_thread(site.kill, "closed")

    asyncio.run(open_port())


def test_a_worker_at_anothers_address_does_not_get_its_requests(site):
    site.coordinator()
    site.gateway()
    site.worker("lan", port=0)
    site.worker("home", port=site.ports["lan"])
    site.await_reach("home", "dial_out")
    assert site.workers()["lan"]["reach"] in ("", "probing")
    site.roost("drain", "lan", certificate="operator").check_returncode()
    assert site.chat() == "home"
    assert site.workers()["lan"]["models"] == []


async def test_only_a_workers_certificate_is_taken_for_a_worker(site):
    site.coordinator()
    site.gateway()
    site.worker("home")
    site.await_reach("home", "dial_out")
    identity_certificate(site.folder, "impostor", "spiffe://roost/client/home")

    class Impostor(asyncio.Protocol):
        def connection_made(self, transport):
            transport.write(bytes.fromhex("000000040000000000"))  # HTTP/2's empty SETTINGS

        def connection_lost(self, exc):
            dropped.set()

    dropped, loop = asyncio.Event(), asyncio.get_running_loop()
    await loop.connect_accepted_socket(Impostor, await dial("127.0.0.1", site.ports["gateway"]), ssl=server_context(site.tls("impostor")))
    await dropped.wait()
    with await dial("127.0.0.1", site.ports["coordinator"], b"an unknown ticket"[:16]) as unknown:
        assert await loop.sock_recv(unknown, 1) == b""
    for holder, port in (("impostor", 22), ("home", 0)):
        async with open_channel(site.address(), tls=site.tls(holder)) as channel:
            with pytest.raises(grpc.aio.AioRpcError) as refusal:
                await coordinator_pb2_grpc.CoordinatorStub(channel).DialOut(coordinator_pb2.DialOutRequest(worker_id="home", port=port))
        assert from_rpc_error(refusal.value).reason == NotAllowed.reason
    assert site.chat() == "home"


def test_a_worker_dials_a_lost_gateway_again_without_the_coordinator(site):
    site.coordinator()
    site.gateway()
    site.worker("home")
    site.await_reach("home", "dial_out")
    site.kill("coordinator")
    site.kill("gateway")
    with socket.create_server(("127.0.0.1", site.ports["gateway"])) as successor:
        successor.settimeout(HANG_TIMEOUT_S)
        with successor.accept()[0] as connection:
            assert connection.recv(len(PREFIX), socket.MSG_WAITALL) == PREFIX


def test_a_new_process_takes_over_from_one_that_is_still_connected(site):
    site.coordinator()
    site.gateway()
    site.worker("home")
    site.await_reach("home", "dial_out")
    assert site.chat() == "home"
    site.worker("successor", "--node-id=home", *site.tls_flags("home"))
    wait_until(lambda: site.chat() == "home" and "model_loaded" in site.log("successor"))


async def test_a_port_that_opens_later_is_used(site, monkeypatch):
    monkeypatch.setattr(worker_channels, "RECHECK_S", 0.05)
    site.coordinator()
    site.worker("home", port=(port := free_port()))
    async with TextClient(site.address(), tls=site.tls()) as client:
        await client.generate_text("small", "Hi", max_tokens=1)
        is_direct = asyncio.Event()
        client.worker_channels.on_probe = lambda result: result.reach or is_direct.set()
        async with await forward_port(port, site.ports["home"]):
            await is_direct.wait()
            await asyncio.to_thread(site.kill, "home")
