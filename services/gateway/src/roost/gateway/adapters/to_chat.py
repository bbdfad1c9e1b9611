"""What the Anthropic and Ollama adapters share when they read a request and build a chat request from it. Pure."""

from __future__ import annotations

from typing import Any, Final, TypeVar

import msgspec
from msgspec import Raw

from roost.cluster.errors import InvalidField
from roost.relay.json_fields import Fields, is_set, repaired, split_object
from roost.relay.routes import HTTP_ENGINES

Json = dict[str, Any]
S = TypeVar("S", bound=msgspec.Struct)

NULL: Final = Raw(b"null")
EMPTY_OBJECT: Final = Raw(b"{}")


def decode_body(body: bytes, kind: type[S]) -> tuple[S, Fields]:
    """Return a JSON request as `kind`, and the fields that `kind` lacks, which are the model server's to judge. Raises InvalidField."""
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
    """Return the fields that have a value. A server applies its own default to the others."""
    return {name: value for name, value in fields.items() if value is not None}


def is_object(value: Raw) -> bool:
    """Return whether unparsed JSON is an object."""
    return bytes(memoryview(value)[:1]) == b"{"


def tool_call(call_id: str, name: str, arguments: Raw, field: str) -> Json:
    """Return an earlier tool call in the chat format. Raises InvalidField for `field`."""
    if not is_object(arguments):
        raise InvalidField(field, "must be a JSON object")
    return {"id": call_id, "type": "function", "function": {"name": name, "arguments": bytes(arguments).decode()}}


def schema_format(schema: Raw) -> Json:
    """Return the `response_format` for a JSON schema."""
    return {"type": "json_schema", "json_schema": {"name": "response", "schema": schema}}


def stream_fields(*, is_stream: bool) -> Json:
    """Return the fields of a streamed request. Both protocols always report usage."""
    return {"stream": True, "stream_options": {"include_usage": True}} if is_stream else {}


def prefill_fields(messages: list[Json]) -> Json:
    """Return the fields that make a server continue a final assistant message, as both protocols define it."""
    is_prefill = messages[-1]["role"] == "assistant" and messages[-1]["content"] and "tool_calls" not in messages[-1]
    return {"continue_final_message": True, "add_generation_prompt": False} if is_prefill else {}


def thinking_fields(field: str, engine: str, *, is_on: bool) -> Json:
    """Return the switch for thinking that llama.cpp, vLLM and SGLang read. `engine` is "" if unknown. Raises InvalidField for `field`."""
    if not engine or engine in HTTP_ENGINES:
        return {"chat_template_kwargs": {"enable_thinking": is_on}}
    if is_on:
        raise InvalidField(field, f"is not supported by the {engine} engine; turn it off, or use the llama-server or openai engine")
    return {}
