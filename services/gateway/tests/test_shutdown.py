"""A gateway that is shutting down moves its clients to the other gateways."""

import asyncio
import contextlib

import grpc
import httpx
import pytest
from client_peers import WorkerScript
from gateways import gateway_for
from grpc_health.v1 import health_pb2, health_pb2_grpc
from hang_timeout import HANG_TIMEOUT_S

from roost.api.v1 import inference_pb2, inference_pb2_grpc
from roost.gateway.app import gateway
from roost.gateway.settings import GatewaySettings

BODY = {"model": "tiny", "prompt": "x"}
CONNECTIONS = 20  # if the stopping gateway still accepted, all would miss it once in a million runs


@pytest.fixture(autouse=True)
def patient_drain(monkeypatch):
    """Keep the drain's timers from deciding a test on a slow machine."""
    monkeypatch.setattr("roost.gateway.shutdown.IDLE_S", HANG_TIMEOUT_S)
    monkeypatch.setattr("roost.gateway.shutdown.UNHEALTHY_S", HANG_TIMEOUT_S)


def connect(running):
    return grpc.aio.insecure_channel(f"127.0.0.1:{running.port}", options=[("grpc.use_local_subchannel_pool", 1)])


def http_client(running):
    return httpx.AsyncClient(
        base_url=f"http://127.0.0.1:{running.http_port}", timeout=HANG_TIMEOUT_S, limits=httpx.Limits(keepalive_expiry=None)
    )


def generate(channel):
    return inference_pb2_grpc.InferenceStub(channel).StreamComplete(inference_pb2.CompleteRequest(**BODY))


async def text_of(call):
    return "".join([response.delta.content async for response in call])


class BusyGateway:
    """A gateway with one open stream, which keeps it draining after `begin_shutdown` until the stream is cancelled."""

    def __init__(self, cluster, **settings):
        self._settings = GatewaySettings(http_port=0, port=0, metrics_port=0, cluster=cluster.scheduler.address, **settings)
        self._stop = asyncio.Event()

    async def _run(self, started):
        async with gateway(self._settings) as running:
            started.set_result(running)
            await self._stop.wait()

    async def __aenter__(self):
        started = asyncio.get_running_loop().create_future()
        self.task = asyncio.create_task(self._run(started))
        self.running = await started
        self.channel = connect(self.running)
        self.stream = generate(self.channel)
        await self.stream.read()
        return self

    async def begin_shutdown(self):
        """Return once the client of the open stream has been asked to reconnect."""
        self._stop.set()
        await asyncio.wait_for(self.channel.wait_for_state_change(grpc.ChannelConnectivity.READY), HANG_TIMEOUT_S)

    async def __aexit__(self, *_):
        self._stop.set()
        self.stream.cancel()
        await self.channel.close()
        await self.task


@pytest.mark.parametrize("front", ["native", "grpc"])
async def test_no_request_fails_while_one_of_two_gateways_on_a_port_drains(cluster, front):
    await cluster.add_worker("a", WorkerScript(hangs_after=1), WorkerScript())
    async with BusyGateway(cluster, share_ports=True, front=front) as old, http_client(old.running) as http:
        assert (await http.get("/health")).status_code == 200  # opens a keep-alive connection to the old gateway
        ports = {"http_port": old.running.http_port, "port": old.running.port}
        async with gateway_for(cluster.scheduler.address, share_ports=True, front=front, **ports) as new:
            await old.begin_shutdown()
            assert await text_of(generate(old.channel)) == "Hello, world"
            last = await http.post("/v1/completions", json=BODY)
            assert (last.status_code, last.headers["connection"]) == (200, "close")
            for _ in range(CONNECTIONS):
                assert (await http.post("/v1/completions", json=BODY, headers={"connection": "close"})).status_code == 200
                async with connect(new) as channel:
                    assert await text_of(generate(channel)) == "Hello, world"
            assert not old.stream.done()


@pytest.mark.parametrize("front", ["native", "grpc"])
async def test_a_draining_gateway_leaves_its_shared_ports(cluster, front):
    await cluster.add_worker("a", WorkerScript(hangs_after=1))
    async with BusyGateway(cluster, share_ports=True, front=front) as old:
        await old.begin_shutdown()
        for port in (old.running.http_port, old.running.port):
            with pytest.raises(ConnectionError):
                await asyncio.open_connection("127.0.0.1", port)


async def test_a_request_that_arrives_on_a_shared_port_during_the_drain_may_finish(cluster, monkeypatch):
    monkeypatch.setattr("roost.gateway.shutdown.HANDSHAKE_S", 0)
    await cluster.add_worker("a", WorkerScript(hangs_after=1), WorkerScript())
    body = b'{"model": "tiny", "prompt": "x"}'
    async with BusyGateway(cluster, share_ports=True) as old:
        reader, writer = await asyncio.open_connection("127.0.0.1", old.running.http_port)
        with contextlib.closing(writer):
            writer.write(b"HEAD /health HTTP/1.1\r\nhost: localhost\r\n\r\n")
            await reader.readuntil(b"\r\n\r\n")
            await old.begin_shutdown()
            writer.write(
                b"POST /v1/completions HTTP/1.1\r\nhost: localhost\r\nexpect: 100-continue\r\ncontent-length: %d\r\n\r\n" % len(body)
            )
            await reader.readuntil(b"\r\n\r\n")
            old.stream.cancel()
            await asyncio.wait({old.task}, timeout=0.3)  # time for a gateway that ignored the late request to interrupt it
            writer.write(body)
            assert (await reader.read()).startswith(b"HTTP/1.1 200")


