"""Run the gateway's generations for all protocols, with admission limits, metrics, tracing and a request log."""

from __future__ import annotations

import random
import time
from collections import deque
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from typing import Final, cast

import grpc

from roost.client import (
    CallTimedOut,
    ClusterUnreachable,
    Event,
    GenerationInterrupted,
    Pause,
    Phase,
    Progress,
    Resumed,
    RoostClient,
    Scheduled,
    Token,
)
from roost.client.forwarding import Forward
from roost.client.requests import GenerateOptions
from roost.cluster.chat import Chat
from roost.cluster.embedding import Embedding, Input
from roost.cluster.errors import InvalidField, NoCapacity, NotAllowed, NotIdentified, Preempted, QuotaExceeded, RoostError
from roost.cluster.names import PRIORITIES
from roost.cluster.values import value
from roost.console.snapshots import LAST_DECISIONS
from roost.console.traffic import TrafficWindow
from roost.flow.config import BACKGROUND_WAIT_S, MAX_ADMISSION_S
from roost.flow.flow import MIN_TIMEOUT_S
from roost.gateway.admin.model_limits import ModelLimits
from roost.gateway.forwarding.failover import StreamComplete
from roost.gateway.forwarding.model_directory import ModelDirectory
from roost.gateway.inference_span import InferenceSpan, begin_inference_span
from roost.gateway.key_checks import KeyChecks
from roost.gateway.metrics import Exemplar, GatewayMetrics
from roost.gateway.records.estimates import OutputRates
from roost.gateway.records.meter import Meter, after
from roost.gateway.records.recorder import EndedRun, RequestRecorder, runs_of_call
from roost.placement.decision import Action
from roost.relay.messages import HttpChunk
from roost.relay.routes import MISSING_ROUTE_STATUSES, is_translated
from roost.service.auth.api_keys import KeyRing
from roost.service.auth.callers import caller, caller_label
from roost.service.auth.tenants import Tenants, tenant_of_caller
from roost.service.errors import status_of
from roost.service.process.request_memory import RequestMemory
from roost.service.records.queries import NOT_FAILED
from roost.service.telemetry.logs import get_logger
from roost.service.telemetry.tracing import OpenSpan, Spans, trace_id, traceparent

RETRY_S: Final = 1.0  # retry delay when full; capacity frees up as soon as any request ends
BACKGROUND_SHARE: Final = 0.5  # of the requests and their memory; above this, background requests are rejected
NAME: Final = "the gateway"
WAITING: Final = "waiting"  # for a worker
_CUT_SHORT: Final = (*NOT_FAILED, CallTimedOut.reason.lower())  # outcomes that the model's server is not to blame for

GatewayEvent = Event | HttpChunk
Interrupt = Callable[[RoostError], None]
interrupt_of_call: ContextVar[Interrupt | None] = ContextVar("interrupt_of_call", default=None)  # ends the client's call with an error


@value
class GatewayRequest:
    """A generation request, independent of its API. `protocol` names that API. `user` is the client-supplied end user, or empty."""

    protocol: str
    model: str
    prompt: Input | Forward
    request_id: str
    options: GenerateOptions = field(default_factory=GenerateOptions)
    user: str = ""
    has_fallback: bool = False  # if the worker cannot forward HTTP, the caller sends the request again in another form
    prompt_index: int | None = None  # of an HTTP request's prompts, if the gateway generates each choice on its own

    def within(self, time_left_s: float | None) -> GatewayRequest:
        """Return a copy of this request that times out in `time_left_s` seconds.

        The timeout is unchanged if `time_left_s` is None, or is MAX_ADMISSION_S or more.
        """
        if time_left_s is None or time_left_s >= MAX_ADMISSION_S:
            return self
        return replace(self, options=self.options | {"timeout_s": max(MIN_TIMEOUT_S, time_left_s)})


@dataclass(frozen=True, slots=True)
class GatewayLimits:
    """The gateway's request limits.

    - `max_requests`: concurrent requests.
    - `patience_s`: how long a request is retried while the cluster rejects it or is unreachable.
    - `timeout_s`: a request's total time.
    - `log_share`: the fraction of requests that are logged.
    - `request_bytes`: the memory that all requests may use together.
    - `background_wait_s`: how long a background request may wait, on top of `timeout_s`.
    """

    max_requests: int
    patience_s: float
    timeout_s: float
    log_share: float
    request_bytes: int = 256_000_000
    background_wait_s: float = BACKGROUND_WAIT_S


