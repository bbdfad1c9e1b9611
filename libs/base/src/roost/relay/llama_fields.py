"""Restate or reject the fields of OpenAI's requests that llama.cpp ignores although they change the result. No IO.

docs/reference/http.md lists the harmless fields that are ignored. Each function reads the request through `given`, which returns a field's
value, or None for an absent field.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from roost.cluster.errors import InvalidField
from roost.cluster.values import table

Given = Callable[[str], object]
_Unsupported = Mapping[str, tuple[tuple[object, ...], str]]  # by field: the values that have no effect, and the fix for any other

_NOT_IN_CHATS: Final[_Unsupported] = {
    "audio": ((), "leave it out, and send the text to /v1/audio/speech"),
    "function_call": (("none", "auto"), "use tool_choice"),
    "modalities": (([], ["text"]), 'send ["text"]'),
    "moderation": ((), "leave it out, and check the text with a moderation model"),
    "web_search_options": ((), "offer a search function in tools"),
}
_MODES: Final = {"auto": "auto", "none": "none", "any": "required", "required": "required"}


def chat_fields(given: Given) -> Mapping[str, object]:
    """Return the fields to replace in a chat completion request. Raises InvalidField."""
    _check_supported(given, _NOT_IN_CHATS)
    if given("function_call") != "none":
        _check_supported(given, {"functions": (([],), "use tools")})
    choice = given("tool_choice")
    if not isinstance(choice, dict):
        return {}
    if str(choice.get("type")) in _MODES and "function" not in choice:  # as Anthropic's API writes it
        return {"tool_choice": _MODES[choice["type"]]}
    # llama.cpp takes any object for "auto". So it is offered only the chosen tools.
    if choice.get("type") == "allowed_tools":
        allowed = table(choice.get("allowed_tools"))
        chosen, mode = _listed(allowed.get("tools")), allowed.get("mode") or "auto"
    else:
        chosen, mode = [choice], "required"
    if mode not in ("auto", "required"):
        raise InvalidField("tool_choice", "must have the mode auto or required")
    names = [_function_name(reference) for reference in chosen]
    tools = [tool for tool in _listed(given("tools")) if _function_name(tool) in names]
    if None in names or (mode == "required" and not tools):
        raise InvalidField("tool_choice", 'must name a function in tools, as {"type": "function", "function": {"name": NAME}}')
    return {"tools": tools, "tool_choice": mode}


def completion_fields(given: Given) -> Mapping[str, object]:
    """Return the fields to replace in a completion request. Raises InvalidField."""
    if given("best_of") not in (None, 1, given("n")):
        raise InvalidField("best_of", "is not supported by llama.cpp; set n and logprobs, and choose among the completions")
    wanted = table(given("response_format"))
    if wanted.get("type") not in ("json_object", "json_schema") or given("json_schema") is not None:
        return {}
    schema = table(wanted.get("json_schema", wanted)).get("schema")
    return {"json_schema": schema or {"type": "object"}}


def _check_supported(given: Given, unsupported: _Unsupported) -> None:
    for name, (neutral, fix) in unsupported.items():
        if given(name) not in (None, *neutral):
            raise InvalidField(name, f"is not supported by llama.cpp; {fix}")


def _listed(value: object) -> list[object]:
    return value if isinstance(value, list) else []


def _function_name(tool: object) -> object:
    return table(table(tool).get("function")).get("name")
