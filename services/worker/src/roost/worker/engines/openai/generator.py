"""Translate the `Generate` RPC for the request loop: build a call from a prompt, and turn the response into tokens."""

import json
from collections import defaultdict
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import replace
from typing import Final

from roost.cluster.chat import Chat, Prompt
from roost.cluster.embedding import Embedding
from roost.cluster.errors import EngineFailed, InvalidField
from roost.cluster.model_spec import ModelSpec
from roost.relay.media import with_short_media
from roost.relay.messages import Headers, HttpRequest
from roost.relay.output_fields import standard_fields
from roost.relay.prompt_reuse import PromptReuse
from roost.relay.routes import CHAT, EMBEDDINGS, Route
from roost.relay.stream_rules import RANDOM_SEEDS
from roost.service.telemetry.logs import get_logger
from roost.worker.engines.interface import (
    NO_EMBEDDINGS,
    PREFILL_PROGRESS_S,
    Events,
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
from roost.worker.engines.openai.dialects import Dialect, UpstreamRequest, fields_for
from roost.worker.engines.openai.embedding import embedding_body, read_embeddings
from roost.worker.engines.openai.rerun import SentPrefix
from roost.worker.engines.openai.wire import ResponseParser, usage_after_resume
from roost.worker.engines.replay import describe_mismatch
from roost.worker.engines.request_loop import PreparedCall, Translation, run_request
from roost.worker.engines.server_request import ServerRequest, ServerTraits, split_resume
from roost.worker.engines.upstream.cache_salt import salt_fields
from roost.worker.engines.upstream.client import Call, UpstreamClient
from roost.worker.engines.upstream.engine_fields import check_seed, fields_for_engine, is_checked
from roost.worker.engines.upstream.errors import NO_SUCH_ROUTE, error_for_response
from roost.worker.engines.upstream.option_support import OptionTrial, RejectedOptions
from roost.worker.engines.upstream.server import ServerKind
from roost.worker.engines.upstream.slots import RequestOrigin
from roost.worker.engines.upstream.sse import StreamParser
from roost.worker.engines.upstream.webp import may_need_png, png_fields

_END: Final = Chunk(is_done=True)
_EMBEDDING_ORIGIN: Final = RequestOrigin("(embeddings)")  # no owner can have this name


def _http_request(route: Route, trial: OptionTrial, running: ServerRequest) -> HttpRequest:
    """Return the request with the options that are left to try. Raises InvalidField."""
    if "lora_path" in trial.options:  # SGLang would select an adapter by it
        raise InvalidField("lora_path", "is set by Roost; leave it out")
    body = json.dumps({**trial.options, **running.adapter_fields}, ensure_ascii=False).encode(errors="replace")
    return HttpRequest(route.path, body, is_stream=route is not EMBEDDINGS)


async def _with_png(body: bytes) -> bytes:
    fields = json.loads(body)
    return json.dumps({**fields, **await png_fields(fields.get("messages"))}, ensure_ascii=False).encode()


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
        self.has_begun = False
        self.reported_at = 0.0
        self.next_index = 0 if resume is None else resume.first_index
        self.prefill = Chunk()  # the last report of prefill progress
        self._resume = resume
        starts_again = request.is_rerun or not request.can_continue
        self._sent_prefix = SentPrefix(resume) if resume is not None and starts_again and self.next_index else None
        self.has_diverged = False  # the request must be continued instead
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
            try:
                tokens = self._new_tokens(chunk)
            except InvalidField:
                if not self._may_continue_instead():
                    raise
                self.has_diverged = True
                break
            is_catching_up = self._may_continue_instead() and not self.tokens.is_over  # so it is not known yet whether it is exact
            if not (self.has_begun or is_catching_up):
                self.has_begun, request = True, self.request
                uses_kv_cache = running.has_kv_cache and self.prefill.prefill_cached > self.prefill.prefill_total / 2
                events.append(PrefillDone(0, request.approximate_because, uses_kv_cache, running.exporter, request.can_continue))
            events += tokens
        return events

    def _may_continue_instead(self) -> bool:
        return self.request.is_rerun and self._resume is not None and self.next_index == self._resume.first_index

    def _new_tokens(self, chunk: Chunk) -> list[GeneratedToken]:
        """Return the tokens in this chunk, without those that the client already received before a failover."""
        tokens, sent = [] if self.tokens.is_over else self.tokens.take(chunk), self._sent_prefix
        tokens = tokens if sent is None else [new for token in tokens if (new := sent.strip(token)) is not None]
        self.next_index += len(tokens)
        if sent is not None and self.tokens.is_over:
            sent.check_complete()
        return tokens

    def finished(self) -> Finished:
        """Return the final event, with the token counts of the whole generation."""
        finished, prefill = self.tokens.finished(), self.prefill
        if finished.prompt_tokens < 0 and prefill.prefill_total:  # a stop string has ended the call before its usage came
            reuse = PromptReuse(prefill.prefill_cached, prefill.prefill_total - prefill.prefill_cached)
            finished = replace(finished, prompt_tokens=prefill.prefill_total, reuse=reuse)
        return usage_after_resume(finished, self._resume) if self._sent_prefix is None else finished


class Generator:
    """Runs one model's generations and embeddings on its server. A request is sent again without options that the server rejects."""

    def __init__(self, spec: ModelSpec, client: UpstreamClient, traits: ServerTraits, dialect: Dialect) -> None:
        self.spec = spec
        self.client = client
        self.traits = traits
        self.dialect = dialect
        self._rejected_options: defaultdict[str, RejectedOptions] = defaultdict(RejectedOptions)  # by path

    def generate(self, prompt: Prompt, sampling: Sampling, resume: Resume | None) -> Events:
        """Stream a generation, treating each chunk as one token. Token ids come only from llama-server's /completion."""
        if not prompt:
            raise InvalidField("prompt", "is empty; there is nothing to continue")
        resume, paused = split_resume(resume)
        request = self.build_request(prompt, sampling, resume)
        if sampling.prefers_rerun and not sampling.has_penalties:  # or the seed may be the worker's
            check_seed(self.spec, request.body.get)
        if resume is not None and resume.first_index >= sampling.max_tokens:
            return _end_at_limit(self.why_rerun_may_differ(request, resume))
        return run_request(self.client, self.traits, _Generated(self, prompt, sampling, resume, request), paused)

    def embed(self, embedding: Embedding, request_id: str) -> Events:
        """Compute embeddings. See `Embedder.embed`."""
        return run_request(self.client, self.traits, _Embedded(self, embedding, request_id))

    def build_request(self, prompt: Prompt, sampling: Sampling, resume: Resume | None) -> UpstreamRequest:
        """Build a generation's request for this kind of server. Raises InvalidField."""
        request = self.dialect.build_request(prompt, sampling, resume)
        if isinstance(prompt, Chat) and prompt.options:
            request = replace(request, body={**request.body, **self._option_fields(prompt, sampling)})
        request = replace(request, body={**request.body, **fields_for(self.traits.kind, request, sampling)})
        if not self.spec.is_exact:
            return request
        seed = request.body.get("seed")
        # A cached prompt is rounded differently.
        request = replace(request, body={**request.body, "cache_prompt": False, "seed": 0 if seed in RANDOM_SEEDS else seed})
        return request if request.can_continue else replace(request, approximate_because=self.why_rerun_may_differ(request, resume))

    def why_rerun_may_differ(self, request: UpstreamRequest, resume: Resume | None) -> str:
        """Return why the rest of a rerun that has repeated the earlier output may still differ, or ""."""
        if resume is None or not self.spec.is_exact:
            return request.approximate_because
        return describe_mismatch(resume.fingerprint, self.traits.fingerprint)

    def _option_fields(self, chat: Chat, sampling: Sampling) -> Mapping[str, object]:
        """Return the fields with which the server applies a chat's options. Raises InvalidField."""
        options = dict(chat.option_values())
        names = list(options)
        if sampling.max_tokens_is_explicit:
            options["max_tokens"] = sampling.max_tokens
        standard = {name: value for name, value in standard_fields(CHAT, names, options.get).items() if value is not None}
        options |= standard
        return {**standard, **fields_for_engine(self.spec, self.traits.kind, CHAT, [*names, *standard], options.get)}

    def trial(self, route: Route, body: Mapping[str, object], owner: str) -> OptionTrial:
        """Begin the attempts to send `body`, with the salt of its owner's prefix cache."""
        if self.traits.kind.owns_cache:
            body = {**body, **salt_fields(route, owner, body.get, self.client.server.cache_scope)}
        return OptionTrial(self._rejected_options[route.path], body)

    def is_accepted(self, route: Route, trial: OptionTrial, response: tuple[int, Headers, bytes]) -> bool:
        """Return True for a success, and False if the server rejected an option that the next attempt omits. Raises any other error."""
        if 200 <= response[0] < 300:
            return True
        error = error_for_response(self.spec, *response)
        if route is EMBEDDINGS and response[0] in NO_SUCH_ROUTE:
            raise InvalidField("input", NO_EMBEDDINGS) from error
        if isinstance(error, InvalidField) and trial.should_retry(error.problem):
            return False
        raise error


async def _end_at_limit(approximate_because: str) -> Events:
    """End a generation whose client has all its tokens, but not the final event."""
    yield PrefillDone(0, approximate_because)
    yield Finished(FinishReason.LENGTH)


class _Generated(Translation):
    """A prompt or chat, whose response is decoded into tokens."""

    _call: Call[_Generation]
    _running: ServerRequest
    _run: _Generation

    def __init__(self, model: Generator, prompt: Prompt, sampling: Sampling, resume: Resume | None, request: UpstreamRequest) -> None:
        super().__init__(sampling.request_id, resume)
        self._model = model
        self._prompt = prompt
        self._sampling = sampling
        self._earlier = resume  # `resume` is None while this output is rerun
        self._direct = request  # the request without a rerun by choice
        if resume is not None and request.can_continue and sampling.prefers_rerun:
            first = model.build_request(prompt, sampling, None)
            # llama.cpp rounds a prompt differently if it finds that in its cache.
            body = {**first.body, "cache_prompt": False} if model.traits.kind is ServerKind.LLAMA_CPP else first.body
            request = replace(first, body=body, approximate_because=model.why_rerun_may_differ(request, resume), is_rerun=True)
        self._use(request)

    def _use(self, request: UpstreamRequest) -> None:
        self._request = request
        self._trial = self._model.trial(request.route, request.body, self._sampling.origin.owner)
        self.resume = None if request.is_rerun else self._earlier

    async def prepare(self, running: ServerRequest, parser: StreamParser | None) -> PreparedCall:
        if isinstance(parser, _Generation) and self._request.is_rerun and not parser.request.is_rerun:  # it differed before a pause
            self._use(self._direct)
        model, request = self._model, self._request
        if request.body.get("tools") and is_checked(model.spec, model.traits.kind, request.route):
            await model.traits.tools.check(request.body.get, self.request_id)
        self._run = parser if isinstance(parser, _Generation) else _Generation(model.client.name, request, self._sampling, self._earlier)
        text = b""
        if model.traits.slots is not None:
            text = _slot_text(request if self.resume is None else model.build_request(self._prompt, self._sampling, None))
        http = _http_request(request.route, self._trial, running)
        http.prefers_rerun = self._sampling.prefers_rerun and self.resume is None
        if model.traits.kind is ServerKind.LLAMA_CPP and may_need_png(model.spec, http.body):
            http = replace(http, body=await _with_png(http.body))
        return PreparedCall(request.route, http, self._run, text, self._sampling.origin)

    def park_key(self, identity: Hashable) -> Hashable:  # noqa: ARG002
        return self.request_id, self._prompt, self._sampling, self._run.next_index

    def begin(self, call: Call[_Generation], running: ServerRequest) -> None:
        self._call = call
        self._running = running
        self._run = call.parser
        self._run.has_begun = False
        self._run.reported_at = self._model.client.now()
        call.is_single = True
        call.may_stall_midway = not (isinstance(self._prompt, Chat) and "tools" in self._prompt.option_values())

    def take(self, data: bytes) -> Sequence[GenerationEvent]:  # noqa: ARG002 - the parser has kept its chunks
        events = self._run.take_events(self._model.client.now(), self._running)
        self.is_stopped = self._run.tokens.is_over or self._run.has_diverged
        return events

    def tokens_to_export(self) -> int | None:
        run = self._run
        return None if self.is_stopped or run.tokens.is_complete else run.prefill.prefill_total + run.next_index

    async def end(self) -> Sequence[GenerationEvent] | None:
        model, run = self._model, self._run
        whole = None if self.is_stopped else self._call.result()
        if whole is not None:
            if not model.is_accepted(self._request.route, self._trial, whole):
                return None
            run.feed_whole(whole[2])
            if run.broken:
                raise EngineFailed(model.spec.name, f"the server reported an error with status {whole[0]}: {run.broken}")
        self._trial.succeeded()
        events = [] if run.has_diverged else run.take_events(model.client.now(), self._running, is_last=True)
        if run.has_diverged:
            get_logger().info("rerun_differs", model=model.spec.name, request_id=self.request_id)
            self.is_stopped = False
            self._use(self._direct)
            return None
        model.client.owner.record_success()
        return events

    def finished(self) -> Finished:
        return self._run.finished()


class _Embedded(Translation):
    """Texts to embed, each of whose vectors becomes a token."""

    _call: Call[StreamParser]

    def __init__(self, model: Generator, embedding: Embedding, request_id: str) -> None:
        super().__init__(request_id)
        self._model = model
        self._embedding = embedding
        self._trial = model.trial(EMBEDDINGS, embedding_body(model.client.server.model, embedding), embedding.owner)

    async def prepare(self, running: ServerRequest, parser: StreamParser | None) -> PreparedCall:  # noqa: ARG002
        http = _http_request(EMBEDDINGS, self._trial, running)
        return PreparedCall(EMBEDDINGS, http, StreamParser(EMBEDDINGS.stream), None, _EMBEDDING_ORIGIN)

    def park_key(self, identity: Hashable) -> Hashable:  # noqa: ARG002
        return self.request_id, self._embedding

    def begin(self, call: Call[StreamParser], running: ServerRequest) -> None:  # noqa: ARG002
        self._call = call
        call.may_stall = True

    def take(self, data: bytes) -> Sequence[GenerationEvent]:  # noqa: ARG002
        return ()

    async def end(self) -> Sequence[GenerationEvent] | None:
        model = self._model
        whole = self._call.result() or (200, (), b"")
        if not model.is_accepted(EMBEDDINGS, self._trial, whole):
            return None
        try:
            tokens, prompt_tokens = read_embeddings(whole[2], len(self._embedding.inputs), self._embedding.dimensions)
        except ValueError as error:
            raise EngineFailed(model.spec.name, f"the response of {model.client.server} cannot be read: {error}") from error
        self._trial.succeeded()
        model.client.owner.record_success()
        return [PrefillDone(prompt_tokens), *tokens]

    def finished(self) -> Finished:
        return Finished(FinishReason.STOP, completion_tokens=0)
