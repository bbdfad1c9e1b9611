"""Required behaviour of both gRPC servers, grpcio and native: the same calls from real clients, and raw frames for misbehaviour."""

import asyncio
import random
import resource
import socket
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, closing
from contextvars import ContextVar
from pathlib import Path
from typing import cast

import grpc
import ngh2
import pytest
from hang_timeout import HANG_TIMEOUT_S
from prometheus_client import CollectorRegistry

from roost.cluster.errors import InvalidField
from roost.infra.auth.guard import AccessConfig
from roost.infra.process.lifecycle import raise_open_file_limit
from roost.infra.rpc.channels import open_channel
from roost.infra.rpc.eager import eager
from roost.infra.rpc.incoming import Incoming
from roost.infra.rpc.listeners import Front
from roost.infra.rpc.server import RpcServer, ServiceBinding, rpc_server
from roost.infra.rpc.streams import Continuation, open_poster
from roost.infra.telemetry.metrics import GrpcMetrics

Context = grpc.aio.ServicerContext[bytes, bytes]
Unary = grpc.aio.UnaryUnaryMultiCallable[bytes, bytes]
Many = grpc.aio.StreamStreamMultiCallable[bytes, bytes]
Run = Callable[[], AbstractAsyncContextManager[tuple[grpc.aio.Channel, RpcServer]]]

current_request: ContextVar[bytes] = ContextVar("current_request")

NAME = "inference.GRPCInferenceService"  # a service that clients may call; `EchoService` supplies the handlers
LARGE = 64 * 1024
PAGES = 1_000  # of LARGE bytes: more than any socket holds


class EchoService:
    """Handles bytes."""

    def __init__(self) -> None:
        self.written = 0
        self.taken: asyncio.Queue[bytes] = asyncio.Queue()
        self.begun = asyncio.Event()
        self.ended = asyncio.Event()

    async def echo(self, request: bytes, context: Context) -> bytes:
        return request

    async def echo_each(self, requests: AsyncIterator[bytes], context: Context) -> AsyncIterator[bytes]:
        async for request in requests:
            yield request

    async def count(self, requests: AsyncIterator[bytes], context: Context) -> bytes:
        return str(sum([len(request) async for request in requests])).encode()

    async def take_each(self, requests: AsyncIterator[bytes], context: Context) -> bytes:
        def take(request: bytes) -> None:
            if request == b"bad":
                raise InvalidField("message", "is bad")
            self.taken.put_nowait(current_request.get() + request)

        current_request.set(b"mine:")
        await Incoming(requests, bytes).each(take)
        return b"all"

    async def post_pages(self, requests: AsyncIterator[bytes], context: Context) -> None:
        def take(request: bytes) -> Continuation | None:
            self.written += 1
            return post(request + b"p" * LARGE)

        post = await open_poster(context)
        await Incoming(requests, bytes).each(take)

    async def pages(self, request: bytes, context: Context) -> AsyncIterator[bytes]:
        for _ in range(PAGES):
            yield b"p" * LARGE
            self.written += 1

    async def echo_metadata(self, request: bytes, context: Context) -> bytes:
        sent = [(key, value) for key, value in context.invocation_metadata() or () if key.startswith("x-")]
        await context.send_initial_metadata([(f"first-{key}", value) for key, value in sent])
        context.set_trailing_metadata([(f"last-{key}", value) for key, value in sent])
        return request

    async def reject(self, request: bytes, context: Context) -> bytes:
        await context.abort(grpc.StatusCode.FAILED_PRECONDITION, request.decode())

    async def hang(self, request: bytes, context: Context) -> bytes:
        self.begun.set()
        try:
            await asyncio.Event().wait()
        finally:
            self.ended.set()
        return request

    @eager
    async def soon(self, request: bytes, context: Context) -> bytes:
        """Respond immediately, after yielding to other tasks, never, or with an error."""
        token = current_request.set(request)
        if request == b"hang":
            return await self.hang(request, context)
        if request == b"fail":
            raise ValueError(request)
        if request == b"wait":
            await asyncio.sleep(0)
            await asyncio.get_running_loop().run_in_executor(None, bytes)
        response = current_request.get()
        current_request.reset(token)
        return response

    def add(self, server: grpc.aio.Server) -> None:
        handlers: dict[str, grpc.RpcMethodHandler[bytes, bytes]] = {
            "ModelInfer": grpc.unary_unary_rpc_method_handler(self.echo),
            "ModelReady": grpc.unary_unary_rpc_method_handler(self.echo),  # a bulky one
            "ModelStreamInfer": grpc.stream_stream_rpc_method_handler(self.echo_each),
            "ServerReady": grpc.stream_unary_rpc_method_handler(self.count),
            "RepositoryModelLoad": grpc.stream_unary_rpc_method_handler(self.take_each),
            "ModelConfig": grpc.unary_stream_rpc_method_handler(self.pages),
            "RepositoryModelUnload": grpc.stream_stream_rpc_method_handler(self.post_pages),
            "ServerMetadata": grpc.unary_unary_rpc_method_handler(self.echo_metadata),
            "ModelMetadata": grpc.unary_unary_rpc_method_handler(self.reject),
            "ServerLive": grpc.unary_unary_rpc_method_handler(self.hang),
            "RepositoryIndex": grpc.unary_unary_rpc_method_handler(self.soon),
        }
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(NAME, handlers),))


