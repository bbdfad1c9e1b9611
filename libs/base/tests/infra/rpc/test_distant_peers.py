"""Large messages over a link with delay, on both servers. Round trips are counted, not timed."""

import asyncio
import socket
from contextlib import asynccontextmanager, closing, suppress

import grpc
import pytest
from prometheus_client import CollectorRegistry

from roost.infra.rpc import buffer_budget, interceptors
from roost.infra.rpc.buffer_budget import BufferBudget, Transfer
from roost.infra.rpc.channels import HEARTBEATS_KEY, open_channel
from roost.infra.rpc.h2 import keepalive
from roost.infra.rpc.h2.client.channel import open_native_channel
from roost.infra.rpc.h2.server import connection, listener
from roost.infra.rpc.server import ServiceBinding, rpc_server
from roost.infra.telemetry.metrics import GrpcMetrics

NAME = "inference.GRPCInferenceService"  # a service that clients may call
LARGE = bytes(8 << 20)
DELAY_S = 0.02


async def echo(request, context):
    await context.write(request)


def serving(front, **options):
    handlers = grpc.method_handlers_generic_handler(NAME, {"ModelInfer": grpc.unary_stream_rpc_method_handler(echo)})
    binding = ServiceBinding(NAME, lambda server: server.add_generic_rpc_handlers((handlers,)), ("ModelInfer",), heartbeat=b"alive")
    return rpc_server(host="127.0.0.1", port=0, services=[binding], metrics=GrpcMetrics(CollectorRegistry()), front=front, **options)


class Line:
    """Delays bytes. `depth` counts the flights in both directions."""

    def __init__(self, port):
        self.port, self.depth = port, 0
        self.upload_limit = float("inf")
        self.tasks = set()

    async def carry(self, reader, writer):
        self.tasks.add(asyncio.current_task())
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", self.port)
        with closing(writer), closing(far_writer), suppress(OSError, asyncio.CancelledError):
            await asyncio.gather(self.copy(reader, far_writer, is_upload=True), self.copy(far_reader, writer, is_upload=False))

    async def copy(self, reader, writer, *, is_upload):
        sent = 0
        while data := await reader.read(1 << 24):
            sent += len(data)
            while is_upload and sent > self.upload_limit:  # noqa: ASYNC110
                await asyncio.sleep(DELAY_S)
            await asyncio.sleep(DELAY_S)
            while not reader.at_eof():  # a flight is all that the sender can send without a reply
                try:
                    more = await asyncio.wait_for(reader.read(1 << 24), DELAY_S)
                except TimeoutError:
                    break
                data += more
            self.depth += 1
            writer.write(data)


@asynccontextmanager
async def distant(port, opener):
    line = Line(port)
    with closing(await asyncio.start_server(line.carry, "127.0.0.1", 0, limit=1 << 24)) as between:
        channel = opener(f"127.0.0.1:{between.sockets[0].getsockname()[1]}")
        try:
            while (state := channel.get_state(try_to_connect=True)) is not grpc.ChannelConnectivity.READY:
                await channel.wait_for_state_change(state)
            yield line, channel.unary_stream(f"/{NAME}/ModelInfer", bytes, bytes)
        finally:
            await channel.close()
            for task in line.tasks:
                task.cancel()
            await asyncio.wait(line.tasks)


@pytest.mark.parametrize("opener", [open_native_channel, lambda target: open_channel(target, is_bulk=True)], ids=["native", "grpcio"])
async def test_a_large_message_takes_few_round_trips_each_way(front, opener):
    async with serving(front) as server, distant(server.port, opener) as (line, method):
        assert await method(LARGE).read() == LARGE
        assert line.depth < 128  # with a window of 64 KiB it is 512


@pytest.mark.parametrize("asks", [True, False])
async def test_a_caller_that_asks_hears_heartbeats_while_its_request_arrives(front, asks, monkeypatch):
    monkeypatch.setattr(interceptors, "HEARTBEAT_S", 3 * DELAY_S)
    async with serving(front) as server, distant(server.port, open_native_channel) as (line, method):
        line.upload_limit = len(LARGE) // 128 if asks else float("inf")
        call = method(LARGE, metadata=((HEARTBEATS_KEY, "1"),) if asks else ())
        assert (await call.read() == b"alive") == asks
        line.upload_limit = float("inf")
        while asks and (response := await call.read()) != LARGE:
            assert response == b"alive"


