"""The native channel against grpcio and native servers: message delivery, call termination and connection handling."""

import asyncio
import random
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path

import grpc
import pytest
from certificates import NEEDS_OPENSSL, files_of, make_certificates
from prometheus_client import CollectorRegistry

from roost.cluster.errors import NoCapacity
from roost.infra.auth.guard import AccessConfig
from roost.infra.errors import from_rpc_error
from roost.infra.rpc.h2.client.channel import open_native_channel
from roost.infra.rpc.listeners import Front
from roost.infra.rpc.server import RpcServer, ServiceBinding, rpc_server
from roost.infra.telemetry.metrics import GrpcMetrics
from roost.infra.tls import TlsFiles

Context = grpc.aio.ServicerContext[bytes, bytes]
Call = grpc.aio.UnaryStreamCall[bytes, bytes]
Run = Callable[..., AbstractAsyncContextManager[tuple[grpc.aio.Channel, RpcServer]]]

NAME = "inference.GRPCInferenceService"  # a service that clients may call; `EchoService` supplies the handlers
PAGE = b"p" * (64 * 1024)
PAGES = 1_000  # more than any socket holds


class EchoService:
    """Streams many responses to one request."""

    def __init__(self) -> None:
        self.written = 0
        self.may_read = asyncio.Event()
        self.begun = asyncio.Event()
        self.ended = asyncio.Event()

    async def thrice(self, request: bytes, context: Context) -> AsyncIterator[bytes]:
        for response in (b"", request, b"x"):
            yield response

    async def pages(self, request: bytes, context: Context) -> AsyncIterator[bytes]:
        for _ in range(PAGES):
            yield PAGE
            self.written += 1

    async def reject(self, request: bytes, context: Context) -> AsyncIterator[bytes]:
        yield b"one"
        raise NoCapacity(request.decode(), 0.5)

    async def hang(self, request: bytes, context: Context) -> AsyncIterator[bytes]:
        self.begun.set()
        try:
            await asyncio.Event().wait()
            yield b""
        finally:
            self.ended.set()

    async def echo(self, requests: AsyncIterator[bytes], context: Context) -> AsyncIterator[bytes]:
        await self.may_read.wait()
        async for request in requests:
            if request == b"refuse":
                raise NoCapacity("enough", 0.5)
            yield request

    def add(self, server: grpc.aio.Server) -> None:
        methods = {"ModelInfer": self.thrice, "ModelConfig": self.pages, "ModelMetadata": self.reject, "ServerLive": self.hang}
        handlers: dict[str, grpc.RpcMethodHandler[bytes, bytes]] = {
            name: grpc.unary_stream_rpc_method_handler(method) for name, method in methods.items()
        }
        handlers["ModelStreamInfer"] = grpc.stream_stream_rpc_method_handler(self.echo)
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(NAME, handlers),))


@pytest.fixture
def service() -> EchoService:
    return EchoService()


@pytest.fixture
def run(front: Front, service: EchoService) -> Run:
    @asynccontextmanager
    async def running(tls: TlsFiles | None = None, client_tls: TlsFiles | None = None) -> AsyncIterator[tuple[grpc.aio.Channel, RpcServer]]:
        binding, metrics, access = (
            ServiceBinding(NAME, service.add, large_methods=("ModelInfer",)),
            GrpcMetrics(CollectorRegistry()),
            AccessConfig(),
        )
        async with rpc_server(host="127.0.0.1", port=0, services=[binding], metrics=metrics, access=access, front=front, tls=tls) as server:
            channel = open_native_channel(f"127.0.0.1:{server.port}", tls=client_tls)
            try:
                yield channel, server
            finally:
                await channel.close()

    return running


async def connected(channel: grpc.aio.Channel) -> bool:
    async with asyncio.timeout(60):
        while (state := channel.get_state(try_to_connect=True)) is grpc.ChannelConnectivity.CONNECTING:
            await channel.wait_for_state_change(state)
    return state is grpc.ChannelConnectivity.READY


async def begin(channel: grpc.aio.Channel, method: str, request: bytes = b"", timeout_s: float = 60) -> Call:
    assert await connected(channel)
    calling: grpc.aio.UnaryStreamMultiCallable[bytes, bytes] = channel.unary_stream(f"/{NAME}/{method}", bytes, bytes)
    return calling(request, timeout=timeout_s)


async def responses(call: Call) -> list[bytes]:
    read = list[bytes]()
    while isinstance(response := await call.read(), bytes):
        read.append(response)
    return read


@pytest.mark.parametrize("size", [0, 1, 64 * 1024, 3 * 64 * 1024 + 1, 16 << 20])
async def test_messages_of_every_size_survive_a_round_trip(size: int, run: Run) -> None:
    message = random.Random(size).randbytes(size)
    async with run() as (channel, _):
        call = await begin(channel, "ModelInfer", message)
        assert await responses(call) == [b"", message, b"x"]
        assert await call.code() is grpc.StatusCode.OK


async def test_a_rejection_arrives_after_the_responses_with_all_its_details(run: Run) -> None:
    async with run() as (channel, _):
        call = await begin(channel, "ModelMetadata", "voll: 100 % — später".encode())
        assert await call.read() == b"one"
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await call.read()
    rejection = from_rpc_error(caught.value)
    assert (type(rejection), getattr(rejection, "retry_after_s", 0)) == (NoCapacity, 0.5)
    assert "voll: 100 % — später" in str(rejection)


