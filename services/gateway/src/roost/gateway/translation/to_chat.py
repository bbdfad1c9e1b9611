"""Helpers for translating the requests of other APIs, such as Anthropic's and Ollama's, into OpenAI chat requests. No IO."""

from typing import Any, Final

import msgspec
from msgspec import Raw

from roost.cluster.errors import InvalidField
from roost.cluster.model_spec import may_have_http_server
from roost.relay.json_fields import Fields, is_set, repaired, split_object

Json = dict[str, Any]

NULL: Final = Raw(b"null")
EMPTY_OBJECT: Final = Raw(b"{}")
_TYPE_NAMES: Final[dict[type, str]] = {dict: "an object", list: "a list", str: "a string"}


def decode_body[S: msgspec.Struct](body: bytes, kind: type[S]) -> tuple[S, Fields]:
    """Decode a JSON body into the struct `kind`. Also return the unknown fields, to pass on to the model server. Raises InvalidField."""
    body = repaired(body)
    fields = split_object(body)
    try:
        body.decode()  # the decoder does not check the parts that stay `Raw`
        request = msgspec.json.decode(body, type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        problem, _, path = str(error).partition(" - at `$.")
        raise InvalidField(path.rstrip("`")[:200] or "body", problem[:200]) from None
    return request, {name: value for name, value in fields.items() if name not in kind.__struct_fields__ and is_set(fields, name)}


def without_none(fields: Json) -> Json:
    """Drop the fields whose value is None, so that the model server applies its own defaults."""
    return {name: value for name, value in fields.items() if value is not None}


def optional(parent: Json, name: str, kind: type, where: str = "") -> Any:  # of type `kind`
    """Return `parent[name]`, or an empty `kind` if it is missing. Raises InvalidField, naming `where + name`, for another type."""
    value = parent.get(name)
    if value is not None and not isinstance(value, kind):
        raise InvalidField(where + name, f"must be {_TYPE_NAMES[kind]}")
    return value or kind()


def required(parent: Json, name: str, where: str) -> str:
    """Return the string `parent[name]`. Raises InvalidField, naming `where + name`."""
    value = parent.get(name)
    if not isinstance(value, str):
        raise InvalidField(where + name, "is required, as a string")
    return value


def is_object(value: Raw) -> bool:
    """Return whether unparsed JSON is an object."""
    return bytes(memoryview(value)[:1]) == b"{"


def tool_call(call_id: str, name: str, arguments: Raw, field: str) -> Json:
    """Format a tool call from the conversation history as OpenAI does. Raises InvalidField, naming `field`, for non-object `arguments`."""
    if not is_object(arguments):
        raise InvalidField(field, "must be a JSON object")
    return {"id": call_id, "type": "function", "function": {"name": name, "arguments": bytes(arguments).decode()}}


def schema_format(schema: Raw) -> Json:
    """Return the `response_format` for a JSON schema."""
    return {"type": "json_schema", "json_schema": {"name": "response", "schema": schema}}


def stream_fields(*, is_stream: bool) -> Json:
    """Return the OpenAI request fields that enable streaming, or {} if `is_stream` is false.

    They include `include_usage`, because Anthropic and Ollama clients expect token counts in a stream.
    """
    return {"stream": True, "stream_options": {"include_usage": True}} if is_stream else {}


def prefill_fields(messages: list[Json]) -> Json:
    """Return the request fields that make a model continue a partial assistant message, or {} if the chat does not end with one.

    Anthropic's and Ollama's APIs continue such a message by default.
    """
    is_prefill = messages[-1]["role"] == "assistant" and messages[-1]["content"] and "tool_calls" not in messages[-1]
    return {"continue_final_message": True, "add_generation_prompt": False} if is_prefill else {}


def thinking_fields(field: str, engine: str, *, is_on: bool) -> Json:
    """Return the chat request fields that turn the model's reasoning (thinking) on or off.

    Raises InvalidField if reasoning is requested but `engine` does not support it. `field` is the field name to show in that error.
    """
    if may_have_http_server(engine):
        return {"chat_template_kwargs": {"enable_thinking": is_on}}
    if is_on:
        raise InvalidField(
            field, f"is not supported by the {engine} engine; turn it off, or use the llama-server, command or openai engine"
        )
    return {}
