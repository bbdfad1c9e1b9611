"""Add events without content to a stream that has only keep-alive comments. Agents time the gaps between events, and skip comments.

An event that comes before the model's first must open the response, with an id of its own. The model's events then get that id, and lose
their own opening. A stream that never waits long passes unchanged.
"""

import time
import uuid
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any, Final

from roost.cluster.values import table
from roost.gateway.forwarding.failover import summarize_json
from roost.gateway.http.call import HttpCall
from roost.relay.routes import CHAT, COMPLETIONS, MESSAGES, Route
from roost.relay.sse import split_events, write_event

IDLE_S: Final = 6.0  # of comments, which begin after 3 s. So no gap exceeds about 10 s.
# Load testers take any chunk for a token, so chats wait longer. The agents that use them allow 120 s or more.
CHUNK_IDLE_S: Final = 27.0
_DELTA_FIELDS: Final = {"text_delta": "text", "thinking_delta": "thinking", "input_json_delta": "partial_json"}
_CALL_DELTAS: Final = {
    "function_call": "response.function_call_arguments.delta",
    "custom_tool_call": "response.custom_tool_call_input.delta",
}
_BLANK_HEAD: Final = {"id": "", "object": "", "created": 0, "model": ""}
_IN_PROGRESS: Final = "response.in_progress"
_CREATED: Final = "response.created"

Clock = Callable[[], float]
_Object = dict[str, Any]


class IdleEvents(ABC):
    """One stream's filter. Pass all of its bytes through `feed`."""

    def __init__(self, clock: Clock = time.monotonic) -> None:
        self._clock = clock
        self._idle_s = IDLE_S
        self._idle_since: float | None = None
        self._latest = b""  # the model's last events
        self._is_rewriting = False

    def feed(self, chunk: bytes) -> bytes:
        """Return what to send for some whole events and comments."""
        if not chunk:
            return chunk
        if chunk.startswith(b":") and b"\ndata:" not in chunk:
            return chunk + self._idle_event() if self._is_due() else chunk
        self._idle_since = None
        self._latest = chunk
        if not self._is_rewriting:
            return chunk
        return b"".join([event if data is None else self._rewritten(data) for event, data in split_events(chunk)])

    def _is_due(self) -> bool:
        now = self._clock()
        if self._idle_since is None:
            self._idle_since = now
        if now - self._idle_since < self._idle_s:
            return False
        self._idle_since = now
        return True

    def _last_event(self) -> _Object:
        """Return the model's last event, or {} if that is no JSON object, such as `[DONE]`."""
        events = [data for event, data in split_events(self._latest) if not event.startswith(b":")]
        return (events[-1] if events else None) or {}

    @abstractmethod
    def _idle_event(self) -> bytes:
        """Return the event to add."""

    def _rewritten(self, data: _Object) -> bytes:
        return write_event(data)


class IdlePings(IdleEvents):
    """For Anthropic's API. A ping may come anywhere, but its SDKs pass on only the empty delta that an open block also gets."""

    def _idle_event(self) -> bytes:
        ping = write_event({"type": "ping"}, "ping")
        last = self._last_event()
        kind = str(table(last.get("delta")).get("type"))
        if kind not in _DELTA_FIELDS:
            return ping
        return ping + write_event({**last, "delta": {"type": kind, _DELTA_FIELDS[kind]: ""}}, "content_block_delta")


