"""Send a request to the cluster, with the gateway's timeouts and its tenant's priority, and decide how long to retry it."""

from collections.abc import AsyncGenerator, Callable
from functools import partial

from roost.client import ClusterUnreachable
from roost.cluster.errors import NoWorkers, Preempted
from roost.cluster.names import PRIORITIES
from roost.flow.effects import Pause
from roost.flow.flow import MIN_TIMEOUT_S
from roost.gateway.models.directory import ModelDirectory
from roost.gateway.requests.request import WAITING, GatewayEvent, GatewayLimits, ServedRequest
from roost.gateway.router.router import Router
from roost.service.auth.callers import caller_label
from roost.service.auth.ownership import owner_of
from roost.service.auth.tenants import Tenants


class ClusterCalls:
    """Starts the client's call for each request."""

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
