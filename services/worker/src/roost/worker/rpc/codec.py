"""Convert between worker.proto messages and the worker's own types."""

from collections.abc import Mapping

from roost.cluster.errors import InvalidField
from roost.cluster.limits import GENERATION_ID_BYTES
from roost.cluster.prefix import NO_HASHES, PromptHashes, TextBytes
from roost.cluster.replica import victims_from_wire
from roost.flow.stream_events import FinishReason, Phase, Progress, ResumePolicy
from roost.relay.messages import HttpChunk, HttpRequest
from roost.service.codec.workers import CACHE_RESULTS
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
from roost.worker.requests.tenancy import TenantShare, scoped_caller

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
