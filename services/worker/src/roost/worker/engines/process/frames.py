"""Messages between a worker and its model process: one JSON object on each line."""

import json
from collections.abc import Mapping

Message = Mapping[str, str | int | float | bool | None]


class BadFrame(ValueError):
    """The bytes are not a valid message, for example because something else wrote to the pipe."""


def encode(message: Message) -> bytes:
    """Encode a message as one line."""
    return json.dumps(message).encode() + b"\n"


def decode(line: bytes) -> Message:
    """Decode one line. Raises BadFrame."""
    try:
        message = json.loads(line)
    except ValueError as error:
        raise BadFrame(f"a frame that is not JSON: {line[:40]!r}") from error
    if not isinstance(message, dict):
        raise BadFrame(f"a frame that is not an object: {line[:40]!r}")
    return message


def get_str(message: Message, key: str) -> str:
    """Return a string field of a message. Raises BadFrame if it is missing or of another type."""
    value = message.get(key)
    if not isinstance(value, str):
        raise BadFrame(f"{key} is {value!r}, not a string")
    return value


def get_int(message: Message, key: str) -> int:
    """Return an integer field of a message. Raises BadFrame if it is missing or of another type."""
    value = message.get(key)
    if not isinstance(value, int):
        raise BadFrame(f"{key} is {value!r}, not an integer")
    return value
