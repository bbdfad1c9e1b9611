"""Translate a chat completion, streamed or not, into the format of OpenAI's Responses API. No IO: the id and time are arguments."""

import json
from dataclasses import dataclass, field
from typing import Final

from roost.gateway.http.errors import ApiError, api_error_of_response
from roost.gateway.translation.responses_tools import CUSTOM, CUSTOM_ARGUMENT, FUNCTION, TOOL_SEARCH, ToolTable
from roost.gateway.translation.to_chat import Json
from roost.relay.sse import split_events, write_event
from roost.relay.stream_rules import is_failure
from roost.relay.tool_calls import ToolCallJoiner

_INCOMPLETE_REASONS: Final = {"content_filter": "content_filter", "length": "max_output_tokens"}
_MALFORMED: Final = (AttributeError, LookupError, TypeError, ValueError)  # raised by JSON of an unexpected shape


@dataclass(frozen=True, slots=True)
class _ItemKind:
    """Describes how the Responses API encodes one type of output item, such as a message: its ID prefix, event names and text field."""

    type: str
    id_prefix: str
    event: str  # the prefix of its stream events' names, if it has such events
    key: str  # the field that has its text
    part: str = ""  # the type of its content part, if it has one


_TEXT: Final = _ItemKind("message", "msg", "response.output_text", "text", "output_text")
_REFUSAL: Final = _ItemKind("message", "msg", "response.refusal", "refusal", "refusal")
_REASONING: Final = _ItemKind("reasoning", "rs", "response.reasoning_text", "text", "reasoning_text")
_FUNCTION_CALL: Final = _ItemKind("function_call", "fc", "response.function_call_arguments", "arguments")
_CUSTOM_CALL: Final = _ItemKind("custom_tool_call", "ctc", "response.custom_tool_call_input", "input")
_SEARCH_CALL: Final = _ItemKind("tool_search_call", "tsc", "", "arguments")
_CALL_KINDS: Final = {FUNCTION: _FUNCTION_CALL, CUSTOM: _CUSTOM_CALL, TOOL_SEARCH: _SEARCH_CALL}
_KEEPALIVE: Final = b": reading a tool call\n\n"


@dataclass(slots=True)
class _OutputItem:
    kind: _ItemKind
    index: int
    fields: Json
    status: str = "in_progress"
    pieces: list[str] = field(default_factory=list)
    logprobs: list[Json] = field(default_factory=list)
    annotations: list[Json] = field(default_factory=list)

    def position(self) -> Json:
        return {"item_id": self.fields["id"], "output_index": self.index, **({"content_index": 0} if self.kind.part else {})}

    def text(self) -> Json:
        return {self.kind.key: "".join(self.pieces), **({"logprobs": self.logprobs} if self.kind is _TEXT else {})}

    def part(self) -> Json:
        return {"type": self.kind.part, **self.text(), **({"annotations": self.annotations} if self.kind is _TEXT else {})}

    def as_json(self) -> Json:
        if self.kind is _SEARCH_CALL:
            return {**self.fields, "arguments": _search_arguments(self), "status": self.status}
        content = {"content": [] if self.status == "in_progress" else [self.part()]} if self.kind.part else self.text()
        return {**self.fields, **content, "status": self.status}


