"""Keep conversation state for OpenAI's Responses API: inline the earlier responses that a request refers to, and store its response."""

import json
import re
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec
from msgspec import Raw

from roost.cluster.errors import InvalidField
from roost.gateway.forwarding.failover import summarize_json
from roost.gateway.http.errors import ApiError, failed_response_events
from roost.gateway.peers.response_store import CONVERSATION, ITEM, ResponseStore, StoredResponse
from roost.gateway.peers.responses import Reserve, SharedResponses
from roost.relay.json_fields import Fields, is_set, join_object, raw, repaired, split_object, value_of
from roost.relay.routes import RESPONSES
from roost.relay.sse import split_events, write_event

MAX_EXPANDED_BYTES: Final = 32 * 1024 * 1024  # that references may add to one request
MAX_JSON_VALUES: Final = 500_000  # a parsed value takes up to 30 times its bytes
NOT_STORED: Final = "it is unknown, expired, was created with store=false, or was lost with its gateway"
# A model server would keep this state for all owners together, and the next request may reach another server.
_SERVER_STATE: Final = ("background", "conversation", "prompt")
_FINAL_EVENTS: Final = ("response.completed", "response.incomplete")
_ITEM_DONE: Final = "response.output_item.done"
_RESPONSE_FIELD: Final = re.compile(rb'"response"\s*:\s*\{')
_STRING: Final = re.compile(rb'"[^"\\]*+(?:\\.[^"\\]*+)*+"')


class _ItemHead(msgspec.Struct, gc=False):
    type: str | None = None
    id: str | None = None
    role: str | None = None


@dataclass(slots=True)
class ResponsesTurn:
    """One turn of a Responses API conversation: the request, with earlier turns inlined, and the methods that store its response."""

    store: ResponseStore
    owner: str
    model: str
    body: bytes = field(repr=False)
    items: list[bytes | Raw] = field(repr=False)  # the input; each element is one JSON item, or several separated by commas
    previous_id: str | None
    is_stored: bool
    _streamed_by_id: dict[str, bytes] = field(default_factory=dict, repr=False)  # the final event may give the items other ids
    _response_events: bytes = field(default=b"", repr=False)  # the last ones sent that carry the response object
    _last_events: bytes = field(default=b"", repr=False)

    def record_body(self, body: bytes) -> bytes:
        """Store a successful non-streamed response for later requests to refer to, and return the body to send to the client."""
        try:
            response = split_object(body)
        except InvalidField:
            return body
        if self.previous_id is not None:
            body = join_object({**response, "previous_response_id": raw(self.previous_id)})
        if self.is_stored and (response_id := value_of(response, "id", str)):
            output = [bytes(item) for item in value_of(response, "output", list[Raw]) or ()]
            by_id = self._streamed_by_id | {item_id: item for item in output if (item_id := _head(item).id)}
            self.store.put(self.owner, response_id, StoredResponse(body, b",".join([*self.items, *output]), by_id))
        return body

    def record_events(self, events: bytes) -> bytes:
        """Watch a Responses API stream, and store the response when it completes so that later requests can refer to it.

        Return the events to send to the client.
        """
        is_delta = b'"response"' not in events and _ITEM_DONE.encode() not in events
        if not is_delta and (self.is_stored or self.previous_id):
            events = b"".join(self._record_event(event, data or {}) for event, data in split_events(events))
        if not is_delta and _RESPONSE_FIELD.search(events):
            self._response_events = events
        if b"data:" in events:
            self._last_events = events
        return events

    def failure_events(self, error: ApiError, new_response: dict[str, Any]) -> bytes:
        """Return the events that end the stream with `error`. A stream without a response so far first announces `new_response`."""
        responses = [data["response"] for _, data in split_events(self._response_events) if data and isinstance(data.get("response"), dict)]
        numbers = [
            data["sequence_number"] for _, data in split_events(self._last_events) if data and type(data.get("sequence_number")) is int
        ]
        if self._last_events:
            return failed_response_events(error, responses[-1] if responses else new_response, max(numbers, default=-1) + 1)
        created = write_event({"type": "response.created", "sequence_number": 0, "response": new_response}, "response.created")
        return created + failed_response_events(error, new_response, 1)

    def _record_event(self, event: bytes, data: dict[str, Any]) -> bytes:
        response, item = data.get("response"), data.get("item")
        if data.get("type") == _ITEM_DONE and isinstance(item, dict) and isinstance(item.get("id"), str):
            self._streamed_by_id[item["id"]] = repaired(json.dumps(item).encode())
        if not isinstance(response, dict):
            return event
        if data.get("type") in _FINAL_EVENTS:
            self.record_body(repaired(json.dumps(response).encode()))
        if self.previous_id is None:
            return event
        return write_event({**data, "response": {**response, "previous_response_id": self.previous_id}}, str(data.get("type", "")))


