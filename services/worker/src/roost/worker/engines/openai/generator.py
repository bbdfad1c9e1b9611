"""The `Generate` RPC's adapter over the upstream client: build a request from a prompt, and turn the response into tokens."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import AsyncGenerator, Mapping
from dataclasses import replace
from typing import Final

from roost.cluster.chat import Chat, Prompt
from roost.cluster.embedding import Embedding
from roost.cluster.errors import EngineFailed, InvalidField
from roost.cluster.model_spec import ModelSpec
from roost.relay.media import with_short_media
from roost.relay.messages import Headers, HttpRequest
from roost.relay.routes import EMBEDDINGS, Route
from roost.worker.engines.interface import (
    NO_EMBEDDINGS,
    PREFILL_PROGRESS_S,
    Finished,
    FinishReason,
    GeneratedToken,
    GenerationEvent,
    PrefillDone,
    PrefillProgress,
    Resume,
    Sampling,
)
from roost.worker.engines.openai.chunks import Chunk, ChunkParser
from roost.worker.engines.openai.dialects import Dialect, UpstreamRequest
from roost.worker.engines.openai.embedding import embedding_body, read_embeddings
from roost.worker.engines.openai.rerun import SentPrefix
from roost.worker.engines.openai.wire import ResponseParser, usage_after_resume
from roost.worker.engines.server_request import ServerRequest, ServerTraits, split_resume, stalled
from roost.worker.engines.upstream.cache_salt import salt_fields
from roost.worker.engines.upstream.client import Call, UpstreamClient
from roost.worker.engines.upstream.errors import NO_SUCH_ROUTE, error_for_response
from roost.worker.engines.upstream.option_support import OptionTrial, RejectedOptions
from roost.worker.engines.upstream.slots import RequestOrigin
from roost.worker.engines.upstream.sse import StreamParser

_END: Final = Chunk(is_done=True)
_EMBEDDING_ORIGIN: Final = RequestOrigin("(embeddings)")  # no tenant can have this name


def _http_request(route: Route, trial: OptionTrial, running: ServerRequest) -> HttpRequest:
    """Return the request with the options that are left to try. Raises InvalidField."""
    if "lora_path" in trial.options:  # SGLang would select an adapter by it
        raise InvalidField("lora_path", "is set by Roost; leave it out")
    body = json.dumps({**trial.options, **running.adapter_fields}, ensure_ascii=False).encode(errors="replace")
    return HttpRequest(route.path, body, is_stream=route is not EMBEDDINGS)


def _slot_text(request: UpstreamRequest) -> bytes:
    """Return the text by which to find a KV cache of a similar prompt. Empty if the request wants none."""
    if request.body.get("cache_prompt") is False:
        return b""
    values = [request.body[name] for name in request.route.prompt_fields if name in request.body]
    return with_short_media("".join([json.dumps(value, ensure_ascii=False) for value in values]).encode(errors="replace"))


class _Generation(ChunkParser):
    """The state of one generation. It is its call's parser, so a retry that reattaches to the call goes on where it stopped."""

    def __init__(self, model: str, request: UpstreamRequest, sampling: Sampling, resume: Resume | None) -> None:
        super().__init__()
        self.request = request
        self.has_begun, self.reported_at = False, 0.0
        self.next_index = 0 if resume is None else resume.first_index
        self.prefill = Chunk()  # the last report of prefill progress
        self._resume = resume
        self._sent_prefix = None if resume is None or request.can_continue or not self.next_index else SentPrefix(resume)
        max_tokens = sampling.max_tokens - (self.next_index if self._sent_prefix is None else 0)
        self.tokens = ResponseParser(model, replace(sampling, max_tokens=max_tokens), request.sent_text)

    def take_events(self, now: float, running: ServerRequest, *, is_last: bool = False) -> list[GenerationEvent]:
        """Return the events of the chunks that have arrived. Raises EngineFailed if the response ends too early."""
        events: list[GenerationEvent] = []
        for chunk in (*self.take(), _END) if is_last else self.take():
            if chunk.prefill_total:
                self.prefill = chunk
                if now - self.reported_at >= PREFILL_PROGRESS_S:
                    self.reported_at = now
                    events.append(PrefillProgress(chunk.prefill_done, chunk.prefill_total))
                continue
            if not self.has_begun:
                self.has_begun, request = True, self.request
                uses_kv_cache = running.has_kv_cache and self.prefill.prefill_cached > self.prefill.prefill_total / 2
                events.append(PrefillDone(0, request.approximate_because, uses_kv_cache, running.exporter, request.can_continue))
            events += self._new_tokens(chunk)
        return events

    def _new_tokens(self, chunk: Chunk) -> list[GeneratedToken]:
        """Return the tokens in this chunk, without those that the client already received before a failover."""
        tokens, sent = [] if self.tokens.is_over else self.tokens.take(chunk), self._sent_prefix
        tokens = tokens if sent is None else [new for token in tokens if (new := sent.strip(token)) is not None]
        self.next_index += len(tokens)
        return tokens

    def finished(self) -> Finished:
        """Return the final event, with the token counts of the whole generation."""
        if self._sent_prefix is None:
            return usage_after_resume(self.tokens.finished(), self._resume)
        self._sent_prefix.check_complete()
        return self.tokens.finished()


