"""Translate the requests of `roost.api.v1` into the bodies of OpenAI's API. No IO. Errors name the proto's fields."""

import base64
import math
import re
from typing import Final

import msgspec
from msgspec import Raw

from roost.api.v1 import inference_pb2 as wire
from roost.cluster.errors import InvalidField
from roost.cluster.models.request_settings import MAX_TOKENS_FIELDS
from roost.gateway.translation.to_chat import Json, schema_format
from roost.relay.json_fields import join_object, split_object, value_of

_RANGES: Final = {
    "max_tokens": (1, math.inf),
    "temperature": (0, 2),
    "top_p": (0, 1),
    "top_k": (0, math.inf),
    "seed": (0, 2**32 - 2),  # llama.cpp takes the highest for "at random"
    "presence_penalty": (-2, 2),
    "frequency_penalty": (-2, 2),
    "top_logprobs": (0, 20),
}
_TOOL_MODES: Final = {
    wire.TOOL_MODE_UNSPECIFIED: "auto",
    wire.TOOL_MODE_AUTO: "auto",
    wire.TOOL_MODE_NONE: "none",
    wire.TOOL_MODE_REQUIRED: "required",
}
_IMAGE_TYPES: Final = {
    "image/png": re.compile(rb"\x89PNG"),
    "image/jpeg": re.compile(rb"\xff\xd8\xff"),
    "image/gif": re.compile(rb"GIF8"),
    "image/webp": re.compile(rb"RIFF.{4}WEBP", re.DOTALL),
    "image/bmp": re.compile(rb"BM"),
}
_MIME_TYPE: Final = re.compile(r"[\w.+-]+/[\w.+-]+", re.ASCII)
_NO_PARAMETERS: Final = Raw(b'{"type":"object","properties":{}}')
_OWN_FIELDS: Final = frozenset({"stream", "stream_options", "encoding_format"})  # the response could not carry what they ask for
_CHOICES_FIELDS: Final = ("n", "n_cmpl")
_TEMPLATE_FIELD: Final = "chat_template_kwargs"

Request = wire.ChatRequest | wire.CompleteRequest | wire.EmbedRequest | wire.RerankRequest


def chat_fields(request: wire.ChatRequest) -> Json:
    """Return the fields of a chat completion. Raises InvalidField."""
    if not request.messages:
        raise InvalidField("messages", 'is empty; send at least one, such as {"role": "user", "content": "Hello"}')
    fields = _generation_fields(request)
    fields["messages"] = [_message(message, f"messages[{at}]") for at, message in enumerate(request.messages)]
    if "top_logprobs" in fields:
        fields["logprobs"] = True
    if request.tools:
        fields["tools"] = [_tool(tool, f"tools[{at}]") for at, tool in enumerate(request.tools)]
    if (choice := _tool_choice(request)) is not None:
        fields["tool_choice"] = choice
    if request.tools and request.HasField("parallel_tool_calls"):
        fields["parallel_tool_calls"] = request.parallel_tool_calls
    if request.reasoning.HasField("enabled"):
        fields[_TEMPLATE_FIELD] = {"enable_thinking": request.reasoning.enabled}
    if request.reasoning.effort:
        fields["reasoning_effort"] = request.reasoning.effort
    return fields


def completion_fields(request: wire.CompleteRequest) -> Json:
    """Return the fields of a completion. Raises InvalidField."""
    if not request.prompt:
        raise InvalidField("prompt", "is empty; give the text to continue")
    fields = _generation_fields(request)
    fields["prompt"] = request.prompt
    if "top_logprobs" in fields:
        fields["logprobs"] = fields.pop("top_logprobs")
    return fields


def embedding_fields(request: wire.EmbedRequest) -> Json:
    """Return the fields of an embedding request. Raises InvalidField."""
    if not request.inputs:
        raise InvalidField("inputs", "is empty; send at least one text")
    fields: Json = {"input": list(request.inputs)}
    if request.HasField("dimensions"):
        fields["dimensions"] = _in_range("dimensions", request.dimensions, 1, math.inf)
    return fields


def rerank_fields(request: wire.RerankRequest) -> Json:
    """Return the fields of a rerank request. Raises InvalidField."""
    if not request.query:
        raise InvalidField("query", "is empty; give the text to look for")
    if not request.documents:
        raise InvalidField("documents", "is empty; send at least one text")
    fields: Json = {"query": request.query, "documents": list(request.documents)}
    if request.HasField("top_n"):
        fields["top_n"] = _in_range("top_n", request.top_n, 1, math.inf)
    return fields


def clear_output_settings(request: wire.ChatRequest | wire.CompleteRequest) -> str:
    """Remove a request's sampling and its limits on the output. Return the name under which to set a limit. Raises InvalidField."""
    request.ClearField("sampling")
    if not request.extra_json:
        return "max_tokens"
    extra = split_object(bytes(_json_object(request.extra_json, "extra_json")))
    kept = {name: value for name, value in extra.items() if name not in MAX_TOKENS_FIELDS}
    request.extra_json = join_object(kept).decode()
    return "max_completion_tokens" if "max_completion_tokens" in extra else "max_tokens"


def body_of(request: Request, fields: Json, *, is_stream: bool = False) -> bytes:
    """Encode the fields, with the request's model, its user and its `extra_json`. Raises InvalidField."""
    body = {"model": request.model, **fields}
    if is_stream:  # the worker asks for the usage, if the server can give it
        body["stream"] = True
    if request.options.user:
        body["user"] = request.options.user
    if request.extra_json:
        _add_extra(body, request.extra_json)
    return msgspec.json.encode(body)


