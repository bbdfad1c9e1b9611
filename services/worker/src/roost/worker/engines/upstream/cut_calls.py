"""Let a chat go on after a tool call that a token limit has cut. llama.cpp rejects a history whose arguments are not JSON. No IO."""

from collections.abc import Mapping
from typing import Final

import msgspec
from msgspec import Raw


class _Function(msgspec.Struct, gc=False):
    arguments: object = None


class _Call(msgspec.Struct, gc=False):
    function: _Function | None = None


class _AssistantMessage(msgspec.Struct, gc=False):
    tool_calls: list[_Call] | None = None


_MESSAGES: Final = msgspec.json.Decoder(list[_AssistantMessage])
_ANY_JSON: Final = msgspec.json.Decoder(Raw)


def without_cut_arguments(messages: Raw) -> Mapping[str, object]:
    """Return the request's field `messages` with {} for all arguments that are not JSON. Return {} if there are none."""
    try:
        cut = [
            (at, number)
            for at, message in enumerate(_MESSAGES.decode(messages))
            for number, call in enumerate(message.tool_calls or ())
            if _is_cut(call)
        ]
        if not cut:
            return {}
        repaired = msgspec.json.decode(messages)
    except ValueError, RecursionError:  # the server says what is wrong
        return {}
    for at, number in cut:
        repaired[at]["tool_calls"][number]["function"]["arguments"] = "{}"
    return {"messages": repaired}


def _is_cut(call: _Call) -> bool:
    if call.function is None or not isinstance(call.function.arguments, str):
        return False
    try:
        _ANY_JSON.decode(call.function.arguments)
    except msgspec.DecodeError:
        return True
    return False
