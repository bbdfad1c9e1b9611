"""A generation request, and what the gateway knows of it while it runs."""

import re
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from typing import Final

from roost.cluster.decision import Action
from roost.cluster.errors import InvalidField, RoostError
from roost.cluster.values import value
from roost.flow.config import BACKGROUND_WAIT_S
from roost.flow.stream_events import Phase, Progress, Resumed
from roost.gateway.http.errors import ApiError, api_error_of_response, rpc_error_of
from roost.gateway.metrics import Exemplar
from roost.gateway.records.meter import Meter
from roost.gateway.records.recorder import EndedRun, RunningMark, runs_of_call
from roost.gateway.requests.inference_span import InferenceSpan, begin_inference_span
from roost.gateway.router.messages import Event, Forward, RouteOptions, Scheduled
from roost.infra.auth.callers import caller
from roost.infra.errors import MAX_TEXT_BYTES, truncate_utf8
from roost.infra.telemetry.tracing import OpenSpan, Spans, trace_id, traceparent
from roost.relay.routes import MISSING_ROUTE_STATUSES, HttpChunk, HttpRequest

NAME: Final = "the gateway"
WAITING: Final = "waiting"  # for a worker
DEADLINE_ROUNDING: Final = 0.01  # gRPC rounds a timeout up to 3 digits
TRANSIT_S: Final = 0.05  # that a request may take to get here, beyond what its cancel takes
LONG_WAIT_S: Final = 10.0  # a caller who leaves after this long without output has given up
STALLED_S: Final = 30.0
FIRST_REPORT_TOKENS: Final = 128  # a stream is reported before its turn once it has this many, and twice those of its last report
_QUOTED_OBJECT: Final = re.compile(r"""\{\s*["'].*""", re.DOTALL)  # and all that follows it
_WAITS: Final = (WAITING, Phase.QUEUED.value, Phase.LOADING.value)

GatewayEvent = Event | HttpChunk
Interrupt = Callable[[RoostError], None]
interrupt_of_call: ContextVar[Interrupt | None] = ContextVar("interrupt_of_call", default=None)  # ends the client's call with an error
is_call_interrupted: ContextVar[Callable[[], bool]] = ContextVar("is_call_interrupted", default=lambda: False)
is_call_joined: ContextVar[bool] = ContextVar("is_call_joined", default=False)  # as `GatewayRequest.is_joined`, for a whole call


@value
class GatewayRequest:
    """A generation request, independent of its API. `protocol` names that API. `user` is the client-supplied end user, or empty."""

    protocol: str
    model: str
    forward: Forward
    request_id: str
    options: RouteOptions = field(default_factory=RouteOptions)
    user: str = ""
    has_fallback: bool = False  # if the worker does not serve it in this form, the caller sends it in another
    prompt_index: int | None = None  # of an HTTP request's prompts, if the gateway generates each choice on its own
    is_joined: bool = False  # its stream becomes one response, so its client sees nothing before the end


@dataclass(frozen=True, slots=True)
class GatewayLimits:
    """The gateway's request limits.

    - `max_requests`: concurrent requests.
    - `patience_s`: how long a request is retried while the cluster rejects it or is unreachable.
    - `timeout_s`: a request's total time.
    - `request_bytes`: the memory that all requests may use together.
    - `background_wait_s`: how long a background request may wait, on top of `timeout_s`.
    """

    max_requests: int
    patience_s: float
    timeout_s: float
    request_bytes: int = 256_000_000
    background_wait_s: float = BACKGROUND_WAIT_S