def _add_extra(body: Json, extra_json: str) -> None:
    extra = split_object(bytes(_json_object(extra_json, "extra_json")))
    for name, value in extra.items():
        field = f"extra_json.{name[:80]}"
        spellings = MAX_TOKENS_FIELDS if name in MAX_TOKENS_FIELDS else (name.lower(),)
        if name in _CHOICES_FIELDS and value_of(extra, name, object) not in (None, 1):
            raise InvalidField(field, "must be 1; make a call for each choice")
        if name.lower() in _OWN_FIELDS:
            raise InvalidField(field, "is set by the method that you call; leave it out")
        if name == _TEMPLATE_FIELD and name in body and (own := value_of(extra, name, dict)) is not None and not own.keys() & body[name]:
            body[name] |= own
        elif any(spelling in body for spelling in spellings):
            raise InvalidField(field, "is also set by a field of the request; keep one of them")
        else:
            body[name] = value


def _generation_fields(request: wire.ChatRequest | wire.CompleteRequest) -> Json:
    fields: Json = {}
    for field, value in request.sampling.ListFields():
        is_number = field.name in _RANGES
        fields[field.name] = _in_range(f"sampling.{field.name}", value, *_RANGES[field.name]) if is_number else list(value)
    if "" in fields.get("stop", ()):
        raise InvalidField("sampling.stop", "has an empty text, which would end every output at once")
    wanted = request.response_format
    if wanted.HasField("schema_json"):
        fields["response_format"] = schema_format(_json_object(wanted.schema_json, "response_format.schema_json"))
    elif wanted.json_object:
        fields["response_format"] = {"type": "json_object"}
    return fields


def _in_range(field: str, value: float, lowest: float, highest: float) -> float:
    if not lowest <= value <= highest:
        allowed = f"{lowest} or more" if highest == math.inf else f"{lowest} to {highest}"
        raise InvalidField(field, f"must be {allowed} (got {value})")
    return value


def _json_object(text: str, field: str) -> Raw:
    """Check a field's JSON, and return it on one line."""
    try:
        compact = msgspec.json.format(text.encode(), indent=-1)
    except (msgspec.DecodeError, RecursionError) as error:
        raise InvalidField(field, f"is not JSON: {error}") from None
    if not compact.startswith(b"{"):
        raise InvalidField(field, "must be a JSON object")
    return Raw(compact)


def _message(message: wire.Message, field: str) -> Json:
    if not message.role:
        raise InvalidField(f"{field}.role", "is required: system, user, assistant or tool")
    found: Json = {"role": message.role, "content": message.content}
    if message.parts:
        first = [{"type": "text", "text": message.content}] if message.content else []
        found["content"] = first + [_part(part, f"{field}.parts[{at}]") for at, part in enumerate(message.parts)]
    if message.tool_calls:
        found["tool_calls"] = [_tool_call(call) for call in message.tool_calls]
    if message.tool_call_id:
        found["tool_call_id"] = message.tool_call_id
    if message.reasoning:
        found["reasoning_content"] = message.reasoning
    if message.name:
        found["name"] = message.name
    return found


def _part(part: wire.Part, field: str) -> Json:
    if part.HasField("text"):
        return {"type": "text", "text": part.text}
    image = part.image
    if image.url:
        return {"type": "image_url", "image_url": {"url": image.url}}
    data = image.data
    if not data:
        raise InvalidField(field, "is empty; set text, image.data or image.url")
    mime_type = image.mime_type or next((name for name, start in _IMAGE_TYPES.items() if start.match(data)), "")
    if not _MIME_TYPE.fullmatch(mime_type):
        raise InvalidField(f"{field}.image", "is of no known type; send the bytes of an image file, or set mime_type, such as image/png")
    return {"type": "image_url", "image_url": {"url": f"data:{mime_type};base64,{base64.b64encode(data).decode()}"}}


def _tool_call(call: wire.ToolCall) -> Json:
    return {"id": call.id, "type": "function", "function": {"name": call.name, "arguments": call.arguments_json or "{}"}}


def _tool(tool: wire.Tool, field: str) -> Json:
    if not tool.name:
        raise InvalidField(f"{field}.name", "is required")
    function: Json = {"name": tool.name}
    if tool.description:
        function["description"] = tool.description
    function["parameters"] = _json_object(tool.parameters_json, f"{field}.parameters_json") if tool.parameters_json else _NO_PARAMETERS
    if tool.strict:
        function["strict"] = True
    return {"type": "function", "function": function}


def _tool_choice(request: wire.ChatRequest) -> Json | str | None:
    choice = request.tool_choice
    if choice.HasField("name"):
        if not any(tool.name == choice.name for tool in request.tools):
            raise InvalidField("tool_choice.name", "must be the name of one of the tools")
        return {"type": "function", "function": {"name": choice.name}}
    if choice.mode not in _TOOL_MODES:
        raise InvalidField("tool_choice.mode", f"is not known to this gateway (got {choice.mode})")
    if choice.mode == wire.TOOL_MODE_REQUIRED and not request.tools:
        raise InvalidField("tool_choice.mode", "requires a call, but the request has no tools")
    return _TOOL_MODES[choice.mode] if request.tools and choice.HasField("mode") else None
