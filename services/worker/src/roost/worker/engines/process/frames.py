"""Framing between a worker and its model process: a 4-byte big-endian length, then a UTF-8 JSON object.

An optional binary `PAYLOAD` follows the object after a zero byte, which JSON never contains.
"""

from __future__ import annotations

import json
import struct
from collections.abc import Iterator, Mapping
from typing import Final, cast

from roost.cluster.limits import MAX_STATE_BYTES
from roost.worker.byte_chunks import ByteChunks, split_at

MAX_FRAME_BYTES: Final = 64 * 1024 * 1024 + MAX_STATE_BYTES  # a prompt is at most 8 MiB, and JSON escapes can take 6 bytes per character
PAYLOAD: Final = "payload"

_LENGTH: Final = struct.Struct(">I")
_SEPARATOR: Final = b"\0"

Value = str | int | float | bool | list[str] | list[int] | ByteChunks | None
Message = Mapping[str, Value]


class BadFrame(ValueError):
    """The bytes are not a valid message, for example because something else wrote to the pipe."""


def encode(message: Message) -> ByteChunks:
    """Encode a message as one frame."""
    payload = get_payload(message)
    head = json.dumps({key: value for key, value in message.items() if key != PAYLOAD}, separators=(",", ":")).encode()
    if not payload:
        return (_LENGTH.pack(len(head)) + head,)
    size = len(head) + len(_SEPARATOR) + sum(map(len, payload))
    return _LENGTH.pack(size) + head + _SEPARATOR, *payload


class FrameReader:
    """An incremental frame parser: takes bytes and yields messages."""

    def __init__(self) -> None:
        self._buffer: ByteChunks = ()
        self._missing_bytes = _LENGTH.size

    @property
    def has_partial_frame(self) -> bool:
        """Whether a partly received frame is buffered."""
        return bool(self._buffer)

    def feed(self, received: bytes) -> Iterator[Message]:
        """Add received bytes and yield every completed message. Raises BadFrame."""
        self._buffer = (*self._buffer, received)
        self._missing_bytes -= len(received)
        while self._missing_bytes <= 0:
            if len(self._buffer[0]) < _LENGTH.size:
                self._buffer = (b"".join(self._buffer),)
            (size,) = _LENGTH.unpack_from(self._buffer[0])
            if size > MAX_FRAME_BYTES:
                raise BadFrame(f"a frame of {size} bytes; the limit is {MAX_FRAME_BYTES}")
            self._missing_bytes = _LENGTH.size + size - sum(map(len, self._buffer))
            if self._missing_bytes <= 0:
                frame, self._buffer = split_at(self._buffer, _LENGTH.size + size)
                self._missing_bytes += _LENGTH.size
                yield _decode(frame)


def _decode(frame: ByteChunks) -> Message:
    written, payload = frame, None
    at = frame[0].find(_SEPARATOR, _LENGTH.size)  # skip the length prefix, which may contain zero bytes
    for number, piece in enumerate(frame):
        at = at if number == 0 else piece.find(_SEPARATOR)
        if at >= 0:
            written, payload = (*frame[:number], piece[:at]), (piece[at + len(_SEPARATOR) :], *frame[number + 1 :])
            break
    head = b"".join(written)[_LENGTH.size :]
    try:
        message = json.loads(head)
    except ValueError as error:
        raise BadFrame(f"a frame that is not JSON: {head[:40]!r}") from error
    if not isinstance(message, dict):
        raise BadFrame(f"a frame that is not an object: {head[:40]!r}")
    return message if payload is None else {**message, PAYLOAD: tuple(filter(None, payload))}


def get_str(message: Message, key: str) -> str:
    """Return a string field of a message. Raises BadFrame if it is missing or of another type."""
    value = message.get(key)
    if not isinstance(value, str):
        raise BadFrame(f"{key} is {value!r}, not a string")
    return value


def get_payload(message: Message) -> ByteChunks:
    """Return a message's binary payload, or () if it has none."""
    payload = message.get(PAYLOAD)
    return payload if isinstance(payload, tuple) else ()


def get_int(message: Message, key: str) -> int:
    """Return an integer field of a message. Raises BadFrame if it is missing or of another type."""
    value = message.get(key)
    if not isinstance(value, int):
        raise BadFrame(f"{key} is {value!r}, not an integer")
    return value


def get_float(message: Message, key: str) -> float:
    """Return a numeric field of a message. Raises BadFrame if it is missing or of another type."""
    value = message.get(key)
    if not isinstance(value, int | float):
        raise BadFrame(f"{key} is {value!r}, not a number")
    return float(value)


def get_ints(message: Message, key: str) -> list[int]:
    """Return an integer list field of a message. Raises BadFrame if it is missing or of another type."""
    values = message.get(key)
    if not isinstance(values, list) or not all(isinstance(value, int) for value in values):
        raise BadFrame(f"{key} is not a list of integers")
    return cast("list[int]", values)


def get_strs(message: Message, key: str) -> list[str]:
    """Return a string list field of a message. Raises BadFrame if it is missing or of another type."""
    values = message.get(key)
    if not isinstance(values, list) or not all(isinstance(value, str) for value in values):
        raise BadFrame(f"{key} is not a list of strings")
    return cast("list[str]", values)
