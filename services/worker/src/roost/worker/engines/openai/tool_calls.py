"""Calls of tools as they come in the pieces of a chat, told as OpenAI's own API tells them, whatever a server makes of that. Pure."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

ID_LENGTH: Final = 9  # letters and digits, and so many: the strictest chat templates, Mistral's, take no other


@dataclass(slots=True)
class _Call:
    """What was told of one call. `server_id`: by which its server knows it; empty while it has said none."""

    server_id: str = ""
    name: str = ""
    arguments: list[str] = field(default_factory=list)  # in pieces, which may be thousands

    @property
    def is_whole(self) -> bool:
        """Whether nothing can follow its arguments."""
        try:
            json.loads("".join(self.arguments))
        except ValueError:
            return False
        return True


class ToolCalls:
    """Gives each call a number and an id, and tells its id and name once.

    Servers leave number and id out, give all calls the same, repeat id and name with each piece or say null there, which clients string
    together, write the arguments as an object in place of its text, or nothing where a tool takes none, which is no JSON.

    `request_id` makes the ids that servers leave out differ within a conversation.
    """

    def __init__(self, request_id: str = "") -> None:
        self._request_id = request_id
        self._calls: list[_Call] = []
        self._latest: dict[int, int] = {}  # which call the server's number stands for; -1 where it gives none

    def __bool__(self) -> bool:
        """Whether any tool was called."""
        return bool(self._calls)

    def tidied(self, delta: str) -> str:
        """What a piece says beside its text, a JSON object or empty, with its calls in order."""
        if '"tool_calls"' not in delta:
            return delta
        said = json.loads(delta)
        calls = said.get("tool_calls")
        if isinstance(calls, dict):
            calls = [calls]
        if not isinstance(calls, list):
            return delta
        return json.dumps({**said, "tool_calls": [self._told(call) for call in calls if isinstance(call, dict)]})

    def missing(self) -> str:
        """What a piece says that completes the calls of an answer that is whole; empty where nothing is missing."""
        bare = [at for at, call in enumerate(self._calls) if not any(map(str.strip, call.arguments))]
        for at in bare:
            self._calls[at].arguments.append("{}")
        return json.dumps({"tool_calls": [{"index": at, "function": {"arguments": "{}"}} for at in bare]}) if bare else ""

    def _told(self, call: Mapping[str, object]) -> dict[str, object]:
        function = call.get("function")
        said = dict(function) if isinstance(function, dict) else {}
        name, server_id, arguments = str(said.pop("name", None) or ""), str(call.get("id") or ""), said.pop("arguments", None)
        if not isinstance(arguments, str):
            arguments = "" if arguments is None else json.dumps(arguments)
        at = self._number(call.get("index"), _Call(server_id, name, [arguments]))
        tidied = {key: value for key, value in call.items() if key not in ("index", "id", "type", "function")}
        if at == len(self._calls):
            self._calls.append(_Call())
            tidied |= {"id": server_id or self._id(at), "type": "function"}
        known = self._calls[at]
        if name not in ("", known.name):
            said["name"] = name
        known.server_id, known.name = known.server_id or server_id, known.name or name
        known.arguments.append(arguments)
        return {"index": at, **tidied, "function": {**said, "arguments": arguments}}

    def _id(self, at: int) -> str:
        return hashlib.blake2b(f"{self._request_id}/{at}".encode()).hexdigest()[:ID_LENGTH]

    def _number(self, index: object, piece: _Call) -> int:
        """Ours for the call that a piece belongs to: one more than there are for a new one."""
        place = index if isinstance(index, int) else -1
        at = self._latest.get(place, len(self._calls))
        same = [number for number, call in enumerate(self._calls) if piece.server_id and call.server_id == piece.server_id]
        if same:
            at = same[0]
        elif at < len(self._calls) and piece.name and self._is_another(self._calls[at], piece, is_numbered=place >= 0):
            at = len(self._calls)
        self._latest[place] = at
        return at

    @staticmethod
    def _is_another(call: _Call, piece: _Call, *, is_numbered: bool) -> bool:
        """Whether a piece with a name begins a call, though its number is that of `call`."""
        if piece.server_id:
            return bool(call.server_id)
        return not is_numbered or (any(piece.arguments) and call.is_whole)
