import asyncio
from contextlib import closing

import grpc
import pytest
from hang_timeout import HANG_TIMEOUT_S
from prometheus_client import CollectorRegistry
from unique_ports import free_port

from roost.infra.rpc.channels import KEEPALIVE_S, KEEPALIVE_TIMEOUT_S, RETRIES, keepalive_options, open_channel
from roost.infra.rpc.listeners import SERVER_OPTIONS
from roost.infra.rpc.server import rpc_server
from roost.infra.telemetry.metrics import GrpcMetrics

Context = grpc.aio.ServicerContext[bytes, bytes]
type Handler = grpc.RpcMethodHandler[bytes, bytes]
Raw = grpc.aio.UnaryUnaryMultiCallable[bytes, bytes]
Streaming = grpc.aio.UnaryStreamMultiCallable[bytes, bytes]


class Failing:
    """Ends every call with one status and no Roost error details, as a proxy would."""

    def __init__(self, code: grpc.StatusCode) -> None:
        self.code = code
        self.calls = 0

    async def call(self, request: bytes, context: Context) -> bytes:
        self.calls += 1
        await context.abort(self.code, "as asked")


async def calls_made(code: grpc.StatusCode, *, has_retries: bool = True) -> int:
    failing = Failing(code)
    server = grpc.aio.server()
    handler: Handler = grpc.unary_unary_rpc_method_handler(failing.call)
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("test.Failing", {"Call": handler}),))
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    async with open_channel(f"127.0.0.1:{port}", has_retries=has_retries) as channel:
        call: Raw = channel.unary_unary("/test.Failing/Call")
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await call(b"", timeout=HANG_TIMEOUT_S)
    await server.stop(0)
    assert caught.value.code() is code
    return failing.calls


async def test_unavailable_is_retried_four_times() -> None:
    assert await calls_made(grpc.StatusCode.UNAVAILABLE) == 1 + RETRIES


async def test_a_channel_without_retries_fails_immediately_if_the_server_is_unavailable() -> None:
    assert await calls_made(grpc.StatusCode.UNAVAILABLE, has_retries=False) == 1


@pytest.mark.parametrize("code", [grpc.StatusCode.INTERNAL, grpc.StatusCode.RESOURCE_EXHAUSTED, grpc.StatusCode.ABORTED])
async def test_nothing_else_is_retried(code: grpc.StatusCode) -> None:
    assert await calls_made(code) == 1


async def test_a_server_that_comes_back_is_used_again() -> None:
    metrics = GrpcMetrics(CollectorRegistry())
    async with rpc_server(host="127.0.0.1", port=free_port(), services=[], metrics=metrics) as server:
        port = server.port
        channel = open_channel(f"127.0.0.1:{port}")
        await asyncio.wait_for(channel.channel_ready(), HANG_TIMEOUT_S)
    async with rpc_server(host="127.0.0.1", port=port, services=[], metrics=metrics):
        await asyncio.wait_for(channel.channel_ready(), HANG_TIMEOUT_S)
    await channel.close()


# --- peers that vanish without a word -------------------------------------------------------------

EMPTY_SETTINGS = bytes((0, 0, 0, 4, 0, 0, 0, 0, 0))  # the HTTP/2 frame that either side begins with
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
QUICK = keepalive_options(1.0, 0.5)
NOTICED_S = 10.0  # the ping's own timeout, if it decided, would be 60 s


async def test_a_server_that_falls_silent_is_noticed_by_its_clients() -> None:
    gone = asyncio.Event()

    async def greet_and_fall_silent(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(EMPTY_SETTINGS)
        while await reader.read(1024):
            pass
        writer.close()
        gone.set()

    async with await asyncio.start_server(greet_and_fall_silent, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}", options=QUICK) as channel:
            await asyncio.wait_for(channel.channel_ready(), HANG_TIMEOUT_S)
            call: Raw = channel.unary_unary("/test.Silent/Call")
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await call(b"", timeout=NOTICED_S)
            assert caught.value.code() is grpc.StatusCode.UNAVAILABLE
        await asyncio.wait_for(gone.wait(), HANG_TIMEOUT_S)


async def test_a_client_that_falls_silent_is_noticed_by_its_server() -> None:
    server = grpc.aio.server(options=QUICK)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        writer.write(PREFACE + EMPTY_SETTINGS)
        async with asyncio.timeout(NOTICED_S):
            while await reader.read(1024):
                pass
    finally:
        writer.close()
        await server.stop(0)


class PausingPath:
    """Relays bytes between one client and a server. The client's bytes are held while `open` is not set."""

    def __init__(self, port: int) -> None:
        self.open = asyncio.Event()
        self.open.set()
        self._port = port

    async def carry(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        back_reader, back_writer = await asyncio.open_connection("127.0.0.1", self._port)
        await asyncio.gather(self._one_way(reader, back_writer), self._one_way(back_reader, writer, is_pausable=False))

    async def _one_way(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, is_pausable: bool = True) -> None:
        try:
            while piece := await reader.read(1 << 16):
                if is_pausable:
                    await self.open.wait()
                writer.write(piece)
        finally:
            writer.close()


async def test_a_stream_survives_a_pause_longer_than_the_ping_timeout() -> None:
    is_over = asyncio.Event()

    async def two_words(request: bytes, context: Context) -> None:
        path.open.clear()  # delays everything from the client's first DATA frame on
        await context.write(b"one")
        await is_over.wait()
        await context.write(b"two")

    server = grpc.aio.server(options=SERVER_OPTIONS)
    handler: Handler = grpc.unary_stream_rpc_method_handler(two_words)
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("test.Slow", {"Call": handler}),))
    path = PausingPath(server.add_insecure_port("127.0.0.1:0"))
    await server.start()
    with closing(await asyncio.start_server(path.carry, "127.0.0.1", 0)) as between:  # a call that has not ended keeps its connection
        port = between.sockets[0].getsockname()[1]
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}", options=keepalive_options(60.0, 0.5)) as channel:
            await asyncio.wait_for(channel.channel_ready(), HANG_TIMEOUT_S)
            method: Streaming = channel.unary_stream("/test.Slow/Call")
            call = method(b"", timeout=HANG_TIMEOUT_S)
            received = [await call.read()]
            asyncio.get_running_loop().call_later(2.0, path.open.set)
            await path.open.wait()
            is_over.set()
            received.append(await call.read())
    await server.stop(0)
    assert received == [b"one", b"two"]


def test_a_server_outwaits_its_clients_during_an_outage() -> None:
    client, server = dict(keepalive_options(KEEPALIVE_S, KEEPALIVE_TIMEOUT_S)), dict(SERVER_OPTIONS)
    assert server["grpc.keepalive_time_ms"] == client["grpc.keepalive_time_ms"]
    assert server["grpc.http2.ping_timeout_ms"] > client["grpc.http2.ping_timeout_ms"] == 5_000
