"""Convert a worker's requests and responses to and from protobuf, and take each request's tenant and priority from its caller.

A gateway or operator may set any tenant and weight in the request. For other callers, the tenant comes from the auth token, and its weight
and priority limit from the worker's tenants file. Their request fields are ignored rather than rejected, so that a gateway without the
`gateway` role still works.
"""

from collections.abc import Callable, Mapping
from typing import NamedTuple

from roost.cluster.conversations import UNVERIFIED
from roost.cluster.decision import Tenant
from roost.cluster.errors import InvalidField
from roost.cluster.limits import GENERATION_ID_BYTES
from roost.cluster.names import check_priority, check_worker_name
from roost.cluster.prefix import NO_HASHES, PromptHashes, TextBytes
from roost.cluster.replica import victims_from_wire
from roost.flow.stream_events import FinishReason, Phase, Progress, ResumePolicy
from roost.infra.auth.callers import Caller, caller
from roost.infra.auth.tenants import MAX_TENANTS, MAX_WEIGHT, MAY_ACT_FOR_TENANTS, MIN_WEIGHT, Tenants, owner_of, verified_owner
from roost.infra.codec.decisions import stated_owner
from roost.infra.codec.workers import CACHE_RESULTS
from roost.infra.telemetry.logs import get_logger
from roost.relay.routes import HttpChunk, HttpRequest
from roost.v1 import worker_pb2
from roost.worker.requests.generation import (
    NOTHING_GENERATED,
    UNKNOWN_REASON,
    AcceptedEvent,
    CompletedEvent,
    Generated,
    GenerationEvent,
    GenerationRequest,
    PhaseTimes,
    StartedEvent,
)

MAX_CALLER_CHARACTERS = 256
_IGNORED = "only the gateway and operator roles may state a tenant or weight, so these requests use their caller's own fair share"
FINISH_REASONS = {
    FinishReason.UNKNOWN: worker_pb2.FINISH_REASON_UNSPECIFIED,
    FinishReason.STOP: worker_pb2.FINISH_REASON_STOP,
    FinishReason.LENGTH: worker_pb2.FINISH_REASON_LENGTH,
    FinishReason.TOOL_CALLS: worker_pb2.FINISH_REASON_TOOL_CALLS,
    FinishReason.CONTENT_FILTER: worker_pb2.FINISH_REASON_CONTENT_FILTER,
}

RESUME_POLICIES = {
    ResumePolicy.EXACT: worker_pb2.RESUME_POLICY_EXACT,
    ResumePolicy.FAST: worker_pb2.RESUME_POLICY_FAST,
    ResumePolicy.NEVER: worker_pb2.RESUME_POLICY_NEVER,
}
GENERATION_PHASES = {
    Phase.UNKNOWN: worker_pb2.GENERATION_PHASE_UNSPECIFIED,
    Phase.QUEUED: worker_pb2.GENERATION_PHASE_QUEUED,
    Phase.LOADING: worker_pb2.GENERATION_PHASE_LOADING,
    Phase.PREFILL: worker_pb2.GENERATION_PHASE_PREFILL,
    Phase.DECODE: worker_pb2.GENERATION_PHASE_DECODE,
}
_POLICIES_FROM_WIRE: Mapping[worker_pb2.ResumePolicy.ValueType, ResumePolicy] = {
    worker_pb2.RESUME_POLICY_UNSPECIFIED: ResumePolicy.FAST,
    **{wire: policy for policy, wire in RESUME_POLICIES.items()},
}


class TenantShare(NamedTuple):
    """A request's verified tenant, and its `priority` after capping it at the highest that the tenant may use.

    `requested_priority` is the priority that the client asked for if the cap lowered it, else 0.
    """

    tenant: Tenant
    priority: int
    requested_priority: int
    is_background: bool = False  # all of the tenant's requests are


def scoped_caller(stated: str) -> str:
    """Return the caller that a request counts for. Any role but a gateway or operator can name callers only under its own name."""
    identity, stated = caller.get(), stated[:MAX_CALLER_CHARACTERS]
    if identity is None or not identity.name or identity.role in MAY_ACT_FOR_TENANTS:
        return stated
    return f"{identity}: {stated}" if stated else str(identity)


def _may_act_for_tenants(identity: Caller | None) -> bool:
    return identity is None or identity.role in MAY_ACT_FOR_TENANTS  # only a worker with --insecure identifies nobody