class ServedRequest:
    """Tracks one request's progress for metrics, logs and the console."""

    def __init__(self, request: GatewayRequest, tenant: str, now: float) -> None:
        self.request = request
        self.tenant = tenant
        self.began_at = self.retrying_since = now
        self.queued_at = now  # the last time that a scheduler or worker reported it as waiting
        self.caller = caller.get()
        self.is_background = request.options.get("background", False) or (self.caller is not None and self.caller.is_background)
        self.meter = Meter(now)
        self.interrupt = interrupt_of_call.get()
        self.priority = request.options.get("priority", 0)  # at most its tenant's, once it runs
        self.phase = WAITING  # until the first token
        self.runs_of_call = runs_of_call.get()
        self.replaces: list[EndedRun] = []  # failed generations of the same HTTP request
        self.first_token_s = -1.0
        self.tokens = 0
        self.resumes = 0
        self.is_rejected = False  # by the model server
        self.lacks_route = False  # that is why it was rejected
        self.attempts = 0
        self.model = request.model  # for a group, the model that it chose
        self.worker_id = ""
        self.action = ""
        self.reason = ""
        self.result = ""  # empty while the request runs
        self.traceparent = traceparent.get()  # parent of the scheduler's and worker's spans
        self._span: OpenSpan | None = None
        self.inference_span: InferenceSpan | None = None

    def begin_span(self, spans: Spans) -> None:
        """Start the request's tracing span, as a child of the client's span."""
        self._span = spans.begin("request", self.traceparent, is_server=True)
        if self._span is not None:
            self.traceparent, request = self._span.traceparent, self.request
            self.inference_span = begin_inference_span(spans, self.traceparent, request.model, request.prompt, request.options)

    @property
    def exemplar(self) -> Exemplar:
        """The Prometheus exemplar that links a measurement to this request's trace, if it is sampled."""
        return None if self._span is None else {"trace_id": trace_id(self.traceparent)}

    def end(self, result: str) -> None:
        """Record the request's result and end its tracing span. Free the prompt, since this object is kept for the web console."""
        self.result = result
        self.request, self.interrupt = replace(self.request, prompt=""), None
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
            self.is_rejected = event.status >= 400
            self.lacks_route = event.status in MISSING_ROUTE_STATUSES
            if event.is_stream and self.tokens > 0:
                self.resumes += 1
            self.tokens = event.tokens + (self.tokens if event.is_continuation else 0)
        elif isinstance(event, Scheduled):
            self.attempts, self.model = event.attempt, event.decision.model or self.model
            self.worker_id, self.action, self.reason = event.decision.worker_id, event.decision.action.value, event.decision.reason
            self.phase = (Phase.PREFILL if event.decision.action is Action.SERVE else Phase.LOADING).value
        elif isinstance(event, Progress):
            self.queued_at = now
            self.phase = self.phase if self.phase == WAITING or event.phase is Phase.UNKNOWN else event.phase.value
        elif isinstance(event, Resumed):
            self.resumes += 1
            if self._span is not None:
                self._span.add_event("resumed", {"from": event.from_worker, "to": event.to_worker, "index": event.index})


