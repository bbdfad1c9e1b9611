"""Translate an Anthropic Messages request into an OpenAI chat completion request.

A field that this module does not know goes to the model server unchanged. JSON schemas and tool inputs stay unparsed.
"""

import re
from collections.abc import Iterable, Sequence
from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta, Raw, Struct

from roost.cluster.chat import MAX_MESSAGES
from roost.cluster.errors import InvalidField
from roost.cluster.model_spec import COMMAND, LLAMA_SERVER
from roost.gateway.translation.to_chat import (
    EMPTY_OBJECT,
    NULL,
    Json,
    decode_body,
    is_object,
    prefill_fields,
    schema_format,
    stream_fields,
    thinking_fields,
    tool_call,
    without_none,
)
from roost.relay.hosted_tools import ANTHROPIC_HOSTED, is_hosted_by_anthropic, skipped_tools_warning
from roost.relay.json_fields import Fields, repaired, split_object, value_of

# These steer Anthropic's caches, billing and capacity, and have no counterpart in a chat.
IGNORED_FIELDS: Final = frozenset(
    {
        "billing_policy", "cache_control", "context_management", "diagnostics", "fallback_credit_token", "fallbacks", "inference_geo",
        "server_timeout_minutes", "service_tier", "speed",
    }
)  # fmt: skip
_REJECTED_FIELDS: Final = ("compaction", "container", "mcp_servers", "n")
# By field, the key that refers to a conversation on Anthropic's servers. Without that key, the request holds the whole conversation.
_SERVER_STATE: Final = {"resumption": "token", "thread": "previous_message_id"}
_HOSTED_TOOL_FIELD: Final = re.compile(rb'"type"\s*:\s*"(?:%s)"' % ANTHROPIC_HOSTED.encode())
_TOOL_CHOICES: Final = {"auto": "auto", "any": "required", "none": "none"}
_EFFORTS: Final = {"xhigh": "high", "max": "high"}  # most chat servers know only low, medium and high


class _TextBlock(Struct, tag="text"):
    text: str


class _Base64Source(Struct, tag="base64"):
    media_type: str
    data: str

    @property
    def url(self) -> str:
        return f"data:{self.media_type};base64,{self.data}"


class _UrlSource(Struct, tag="url"):
    url: str


class _TextSource(Struct, tag="text"):
    data: str


class _ImageBlock(Struct, tag="image"):
    source: _Base64Source | _UrlSource


class _DocumentBlock(Struct, tag="document"):
    source: _Base64Source | _TextSource
    title: str | None = None
    context: str | None = None


class _ToolReferenceBlock(Struct, tag="tool_reference"):
    tool_name: str


_Part = _TextBlock | _ImageBlock | _DocumentBlock | _ToolReferenceBlock


class _ToolUseBlock(Struct, tag="tool_use"):
    id: str
    name: str
    input: Raw = EMPTY_OBJECT


class _ToolResultBlock(Struct, tag="tool_result"):
    tool_use_id: str
    content: str | list[_Part] | None = None
    is_error: bool | None = None


class _ThinkingBlock(Struct, tag="thinking"):
    thinking: str


class _RedactedThinkingBlock(Struct, tag="redacted_thinking"):
    """A block of encrypted model reasoning, which only Anthropic can decrypt."""


_Block = _Part | _ToolUseBlock | _ToolResultBlock | _ThinkingBlock | _RedactedThinkingBlock


class _Turn(Struct):
    role: Literal["user", "assistant", "system"]
    content: str | list[_Block]


class _ToolDefinition(Struct):
    name: str = ""
    type: str | None = None
    description: str | None = None
    input_schema: Raw = NULL
    strict: bool | None = None


class _ToolChoice(Struct):
    type: Literal["auto", "any", "tool", "none"]
    name: str | None = None
    disable_parallel_tool_use: bool | None = None


class _ThinkingConfig(Struct):
    type: Literal["enabled", "disabled", "adaptive", "between_tools"]
    budget_tokens: int | None = None


class _OutputFormat(Struct):
    type: Literal["json_schema"]
    schema: Raw


class _OutputConfig(Struct):
    effort: str | None = None
    format: _OutputFormat | None = None


class _UserMetadata(Struct):
    user_id: str | None = None


class _MessagesBody(Struct):
    model: str
    messages: Annotated[list[_Turn], Meta(min_length=1, max_length=MAX_MESSAGES)]
    max_tokens: Annotated[int, Meta(ge=1)] | None = None
    system: str | list[_TextBlock] | None = None
    stream: bool | None = None
    stop_sequences: list[str] | None = None
    tools: list[_ToolDefinition] | None = None
    tool_choice: _ToolChoice | None = None
    thinking: _ThinkingConfig | None = None
    output_config: _OutputConfig | None = None
    output_format: _OutputFormat | None = None  # the beta's name for output_config.format
    metadata: _UserMetadata | None = None


