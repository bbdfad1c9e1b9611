"""Build the request that starts or resumes a generation, for each kind of server API. No IO."""

import json
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Final, Protocol

from msgspec import Raw

from roost.cluster.chat import Chat, Prompt
from roost.cluster.errors import InvalidField
from roost.cluster.fingerprints import ADAPTER, WEIGHTS
from roost.relay.llama_fields import chat_fields
from roost.relay.routes import CHAT, Route, StreamFormat, Task
from roost.relay.stream_rules import Continues, request_continues, server_continues
from roost.worker.engines.interface import NO_CHAT_TEMPLATE, Resume, Sampling
from roost.worker.engines.openai.wire import continued, request_body, route_of
from roost.worker.engines.replay import TokenReplay, choose_replay
from roost.worker.engines.seeds import token_seed
from roost.worker.engines.upstream.cut_calls import without_cut_arguments
from roost.worker.engines.upstream.server import Server, ServerKind

BATCHED: Final = "llama-server batches requests, which may change the output"
LLAMA_COMPLETION: Final = Route("/completion", Task.GENERATE, StreamFormat.OPENAI, ("prompt",))  # as `ChunkParser` reads it
_SAMPLERS: Final = ("penalties", "dry", "top_n_sigma", "top_k", "typ_p", "top_p", "min_p", "xtc", "temperature")  # llama.cpp's order


@dataclass(frozen=True, slots=True)
class UpstreamRequest:
    """An HTTP request that starts a generation on a model server, or resumes one after a failover."""

    route: Route
    body: Mapping[str, object]
    sent_text: str = ""  # the output that the client already has
    approximate_because: str = ""  # why the rest may differ from an uninterrupted run
    can_continue: bool = True  # false if a failover must rerun the request from the start
    is_rerun: bool = False  # it starts again by choice, and is continued only if its output differs


class Dialect(Protocol):
    """Builds generation requests in the API format of one kind of model server."""

    continues: Continues
    can_chat: bool

    @property
    def fingerprint(self) -> str:
        """Return a string of everything besides the request that affects this server's output. Failover compares it between servers."""

    def build_request(self, prompt: Prompt, sampling: Sampling, resume: Resume | None) -> UpstreamRequest:
        """Build the HTTP request. Raises InvalidField if this server cannot continue `resume`, the output from before a failover."""


class Completions:
    """Builds requests for OpenAI's completion and chat API. A failover resumes from text, not token ids, so it may change the output."""

    def __init__(self, server: Server, fingerprint: str = "", continues: Continues = Continues.NOTHING) -> None:
        self._server = server
        self.continues = continues
        self.can_chat = True
        self.fingerprint = fingerprint or f"engine=openai;{WEIGHTS}={server.model}"

    def build_request(self, prompt: Prompt, sampling: Sampling, resume: Resume | None) -> UpstreamRequest:
        route = route_of(prompt)
        # Stop strings are no obstacle: the worker applies them itself and holds back whole tokens.
        is_continued = server_continues(self.continues, route) and (
            not isinstance(prompt, Chat) or request_continues(prompt.option_values().keys(), prompt.messages[-1].role)
        )
        if resume is None or not resume.first_index:
            return UpstreamRequest(route, request_body(self._server.model, prompt, sampling), can_continue=is_continued)
        if not resume.text:
            raise InvalidField("generated.text", "is required: this engine resumes from text, not token ids")
        approximate_because = choose_replay(resume, self.fingerprint).approximate_because
        if not is_continued:
            return UpstreamRequest(route, request_body(self._server.model, prompt, sampling), "", approximate_because, can_continue=False)
        body = request_body(self._server.model, continued(prompt, resume.text), remaining_sampling(sampling, resume))
        return UpstreamRequest(route, body, resume.text, approximate_because)