class IdleChunks(IdleEvents):
    """For the chat or completion with the request `body`, which `model` answers.

    OpenAI's SDK takes the model's name from the first chunk, and a group may change its choice until the first token. So without a
    `model`, no idle event opens the response. They are then blank, like those of Azure's content filter, which SDKs know to skip.
    """

    def __init__(self, body: bytes, model: str, *, is_chat: bool, clock: Clock = time.monotonic) -> None:
        super().__init__(clock)
        self._idle_s = CHUNK_IDLE_S
        self._body = body
        self._model = model
        self._is_chat = is_chat
        self._head: _Object = {}
        self._identity: _Object = {}  # set if an idle event has opened the response

    def _idle_event(self) -> bytes:
        delta = {"content": ""}
        index: object = 0
        if self._latest:
            last = self._last_event()
            choices = last.get("choices")
            running = table(choices[-1]) if isinstance(choices, list) and choices else {}
            if not running or running.get("finish_reason"):  # an SDK takes the usage from the last chunk
                return b""
            index = running.get("index", 0)
            delta = delta if isinstance(table(running.get("delta")).get("content"), str) else {}
            self._head = {name: last[name] for name in ("id", "object", "created", "model") if name in last}
        elif not self._model:
            self._head = _BLANK_HEAD
        elif not self._identity:
            self._open()
            delta["role"] = "assistant"
        nothing = {"delta": delta} if self._is_chat else {"text": ""}
        choice = {"index": index, **nothing, "logprobs": None, "finish_reason": None}
        return write_event({**self._head, **self._identity, "choices": [choice]})

    def _open(self) -> None:
        prefix, kind = ("chatcmpl", "chat.completion.chunk") if self._is_chat else ("cmpl", "text_completion")
        self._identity = {"id": f"{prefix}-{uuid.uuid4().hex}", "created": int(time.time())}
        self._head = {"object": kind, "model": self._model}
        if summarize_json(Route(""), self._body).is_background:
            self._head["service_tier"] = "flex"
        self._is_rewriting = True

    def _rewritten(self, data: _Object) -> bytes:
        choices = data.get("choices")
        if not isinstance(choices, list):
            return write_event(data)
        for choice in map(table, choices):
            delta = choice.get("delta")
            if isinstance(delta, dict) and not choice.get("index"):
                delta.pop("role", None)  # OpenAI's SDK would append it to the first
        return write_event(data | self._identity)


class IdleResponseEvents(IdleEvents):
    """For the Responses API. `new_response` returns a response that has not begun.

    `response.in_progress` will do only before the output, because SDKs replace what they have collected with that event's.
    OpenAI's own `keepalive` is the last choice, because some SDKs reject it.
    """

    def __init__(self, new_response: Callable[[], _Object], clock: Clock = time.monotonic) -> None:
        super().__init__(clock)
        self._new_response = new_response
        self._identity: _Object = {}  # set if an idle event has opened the response
        self._opened: _Object = {}  # that response
        self._number = 0  # of the next event

    def _idle_event(self) -> bytes:
        last = self._last_event()
        if not self._is_rewriting and isinstance(last.get("sequence_number"), int):
            self._number = last["sequence_number"] + 1
        self._is_rewriting = True
        if self._latest:
            event = _nothing_after(last)
            return b"" if event is None else self._rewritten(event)
        if self._opened:
            return self._numbered({"type": _IN_PROGRESS, "response": self._opened})
        self._opened = self._new_response()
        self._identity = {name: self._opened[name] for name in ("id", "created_at")}
        return self._numbered({"type": _CREATED, "response": self._opened})

    def _rewritten(self, data: _Object) -> bytes:
        if self._identity and data.get("type") == _CREATED:
            return b""
        if isinstance(data.get("response"), dict):
            data["response"] |= self._identity
        return self._numbered(data)

    def _numbered(self, data: _Object) -> bytes:
        data["sequence_number"] = self._number
        self._number += 1
        return write_event(data, str(data.get("type", "")))


def _nothing_after(last: _Object) -> _Object | None:
    """Return an event of the Responses API that adds nothing to `last`, or None if that has ended the response."""
    kind = last.get("type")
    item = table(last.get("item"))
    if kind in (_CREATED, _IN_PROGRESS):
        return {**last, "type": _IN_PROGRESS}
    if not last or "response" in last:
        return None
    if isinstance(last.get("delta"), str):
        return {**last, "delta": "", "logprobs": []} if "logprobs" in last else {**last, "delta": ""}
    if kind == "response.output_item.added" and (delta_kind := _CALL_DELTAS.get(str(item.get("type")))):
        return {"type": delta_kind, "item_id": item.get("id"), "output_index": last.get("output_index"), "delta": ""}
    return {"type": "keepalive"}


def idle_events_for(call: HttpCall) -> IdleEvents | None:
    """Return the filter for a request's stream, or None. The handlers of Ollama's API and the Responses API add their own events."""
    if call.path in (CHAT.path, COMPLETIONS.path):
        return IdleChunks(call.body, call.answering_model, is_chat=call.path == CHAT.path)
    return IdlePings() if call.path == MESSAGES.path else None