@pytest.fixture
def service() -> EchoService:
    return EchoService()


@pytest.fixture
def run(front: Front, service: EchoService) -> Run:
    @asynccontextmanager
    async def running() -> AsyncIterator[tuple[grpc.aio.Channel, RpcServer]]:
        binding, metrics = ServiceBinding(NAME, service.add, large_methods=("ModelReady",)), GrpcMetrics(CollectorRegistry())
        access = AccessConfig()
        async with (
            rpc_server(host="127.0.0.1", port=0, services=[binding], metrics=metrics, access=access, front=front) as server,
            open_channel(f"127.0.0.1:{server.port}", has_retries=False) as channel,
        ):
            yield channel, server

    return running


def unary(channel: grpc.aio.Channel, method: str) -> Unary:
    return channel.unary_unary(f"/{NAME}/{method}")


@pytest.mark.parametrize("size", [0, 1, LARGE - 5, LARGE, 3 * LARGE + 1, (16 << 20) - 1, 16 << 20])
async def test_messages_of_every_size_survive_a_round_trip(size: int, run: Run) -> None:
    message = random.Random(size).randbytes(size)
    async with run() as (channel, _):
        assert await unary(channel, "ModelInfer")(message, timeout=60) == message
        each: Many = channel.stream_stream(f"/{NAME}/ModelStreamInfer")
        assert [response async for response in each(iter([b"", message, b"x"]), timeout=60)] == [b"", message, b"x"]


async def test_more_large_requests_than_are_received_at_once_all_arrive(run: Run) -> None:
    async with run() as (channel, _):
        count: grpc.aio.StreamUnaryMultiCallable[bytes, bytes] = channel.stream_unary(f"/{NAME}/ServerReady")
        message = b"m" * (2 << 20)
        responses = await asyncio.gather(*(count(iter([message, message]), timeout=120) for _ in range(20)))
    assert responses == [str(4 << 20).encode()] * 20


@pytest.mark.parametrize("compression", [None, grpc.Compression.Gzip])
async def test_stream_messages_reach_their_handler_in_order_whether_or_not_it_is_waiting(
    compression: grpc.Compression | None, run: Run, service: EchoService
) -> None:
    messages = [b"", b"a", b"b" * 3 * LARGE, b"c", b"d" * 500, b"e"]  # short messages are not compressed
    async with run() as (channel, _):
        each: grpc.aio.StreamUnaryMultiCallable[bytes, bytes] = channel.stream_unary(f"/{NAME}/RepositoryModelLoad")
        call, taken = each(timeout=60, compression=compression), []
        for message in messages:
            await call.write(message)
            taken.append(await service.taken.get())
        for message in messages:
            await call.write(message)
        await call.done_writing()
        assert await call == b"all"
    taken += [service.taken.get_nowait() for _ in range(service.taken.qsize())]
    assert taken == [b"mine:" + message for message in messages] * 2


