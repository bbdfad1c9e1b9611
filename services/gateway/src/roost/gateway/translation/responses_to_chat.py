"""Translate a request to OpenAI's Responses API into a chat completion request. No IO.

Fields that are not listed here, such as `temperature` or a server's own `top_k`, are passed on for the engine to check.
"""

import json
from dataclasses import dataclass, field
from typing import Final

import msgspec

from roost.cluster.chat import check_messages
from roost.cluster.errors import InvalidField
from roost.gateway.forwarding.system_text import SYSTEM_ROLES, with_one_system_message
from roost.gateway.translation.responses_tools import CUSTOM_ARGUMENT, FUNCTION, TOOL_SEARCH, ToolTable
from roost.gateway.translation.to_chat import Json, optional, required, without_none
from roost.relay.hosted_tools import is_hosted_by_openai, skipped_tools_warning

RESPONSES_NAMES: Final = {  # of the chat fields that an engine's error may name
    "max_tokens": "max_output_tokens", "messages": "input", "reasoning_effort": "reasoning.effort", "response_format": "text.format",
    "verbosity": "text.verbosity",
}  # fmt: skip
_CHAT_ONLY: Final = frozenset({*RESPONSES_NAMES, "function_call", "functions", "logprobs", "max_completion_tokens", "n"})
# Translated below, or handled by the gateway. `max_tool_calls` limits only tools that the server runs, and those are skipped.
_CONSUMED: Final = frozenset(
    {
        "background", "client_metadata", "conversation", "include", "input", "instructions", "max_output_tokens", "max_tool_calls",
        "metadata", "prompt", "reasoning", "store", "stream_options", "text", "tool_choice", "tools", "truncation",
    }
)  # fmt: skip
_ECHOED: Final[Json] = {  # the fields that a response repeats, with their defaults
    "instructions": None, "max_output_tokens": None, "metadata": {}, "model": "", "parallel_tool_calls": True, "reasoning": None,
    "store": True, "temperature": None, "text": {"format": {"type": "text"}}, "tool_choice": "auto", "tools": [], "top_p": None,
}  # fmt: skip
_TEXT_PARTS: Final = ("input_text", "output_text", "text", "summary_text", "reasoning_text")
_INCLUDE_LOGPROBS: Final = "message.output_text.logprobs"
# Records of what another provider's hosted tools did. The assistant's next message has what the model made of them.
_HOSTED_ITEMS: Final = (
    "code_interpreter_call",
    "file_search_call",
    "image_generation_call",
    "mcp_call",
    "mcp_list_tools",
    "web_search_call",
)


@dataclass(frozen=True, slots=True)
class ChatForResponse:
    """A Responses API request translated to a chat completion: the new body, the fields to echo back, and the tools on offer."""

    body: bytes = field(repr=False)
    echoed: Json = field(repr=False)
    tools: ToolTable = field(repr=False)
    warning: str = ""  # what the chat leaves out


def translate_request(body: bytes) -> ChatForResponse:
    """Translate a Responses API request body (already checked to be a JSON object) into a chat completion request. Raises InvalidField."""
    try:
        request = without_none(msgspec.json.decode(body))
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise InvalidField("body", f"is not valid JSON: {error}") from None
    for name in sorted(_CHAT_ONLY & request.keys()):
        fix = f"use {RESPONSES_NAMES[name]}" if name in RESPONSES_NAMES else "leave it out, or use /v1/chat/completions"
        raise InvalidField(name, f"is not a field of the Responses API; {fix}")
    text, tools = optional(request, "text", dict), ToolTable()
    tools.add(optional(request, "tools", list))
    wants_logprobs = "top_logprobs" in request or _INCLUDE_LOGPROBS in optional(request, "include", list)
    chat = {
        **{name: value for name, value in request.items() if name not in _CONSUMED},
        "messages": with_one_system_message(_messages(request, tools)),
        "max_tokens": request.get("max_output_tokens"),
        **tools.chat_fields(request.get("tool_choice")),
        "response_format": _response_format(optional(text, "format", dict, "text.")),
        "verbosity": text.get("verbosity"),
        "reasoning_effort": optional(request, "reasoning", dict).get("effort"),
        "logprobs": wants_logprobs or None,
        "stream_options": {"include_usage": True} if request.get("stream") else None,
    }
    if chat["tools"] is None:  # some servers reject it without tools
        chat.pop("parallel_tool_calls", None)
    offered = optional(request, "tools", list)
    if chat["tools"]:  # the input may have defined some
        offered = [*offered, {"type": FUNCTION}]
    warning = skipped_tools_warning(offered, request.get("tool_choice"), is_hosted_by_openai)
    return ChatForResponse(msgspec.json.encode(without_none(chat)), echoed_fields(request), tools, warning)


def echoed_fields(request: Json) -> Json:
    """Return the fields of a request that its response repeats."""
    echoed = {name: request.get(name, default) for name, default in _ECHOED.items()}
    if request.get("service_tier") == "flex":
        echoed["service_tier"] = "flex"
    return echoed


def needs_rearranging(body: bytes) -> bool:
    """Return whether a request has what some servers' own routes reject: tools other than functions, or system text in its input."""
    try:
        request = msgspec.json.decode(body)
        items = [] if isinstance(request["input"], str) else request["input"]
        return any(tool["type"] != FUNCTION for tool in request.get("tools") or ()) or any(
            item.get("role") in SYSTEM_ROLES for item in items
        )
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError, AttributeError, LookupError, TypeError:
        return False


