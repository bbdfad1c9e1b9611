"""Build the requests of `roost.api.v1` from Python values."""

import json
from collections.abc import Iterable, Mapping, Sequence
from types import UnionType
from typing import Any, Final, TypedDict

from google.protobuf.message import Message

from roost.api.v1 import inference_pb2 as wire

Messages = str | Sequence[wire.Message | Mapping[str, Any]]
"""A conversation. A mapping has the fields of `Message`, and a text stands for one message from the user."""


_TOOL_MODES: Final = {"auto": wire.TOOL_MODE_AUTO, "none": wire.TOOL_MODE_NONE, "required": wire.TOOL_MODE_REQUIRED}
# The types of the options that are no field of the proto, and how to write each.
_FORMS: Final[Mapping[str, tuple[type | UnionType, str]]] = {
    "extra": (Mapping, "a dict"),
    "reasoning": (bool | str, 'True, False or a level such as "low"'),
    "schema": (Mapping | str, "a JSON Schema, as a dict or a text"),
    "timeout_s": (int | float, "a number"),
    "tool_choice": (str, '"auto", "none", "required" or the name of a tool'),
    "tools": (Iterable, "a list of tool(name, description, parameters)"),
}
# What stands in for the arguments of OpenAI's SDK.
_INSTEAD: Final = {
    "logprobs": "top_logprobs",
    "max_completion_tokens": "max_tokens",
    "reasoning_effort": "reasoning",
    "response_format": "schema or json_object",
    "stream": "stream_chat or stream_complete",
    "timeout": "timeout_s",
}
_MESSAGE_FORM: Final = (
    'such as {"role": "user", "content": TEXT}. Images go in "parts", a tool\'s result must be a text, '
    'and each of "tool_calls" has "id", "name" and "arguments_json"'
)


class CallOptions(TypedDict, total=False):
    """The fields of `RequestOptions`. `extra` has further fields for the engine, and `timeout_s` is the call's deadline."""

    session: str
    priority: int
    background: bool
    request_id: str
    user: str
    extra: Mapping[str, Any]
    timeout_s: float


class TextOptions(CallOptions, total=False):
    """Adds the fields of `Sampling`. `schema` is a JSON Schema that the output follows, and `json_object` asks for any JSON object."""

    max_tokens: int
    temperature: float
    top_p: float
    top_k: int
    seed: int
    stop: str | Sequence[str]
    presence_penalty: float
    frequency_penalty: float
    top_logprobs: int
    schema: Mapping[str, Any] | str
    json_object: bool


class ChatOptions(TextOptions, total=False):
    """Adds tools and reasoning. `tool_choice` is "auto", "none", "required" or a tool's name. `reasoning` may be a level of effort."""

    tools: Iterable[wire.Tool]
    tool_choice: str
    parallel_tool_calls: bool
    reasoning: bool | str


def tool(name: str, description: str = "", parameters: Mapping[str, Any] | str | None = None) -> wire.Tool:
    """Describe a function that the model may call. `parameters` is the JSON Schema of its arguments."""
    return wire.Tool(name=name, description=description, parameters_json=_json(parameters) if parameters else "")


def image(data: bytes) -> wire.Part:
    """Return the bytes of an image file as one of a message's `parts`."""
    return wire.Part(image=_as(wire.Image, {"data": data}, "an image must be the bytes of its file"))


def chat_request(model: str, messages: Messages, options: ChatOptions) -> wire.ChatRequest:
    """Build a chat request. Raises TypeError for an unknown option, or a value of the wrong form."""
    _check_options(options, ChatOptions)
    listed = [{"role": "user", "content": messages}] if isinstance(messages, str) else messages
    request = wire.ChatRequest(
        model=model,
        messages=[_as(wire.Message, each, f"messages must be a list of dicts {_MESSAGE_FORM}") for each in listed],
        tools=[_as(wire.Tool, each, "make each of tools with tool(name, description, parameters)") for each in options.get("tools") or ()],
        parallel_tool_calls=options.get("parallel_tool_calls"),
        **_text_fields(options),
    )
    if (choice := options.get("tool_choice")) in _TOOL_MODES:
        request.tool_choice.mode = _TOOL_MODES[choice]
    elif choice is not None:
        request.tool_choice.name = choice
    if isinstance(reasoning := options.get("reasoning"), str):
        request.reasoning.effort = reasoning
    elif reasoning is not None:
        request.reasoning.enabled = reasoning
    return request


