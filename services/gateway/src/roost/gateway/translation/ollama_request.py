"""Translate Ollama's chat, generate and embed requests into OpenAI's. No IO.

A top-level field that is not listed here goes to the model server as it is.
"""

from typing import Annotated, Final

import msgspec
from msgspec import Meta, Raw, Struct

from roost.cluster.chat import MAX_MESSAGES
from roost.cluster.errors import InvalidField
from roost.cluster.model_spec import COMMAND, LLAMA_SERVER, OPENAI
from roost.cluster.models.ollama_options import option_fields
from roost.cluster.models.request_settings import meant_by, respelled
from roost.gateway.forwarding.system_text import with_one_system_message
from roost.gateway.translation.ollama_durations import keep_alive_s
from roost.gateway.translation.to_chat import (
    EMPTY_OBJECT,
    NULL,
    Json,
    is_object,
    prefill_fields,
    schema_format,
    stream_fields,
    thinking_fields,
    tool_call,
    without_none,
)
from roost.relay.json_fields import Fields, is_set, split_object, value_of
from roost.relay.output_fields import CHECKED_FIELDS
from roost.relay.routes import CHAT, COMPLETIONS, Route

_NOT_PASSED_ON: Final = ("n", "n_cmpl", "reasoning_effort", "system", "think", "tools")  # some clients repeat such fields in `options`
_IMAGE_TYPES: Final = {"iVBOR": "png", "R0lGO": "gif", "UklGR": "webp"}  # by the start of their base64; any other is sent as JPEG


class OllamaBody(Struct, kw_only=True):
    """Fields of all Ollama requests. `name` is the old spelling of `model`. `truncate` applies only to embeddings; `shift` is ignored."""

    model: str = ""
    name: str = ""
    options: Raw = NULL
    keep_alive: float | str | None = None
    truncate: bool | None = None
    shift: bool | None = None

    @property
    def keep_alive_s(self) -> float | None:
        """How long the caller wants the model after this request, or None if it does not say."""
        return keep_alive_s(self.keep_alive)


class _CalledFunction(Struct):
    name: str
    arguments: Raw = EMPTY_OBJECT


class _OllamaCall(Struct):
    function: _CalledFunction
    id: str | None = None


class _OllamaMessage(Struct):
    role: str
    content: str | None = None
    thinking: str | None = None
    images: list[str] | None = None
    tool_calls: list[_OllamaCall] | None = None
    tool_name: str | None = None
    tool_call_id: str | None = None


class _OllamaTool(Struct):
    function: Raw


class _GenerationBody(OllamaBody, kw_only=True):
    stream: bool | None = None
    format: Raw = NULL
    think: bool | str | None = None
    logprobs: bool | None = None
    top_logprobs: int | None = None


class OllamaChatBody(_GenerationBody, kw_only=True):
    """A request to /api/chat."""

    messages: Annotated[list[_OllamaMessage], Meta(max_length=MAX_MESSAGES)] | None = None
    tools: list[_OllamaTool] | None = None


class OllamaGenerateBody(_GenerationBody, kw_only=True):
    """A request to /api/generate."""

    prompt: str | None = None
    suffix: str | None = None
    system: str | None = None
    template: str | None = None
    context: list[int] | None = None
    raw: bool | None = None
    images: list[str] | None = None


class OllamaEmbedBody(OllamaBody, kw_only=True):
    """A request to /api/embed, which has `input`, or to /api/embeddings, which has `prompt`."""

    input: str | list[str] | None = None
    prompt: str | None = None
    dimensions: int | None = None


def only_loads(request: OllamaChatBody | OllamaGenerateBody) -> bool:
    """Return whether the request has no prompt, which in Ollama's API loads or unloads the model."""
    return not (request.messages if isinstance(request, OllamaChatBody) else request.prompt or request.images or request.suffix)


def generation_body(request: OllamaChatBody | OllamaGenerateBody, others: Fields, model: str, engine: str) -> tuple[Route, bytes]:
    """Translate an Ollama request into an OpenAI route and body. `engine` is the model's engine, "" if unknown. Raises InvalidField."""
    if "n" in others:
        raise InvalidField("n", "is not part of Ollama's API; send 1 request per response")
    if value_of(others, "_debug_render_only", bool):
        raise InvalidField("_debug_render_only", "is not supported; use /apply-template to see a chat's prompt")
    route, fields = (CHAT, _chat_fields(request)) if isinstance(request, OllamaChatBody) else _generate_fields(request)
    fields |= _option_fields(request.options, engine) | stream_fields(is_stream=request.stream is not False)
    fields |= _format_fields(request.format, route, engine)
    if request.think is not None and route is CHAT:
        fields |= thinking_fields("think", engine, is_on=bool(request.think))
        if request.think and isinstance(request.think, str):
            fields["reasoning_effort"] = request.think
    if request.logprobs:
        fields |= without_none({"logprobs": True, "top_logprobs": request.top_logprobs or None})
    return route, msgspec.json.encode({**others, **fields, "model": model})


