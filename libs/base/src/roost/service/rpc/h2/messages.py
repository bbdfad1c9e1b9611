"""gRPC message framing on an HTTP/2 stream: a compression flag, a 4-byte length, and the message."""

import struct
import zlib
from collections.abc import Sequence
from typing import Final

PREFIX: Final = struct.Struct(">BI")
_SHORT_PREFIXES: Final = [PREFIX.pack(0, size) for size in range(512)]  # precomputed prefixes for small messages
_PREFIX_BYTES: Final = 5
ACCEPTED_ENCODINGS: Final = "identity,deflate,gzip"
_WINDOW_BITS: Final = {b"gzip": 31, b"deflate": 15}  # zlib's `wbits` for each format


class NotGrpc(Exception):
    """The stream violates the gRPC protocol, or uses an unsupported feature."""


class TooLarge(Exception):
    """A message exceeds the size limit."""

    def __init__(self, size: int | None, max_bytes: int) -> None:
        super().__init__(f"message too large{'' if size is None else f' ({size} bytes)'}; the limit is {max_bytes} bytes")


class CompressedMessage:
    """A gRPC message that is still compressed. Decompression is a separate step, because it may need 1,000 times the memory."""

    __slots__ = ("_bits", "_body", "_max_bytes")

    def __init__(self, body: bytes, bits: int, max_bytes: int) -> None:
        self._body = body
        self._bits = bits
        self._max_bytes = max_bytes

    def __len__(self) -> int:
        return len(self._body)

    def decompress(self) -> bytes:
        """Decompress the message. Raises TooLarge, NotGrpc."""
        decompressor = zlib.decompressobj(self._bits)
        try:
            message = decompressor.decompress(self._body, self._max_bytes + 1)
        except zlib.error as error:
            raise NotGrpc(f"a message cannot be decompressed: {error}") from error
        if len(message) > self._max_bytes:
            raise TooLarge(None, self._max_bytes)
        if not decompressor.eof:
            raise NotGrpc("a message cannot be decompressed: it is truncated")
        return message


def framed(message: bytes) -> bytes:
    """Prefix a message with its gRPC frame header."""
    return _prefix(len(message)) + message


def _prefix(size: int) -> bytes:
    return _SHORT_PREFIXES[size] if size < len(_SHORT_PREFIXES) else PREFIX.pack(0, size)


class MessageReader:
    """Splits a byte stream into gRPC messages. `pending_size` is the length of the incomplete message, or 0 if unknown."""

    __slots__ = ("_buffer", "_encoding", "_max_bytes", "pending_size")

    def __init__(self, max_bytes: int, encoding: bytes = b"identity") -> None:
        """Create a reader. Raises NotGrpc for an unsupported `encoding`."""
        if encoding != b"identity" and encoding not in _WINDOW_BITS:
            raise NotGrpc(f"grpc-encoding {encoding.decode('latin-1')!r} is not supported; use one of {ACCEPTED_ENCODINGS}")
        self._max_bytes = max_bytes
        self._encoding = encoding
        self._buffer = bytearray()
        self.pending_size = 0

    def feed(self, data: bytes) -> Sequence[bytes | CompressedMessage]:
        """Add bytes and return the messages that they complete, in order. Raises TooLarge, NotGrpc."""
        if not self._buffer and (message := parse_single_message(data, self._max_bytes)) is not None:
            return (message,)
        self._buffer += data
        return self._extract_messages()

    @property
    def has_partial_message(self) -> bool:
        """Whether an incomplete message is buffered."""
        return bool(self._buffer)

    @property
    def buffered_bytes(self) -> int:
        """The bytes of the incomplete message that have arrived."""
        return len(self._buffer)

    def _extract_messages(self) -> Sequence[bytes | CompressedMessage]:
        buffer, found, start = self._buffer, list[bytes | CompressedMessage](), 0
        self.pending_size = 0
        with memoryview(buffer) as view:
            while len(buffer) - start >= _PREFIX_BYTES:
                flag, size = PREFIX.unpack_from(buffer, start)
                if size > self._max_bytes:
                    raise TooLarge(size, self._max_bytes)
                end = start + _PREFIX_BYTES + size
                if end > len(buffer):
                    self.pending_size = size
                    break
                found.append(self._wrap_body(flag, bytes(view[start + _PREFIX_BYTES : end])))
                start = end
        del buffer[:start]
        return found

    def _wrap_body(self, flag: int, body: bytes) -> bytes | CompressedMessage:
        if not flag:
            return body
        bits = _WINDOW_BITS.get(self._encoding)
        if flag != 1 or bits is None:
            raise NotGrpc("a message is marked as compressed, but grpc-encoding names no compression")
        return CompressedMessage(body, bits, self._max_bytes)


def parse_single_message(data: bytes, max_bytes: int) -> bytes | None:
    """Return the message if `data` is exactly one uncompressed message (the common case), else None."""
    size = len(data) - _PREFIX_BYTES
    return data[_PREFIX_BYTES:] if 0 <= size <= max_bytes and data.startswith(_prefix(size)) else None