class Generations:
    """Admits and runs the gateway's inference requests, and keeps the most recent ones for the web console."""

    def __init__(
        self,
        client: RoostClient,
        metrics: GatewayMetrics,
        limits: GatewayLimits,
        *,
        clock: Callable[[], float],
        tenants: Tenants | None = None,
        spans: Spans | None = None,
    ) -> None:
        self._client = client
        self._metrics = metrics
        self._limits = limits
        self.request_memory = RequestMemory(limits.request_bytes, lambda: self._count_rejection(NoCapacity))
        self._tenants = tenants or Tenants(None)
        self._clock = clock
        self._spans = Spans() if spans is None else spans
        self._log = get_logger().bind()  # an unbound logger is assembled again for every line
        self.running: dict[ServedRequest, None] = {}  # oldest first
        self._rates = OutputRates()
        self.latest: deque[ServedRequest] = deque(maxlen=LAST_DECISIONS)  # by start time, newest last
        self.traffic = TrafficWindow()
        self.is_stopping = False
        self.recorder: RequestRecorder | None = None
        self.model_limits = ModelLimits(KeyRing(), ModelDirectory(client, clock))  # replaced if the gateway has keys

    async def run(self, request: GatewayRequest) -> AsyncGenerator[GatewayEvent, None]:  # noqa: C901, PLR0912 - one generator for every token
        """Run a generation and yield the events of `RoostClient.generate`. Close the generator to cancel it.

        Raises that method's errors, and the gateway's own NoCapacity, NotAllowed, QuotaExceeded and TenantLimit.
        """
        served = self._admit(request)
        result, falls_back = "cancelled", False
        try:
            if (checks := self._key_checks(served)) is not None:
                await checks.admit()
            if type(request.prompt) is Chat and (request.prompt.options or any(message.more for message in request.prompt.messages)):
                await self.model_limits.directory.engine_of(request.model)  # lists the models, to know which of a group can take it
            tenant_slot = (
                self._tenants.serving(served.tenant, is_background=served.is_background) if self._tenants.is_enabled else nullcontext()
            )
            with tenant_slot:
                events = self._events(served, reports_start=checks is not None)
                if checks is not None:
                    events = checks.watch(events, lambda start: served.add(start, self._clock()))
                async with aclosing(events):
                    async for event in events:
                        if type(event) is Token:
                            served.tokens += 1
                        elif type(event) is HttpChunk and not event.status:
                            served.tokens += event.tokens
                        else:
                            served.add(event, self._clock())
                        if served.tokens and served.first_token_s < 0:
                            self._record_first_token(served)
                        if served.inference_span is not None:
                            served.inference_span.observe(event)
                        yield event
            result = "invalid_field" if served.is_rejected else "ok"
        except RoostError as error:
            result = (CallTimedOut if isinstance(error, GenerationInterrupted) and error.is_timeout else error).reason.lower()
            falls_back = request.has_fallback and status_of(error) is grpc.StatusCode.UNIMPLEMENTED
            if isinstance(error, InvalidField | NotAllowed | NotIdentified | QuotaExceeded):
                served.meter.reject()
            raise
        except StreamComplete:
            result = "ok"
            raise
        finally:
            del self.running[served]
            if served.lacks_route and isinstance(request.prompt, Forward):
                falls_back = is_translated(request.prompt.http.path)
            self._record_end(served, result, falls_back=falls_back)

    def _key_checks(self, served: ServedRequest) -> KeyChecks | None:
        """Return the checks for a request whose key has limits. The rerun of a response that has begun needs no quota."""
        if (identity := served.caller) is None or not identity.is_key:
            return None
        has_begun = any(run.used.output_tokens for run in served.replaces)
        quotas = self.recorder if self.recorder is not None and self.recorder.has_quota(identity) and not has_begun else None
        if self.model_limits.listed() is None and quotas is None:
            return None
        return KeyChecks(identity, served.request.model, self.model_limits, quotas)

    def _admit(self, request: GatewayRequest) -> ServedRequest:
        served = ServedRequest(request, tenant_of_caller(), self._clock())
        if served.runs_of_call:  # this one replaces an attempt that has failed
            served.replaces = [run for run in served.runs_of_call if run.outcome != "ok"]
            served.runs_of_call[:] = [run for run in served.runs_of_call if run.outcome == "ok"]
        if self._tenants.is_enabled and self._tenants.limits(served.tenant).background:
            served.is_background = True
        if len(self.running) >= self._limits.max_requests or (served.is_background and self._is_half_full()):
            self._count_rejection(NoCapacity)
            self._write_record(served, NoCapacity.reason.lower())
            kind = "background" if served.is_background else "concurrent"
            raise NoCapacity(f"{NAME} is at its limit for {kind} requests, with {len(self.running)} open", RETRY_S)
        served.begin_span(self._spans)
        self.latest.append(served)
        self.running[served] = None
        self._metrics.record_start()
        return served

    def _is_half_full(self) -> bool:
        limits, held_bytes = self._limits, self.request_memory.bytes
        is_short_of_memory = len(self.running) > 0 and held_bytes > BACKGROUND_SHARE * limits.request_bytes
        return is_short_of_memory or len(self.running) >= BACKGROUND_SHARE * limits.max_requests

    def generate(self, request: GatewayRequest) -> AsyncGenerator[Event, None]:
        """Run a text generation and yield its events. This is `run()` with a narrower return type, which excludes raw HTTP chunks."""
        return cast("AsyncGenerator[Event, None]", self.run(request))

    def log_rejection(self, protocol: str, request_id: str, error: RoostError) -> None:
        """Log a request that was rejected before it could run, and count it in the web console's error rate."""
        self._count_rejection(type(error))
        if self._should_log():
            self._log.info("request", request_id=request_id, protocol=protocol, result=error.reason.lower(), why=str(error)[:200])

    def _count_rejection(self, kind: type[RoostError]) -> None:
        self.traffic.record_result(kind.reason.lower(), self._clock())

    def _record_first_token(self, served: ServedRequest) -> None:
        now, prompt = self._clock(), served.request.prompt
        served.first_token_s = now - served.began_at
        if served.is_background:  # its wait says nothing about the cluster's health
            return
        self._metrics.record_ttft(served.request.protocol, served.first_token_s, served.exemplar)
        # An embedding has no tokens, and a model server's response that is not streamed hides when its first token came.
        if prompt.http.is_stream if isinstance(prompt, Forward) else not isinstance(prompt, Embedding):
            self.traffic.record_ttft(served.first_token_s, now)

    def _should_log(self) -> bool:
        return random.random() < self._limits.log_share  # noqa: S311 - log sampling

    def _events(self, served: ServedRequest, *, reports_start: bool) -> AsyncGenerator[GatewayEvent, None]:
        def on_pause(pause: Pause) -> None:
            """Fail the request if it has been rejected for too long. A request that has already produced a token is exempt.

            The time that it waited on a worker or scheduler that then failed does not count.
            """
            now = self._clock()
            served.meter.add(pause, now)
            served.phase = WAITING
            if pause.cause is None or isinstance(pause.cause, Preempted):
                served.retrying_since = now
                return
            if isinstance(pause.cause, ClusterUnreachable) or served.is_background:
                served.retrying_since = max(served.retrying_since, served.queued_at)
            if served.first_token_s < 0 and now - served.retrying_since + pause.wait_s > self._limits.patience_s:
                raise pause.cause

        request = served.request
        options = request.options.copy()
        options["request_id"], options["on_pause"] = request.request_id, on_pause
        options["traceparent"], options["caller"] = served.traceparent, caller_label()
        timeout_s = self._limits.timeout_s
        if served.is_background:
            options["background"], options["background_wait_s"] = True, self._limits.background_wait_s
            timeout_s += self._limits.background_wait_s
        options["timeout_s"] = min(options.get("timeout_s") or timeout_s, timeout_s)
        options["tenant"], options["reports_start"] = served.tenant, reports_start
        if isinstance(request.prompt, Forward | Chat):
            options["unfit_models"] = self.model_limits.directory.unfit_models(request.model, request.prompt)
        if self._tenants.is_enabled:
            limits = self._tenants.limits(served.tenant)
            priority, max_priority, options["tenant_weight"] = options.get("priority", 0), limits.priority, limits.weight
            if max_priority < priority < PRIORITIES:  # an out-of-range priority is left for validation to reject
                options["priority"], options["asked_priority"] = max_priority, priority
                served.priority = max_priority
        if isinstance(request.prompt, Forward):
            return self._client.forward(request.model, request.prompt, **options)
        return self._client.generate(request.model, request.prompt, **options)

    def _write_record(self, served: ServedRequest, outcome: str) -> None:
        if self.recorder is None:
            return
        request, meter, now = served.request, served.meter, self._clock()
        if meter.completed is not None:
            self._rates.record(served.model, meter.completed)
        first_token_s = served.first_token_s
        if served.is_background and meter.completed is not None:  # its output was held until it was complete
            first_token_s = max(0.0, now - served.began_at - meter.completed.timings.decode_s)
        used = meter.used(
            request.prompt,
            served.tokens,
            first_token_s,
            now,
            has_failed=outcome not in _CUT_SHORT,
            tokens_per_s=self._rates.of(served.model),
            max_tokens=request.options.get("max_tokens", 0),
        )
        at, models = time.time() - (now - served.began_at), (request.model, served.model)
        for replaced in served.replaces:
            at, used = min(at, replaced.at), after(replaced.used, used, is_ok=outcome == "ok")
        run = EndedRun(
            at,
            served.caller,
            request.request_id,
            request.protocol,
            *models,
            served.worker_id,
            outcome,
            used,
            request.prompt_index,
            served.is_background,
        )
        if served.runs_of_call is None:
            self.recorder.record((run,))
        else:
            served.runs_of_call.append(run)

    def _record_end(self, served: ServedRequest, result: str, *, falls_back: bool) -> None:
        self._write_record(served, "model_server_error" if served.is_rejected else result)
        served.end(result)
        if falls_back:  # the next attempt is counted instead
            self._metrics.withdraw_start()
            if served in self.latest:
                self.latest.remove(served)
            return
        self.traffic.record_result("model_server_error" if served.is_rejected else result, self._clock())
        request, seconds = served.request, self._clock() - served.began_at
        self._metrics.record_end(request.protocol, served.tenant, result, tokens=served.tokens, resumes=served.resumes)
        if not served.is_background:
            self._metrics.record_latency(request.protocol, seconds, served.exemplar)
        if served.model != request.model:
            self._metrics.record_group_choice(request.model, served.model, result)
        if not self._should_log():
            return
        self._log.info(
            "request",
            request_id=request.request_id,
            trace_id=trace_id(served.traceparent),
            protocol=request.protocol,
            tenant=served.tenant,
            user=request.user,
            model=served.model,
            **({} if served.model == request.model else {"group": request.model}),
            worker_id=served.worker_id,
            action=served.action,
            attempts=served.attempts,
            resumes=served.resumes,
            tokens=served.tokens,
            first_token_s=round(served.first_token_s, 4),
            seconds=round(seconds, 4),
            result=result,
        )

    def stop(self) -> None:
        """Mark the gateway as stopping, which fails its HTTP health check. Generations are still admitted."""
        self.is_stopping = True

    def __repr__(self) -> str:
        return f"<Generations {len(self.running)}/{self._limits.max_requests}{', stopping' if self.is_stopping else ''}>"