def _chat_fields(request: OllamaChatBody) -> Json:
    messages = with_one_system_message(_messages(request.messages or []))
    tools = [{"type": "function", "function": tool.function} for tool in request.tools or ()]
    return {"messages": messages, **prefill_fields(messages), **({"tools": tools} if tools else {})}


def _generate_fields(request: OllamaGenerateBody) -> tuple[Route, Json]:
    if request.template:
        raise InvalidField("template", "is not supported; apply the template yourself and set raw")
    if request.context:
        raise InvalidField("context", "is not supported; use /api/chat for a conversation")
    if not (request.raw or request.suffix):
        system = [_OllamaMessage("system", request.system)] if request.system else []
        return CHAT, {"messages": _messages([*system, _OllamaMessage("user", request.prompt, images=request.images)])}
    for name in ("system", "images", "think", "logprobs"):
        if getattr(request, name):
            raise InvalidField(name, "cannot be combined with raw or suffix; leave it out")
    suffix = {"suffix": request.suffix} if request.suffix else {}
    return COMPLETIONS, {"prompt": request.prompt or "", "max_tokens": None, **suffix}  # without the null, vLLM stops after 16 tokens


def _messages(messages: list[_OllamaMessage]) -> list[Json]:
    """Convert Ollama messages to OpenAI's. A tool result without a call id is matched to the first unanswered call of that tool."""
    translated: list[Json] = []
    unanswered: dict[str, str] = {}  # tool names by call id
    count = 0
    for at, message in enumerate(messages):
        fields: Json = {"role": message.role.lower(), "content": _content(message), "reasoning_content": message.thinking or None}
        if message.tool_calls:
            unanswered, fields["tool_calls"] = {}, []
            for call in message.tool_calls:
                count += 1
                call_id = call.id or f"call{count:05d}"  # Mistral's templates require 9 letters or digits
                unanswered[call_id] = call.function.name
                field = f"messages[{at}].tool_calls.function.arguments"
                fields["tool_calls"].append(tool_call(call_id, call.function.name, call.function.arguments, field))
        if fields["role"] == "tool":
            named = (each for each, name in unanswered.items() if name == message.tool_name)
            given = message.tool_call_id if message.tool_call_id in unanswered else None
            fields["tool_call_id"] = given or next(named, None) or next(iter(unanswered), message.tool_call_id or "call00000")
            unanswered.pop(fields["tool_call_id"], None)
        translated.append(without_none(fields))
    return translated


def _content(message: _OllamaMessage) -> str | list[Json]:
    if not message.images:
        return message.content or ""
    urls = [f"data:image/{_IMAGE_TYPES.get(image[:5], 'jpeg')};base64,{image}" for image in message.images]
    text = [{"type": "text", "text": message.content}] if message.content else []
    return [*({"type": "image_url", "image_url": {"url": url}} for url in urls), *text]


def _option_fields(raw_options: Raw, engine: str) -> Json:
    if raw_options == NULL:
        return {}
    if not is_object(raw_options):
        raise InvalidField("options", "must be a JSON object")
    options = split_object(bytes(raw_options))
    fields: Json = {}
    for name in [name for name in options if is_set(options, name)]:
        number = value_of(options, name, int)
        if name == "num_predict" and number is None:
            raise InvalidField("options.num_predict", "must be a whole number, or -1 for no limit")
        translated = option_fields(name, options[name] if number is None else number)
        if translated is not None:
            fields |= translated
        elif name not in _NOT_PASSED_ON and (name in CHECKED_FIELDS or respelled(name) or meant_by(name)):
            fields.setdefault(name, options[name])  # Ollama would ignore it; the worker applies or rejects it
    if engine in (OPENAI, COMMAND) and "repeat_penalty" in fields:  # the server may be llama.cpp or vLLM, and each ignores the other's name
        fields["repetition_penalty"] = fields["repeat_penalty"]
    return fields


def _format_fields(wanted: Raw, route: Route, engine: str) -> Json:
    if wanted in (NULL, Raw(b'""')):
        return {}
    if not is_object(wanted) and wanted != Raw(b'"json"'):
        raise InvalidField("format", 'must be "json" or a JSON schema')
    if route is COMPLETIONS and engine == LLAMA_SERVER:  # which ignores response_format on this route
        return {"json_schema": wanted if is_object(wanted) else {"type": "object"}}
    return {"response_format": schema_format(wanted) if is_object(wanted) else {"type": "json_object"}}