class LlamaServer:
    """Builds requests for llama-server's native /completion, which uses token ids, so that a failover need not re-tokenize the output."""

    def __init__(self, server: Server, fingerprint: str, vocabulary: int, *, can_chat: bool = True) -> None:
        self._chats = Completions(server, fingerprint, Continues.BOTH)
        self.can_chat = can_chat
        self.continues = Continues.BOTH
        self._vocabulary = vocabulary
        self.fingerprint = fingerprint

    def build_request(self, prompt: Prompt, sampling: Sampling, resume: Resume | None) -> UpstreamRequest:
        if isinstance(prompt, Chat):
            return self._chat_request(prompt, sampling, resume)
        if resume is None or not resume.first_index:
            return UpstreamRequest(LLAMA_COMPLETION, completion_body(prompt, sampling))
        replay = choose_replay(resume, self.fingerprint)
        for at, token in enumerate(replay.ids):
            if not 0 <= token < self._vocabulary:
                raise InvalidField(f"generated.ids[{at}]", f"is {token}, which is not a token of this model")
        body = completion_body(prompt, remaining_sampling(sampling, resume), replay)
        return UpstreamRequest(LLAMA_COMPLETION, body, resume.text, replay.approximate_because or BATCHED)

    def _chat_request(self, chat: Chat, sampling: Sampling, resume: Resume | None) -> UpstreamRequest:
        """Build a request for the server's chat API, which supports tools and reasoning but reports no token ids."""
        if not self.can_chat:
            raise InvalidField("messages", NO_CHAT_TEMPLATE)
        request = self._chats.build_request(chat, sampling, resume)
        own = {name: value for name, value in request.body.items() if name not in sampling.inherited_sampling}
        return replace(request, body={**llama_sampling(sampling), **own, "return_progress": True})


class WithAdapter:
    """Builds the HTTP requests for a LoRA adapter by delegating to its base model's request builder.

    `fingerprint`, which identifies the weights, includes the adapter's hash. After a failover, it shows whether the new worker has the same
    adapter.
    """

    def __init__(self, base: Dialect, digest: str) -> None:
        self._base = base
        self.continues = base.continues
        self.can_chat = base.can_chat
        self.fingerprint = f"{base.fingerprint};{ADAPTER}={digest}"

    def build_request(self, prompt: Prompt, sampling: Sampling, resume: Resume | None) -> UpstreamRequest:
        if resume is not None and resume.fingerprint == self.fingerprint:  # the base compares it with its own
            resume = replace(resume, fingerprint=self._base.fingerprint)
        elif resume is not None and resume.fingerprint == self._base.fingerprint:
            resume = replace(resume, fingerprint=self.fingerprint)
        return self._base.build_request(prompt, sampling, resume)


def fields_for(kind: ServerKind, request: UpstreamRequest, sampling: Sampling) -> Mapping[str, object]:
    """Return the fields to replace in a request for this kind of server. Raises InvalidField.

    A stop string ends the call before the server's usage comes, so the server is asked for its counts early.
    """
    fields: dict[str, object] = {}
    if kind.owns_cache and sampling.stop:
        fields["stream_options"] = {"include_usage": True, "continuous_usage_stats": True}
    if kind is not ServerKind.LLAMA_CPP:
        return fields
    if request.route is CHAT:
        fields.update(chat_fields(request.body.get))
        fields.update(without_cut_arguments(Raw(json.dumps(request.body["messages"]))))
    if sampling.stop:
        fields["return_progress"] = True
    if sampling.temperature > 0 and "top_k" not in request.body and "top_k" not in sampling.inherited_sampling:
        fields["top_k"] = 0  # its own default is 40
    return fields


def remaining_sampling(sampling: Sampling, resume: Resume) -> Sampling:
    """Return the sampling parameters for resuming a generation after a failover.

    `max_tokens` is reduced by the tokens already generated. The seed changes, so that the same random numbers are not used twice.
    """
    seed = sampling.seed if sampling.seed is None else token_seed(sampling.seed, resume.first_index)
    return replace(sampling, max_tokens=max(1, sampling.max_tokens - resume.first_index), seed=seed)


def llama_sampling(sampling: Sampling) -> Mapping[str, object]:
    """Return every sampling field that a GGUF file or llama.cpp has a default for, except those that the request inherits."""
    fields = {
        "temperature": sampling.temperature,
        "top_k": sampling.top_k,
        "top_p": sampling.top_p,
        "repeat_penalty": sampling.repeat_penalty,
        "min_p": 0.0,
        "mirostat": 0,
        "xtc_probability": 0.0,
        "samplers": _SAMPLERS,
    }
    return {name: value for name, value in fields.items() if name not in sampling.inherited_sampling}


def completion_body(prompt: str, sampling: Sampling, replay: TokenReplay | None = None) -> Mapping[str, object]:
    """Build the body for /completion."""
    ids = [] if replay is None else list(replay.ids)
    text = prompt if replay is None else prompt + replay.text
    logprob_fields = {} if sampling.logprobs is None else {"n_probs": max(1, sampling.logprobs)}  # 0 would disable logprobs
    return {
        **logprob_fields,
        "prompt": [text, *ids] if ids else text,
        "n_predict": sampling.max_tokens,
        **llama_sampling(sampling),
        "seed": 0 if sampling.seed is None else sampling.seed,
        "presence_penalty": sampling.presence_penalty,
        "frequency_penalty": sampling.frequency_penalty,
        "stream": True,
        "return_tokens": True,
        "return_progress": True,
    }
