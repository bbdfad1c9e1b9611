"""gRPC's messages among the bytes of an HTTP/2 stream: a flag, four bytes of length, and the message."""

from __future__ import annotations

import struct
import zlib
from collections.abc import Sequence
from typing import Final

PREFIX: Final = struct.Struct(">BI")
_SHORT: Final = [PREFIX.pack(0, size) for size in range(512)]  # the prefixes of most messages
_PREFIX_BYTES: Final = 5
ACCEPTED: Final = "identity,deflate,gzip"
_WINDOW_BITS: Final = {b"gzip": 31, b"deflate": 15}  # zlib's word for the format


class NotGrpc(Exception):
    """The stream is not gRPC's, or uses what this side has not."""


class TooLarge(Exception):
    """A message is longer than messages may be."""

    def __init__(self, size: int | None, longest: int) -> None:
        super().__init__(f"a message of {'more' if size is None else size} bytes; at most {longest} are read")


class Packed:
    """A message as it came: a thousandth of what it will be, maybe."""

    __slots__ = ("_bits", "_body", "_longest")

    def __init__(self, body: bytes, bits: int, longest: int) -> None:
        self._body = body
        self._bits = bits
        self._longest = longest

    def __len__(self) -> int:
        return len(self._body)

    def unpack(self) -> bytes:
        """Raises TooLarge, NotGrpc."""
        unpacking = zlib.decompressobj(self._bits)
        try:
            message = unpacking.decompress(self._body, self._longest + 1)
        except zlib.error as error:
            raise NotGrpc(f"a message cannot be unpacked: {error}") from error
        if len(message) > self._longest:
            raise TooLarge(None, self._longest)
        if not unpacking.eof:
            raise NotGrpc("a message cannot be unpacked: it is not whole")
        return message


def framed(message: bytes) -> bytes:
    """As it travels."""
    return _prefix(len(message)) + message


def _prefix(size: int) -> bytes:
    return _SHORT[size] if size < len(_SHORT) else PREFIX.pack(0, size)


class MessageReader:
    """State: the bytes of the message that is not whole yet. `awaited` is how long it will be, 0 where that is not known."""

    __slots__ = ("_encoding", "_held", "_longest", "awaited")

    def __init__(self, longest: int, encoding: bytes = b"identity") -> None:
        """Raises NotGrpc if messages are packed in a way that is not known here."""
        if encoding != b"identity" and encoding not in _WINDOW_BITS:
            raise NotGrpc(f"grpc-encoding {encoding.decode('latin-1')!r} is not known here; use one of {ACCEPTED}")
        self._longest = longest
        self._encoding = encoding
        self._held = bytearray()
        self.awaited = 0

    def feed(self, data: bytes) -> Sequence[bytes | Packed]:
        """The messages that are whole by now, in order. Raises TooLarge, NotGrpc."""
        if not self._held and (message := only_message(data, self._longest)) is not None:
            return (message,)
        self._held += data
        return self._whole()

    @property
    def is_amid(self) -> bool:
        """Whether a part of a message is held."""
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
            raise NotGrpc("a message is marked as packed, and grpc-encoding does not say how")
        return Packed(body, bits, self._longest)


def only_message(data: bytes, longest: int) -> bytes | None:
    """The one that `data` is, as nearly every request comes; None if it is anything else."""
    size = len(data) - _PREFIX_BYTES
    return data[_PREFIX_BYTES:] if 0 <= size <= longest and data.startswith(_prefix(size)) else None