def offers_hosted_tools(body: bytes) -> bool:
    """Return whether a Messages request lists a tool that Anthropic's servers run, such as web search. Raises InvalidField."""
    return bool(_HOSTED_TOOL_FIELD.search(body) and _HOSTED_TOOL_FIELD.search(split_object(repaired(body)).get("tools", NULL)))


class MessagesAsChat:
    """Translates one /v1/messages or /v1/messages/count_tokens request into a chat completion request. Raises InvalidField."""

    def __init__(self, body: bytes) -> None:
        self._request, others = decode_body(body, _MessagesBody)
        _check_supported(others)
        dropped = {*IGNORED_FIELDS, *_REJECTED_FIELDS, *_SERVER_STATE}
        self._others = {name: value for name, value in others.items() if name not in dropped}  # such as temperature and top_k
        self.model = self._request.model
        self.is_stream = bool(self._request.stream)
        self.stop_sequences = self._request.stop_sequences or []

    def chat_body(self, engine: str) -> bytes:
        """Return the body of the chat completion request. `engine` names the model's inference engine, or is "" if unknown."""
        request = self._request
        if request.max_tokens is None:
            raise InvalidField("max_tokens", "is required, as a whole number of 1 or more")
        chat, config = self._prompt(), request.output_config or _OutputConfig()
        output_format = config.format or request.output_format
        chat |= prefill_fields(chat["messages"]) | stream_fields(is_stream=self.is_stream) | _tool_choice(request)
        if request.thinking is not None and request.thinking.type in ("enabled", "disabled"):  # otherwise the model decides
            chat |= thinking_fields("thinking", engine, is_on=request.thinking.type == "enabled")
            chat |= _budget_fields(request.thinking, request.max_tokens, engine)
        chat |= {
            "max_tokens": request.max_tokens,
            "stop": self.stop_sequences or None,
            "user": request.metadata.user_id if request.metadata else None,
            "reasoning_effort": _EFFORTS.get(config.effort or "", config.effort),
            "response_format": schema_format(output_format.schema) if output_format else None,
        }
        return msgspec.json.encode({**self._others, **without_none(chat)})

    def warning(self) -> str:
        """Return what the chat leaves out of the request, or "". Raises InvalidField if that is all of its tools."""
        request = self._request
        tools = [{"type": tool.type} for tool in request.tools or ()]
        return skipped_tools_warning(tools, request.tool_choice and request.tool_choice.type, is_hosted_by_anthropic)

    def counting_body(self) -> bytes:
        """Return a chat completion request for 1 output token, sent only to read the prompt's token count from the response."""
        return msgspec.json.encode({**self._others, **without_none(self._prompt()), "max_tokens": 1})

    def _prompt(self) -> Json:
        request = self._request
        messages = [{"role": "system", "content": _content(_parts(request.system))}] if request.system else []
        for at, (role, blocks) in _merged_turns(request.messages):
            field = f"messages[{at}].content"
            messages += _assistant_messages(blocks, field) if role == "assistant" else _input_messages(role, blocks, field)
        if not messages:
            raise InvalidField("messages", "must have some content")
        return {
            "model": self.model,
            "messages": messages,
            "tools": _tools(request) or None,
        }


def _check_supported(others: Fields) -> None:
    for name in _REJECTED_FIELDS:
        if value_of(others, name, object) not in (None, []):
            raise InvalidField(name, "is not supported for a model whose server lacks the Messages API; leave it out")
    for name, key in _SERVER_STATE.items():
        if (value_of(others, name, dict) or {}).get(key):
            raise InvalidField(name, "cannot continue a conversation that Anthropic holds; leave it out, and send all messages")


def _budget_fields(thinking: _ThinkingConfig, max_tokens: int, engine: str) -> Json:
    """Return llama.cpp's field for a limit on reasoning, or {} if `max_tokens` ends the response no later.

    A response with a budget cannot be continued after a pause, and Claude Code sends a budget of `max_tokens` - 1.
    """
    budget = thinking.budget_tokens
    if budget is None or budget >= max_tokens - 1 or engine not in (LLAMA_SERVER, COMMAND):
        return {}
    return {"thinking_budget_tokens": budget}


def _merged_turns(turns: list[_Turn]) -> Iterable[tuple[int, tuple[str, list[_Block]]]]:
    """Join consecutive turns of one role, as the Messages API does. Many chat templates require roles to alternate."""
    merged: dict[int, tuple[str, list[_Block]]] = {}
    first = 0
    for at, turn in enumerate(turns):
        first = first if turn.role == turns[first].role else at
        merged.setdefault(first, (turn.role, []))[1].extend([_TextBlock(turn.content)] if isinstance(turn.content, str) else turn.content)
    return merged.items()