async def test_a_message_that_is_rejected_ends_its_stream_and_no_other_call(run: Run, service: EchoService) -> None:
    async def sent() -> AsyncIterator[bytes]:
        yield b"good"
        await service.taken.get()
        yield b"bad"
        yield b"late"

    async with run() as (channel, _):
        each: grpc.aio.StreamUnaryMultiCallable[bytes, bytes] = channel.stream_unary(f"/{NAME}/RepositoryModelLoad")
        call = each(sent(), timeout=60)
        assert await call.code() is not grpc.StatusCode.OK  # grpcio reports its own status if a write races with the call's end
        assert await unary(channel, "ModelInfer")(b"x", timeout=60) == b"x"
    assert service.taken.empty()


async def test_a_method_with_large_requests_is_called_like_any_other(run: Run) -> None:
    async with run() as (channel, _):
        ready = unary(channel, "ModelReady")
        messages = [b"", b"x", *(b"m" * (2 << 20) for _ in range(20)), b"y"]
        assert await asyncio.gather(*(ready(message, timeout=120) for message in messages)) == messages
        with pytest.raises(grpc.aio.AioRpcError, match="is missing"):
            await channel.stream_unary(f"/{NAME}/ModelReady")(iter([]), timeout=60)


async def test_a_server_that_takes_no_prompts_rejects_prompt_sized_messages(front: Front, service: EchoService) -> None:
    binding, metrics = ServiceBinding(NAME, service.add), GrpcMetrics(CollectorRegistry())
    async with (
        rpc_server(host="127.0.0.1", port=0, services=[binding], metrics=metrics, access=AccessConfig(), front=front) as server,
        open_channel(f"127.0.0.1:{server.port}", has_retries=False) as channel,
    ):
        report = b"r" * (2 << 20)
        assert await unary(channel, "ModelInfer")(report, timeout=60) == report
        with pytest.raises(grpc.aio.AioRpcError) as rejected:
            await unary(channel, "ModelInfer")(report + b"r", timeout=60)
    assert rejected.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED


async def test_long_tokens_cause_no_errors(run: Run) -> None:
    async with run() as (channel, _):
        call = unary(channel, "ModelInfer")
        token = (("authorization", f"Bearer {'a' * 40_000}"),)
        assert await asyncio.gather(*[call(b"x", timeout=20, metadata=token) for _ in range(20)]) == [b"x"] * 20


async def test_metadata_travels_both_ways_binary_values_too(run: Run) -> None:
    sent = (("x-name", "ada"), ("x-some-bin", bytes(range(256))), ("x-empty-bin", b""))
    async with run() as (channel, _):
        call = unary(channel, "ServerMetadata")(b"", metadata=sent, timeout=HANG_TIMEOUT_S)
        first, last = await call.initial_metadata(), await call.trailing_metadata()
    assert {(key.removeprefix("first-"), value) for key, value in first if key.startswith("first-")} == set(sent)
    assert {(key.removeprefix("last-"), value) for key, value in last if key.startswith("last-")} == set(sent)


@pytest.mark.parametrize("text", ["", "plain", "100 % full — später\n", "a" * 2000])
async def test_any_rejection_message_arrives_intact(text: str, run: Run) -> None:
    async with run() as (channel, _):
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await unary(channel, "ModelMetadata")(text.encode(), timeout=HANG_TIMEOUT_S)
    assert (caught.value.code(), caught.value.details()) == (grpc.StatusCode.FAILED_PRECONDITION, text)


@pytest.mark.parametrize("compression", [grpc.Compression.Gzip, grpc.Compression.Deflate])
async def test_compressed_requests_are_read(compression: grpc.Compression, run: Run) -> None:
    async with run() as (channel, _):
        assert await unary(channel, "ModelInfer")(b"z" * LARGE, compression=compression, timeout=HANG_TIMEOUT_S) == b"z" * LARGE