class TenantResolver:
    """Determines the tenant of each request. `tenants` is the worker's tenant configuration, if any.

    `has_had_keys` says whether the cluster has ever had an API key.
    """

    def __init__(self, tenants: Tenants | None, has_had_keys: Callable[[], bool] = lambda: False) -> None:
        self.has_had_keys = has_had_keys
        self._tenants = tenants
        self._low_weights: dict[str, float] = {}  # stated weights below 1, so that bypassing the gateway does not raise them
        self._has_warned = False

    def resolve(self, wire: worker_pb2.RequestEnvelope) -> TenantShare | None:
        """Return the request's tenant and priority, or None if it has no tenant. Raises InvalidField."""
        identity = caller.get()
        name = "" if identity is None else identity.tenant
        if wire.tenant or wire.tenant_weight:
            if _may_act_for_tenants(identity):
                return self._stated(wire, name)
            if not self._has_warned and wire.tenant != name:
                self._has_warned = True
                get_logger().warning("tenant_ignored", caller=str(identity), why=_IGNORED)
        return self._configured(wire, name) if name or self._tenants is not None else None

    def owner(self, wire: worker_pb2.RequestEnvelope) -> str:
        """Return whose prompt caches the request uses. Raises InvalidField."""
        identity = caller.get()
        owner = verified_owner(stated_owner(wire)) or ""
        # A gateway that the worker cannot tell from a stranger still keeps its callers apart, but reaches no trusted gateway's caches.
        if owner and not owner_of(identity) and not _may_act_for_tenants(identity):
            return UNVERIFIED + owner
        return owner

    def _stated(self, wire: worker_pb2.RequestEnvelope, own_name: str) -> TenantShare:
        """Return the tenant, fair-share weight and priority that a trusted caller, such as a gateway, set in the request.

        A caller that sets a weight is trusted to have enforced the tenant's priority limit. Otherwise the weight and the limit come from
        the worker's own tenant configuration.
        """
        name, weight = check_worker_name(wire.tenant, "tenant") if wire.tenant else own_name, wire.tenant_weight
        if not weight:
            return self._configured(wire, name)
        if not MIN_WEIGHT <= weight <= MAX_WEIGHT:
            raise InvalidField("tenant_weight", f"must be {MIN_WEIGHT:g} to {MAX_WEIGHT:g}, or 0 if not known (got {weight})")
        self._low_weights.pop(name, None)
        if weight < 1.0 and len(self._low_weights) < MAX_TENANTS:
            self._low_weights[name] = weight
        return TenantShare(Tenant(name, weight), wire.priority, check_priority(wire.asked_priority, "asked_priority"))

    def _configured(self, wire: worker_pb2.RequestEnvelope, name: str) -> TenantShare:
        priority = check_priority(wire.priority)
        if self._tenants is None:
            return TenantShare(Tenant(name, self._low_weights.get(name, 1.0)), priority, 0)
        limits = self._tenants.limits(name)
        requested = priority if priority > limits.priority else 0
        return TenantShare(Tenant(name, limits.weight), min(priority, limits.priority), requested, limits.background)


def forward_request_from_wire(
    wire: worker_pb2.ForwardRequest, share: TenantShare | None = None, owner: str = "", *, has_had_keys: bool = False
) -> GenerationRequest:
    """Decode and validate a request. `share` and `owner` have been verified. Raises InvalidField."""
    flat = wire.headers[:]  # a slice is several times faster than iterating
    if len(flat) % 2:
        raise InvalidField("headers", "must alternate names and values")
    headers = tuple(zip(flat[::2], flat[1::2], strict=True))
    http = HttpRequest(wire.path, wire.body, headers, wire.method, wire.stream, wire.continuable, wire.deterministic)
    http.has_generate_defaults = wire.generate_defaults
    if share is not None:
        http.tenant_priority = share.priority
    if wire.forwards_priority:
        http.server_priority = wire.envelope.priority if share is None else share.priority
    envelope = wire.envelope
    return GenerationRequest(
        model=envelope.model,
        request_id=envelope.request_id,
        priority=envelope.priority if share is None else share.priority,
        tenant=None if share is None else share.tenant,
        owner=owner,
        cluster_has_had_keys=has_had_keys,
        requested_priority=0 if share is None else share.requested_priority,
        max_tokens=envelope.max_tokens,
        decision_id=envelope.decision_id,
        waited_s=envelope.waited_s,
        time_left_s=envelope.time_left_s,
        waited_for_load=envelope.waited_for_load,
        spare_copies=victims_from_wire(envelope.spare_copies, "spare_copies") if envelope.spare_copies else (),
        cache_peer=envelope.cache_peer,
        replica=envelope.replica,
        starts_replica=envelope.starts_replica,
        hashes=PromptHashes(tuple(envelope.prefix_blocks[:]), TextBytes(envelope.prefix_bytes)) if envelope.prefix_bytes else NO_HASHES,
        session=envelope.session,
        generated=generated_from_wire(envelope.generated) if envelope.HasField("generated") else NOTHING_GENERATED,
        generation_id=envelope.generation_id,
        attempt=envelope.attempt,
        resume_policy=_policy_from_wire(envelope.resume_policy),
        caller=scoped_caller(envelope.caller),
        reports_start=envelope.reports_start,
        reports_acceptance=envelope.reports_acceptance,
        is_background=envelope.background or (share is not None and share.is_background),
        http=http,
    )


