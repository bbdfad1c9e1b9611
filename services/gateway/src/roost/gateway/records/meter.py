"""Work out what a request has used and where its time went: from the events of its response, or by estimate. No IO."""

import math
import re
from collections.abc import Sequence
from typing import Final, NamedTuple

from roost.cluster.decision import Action
from roost.cluster.errors import InvalidField
from roost.cluster.prefix import TOKEN_BYTES
from roost.cluster.worker_state import CacheResult
from roost.flow.config import MIN_SILENCE_S
from roost.flow.effects import Pause
from roost.flow.stream_events import Accepted, Completed, Phase, Progress
from roost.gateway.router.messages import Forward, Scheduled
from roost.relay.json_fields import MEDIA_BYTES, split_object, with_short_media
from roost.relay.routes import HttpChunk, ModelIn, Route, Task, find_route

MIN_WORK_S: Final = 0.5  # an attempt that fails sooner, without output, was turned away
DEFAULT_TOKENS_PER_S: Final = 10.0  # of a model that has not been measured: low, so that nobody pays too much
MIN_TIMED_S: Final = 0.5  # a shorter response is mostly overhead
MAX_TIMED_MODELS: Final = 1024
_NEW_WEIGHT: Final = 0.2
_OUTPUT_TEXT: Final = re.compile(rb'"(?:content|text|arguments|reasoning|reasoning_content|thinking)"\s*:\s*"((?:[^"\\]++|\\.)*+)')


class Used(NamedTuple):
    """The fields of a RecordedRequest that are measured."""

    prompt_tokens: int
    cached_tokens: int
    output_tokens: int
    is_estimate: bool
    queued_s: float
    load_s: float
    prefill_s: float
    decode_s: float