async def test_a_stalled_reader_blocks_only_its_own_writer(run: Run, service: EchoService) -> None:
    async with run() as (channel, _):
        pages: grpc.aio.UnaryStreamMultiCallable[bytes, bytes] = channel.unary_stream(f"/{NAME}/ModelConfig")
        call = pages(b"", timeout=120)
        assert await call.read() == b"p" * LARGE
        for _ in range(20):
            await unary(channel, "ModelInfer")(b"", timeout=HANG_TIMEOUT_S)
        assert service.written < PAGES / 4
        read = 1
        while await call.read() is not grpc.aio.EOF:
            read += 1
    assert read == PAGES


async def test_a_client_that_does_not_read_gets_backpressure_and_then_all_responses_in_order(run: Run, service: EchoService) -> None:
    async with run() as (channel, _):
        each: grpc.aio.StreamStreamMultiCallable[bytes, bytes] = channel.stream_stream(f"/{NAME}/RepositoryModelUnload")
        call = each(timeout=120)
        await call.initial_metadata()
        for number in range(PAGES):
            await call.write(b"%d" % number)
        await call.done_writing()
        assert await unary(channel, "ModelInfer")(b"x", timeout=HANG_TIMEOUT_S) == b"x"
        assert 0 < service.written < PAGES / 4
        assert [page.rstrip(b"p") async for page in call] == [b"%d" % number for number in range(PAGES)]


async def test_a_cancelled_call_ends_its_handler_wherever_it_waits(run: Run, service: EchoService) -> None:
    async with run() as (channel, _):
        call = unary(channel, "ServerLive")(b"")
        async with asyncio.timeout(60):
            await service.begun.wait()
            call.cancel()
            await service.ended.wait()


async def test_handlers_that_usually_respond_immediately_can_still_wait_and_fail(run: Run, service: EchoService) -> None:
    async with run() as (channel, _):
        soon = unary(channel, "RepositoryIndex")
        hanging = soon(b"hang", timeout=60)
        responses = await asyncio.gather(*(soon(word, timeout=60) for word in (b"wait", b"fail", b"now", b"wait")), return_exceptions=True)
        await service.begun.wait()
        hanging.cancel()
        await asyncio.wait_for(service.ended.wait(), 60)
        with pytest.raises(grpc.aio.AioRpcError) as late:
            await soon(b"hang", timeout=0.05)
    assert [responses[0], *responses[2:]] == [b"wait", b"now", b"wait"]
    assert isinstance(responses[1], grpc.aio.AioRpcError)
    assert responses[1].code() is grpc.StatusCode.INTERNAL
    assert late.value.code() is grpc.StatusCode.DEADLINE_EXCEEDED


async def test_a_client_with_threads_is_served_as_well(run: Run) -> None:
    async with run() as (_, server):
        responses = list[bytes]()

        def call() -> None:
            with grpc.insecure_channel(f"127.0.0.1:{server.port}") as channel:
                each: grpc.StreamStreamMultiCallable[bytes, bytes] = channel.stream_stream(f"/{NAME}/ModelStreamInfer")
                responses.extend(each(iter([b"a", b"b"]), timeout=HANG_TIMEOUT_S))

        await asyncio.to_thread(call)
    assert responses == [b"a", b"b"]


# --- byte by byte ---------------------------------------------------------------------------------


class RawClient:
    """A blocking HTTP/2 client that sends whatever frames the test gives it."""

    def __init__(self, port: int) -> None:
        self.h2 = ngh2.Connection(ngh2.Role.CLIENT, ngh2.Configuration())
        self.h2.initiate_connection({})
        self._socket = socket.create_connection(("127.0.0.1", port), timeout=HANG_TIMEOUT_S)

    def ask(self, method: str, *more: tuple[bytes, bytes]) -> int:
        path = (b":path", f"/{NAME}/{method}".encode())
        usual = [(b":method", b"POST"), (b":scheme", b"http"), path, (b":authority", b"x"), (b"content-type", b"application/grpc")]
        return self.h2.send_request([*usual, *more])

    def send(self) -> None:
        self._socket.sendall(self.h2.data_to_send())

    def status(self) -> dict[bytes, bytes]:
        """Return the status of the next call to end."""
        self.send()
        while data := self._socket.recv(65536):
            self.h2.receive_data(data)
            for event in self.h2.events():
                if isinstance(event, ngh2.ResponseReceived | ngh2.TrailersReceived) and b"grpc-status" in (found := dict(event.headers)):
                    return found
            self.send()
        raise ConnectionResetError

    def read_to_end(self) -> None:
        """Raise ConnectionError once the server has closed the connection."""
        while self._socket.recv(65536):
            pass
        raise ConnectionResetError

    def close(self) -> None:
        self._socket.close()


