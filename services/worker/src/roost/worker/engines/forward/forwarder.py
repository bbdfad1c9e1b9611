"""Run HTTP requests on one model server: take a slot, call, relay the response, report stalls, and export, pause or retry."""

import math
from collections import defaultdict, deque
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import replace
from itertools import groupby
from typing import Final

import msgspec

from roost.cluster.errors import EngineFailed, InvalidField, NotServedHere
from roost.cluster.fingerprints import describe_mismatch
from roost.cluster.model_spec import LLAMA_SERVER, ModelSpec
from roost.cluster.prefix import TOKEN_BYTES
from roost.cluster.values import table
from roost.flow.stream_events import FinishReason
from roost.infra.telemetry.logs import get_logger
from roost.relay.deltas import JoinedResponse
from roost.relay.json_fields import value_of
from roost.relay.routes import (
    APPLY_TEMPLATE,
    CHAT,
    COMPLETIONS,
    DETOKENIZE,
    MAX_RESPONSE_BYTES,
    MESSAGES,
    PRIVATE_RESPONSE_HEADERS,
    TEXT_ROUTES,
    TOKENIZE,
    Headers,
    HttpChunk,
    HttpRequest,
    ModelIn,
    StreamFormat,
    Task,
    header_of,
    in_chunks,
)
from roost.relay.splice import Diverged, HeldRerun
from roost.relay.sse import split_events
from roost.relay.stream_rules import server_continues
from roost.worker.engines.forward.llama_completions import LlamaCompletionRelay, echoed_prompts
from roost.worker.engines.forward.llama_suffix import MARKS_QUERY, marks_among, suffix_fields
from roost.worker.engines.forward.response_relay import ResponseRelay, packed_embeddings
from roost.worker.engines.forward.schema_grammar import grammar_fields
from roost.worker.engines.forward.server_quirks import (
    MAX_REMEMBERED,
    UsageTrial,
    counting_all_choices,
    hosted_tool_warnings,
    is_checked,
    output_fields,
    quirk_fields,
    relay_for,
    repeating_fields,
    salt_fields,
    tenant_priority_fields,
)
from roost.worker.engines.interface import NO_CHAT_TEMPLATE, Events, Finished, GenerationEvent, Paused, PrefillDone, Resume, Stalled
from roost.worker.engines.server_request import ServerRequest, ServerTraits
from roost.worker.engines.upstream.client import Call, UpstreamClient
from roost.worker.engines.upstream.errors import relayed_error
from roost.worker.engines.upstream.queries import query
from roost.worker.engines.upstream.request_body import PLAIN_PROMPT_ROUTES, UpstreamBody
from roost.worker.engines.upstream.server import ServerKind
from roost.worker.engines.upstream.sse import StreamBroken, StreamParser, prefill_s, prompt_reuse, prompt_token_s, token_count
from roost.worker.engines.upstream.webp import may_need_png, png_fields

_JSON: Final = (("content-type", "application/json; charset=utf-8"),)
_COUNTED: Final = (Task.GENERATE, Task.EMBED, Task.RERANK)
_FINISH_REASONS: Final = {reason.value: reason for reason in FinishReason if reason is not FinishReason.UNKNOWN}


class Forwarder:
    """Proxies one model's HTTP requests to its server."""

    def __init__(self, spec: ModelSpec, client: UpstreamClient, traits: ServerTraits) -> None:
        self._spec = spec
        self._client = client
        self._traits = traits
        self._rejected_usage: defaultdict[str, deque[str]] = defaultdict(lambda: deque(maxlen=MAX_REMEMBERED))  # by path

    def forward(self, request: UpstreamBody, request_id: str, resume: Resume | None) -> Events:
        """Proxy a request. See `Forwarding.forward`. If the server rejects an option that the worker added, retry without it."""
        paused = None
        if resume is not None:
            paused = resume.paused
            resume = replace(resume, paused=None) if resume.first_index else None
        # llama.cpp ends every stream with its timings.
        added = {} if self._traits.kind is ServerKind.LLAMA_CPP else request.usage_fields()
        trial = UsageTrial(self._rejected_usage[request.route.path], added)
        return _Forwarded(self._spec, self._client, self._traits, request, request_id, resume, trial).run(paused)


