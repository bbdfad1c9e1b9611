"""Add events without content to a stream that has only keep-alive comments. Agents time the gaps between events, and skip comments.

An event that comes before the model's first must open the response, with an id of its own. The model's events then get that id, and lose
their own opening. A stream that never waits long passes unchanged.
"""

from __future__ import annotations

import time
import uuid
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any, Final

from roost.cluster.values import table
from roost.gateway.forwarding.summary import summarize_json
from roost.gateway.http.call import HttpCall
from roost.relay.routes import CHAT, COMPLETIONS, MESSAGES, Route
from roost.relay.sse import split_events, write_event

IDLE_S: Final = 6.0  # of comments, which begin after 3 s. So no gap exceeds about 10 s.
_CREATED: Final = "response.created"

Clock = Callable[[], float]
_Object = dict[str, Any]


class IdleEvents(ABC):
    """One stream's filter. Pass all of its bytes through `feed`."""

    def __init__(self, clock: Clock = time.monotonic) -> None:
        self._clock = clock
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
        if now - self._idle_since < IDLE_S:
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
    """For Anthropic's API, in which a ping may come anywhere."""

    def _idle_event(self) -> bytes:
        return write_event({"type": "ping"}, "ping")


class IdleChunks(IdleEvents):
    """For the chat or completion with the request `body`."""

    def __init__(self, body: bytes, *, is_chat: bool, clock: Clock = time.monotonic) -> None:
        super().__init__(clock)
        self._body = body
        self._is_chat = is_chat
        self._head: _Object = {}
        self._identity: _Object = {}  # set if an idle event has opened the response

    def _idle_event(self) -> bytes:
        delta: _Object = {}
        if self._latest:
            last = self._last_event()
            if not last:
                return b""
            self._head = {name: last[name] for name in ("id", "object", "created", "model") if name in last}
        elif not self._identity:
            self._open()
            delta = {"role": "assistant", "content": ""}
        nothing = {"delta": delta} if self._is_chat else {"text": ""}
        choice = {"index": 0, **nothing, "logprobs": None, "finish_reason": None}
        return write_event({**self._head, **self._identity, "choices": [choice]})

    def _open(self) -> None:
        prefix, kind = ("chatcmpl", "chat.completion.chunk") if self._is_chat else ("cmpl", "text_completion")
        self._identity = {"id": f"{prefix}-{uuid.uuid4().hex}", "created": int(time.time())}
        self._head = {"object": kind, "model": summarize_json(Route(""), self._body).model}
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

    A `response.in_progress` would not do, because SDKs replace the output that they have collected with that event's.
    """

    def __init__(self, new_response: Callable[[], _Object], clock: Clock = time.monotonic) -> None:
        super().__init__(clock)
        self._new_response = new_response
        self._identity: _Object = {}  # set if an idle event has opened the response
        self._number = 0  # of the next event

    def _idle_event(self) -> bytes:
        if self._is_rewriting:
            return self._numbered({"type": "keepalive"})
        self._is_rewriting = True
        if not self._latest:
            response = self._new_response()
            self._identity = {"id": response["id"], "created_at": response["created_at"]}
            return self._numbered({"type": _CREATED, "response": response})
        last_number = self._last_event().get("sequence_number")
        self._number = last_number + 1 if isinstance(last_number, int) else 0
        return self._numbered({"type": "keepalive"})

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


def idle_events_for(call: HttpCall) -> IdleEvents | None:
    """Return the filter for a request's stream, or None. The handlers of Ollama's API and the Responses API add their own events."""
    if call.path in (CHAT.path, COMPLETIONS.path):
        return IdleChunks(call.body, is_chat=call.path == CHAT.path)
    return IdlePings() if call.path == MESSAGES.path else None