@pytest.mark.parametrize("is_for_applications", [True, False])
async def test_an_idle_connection_is_not_dropped_for_ignoring_pings(is_for_applications, monkeypatch):
    monkeypatch.setattr(keepalive, "KEEPALIVE_S", 0.005)
    monkeypatch.setattr(connection, "SERVER_KEEPALIVE_TIMEOUT_S", 0.005)
    async with serving("native", is_for_applications=is_for_applications) as server:
        _, writer = await asyncio.open_connection("127.0.0.1", server.port)
        with closing(writer):
            writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes.fromhex("000000040000000000"))
            while not server.native.connections:  # noqa: ASYNC110
                await asyncio.sleep(0.005)
            for _ in range(20):
                await asyncio.sleep(0.005)
            assert server.native.connections


async def test_stalled_uploads_are_ended_to_bound_memory_and_a_new_one_passes(monkeypatch):
    monkeypatch.setattr(listener, "BUDGET_BYTES", 0)  # leaves twice the largest message
    monkeypatch.setattr(buffer_budget, "STALL_S", 0)
    async with serving("native") as server:
        buffers, stalled = server.native.limiter.buffers, []
        channel = open_native_channel(f"127.0.0.1:{server.port}")
        while (state := channel.get_state(try_to_connect=True)) is not grpc.ChannelConnectivity.READY:
            await channel.wait_for_state_change(state)
        for _ in range(3):
            peer, call = channel.begin(f"/{NAME}/ModelInfer", bytes, None)
            peer._h2.send_data(call.stream_id, b"\0" + (16 << 20).to_bytes(4) + bytes(15 << 20))
            stalled.append(call)
        assert (
            await next(asyncio.as_completed([asyncio.ensure_future(each.code()) for each in stalled])) is grpc.StatusCode.RESOURCE_EXHAUSTED
        )
        assert await channel.unary_stream(f"/{NAME}/ModelInfer", bytes, bytes)(LARGE).read() == LARGE
        assert buffers.used_bytes <= 32 << 20
        await channel.close()
    assert buffers.used_bytes == 0


def test_the_budget_ends_the_transfer_that_has_held_most_for_longest():
    now, ended = [0.0], []
    budget = BufferBudget(100, lambda: now[0])
    old, small, new = (Transfer(lambda _, name=name: ended.append(name)) for name in ("old", "small", "new"))
    for transfer, size, at in ((small, 1, 0.0), (old, 40, 1.0), (new, 50, 9.0), (new, 70, 10.0)):
        now[0] = at
        budget.resize(transfer, size)
    assert (ended, budget.used_bytes) == (["old"], 71)


def test_among_healthy_transfers_the_budget_ends_the_newest():
    now, ended = [0.0], []
    budget = BufferBudget(100, lambda: now[0])
    old, new = (Transfer(lambda _, name=name: ended.append(name)) for name in ("old", "new"))
    for transfer, size, at in ((old, 10, 0.0), (old, 80, 8.0), (new, 15, 8.5), (old, 90, 9.0)):
        now[0] = at
        budget.resize(transfer, size)
    assert (ended, budget.used_bytes) == (["new"], 90)


def test_a_trickle_does_not_count_as_healthy_and_a_stream_of_pieces_not_as_new():
    now, ended = [0.0], []
    budget = BufferBudget(1000, lambda: now[0])
    pieces, trickle, new = (Transfer(lambda _, name=name: ended.append(name)) for name in ("pieces", "trickle", "new"))
    steps = [(pieces, 50), (trickle, 900), (trickle, 901), (trickle, 902), (pieces, 10), (new, 100), (pieces, 5), (new, 999)]
    for now[0], (transfer, size) in enumerate(steps):
        budget.resize(transfer, size)
    assert ended == ["trickle", "new"]


async def test_a_caller_retransmits_soon_after_an_outage(front):
    with socket.socket() as probe:
        try:
            probe.getsockopt(socket.IPPROTO_TCP, keepalive.TCP_RTO_MAX_MS)
        except OSError:
            pytest.skip("needs Linux 6.15")
    async with serving(front) as server:
        channel = open_native_channel(f"127.0.0.1:{server.port}")
        while (state := channel.get_state(try_to_connect=True)) is not grpc.ChannelConnectivity.READY:
            await channel.wait_for_state_change(state)
        connected = channel.connection._transport.get_extra_info("socket")
        assert connected.getsockopt(socket.IPPROTO_TCP, keepalive.TCP_RTO_MAX_MS) == keepalive.MAX_BACKOFF_MS
        await channel.close()
