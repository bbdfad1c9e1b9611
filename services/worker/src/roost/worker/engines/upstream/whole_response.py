"""Make llama.cpp's response to a request that is not streamed from a stream, which can be counted and paused. No IO."""

from collections.abc import Sequence
from typing import Any

import msgspec

from roost.relay.deltas import JoinedResponse
from roost.relay.json_fields import Fields, raw, value_of
from roost.relay.sse import split_events
from roost.worker.engines.upstream.continuation import begun_message
from roost.worker.engines.upstream.generation_body import GenerationBody
from roost.worker.engines.upstream.segment_events import counts_at_limit

_Object = dict[str, Any]


class WholeResponse:
    """The response to a request with one choice, on any of llama.cpp's routes that generate."""

    def __init__(self, request: GenerationBody) -> None:
        self._request = request
        self._joined = JoinedResponse(is_chat=request.is_chat)
        self._native_events: list[_Object] = []
        self._has_ended = False
        self._ignores_stop = False

    def streamed(self, fields: Fields) -> Fields:
        """Return the fields of a call that asks for the stream."""
        fields = {**fields, "stream": raw(True), "stream_options": raw({"include_usage": True})}
        if self._ignores_stop:
            del fields["stop"]
        return fields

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

    def lacks_end(self, results: Sequence[_Object], withheld_tokens: int) -> bool:
        """Return whether a stream has reached its limit with text that could have begun a stop string, and which it therefore lacks.

        The next call then generates those few tokens again, without the stop strings.
        """
        if self._ignores_stop or withheld_tokens <= 0 or counts_at_limit(results) is None:
            return False
        self._ignores_stop = True
        return True

    def encode(self, continued_text: str) -> bytes | None:
        """Return the response, or None if its stream has not ended. The last call's prompt ended with `continued_text`."""
        if not self._has_ended:
            return None
        if self._request.is_native:
            response = self._native_response(continued_text)
            holder, key = response, "content"
        else:
            response = self._joined.whole()
            choice = response["choices"][0]
            holder, key = (choice["message"], "content") if self._request.is_chat else (choice, "text")
        if self._ignores_stop:
            holder[key] = self._before_stop(holder[key])
        if self._request.is_chat and not value_of(self._request.fields, "echo", bool):
            self._repeat_start(holder)
        return msgspec.json.encode(response)

    def _native_response(self, continued_text: str) -> _Object:
        events = self._native_events
        response = {**events[-1], "content": "".join(event.get("content") or "" for event in events)}
        if isinstance(response.get("prompt"), str):
            response["prompt"] = response["prompt"].removesuffix(continued_text)
        if isinstance(response.get("generation_settings"), dict):
            response["generation_settings"] |= {"stream": False, "timings_per_token": False}
        return response

    def _before_stop(self, text: str) -> str:
        starts = [text.find(stop) for stop in self._request.stop_strings if stop and stop in text]
        return text[: min(starts, default=len(text))]

    def _repeat_start(self, message: _Object) -> None:
        """Put the message that the request has begun before the new text, as llama.cpp does when it does not stream."""
        begun = begun_message(self._request.fields) or {}
        for name in ("content", "reasoning_content"):
            if begun.get(name):
                message[name] = begun[name] + (message.get(name) or "")
