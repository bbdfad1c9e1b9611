"""The connections to a model server."""

import asyncio
import random
import socket
import struct
from contextlib import closing, suppress

import pytest

from roost.infra.http.client import HttpClient
from roost.worker.engines.upstream.pool import BATCH_MAX_PARTS, UNBATCHED_READS, ConnectionPool


async def test_closing_the_pool_also_closes_a_connection_whose_response_has_not_ended():
    disconnected = asyncio.Event()

    async def serve(reader, writer):
        with closing(writer), suppress(ConnectionResetError):
            writer.write(b"HTTP/1.1 200 OK\r\n\r\ndata: [DONE]\n\n")
            await reader.read()
        disconnected.set()

    async with await asyncio.start_server(serve, "127.0.0.1") as server, HttpClient() as client:
        pool = ConnectionPool(client, f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}")
        exchange = pool.send("POST", "/v1/completions", (), b"{}", lambda: None)
        while not exchange.status:
            await exchange.changed()
        pool.close()
        assert exchange.error is not None
        await disconnected.wait()
    assert not exchange.is_complete


async def test_on_shared_cores_only_the_middle_of_a_stream_waits_and_only_for_a_few_parts(monkeypatch):
    monkeypatch.setattr("roost.worker.engines.upstream.pool.SHARED_CORES_BATCH_S", 3600)
    writers, arrived = asyncio.Queue(), asyncio.Queue()

    async def wakes(part):
        changed = exchange.changed()
        writer.write(b"%x\r\n%s\r\n" % (len(part), part))
        await arrived.get()
        return changed.done()

    async with await asyncio.start_server(lambda _, writer: writers.put_nowait(writer), "127.0.0.1") as server, HttpClient() as client:
        pool = ConnectionPool(client, f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}", shares_cores=True)
        exchange = pool.send("POST", "/v1/completions", (), b"{}", lambda: arrived.put_nowait(None))
        with closing(await writers.get()) as writer, closing(pool):
            writer.write(b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n")
            await arrived.get()
            for _ in range(UNBATCHED_READS):
                assert await wakes(b"a")
                assert exchange.take() == b"a"
            assert [await wakes(b"b") for _ in range(BATCH_MAX_PARTS)] == [False] * (BATCH_MAX_PARTS - 1) + [True]
            assert exchange.take() == b"b" * BATCH_MAX_PARTS
            assert not await wakes(b"c")
            assert await wakes(b"")
            assert (exchange.take(), exchange.is_complete) == (b"c", True)


@pytest.mark.parametrize("ending", ["whole", "cut", "reset"])
async def test_a_slow_reader_holds_the_server_back_and_a_broken_body_never_counts_as_complete(ending):
    body = random.randbytes(20_000_000)

    async def serve(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        length = b"" if ending == "reset" else b"content-length: %d\r\n" % (len(body) + (ending == "cut"))
        writer.write(b"HTTP/1.1 200 OK\r\n%s\r\n%s" % (length, body))
        await all_read.wait()
        if ending == "reset":
            writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        writer.close()

    all_read, received = asyncio.Event(), bytearray()
    async with await asyncio.start_server(serve, "127.0.0.1") as server, HttpClient() as client:
        pool = ConnectionPool(client, f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}")
        exchange = pool.send("GET", "/", (), b"", lambda: None)
        await asyncio.sleep(0.1)
        while not (exchange.is_complete or exchange.error):
            if not exchange.buffered_bytes:
                await exchange.changed()
            part = exchange.take()
            assert len(part) < len(body) / 4
            received += part
            if len(received) == len(body):
                all_read.set()
    assert (received == body, exchange.is_complete, pool.running) == (True, ending == "whole", set())
