"""Take a generation through the gateway's stages. They are the same for every protocol, and for background work.

1. `admission`: the gateway has space for it, and its tenant is within its limits.
2. `key_checks`: its key may use the model and has tokens left. That is checked again whenever it leaves a queue.
3. `ClusterCalls`: a scheduler chooses a worker, which runs it.
4. `reporting`: its metrics, log line and usage record.
"""

from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from functools import partial

import grpc

from roost.client import CallTimedOut, ClusterUnreachable, GenerationInterrupted
from roost.cluster.errors import (
    ContextExceeded,
    InvalidField,
    NoCapacity,
    NotAllowed,
    NotIdentified,
    NoWorkers,
    Preempted,
    QuotaExceeded,
    RoostError,
)
from roost.cluster.names import PRIORITIES
from roost.flow.effects import Pause
from roost.flow.flow import MIN_TIMEOUT_S
from roost.gateway.forwarding.failover import StreamComplete
from roost.gateway.models.directory import ModelDirectory
from roost.gateway.models.limits import ModelLimits
from roost.gateway.peers.tenant_limits import SharedLimits
from roost.gateway.requests.admission import Admission
from roost.gateway.requests.key_checks import KeyChecks
from roost.gateway.requests.reporting import RequestReporter
from roost.gateway.requests.request import WAITING, GatewayEvent, GatewayLimits, GatewayRequest, ServedRequest
from roost.gateway.router.router import Router
from roost.infra.auth.callers import caller_label
from roost.infra.auth.tenants import Tenants, owner_of, tenant_of_caller
from roost.infra.errors import status_of
from roost.infra.records.queries import GAVE_UP
from roost.relay.routes import HttpChunk, is_translated


class Generations:
    """Runs the gateway's inference requests."""

    def __init__(
        self,
        client: Router,
        limits: GatewayLimits,
        model_limits: ModelLimits,
        reporter: RequestReporter,
        *,
        tenant_limits: SharedLimits,
        clock: Callable[[], float],
    ) -> None:
        self.admission = Admission(limits, tenant_limits, clock, lambda: reporter.count_rejection(NoCapacity))
        self.model_limits = model_limits
        self.reporter = reporter
        reporter.listed_name = model_limits.directory.listed_name
        self._calls = ClusterCalls(client, model_limits.directory, tenant_limits.tenants, limits, clock)
        self._clock = clock

    async def run(self, request: GatewayRequest) -> AsyncGenerator[GatewayEvent]:  # noqa: C901, PLR0912 - one generator for every token
        """Run a generation and yield the events of `Router.forward`. Close the generator to cancel it.

        Raises that method's errors, and the gateway's own NoCapacity, NotAllowed, QuotaExceeded, ServerStopping and TenantLimit.
        """
        admission = self.admission
        served = self._admit(request)
        result, falls_back = "", False
        try:
            if (checks := self._key_checks(served)) is not None:
                await checks.admit()
            async with admission.tenant_slot(served):
                if served.is_background:
                    async with aclosing(admission.wait_for_rate(served)) as reports:
                        async for report in reports:
                            yield report
                events = self._calls.start(served, reports_start=checks is not None)
                if checks is not None:
                    events = checks.watch(events, lambda start: served.add(start, self._clock()))
                async with aclosing(events):
                    async for event in events:
                        if type(event) is HttpChunk and not event.status:
                            served.tokens += event.tokens
                        else:
                            served.add(event, self._clock())
                            admission.end_if_waiting(served)
                        if served.tokens and served.first_token_s < 0:
                            self.reporter.record_first_token(served)
                        if served.tokens >= served.report_at_tokens:
                            self.reporter.report_fast_stream(served, admission.running)
                        if served.inference_span is not None:
                            served.inference_span.observe(event)
                        yield event
                result = served.rejection or "ok"  # even if the client leaves while its slot is freed
        except RoostError as error:
            result = _result_of(error)
            served.keep_error(str(error))
            falls_back = request.has_fallback and status_of(error) is grpc.StatusCode.UNIMPLEMENTED
            if isinstance(error, InvalidField | NotAllowed | NotIdentified | QuotaExceeded):
                served.meter.reject()
            raise
        except StreamComplete:
            result = "ok"
            raise
        finally:
            admission.leave(served)
            if served.lacks_route:
                falls_back = is_translated(request.forward.http.path)
            self.reporter.record_end(served, result or self._result_of_cancel(served), falls_back=falls_back)

    def _result_of_cancel(self, served: ServedRequest) -> str:
        if served.is_at_deadline(self._clock()):
            return CallTimedOut.reason.lower()
        return GAVE_UP if served.has_waited_in_vain(self._clock()) else "cancelled"

    def _admit(self, request: GatewayRequest) -> ServedRequest:
        served = ServedRequest(request, tenant_of_caller(), self._clock())
        served.is_background = served.is_background or self.admission.is_background_caller()
        if served.runs_of_call:  # this one replaces an attempt that has failed
            served.replaces = [run for run in served.runs_of_call if run.outcome != "ok"]
            served.runs_of_call[:] = [run for run in served.runs_of_call if run.outcome == "ok"]
        try:
            self.admission.enter(served)
        except RoostError as error:
            self.reporter.record_not_admitted(served, error)
            raise
        self.reporter.record_start(served)
        return served

    def _key_checks(self, served: ServedRequest) -> KeyChecks | None:
        """Return the checks for a request with a key, which may get limits while it waits. A begun response's rerun needs no quota."""
        if (identity := served.caller) is None or not identity.is_key:
            return None
        has_begun = any(run.used.output_tokens for run in served.replaces)
        return KeyChecks(identity, served.request.model, self.model_limits, None if has_begun else self.reporter.recorder)


