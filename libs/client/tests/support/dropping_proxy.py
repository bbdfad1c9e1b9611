"""A TCP proxy that acts as a firewall: it drops idle connections without notifying either end."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress


class DroppingProxy:
    """Relays bytes in both directions, and tracks which of its connections it has dropped."""

    def __init__(self, to: str) -> None:
        self._host, _, self._port = to.rpartition(":")
        self._live: set[int] = set()
        self._relays: list[asyncio.Task[None]] = []
        self.address = ""
        self.connections = 0

    def drop_connections(self) -> None:
        """Silently drop all further traffic on the existing connections."""
        self._live.clear()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        self._live.add(self.connections)
        upstream_reader, upstream_writer = await asyncio.open_connection(self._host, int(self._port))
        for source, sink in ((reader, upstream_writer), (upstream_reader, writer)):
            self._relays.append(asyncio.create_task(self._relay(self.connections, source, sink)))

    async def _relay(self, number: int, source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
        with closing(sink), suppress(OSError):
            while block := await source.read(65536):
                if number in self._live:
                    sink.write(block)

    async def close(self) -> None:
        for relay in self._relays:
            relay.cancel()
        await asyncio.wait(self._relays)


@asynccontextmanager
async def proxy_to(address: str) -> AsyncIterator[DroppingProxy]:
    proxy = DroppingProxy(address)
    async with await asyncio.start_server(proxy.serve, "127.0.0.1", 0) as server:
        proxy.address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        yield proxy
        await proxy.close()
