"""Generate text on a cluster without a gateway process, as `roost generate`, the experiments and the benchmarks do.

A request takes the gateway's own path: an OpenAI stream through `Router.forward`, spliced after a failover by `StreamFailover`.
"""

import json
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, field, replace
from typing import Any, Final, Unpack, cast

from roost.client.results import Decision
from roost.cluster.chat import Chat, Prompt
from roost.cluster.errors import InvalidField
from roost.cluster.limits import MAX_PROMPT_BYTES
from roost.cluster.worker_state import CacheResult
from roost.flow.errors import GenerationInterrupted
from roost.flow.stream_events import Completed, Exactness, FinishReason, Resumed, Timings, Usage
from roost.gateway.forwarding.failover import RerunNeeded, StreamComplete, StreamFailover, summarize_json
from roost.gateway.http.call import FullResponse
from roost.gateway.http.errors import ApiError, rpc_error_of
from roost.gateway.router.messages import Event, Forward, RouteOptions, Scheduled
from roost.gateway.router.router import Router
from roost.gateway.translation.from_chat import ChatOutput, error_of
from roost.relay.routes import CHAT, COMPLETIONS, HttpChunk, HttpRequest
from roost.relay.sse import split_events

_UNSET_IF_ZERO: Final = ("max_tokens", "top_p", "top_k", "stop")
_SAMPLING: Final = frozenset({"temperature", "top_p", "top_k", "seed", "stop"})


class GenerateOptions(RouteOptions, total=False):
    """Adds the sampling settings. A generation is greedy by default, and 0 turns `top_p` and `top_k` off."""

    temperature: float
    top_p: float
    top_k: int
    seed: int | None
    stop: Sequence[str]


@dataclass(frozen=True, slots=True)
class Token:
    """The text of one event of a stream, which is usually one token. `index` counts from 0."""

    index: int
    text: str


@dataclass(slots=True)
class Generation:
    """What the events of one generation add up to. `decisions` has the scheduler's choice for each attempt, the successful one last.

    `exactness` states whether failovers and migrations left the output unchanged. If not, `approximate_because` gives the reason.
    """

    tokens: list[Token] = field(default_factory=list)
    decisions: list[Decision] = field(default_factory=list)
    resumed: list[Resumed] = field(default_factory=list)
    usage: Usage = field(default_factory=Usage)
    timings: Timings = field(default_factory=Timings)
    cache: CacheResult | None = None
    finish_reason: FinishReason = FinishReason.UNKNOWN
    exactness: Exactness = Exactness.UNKNOWN
    approximate_because: str = ""

    def add(self, event: Event | Token) -> None:
        """Take the next event of `TextClient.generate`."""
        match event:
            case Token():
                self.tokens.append(event)
            case Scheduled():
                self.decisions.append(event.decision)
            case Resumed():
                self.resumed.append(event)
            case Completed():
                self.finish_reason, self.usage, self.timings, self.cache = event.finish_reason, event.usage, event.timings, event.cache
                self.exactness, self.approximate_because = event.exactness, event.approximate_because

    @property
    def text(self) -> str:
        return "".join(token.text for token in self.tokens)

    @property
    def request_id(self) -> str:
        return self.decisions[-1].request_id

    @property
    def worker_id(self) -> str:
        return self.decisions[-1].worker_id

    @property
    def attempts(self) -> int:
        return len(self.decisions)

    @property
    def resumes(self) -> int:
        return len(self.resumed)


class TextClient(Router):
    """A router whose requests are prompts, and whose responses are text."""

    async def generate(self, model: str, prompt: Prompt, **options: Unpack[GenerateOptions]) -> AsyncGenerator[Event | Token]:
        """Yield the events of `forward`, with Tokens in place of the response. Raises its errors, with the text so far if interrupted."""
        route = CHAT if isinstance(prompt, Chat) else COMPLETIONS
        summary = summarize_json(route, _body_of(model, prompt, options), has_default_limit=True)
        route_options = cast("RouteOptions", {name: value for name, value in options.items() if name not in _SAMPLING})
        route_options.setdefault("reports_acceptance", True)
        reader = _TextReader(StreamFailover(route.stream, can_continue=summary.can_continue))
        try:
            while reader.completed is None:
                http = HttpRequest(route.path, summary.body, is_stream=True, has_generate_defaults=True)
                http.can_continue, http.is_deterministic = reader.failover.can_continue, summary.is_deterministic
                forward = Forward(http, summary.prompt_start, reader.failover.sent_text)
                with suppress(RerunNeeded):
                    async with aclosing(self.forward(model, forward, **route_options)) as events:
                        async for event in events:
                            for each in reader.read(event):
                                yield each
                model = reader.chosen_model or model
        except StreamComplete:
            yield reader.completed_without_worker()
        except GenerationInterrupted as error:
            error.text = "".join(reader.texts)
            raise
        except ApiError as error:
            raise reader.error_of(error, model) from None

    async def generate_text(self, model: str, prompt: Prompt, **options: Unpack[GenerateOptions]) -> Generation:
        """Run a generation to its end. Takes the options and raises the errors of `generate`."""
        generation = Generation()
        async with aclosing(self.generate(model, prompt, **options)) as events:
            async for event in events:
                generation.add(event)
        return generation


