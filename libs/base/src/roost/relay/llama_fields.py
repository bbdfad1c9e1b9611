"""Restate or reject the fields of OpenAI's requests that llama.cpp ignores although they change the result. No IO.

These are the fields that it knows, but reads in its own way. `output_fields` has those that it does not know.
"""

from collections.abc import Mapping
from types import UnionType
from typing import Final

from roost.cluster.errors import InvalidField
from roost.cluster.values import array, table
from roost.relay.output_fields import Given

# llama.cpp takes a value of another type for an absent one.
_CHAT_TYPES: Final[Mapping[str, tuple[type | UnionType, str]]] = {
    "chat_template_kwargs": (dict, "an object"),
    "grammar": (str, "a string"),
    "logprobs": (bool | int, "true or false"),
    "parallel_tool_calls": (bool, "true or false"),
    "reasoning_effort": (str, "a string"),
    "stop": (str | list, "a string or a list of strings"),
    "tool_choice": (str | dict, "a string or an object"),
    "tools": (list, "a list"),
}
_FORMATS: Final = ("text", "json_object", "json_schema")
_MODES: Final = {"auto": "auto", "none": "none", "any": "required", "required": "required"}


def chat_fields(given: Given) -> Mapping[str, object]:
    """Return the fields to replace in a chat completion request. Raises InvalidField."""
    for name, (kind, expected) in _CHAT_TYPES.items():
        if (value := given(name)) is not None and not isinstance(value, kind):
            raise InvalidField(name, f"must be {expected}")
    _response_format(given)
    choice = given("tool_choice")
    if not isinstance(choice, dict):
        return {}
    if str(choice.get("type")) in _MODES and "function" not in choice:  # as Anthropic's API writes it
        return {"tool_choice": _MODES[choice["type"]]}
    # llama.cpp takes any object for "auto". So it is offered only the chosen tools.
    if choice.get("type") == "allowed_tools":
        allowed = table(choice.get("allowed_tools"))
        chosen, mode = array(allowed.get("tools")), allowed.get("mode") or "auto"
    else:
        chosen, mode = [choice], "required"
    if mode not in ("auto", "required"):
        raise InvalidField("tool_choice", "must have the mode auto or required")
    names = [_function_name(reference) for reference in chosen]
    tools = [tool for tool in array(given("tools")) if _function_name(tool) in names]
    if None in names or (mode == "required" and not tools):
        raise InvalidField("tool_choice", 'must name a function in tools, as {"type": "function", "function": {"name": NAME}}')
    return {"tools": tools, "tool_choice": mode}


def completion_fields(given: Given) -> Mapping[str, object]:
    """Return the fields to replace in a request with a plain prompt. Raises InvalidField."""
    wanted = _response_format(given)
    if wanted.get("type") not in ("json_object", "json_schema") or given("json_schema") is not None:
        return {}
    schema = table(wanted.get("json_schema", wanted)).get("schema")
    return {"json_schema": schema or {"type": "object"}}


def _response_format(given: Given) -> Mapping[str, object]:
    wanted = given("response_format")
    if wanted not in (None, {}) and table(wanted).get("type") not in _FORMATS:
        raise InvalidField("response_format", f"must be an object whose type is one of {', '.join(_FORMATS)}")
    return table(wanted)


def _function_name(tool: object) -> object:
    return table(table(tool).get("function")).get("name")