def _assistant_messages(blocks: list[_Block], field: str) -> list[Json]:
    texts, thoughts, calls = [], [], []
    for block in blocks:
        if isinstance(block, _TextBlock):
            texts.append(block.text)
        elif isinstance(block, _ThinkingBlock):
            thoughts.append(block.thinking)
        elif isinstance(block, _ToolUseBlock):
            calls.append(tool_call(block.id, block.name, block.input, f"{field}.input"))
        elif not isinstance(block, _RedactedThinkingBlock):
            raise InvalidField(field, "of the assistant may have only text, thinking and tool_use blocks")
    message = {"role": "assistant", "content": "".join(texts), "reasoning_content": "".join(thoughts) or None, "tool_calls": calls or None}
    return [without_none(message)] if any(texts) or thoughts or calls else []


def _input_messages(role: str, blocks: list[_Block], field: str) -> list[Json]:
    """Convert an Anthropic user or system turn to OpenAI messages. Tool results come first, because they must follow their tool calls."""
    messages: list[Json] = []
    parts: list[Json] = []
    for block in blocks:
        if isinstance(block, _ToolResultBlock):
            result = _parts(block.content or "")
            text = "\n".join(part["text"] for part in result if part["type"] == "text")
            messages.append({"role": "tool", "tool_call_id": block.tool_use_id, "content": f"Error: {text}" if block.is_error else text})
            parts += [part for part in result if part["type"] != "text"]
        elif isinstance(block, _Part):
            parts += _parts([block])
        else:
            raise InvalidField(field, "has a thinking or tool_use block; those belong in a message of the assistant")
    return [*messages, {"role": role, "content": _content(parts)}] if parts or not messages else messages


def _parts(blocks: str | Sequence[_Part]) -> list[Json]:
    parts: list[Json] = []
    for block in [_TextBlock(blocks)] if isinstance(blocks, str) else blocks:
        if isinstance(block, _ImageBlock):
            parts.append({"type": "image_url", "image_url": {"url": block.source.url}})
        elif isinstance(block, _DocumentBlock):
            parts += [{"type": "text", "text": text} for text in (block.title, block.context) if text]
            if isinstance(block.source, _TextSource):
                parts.append({"type": "text", "text": block.source.data})
            else:
                parts.append({"type": "file", "file": {"filename": "document.pdf", "file_data": block.source.url}})
        else:
            parts.append({"type": "text", "text": block.text if isinstance(block, _TextBlock) else f"Tool available: {block.tool_name}"})
    return parts


def _content(parts: list[Json]) -> str | list[Json]:
    """Return message content as a plain string if all `parts` are text, because every model server accepts a string."""
    return "\n".join(part["text"] for part in parts) if all(part["type"] == "text" for part in parts) else parts


def _tools(request: _MessagesBody) -> list[Json]:
    return [_tool(at, tool) for at, tool in enumerate(request.tools or ()) if not re.fullmatch(ANTHROPIC_HOSTED, tool.type or "")]


def _tool(at: int, tool: _ToolDefinition) -> Json:
    if tool.type not in (None, "custom"):
        raise InvalidField(f"tools[{at}].type", f"{tool.type!r:.80} is one of Anthropic's own tools; define the tool with an input_schema")
    if not tool.name:
        raise InvalidField(f"tools[{at}].name", "is required")
    if not is_object(tool.input_schema):
        raise InvalidField(f"tools[{at}].input_schema", "is required, as a JSON schema")
    function = {"name": tool.name, "description": tool.description, "parameters": tool.input_schema, "strict": tool.strict}
    return {"type": "function", "function": without_none(function)}


def _tool_choice(request: _MessagesBody) -> Json:
    choice, tools = request.tool_choice, _tools(request)
    if choice is None or (not tools and choice.type in ("auto", "none")):
        return {}
    if not tools:
        raise InvalidField("tool_choice", "requires a tool call, so tools must list at least 1 tool with an input_schema")
    fields: Json = {"parallel_tool_calls": False} if choice.disable_parallel_tool_use else {}
    if choice.type != "tool":
        return {**fields, "tool_choice": _TOOL_CHOICES[choice.type]}
    named = [tool for tool in tools if tool["function"]["name"] == choice.name]
    if not named:
        raise InvalidField("tool_choice.name", "must be the name of a tool with an input_schema")
    return {**fields, "tools": named, "tool_choice": "required"}  # llama.cpp ignores a choice by name
