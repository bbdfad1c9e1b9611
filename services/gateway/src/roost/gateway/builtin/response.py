"""Format a worker's gRPC generation events as an OpenAI response, streamed or not. No IO: the id and the time are arguments."""

import base64
import json
import struct
from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from roost.client import Completed, Embedding, Event, FinishReason, Progress, Token, Usage
from roost.cluster.chat import Chat
from roost.cluster.errors import EngineFailed
from roost.gateway.builtin.request import BuiltinRequest
from roost.gateway.http.keepalive import keepalive_comment
from roost.relay.deltas import joined_message
from roost.relay.logprobs import TokenLogprob, completion_logprobs
from roost.relay.sse import DONE

_FINISH_REASONS: Final = {  # any other reason is "stop"
    FinishReason.CONTENT_FILTER: "content_filter",
    FinishReason.LENGTH: "length",
    FinishReason.TOOL_CALLS: "tool_calls",
}

_quoted: Final = json.encoder.encode_basestring  # json.dumps would create an encoder for every token


class BuiltinResponse:
    """An OpenAI response being built from gRPC generation events. Counts the unfinished choices and sums their token usage."""

    def __init__(self, request: BuiltinRequest, request_id: str, created: int) -> None:
        self.request = replace(request, prompts=())  # prompts can be large, and the cycle with `choices` delays freeing this object
        self.is_chat = isinstance(request.prompt, Chat)
        self._is_embedding = isinstance(request.prompt, Embedding)
        kind = "chat.completion" if self.is_chat else "text_completion"
        self.head = {
            "id": f"{'chatcmpl' if self.is_chat else 'cmpl'}-{request_id}",
            "object": f"{kind}.chunk" if self.is_chat and request.is_stream else kind,
            "created": created,
            "model": request.model,
        }
        self.choices = [ResponseChoice(self, index) for index in range(request.choices)]
        self._unfinished = request.choices
        self._usage = Usage(0, 0)

    @property
    def is_finished(self) -> bool:
        """Whether every choice has finished."""
        return not self._unfinished

    def name_model(self, model: str) -> None:
        """Name the model that a group has chosen in all later events."""
        self.head["model"] = model
        for choice in self.choices:
            choice.encode_head()

    def finish_choice(self, index: int, usage: Usage) -> None:
        """Mark a choice as finished and add its token usage. A prompt shared by several choices is counted only once."""
        prompt_tokens = 0 if index % self.request.n else usage.prompt_tokens
        self._usage = Usage(self._usage.prompt_tokens + prompt_tokens, self._usage.completion_tokens + usage.completion_tokens)
        self._unfinished -= 1

    def final_events(self) -> bytes:
        """Return the usage event, if requested, and `[DONE]`."""
        return (_event({**self.head, "choices": [], "usage": _usage(self._usage)}) if self.request.include_usage else b"") + DONE

    def whole(self) -> bytes:
        """Return the body of a response that is not streamed. Raises EngineFailed."""
        choices, self.choices = self.choices, []  # break the reference cycle, so that the tokens are freed at once
        if self._is_embedding:
            return self._embeddings(choices[0].tokens)
        body = {**self.head, "choices": [choice.whole() for choice in choices], "usage": _usage(self._usage)}
        return json.dumps(body, ensure_ascii=False).encode("utf-8", "replace")

    def _embeddings(self, tokens: list[Token]) -> bytes:
        encoded = [str(json.loads(token.delta)["embedding"]) for token in tokens]
        data = [
            {"object": "embedding", "index": index, "embedding": one if self.request.is_base64 else decode_embedding(one)}
            for index, one in enumerate(encoded)
        ]
        body = {"object": "list", "data": data, "model": self.head["model"], "usage": _usage(self._usage)}
        try:
            return json.dumps(body, allow_nan=False).encode()
        except ValueError as error:  # most clients cannot parse NaN or infinity
            raise EngineFailed(self.request.model, "its embedding contains NaN or infinity") from error


