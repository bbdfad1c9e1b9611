"""gRPC message framing on an HTTP/2 stream: a compression flag, a 4-byte length, and the message."""

from __future__ import annotations

import struct
import zlib
from collections.abc import Sequence
from typing import Final

PREFIX: Final = struct.Struct(">BI")
_SHORT: Final = [PREFIX.pack(0, size) for size in range(512)]  # precomputed prefixes for small messages
_PREFIX_BYTES: Final = 5
ACCEPTED: Final = "identity,deflate,gzip"
_WINDOW_BITS: Final = {b"gzip": 31, b"deflate": 15}  # zlib's `wbits` for each format


class NotGrpc(Exception):
    """The stream violates the gRPC protocol, or uses an unsupported feature."""


class TooLarge(Exception):
    """A message exceeds the size limit."""

    def __init__(self, size: int | None, longest: int) -> None:
        super().__init__(f"message too large{'' if size is None else f' ({size} bytes)'}; the limit is {longest} bytes")


class Packed:
    """A compressed message, which may expand 1,000-fold."""

    __slots__ = ("_bits", "_body", "_longest")

    def __init__(self, body: bytes, bits: int, longest: int) -> None:
        self._body = body
        self._bits = bits
        self._longest = longest

    def __len__(self) -> int:
        return len(self._body)

    def unpack(self) -> bytes:
        """Decompress the message. Raises TooLarge, NotGrpc."""
        unpacking = zlib.decompressobj(self._bits)
        try:
            message = unpacking.decompress(self._body, self._longest + 1)
        except zlib.error as error:
            raise NotGrpc(f"a message cannot be decompressed: {error}") from error
        if len(message) > self._longest:
            raise TooLarge(None, self._longest)
        if not unpacking.eof:
            raise NotGrpc("a message cannot be decompressed: it is truncated")
        return message


def framed(message: bytes) -> bytes:
    """Prefix a message with its gRPC frame header."""
    return _prefix(len(message)) + message


def _prefix(size: int) -> bytes:
    return _SHORT[size] if size < len(_SHORT) else PREFIX.pack(0, size)


class MessageReader:
    """Splits a byte stream into gRPC messages. `pending_size` is the length of the incomplete message, or 0 if unknown."""

    __slots__ = ("_encoding", "_held", "_longest", "awaited")

    def __init__(self, longest: int, encoding: bytes = b"identity") -> None:
        """Create a reader. Raises NotGrpc for an unsupported `encoding`."""
        if encoding != b"identity" and encoding not in _WINDOW_BITS:
            raise NotGrpc(f"grpc-encoding {encoding.decode('latin-1')!r} is not supported; use one of {ACCEPTED}")
        self._longest = longest
        self._encoding = encoding
        self._held = bytearray()
        self.awaited = 0

    def feed(self, data: bytes) -> Sequence[bytes | Packed]:
        """Add bytes and return the messages that they complete, in order. Raises TooLarge, NotGrpc."""
        if not self._held and (message := only_message(data, self._longest)) is not None:
            return (message,)
        self._held += data
        return self._whole()

    @property
    def is_amid(self) -> bool:
        """Whether an incomplete message is buffered."""
        return bool(self._held)

    def _whole(self) -> Sequence[bytes | Packed]:
        held, found, start = self._held, list[bytes | Packed](), 0
        self.awaited = 0
        with memoryview(held) as view:
            while len(held) - start >= _PREFIX_BYTES:
                flag, size = PREFIX.unpack_from(held, start)
                if size > self._longest:
                    raise TooLarge(size, self._longest)
                end = start + _PREFIX_BYTES + size
                if end > len(held):
                    self.awaited = size
                    break
                found.append(self._as_it_came(flag, bytes(view[start + _PREFIX_BYTES : end])))
                start = end
        del held[:start]
        return found

    def _as_it_came(self, flag: int, body: bytes) -> bytes | Packed:
        if not flag:
            return body
        bits = _WINDOW_BITS.get(self._encoding)
        if flag != 1 or bits is None:
            raise NotGrpc("a message is marked as compressed, but grpc-encoding names no compression")
        return Packed(body, bits, self._longest)


def only_message(data: bytes, longest: int) -> bytes | None:
    """Return the message if `data` is exactly one uncompressed message (the common case), else None."""
    size = len(data) - _PREFIX_BYTES
    return data[_PREFIX_BYTES:] if 0 <= size <= longest and data.startswith(_prefix(size)) else None