class ServedRequest:
    """Tracks one request's progress for metrics, logs and the console."""

    def __init__(self, request: GatewayRequest, tenant: str, now: float) -> None:
        self.request = request
        self.tenant = tenant
        self.began_at = self.retrying_since = now
        self.queued_at = now  # the last time that a scheduler or worker reported it as waiting
        self.retries_at = 0.0  # the end of its last pause between two attempts
        self.caller = caller.get()
        self.is_background = request.options.get("background", False)
        self.meter = Meter(now)
        self.interrupt = interrupt_of_call.get()
        self.priority = request.options.get("priority", 0)  # at most its tenant's, once it runs
        self.phase = WAITING  # until the next token
        self._tokens_at_phase = 0
        self.runs_of_call = runs_of_call.get()
        self.mark = RunningMark() if self.runs_of_call is None else self.runs_of_call.mark
        self.replaces: list[EndedRun] = []  # failed generations of the same HTTP request
        self.first_token_s = -1.0
        self.ttft_s = -1.0  # earlier than that if the response is not streamed
        self._is_interrupted = is_call_interrupted.get()
        self._is_joined = request.is_joined or is_call_joined.get()
        self._output_at, self._tokens_seen = now, 0
        self.tokens = 0
        self.report_at_tokens = FIRST_REPORT_TOKENS
        self.resumes = 0  # after a failure or a migration
        self.was_preempted = False  # that ended its last attempt
        self.rejection = ""  # the outcome, if the model server has answered with an error
        self.lacks_route = False  # that is why it was rejected
        self.attempts = 0
        self.model = request.model  # for a group, the model that it chose
        self.worker_id = ""
        self.action = ""
        self.reason = ""
        self.result = ""  # empty while the request runs
        self.error = ""  # the message, if it has failed
        self.traceparent = traceparent.get()  # parent of the scheduler's and worker's spans
        self._span: OpenSpan | None = None
        self.inference_span: InferenceSpan | None = None

    @property
    def is_waiting(self) -> bool:
        """Whether it waits for a worker, a load or a slot."""
        return self.phase in _WAITS and self.tokens == self._tokens_at_phase

    def is_at_deadline(self, now: float) -> bool:
        """Return whether a gRPC call's time is about over. Its caller's own timer ends first, and the gateway sees only a cancel."""
        timeout_s = self.request.options.get("timeout_s")
        if timeout_s is None or self.request.protocol != "grpc":
            return False
        return now - self.began_at >= (1 - DEADLINE_ROUNDING) * timeout_s - TRANSIT_S

    def has_waited_in_vain(self, now: float) -> bool:
        """Return whether its caller has long received nothing. Background work is expected to wait."""
        waited_s = now - self.began_at if self._is_joined else self._silence_s(now)
        return waited_s >= LONG_WAIT_S and not (self.is_background or self._is_interrupted())

    def is_stalled(self, now: float) -> bool:
        """Return whether it has long had no token. Call it every second, which saves a clock read for each token."""
        is_observed = self.is_waiting or not self.is_whole
        return self._silence_s(now) >= STALLED_S and is_observed and not self.is_background

    def _silence_s(self, now: float) -> float:
        if self.tokens != self._tokens_seen:
            self._output_at, self._tokens_seen = now, self.tokens
        return now - self._output_at

    @property
    def is_whole(self) -> bool:
        """Whether the response comes in one piece, which hides when its tokens come."""
        return not self.request.forward.http.is_stream

    def enter_phase(self, phase: str) -> None:
        self.phase, self._tokens_at_phase = phase, self.tokens

    def begin_span(self, spans: Spans) -> None:
        """Start the request's tracing span, as a child of the client's span."""
        self._span = spans.begin("request", self.traceparent, is_server=True)
        if self._span is not None:
            self.traceparent, request = self._span.traceparent, self.request
            self.inference_span = begin_inference_span(spans, self.traceparent, request.model, request.forward.http.path, request.options)

    @property
    def exemplar(self) -> Exemplar:
        """The Prometheus exemplar that links a measurement to this request's trace, if it is sampled."""
        return None if self._span is None else {"trace_id": trace_id(self.traceparent)}

    def keep_error(self, message: str) -> None:
        """Keep an error's message for the records. A JSON object in it is left out, because servers quote a request's messages so."""
        kept = _QUOTED_OBJECT.sub("…", message)
        self.error = truncate_utf8(" ".join(kept.splitlines()), MAX_TEXT_BYTES)

    def _keep_rejection(self, error: ApiError | None) -> None:
        """Keep the error of a model server's response, or forget that of an earlier attempt."""
        self.error = self.rejection = ""
        if error is not None:
            self.keep_error(error.message)
            self.rejection = "invalid_field" if isinstance(rpc_error_of(error, self.model), InvalidField) else "model_server_error"

    def end(self, result: str) -> None:
        """Record the request's result and end its tracing span. Free the prompt, since this object is kept for the web console."""
        self.result = result
        http = self.request.forward.http
        self.request = replace(self.request, forward=Forward(HttpRequest(http.path, b"", is_stream=http.is_stream)))
        self.interrupt = None
        self._is_interrupted = lambda: False  # which holds on to the call
        if self.inference_span is not None:
            self.inference_span.end("" if result == "ok" else result)
        if self._span is not None:
            attributes = {
                "roost.request_id": self.request.request_id,
                "gen_ai.request.model": self.request.model,
                "roost.protocol": self.request.protocol,
            }
            self._span.end("" if result == "ok" else result, attributes)

    def add(self, event: GatewayEvent, now: float) -> None:
        """Update the request's statistics, such as its worker and its retry and failover counts, from one event of its response stream."""
        self.meter.add(event, now)
        if isinstance(event, HttpChunk):
            self.lacks_route = event.status in MISSING_ROUTE_STATUSES
            self._keep_rejection(api_error_of_response(event.status, event.body) if event.status >= 400 else None)
            if event.is_stream and self.tokens > 0 and not self.was_preempted:
                self.resumes += 1
            self.tokens = event.tokens + (self.tokens if event.is_continuation else 0)
            self.enter_phase(Phase.DECODE.value if self.is_background else self.phase)
        elif isinstance(event, Scheduled):
            self.attempts, self.model = event.attempt, event.decision.model or self.model
            self.worker_id, self.action, self.reason = event.decision.worker_id, event.decision.action.value, event.decision.reason
            self.enter_phase((Phase.PREFILL if event.decision.action is Action.SERVE else Phase.LOADING).value)
        elif isinstance(event, Progress):
            self.queued_at = now
            if self.phase != WAITING and event.phase is not Phase.UNKNOWN:
                self.enter_phase(event.phase.value)
        elif isinstance(event, Resumed) and self._span is not None:
            self._span.add_event("resumed", {"from": event.from_worker, "to": event.to_worker, "index": event.index})