async def test_a_deadline_or_a_cancellation_ends_the_handler(run: Run, service: EchoService) -> None:
    async with run() as (channel, _):
        with pytest.raises(grpc.aio.AioRpcError) as late:
            await responses(await begin(channel, "ServerLive", timeout_s=0.05))
        assert late.value.code() is grpc.StatusCode.DEADLINE_EXCEEDED
        service.begun.clear()
        service.ended.clear()
        call = await begin(channel, "ServerLive")
        async with asyncio.timeout(60):
            await service.begun.wait()
            assert call.cancel()
            await service.ended.wait()
        assert not call.cancel()
        assert await call.code() is grpc.StatusCode.CANCELLED


async def test_a_stalled_reader_blocks_only_its_own_writer(run: Run, service: EchoService) -> None:
    async with run() as (channel, _):
        call = await begin(channel, "ModelConfig")
        assert await call.read() == PAGE
        for _ in range(20):
            assert len(await responses(await begin(channel, "ModelInfer", PAGE))) == 3
        assert service.written < PAGES // 2
        assert len(await responses(call)) == PAGES - 1


async def test_a_connection_that_breaks_ends_its_calls_and_the_channel_knows(run: Run, service: EchoService) -> None:
    async with run() as (channel, server):
        call = await begin(channel, "ServerLive")
        await service.begun.wait()
        await server.stop(0)
        with pytest.raises(grpc.aio.AioRpcError) as lost:
            await responses(call)
        assert lost.value.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED)
        assert not await connected(channel)


@pytest.mark.parametrize("front", ["native"])
async def test_no_call_fails_when_a_server_closes_connections_gracefully_under_load(run: Run) -> None:
    async with run() as (channel, server):
        listener, drained = server._listener, set[object]()

        async def caller() -> None:
            while len(drained) < 20:
                assert len(await responses(await begin(channel, "ModelInfer"))) == 3

        async with asyncio.TaskGroup() as tasks:
            for _ in range(32):
                tasks.create_task(caller())
            while len(drained) < 20:
                await responses(await begin(channel, "ModelInfer"))
                for connection in listener.connections - drained:
                    connection.drain()
                    drained.add(connection)


@NEEDS_OPENSSL
async def test_certificates_are_presented_and_verified_on_both_sides(run: Run, tmp_path: Path) -> None:
    ours, theirs = tmp_path / "ours", tmp_path / "theirs"
    for folder in (ours, theirs):
        make_certificates(folder)
    served = TlsFiles(ours / "server.pem", ours / "server.key", ours / "authority.pem")
    async with run(served, served) as (channel, server):
        assert len(await responses(await begin(channel, "ModelInfer"))) == 3
        for client_tls in (None, TlsFiles(ours / "server.pem", ours / "server.key", theirs / "authority.pem")):
            stranger = open_native_channel(f"127.0.0.1:{server.port}", tls=client_tls)
            assert not await connected(stranger)
            await stranger.close()


@NEEDS_OPENSSL
async def test_renewed_certificates_are_used_from_the_next_connection_on(run: Run, tmp_path: Path) -> None:
    ours, client_tls = tmp_path / "ours", tmp_path / "shown"
    for folder in (ours, client_tls):
        make_certificates(folder)
    async with run(files_of(ours, "server"), files_of(client_tls, "client")) as (channel, _):
        assert not await connected(channel)
        for name in ("client.pem", "client.key", "authority.pem"):
            (client_tls / name).write_bytes((ours / name).read_bytes())
        assert len(await responses(await begin(channel, "ModelInfer"))) == 3


async def converse(channel: grpc.aio.Channel) -> grpc.aio.StreamStreamCall[bytes, bytes]:
    assert await connected(channel)
    calling: grpc.aio.StreamStreamMultiCallable[bytes, bytes] = channel.stream_stream(f"/{NAME}/ModelStreamInfer", bytes, bytes)
    return calling(timeout=60)


async def write_pages(call: grpc.aio.StreamStreamCall[bytes, bytes], written: list[int]) -> None:
    for number in range(PAGES):
        await call.write(b"%d" % number + PAGE)
        written.append(number)


async def test_a_bidirectional_stream_works_until_it_is_rejected(run: Run, service: EchoService) -> None:
    service.may_read.set()
    async with run() as (channel, _):
        call = await converse(channel)
        for message in (b"", b"one", 3 * PAGE):
            await call.write(message)
            assert await call.read() == message
        await call.write(b"refuse")
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await call.read()
        assert isinstance(from_rpc_error(caught.value), NoCapacity)
        with pytest.raises(asyncio.InvalidStateError):
            await call.write(b"more")


async def test_a_write_to_a_server_that_does_not_read_waits_without_blocking_others_or_losing_data(run: Run, service: EchoService) -> None:
    async with run() as (channel, _), asyncio.TaskGroup() as tasks:
        call, written = await converse(channel), list[int]()
        tasks.create_task(write_pages(call, written))
        for _ in range(20):
            assert await responses(await begin(channel, "ModelInfer", b"m")) == [b"", b"m", b"x"]
        assert 0 < len(written) < PAGES / 2  # the window and the buffers hold about a quarter
        service.may_read.set()
        for number in range(PAGES):
            assert await call.read() == b"%d" % number + PAGE


@pytest.mark.parametrize("how", ["cancelled", "closed"])
async def test_a_blocked_writer_is_notified_when_the_call_ends(run: Run, how: str) -> None:
    async with run() as (channel, _):
        call = await converse(channel)
        writing = asyncio.create_task(write_pages(call, []))
        await responses(await begin(channel, "ModelInfer"))
        if how == "cancelled":
            call.cancel()
        else:
            await channel.close()
        with pytest.raises(asyncio.InvalidStateError):
            await writing
