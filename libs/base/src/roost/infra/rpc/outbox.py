"""Queue a stream's outgoing messages, so that senders never wait for a slow peer."""

import asyncio
from typing import Final

from google.protobuf.message import Message

from roost.infra.rpc.streams import Write

MAX_BYTES: Final = 16 << 20
_OVERHEAD_BYTES: Final = 512  # of one queued message


class StreamOutbox[M: Message]:
    """The unsent messages of one stream."""

    def __init__(self) -> None:
        self._queue: asyncio.Queue[tuple[M, int]] = asyncio.Queue()
        self._bytes = 0

    def offer(self, message: M) -> None:
        """Queue a message, or drop it if MAX_BYTES are waiting."""
        if self._bytes < MAX_BYTES:
            self.put(message)

    def put(self, message: M) -> None:
        """Queue a message that must not be lost. The caller bounds their number."""
        size = message.ByteSize() + _OVERHEAD_BYTES
        self._bytes += size
        self._queue.put_nowait((message, size))

    async def send_all(self, write: Write[M]) -> None:
        """Write the messages in order, until cancelled."""
        while True:
            message, size = await self._queue.get()
            await write(message)
            self._bytes -= size
