"""uvloop closes the transport of a cancelled connect without telling its protocol."""

import asyncio
import socket
from contextlib import suppress

import uvloop

from roost.infra.rpc.h2.client.connection import ClientConnection


def test_a_connect_that_is_cancelled_at_any_point_leaves_no_failing_timer(monkeypatch):
    monkeypatch.setattr("roost.infra.rpc.h2.keepalive.KEEPALIVE_S", 0.001)
    errors = []

    async def cancel_after(iterations, address):
        connection = ClientConnection("server", "http", on_retired=lambda _: None, on_lost=lambda _: None)
        connection.ready.cancel()
        connecting = asyncio.ensure_future(connection.open(*address, None))
        for _ in range(iterations):
            await asyncio.sleep(0)
        connecting.cancel()
        with suppress(asyncio.CancelledError):
            await connecting
            connection.close()

    async def main():
        asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
        with socket.create_server(("127.0.0.1", 0)) as server:
            for iterations in range(10):
                await cancel_after(iterations, server.getsockname())
            for _ in range(10):
                await asyncio.sleep(0.002)

    uvloop.run(main())
    assert errors == []