class Meter:
    """Follows one generation. Without the worker's last event, its figures rest on what the gateway has seen."""

    __slots__ = (
        "_began_at",
        "_body",
        "_decode_at",
        "_is_confirmed",
        "_is_loading",
        "_is_running",
        "_is_starting",
        "_load_s",
        "_lost_s",
        "_prefill_at",
        "_prompt_tokens",
        "_since",
        "_stopped_s",
        "completed",
    )

    def __init__(self, now: float) -> None:
        self._began_at = self._since = now  # `_since`: the last time at which it was known to wait
        self._prefill_at = now  # the last time at which it was known to read its prompt
        self._decode_at = math.inf  # the first time at which it was known to generate
        self._is_starting = False  # it was sent to a cold start, of which its worker has said nothing yet
        self._load_s = 0.0  # in the scheduler's queue
        self._lost_s = 0.0  # for which the longest failed attempt ran
        self._stopped_s = 0.0  # for which attempts ran that gave way, and whose output was lost
        self._is_loading = self._is_running = False
        self._is_confirmed = False  # by the worker, which reports on a forwarded request only after a second
        self._body = b""  # the start of a response that is not streamed
        self._prompt_tokens = 0  # an estimate, once one was needed
        self.completed: Completed | None = None

    def add(self, event: object, now: float) -> None:
        """Take an event other than a token, or a pause before a retry."""
        if type(event) is Completed:
            self.completed = event
        elif type(event) is HttpChunk:
            self._body = b"" if event.is_stream else event.body
        elif type(event) is Scheduled:
            self._since, self._is_running, self._is_confirmed = now, event.decision.action is Action.SERVE, False
            self._is_starting = not self._is_running
            if event.decision.waited_for_load and event.attempt == 1:
                self._load_s = now - self._began_at
        elif type(event) is Accepted:
            self._since, self._is_loading = now, event.cache in (CacheResult.COLD_START, CacheResult.JOIN)
            self._is_running = self._is_confirmed = not (self._is_loading or event.queue_position or event.is_waiting)
            self._is_starting = False
        elif type(event) is Progress:
            self._enter(event.phase, now)
        elif type(event) is Pause:
            self._lost_s, self._is_running = max(self._lost_s, self._failed_after_s(now)), False

    def _enter(self, phase: Phase, now: float) -> None:
        self._is_running = self._is_confirmed = phase in (Phase.PREFILL, Phase.DECODE)
        if self._is_starting and self._is_running:  # the load has ended before this first report
            self._since, self._is_loading = now, True
        self._is_starting = False
        if phase is Phase.PREFILL:
            self._prefill_at = now
        elif phase is Phase.DECODE:
            self._decode_at = min(self._decode_at, now)
        if not self._is_running:
            self._since, self._is_loading = now, self._is_loading or phase is Phase.LOADING

    def preempted(self, now: float, *, is_kept: bool, is_stream: bool) -> None:
        """Note that the current attempt has given way. Unless its output `is_kept`, that counts if the request never completes.

        Only for a stream does the worker know when the prefill has ended.
        """
        if self._is_running and self._is_confirmed and not is_kept:
            self._stopped_s += now - (max(self._since, self._prefill_at) if is_stream else self._since)
        self._is_running = False

    def reject(self) -> None:
        """Note that the current attempt was rejected, so that its time was no work."""
        self._is_running = False

    def _failed_after_s(self, now: float) -> float:
        """Return for how long the current attempt, which has failed, kept a model busy. A worker that stays silent never started it."""
        ran_s = now - self._since
        return ran_s if self._is_running and ran_s >= MIN_WORK_S and (self._is_confirmed or ran_s < MIN_SILENCE_S) else 0.0

    def _estimate(self, prompt: Forward) -> int:
        self._prompt_tokens = self._prompt_tokens or estimated_prompt_tokens(prompt)
        return self._prompt_tokens

    def end(self) -> None:
        """Free the response's body."""
        self._body = b""

    def used(  # noqa: PLR0913 - independent facts of the generation
        self,
        prompt: Forward,
        tokens: int,
        first_token_s: float,
        now: float,
        *,
        has_failed: bool,
        tokens_per_s: float = DEFAULT_TOKENS_PER_S,
        max_tokens: int = 0,
        is_held: bool = False,
    ) -> Used:
        """Sum up a generation that has sent `tokens`, the first of them after `first_token_s` (-1.0 if none).

        `is_held`: the worker may hold back the output of a stream.
        """
        total_s, body = now - self._began_at, self._body
        head_s, decode_s = (first_token_s, total_s - first_token_s) if first_token_s >= 0 else (total_s, 0.0)
        if (done := self.completed) is not None:
            if not done.resumes:
                decode_s = done.timings.decode_s
                head_s = min(head_s, max(0.0, total_s - decode_s))  # an unstreamed response arrives after its decode
            prefill_s, load_s = min(done.timings.prefill_s, head_s), self._load_s + done.timings.load_s
            counts, is_estimate = (done.usage.prompt_tokens, done.usage.cached_tokens, done.usage.completion_tokens), False
            if not has_failed and (done.usage.is_estimate or not counts[0]):  # an engine may not mark a missing count
                counts = counts[0] or self._estimate(prompt), counts[1], counts[2] or tokens_in_response(prompt, body)
                is_estimate = counts[0] > 0
        else:
            head_s = min(head_s, self._decode_at - self._began_at)
            decode_s = total_s - head_s
            was_cut = self._is_running and not has_failed
            ran_s = max(self._lost_s, now - self._since if was_cut else self._failed_after_s(now))
            prefill_s = max(0.0, self._began_at + head_s - self._since) if self._is_running else min(self._lost_s, head_s)
            load_s = head_s if self._is_loading or (self._is_starting and not has_failed) else self._load_s
            counts = 0, 0, 0
            if tokens or ran_s or was_cut:
                output_tokens = tokens or unseen_tokens(prompt, ran_s, tokens_per_s, max_tokens, is_held=is_held)
                counts = self._estimate(prompt), 0, output_tokens
            is_estimate = any(counts)
        if self._stopped_s and self.completed is None:  # a rerun that completes has counted the same tokens
            lost_tokens = unseen_tokens(prompt, self._stopped_s, tokens_per_s, max_tokens, is_held=True)
            counts, is_estimate = (counts[0] or self._estimate(prompt), counts[1], counts[2] + lost_tokens), True
        load_s = min(load_s, head_s - prefill_s)
        return Used(*counts, is_estimate, head_s - prefill_s - load_s, load_s, prefill_s, decode_s)