def _body_of(model: str, prompt: Prompt, options: Mapping[str, Any]) -> bytes:
    """Build an OpenAI request for a stream. Raises InvalidField."""
    if isinstance(prompt, str):
        _check_prompt(prompt)
    fields: dict[str, object] = {"model": model, "stream": True, "temperature": options.get("temperature", 0)}
    if isinstance(prompt, Chat):
        fields |= {"messages": prompt.as_objects(), **prompt.option_values()}
    else:
        fields["prompt"] = prompt
    fields |= {name: options[name] for name in _UNSET_IF_ZERO if options.get(name)}
    if options.get("seed") is not None:
        fields["seed"] = options["seed"] % (2**32 - 1)  # a server takes the largest seed for "choose one"
    # Servers differ in what they accept, and llama.cpp accepts anything.
    for name, most in (("temperature", 2), ("top_p", 1), ("top_k", 1000), ("seed", 2**32 - 1)):
        if not 0 <= (options.get(name) or 0) <= most:
            raise InvalidField(name, f"must be 0-{most} (got {options[name]})")
    try:
        return json.dumps(fields, ensure_ascii=False).encode()
    except UnicodeEncodeError as error:
        raise InvalidField("request", f"has text that is not valid Unicode: {error.object[error.start :][:40]!r}") from error


def _check_prompt(prompt: str) -> None:
    if not prompt:
        raise InvalidField("prompt", "is empty; give the text to continue")
    try:
        size_bytes = len(prompt.encode())
    except UnicodeEncodeError as error:
        raise InvalidField("prompt", "is not valid Unicode text") from error
    if size_bytes > MAX_PROMPT_BYTES:
        raise InvalidField("prompt", f"has {size_bytes} bytes; at most {MAX_PROMPT_BYTES} are allowed")


class _TextReader:
    """Turns the responses of one generation's attempts into one sequence of tokens. No IO."""

    def __init__(self, failover: StreamFailover) -> None:
        self.failover = failover
        self.texts: list[str] = []
        self.completed: Completed | None = None
        self.chosen_model = ""  # of a group, which a rerun must keep
        self._worker_id = ""
        self._resumed: Resumed | None = None
        self._output = ChatOutput("")
        self._whole: FullResponse | None = None  # an error, or the response of a server that does not stream

    def read(self, event: Event | HttpChunk) -> list[Event | Token]:
        """Return what to yield for an event of the router. Raises ApiError and RerunNeeded."""
        if isinstance(event, HttpChunk):
            return self._read_chunk(event)
        if isinstance(event, Scheduled):
            self._worker_id, self.chosen_model, self._whole = event.decision.worker_id, event.decision.model, None
        elif isinstance(event, Resumed):
            event = self._resumed = replace(event, index=len(self.texts))
        elif isinstance(event, Completed):
            rest = self._read_end()
            self.completed = event
            return [*rest, event]
        return [event]

    def _read_chunk(self, chunk: HttpChunk) -> list[Event | Token]:
        if chunk.is_stream:
            events = split_events(self.failover.accept(chunk))
            return self._tokens([self._output.read(data).text for _, data in events if data is not None])
        self._whole = self._whole or FullResponse(chunk.status, [], [])
        self._whole.parts.append(chunk.body)
        return []

    def _read_end(self) -> list[Event | Token]:
        if self._whole is None:
            self.failover.check_complete()
            return []
        if self._whole.status >= 400 or self.texts:
            raise error_of(self._whole)
        return self._tokens([self._output.read_whole(self._whole).text])

    def _tokens(self, texts: list[str]) -> list[Event | Token]:
        first = len(self.texts)
        self.texts += filter(None, texts)
        return [Token(index, self.texts[index]) for index in range(first, len(self.texts))]

    def completed_without_worker(self) -> Completed:
        """Return the last event of a stream that was whole when its worker died."""
        reason = FinishReason.LENGTH if self._output.finish_reason == "length" else FinishReason.STOP
        completed = Completed(reason, Usage(0, len(self.texts), is_estimate=True), Timings(), None, exactness=Exactness.EXACT)
        if (last := self._resumed) is None:
            return completed
        return replace(completed, exactness=last.exactness, approximate_because=last.approximate_because)

    def error_of(self, error: ApiError, model: str) -> Exception:
        """Return the error to raise for a server's error, or for a rerun that differs."""
        if not self.texts:
            return rpc_error_of(error, model)
        interrupted = GenerationInterrupted(self._worker_id, error.message, len(self.texts), is_worker_lost=False)
        interrupted.text = "".join(self.texts)
        return interrupted