def _result_of(error: RoostError) -> str:
    """Return the label of a failed request in metrics and records."""
    if isinstance(error, GenerationInterrupted) and error.is_timeout:
        return CallTimedOut.reason.lower()
    return (InvalidField if isinstance(error, ContextExceeded) else error).reason.lower()


class ClusterCalls:
    """Sends each request to the router, with the gateway's timeouts and its tenant's priority, and decides how long to retry it."""

    def __init__(self, client: Router, models: ModelDirectory, tenants: Tenants, limits: GatewayLimits, clock: Callable[[], float]) -> None:
        self._client = client
        self._models = models
        self._tenants = tenants
        self._limits = limits
        self._clock = clock

    def start(self, served: ServedRequest, *, reports_start: bool) -> AsyncGenerator[GatewayEvent]:
        """Return the events of `Router.forward`."""
        request = served.request
        options = request.options.copy()
        options["request_id"], options["on_pause"] = request.request_id, partial(self._on_pause, served)
        options["traceparent"], options["caller"] = served.traceparent, caller_label()
        timeout_s = self._limits.timeout_s
        if served.is_background:
            options["background"], options["background_wait_s"] = True, self._limits.background_wait_s
            timeout_s += self._limits.background_wait_s
        options["timeout_s"] = min(options.get("timeout_s") or timeout_s, timeout_s)
        if served.is_background:  # it may have waited for its tenant's rate
            options["timeout_s"] = max(MIN_TIMEOUT_S, (options["timeout_s"] or 0.0) - (self._clock() - served.began_at))
        options["tenant"], options["reports_start"] = served.tenant, reports_start
        options["owner"] = owner_of(served.caller)
        options["unfit_models"] = self._models.unfit_models(request.model, request.forward)
        if self._tenants.is_enabled:
            limits = self._tenants.limits(served.tenant)
            priority, max_priority, options["tenant_weight"] = options.get("priority", 0), limits.priority, limits.weight
            if max_priority < priority < PRIORITIES:  # an out-of-range priority is left for validation to reject
                options["priority"], options["asked_priority"] = max_priority, priority
                served.priority = max_priority
        return self._client.forward(request.model, request.forward, **options)

    def _on_pause(self, served: ServedRequest, pause: Pause) -> None:
        """Fail the request if it has been rejected for too long. A request that has already produced a token is exempt.

        The time that it waited on a worker or scheduler that then failed does not count.
        """
        now, cause = self._clock(), pause.cause
        served.enter_phase(WAITING)
        served.retries_at = now + pause.wait_s
        if isinstance(cause, Preempted):
            served.was_preempted = True
            served.meter.preempted(now, is_kept=served.tokens > 0, is_stream=not served.is_whole)
        else:
            served.was_preempted &= cause is not None
            served.meter.add(pause, now)
        if cause is None or isinstance(cause, Preempted):
            served.retrying_since = now
            return
        if served.queued_at > served.retrying_since:
            if served.is_background and not isinstance(cause, NoWorkers):  # its last report may be some time ago
                served.retrying_since = now
            elif isinstance(cause, ClusterUnreachable):
                served.retrying_since = served.queued_at
        if served.first_token_s < 0 and now - served.retrying_since + pause.wait_s > self._limits.patience_s:
            raise cause
