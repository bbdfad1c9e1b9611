"""Behaviour specific to the native server: graceful connection closing, and parsing arbitrary input."""

import asyncio
import os
import random
from collections.abc import AsyncIterable, Callable, Iterator
from typing import cast

import grpc
import ngh2
import pytest
from prometheus_client import CollectorRegistry

from roost.infra.auth.guard import AccessConfig
from roost.infra.rpc.channels import open_channel
from roost.infra.rpc.h2.server.connection import NativeConnection
from roost.infra.rpc.h2.server.listener import NativeListener
from roost.infra.rpc.incoming import Incoming
from roost.infra.rpc.server import ServiceBinding, rpc_server
from roost.infra.rpc.streams import open_poster, stream_tasks
from roost.infra.telemetry.metrics import GrpcMetrics

MUTATED_STREAMS = int(os.environ.get("MUTATED_STREAMS", "500"))  # a million take minutes: --timeout 0
PREFACE_BYTES = 24
Context = grpc.aio.ServicerContext[bytes, bytes]


async def echo(request: bytes, context: Context) -> bytes:
    await asyncio.sleep(0)
    return request


async def echo_each(requests: AsyncIterable[bytes], context: Context) -> None:
    async with stream_tasks():
        await Incoming(requests, bytes).each(await open_poster(context))


def add(server: grpc.aio.Server) -> None:
    handlers: dict[str, grpc.RpcMethodHandler[bytes, bytes]] = {
        "Schedule": grpc.unary_unary_rpc_method_handler(echo),
        "ScheduleStream": grpc.stream_stream_rpc_method_handler(echo_each),
    }
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("roost.v1.Scheduler", handlers),))


async def test_no_call_fails_when_connections_are_closed_gracefully_under_load() -> None:
    calls = 0
    metrics, access = GrpcMetrics(CollectorRegistry()), AccessConfig()
    async with (
        rpc_server(
            host="127.0.0.1", port=0, services=[ServiceBinding("roost.v1.Scheduler", add)], metrics=metrics, access=access, front="native"
        ) as server,
        open_channel(f"127.0.0.1:{server.port}", has_retries=False) as channel,
    ):
        call: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary("/roost.v1.Scheduler/Schedule")
        listener, drained = cast("NativeListener", server._listener), set[NativeConnection]()

        async def caller() -> None:
            nonlocal calls
            while len(drained) < 20:
                assert await call(b"x", timeout=60) == b"x"
                calls += 1

        async with asyncio.TaskGroup() as tasks:
            for _ in range(32):
                tasks.create_task(caller())
            while len(drained) < 20:
                await call(b"x", timeout=60)
                for connection in listener.connections - drained:
                    connection.drain()
                    drained.add(connection)
    assert calls > 20


class Wire(asyncio.Transport):
    """A transport that accepts all writes."""

    def __init__(self) -> None:
        super().__init__({"peername": ("127.0.0.1", 1)})
        self.is_closed = False

    def write(self, data: bytes | bytearray | memoryview) -> None:
        assert data

    def close(self) -> None:
        self.is_closed = True

    abort = close

    def is_closing(self) -> bool:
        return self.is_closed


def valid_stream() -> bytes:
    """Return the bytes that a well-behaved client sends for a few calls."""
    client = ngh2.Connection(ngh2.Role.CLIENT, ngh2.Configuration())
    client.initiate_connection({})
    for timeout, path in (
        (b"1S", b"/roost.v1.Scheduler/Schedule"),
        (b"20m", b"/roost.v1.Scheduler/Nothing"),
        (b"9H", b"/roost.v1.Scheduler/ScheduleStream"),
    ):
        headers = [(b":method", b"POST"), (b":scheme", b"http"), (b":path", path), (b":authority", b"x"), (b"te", b"trailers")]
        stream = client.send_request([*headers, (b"content-type", b"application/grpc"), (b"grpc-timeout", timeout), (b"x-bin", b"aGk")])
        client.send_data(stream, b"\0\0\0\0\x05hello" * (3 if path.endswith(b"Stream") else 1), end_stream=True)
    client.ping()
    return client.data_to_send()


def mutations(rng: random.Random, count: int) -> Iterator[bytes]:
    good = valid_stream()
    for _ in range(count):
        stream = bytearray(good)
        for _ in range(rng.randint(1, 6)):
            at, kind = rng.randrange(0 if rng.random() < 0.1 else 24, max(25, len(stream))), rng.random()
            if kind < 0.6 and at < len(stream):
                stream[at] = rng.randrange(256)
            elif kind < 0.8:
                del stream[at : at + rng.randint(1, 9)]
            else:
                stream[at:at] = rng.randbytes(rng.randint(1, 9))
        yield bytes(stream)


def mutated_frames(rng: random.Random, count: int) -> Iterator[bytes]:
    """Mutate the type, stream, flags or payload of frames, or duplicate, move or drop them. Framing stays valid, so parsing continues."""
    good, frames = valid_stream(), list[bytes]()
    rest = good[PREFACE_BYTES:]
    while rest:
        size = 9 + int.from_bytes(rest[:3])
        frames.append(rest[3:size])
        rest = rest[size:]
    for _ in range(count):
        sent = frames.copy()
        for _ in range(rng.randint(1, 3)):
            at = rng.randrange(1, len(sent))
            frame = bytearray(sent.pop(at) if rng.random() < 0.7 else sent[at])
            place, values = rng.choice([(0, 11), (1, 64), (5, 9), (rng.randrange(len(frame)), 256)])
            frame[place] = rng.randrange(values)
            if rng.random() < 0.3:
                frame[6:] = rng.randbytes(rng.choice([0, 4, 5, 8, 12]))
            if rng.random() < 0.9:
                sent.insert(rng.choice([at, rng.randint(1, len(sent))]), bytes(frame))
        yield good[:PREFACE_BYTES] + b"".join((len(frame) - 6).to_bytes(3) + frame for frame in sent)


@pytest.mark.parametrize("mutated", [mutations, mutated_frames])
async def test_any_input_gets_a_response_or_closes_only_its_own_connection(
    mutated: Callable[[random.Random, int], Iterator[bytes]],
) -> None:
    seed = 7
    print(f"seed {seed}, {MUTATED_STREAMS} streams")
    rng, escaped = random.Random(seed), list[dict[str, object]]()
    asyncio.get_running_loop().set_exception_handler(lambda _, what: escaped.append(what))
    listener = NativeListener((), max_message_bytes=1024, shares_port=False)
    add(listener.registry)
    for stream in mutated(rng, MUTATED_STREAMS):
        connection, wire = NativeConnection(listener, max_age_s=600), Wire()
        connection.connection_made(wire)
        at = 0
        while at < len(stream) and not wire.is_closed:
            size = rng.randint(1, len(stream))
            connection.data_received(stream[at : at + size])
            at += size
            await asyncio.sleep(0)
        for _ in range(rng.randint(0, 5)):
            await asyncio.sleep(0)
        connection.connection_lost(None)
    await listener.stop(0)
    assert not escaped
    assert not listener.connections


async def test_a_connection_whose_handshake_outlasts_the_server_is_closed() -> None:
    listener = NativeListener([], max_message_bytes=1000, shares_port=False)
    late, wire = NativeConnection(listener, max_age_s=600), Wire()
    await listener.stop(0)
    late.connection_made(wire)
    assert wire.is_closed
    late.connection_lost(None)