class _Forwarded:
    """An HTTP request, whose response is relayed in chunks. `resume` is its output from before a failover."""

    _call: Call[ResponseRelay]
    _running: ServerRequest

    def __init__(  # noqa: PLR0913, PLR0917
        self,
        spec: ModelSpec,
        client: UpstreamClient,
        traits: ServerTraits,
        request: UpstreamBody,
        request_id: str,
        resume: Resume | None,
        trial: UsageTrial,
    ) -> None:
        self._can_continue = request.http.can_continue and server_continues(traits.continues, request.route)
        self._began_on = None if resume is None else resume.fingerprint
        if resume is not None and not (self._can_continue and resume.first_index < (request.max_tokens or math.inf)):
            resume = None
        self._request_id = request_id
        self._resume = resume
        self._is_stopped = False  # the call ends before its server ends it
        self._earlier = resume  # `_resume` is None while this output is rerun
        self._prefers_rerun = request.prefers_rerun
        self._spec = spec
        self._client = client
        self._server = client.server
        self._traits = traits
        self._request = request
        self._trial = trial
        self._has_started = False
        self._has_sent = False
        self._counted_events = 0
        self._warnings: Headers = ()
        self._joined: JoinedResponse | None = None  # if the server streams although the client did not ask for that
        self._joined_bytes = 0

    async def run(self, paused: Paused | None) -> Events:  # noqa: C901 - one generator, since another would cost every token
        """Run the request until it has finished, or until it ends with `Exported` or `Paused`."""
        client, route, origin = self._client, self._request.route, self._request.origin
        rest = None
        async with client:
            while rest is None:
                with ServerRequest(client, self._traits, paused) as running:
                    http, relay = await self._prepare(running, None if paused is None else paused.parser)
                    if route.task is not Task.TOKENIZE:
                        shortage = await running.take_slot(http, self._slot_text(), origin, self._resume)
                        if shortage is not None:
                            yield running.lacking(shortage, relay)
                            return
                    if route is MESSAGES and running.avoids_cache:  # the gateway then sends a chat
                        raise NotServedHere(f"llama.cpp cannot avoid its cache on {MESSAGES.path}", f"forward to {CHAT.path}")
                    identity = origin.owner, running.identity_of(http.body)
                    http.body = running.body_for(http.body)
                    call = client.reattach(self._park_key(identity)) or client.call(route, http, self._request_id, relay)
                    running.attach(call)
                    self._begin(call, running)
                    with call:
                        while not (call.is_ended or self._is_stopped or running.is_exporting):
                            data = await call.read()
                            if call.is_stalled:
                                call.park_key = self._park_key(identity)
                                yield Stalled(f"{client.server} accepts requests but does not respond to them")
                            for event in self._take(data):
                                yield event
                    if running.is_exporting and (tokens := self._tokens_to_export()) is not None:
                        yield await running.export(tokens)
                        return
                    if not self._is_stopped and (paused := running.pause()) is not None:
                        if running.goes_on_at_once:
                            continue
                        yield paused
                        return
                    rest = await self._end()
                paused = None
            for event in rest:
                yield event
        yield running.finished(_finished(self._request, self._call.parser, self._resume))

    async def _prepare(self, running: ServerRequest, parser: StreamParser | None) -> tuple[HttpRequest, ResponseRelay]:
        """Build the next call, and the relay of its response. `parser` is that of a response that was paused."""
        request, server, traits = self._request, self._server, self._traits
        http, route = request.http, request.route
        if not traits.can_chat and route not in PLAIN_PROMPT_ROUTES and (route.task is Task.GENERATE or route is APPLY_TEMPLATE):
            raise InvalidField("messages", NO_CHAT_TEMPLATE)
        quirks = {**quirk_fields(request, traits.kind), **tenant_priority_fields(request, self._spec)}
        quirks |= output_fields(request, self._spec, traits.kind)
        self._warnings = hosted_tool_warnings(request, self._spec, traits.kind)
        offers_tools = request.offers_tools and request.is_set("tools")  # and not only the older `functions`
        if route.task is Task.GENERATE and offers_tools and is_checked(self._spec, traits.kind, route):
            await traits.tools.check(request.given, self._request_id)
        if traits.kind is ServerKind.LLAMA_CPP:
            quirks = {**quirks, **await self._prompt_fields(quirks)}
        if self._spec.engine == LLAMA_SERVER:
            quirks = {**quirks, **await grammar_fields(request, quirks)}
        relay = parser if isinstance(parser, ResponseRelay) else await self._new_relay()
        self._has_sent = running.has_sent and not relay.is_held
        self._resume = self._earlier if relay.rerun is None else None
        if self._resume is None:
            quirks = {**quirks, **repeating_fields(request, traits.kind)}
        salt: Mapping[str, object] = {}
        if traits.kind.owns_cache:
            salt = salt_fields(route, request.origin.owner, lambda name: request.field(name, object), server.cache_scope)
        fields = {**running.adapter_fields, **quirks, **self._trial.fields, **salt, **relay.request_fields}
        sent = None if self._resume is None else (self._resume.text, self._resume.first_index)
        body = request.encode(server.model, fields, sent)
        outgoing = HttpRequest(http.path, body, request.headers, http.method, http.is_stream)
        outgoing.prefers_rerun = request.prefers_rerun and self._resume is None
        return outgoing, relay

    async def _prompt_fields(self, replaced: Mapping[str, object]) -> Mapping[str, object]:
        """Return the fields that restate what llama.cpp cannot read in a prompt: a suffix, and WebP pictures. Raises InvalidField."""
        request = self._request
        if request.route is COMPLETIONS and (suffix := request.field("suffix", object)) not in (None, ""):
            tokens = value_of(await query(self._client, TOKENIZE, MARKS_QUERY, self._request_id), "tokens", list) or []
            return suffix_fields(request.field("prompt", object), suffix, marks_among(tokens))
        if may_need_png(self._spec, request.http.body):
            return await png_fields(replaced.get("messages") or request.field("messages", object))
        return {}

    def _slot_text(self) -> bytes | None:
        request, slots = self._request, self._traits.slots
        if slots is None:
            return None
        if request.route is MESSAGES and (slots.saves or slots.shares_cache):  # the gateway then sends a chat
            raise NotServedHere(f"llama.cpp cannot select a slot on {MESSAGES.path}", f"forward to {CHAT.path}")
        takes_one = (request.route is CHAT or request.route in PLAIN_PROMPT_ROUTES) and request.is_one_generation
        return request.prompt_text() if takes_one else None

    def _park_key(self, identity: Hashable) -> Hashable:
        """Return the key under which a retry finds the call if it is left now, or None if a retry could not use it."""
        return None if self._has_started else (self._request_id, identity)

    def _begin(self, call: Call[ResponseRelay], running: ServerRequest) -> None:
        """Take the call, which may be one that an earlier attempt has left with its own relay."""
        self._call = call
        self._running = running
        self._counted_events = call.parser.events
        call.is_single = self._request.route.stream is StreamFormat.OPENAI and self._request.is_one_generation
        call.may_stall_midway = self._can_continue and call.parser.is_plain_text

    def _take(self, data: bytes) -> Sequence[GenerationEvent]:
        """Return the events for what the call has just read."""
        call = self._call
        relay = call.parser
        tokens = relay.events - self._counted_events
        self._counted_events = relay.events
        call.may_stall_midway = self._can_continue and relay.is_plain_text
        if data and relay.rerun is not None and relay.rerun.is_holding:
            data, tokens = self._released(relay.rerun, data), relay.events
        if not data:
            return ()
        if not self._request.http.is_stream and self._request.route in TEXT_ROUTES:
            self._join(data)
            return ()
        if self._has_sent:
            chunk = HttpChunk(data, tokens, is_stream=True, is_plain_text=relay.is_plain_text)
        else:
            self._has_sent = True
            headers = _public_headers(call.exchange.headers) + self._warnings
            chunk = HttpChunk(
                data,
                tokens,
                is_stream=True,
                status=200,
                headers=headers,
                is_continuation=self._resume is not None,
                is_plain_text=relay.is_plain_text,
            )
        return (chunk,) if self._has_started else (self._start_stream(), chunk)

    def _released(self, rerun: HeldRerun, data: bytes) -> bytes:
        try:
            return rerun.release(data)
        except Diverged:
            self._is_stopped = True
            return b""

    def _join(self, events: bytes) -> None:
        """Keep the events of a server that streams although it was not asked to."""
        self._joined = self._joined or JoinedResponse(is_chat=self._request.route is CHAT)
        self._joined_bytes += len(events)
        if self._joined_bytes > MAX_RESPONSE_BYTES:
            raise EngineFailed(self._spec.name, f"the response of {self._server} exceeds {MAX_RESPONSE_BYTES} bytes")
        for _, event in split_events(events):
            self._joined.add(event or {})

    def _start_stream(self) -> PrefillDone:
        self._has_started = True
        self._trial.succeeded()
        exporter = self._running.exporter if self._can_continue else None
        return PrefillDone(0, self._why_approximate(), self._running.has_kv_cache, exporter, self._can_continue)

    def _why_approximate(self) -> str:
        """Return why the output after a failover may differ from an uninterrupted run, or ""."""
        if self._began_on is None:
            return ""
        if self._resume is not None:
            return "the response was continued from its text"
        if not self._spec.is_exact:
            return "the server batches requests, which may change the output"
        return describe_mismatch(self._began_on, self._traits.fingerprint)

    def _tokens_to_export(self) -> int | None:
        """Return the rough length of the KV cache, or None if the response is so far that it should end here."""
        relay = self._call.parser
        return None if relay.is_over or relay.is_whole else len(self._request.http.body) // TOKEN_BYTES + relay.events

    async def _end(self) -> Sequence[GenerationEvent] | None:
        """Return the events that remain after the call, or None to send the request again in another form."""
        relay = self._call.parser
        if relay.is_held and (self._is_stopped or (self._call.is_stream and relay.is_whole)):
            get_logger().info("rerun_differs", model=self._spec.name, request_id=self._request_id)
            self._prefers_rerun = self._is_stopped = False
            return None
        rest = await self._final_chunks(self._request, self._call)
        problem = rest[0].body.decode(errors="replace") if rest and rest[0].status in (400, 422) else ""
        return None if problem and (self._trial.should_retry(problem) or self._request.rename_limit(problem)) else rest

    async def _new_relay(self) -> ResponseRelay:
        request, kind = self._request, self._traits.kind
        relay = relay_for(request, self._spec, kind)
        if isinstance(relay, LlamaCompletionRelay):
            relay.echoed = [await self._text_of(prompt) for prompt in echoed_prompts(request)]
        relay = counting_all_choices(request, relay, kind)
        relay.hides_usage = bool(self._trial.fields)
        if self._earlier is not None and self._prefers_rerun:
            relay.rerun = HeldRerun(self._earlier.text, is_chat=request.route is CHAT)
        return relay

    async def _text_of(self, prompt: list[object]) -> str:
        """Return the text of a prompt that consists of texts and token ids. Raises InvalidField or EngineFailed."""
        texts: list[str] = []
        for is_text, parts in groupby(prompt, lambda part: isinstance(part, str)):
            if is_text:
                texts += map(str, parts)
                continue
            text = value_of(await query(self._client, DETOKENIZE, {"tokens": list(parts)}, self._request_id), "content", str)
            if text is None:
                raise InvalidField("prompt", "must be text, or token ids of this model")
            texts.append(text)
        return "".join(texts)

    async def _final_chunks(self, request: UpstreamBody, call: Call[ResponseRelay]) -> list[HttpChunk]:
        """Finish a response. Return its body in chunks unless it was streamed. Raises if it is truncated or the server failed."""
        relay, whole, owner = call.parser, call.result(), self._client.owner
        if whole is None:
            if not relay.is_whole:
                raise EngineFailed(self._spec.name, "the server ended the stream before the response was complete")
            owner.record_success()
            joined = relay.joined_body() if self._joined is None else msgspec.json.encode(self._joined.whole())
            return [] if joined is None else in_chunks(joined, 200, _JSON + self._warnings, max(0, relay.completion_tokens))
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
        return in_chunks(body, status, _public_headers(headers) + self._warnings, max(0, relay.completion_tokens))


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
