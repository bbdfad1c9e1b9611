"""Proxy HTTP requests to one model server."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing
from dataclasses import replace
from itertools import groupby
from typing import Final

from roost.cluster.errors import EngineFailed, InvalidField, NotServedHere
from roost.cluster.model_spec import LLAMA_SERVER, ModelSpec
from roost.cluster.prefix import TOKEN_BYTES
from roost.cluster.values import table
from roost.relay.json_fields import join_object, raw, split_object, value_of
from roost.relay.messages import PRIVATE_RESPONSE_HEADERS, Headers, HttpChunk, HttpRequest, header_of
from roost.relay.routes import APPLY_TEMPLATE, CHAT, DETOKENIZE, MESSAGES, ModelIn, StreamFormat, Task
from roost.relay.stream_rules import server_continues
from roost.worker.engines.forward.llama_completions import LlamaCompletionRelay, echoed_prompts
from roost.worker.engines.forward.response_relay import ResponseRelay, packed_embeddings
from roost.worker.engines.forward.schema_grammar import grammar_fields
from roost.worker.engines.forward.server_quirks import counting_all_choices, is_llama_cpp, quirk_fields, relay_for
from roost.worker.engines.interface import NO_CHAT_TEMPLATE, Finished, FinishReason, GenerationEvent, Paused, PrefillDone, Resume
from roost.worker.engines.server_request import ServerRequest, ServerTraits, split_resume, stalled
from roost.worker.engines.upstream.cache_salt import salt_fields
from roost.worker.engines.upstream.client import Call, UpstreamClient
from roost.worker.engines.upstream.errors import relayed_error
from roost.worker.engines.upstream.option_support import OptionTrial, RejectedOptions
from roost.worker.engines.upstream.request_body import PLAIN_PROMPT_ROUTES, UpstreamBody
from roost.worker.engines.upstream.sse import StreamBroken, StreamParser, prefill_s, prompt_reuse, prompt_token_s, token_count

CHUNK_BYTES: Final = 1024 * 1024  # of a message to the gateway
_JSON: Final = (("content-type", "application/json; charset=utf-8"),)
_COUNTED: Final = (Task.GENERATE, Task.EMBED, Task.RERANK)
_FINISH_REASONS: Final = {reason.value: reason for reason in FinishReason}


class Forwarder:
    """Proxies one model's HTTP requests to its server."""

    def __init__(self, spec: ModelSpec, client: UpstreamClient, traits: ServerTraits) -> None:
        self._spec = spec
        self._client = client
        self._server = client.server
        self._traits = traits
        self._asks_usage = not is_llama_cpp(spec, client.server.owner)  # llama.cpp ends every stream with its timings
        self._rejected_options: defaultdict[str, RejectedOptions] = defaultdict(RejectedOptions)  # by path

    def forward(self, request: UpstreamBody, request_id: str, resume: Resume | None) -> AsyncGenerator[GenerationEvent, None]:
        """Proxy a request. See `Forwarding.forward`. If the server rejects an option that the worker added, retry without it."""
        added = request.usage_fields() if self._asks_usage else {}
        return self._attempt(request, request_id, resume, OptionTrial(self._rejected_options[request.route.path], added))

    async def _attempt(  # noqa: C901
        self, request: UpstreamBody, request_id: str, resume: Resume | None, trial: OptionTrial
    ) -> AsyncGenerator[GenerationEvent, None]:
        resume, paused = split_resume(resume)
        can_continue = request.http.can_continue and server_continues(self._traits.continues, request.route)
        if resume is not None and not (can_continue and resume.first_index < (request.max_tokens or math.inf)):
            resume = None
        async with self._client:
            with ServerRequest(self._client, self._traits, paused) as running:
                call = await self._start(request, request_id, resume, running, trial, paused)
                if isinstance(call, Paused):
                    yield call
                    return
                relay, has_started, has_sent = call.parser, False, paused is not None and running.has_sent
                with call:
                    while not (call.is_ended or running.is_exporting):
                        call.may_stall_midway = can_continue and relay.is_plain_text
                        counted = relay.events
                        events = await call.read()
                        if events and not has_started:
                            self._check_streaming(request)
                            has_started, call.park_key = True, None
                            trial.succeeded()
                            why = "" if resume is None else "the response was continued from its text"
                            yield PrefillDone(0, why, running.has_kv_cache, running.exporter if can_continue else None, can_continue)
                        if events and has_sent:
                            yield HttpChunk(events, relay.events - counted, True, is_plain_text=relay.is_plain_text)
                        elif events:
                            has_sent, headers = True, _public_headers(call.exchange.headers)
                            yield HttpChunk(events, relay.events - counted, True, 200, headers, resume is not None, relay.is_plain_text)
                        elif call.is_stalled:
                            yield stalled(self._client)
                if running.is_exporting and not (relay.is_over or relay.is_whole):
                    yield await running.export(len(request.http.body) // TOKEN_BYTES + relay.events)
                    return
                if (pause := await running.pause()) is not None:
                    yield pause
                    return
                rest = await self._final_chunks(request, call)
            if rest and rest[0].status in (400, 422) and trial.should_retry(rest[0].body.decode(errors="replace")):
                async with aclosing(self._attempt(request, request_id, resume, trial)) as again:
                    async for event in again:
                        yield event
                return
            for chunk in rest:
                yield chunk
        yield running.finished(_finished(request, relay, resume))

    async def _start(
        self,
        request: UpstreamBody,
        request_id: str,
        resume: Resume | None,
        running: ServerRequest,
        trial: OptionTrial,
        paused: Paused | None,
    ) -> Call[ResponseRelay] | Paused:
        """Send the request or its next segment, or find the call that its earlier attempt left. Return Paused if it cannot run now."""
        http, route, server = request.http, request.route, self._server
        if not self._traits.can_chat and route not in PLAIN_PROMPT_ROUTES and (route.task is Task.GENERATE or route is APPLY_TEMPLATE):
            raise InvalidField("messages", NO_CHAT_TEMPLATE)
        quirks = quirk_fields(request, self._spec, server.owner)
        if self._spec.engine == LLAMA_SERVER:
            quirks = {**quirks, **await grammar_fields(request, quirks)}
        relay = None if paused is None else paused.parser
        if not isinstance(relay, ResponseRelay):
            relay = await self._new_relay(request, request_id)
            relay.hides_usage = bool(trial.options)
        salt: Mapping[str, object] = {}
        if self._traits.takes_salt:
            salt = salt_fields(route, request.origin.tenant, lambda name: request.field(name, object), server.cache_scope)
        fields = {**running.adapter_fields, **quirks, **trial.options, **salt, **relay.request_fields}
        body = request.encode(server.model, fields, None if resume is None else (resume.text, resume.first_index))
        if (slots := self._traits.slots) is not None and route.task is not Task.TOKENIZE:
            if route is MESSAGES and (slots.saves or slots.shares_cache):  # the gateway then sends a chat
                raise NotServedHere(f"llama.cpp cannot select a slot on {MESSAGES.path}", f"forward to {CHAT.path}")
            takes_one = (route is CHAT or route in PLAIN_PROMPT_ROUTES) and request.is_one_generation
            text = request.prompt_text() if takes_one else None
            if (shortage := await running.take_slot(replace(http, body=body), text, request.origin, resume)) is not None:
                return running.lacking(shortage, relay)
            body = running.body_for(body)
        key = request_id, body
        call: Call[ResponseRelay] = self._client.reattach(key) or self._client.call(
            route, HttpRequest(http.path, body, request.headers, http.method, http.is_stream), request_id, relay
        )
        call.park_key, call.is_single = key, route.stream is StreamFormat.OPENAI and request.is_one_generation
        running.attach(call)
        return call

    async def _new_relay(self, request: UpstreamBody, request_id: str) -> ResponseRelay:
        relay = relay_for(request, self._spec, self._server.owner)
        if isinstance(relay, LlamaCompletionRelay):
            relay.echoed = [await self._text_of(prompt, request_id) for prompt in echoed_prompts(request)]
        return counting_all_choices(request, relay, self._spec, self._server.owner)

    async def _text_of(self, prompt: list[object], request_id: str) -> str:
        """Return the text of a prompt that consists of texts and token ids. Raises InvalidField or EngineFailed."""
        texts: list[str] = []
        for is_text, parts in groupby(prompt, lambda part: isinstance(part, str)):
            if is_text:
                texts += map(str, parts)
                continue
            body = join_object({"model": raw(self._server.model), "tokens": raw(list(parts))})
            call = self._client.call(DETOKENIZE, HttpRequest(DETOKENIZE.path, body), request_id, StreamParser(DETOKENIZE.stream))
            with call:
                while not call.is_ended:
                    await call.read()
            status, _, response = call.result() or (0, (), b"")
            if status != 200 or (text := value_of(split_object(response), "content", str)) is None:
                raise InvalidField("prompt", "must be text, or token ids of this model")
            texts.append(text)
        return "".join(texts)

    def _check_streaming(self, request: UpstreamBody) -> None:
        if not request.http.is_stream and request.route.stream is StreamFormat.OPENAI:
            raise NotServedHere(f"{self._server} streams even when not asked to", "call Generate")

    async def _final_chunks(self, request: UpstreamBody, call: Call[ResponseRelay]) -> list[HttpChunk]:
        """Finish a response. Return its body in chunks unless it was streamed. Raises if it is truncated or the server failed."""
        relay, whole, owner = call.parser, call.result(), self._client.owner
        if whole is None:
            if not relay.is_whole:
                raise EngineFailed(self._spec.name, "the server ended the stream before the response was complete")
            owner.record_success()
            return [] if (joined := relay.joined_body()) is None else _in_chunks(relay, 200, _JSON, joined)
        status, headers, body = whole
        if not 200 <= status < 300:
            status, body = relayed_error(self._spec, status, headers, body)
            await owner.diagnose(None)
        else:
            if not header_of(headers, "inference-header-content-length"):  # that header counts the bytes of the JSON before the tensors
                try:
                    body = relay.whole_body(body, "model_name" if request.route.model_in is ModelIn.PATH else "model")
                except StreamBroken as error:
                    raise EngineFailed(self._spec.name, f"the server reported an error with status {status}: {error}") from error
                body = packed_embeddings(body) if request.wants_base64 else body
            owner.record_success()
        return _in_chunks(relay, status, _public_headers(headers), body)


def _in_chunks(relay: ResponseRelay, status: int, headers: Headers, body: bytes) -> list[HttpChunk]:
    first = HttpChunk(body[:CHUNK_BYTES], max(0, relay.completion_tokens), False, status, headers)
    return [first, *(HttpChunk(body[at : at + CHUNK_BYTES]) for at in range(CHUNK_BYTES, len(body), CHUNK_BYTES))]


def _public_headers(headers: Headers) -> Headers:
    return tuple([one for one in headers if one[0] not in PRIVATE_RESPONSE_HEADERS and not one[0].startswith("access-control-")])


def _finished(request: UpstreamBody, relay: ResponseRelay, resume: Resume | None) -> Finished:
    """Build the final event with token usage. After a failover, count the earlier output as completion tokens, not as prompt tokens."""
    earlier, reuse = 0 if resume is None else resume.first_index, prompt_reuse(relay.usage, relay.timings)
    prompt_tokens, output_tokens = relay.prompt_tokens, relay.completion_tokens
    if reuse.reused >= 0 and (prompt_tokens < 0 or request.route is MESSAGES):  # Anthropic's input_tokens leave out the cached ones
        prompt_tokens = reuse.reused + reuse.recomputed
    if output_tokens < 0 and relay.timings and request.is_one_generation:
        output_tokens = token_count(table(relay.timings).get("predicted_n"))
    return Finished(
        _FINISH_REASONS.get(relay.finish_reason, FinishReason.STOP),
        max(0, prompt_tokens - earlier),
        earlier + (relay.events if output_tokens < 0 else output_tokens),
        prompt_token_s(relay.timings),
        reuse,
        relay.is_estimate
        or (request.route.task in _COUNTED and (prompt_tokens < 0 or (output_tokens < 0 and request.route.task is Task.GENERATE))),
        prefill_s(relay.timings),
    )
