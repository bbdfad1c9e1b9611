"""Make llama.cpp's response to a request that is not streamed from a stream, which can be counted and paused. No IO."""

from typing import Any

import msgspec

from roost.relay.deltas import JoinedResponse
from roost.relay.json_fields import value_of
from roost.relay.sse import split_events
from roost.worker.engines.upstream.continuation import begun_message
from roost.worker.engines.upstream.generation_body import GenerationBody

_Object = dict[str, Any]


class WholeResponse:
    """The response to a request with one choice, on any of llama.cpp's routes that generate."""

    def __init__(self, request: GenerationBody) -> None:
        self._request = request
        self._joined = JoinedResponse(is_chat=request.is_chat)
        self._native_events: list[_Object] = []
        self._has_ended = False

    def add(self, events: bytes) -> None:
        for _, data in split_events(events):
            if data is None:
                continue
            if self._request.is_native:
                self._native_events.append(data)
                self._has_ended |= data.get("stop") is True
            else:
                self._joined.add(data)
                self._has_ended |= "usage" in data

    def encode(self, continued_text: str) -> bytes | None:
        """Return the response, or None if its stream has not ended. The last call's prompt ended with `continued_text`."""
        if not self._has_ended:
            return None
        response = self._native_response(continued_text) if self._request.is_native else self._joined.whole()
        if self._request.is_chat and not value_of(self._request.fields, "echo", bool):
            self._repeat_start(response["choices"][0]["message"])
        return msgspec.json.encode(response)

    def _native_response(self, continued_text: str) -> _Object:
        events = self._native_events
        response = {**events[-1], "content": "".join(event.get("content") or "" for event in events)}
        if isinstance(response.get("prompt"), str):
            response["prompt"] = response["prompt"].removesuffix(continued_text)
        if isinstance(response.get("generation_settings"), dict):
            response["generation_settings"] |= {"stream": False, "timings_per_token": False}
        return response

    def _repeat_start(self, message: _Object) -> None:
        """Put the message that the request has begun before the new text, as llama.cpp does when it does not stream."""
        begun = begun_message(self._request.fields) or {}
        for name in ("content", "reasoning_content"):
            if begun.get(name):
                message[name] = begun[name] + (message.get(name) or "")
