"""Stop asyncio servers from listening without leaking connections that were just accepted."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable


async def stop_listening(servers: Iterable[asyncio.Server]) -> None:
    """Stop accepting connections, and wait until every accepted connection has reached its protocol. Idempotent.

    `asyncio.Server.close` alone loses a connection accepted in the same loop iteration, which stays open until garbage collection.
    """
    closing = list(servers)
    loop = asyncio.get_running_loop()
    for server in closing:
        for listening in server.sockets:
            loop.remove_reader(listening)
    for _ in range(2):  # iteration 1 creates the transport, iteration 2 calls `connection_made`
        await asyncio.sleep(0)
    for server in closing:
        server.close()
