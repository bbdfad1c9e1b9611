"""Count every choice and prompt of a llama.cpp response that has several. No IO.

llama.cpp counts each choice alone. A stream has those counts after each choice, but a whole response has only the first choice's. So the
worker asks for a stream, and joins it into one response if the client did not ask for one. Where a stream could lack a part of
the response, the worker takes the whole one and estimates the counts.
"""

from typing import Any

import msgspec

from roost.cluster.errors import InvalidField
from roost.cluster.prefix import TOKEN_BYTES
from roost.cluster.values import table
from roost.relay.deltas import JoinedResponse
from roost.relay.json_fields import join_object, raw, split_object, value_of
from roost.relay.routes import CHAT, MAX_RESPONSE_BYTES
from roost.relay.sse import split_events
from roost.worker.engines.forward.response_relay import ResponseRelay
from roost.worker.engines.upstream.request_body import UpstreamBody
from roost.worker.engines.upstream.sse import Event, prompt_reuse, token_count


class LlamaChoicesRelay(ResponseRelay):
    """Relays a chat or completion with several choices or prompts. `inner` rewrites the events, as it would for one choice."""

    def __init__(self, request: UpstreamBody, inner: ResponseRelay) -> None:
        super().__init__(request.client_model, request.route.stream)
        self._request, self._inner = request, inner
        self._choices = max(1, int(request.choices))
        self._is_chat = request.route is CHAT
        self._totals = (0, 0, 0)  # prompt, cached and output tokens
        self._uncounted: int | None = None  # the choice that has just finished
        self._joined = JoinedResponse(is_chat=self._is_chat)
        self._joined_bytes = 0
        # A chat's stream lacks the logprobs of tokens without visible text, and llama.cpp rejects one with both logprobs and tools.
        # A stream that reaches `max_tokens` lacks its last tokens if they could begin a stop string.
        is_lossy = request.field("stop", object) or (self._is_chat and request.field("logprobs", object))
        self._joins = not (request.http.is_stream or is_lossy)
        self.request_fields = {**inner.request_fields, "stream": True} if self._joins else inner.request_fields

    @property
    def is_whole(self) -> bool:
        return super().is_whole and self.is_over  # a further prompt may not have begun

    def feed(self, data: bytes) -> bytes:
        events = super().feed(data)
        events = events and self._inner.feed(events)
        if not self._joins:
            return events
        for _, chunk in split_events(events):
            self._join(chunk or {})
        return b""

    def _output(self, event: Event, data: bytes) -> bytes:
        for choice in event.choices or ():
            self._uncounted = token_count(choice.index, 0) if choice.finish_reason else None
        if self._uncounted is not None and (event.usage or event.timings):  # with the finish reason, or in the next event
            self._add(self._uncounted, event)
            self._uncounted = None
        self.timings = None  # those of one choice say nothing about several
        return join_object({**split_object(data), "usage": raw(self.usage)}) if event.usage else data

    def _add(self, index: int, event: Event) -> None:
        usage, timings, (prompt, cached, output) = table(event.usage), table(event.timings), self._totals
        if index % self._choices == 0:  # the other choices share this one's prompt
            reuse = prompt_reuse(usage, timings)
            prompt += token_count(usage.get("prompt_tokens"), max(0, reuse.reused) + token_count(timings.get("prompt_n"), 0))
            cached += max(0, reuse.reused)
        self._set_totals(prompt, cached, output + token_count(usage.get("completion_tokens", timings.get("predicted_n")), 0))

    def _set_totals(self, prompt: int, cached: int, output: int) -> None:
        self._totals, self.prompt_tokens, self.completion_tokens = (prompt, cached, output), prompt, output
        counts = {"completion_tokens": output, "prompt_tokens": prompt, "total_tokens": prompt + output}
        self.usage = {**counts, "prompt_tokens_details": {"cached_tokens": cached}}

    def _join(self, chunk: dict[str, Any]) -> None:
        """Add an event to the whole response. Raises InvalidField if that becomes too large."""
        choices = chunk.get("choices") or ()
        self._joined_bytes += sum(
            len(msgspec.json.encode(choice.get(name))) for choice in choices for name in ("text", "delta", "logprobs")
        )
        if self._joined_bytes > MAX_RESPONSE_BYTES:
            raise InvalidField("body", f"has a response of more than {MAX_RESPONSE_BYTES} bytes; send a smaller batch")
        self._joined.add(chunk)

    def joined_body(self) -> bytes | None:
        return msgspec.json.encode({**self._joined.whole(), "usage": self.usage}) if self._joins else None

    def whole_body(self, body: bytes, model_field: str) -> bytes:
        """Add an estimate for each further choice and prompt to the counts of the first."""
        if (fields := self.check_whole(body)) is None or self.completion_tokens < 0:
            return self._inner.whole_body(body, model_field)
        choices, first = value_of(fields, "choices", list[dict[str, Any]]) or [], self.completion_tokens
        if len(choices) > 1:
            output = first + sum(_output_tokens(choice, self._request.max_tokens) for choice in choices[1:])
            prompts = self._request.field("prompt", list) if len(choices) > self._choices else None
            prompt = max(0, self.prompt_tokens) + sum(map(_prompt_tokens, (prompts or [])[1:]))
            self._set_totals(prompt, max(0, prompt_reuse(self.usage, self.timings).reused), output)
            self.timings, self.is_estimate, body = None, True, join_object({**fields, "usage": raw(self.usage)})
        return self._inner.whole_body(body, model_field)


def _output_tokens(choice: dict[str, Any], max_tokens: int) -> int:
    """Estimate a choice by its logprobs, or else by its text."""
    if (entries := table(choice.get("logprobs")).get("content")) and isinstance(entries, list):
        return len(entries)
    message = table(choice.get("message"))
    parts = [choice.get("text"), *(value for name, value in message.items() if name != "role")]
    size_bytes = sum(len(part.encode() if isinstance(part, str) else msgspec.json.encode(part)) for part in parts if part)
    is_at_limit = max_tokens and choice.get("finish_reason") == "length"  # or at the context's end, so its bytes bound it
    tokens = max(1, size_bytes if is_at_limit else -(-size_bytes // TOKEN_BYTES))
    return min(tokens, max_tokens or tokens)


def _prompt_tokens(prompt: object) -> int:
    """Estimate a prompt of texts and token ids."""
    parts = prompt if isinstance(prompt, list) else [table(prompt).get("prompt_string", prompt)]
    return sum(-(-len(part.encode()) // TOKEN_BYTES) if isinstance(part, str) else 1 for part in parts)
