"""The connections to a model server."""

import asyncio
from contextlib import closing, suppress

from roost.worker.engines.upstream.pool import ConnectionPool


async def test_closing_the_pool_also_closes_a_connection_whose_response_has_not_ended():
    disconnected = asyncio.Event()

    async def serve(reader, writer):
        with closing(writer), suppress(ConnectionResetError):
            writer.write(b"HTTP/1.1 200 OK\r\n\r\ndata: [DONE]\n\n")
            await reader.read()
        disconnected.set()

    async with await asyncio.start_server(serve, "127.0.0.1") as server:
        pool = ConnectionPool(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}", ())
        exchange = pool.send("POST", "/v1/completions", (), b"{}", lambda: None)
        while not exchange.status:
            await exchange.changed()
        pool.close()
        assert exchange.error is not None
        await disconnected.wait()
    assert not exchange.is_complete