async def test_a_draining_gateway_with_its_own_ports_fails_health_checks_but_serves_requests(cluster):
    await cluster.add_worker("a", WorkerScript(hangs_after=1), WorkerScript())
    async with BusyGateway(cluster) as old, http_client(old.running) as http:
        assert (await http.get("/health")).status_code == 200
        await old.begin_shutdown()
        responses = [await http.post("/v1/completions", json=BODY) for _ in ("kept", "new")] + [await http.get("/health")]
        assert [(each.status_code, each.headers["connection"]) for each in responses] == [(200, "close"), (200, "close"), (503, "close")]
        assert await text_of(generate(old.channel)) == "Hello, world"
        check = health_pb2_grpc.HealthStub(old.channel).Check
        statuses = [(await check(health_pb2.HealthCheckRequest(service=name))).status for name in ("readiness", "liveness")]
        assert statuses == [health_pb2.HealthCheckResponse.NOT_SERVING, health_pb2.HealthCheckResponse.SERVING]
        assert not old.stream.done()


@pytest.mark.parametrize("share_ports", [False, True])
async def test_a_kept_connection_is_served_once_more_after_the_last_request_has_ended(cluster, monkeypatch, share_ports):
    monkeypatch.setattr("roost.gateway.shutdown.HANDSHAKE_S", 0)
    await cluster.add_worker("a", WorkerScript(hangs_after=1), WorkerScript())
    async with BusyGateway(cluster, share_ports=share_ports) as old, http_client(old.running) as http:
        assert (await http.get("/health")).status_code == 200
        await old.begin_shutdown()
        old.stream.cancel()
        await asyncio.wait({old.task}, timeout=0.5)  # time for a gateway that ignored the connection to exit
        last = await http.post("/v1/completions", json=BODY)
        assert (last.status_code, last.headers["connection"]) == (200, "close")
        await asyncio.wait_for(old.task, HANG_TIMEOUT_S)


@pytest.mark.parametrize("sent", [b"", b"HEAD /health HTTP/1.1\r\nhost: localhost\r\n\r\n", b"POST /v1/comp"])
async def test_a_draining_gateway_closes_connections_that_stay_idle(cluster, monkeypatch, sent):
    monkeypatch.setattr("roost.gateway.shutdown.IDLE_S", 0.1)
    await cluster.add_worker("a", WorkerScript(hangs_after=1))
    async with BusyGateway(cluster) as old:
        reader, writer = await asyncio.open_connection("127.0.0.1", old.running.http_port)
        with contextlib.closing(writer):
            writer.write(sent)
            await old.begin_shutdown()
            with contextlib.suppress(ConnectionResetError):
                await asyncio.wait_for(reader.read(), HANG_TIMEOUT_S)
        assert not old.stream.done()


@pytest.mark.parametrize("front", ["native", "grpc"])
async def test_a_gateway_closes_its_own_ports_while_a_long_stream_continues(cluster, monkeypatch, front):
    monkeypatch.setattr("roost.gateway.shutdown.UNHEALTHY_S", 0)
    await cluster.add_worker("a", WorkerScript(hangs_after=1))
    async with BusyGateway(cluster, front=front) as old:
        await old.begin_shutdown()
        with contextlib.suppress(ConnectionError):
            async with asyncio.timeout(HANG_TIMEOUT_S):
                while True:  # the port closes a moment after the shutdown has begun
                    _, writer = await asyncio.open_connection("127.0.0.1", old.running.http_port)
                    writer.close()
                    await asyncio.sleep(0.01)
        assert not old.stream.done()


async def test_the_drain_timeout_ends_open_streams_and_by_default_outlasts_a_response_of_10_minutes(cluster):
    assert GatewaySettings().drain_timeout_s > 600
    await cluster.add_worker("a", WorkerScript(hangs_after=1))
    async with BusyGateway(cluster, drain_timeout_s=0) as old:
        await old.begin_shutdown()
        await asyncio.wait_for(old.task, HANG_TIMEOUT_S)
        with contextlib.suppress(grpc.aio.AioRpcError):
            while await old.stream.read() is not grpc.aio.EOF:
                pass
        assert await old.stream.code() is grpc.StatusCode.UNAVAILABLE


async def test_the_health_name_that_the_manuals_proxies_check_follows_the_drain(cluster):
    await cluster.add_worker("a", WorkerScript(hangs_after=1))
    request = health_pb2.HealthCheckRequest(service="roost.v1.Inference")
    async with BusyGateway(cluster) as old, connect(old.running) as channel:
        check = health_pb2_grpc.HealthStub(channel).Check
        assert (await check(request)).status == health_pb2.HealthCheckResponse.SERVING
        await old.begin_shutdown()
        assert (await check(request)).status == health_pb2.HealthCheckResponse.NOT_SERVING