type BidiCall[T] = Callable[[Callable[[RawClient], T]], Awaitable[T]]


@pytest.fixture
def raw_client[T](run: Run) -> BidiCall[T]:
    """Run a raw client against a server, then check that the server still serves others."""

    async def open_bidi(bidi: Callable[[RawClient], T]) -> T:
        def in_thread() -> T:
            with closing(RawClient(server.port)) as client:
                return bidi(client)

        async with run() as (channel, server):
            result = await asyncio.to_thread(in_thread)
            assert await unary(channel, "ModelInfer")(b"others", timeout=HANG_TIMEOUT_S) == b"others"
            return result

    return open_bidi


@pytest.mark.slow
async def test_a_message_that_decompresses_past_the_limit_is_rejected_and_others_are_served(run: Run) -> None:
    async with run() as (channel, _):
        ask = unary(channel, "ModelInfer")
        each: Many = channel.stream_stream(f"/{NAME}/ModelStreamInfer")
        sizes = [LARGE, 2 << 20, (16 << 20) + 1] * 8
        calls = [ask(bytes(size), compression=grpc.Compression.Gzip, timeout=120) for size in sizes]
        responses = await asyncio.gather(*calls, return_exceptions=True)
        with pytest.raises(grpc.aio.AioRpcError) as rejected:
            assert [response async for response in each(iter([bytes((16 << 20) + 1)]), compression=grpc.Compression.Gzip, timeout=60)]
    codes = [response.code() if isinstance(response, grpc.aio.AioRpcError) else len(cast("bytes", response)) for response in responses]
    assert codes == [LARGE, 2 << 20, grpc.StatusCode.RESOURCE_EXHAUSTED] * 8
    assert rejected.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED


async def test_an_unknown_compression_is_rejected_with_the_supported_ones(raw_client: BidiCall[dict[bytes, bytes]], front: Front) -> None:
    def bidi(client: RawClient) -> dict[bytes, bytes]:
        client.h2.send_data(client.ask("ModelInfer", (b"grpc-encoding", b"zebra")), b"\1\0\0\0\1z", end_stream=True)
        return client.status()

    status = await raw_client(bidi)
    if front == "native":
        assert (status[b"grpc-status"], status[b"grpc-accept-encoding"]) == (b"12", b"identity,deflate,gzip")
    else:
        assert status[b"grpc-status"] == b"13"  # whatever its own protocol says


async def test_rapid_stream_resets_close_the_senders_connection(raw_client: BidiCall[bool], front: Front) -> None:
    def is_cut(client: RawClient) -> bool:
        try:
            for _ in range(1_000 if front == "native" else 50):
                begun = [client.ask("ServerLive") for _ in range(50)]
                client.send()
                for stream in begun:
                    client.h2.reset_stream(stream, ngh2.ErrorCode.CANCEL)
                client.send()
            if front == "native":  # the sockets' buffers can hold all the frames, so the server may not have read them yet
                client.read_to_end()
        except ConnectionError:
            return True
        return False

    assert await raw_client(is_cut) or front == "grpc"


@pytest.mark.theory
@pytest.mark.sweep(0)
async def test_ten_thousand_concurrent_connections_are_all_served(run: Run) -> None:
    count = 10_000
    if resource.getrlimit(resource.RLIMIT_NOFILE)[1] < count + 1_000:
        pytest.skip("this system allows a process fewer open files (ulimit -Hn)")
    raise_open_file_limit()
    async with run() as (channel, server):
        arguments = (Path(__file__).with_name("many_clients.py"), str(server.port), f"/{NAME}/ModelInfer", str(count))
        clients = await asyncio.create_subprocess_exec(sys.executable, *arguments, stdout=asyncio.subprocess.PIPE)
        assert int((await clients.communicate())[0]) == count
        assert await unary(channel, "ModelInfer")(b"others", timeout=60) == b"others"
