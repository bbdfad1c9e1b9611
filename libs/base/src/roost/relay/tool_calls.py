"""Join the fragments of streamed tool calls, whichever server sent them. No IO."""

import hashlib
import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final, NoReturn

ID_LENGTH: Final = 9  # Mistral's chat templates, the strictest, require exactly 9 letters and digits
_NO_INDEX: Final = -1


@dataclass(slots=True, eq=False)
class JoinedCall:
    """A tool call, as far as it has arrived. `server_id` is the id that the model server gave it, or empty."""

    index: int
    id: str
    server_id: str = ""
    name: str = ""
    fragments: list[str] = field(default_factory=list)  # of its arguments; there may be thousands

    def arguments(self) -> dict[str, Any] | None:
        """Return the parsed arguments, or None if they are not a complete JSON object. No arguments count as an empty object."""
        try:
            parsed = json.loads("".join(self.fragments).strip() or "{}", parse_constant=_reject_constant)
        except ValueError, RecursionError:
            return None
        return parsed if isinstance(parsed, dict) else None

    @property
    def has_arguments(self) -> bool:
        """Whether anything but white space has arrived as its arguments."""
        return any(map(str.strip, self.fragments))

    @property
    def is_complete(self) -> bool:
        """Whether its arguments have arrived in full."""
        last = next(filter(None, map(str.rstrip, reversed(self.fragments))), "")
        return last.endswith("}") and self.arguments() is not None  # parsing at every fragment would take quadratic time


class ToolCallJoiner:
    """Joins one choice's tool calls, and repairs their fragments so that they follow OpenAI's format.

    It fixes these faults:

    - An index or id is missing, or is the same for all calls. Generated ids use `request_id` to stay unique in a conversation.
    - The id and name are repeated or null in later fragments, which clients would concatenate.
    - The arguments are an object instead of a string.
    """

    def __init__(self, request_id: str = "") -> None:
        self._request_id = request_id
        self._latest: dict[int, JoinedCall] = {}  # by the server's index
        self.calls: list[JoinedCall] = []

    def add(self, fragments: object, *, are_whole: bool = False) -> list[dict[str, Any]]:
        """Take the `tool_calls` of a delta, and return them repaired. With `are_whole`, each is a call of its own, as in a message."""
        listed = fragments if isinstance(fragments, list) else [fragments]
        return [self._add(fragment, is_whole=are_whole) for fragment in listed if isinstance(fragment, dict)]

    def _add(self, fragment: Mapping[str, Any], *, is_whole: bool) -> dict[str, Any]:
        given = fragment.get("function")
        function = dict(given) if isinstance(given, dict) else {}
        name = str(function.pop("name", None) or "")
        arguments = _as_text(function.pop("arguments", None))
        server_id = str(fragment.get("id") or "")
        place = fragment["index"] if type(fragment.get("index")) is int else _NO_INDEX
        repaired = {key: value for key, value in fragment.items() if key not in ("index", "id", "type", "function")}

        call = None if is_whole else self._continued_call(place, server_id, name, arguments)
        if call is None:
            call = self._start_call(server_id)
            repaired |= {"id": call.id, "type": fragment.get("type") or "function"}
        self._latest[place] = call
        call.server_id = call.server_id or server_id
        if name not in ("", call.name):
            call.name += name
            function["name"] = name
        if arguments:
            call.fragments.append(arguments)
        if "custom" in fragment:  # a custom tool's call has its name and input there
            return {"index": call.index, **repaired}
        return {"index": call.index, **repaired, "function": {**function, "arguments": arguments}}

    def _continued_call(self, place: int, server_id: str, name: str, arguments: str) -> JoinedCall | None:
        """Return the call that a fragment continues, or None if it starts one. Some servers give every call the same index or id."""
        latest = self._latest.get(place)
        if latest is not None and name not in ("", latest.name) and latest.is_complete:
            return None
        if latest is not None and server_id and latest.server_id == server_id:
            return latest
        same = next((call for call in self.calls if server_id and call.server_id == server_id), None)
        if same is not None and not (name and latest is None):
            return same
        if latest is not None and name and _names_another(latest, place, server_id, arguments):
            return None
        return latest

    def _start_call(self, server_id: str) -> JoinedCall:
        index = len(self.calls)
        call_id = server_id
        if not call_id or any(call.id == call_id for call in self.calls):
            call_id = hashlib.blake2b(f"{self._request_id}/{index}".encode()).hexdigest()[:ID_LENGTH]
        self.calls.append(JoinedCall(index, call_id))
        return self.calls[index]


def _names_another(latest: JoinedCall, place: int, server_id: str, arguments: str) -> bool:
    """Return whether a fragment that has a name starts a call, although it has the index of `latest`."""
    if server_id:
        return bool(latest.server_id)
    return place == _NO_INDEX or (bool(arguments) and latest.is_complete)


def _as_text(arguments: object) -> str:
    if arguments is None:
        return ""
    return arguments if isinstance(arguments, str) else json.dumps(arguments)


def _reject_constant(name: str) -> NoReturn:
    raise ValueError(name)
