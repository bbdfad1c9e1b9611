"""Build the requests of `roost.api.v1` from Python values. No IO."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any, Final, TypedDict

from roost.api.v1 import inference_pb2 as wire

Messages = str | Sequence[wire.Message | Mapping[str, Any]]
"""A conversation. A mapping has the fields of `Message`, and a text stands for one message from the user."""

_SAMPLING: Final = tuple(wire.Sampling.DESCRIPTOR.fields_by_name)
_SCHEDULING: Final = tuple(wire.RequestOptions.DESCRIPTOR.fields_by_name)
_TOOL_MODES: Final = {"auto": wire.TOOL_MODE_AUTO, "none": wire.TOOL_MODE_NONE, "required": wire.TOOL_MODE_REQUIRED}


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
    schema: Mapping[str, Any]
    json_object: bool


class ChatOptions(TextOptions, total=False):
    """Adds tools and reasoning. `tool_choice` is "auto", "none", "required" or a tool's name. `reasoning` may be a level of effort."""

    tools: Sequence[wire.Tool]
    tool_choice: str
    parallel_tool_calls: bool
    reasoning: bool | str


def tool(name: str, description: str = "", parameters: Mapping[str, Any] | None = None) -> wire.Tool:
    """Describe a function that the model may call. `parameters` is the JSON Schema of its arguments."""
    return wire.Tool(name=name, description=description, parameters_json=json.dumps(parameters) if parameters else "")


def image(data: bytes) -> wire.Part:
    """Return the bytes of an image file as one of a message's `parts`."""
    return wire.Part(image=wire.Image(data=data))


def chat_request(model: str, messages: Messages, options: ChatOptions) -> wire.ChatRequest:
    """Build a chat request. Raises TypeError for an unknown option, and ValueError for an unknown field of a message."""
    _check_names(options, ChatOptions)
    listed = [{"role": "user", "content": messages}] if isinstance(messages, str) else messages
    request = wire.ChatRequest(
        model=model,
        messages=[_message(each) for each in listed],
        tools=options.get("tools"),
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
    _check_names(options, TextOptions)
    return wire.CompleteRequest(model=model, prompt=prompt, **_text_fields(options))


def embed_request(model: str, inputs: str | Sequence[str], dimensions: int | None, options: CallOptions) -> wire.EmbedRequest:
    """Build a request for embeddings. Raises TypeError for an unknown option."""
    _check_names(options, CallOptions)
    return wire.EmbedRequest(model=model, inputs=_listed(inputs), dimensions=dimensions, **_call_fields(options))


def rerank_request(model: str, query: str, documents: Sequence[str], top_n: int | None, options: CallOptions) -> wire.RerankRequest:
    """Build a request to order documents. Raises TypeError for an unknown option."""
    _check_names(options, CallOptions)
    return wire.RerankRequest(model=model, query=query, documents=_listed(documents), top_n=top_n, **_call_fields(options))


def _message(given: wire.Message | Mapping[str, Any]) -> wire.Message:
    if isinstance(given, wire.Message):
        return given
    if not isinstance(given.get("content"), str | None):
        raise TypeError('a message\'s content must be a text; put images and further texts in its "parts"')
    return wire.Message(**given)


def _check_names(options: Mapping[str, object], kind: Any) -> None:
    if unknown := options.keys() - kind.__optional_keys__:
        raise TypeError(f"unknown option {', '.join(sorted(unknown))}; pass an engine's own fields as extra={{...}}")


def _listed(texts: str | Sequence[str]) -> Sequence[str]:
    return [texts] if isinstance(texts, str) else texts


def _call_fields(options: Mapping[str, Any]) -> dict[str, Any]:
    extra = options.get("extra")
    scheduling = wire.RequestOptions(**{name: options[name] for name in _SCHEDULING if name in options})
    return {"options": scheduling, "extra_json": json.dumps(extra) if extra else ""}


def _text_fields(options: Mapping[str, Any]) -> dict[str, Any]:
    sampling = {name: options.get(name) for name in _SAMPLING}
    sampling["stop"] = _listed(sampling["stop"] or ())
    fields = {**_call_fields(options), "sampling": wire.Sampling(**sampling)}
    if (schema := options.get("schema")) is not None:
        fields["response_format"] = wire.ResponseFormat(schema_json=json.dumps(schema))
    elif options.get("json_object"):
        fields["response_format"] = wire.ResponseFormat(json_object=True)
    return fields
