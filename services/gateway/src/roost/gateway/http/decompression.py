"""Decompress request bodies, which some HTTP clients and proxies compress. No IO."""

import zlib
from typing import Final

from roost.cluster.errors import InvalidField
from roost.gateway.http.errors import ApiError

_PLAIN: Final = ("", "identity")
_COMPRESSED: Final = ("gzip", "x-gzip", "deflate")
_ANY_HEADER: Final = 32 + zlib.MAX_WBITS  # detect the format: some clients label gzip as deflate


class BodyTooLarge(ApiError):
    """The body exceeds `--max-body-bytes`."""

    def __init__(self, limit: int) -> None:
        super().__init__(413, "invalid_request_error", "request_too_large", f"the body exceeds {limit} bytes (--max-body-bytes)", "body")


def decompressed(body: bytes, encoding: str, limit: int) -> bytes:
    """Return the body decoded by its Content-Encoding. Raises InvalidField, and BodyTooLarge beyond `limit` bytes."""
    encoding = encoding.strip().lower()
    if encoding in _PLAIN:
        return body
    if encoding not in _COMPRESSED:
        raise InvalidField("content-encoding", f"must be gzip or deflate, or left out (got {encoding[:40]!r})")
    decompressor = zlib.decompressobj(_ANY_HEADER)
    try:
        text = decompressor.decompress(body, limit + 1)
    except zlib.error as error:
        raise InvalidField("body", f"is not valid {encoding}: {error}") from None
    if len(text) > limit:
        raise BodyTooLarge(limit)
    if not decompressor.eof:
        raise InvalidField("body", f"is truncated: its {encoding} stream has no end")
    return text
