"""Run a request on a model without an HTTP server, and write its tokens as an OpenAI response, streamed or not."""

import json
import secrets
import time
from collections.abc import Mapping
from contextlib import aclosing
from dataclasses import replace
from typing import Any, Final

from roost.cluster.fingerprints import describe_mismatch
from roost.relay.deltas import joined_message
from roost.relay.logprobs import TokenLogprob, completion_logprobs
from roost.relay.routes import CHAT, HttpChunk, in_chunks
from roost.relay.sse import DONE
from roost.worker.engines.in_process.request import read_call
from roost.worker.engines.interface import Events, Finished, GeneratedToken, Generating, PrefillDone, Resume
from roost.worker.engines.upstream.request_body import UpstreamBody

_JSON: Final = (("content-type", "application/json"),)
_quoted: Final = json.encoder.encode_basestring  # json.dumps would create an encoder for every token


async def respond(model: Generating, request: UpstreamBody, request_id: str, resume: Resume | None) -> Events:
    """Yield the events of `Forwarding.forward`, from those of `Generating.generate`. Raises as both do."""
    call, is_stream = read_call(request, request_id), request.http.is_stream
    rerun_differs = ""
    if resume is not None and not (request.http.can_continue and resume.first_index <= call.sampling.max_tokens):
        rerun_differs, resume = describe_mismatch(resume.fingerprint, model.fingerprint), None
    earlier_tokens = 0 if resume is None else resume.first_index
    writer = ChoiceWriter(request, request_id, earlier_tokens, includes_usage=call.includes_usage)
    began_at, prefill_s, prompt_tokens = time.monotonic(), 0.0, 0
    async with aclosing(model.generate(call.prompt, call.sampling, resume)) as events:
        async for event in events:
            if isinstance(event, GeneratedToken):
                if (chunk := writer.add(event)) is not None:
                    yield chunk
                prefill_s = prefill_s or time.monotonic() - began_at
            elif isinstance(event, PrefillDone):
                prompt_tokens = event.prompt_tokens
                if is_stream:
                    yield _for_request(event, rerun_differs, can_continue=request.http.can_continue)
            elif isinstance(event, Finished):
                finished = writer.counted(event, prompt_tokens)
                for chunk in writer.end(finished):
                    yield chunk
                # A whole response hides when its first token came.
                yield finished if is_stream else replace(finished, prefill_s=finished.prefill_s or prefill_s)
            else:
                yield event


def _for_request(event: PrefillDone, rerun_differs: str, *, can_continue: bool) -> PrefillDone:
    return replace(
        event,
        approximate_because=event.approximate_because or rerun_differs,
        request_export=event.request_export if can_continue else None,
        can_continue=event.can_continue and can_continue,
    )