class Generator:
    """Runs one model's generations and embeddings on its server. A request is sent again without options that the server rejects."""

    def __init__(self, spec: ModelSpec, client: UpstreamClient, traits: ServerTraits, dialect: Dialect) -> None:
        self._spec = spec
        self._client = client
        self._traits = traits
        self._dialect = dialect
        self._rejected_options: defaultdict[str, RejectedOptions] = defaultdict(RejectedOptions)  # by path

    async def generate(self, prompt: Prompt, sampling: Sampling, resume: Resume | None) -> AsyncGenerator[GenerationEvent, None]:  # noqa: C901
        """Stream a generation, treating each chunk as one token. Token ids come only from llama-server's /completion."""
        if not prompt:
            raise InvalidField("prompt", "is empty; there is nothing to continue")
        resume, paused = split_resume(resume)
        client, request = self._client, self._dialect.build_request(prompt, sampling, resume)
        if resume is not None and resume.first_index >= sampling.max_tokens:  # all tokens were sent, but not the final event
            yield PrefillDone(0, request.approximate_because)
            yield Finished(FinishReason.LENGTH)
            return
        trial = self._trial(request.route, request.body, sampling.origin.tenant)
        async with client:
            with ServerRequest(client, self._traits, paused) as running:
                run = None if paused is None else paused.parser
                if not isinstance(run, _Generation):
                    run = _Generation(client.name, request, sampling, resume)
                http = _http_request(request.route, trial, running)
                original = request if resume is None else self._dialect.build_request(prompt, sampling, None)
                text = b"" if self._traits.slots is None else _slot_text(original)
                if (shortage := await running.take_slot(http, text, sampling.origin, resume)) is not None:
                    yield running.lacking(shortage, run)
                    return
                while True:
                    call = self._start(prompt, sampling, run, running, http)
                    run = call.parser
                    with call:
                        while not (call.is_ended or run.tokens.is_over or running.is_exporting):
                            await call.read()
                            if call.is_stalled:
                                call.park_key = sampling.request_id, prompt, sampling, run.next_index
                                yield stalled(client)
                            for event in run.take_events(client.now(), running):
                                yield event
                    if running.is_exporting and not (run.tokens.is_over or run.tokens.is_complete):
                        yield await running.export(run.prefill.prefill_total + run.next_index)
                        return
                    if not run.tokens.is_over and (pause := await running.pause()) is not None:
                        yield pause
                        return
                    if run.tokens.is_over or self._read_end(call, request.route, trial):
                        break
                    run = _Generation(client.name, request, sampling, resume)
                    http = _http_request(request.route, trial, running)
                    running.replace_body(http.body)
            trial.succeeded()
            for event in run.take_events(client.now(), running, is_last=True):
                yield event
        client.owner.record_success()
        yield running.finished(run.finished())

    def _start(self, prompt: Prompt, sampling: Sampling, run: _Generation, running: ServerRequest, http: HttpRequest) -> Call[_Generation]:
        """Send the request, or find the call that its earlier attempt left."""
        call: Call[_Generation] = self._client.reattach((sampling.request_id, prompt, sampling, run.next_index)) or self._client.call(
            run.request.route, replace(http, body=running.body_for(http.body)), sampling.request_id, run
        )
        running.attach(call)
        call.is_single, call.may_stall_midway = True, not (isinstance(prompt, Chat) and "tools" in prompt.option_values())
        call.parser.has_begun, call.parser.reported_at = False, self._client.now()
        return call

    def _read_end(self, call: Call[_Generation], route: Route, trial: OptionTrial) -> bool:
        """Check how a call ended, and parse its response if that was not streamed. Return False if the request should be sent again."""
        if (whole := call.result()) is None:
            return True
        if not self._is_accepted(route, trial, whole):
            return False
        call.parser.feed_whole(whole[2])
        if call.parser.broken:
            raise EngineFailed(self._spec.name, f"the server reported an error with status {whole[0]}: {call.parser.broken}")
        return True

    async def embed(self, embedding: Embedding, request_id: str) -> AsyncGenerator[GenerationEvent, None]:
        """Compute embeddings. See `Embedder.embed`."""
        client, key, whole = self._client, (request_id, embedding), None
        trial = self._trial(EMBEDDINGS, embedding_body(client.server.model, embedding), embedding.tenant)
        async with client:
            with ServerRequest(client, self._traits) as running:
                if (shortage := await running.take_slot(_http_request(EMBEDDINGS, trial, running), None, _EMBEDDING_ORIGIN)) is not None:
                    yield running.lacking(shortage)
                    return
                while whole is None or not self._is_accepted(EMBEDDINGS, trial, whole):
                    parser = StreamParser(EMBEDDINGS.stream)
                    http = _http_request(EMBEDDINGS, trial, running)
                    call = client.reattach(key) or client.call(
                        EMBEDDINGS, replace(http, body=running.body_for(http.body)), request_id, parser
                    )
                    call.park_key, call.may_stall = key, True
                    with call:
                        while not call.is_ended:
                            await call.read()
                            if call.is_stalled:
                                yield stalled(client)
                    whole = call.result() or (200, (), b"")
            try:
                tokens, prompt_tokens = read_embeddings(whole[2], len(embedding.inputs), embedding.dimensions)
            except ValueError as error:
                raise EngineFailed(self._spec.name, f"the response of {client.server} cannot be read: {error}") from error
        trial.succeeded()
        client.owner.record_success()
        yield PrefillDone(prompt_tokens)
        for token in tokens:
            yield token
        yield Finished(FinishReason.STOP, completion_tokens=0)

    def _trial(self, route: Route, body: Mapping[str, object], tenant: str) -> OptionTrial:
        """Begin the attempts to send `body`, with the salt of its tenant's prefix cache."""
        if self._traits.takes_salt:
            body = {**body, **salt_fields(route, tenant, body.get, self._client.server.cache_scope)}
        return OptionTrial(self._rejected_options[route.path], body)

    def _is_accepted(self, route: Route, trial: OptionTrial, response: tuple[int, Headers, bytes]) -> bool:
        """Return True for a success, and False if the server rejected an option that the next attempt omits. Raises any other error."""
        if 200 <= response[0] < 300:
            return True
        error = error_for_response(self._spec, *response)
        if route is EMBEDDINGS and response[0] in NO_SUCH_ROUTE:
            raise InvalidField("input", NO_EMBEDDINGS) from error
        if isinstance(error, InvalidField) and trial.should_retry(error.problem):
            return False
        raise error