def _policy_from_wire(wire: worker_pb2.ResumePolicy.ValueType) -> ResumePolicy:
    policy = _POLICIES_FROM_WIRE.get(wire)
    if policy is None:
        raise InvalidField("resume_policy", f"must be EXACT, FAST or NEVER (got {wire})")
    return policy


def generation_id_from_wire(generation_id: bytes) -> bytes:
    """Validate the length of a request's `generation_id`, which all its retries share, and return it. Raises InvalidField."""
    if len(generation_id) != GENERATION_ID_BYTES:
        raise InvalidField("generation_id", f"must be {GENERATION_ID_BYTES} bytes (got {len(generation_id)})")
    return generation_id


def generated_from_wire(wire: worker_pb2.Generated) -> Generated:
    """Decode the output that a client received before its request failed over to this worker. Raises InvalidField."""
    is_approximate = wire.exactness == worker_pb2.EXACTNESS_APPROXIMATE
    return Generated(
        text=wire.text,
        tokens=wire.tokens,
        fingerprint=wire.fingerprint,
        resumes=wire.resumes,
        approximate_because=(wire.approximate_because or UNKNOWN_REASON) if is_approximate else "",
        handed_over_s=wire.handed_over_s if wire.HasField("handed_over_s") else None,
        handed_over_by=wire.handed_over_by,
    )


def generation_event_to_wire(event: GenerationEvent) -> worker_pb2.ForwardResponse:
    match event:
        case HttpChunk():
            response = worker_pb2.ForwardResponse()
            chunk = response.http
            chunk.body, chunk.tokens, chunk.stream = event.body, event.tokens, event.is_stream
            if event.status:
                chunk.status, chunk.continuation = event.status, event.is_continuation
                chunk.headers.extend([part for header in event.headers for part in header])
            return response
        case AcceptedEvent():
            return worker_pb2.ForwardResponse(accepted=_accepted_to_wire(event))
        case Progress():
            return worker_pb2.ForwardResponse(progress=_progress_to_wire(event))
        case StartedEvent(fingerprint, because):
            started = worker_pb2.GenerationStarted(fingerprint=fingerprint, exactness=_exactness(because), approximate_because=because)
            return worker_pb2.ForwardResponse(started=started)
        case CompletedEvent():
            return worker_pb2.ForwardResponse(completion=_completion_to_wire(event))


def _progress_to_wire(status: Progress) -> worker_pb2.Progress:
    return worker_pb2.Progress(
        phase=GENERATION_PHASES[status.phase],
        ahead=status.ahead,
        fraction=status.fraction,
        eta_s=status.eta_s,
        fetched_bytes=status.fetched_bytes,
        fetch_total_bytes=status.fetch_total_bytes,
    )


def _exactness(approximate_because: str) -> worker_pb2.Exactness.ValueType:
    return worker_pb2.EXACTNESS_APPROXIMATE if approximate_because else worker_pb2.EXACTNESS_EXACT


def _accepted_to_wire(accepted: AcceptedEvent) -> worker_pb2.GenerationAccepted:
    return worker_pb2.GenerationAccepted(
        request_id=accepted.request_id,
        worker_id=accepted.worker_id,
        cache_result=CACHE_RESULTS[accepted.cache_result],
        queue_position=accepted.queue_position,
        fingerprint=accepted.fingerprint,
        model=accepted.model,
        is_waiting=accepted.is_waiting,
    )


def _completion_to_wire(completed: CompletedEvent) -> worker_pb2.Completion:
    return worker_pb2.Completion(
        finish_reason=FINISH_REASONS[completed.reason],
        usage=worker_pb2.Usage(
            prompt_tokens=completed.prompt_tokens,
            completion_tokens=completed.completion_tokens,
            cached_tokens=completed.cached_tokens,
            is_estimate=completed.is_estimate,
        ),
        timings=_times_to_wire(completed.times),
        cache_result=CACHE_RESULTS[completed.cache_result],
        resumes=completed.resumes,
        exactness=_exactness(completed.approximate_because),
        approximate_because=completed.approximate_because,
    )


def _times_to_wire(times: PhaseTimes) -> worker_pb2.Timings:
    return worker_pb2.Timings(
        queued_s=times.queued_s, load_s=times.load_s, prefill_s=times.prefill_s, decode_s=times.decode_s, restart_s=times.restart_s
    )