class ChoiceWriter:
    """Writes one choice. If it continues a response after a failover, the client has `earlier_tokens` of that."""

    def __init__(self, request: UpstreamBody, request_id: str, earlier_tokens: int, *, includes_usage: bool) -> None:
        self._is_chat = request.route is CHAT
        self._is_stream = request.http.is_stream
        self._includes_usage = includes_usage
        self._earlier_tokens = earlier_tokens
        self._tokens = 0
        self._sent_tokens = 0
        self._held: list[GeneratedToken] = []  # of a response that is not streamed
        self._text_offset = 0
        self._has_started = False
        self._is_plain_text = True
        chat_object = "chat.completion.chunk" if self._is_stream else "chat.completion"
        self._head = {
            "id": f"{'chatcmpl' if self._is_chat else 'cmpl'}-{request_id or secrets.token_hex(8)}",
            "object": chat_object if self._is_chat else "text_completion",
            "created": int(time.time()),
            "model": request.client_model,
        }
        # Most events differ only in their text, and joining it to the rest is faster than encoding an object.
        self._before_text, _, self._after_text = self._event(self._output("\0")).rpartition(b'"\\u0000"')

    def add(self, token: GeneratedToken) -> HttpChunk | None:
        """Take the next token. Return the chunk to send for it, if any."""
        self._tokens += 1
        if not self._is_stream:
            self._held.append(token)
            return None
        if not token.delta:
            text = _quoted(token.text).encode("utf-8", "replace")
            return self._chunk(self._before_text + text + self._after_text) if token.text else None
        extra = json.loads(token.delta)
        logprobs = self._logprobs(extra.pop("logprobs", []), token.text)
        self._is_plain_text = self._is_plain_text and not extra
        return self._chunk(self._event(self._output(token.text, extra), logprobs=logprobs))

    def counted(self, finished: Finished, prompt_tokens: int) -> Finished:
        """Fill in the token counts that the engine has left out."""
        return replace(
            finished,
            prompt_tokens=prompt_tokens if finished.prompt_tokens < 0 else finished.prompt_tokens,
            completion_tokens=self._earlier_tokens + self._tokens if finished.completion_tokens < 0 else finished.completion_tokens,
        )

    def end(self, finished: Finished) -> list[HttpChunk]:
        """Return the rest of the response."""
        # As from a model server, a continuation's usage counts the earlier output as prompt. The gateway corrects that.
        usage = {
            "prompt_tokens": finished.prompt_tokens + self._earlier_tokens,
            "completion_tokens": finished.completion_tokens - self._earlier_tokens,
            "total_tokens": finished.prompt_tokens + finished.completion_tokens,
        }
        if not self._is_stream:
            body = _encoded({**self._head, "choices": [self._whole_choice(finished.reason.value)], "usage": usage})
            return in_chunks(body, 200, _JSON, finished.completion_tokens)
        events = self._event(self._output(""), reason=finished.reason.value)
        if self._includes_usage:
            events += b"data: %s\n\n" % _encoded({**self._head, "choices": [], "usage": usage})
        return [self._chunk(events + DONE)]

    def _chunk(self, events: bytes) -> HttpChunk:
        chunk = HttpChunk(events, self._tokens - self._sent_tokens, is_stream=True, is_plain_text=self._is_plain_text)
        self._sent_tokens = self._tokens
        if not self._has_started:
            self._has_started = True
            chunk.status, chunk.is_continuation = 200, self._earlier_tokens > 0
            if self._is_chat and not chunk.is_continuation:
                chunk.body = self._event({"delta": {"role": "assistant", "content": ""}}) + events
        return chunk

    def _output(self, text: str, extra: Mapping[str, Any] | None = None) -> dict[str, object]:
        if not self._is_chat:
            return {"text": text}
        content = {"content": text} if text else {}
        return {"delta": {**content, **(extra or {})}}

    def _event(self, output: Mapping[str, object], reason: str | None = None, logprobs: object = None) -> bytes:
        choice = {"index": 0, **output, "logprobs": logprobs, "finish_reason": reason}
        usage = {"usage": None} if self._includes_usage else {}
        return b"data: %s\n\n" % _encoded({**self._head, "choices": [choice], **usage})

    def _whole_choice(self, reason: str) -> dict[str, object]:
        text = "".join(token.text for token in self._held)
        extra = [json.loads(token.delta) for token in self._held if token.delta]
        logprobs = self._logprobs([entry for one in extra for entry in one.pop("logprobs", [])], text)
        output = {"message": {"role": "assistant", "content": text, **joined_message(extra)}} if self._is_chat else {"text": text}
        return {"index": 0, **output, "logprobs": logprobs, "finish_reason": reason}

    def _logprobs(self, entries: list[TokenLogprob], text: str) -> dict[str, object] | None:
        """Build the `logprobs` object for the next output, `text`. Return None if there are no log probabilities."""
        offset, self._text_offset = self._text_offset, self._text_offset + len(text)
        if not entries:
            return None
        return {"content": entries, "refusal": None} if self._is_chat else completion_logprobs(entries, offset)


def _encoded(value: Mapping[str, object]) -> bytes:
    return json.dumps(value, ensure_ascii=False).encode("utf-8", "replace")
