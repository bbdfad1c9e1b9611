"""TCP exchanges between members: one request and one response per connection, each prefixed with a 4-byte length.

Size, concurrency and duration are limited on both sides. Unreadable messages are dropped and counted.
"""

import asyncio
import ipaddress
import random
import socket
from collections.abc import Callable
from typing import Final

from roost.gossip.protocol.config import Address
from roost.gossip.protocol.counters import Counters
from roost.gossip.protocol.events import StreamRequest
from roost.gossip.protocol.wire import Rejected

SERVE_S: Final = 5.0  # timeout for an incoming exchange; enough for 4 MiB over a slow link
MAX_SERVED: Final = 32  # concurrent incoming exchanges; each member starts one every 30 s
MAX_SERVED_BYTES: Final = 16 * 2**20  # total size of all requests being read
_LENGTH_BYTES: Final = 4

StreamHandler = Callable[[bytes], bytes | None]


class Exchanges:
    """Sends and serves gossip messages over TCP (one request and response per connection), and limits incoming count and bytes."""

    def __init__(self, own: Address, family: socket.AddressFamily, *, max_bytes: int, counters: Counters) -> None:
        self._own = own
        self._family = family
        self._max_bytes = max_bytes
        self._counters = counters
        self._served = 0
        self._held_bytes = 0

    # --- server side ---

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, handler: StreamHandler) -> None:
        """Serve one gossip request on a TCP connection, which the caller closes. Errors caused by the peer are counted, never raised."""
        if self._served >= MAX_SERVED:
            self._counters.count("streams_crowded")
            return
        self._served += 1
        try:
            async with asyncio.timeout(SERVE_S):
                await self._respond(reader, writer, handler)
        except Rejected as rejected:
            self._counters.count(rejected.reason)
        except OSError, TimeoutError, asyncio.IncompleteReadError:
            self._counters.count("streams_broken")
        finally:
            self._served -= 1

    async def _respond(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, handler: StreamHandler) -> None:
        length = await self._read_length(reader)
        if self._held_bytes + length > MAX_SERVED_BYTES:
            raise Rejected("streams_crowded")
        self._held_bytes += length
        try:
            reply = handler(await reader.readexactly(length))
        finally:
            self._held_bytes -= length
        self._counters.count("stream_bytes_in", length)
        if reply is not None:
            await self._write(writer, reply)

    # --- client side ---

    async def send(self, request: StreamRequest[bytes]) -> bytes | None:
        """Send a request and return the response, or None on failure or timeout."""
        try:
            async with asyncio.timeout(request.timeout_s):
                return await self._round_trip(request)
        except Rejected as rejected:
            self._counters.count(rejected.reason)
        except OSError, TimeoutError, asyncio.IncompleteReadError, UnicodeError:  # UnicodeError: an invalid host name
            pass
        return None

    async def _round_trip(self, request: StreamRequest[bytes]) -> bytes:
        addresses = await self._resolve(request.address)
        reader, writer = await connect_to_first(addresses, request.timeout_s)
        try:
            await self._write(writer, request.data)
            reply = await reader.readexactly(await self._read_length(reader))
        finally:
            writer.close()
        self._counters.count("stream_bytes_in", len(reply))
        return reply

    async def _resolve(self, address: Address) -> list[Address]:
        """Resolve a seed to IP addresses in random order, excluding this node's own."""
        host, port = address
        if is_numeric(host):
            return [address]
        loop = asyncio.get_running_loop()
        found = await loop.getaddrinfo(host, port, family=self._family, type=socket.SOCK_STREAM)
        numeric = {(str(each[4][0]), port) for each in found} - {self._own}
        if not numeric:
            raise OSError(f"{host} resolves only to this sidecar's own address")
        shuffled = sorted(numeric)
        random.shuffle(shuffled)
        return shuffled

    # --- framing ---

    async def _read_length(self, reader: asyncio.StreamReader) -> int:
        length = int.from_bytes(await reader.readexactly(_LENGTH_BYTES))
        if length > self._max_bytes:
            raise Rejected("rejected_oversized")
        return length

    async def _write(self, writer: asyncio.StreamWriter, data: bytes) -> None:
        writer.write(len(data).to_bytes(_LENGTH_BYTES) + data)
        await writer.drain()
        self._counters.count("stream_bytes_out", len(data))


async def connect_to_first(addresses: list[Address], timeout_s: float) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Connect to the first address that accepts, splitting the timeout among them. Raises the last OSError or TimeoutError."""
    for left, address in zip(range(len(addresses), 1, -1), addresses, strict=False):
        try:
            async with asyncio.timeout(timeout_s / left):
                return await asyncio.open_connection(*address)
        except OSError, TimeoutError:
            continue
    return await asyncio.open_connection(*addresses[-1])


def is_numeric(host: str) -> bool:
    """Return whether the host is an IP address rather than a DNS name."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True
