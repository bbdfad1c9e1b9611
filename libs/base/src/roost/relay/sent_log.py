"""Keep the server-sent events that a client has received, unparsed and compressed, for failover to another worker. No IO."""

import zlib
from typing import Final

BLOCK_BYTES: Final = 16 * 1024  # events repeat most of their bytes, so a block shrinks to about a twentieth


class SentLog:
    """A compressed copy of the server-sent events that one client has received, kept for failover."""

    __slots__ = ("_blocks", "_tail")

    def __init__(self) -> None:
        self._blocks: list[bytes] = []
        self._tail = bytearray()

    def add(self, events: bytes) -> None:
        """Append complete server-sent events to the log."""
        self._tail += events
        if len(self._tail) >= BLOCK_BYTES:
            self._blocks.append(zlib.compress(self._tail, 1))
            self._tail = bytearray()

    def read(self) -> bytes:
        """Return all logged server-sent events, decompressed."""
        return b"".join([*map(zlib.decompress, self._blocks), self._tail])

    def __bool__(self) -> bool:
        return bool(self._tail or self._blocks)
