"""Open COUNT connections, call an echo on each, and print how many responded: `python many_clients.py PORT METHOD COUNT`.

This is a separate program because one process may not have enough file descriptors for both ends.
"""

import asyncio
import sys
from typing import cast

import ngh2

AT_ONCE = 200  # connections that open or call concurrently: below the server's backlog, so that none times out


class EchoClient(asyncio.Protocol):
    """A client that acknowledges pings. `is_answered` is False if the connection ends before the response."""

    def __init__(self) -> None:
        self._h2 = ngh2.Connection(ngh2.Role.CLIENT, ngh2.Configuration())
        self.is_connected = asyncio.Event()
        self.is_answered: asyncio.Future[bool] = asyncio.get_running_loop().create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._h2.initiate_connection({})
        self._transport.write(self._h2.data_to_send())

    def call(self, method: bytes) -> asyncio.Future[bool]:
        headers = [(b":method", b"POST"), (b":scheme", b"http"), (b":path", method), (b":authority", b"x"), (b"te", b"trailers")]
        stream = self._h2.send_request([*headers, (b"content-type", b"application/grpc")])
        self._h2.send_data(stream, b"\0\0\0\0\5hello", end_stream=True)
        self._transport.write(self._h2.data_to_send())
        return self.is_answered

    def data_received(self, data: bytes) -> None:
        self.is_connected.set()
        self._h2.receive_data(data)
        for event in self._h2.events():
            if isinstance(event, ngh2.ResponseReceived | ngh2.TrailersReceived) and b"grpc-status" in dict(event.headers):
                self.is_answered.set_result(dict(event.headers)[b"grpc-status"] == b"0")
        self._transport.write(self._h2.data_to_send())

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_connected.set()
        if not self.is_answered.done():
            self.is_answered.set_result(False)


async def answered(port: int, method: bytes, count: int) -> int:
    async def opened() -> EchoClient:
        _, caller = await asyncio.get_running_loop().create_connection(EchoClient, "127.0.0.1", port)
        await caller.is_connected.wait()
        return caller

    groups = [await asyncio.gather(*(opened() for _ in range(min(AT_ONCE, count - done)))) for done in range(0, count, AT_ONCE)]
    return sum([sum(await asyncio.gather(*(caller.call(method) for caller in group))) for group in groups])


if __name__ == "__main__":
    print(asyncio.run(answered(int(sys.argv[1]), sys.argv[2].encode(), int(sys.argv[3]))))
