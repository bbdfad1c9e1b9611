"""A client that connects during shutdown is served or rejected, never left hanging."""

import asyncio
import contextlib
import socket
from collections.abc import Callable, Coroutine

import pytest
import uvloop
from hang_timeout import HANG_TIMEOUT_S

from roost.infra.process.addresses import stop_listening

Runs = Callable[[Coroutine[None, None, None]], None]


class Greeting(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport.close()


async def connect_and_stop(turns: int) -> None:
    loop = asyncio.get_running_loop()
    server = await loop.create_server(Greeting, "127.0.0.1", 0)
    with socket.create_connection(server.sockets[0].getsockname()) as client:
        for _ in range(turns):
            await asyncio.sleep(0)
        await stop_listening([server])
        client.setblocking(False)
        with contextlib.suppress(ConnectionResetError):
            assert await asyncio.wait_for(loop.sock_recv(client, 1), HANG_TIMEOUT_S) == b""
        await stop_listening([server])


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
@pytest.mark.parametrize("turns", range(5))
def test_a_connection_that_comes_as_a_server_stops_is_not_forgotten(run: Runs, turns: int) -> None:
    run(connect_and_stop(turns))
