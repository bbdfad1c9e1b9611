"""Messages between a worker and its model child: four bytes of length (big-endian), then one JSON object in UTF-8. Sans IO.

A message's `PAYLOAD` is bytes, which follow the object after a zero byte, as they are: JSON has none.
"""

from __future__ import annotations

import json
import struct
from collections.abc import Iterator, Mapping
from typing import Final, cast

from roost.cluster.limits import MAX_STATE_BYTES
from roost.worker.engines.byte_chunks import Pieces, cut

MAX_FRAME_BYTES: Final = 64 * 1024 * 1024 + MAX_STATE_BYTES  # the longest prompt is 8 MiB, and JSON may write a character as six
PAYLOAD: Final = "payload"

_LENGTH: Final = struct.Struct(">I")
_MARK: Final = b"\0"

Value = str | int | float | bool | list[str] | list[int] | Pieces | None
Message = Mapping[str, Value]


class BadFrame(ValueError):
    """The bytes cannot be a message: the other side is not ours, or something else wrote to the pipe."""


def encode(message: Message) -> Pieces:
    """One frame."""
    payload = payload_of(message)
    head = json.dumps({key: value for key, value in message.items() if key != PAYLOAD}, separators=(",", ":")).encode()
    if not payload:
        return (_LENGTH.pack(len(head)) + head,)
    size = len(head) + len(_MARK) + sum(map(len, payload))
    return _LENGTH.pack(size) + head + _MARK, *payload


class FrameReader:
    """Bytes in, messages out. State: what is not yet a whole frame, and how many bytes it lacks until there is something to do."""

    def __init__(self) -> None:
        self._came: Pieces = ()
        self._lacks = _LENGTH.size

    @property
    def has_part(self) -> bool:
        """Whether the rest of a message is still to come."""
        return bool(self._came)

    def feed(self, received: bytes) -> Iterator[Message]:
        """Every message that is whole now. Raises BadFrame."""
        self._came = (*self._came, received)
        self._lacks -= len(received)
        while self._lacks <= 0:
            if len(self._came[0]) < _LENGTH.size:
                self._came = (b"".join(self._came),)
            (size,) = _LENGTH.unpack_from(self._came[0])
            if size > MAX_FRAME_BYTES:
                raise BadFrame(f"a frame of {size} bytes; at most {MAX_FRAME_BYTES} are sent")
            self._lacks = _LENGTH.size + size - sum(map(len, self._came))
            if self._lacks <= 0:
                frame, self._came = cut(self._came, _LENGTH.size + size)
                self._lacks += _LENGTH.size
                yield _decode(frame)


def _decode(frame: Pieces) -> Message:
    written, payload = frame, None
    at = frame[0].find(_MARK, _LENGTH.size)  # the length before it may have zeros
    for number, piece in enumerate(frame):
        at = at if number == 0 else piece.find(_MARK)
        if at >= 0:
            written, payload = (*frame[:number], piece[:at]), (piece[at + len(_MARK) :], *frame[number + 1 :])
            break
    head = b"".join(written)[_LENGTH.size :]
    try:
        message = json.loads(head)
    except ValueError as error:
        raise BadFrame(f"a frame that is not JSON: {head[:40]!r}") from error
    if not isinstance(message, dict):
        raise BadFrame(f"a frame that is not an object: {head[:40]!r}")
    return message if payload is None else {**message, PAYLOAD: tuple(filter(None, payload))}


def text_of(message: Message, key: str) -> str:
    """A text of a message. Raises BadFrame if it is absent or no text."""
    value = message.get(key)
    if not isinstance(value, str):
        raise BadFrame(f"{key} is {value!r}, not a text")
    return value


def payload_of(message: Message) -> Pieces:
    """The bytes of a message; none if it has none."""
    payload = message.get(PAYLOAD)
    return payload if isinstance(payload, tuple) else ()


def whole_of(message: Message, key: str) -> int:
    """A whole number of a message. Raises BadFrame if it is absent or none."""
    value = message.get(key)
    if not isinstance(value, int):
        raise BadFrame(f"{key} is {value!r}, not a whole number")
    return value


def number_of(message: Message, key: str) -> float:
    """A number of a message. Raises BadFrame if it is absent or none."""
    value = message.get(key)
    if not isinstance(value, int | float):
        raise BadFrame(f"{key} is {value!r}, not a number")
    return float(value)


def wholes_of(message: Message, key: str) -> list[int]:
    """A list of whole numbers of a message. Raises BadFrame if it is absent or something else."""
    values = message.get(key)
    if not isinstance(values, list) or not all(isinstance(value, int) for value in values):
        raise BadFrame(f"{key} is no list of whole numbers")
    return cast("list[int]", values)


def texts_of(message: Message, key: str) -> list[str]:
    """A list of texts of a message. Raises BadFrame if it is absent or something else."""
    values = message.get(key)
    if not isinstance(values, list) or not all(isinstance(value, str) for value in values):
        raise BadFrame(f"{key} is no list of texts")
    return cast("list[str]", values)
