"""How a server of asyncio's stops listening without losing anybody."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable


async def stop_listening(servers: Iterable[asyncio.Server]) -> None:
    """Takes no new connection, and returns when the protocols of those that were taken know of them. Idempotent.

    `asyncio.Server.close` alone forgets a connection that was accepted in the same turn of the event loop: nobody hears of it, and it stays
    open until its memory is collected.
    """
    closing = list(servers)
    loop = asyncio.get_running_loop()
    for server in closing:
        for listening in server.sockets:
            loop.remove_reader(listening)
    for _ in range(2):  # in the first a connection gets its transport, in the second its protocol is told
        await asyncio.sleep(0)
    for server in closing:
        server.close()
