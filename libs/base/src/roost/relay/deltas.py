"""Join the pieces of an OpenAI stream into what the response would have been without streaming. No IO."""

from collections.abc import Iterable, Mapping
from typing import Any, Final

from roost.relay.tool_calls import ToolCallJoiner

_REPLACED: Final = frozenset({"finish_reason", "format", "id", "role", "stop_reason", "type"})  # any other text is continued
_Object = dict[str, Any]


def joined_message(deltas: Iterable[Mapping[str, Any]]) -> _Object:
    """Return the fields of the message that these deltas make."""
    message: _Object = {}
    calls = ToolCallJoiner()
    for delta in deltas:
        _add(message, _repaired(delta, calls))
    return _without_indexes(message)


class JoinedResponse:
    """A chat completion or completion, built from its stream's events."""

    def __init__(self, *, is_chat: bool) -> None:
        self._is_chat = is_chat
        self._fields: _Object = {}
        self._choices: dict[int, _Object] = {}
        self._calls: dict[int, ToolCallJoiner] = {}  # by choice

    def add(self, event: Mapping[str, Any]) -> None:
        """Take the data of the next event."""
        self._fields |= {name: value for name, value in event.items() if name not in ("choices", "prompt_progress")}
        for choice in event.get("choices") or ():
            index = choice["index"] if type(choice.get("index")) is int else 0
            if index not in self._choices:
                self._choices[index] = {}
                self._calls[index] = ToolCallJoiner(f"{self._fields.get('id')}/{index}")
            repaired = dict(choice)
            if isinstance(choice.get("delta"), dict):
                repaired["delta"] = _repaired(choice["delta"], self._calls[index])
            _add(self._choices[index], repaired)

    def whole(self) -> _Object:
        """Return the response. Call this once."""
        choices = [choice for _, choice in sorted(self._choices.items())]
        for choice in choices if self._is_chat else ():
            message = choice["message"] = {"role": "assistant", **_without_indexes(choice.pop("delta", None) or {})}
            message["content"] = message.get("content") or ""
        return {**self._fields, "object": "chat.completion" if self._is_chat else "text_completion", "choices": choices}


def _repaired(delta: Mapping[str, Any], calls: ToolCallJoiner) -> Mapping[str, Any]:
    if not delta.get("tool_calls"):
        return delta
    return {**delta, "tool_calls": calls.add(delta["tool_calls"])}


def _add(whole: _Object, piece: Mapping[str, Any]) -> None:
    """Continue the texts and lists of `whole` with those of `piece`. Any other value is replaced, except by null."""
    for name, value in piece.items():
        before = whole.get(name)
        if isinstance(value, dict):
            whole[name] = before if isinstance(before, dict) else {}
            _add(whole[name], value)
        elif isinstance(value, list):
            whole[name] = before if isinstance(before, list) else []
            _add_items(whole[name], value)
        elif isinstance(value, str) and isinstance(before, str) and name not in _REPLACED:
            whole[name] = before + value
        elif value is not None or name not in whole:
            whole[name] = value


def _add_items(items: list[Any], pieces: list[Any]) -> None:
    """Continue the items that have the same index, and append the others."""
    for piece in pieces:
        index = piece.get("index") if isinstance(piece, dict) else None
        if index is None:
            items.append(piece)
            continue
        item = next((each for each in items if isinstance(each, dict) and each.get("index") == index), None)
        if item is None:
            items.append(item := {"index": index})
        _add(item, piece)


def _without_indexes(message: _Object) -> _Object:
    """Remove the indexes of tool calls, because clients send the message back and strict servers reject unknown fields."""
    calls = message.get("tool_calls")
    for call in calls if isinstance(calls, list) else ():
        if isinstance(call, dict):
            call.pop("index", None)
    return message
