"""Encode and decode gRPC headers and trailers: metadata, timeout and status."""

import binascii
import re
from collections.abc import Iterable, Mapping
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