def after(replaced: Used, used: Used, *, is_ok: bool) -> Used:
    """Add a generation's times to the one that has replaced it, such as its translation. Tokens count once."""
    if not is_ok and replaced.output_tokens > used.output_tokens:
        used = Used(*replaced[:4], *used[4:])
    waited_s = replaced.queued_s + replaced.prefill_s + replaced.decode_s
    return used._replace(queued_s=used.queued_s + waited_s, load_s=used.load_s + replaced.load_s)


def combined(parts: Sequence[Used], prompt_indexes: Sequence[int | None]) -> Used:
    """Sum the generations of one request. The choices of one prompt count it once, and the times are those of the slowest."""
    prompts: dict[int, tuple[int, int]] = {}
    for at, (part, index) in enumerate(zip(parts, prompt_indexes, strict=True)):
        which = -1 - at if index is None else index
        prompts[which] = max(prompts.get(which, (0, 0)), (part.prompt_tokens, part.cached_tokens), key=lambda each: (each[0], -each[1]))
    prompt_tokens, cached_tokens = map(sum, zip(*prompts.values(), strict=True))
    output_tokens, is_estimate = sum(part.output_tokens for part in parts), any(part.is_estimate for part in parts)
    return Used(prompt_tokens, cached_tokens, output_tokens, is_estimate, *max((part[4:] for part in parts), key=sum))


def estimated_prompt_tokens(prompt: Forward) -> int:
    """Estimate a prompt by its text, with a fixed amount for each picture, recording or set of tensors. 0 if no model runs for it."""
    route = _route_of(prompt)
    if route.task is Task.TOKENIZE or route.method == "GET":
        return 0
    size_bytes = len(prompt.prompt_start) or _input_bytes(route, prompt.http.body)
    return max(1, size_bytes // TOKEN_BYTES)


def tokens_in_response(prompt: Forward, body: bytes) -> int:
    """Estimate the generated text in the body of a response that was not streamed."""
    if not ((route := _route_of(prompt)).task is Task.GENERATE or route.model_in is ModelIn.FORM):
        return 0
    return -(-sum(found.end(1) - found.start(1) for found in _OUTPUT_TEXT.finditer(body)) // TOKEN_BYTES)


def unseen_tokens(prompt: Forward, ran_s: float, tokens_per_s: float, max_tokens: int, *, is_held: bool = False) -> int:
    """Estimate what a server generated in `ran_s` for a response that it never sent. A stream shows all, unless its output `is_held`."""
    if _route_of(prompt).task is not Task.GENERATE or (prompt.http.is_stream and not is_held):
        return 0
    tokens = max(1, int(ran_s * tokens_per_s))
    return min(tokens, max_tokens or tokens)


class OutputRates:
    """Each model's recent output tokens per second that one request ran, prefill included."""

    def __init__(self) -> None:
        self._by_model: dict[str, float] = {}  # least recently measured first

    def record(self, model: str, completed: Completed) -> None:
        """Take a measurement from a finished generation."""
        if completed.timings.served_s >= MIN_TIMED_S and completed.usage.completion_tokens and not completed.resumes:
            rate = completed.usage.completion_tokens / completed.timings.served_s
            self._by_model[model] = _NEW_WEIGHT * rate + (1 - _NEW_WEIGHT) * self._by_model.pop(model, rate)
            if len(self._by_model) > MAX_TIMED_MODELS:
                del self._by_model[next(iter(self._by_model))]

    def of(self, model: str) -> float:
        """Return a model's rate."""
        return self._by_model.get(model, DEFAULT_TOKENS_PER_S)


def _route_of(forward: Forward) -> Route:
    found = find_route(forward.http.method, forward.http.path.replace("{version}", "1"))
    return Route(forward.http.path) if found is None else found[0]


def _input_bytes(route: Route, body: bytes) -> int:
    if route.model_in is not ModelIn.JSON:
        return MEDIA_BYTES
    try:
        model_bytes = len(split_object(body).get("model", b""))
    except InvalidField:
        return MEDIA_BYTES
    return len(with_short_media(body)) - model_bytes