class ResponseBuilder:
    """Converts a chat completion to a Responses API object. Call `whole()`, or `feed()` then `finish()`. Bad input raises ApiError."""

    def __init__(self, echoed: Json, tools: ToolTable, unique_id: str, created_at: int) -> None:
        self._head = {"id": f"resp_{unique_id}", "object": "response", "created_at": created_at, "previous_response_id": None, **echoed}
        self._tools = tools
        self._unique_id = unique_id
        self._items: list[_OutputItem] = []
        self._joiner = ToolCallJoiner(unique_id)
        self._calls: list[_OutputItem] = []  # in the joiner's order
        self._finish_reason: str | None = None
        self._usage: Json | None = None
        self._is_stream = True
        self._events: list[bytes] = []
        self._sequence_number = 0

    def whole(self, completion: bytes) -> bytes:
        """Translate a non-streamed chat completion into a Responses API object."""
        self._is_stream = False
        try:
            chat = json.loads(completion)
            choice = chat["choices"][0]
            self._add_chunk({**chat, "choices": [{**choice, "delta": {**choice["message"]}}]})
            self._finish_reason = self._finish_reason or "stop"
            return json.dumps(self._complete()).encode()
        except _MALFORMED as error:
            raise _engine_failed("the model server's chat completion is malformed") from error

    def feed(self, chat_events: bytes) -> bytes:
        """Translate chat completion stream events into Responses API events. SSE keep-alive comments pass through."""
        for event, chunk in split_events(chat_events):
            if chunk is None:
                if event.startswith(b":"):
                    self._events.append(event)
                elif b"{" in event:
                    raise _engine_failed("the model server sent an event that is not JSON")
            elif chunk.get("error") or chunk.get("object") == "error":
                raise api_error_of_response(502, json.dumps(chunk).encode())
            else:
                try:
                    self._add_chunk(chunk)
                except _MALFORMED as error:
                    raise _engine_failed("the model server's chat stream is malformed") from error
        return self._take_events() or (_KEEPALIVE if self._calls else b"")

    def finish(self) -> bytes:
        """Return the Responses API events that close the response, once the chat completion's stream has ended."""
        response = self._complete()
        self._emit(f"response.{response['status']}", response=response)
        return self._take_events()

    def _add_chunk(self, chunk: Json) -> None:
        if isinstance(chunk.get("model"), str):  # for a group, the model that it chose
            self._head["model"] = chunk["model"]
        if not self._sequence_number:
            self._emit("response.created", response=self._response("in_progress"))
            self._emit("response.in_progress", response=self._response("in_progress"))
        if chunk.get("usage"):
            self._usage = _usage(chunk["usage"])
        for choice in chunk.get("choices") or ():
            self._add_delta(choice.get("delta") or {}, (choice.get("logprobs") or {}).get("content") or [])
            self._finish_reason = choice.get("finish_reason") or self._finish_reason

    def _add_delta(self, delta: Json, logprobs: list[Json]) -> None:
        if reasoning := delta.get("reasoning_content") or delta.get("reasoning"):
            self._append(self._current(_REASONING), reasoning)
        # A token that is part of a character has a log probability but no text.
        if delta.get("content") or (logprobs and self._is_current(_TEXT) and not delta.get("tool_calls")):
            item = self._current(_TEXT)
            entries = [{"top_logprobs": [], **entry, "bytes": entry.get("bytes") or []} for entry in logprobs]
            item.logprobs += entries
            self._append(item, delta.get("content") or "", logprobs=entries)
        for annotation in delta.get("annotations") or ():
            item, flat = self._current(_TEXT), {"type": annotation["type"], **annotation.get(annotation["type"], annotation)}
            self._emit("response.output_text.annotation.added", **item.position(), annotation_index=len(item.annotations), annotation=flat)
            item.annotations.append(flat)
        if refusal := delta.get("refusal"):
            self._append(self._current(_REFUSAL), refusal)
        for call in self._joiner.add(delta.get("tool_calls"), are_whole=not self._is_stream):
            self._add_call(call)

    def _add_call(self, call: Json) -> None:
        """Add a streamed fragment of a tool call. No tool call is closed before the stream ends, as servers may interleave them."""
        function = call["function"]
        if call["index"] == len(self._calls):
            tool = self._tools.tool_of(function["name"])
            names = {"name": tool.name, **({"namespace": tool.namespace} if tool.namespace else {})}
            fields = {"call_id": call["id"], **({"execution": "client"} if tool.type == TOOL_SEARCH else names)}
            self._calls.append(self._open(_CALL_KINDS[tool.type], fields))
        if function["arguments"]:
            self._append(self._calls[call["index"]], function["arguments"])

    def _is_current(self, kind: _ItemKind) -> bool:
        return bool(self._items) and self._items[-1].kind is kind

    def _current(self, kind: _ItemKind) -> _OutputItem:
        """Return the response's last output item if it has the given `kind`; otherwise start a new item of that kind."""
        if self._is_current(kind):
            return self._items[-1]
        return self._open(kind, {"summary": []} if kind is _REASONING else {"role": "assistant"})

    def _open(self, kind: _ItemKind, fields: Json) -> _OutputItem:
        if self._items and self._items[-1].kind.part:
            self._close(self._items[-1], "completed")
        index = len(self._items)
        item = _OutputItem(kind, index, {"type": kind.type, "id": f"{kind.id_prefix}_{self._unique_id}_{index}", **fields})
        self._items.append(item)
        self._emit("response.output_item.added", output_index=index, item=item.as_json())
        if kind.type == "message":
            self._emit("response.content_part.added", **item.position(), part=item.part())
        return item

    def _append(self, item: _OutputItem, text: object, **extra: object) -> None:
        if not isinstance(text, str):
            raise TypeError(type(text))
        item.pieces.append(text)
        if item.kind is not _CUSTOM_CALL and item.kind.event:  # a custom tool's input is inside JSON, which can only be read whole
            self._emit(f"{item.kind.event}.delta", **item.position(), delta=text, **extra)

    def _close(self, item: _OutputItem, status: str) -> None:
        item.status = status
        if item.kind is _CUSTOM_CALL:
            item.pieces = [_custom_input(item)]
            self._emit(f"{item.kind.event}.delta", **item.position(), delta=item.pieces[0])
        if item.kind is _FUNCTION_CALL and status == "completed" and not any(map(str.strip, item.pieces)):
            self._append(item, "{}")  # clients parse it
        name = {"name": item.fields["name"]} if item.kind is _FUNCTION_CALL else {}
        if item.kind.event:
            self._emit(f"{item.kind.event}.done", **item.position(), **item.text(), **name)
        if item.kind.type == "message":
            self._emit("response.content_part.done", **item.position(), part=item.part())
        self._emit("response.output_item.done", output_index=item.index, item=item.as_json())

    def _complete(self) -> Json:
        if self._finish_reason is None or is_failure(self._finish_reason):
            raise _engine_failed("the model server ended the response before it was complete")
        reason = _INCOMPLETE_REASONS.get(str(self._finish_reason))
        status = "incomplete" if reason else "completed"
        for item in self._items:
            if item.status == "in_progress":
                self._close(item, status if item is self._items[-1] else "completed")
        return self._response(status, reason)

    def _response(self, status: str, incomplete_reason: str | None = None) -> Json:
        return {
            **self._head,
            "status": status,
            "error": None,
            "incomplete_details": {"reason": incomplete_reason} if incomplete_reason else None,
            "output": [item.as_json() for item in self._items],
            "usage": self._usage,
        }

    def _emit(self, event_type: str, **fields: object) -> None:
        if self._is_stream:
            self._events.append(write_event({"type": event_type, "sequence_number": self._sequence_number, **fields}, event_type))
            self._sequence_number += 1

    def _take_events(self) -> bytes:
        events, self._events = self._events, []
        return b"".join(events)