async def start_turn(body: bytes, store: SharedResponses, owner: str, reserve: Reserve) -> ResponsesTurn:
    """Replace `previous_response_id` and item references in a request body with the stored content. Raises InvalidField, ApiError."""
    summary = summarize_json(RESPONSES, body)
    _check_value_count(summary.body)
    fields = split_object(summary.body)
    for name in _SERVER_STATE:
        if is_set(fields, name) and value_of(fields, name, bool) is not False:
            raise InvalidField(name, "is not supported; use previous_response_id, or send the whole conversation as input")
    for name, kind, expected in (("store", bool, "a boolean"), ("stream", bool, "a boolean"), ("previous_response_id", str, "a string")):
        if is_set(fields, name) and value_of(fields, name, kind) is None:
            raise InvalidField(name, f"must be {expected}")
    previous_id = value_of(fields, "previous_response_id", str)
    items = _input_items(fields)
    added_bytes = await _resolve_references(items, store, owner, reserve)
    if previous_id is not None:
        conversations = await store.read(owner, CONVERSATION, [previous_id], reserve)
        previous = conversations.get(previous_id)
        if previous is None:
            message = f"response {previous_id[:100]!r} was not found: {NOT_STORED}; send the whole conversation as input"
            raise ApiError(400, "invalid_request_error", "previous_response_not_found", message, "previous_response_id")
        added_bytes += len(previous)
        items = [previous, *items] if previous else items
        del fields["previous_response_id"]
    if added_bytes > MAX_EXPANDED_BYTES:
        raise InvalidField("input", f"refers to more than {MAX_EXPANDED_BYTES} bytes of stored context; start a shorter conversation")
    body = summary.body
    if added_bytes or previous_id is not None:
        body = join_object({**fields, "input": Raw(b"[%s]" % b",".join(items))})
        _check_value_count(body)
    return ResponsesTurn(store.local, owner, summary.model, body, items, previous_id, value_of(fields, "store", bool) is not False)


def _check_value_count(body: bytes) -> None:
    if len(body) > MAX_JSON_VALUES and _separators(body) > MAX_JSON_VALUES:
        structure, strings = _STRING.subn(b"", body, count=MAX_JSON_VALUES)
        if strings == MAX_JSON_VALUES or _separators(structure) > MAX_JSON_VALUES:
            raise InvalidField("body", f"has more than {MAX_JSON_VALUES} JSON values")


def _separators(text: bytes) -> int:
    return text.count(b",") + text.count(b"{") + text.count(b"[")


def _input_items(fields: Fields) -> list[bytes | Raw]:
    if not is_set(fields, "input"):
        return []
    if bytes(memoryview(fields["input"])[:1]) == b'"':
        return [join_object({"role": raw("user"), "content": fields["input"]})]
    items = value_of(fields, "input", list[Raw])
    if items is None:
        raise InvalidField("input", "must be a string or a list of items")
    return [*items]


async def _resolve_references(items: list[bytes | Raw], store: SharedResponses, owner: str, reserve: Reserve) -> int:
    """Replace each reference in `items` with the stored output item that it names, and return the total size of the inserted items."""
    references: dict[int, str] = {}
    for index, head in enumerate(map(_head, items)):
        if head.type == "item_reference" or (head.id and head.type is None and head.role is None):
            references[index] = head.id or ""
    stored = await store.read(owner, ITEM, list(references.values()), reserve)
    for index, item_id in references.items():
        if item_id not in stored:
            raise InvalidField(f"input[{index}].id", f"names an item that was not found: {NOT_STORED}; send the item itself")
        items[index] = stored[item_id]
    added_bytes = sum(len(stored[item_id]) for item_id in references.values())
    repeated_bytes = added_bytes - sum(map(len, stored.values()))
    if repeated_bytes > 0 and added_bytes <= MAX_EXPANDED_BYTES:
        reserve(repeated_bytes)
    return added_bytes


def _head(item: bytes | Raw) -> _ItemHead:
    try:
        return msgspec.json.decode(item, type=_ItemHead)
    except msgspec.DecodeError, UnicodeDecodeError:
        return _ItemHead()  # the model server or the translation rejects it
