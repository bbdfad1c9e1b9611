"""Translate an OpenAI chat completion into an Anthropic message, or into Anthropic's stream events."""

import json
from collections.abc import Sequence
from typing import Final

from roost.gateway.http.call import FullResponse
from roost.gateway.translation.from_chat import BadServerOutput, ChatOutput
from roost.gateway.translation.to_chat import Json
from roost.relay.sse import split_events, write_event
from roost.relay.tool_calls import JoinedCall

_STOP_REASONS: Final = {"length": "max_tokens", "content_filter": "refusal"}


class MessageWriter:
    """Converts one chat completion to an Anthropic message. Call `whole()`, or `feed()` per chunk and then `finish()`. All raise ApiError.

    Anthropic streams content blocks one after another, but a chat completion may interleave tool calls. So a tool call is streamed once
    those before it are complete, and text that comes after the first has started is buffered until the stream ends.
    """

    def __init__(self, model: str, request_id: str, stop_sequences: Sequence[str]) -> None:
        self._head = {"id": f"msg_{request_id}", "type": "message", "role": "assistant", "model": model}
        self._stop_sequences = stop_sequences
        self._output = ChatOutput(request_id)
        self._events: list[bytes] = []
        self._has_started = False
        self._index = -1
        self._open_type = ""
        self._opened_calls = 0
        self._empty_calls: list[JoinedCall] = []  # sent without arguments
        self._sent_fragments = 0  # of the last of those
        self._buffered: dict[str, list[str]] = {"thinking": [], "text": []}

    def whole(self, response: FullResponse) -> bytes:
        """Return the Anthropic message for a non-streamed chat completion."""
        piece = self._output.read_whole(response)
        content = [_text_block(kind, text) for kind, text in (("thinking", piece.thinking), ("text", piece.text)) if text]
        content += [_tool_block(call, arguments) for call, arguments in self._output.complete_calls()]
        return json.dumps({**self._named_head(), "content": content, **self._stop(), "usage": self._usage()}).encode()

    def feed(self, chunk: bytes) -> bytes:
        """Translate a chunk of the chat completion's stream into Anthropic events. SSE keep-alive comments pass through."""
        for event, data in split_events(chunk):
            if data is not None:
                self._read(data)
            elif event.startswith(b":"):
                self._events.append(event)
        if not self._events and self._output.calls:  # keeps the connection alive while tool calls are buffered
            self._emit("ping")
        return self._take()

    def finish(self) -> bytes:
        """Return the Anthropic events that close the message, once the chat completion's stream has ended."""
        if not self._output.finish_reason:
            raise BadServerOutput("ended its stream without a finish reason")
        for call, arguments in self._output.complete_calls():
            if arguments and call in self._empty_calls:
                raise BadServerOutput("sent a tool call's arguments only after those of a later call")
            if call.index >= self._opened_calls:
                self._open(_tool_block(call, {}))
                self._delta({"type": "input_json_delta", "partial_json": json.dumps(arguments)})
        for kind, texts in self._buffered.items():
            self._write_text(kind, "".join(texts))
        self._close()
        self._emit("message_delta", delta=self._stop(), usage=self._usage())
        self._emit("message_stop")
        return self._take()

    def _named_head(self) -> Json:
        return {**self._head, "model": self._output.model or self._head["model"]}

    def _read(self, data: Json) -> None:
        piece = self._output.read(data)
        if not self._has_started:
            self._has_started = True
            self._emit(
                "message_start",
                message={**self._named_head(), "content": [], "stop_reason": None, "stop_sequence": None, "usage": self._usage()},
            )
        for kind, text in (("thinking", piece.thinking), ("text", piece.text)):
            if not self._opened_calls:
                self._write_text(kind, text)
            elif text:
                self._buffered[kind].append(text)
        self._write_arguments()
        while self._can_open_call():
            call = self._output.calls[self._opened_calls]
            self._open(_tool_block(call, {}))
            self._opened_calls += 1
            self._sent_fragments = 0
            if call.has_arguments:  # the SDK cannot parse white space alone
                self._write_arguments()
            else:  # a later one has begun its own
                self._empty_calls.append(call)
                self._delta({"type": "input_json_delta", "partial_json": "{}"})

    def _can_open_call(self) -> bool:
        calls, opened = self._output.calls, self._opened_calls
        if len(calls) == opened or not calls[opened].name or not any(each.has_arguments for each in calls[opened:]):
            return False
        return not opened or calls[opened - 1] in self._empty_calls or calls[opened - 1].is_complete

    def _write_arguments(self) -> None:
        if not self._opened_calls or (call := self._output.calls[self._opened_calls - 1]) in self._empty_calls:
            return
        fragments = call.fragments
        if fragment := "".join(fragments[self._sent_fragments :]):
            self._sent_fragments = len(fragments)
            self._delta({"type": "input_json_delta", "partial_json": fragment})

    def _write_text(self, kind: str, text: str) -> None:
        if text:
            if self._open_type != kind:
                self._open(_text_block(kind, ""))
            self._delta({"type": f"{kind}_delta", kind: text})

    def _open(self, block: Json) -> None:
        self._close()
        self._index, self._open_type = self._index + 1, block["type"]
        self._emit("content_block_start", index=self._index, content_block=block)

    def _delta(self, delta: Json) -> None:
        self._emit("content_block_delta", index=self._index, delta=delta)

    def _close(self) -> None:
        if self._open_type:
            self._emit("content_block_stop", index=self._index)

    def _emit(self, name: str, **fields: object) -> None:
        self._events.append(write_event({"type": name, **fields}, name))

    def _take(self) -> bytes:
        events, self._events = self._events, []
        return b"".join(events)

    def _stop(self) -> Json:
        output = self._output
        reason = _STOP_REASONS.get(output.finish_reason) or ("tool_use" if output.calls else "end_turn")
        if reason == "end_turn" and output.matched_stop in self._stop_sequences:
            return {"stop_reason": "stop_sequence", "stop_sequence": output.matched_stop}
        return {"stop_reason": reason, "stop_sequence": None}

    def _usage(self) -> Json:
        """Return the token usage in Anthropic's format, whose `input_tokens` excludes cached tokens (OpenAI's count includes them)."""
        prompt = self._output.tokens("prompt_tokens")
        cached = min(prompt, self._output.tokens("cached_tokens", "prompt_tokens_details"))
        return {
            "input_tokens": prompt - cached,
            "cache_creation_input_tokens": 0,
            "cache_read_input_tokens": cached,
            "output_tokens": self._output.tokens("completion_tokens"),
        }


def token_count(response: FullResponse) -> bytes:
    """Build the /v1/messages/count_tokens response from the prompt token count in a chat completion. Raises ApiError."""
    output = ChatOutput("")
    output.read_whole(response)
    if not output.tokens("prompt_tokens"):
        raise BadServerOutput("reports no usage, so tokens cannot be counted")
    return json.dumps({"input_tokens": output.tokens("prompt_tokens")}).encode()


def _text_block(kind: str, text: str) -> Json:
    return {"type": kind, kind: text, **({"signature": ""} if kind == "thinking" else {})}


def _tool_block(call: JoinedCall, arguments: Json) -> Json:
    return {"type": "tool_use", "id": call.id, "name": call.name, "input": arguments}