def _custom_input(call: _OutputItem) -> str:
    try:
        text = json.loads("".join(call.pieces))[CUSTOM_ARGUMENT]
    except _MALFORMED:
        text = None
    if isinstance(text, str):
        return text
    if call.status == "incomplete":
        return ""
    raise _engine_failed(f"the model called the custom tool {call.fields['name']} without a text input; send the request again")


def _search_arguments(call: _OutputItem) -> object:
    if call.status != "completed":
        return {}
    try:
        return json.loads("".join(call.pieces) or "{}")
    except _MALFORMED:
        raise _engine_failed(f"the model called {TOOL_SEARCH} with arguments that are not JSON; send the request again") from None


def _usage(usage: Json) -> Json:
    input_tokens, output_tokens = usage.get("prompt_tokens") or 0, usage.get("completion_tokens") or 0
    return {
        "input_tokens": input_tokens,
        "input_tokens_details": {"cached_tokens": 0, "cache_write_tokens": 0, **_counts(usage.get("prompt_tokens_details"))},
        "output_tokens": output_tokens,
        "output_tokens_details": {"reasoning_tokens": 0, **_counts(usage.get("completion_tokens_details"))},
        "total_tokens": usage.get("total_tokens") or input_tokens + output_tokens,
    }


def _counts(details: Json | None) -> Json:
    return {name: count for name, count in (details or {}).items() if count is not None}


def _engine_failed(message: str) -> ApiError:
    return ApiError(502, "server_error", "engine_failed", message)