class ResponseChoice:
    """Builds one entry of the `choices` list in an OpenAI response from a worker's generation events.

    For a streamed response, pass each event to `stream()`. Otherwise pass each to `collect()`, then get the result from `whole()`.
    """

    def __init__(self, response: BuiltinResponse, index: int) -> None:
        self._response = response
        self._index = index
        self._heartbeats = 0
        self._text_offset = 0
        self._has_started = False
        self._reason = ""
        self.tokens: list[Token] = []
        self.encode_head()

    def encode_head(self) -> None:
        """Encode the two constant parts of a plain token's event. Joining them is faster than encoding an object."""
        response = self._response
        before = json.dumps(response.head, ensure_ascii=False)[:-1] + f', "choices": [{{"index": {self._index}, '
        after = ', "logprobs": null, "finish_reason": null}]' + (', "usage": null}' if response.request.include_usage else "}") + "\n\n"
        opening = '"delta": {"content": ' if response.is_chat else '"text": '
        self._token_prefix = f"data: {before}{opening}".encode()
        self._token_suffix = (("}" if response.is_chat else "") + after).encode()

    def stream(self, event: Event) -> bytes:
        """Return the SSE bytes (possibly empty) for a generation event. The last choice to finish also emits the end of the stream."""
        if isinstance(event, Token):
            self._heartbeats = 0
            return self._token(event)
        if isinstance(event, Completed):
            last = self._role_event() + self._chunk({"delta": {}} if self._response.is_chat else {"text": ""}, _reason(event))
            self._response.finish_choice(self._index, event.usage)
            return last + self._response.final_events() if self._response.is_finished else last
        if isinstance(event, Progress):
            self._heartbeats += 1
            return b"" if self._index else keepalive_comment(event, self._response.request.model, self._heartbeats)  # one choice is enough
        return b""

    def _token(self, token: Token) -> bytes:
        if token.delta:
            extra = json.loads(token.delta)
            logprobs = self._logprobs(extra.pop("logprobs", []), token.text)
            content = {"content": token.text} if token.text else {}
            content_fields = {"delta": {**content, **extra}} if self._response.is_chat else {"text": token.text}
            return self._role_event() + self._chunk(content_fields, logprobs=logprobs)
        if not token.text:
            return b""
        event = self._token_prefix + _quoted(token.text).encode("utf-8", "replace") + self._token_suffix
        return event if self._has_started else self._role_event() + event

    def _role_event(self) -> bytes:
        if self._has_started:
            return b""
        self._has_started = True
        return self._chunk({"delta": {"role": "assistant", "content": ""}}) if self._response.is_chat else b""

    def _logprobs(self, entries: list[TokenLogprob], text: str) -> dict[str, object] | None:
        """Build the OpenAI `logprobs` object for the next chunk of output, `text`. Return None if there are no log probabilities."""
        offset, self._text_offset = self._text_offset, self._text_offset + len(text)
        if not entries:
            return None
        return {"content": entries, "refusal": None} if self._response.is_chat else completion_logprobs(entries, offset)

    def _chunk(self, content_fields: Mapping[str, object], reason: str | None = None, logprobs: object = None) -> bytes:
        choice = {"index": self._index, **content_fields, "logprobs": logprobs, "finish_reason": reason}
        usage = {"usage": None} if self._response.request.include_usage else {}
        return _event({**self._response.head, "choices": [choice], **usage})

    def collect(self, event: Event) -> None:
        """Buffer a generation event for the non-streamed response, which `whole()` builds later."""
        if isinstance(event, Token):
            self.tokens.append(event)
        elif isinstance(event, Completed):
            self._reason = _reason(event)
            self._response.finish_choice(self._index, event.usage)

    def whole(self) -> dict[str, object]:
        """Return this choice's entry in a response that is not streamed."""
        text = "".join(token.text for token in self.tokens)
        extra = [json.loads(token.delta) for token in self.tokens if token.delta]
        logprobs = self._logprobs([entry for one in extra for entry in one.pop("logprobs", [])], text)
        content_fields = (
            {"message": {"role": "assistant", "content": text, **joined_message(extra)}} if self._response.is_chat else {"text": text}
        )
        return {"index": self._index, **content_fields, "logprobs": logprobs, "finish_reason": self._reason}


def decode_embedding(encoded: str) -> list[float]:
    """Decode an embedding from little-endian float32 values in base64."""
    return [number for (number,) in struct.iter_unpack("<f", base64.b64decode(encoded))]


def _reason(completed: Completed) -> str:
    return _FINISH_REASONS.get(completed.finish_reason, "stop")


def _usage(usage: Usage) -> dict[str, int]:
    total = usage.prompt_tokens + usage.completion_tokens
    return {"prompt_tokens": usage.prompt_tokens, "completion_tokens": usage.completion_tokens, "total_tokens": total}


def _event(value: dict[str, object]) -> bytes:
    return b"data: " + json.dumps(value, ensure_ascii=False).encode("utf-8", "replace") + b"\n\n"