def complete_request(model: str, prompt: str, options: TextOptions) -> wire.CompleteRequest:
    """Build a request to continue a text. Raises TypeError for an unknown option."""
    _check_options(options, TextOptions)
    return wire.CompleteRequest(model=model, prompt=prompt, **_text_fields(options))


def embed_request(model: str, inputs: str | Sequence[str], dimensions: int | None, options: CallOptions) -> wire.EmbedRequest:
    """Build a request for embeddings. Raises TypeError for an unknown option."""
    _check_options(options, CallOptions)
    return wire.EmbedRequest(model=model, inputs=_listed(inputs), dimensions=dimensions, **_call_fields(options))


def rerank_request(model: str, query: str, documents: Sequence[str], top_n: int | None, options: CallOptions) -> wire.RerankRequest:
    """Build a request to order documents. Raises TypeError for an unknown option."""
    _check_options(options, CallOptions)
    return wire.RerankRequest(model=model, query=query, documents=_listed(documents), top_n=top_n, **_call_fields(options))


def _as[M: Message](kind: type[M], given: M | Mapping[str, Any], advice: str) -> M:
    """Return a message of the proto. Raises TypeError with `advice`, because protobuf's own errors name no argument."""
    try:
        return kind(**given) if isinstance(given, Mapping) else _checked(kind, given)
    except (TypeError, ValueError) as error:
        raise TypeError(f"{advice} ({error})") from None


def _checked[M: Message](kind: type[M], given: object) -> M:
    if not isinstance(given, kind):
        raise TypeError(f"got {type(given).__name__}")
    return given


def _filled[M: Message](kind: type[M], options: Mapping[str, Any]) -> M:
    """Return a message with those options that are its fields."""
    message = kind()
    for name, value in options.items():
        if name in kind.DESCRIPTOR.fields_by_name:
            message.MergeFrom(_as(kind, {name: value}, f"{name} has the wrong type or range"))
    return message


def _check_options(options: Mapping[str, object], kind: Any) -> None:
    for name, value in options.items():
        if name not in kind.__optional_keys__:
            instead = _INSTEAD.get(name, "extra={...} for an engine's own fields")
            raise TypeError(f"unknown option {name}; use {instead}")
        expected, form = _FORMS.get(name, (object, ""))
        if value is not None and not isinstance(value, expected):
            raise TypeError(f"{name} must be {form} (got {type(value).__name__})")


def _json(schema: Mapping[str, Any] | str) -> str:
    return schema if isinstance(schema, str) else json.dumps(schema)


def _listed(texts: str | Sequence[str]) -> Sequence[str]:
    return [texts] if isinstance(texts, str) else texts


def _call_fields(options: Mapping[str, Any]) -> dict[str, Any]:
    extra = options.get("extra")
    return {"options": _filled(wire.RequestOptions, options), "extra_json": json.dumps(extra) if extra else ""}


def _text_fields(options: Mapping[str, Any]) -> dict[str, Any]:
    sampling = _filled(wire.Sampling, {**options, "stop": _listed(options.get("stop") or ())})
    fields = {**_call_fields(options), "sampling": sampling}
    if (schema := options.get("schema")) is not None:
        fields["response_format"] = wire.ResponseFormat(schema_json=_json(schema))
    elif options.get("json_object"):
        fields["response_format"] = wire.ResponseFormat(json_object=True)
    return fields
