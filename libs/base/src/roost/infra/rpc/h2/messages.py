"""gRPC's wire format on HTTP/2: headers and trailers, and messages behind a compression flag and a 4-byte length."""

import binascii
import re
import struct
import zlib
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

type Header = tuple[bytes, bytes]
type Metadata = Iterable[tuple[str, str | bytes]]

BINARY_SUFFIX: Final = "-bin"
RESPONSE_HEADERS: Final[tuple[Header, ...]] = ((b":status", b"200"), (b"content-type", b"application/grpc"))
OK_TRAILERS: Final[tuple[Header, ...]] = ((b"grpc-status", b"0"),)
_GRPC_CONTENT_TYPE: Final = re.compile(rb"application/grpc(\+|\s*;|$)", re.IGNORECASE)  # not application/grpc-web
_SECONDS: Final = {b"H": 3600.0, b"M": 60.0, b"S": 1.0, b"m": 1e-3, b"u": 1e-6, b"n": 1e-9}
_MAX_DIGITS: Final = 8  # limit set by the gRPC protocol
_PROTOCOL_HEADERS: Final = frozenset({b"te", b"content-type", b"grpc-timeout", b"grpc-encoding", b"grpc-accept-encoding"})
PREFIX: Final = struct.Struct(">BI")
_SHORT_PREFIXES: Final = [PREFIX.pack(0, size) for size in range(512)]  # precomputed prefixes for small messages
_PREFIX_BYTES: Final = 5
ACCEPTED_ENCODINGS: Final = "identity,deflate,gzip"
_WINDOW_BITS: Final = {b"gzip": 31, b"deflate": 15}  # zlib's `wbits` for each format


def http_rejection(fields: Mapping[bytes, bytes]) -> tuple[Header, ...]:
    """Return the response headers for a request that is not gRPC; none for a gRPC request.

    gRPC reports its errors with HTTP status 200, which a plain HTTP client, such as a health probe, would take for success.
    """
    content_type = fields.get(b"content-type", b"")
    if content_type != b"application/grpc" and not _GRPC_CONTENT_TYPE.match(content_type):
        return ((b":status", b"415"),)
    if fields.get(b":method") != b"POST":
        return ((b":status", b"405"), (b"allow", b"POST"))
    return ()


def parse_timeout(timeout: bytes) -> float:
    """Parse a `grpc-timeout` header into seconds. Raises ValueError."""
    digits, unit = timeout[:-1], timeout[-1:]
    if not digits.isdigit() or len(digits) > _MAX_DIGITS or unit not in _SECONDS:
        raise ValueError(f"grpc-timeout {timeout.decode('latin-1')!r} is not a valid timeout")
    return int(digits) * _SECONDS[unit]


def metadata_from_wire(headers: Iterable[Header]) -> tuple[tuple[str, str | bytes], ...]:
    """Extract a call's custom metadata from its headers, skipping protocol headers and undecodable values."""
    found: list[tuple[str, str | bytes]] = []
    for name, value in headers:
        if name[:1] == b":" or name in _PROTOCOL_HEADERS:
            continue
        key = name.decode("latin-1")
        if not key.endswith(BINARY_SUFFIX):
            found.append((key, value.decode("latin-1")))
            continue
        for part in value.split(b","):  # a header may hold several values
            try:
                found.append((key, binascii.a2b_base64(part + b"=" * (-len(part) % 4))))
            except binascii.Error:
                continue
    return tuple(found)


def metadata_to_wire(metadata: Metadata) -> list[Header]:
    """Encode metadata as HTTP/2 headers, with base64 for `-bin` keys."""
    return [
        (
            key.lower().encode("ascii"),
            binascii.b2a_base64(_bytes(value), newline=False).rstrip(b"=") if key.endswith(BINARY_SUFFIX) else _bytes(value),
        )
        for key, value in metadata
    ]


def status_to_wire(code: int, message: str, trailing: Metadata = ()) -> list[Header]:
    """Encode a call's status and trailing metadata as trailers."""
    headers = [(b"grpc-status", b"%d" % code)]
    if message:
        headers.append((b"grpc-message", _percent_encoded(message)))
    return headers + metadata_to_wire(trailing)


def _bytes(value: str | bytes) -> bytes:
    return value.encode("utf-8") if isinstance(value, str) else value


def _percent_encoded(text: str) -> bytes:
    encoded = text.encode("utf-8", "replace")
    if encoded.isascii() and text.isprintable() and b"%" not in encoded:
        return encoded
    return b"".join(b"%c" % byte if 0x20 <= byte <= 0x7E and byte != 0x25 else b"%%%02X" % byte for byte in encoded)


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
