"""Read and write server-sent events in the form that workers send them: whole events, LF line ends, and one `data` line each."""

import json
from collections.abc import Iterator
from typing import Any, Final

DONE: Final = b"data: [DONE]\n\n"


def split_events(chunk: bytes) -> Iterator[tuple[bytes, dict[str, Any] | None]]:
    """Yield each event's bytes, and its data if that is a JSON object. Comments and `[DONE]` have None."""
    for event in chunk.split(b"\n\n")[:-1]:
        last_line = event.rpartition(b"\n")[2]
        try:
            data = json.loads(last_line[5:]) if last_line.startswith(b"data:") and b"{" in last_line else None
        except ValueError:
            data = None
        yield event + b"\n\n", data if isinstance(data, dict) else None


def write_event(data: object, name: str = "") -> bytes:
    """Return one event with JSON data, and an `event` line if it has a name."""
    line = b"data: " + json.dumps(data, separators=(",", ":")).encode() + b"\n\n"
    return b"event: " + name.encode() + b"\n" + line if name else line