def _messages(request: Json, tools: ToolTable) -> list[Json]:  # noqa: C901
    """Convert the request's input to chat messages, and add the tools that the input defines to `tools`."""
    given = request.get("input")
    items = [{"role": "user", "content": given}] if isinstance(given, str) else optional(request, "input", list)
    check_messages(len(items), "input")
    instructions = optional(request, "instructions", str)
    messages: list[Json] = [{"role": "system", "content": instructions}] if instructions else []
    reasoning = ""
    for index, item in enumerate(items):
        where = f"input[{index}]."
        if not isinstance(item, dict):
            raise InvalidField(where[:-1], "must be an object")
        match item.get("type") or "message":
            case "message":
                messages.append({"role": required(item, "role", where), "content": _content(item, "content", where)})
                reasoning = reasoning if item["role"] == "assistant" else ""
            case "agent_message":  # from one of Codex's agents to another
                messages.append({"role": "user", "content": _content(item, "content", where)})
            case "function_call" | "custom_tool_call" | "local_shell_call" | "tool_search_call" if item.get("execution") != "server":
                _add_tool_call(messages, _tool_call(item, tools, where), reasoning)
                reasoning = ""
            case "function_call_output" if item.get("name") and not item.get("call_id"):  # Codex's way to add context, such as a goal
                messages.append({"role": "user", "content": f"{item['name']}:"})
                messages.append({"role": "user", "content": _content(item, "output", where)})
            case "function_call_output" | "custom_tool_call_output" | "local_shell_call_output":
                call_id = required(item, "call_id", where)
                messages.append({"role": "tool", "tool_call_id": call_id, "content": _content(item, "output", where)})
            case "tool_search_output" | "additional_tools" as kind:
                found = ", ".join(tools.add(optional(item, "tools", list, where))) or "none"
                if kind == "tool_search_output" and item.get("execution") != "server":
                    messages.append({"role": "tool", "tool_call_id": required(item, "call_id", where), "content": f"Tools found: {found}"})
            case "reasoning":
                content = _content(item, "content", where) if item.get("content") else ""
                reasoning += content if isinstance(content, str) else ""
            case kind if kind in _HOSTED_ITEMS or kind in ("configuration_update", "tool_search_call"):
                pass
            case other:
                raise InvalidField(f"{where}type", f"{other!r:.80} is not supported; send messages, reasoning, tool calls and outputs")
    return messages


def _add_tool_call(messages: list[Json], call: Json, reasoning: str) -> None:
    """Add a tool call to the assistant message at the end of `messages`, creating that message if needed.

    The model's `reasoning` for the call is added too, because chat templates use it.
    """
    if not messages or messages[-1]["role"] != "assistant":
        messages.append({"role": "assistant", "content": None})
    messages[-1].setdefault("tool_calls", []).append(call)
    if reasoning:
        messages[-1]["reasoning_content"] = messages[-1].get("reasoning_content", "") + reasoning


def _tool_call(item: Json, tools: ToolTable, where: str) -> Json:
    arguments: object
    match item["type"]:
        case "tool_search_call":
            name, arguments = TOOL_SEARCH, item.get("arguments") or {}
        case "local_shell_call":
            name, arguments = "local_shell", optional(item, "action", dict, where)
        case "custom_tool_call":
            name, arguments = tools.function_name(item, where), {CUSTOM_ARGUMENT: required(item, "input", where)}
        case _:
            name, arguments = tools.function_name(item, where), required(item, "arguments", where)
    function = {"name": name, "arguments": arguments if isinstance(arguments, str) else json.dumps(arguments, ensure_ascii=False)}
    return {"id": required(item, "call_id", where), "type": "function", "function": function}


def _content(item: Json, name: str, where: str) -> str | list[Json]:
    """Convert an item's content to chat format: a string if it is all text, as some servers accept lists only in user messages."""
    content = item.get(name)
    if isinstance(content, str):
        return content
    if not isinstance(content, list):
        raise InvalidField(where + name, "must be a string or a list of parts")
    parts = [_part(part, f"{where}{name}[{index}].") for index, part in enumerate(content)]
    return "\n".join(part["text"] for part in parts) if all(part["type"] == "text" for part in parts) else parts


def _part(part: object, where: str) -> Json:
    if not isinstance(part, dict):
        raise InvalidField(where[:-1], "must be an object")
    kind = part.get("type")
    if kind in _TEXT_PARTS or kind == "refusal":
        return {"type": "text", "text": required(part, "refusal" if kind == "refusal" else "text", where)}
    if kind == "input_image":
        return {
            "type": "image_url",
            "image_url": without_none({"url": required(part, "image_url", where), "detail": part.get("detail")}),
        }
    if kind == "input_file":
        return {
            "type": "file",
            "file": without_none({"file_data": required(part, "file_data", where), "filename": part.get("filename")}),
        }
    if kind == "input_audio":
        return part
    raise InvalidField(f"{where}type", f"{kind!r:.80} is not supported; send input_text, input_image, input_file or input_audio")


def _response_format(text_format: Json) -> Json | None:
    if text_format.get("type") == "json_schema":
        return {"type": "json_schema", "json_schema": without_none({**text_format, "type": None})}
    return text_format or None
