"""What the router takes and yields, and its form in worker.proto. Enum values from a newer worker become "unknown"."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, TypedDict

from roost.client.results import Decision
from roost.cluster.decision import Action
from roost.cluster.errors import InvalidField
from roost.cluster.limits import MAX_WAITED_S
from roost.cluster.names import check_model_name
from roost.flow.effects import CallWorker, Pause
from roost.flow.stream_events import (
    Accepted,
    Completed,
    Exactness,
    FinishReason,
    Phase,
    Progress,
    Resumed,
    ResumePolicy,
    Started,
    Timings,
    Usage,
)
from roost.infra.codec.workers import CACHE_RESULT_OF
from roost.relay.routes import HttpChunk, HttpRequest
from roost.relay.stream_rules import Mobility, mobility_of
from roost.v1 import worker_pb2

MAX_INT32: Final = 2**31 - 1
# The options that are fields of the envelope as they are.
_WIRE_OPTIONS: Final = frozenset(
    {
        "asked_priority", "background", "caller", "max_tokens", "owner", "priority", "reports_acceptance", "reports_start", "tenant",
        "tenant_weight", "traceparent",
    }
)  # fmt: skip
_PHASES = {
    worker_pb2.GENERATION_PHASE_QUEUED: Phase.QUEUED,
    worker_pb2.GENERATION_PHASE_LOADING: Phase.LOADING,
    worker_pb2.GENERATION_PHASE_PREFILL: Phase.PREFILL,
    worker_pb2.GENERATION_PHASE_DECODE: Phase.DECODE,
}
_EXACTNESS = {worker_pb2.EXACTNESS_EXACT: Exactness.EXACT, worker_pb2.EXACTNESS_APPROXIMATE: Exactness.APPROXIMATE}
_EXACTNESS_TO_WIRE = {exactness: wire for wire, exactness in _EXACTNESS.items()}
_RESUME_POLICIES = {
    ResumePolicy.EXACT: worker_pb2.RESUME_POLICY_EXACT,
    ResumePolicy.FAST: worker_pb2.RESUME_POLICY_FAST,
    ResumePolicy.NEVER: worker_pb2.RESUME_POLICY_NEVER,
}
_FINISH_REASONS = {
    worker_pb2.FINISH_REASON_STOP: FinishReason.STOP,
    worker_pb2.FINISH_REASON_LENGTH: FinishReason.LENGTH,
    worker_pb2.FINISH_REASON_TOOL_CALLS: FinishReason.TOOL_CALLS,
    worker_pb2.FINISH_REASON_CONTENT_FILTER: FinishReason.CONTENT_FILTER,
}


@dataclass(slots=True)
class Forward:
    """An HTTP request for a model.

    `prompt_start` is its prompt, or the start of it, and `session` the client's name for the conversation. Both only guide routing.

    `sent_text` is called before each attempt. It returns the output already streamed to the user and its token count, or ("", 0), so that a
    retry can continue from there.
    """

    http: HttpRequest
    prompt_start: bytes = b""
    sent_text: Callable[[], tuple[str, int]] = lambda: ("", 0)
    session: str = ""

    @property
    def mobility(self) -> Mobility:
        """How the response could move, as far as the request shows."""
        return mobility_of(can_continue=self.http.can_continue, is_repeatable=self.http.is_deterministic)


class RouteOptions(TypedDict, total=False):
    """How a request is queued and retried.

    - `max_tokens`: the body's limit on output tokens, from which its run time is predicted.
    - `max_attempts`: the most workers to try; default 4.
    - `timeout_s`: the total time, including queueing and retries. A request not expected to finish in time gets DeadlineImpossible.
    - `allow_queueing`: let the request wait in the scheduler if that beats every worker available now; default True.
    - `on_pause`: called before each backoff between scheduling attempts.
    - `resume`: how another worker continues the output if the worker dies after the first token; default FAST.
    - `silence_s`: how long a worker may be silent before it counts as lost; default 3, minimum 1.5.
    - `tenant`: the tenant to act for; only gateways and administrators may set it.
    - `owner`: whose prompt caches to use; default: the tenant's or the caller's. Only gateways and operators can name another's.
    - `tenant_weight`: that tenant's fair share of a worker, relative to other tenants; workers ignore it from other callers.
    - `asked_priority`: the requested priority, if the tenant's limit lowered it to `priority`.
    - `caller`: who the request is sent for, such as an API key's name; see `Router.expire_model`.
    - `traceparent`: the W3C trace context under which schedulers and workers export their spans.
    - `unfit_models`: if the request names a group, its models that must not get it.
    - `reports_acceptance`: the worker sends Accepted once it has queued the request.
    - `reports_start`: the worker reports whether the request has to wait (`Accepted.is_waiting`), and then its start at once (Progress).
    - `background`: use only capacity that other requests leave. Output that could not be continued arrives once it is complete.
    - `background_wait_s`: how long such a request may wait before it gets NoCapacity; default 12 hours, on top of the default timeout.
    """

    max_tokens: int
    priority: int
    request_id: str
    max_attempts: int
    timeout_s: float | None
    allow_queueing: bool
    on_pause: Callable[[Pause], None]
    resume: ResumePolicy
    silence_s: float
    tenant: str
    tenant_weight: float
    owner: str
    asked_priority: int
    caller: str
    traceparent: str
    unfit_models: tuple[str, ...]
    reports_acceptance: bool
    reports_start: bool
    background: bool
    background_wait_s: float


@dataclass(frozen=True, slots=True)
class Scheduled:
    """Event: a worker was chosen. `attempt` starts at 1. `previous` describes why the previous attempt failed, if any."""

    decision: Decision
    attempt: int
    previous: str = ""


Event = Scheduled | Accepted | Progress | Resumed | Completed
"""What the router yields beside the chunks of the response."""


def envelope_of(model: str, request_id: str, generation_id: bytes, options: RouteOptions) -> worker_pb2.RequestEnvelope:
    """Build what all attempts at a request have in common. Raises InvalidField for values that cannot be encoded."""
    for name, number in (("max_tokens", options.get("max_tokens", 0)), ("priority", options.get("priority", 0))):
        if not 0 <= number <= MAX_INT32:
            raise InvalidField(name, f"must be 0-{MAX_INT32} (got {number})")
    given: dict[str, Any] = {name: option for name, option in options.items() if name in _WIRE_OPTIONS}
    try:
        return worker_pb2.RequestEnvelope(
            request_id=request_id,
            model=check_model_name(model),
            generation_id=generation_id,
            resume_policy=_RESUME_POLICIES[options.get("resume", ResumePolicy.FAST)],
            **given,
        )
    except UnicodeEncodeError as error:
        raise InvalidField("request", f"has text that is not valid Unicode: {error.object[:40]!r}") from error


def attempt_to_wire(
    forward: Forward, envelope: worker_pb2.RequestEnvelope, call: CallWorker[Decision], now: float
) -> worker_pb2.ForwardRequest:
    """Build one attempt's request, with the scheduler's decision and any output that the worker should continue."""
    http, decision = forward.http, call.decision
    envelope.request_id, envelope.decision_id = decision.request_id, decision.decision_id
    envelope.model = decision.model or envelope.model
    envelope.waited_s, envelope.waited_for_load = call.waited_s, decision.waited_for_load
    envelope.spare_copies[:] = decision.spare_copies
    envelope.cache_peer = decision.cache_peer
    envelope.replica = decision.replica
    envelope.starts_replica = decision.replica > 0 and decision.action is not Action.SERVE
    envelope.attempt, envelope.time_left_s = call.attempt, call.time_left_s
    wire = worker_pb2.ForwardRequest(
        envelope=envelope,
        method=http.method,
        path=http.path,
        headers=[part for header in http.headers for part in header],
        body=http.body,
        stream=http.is_stream,
        continuable=http.can_continue,
        deterministic=http.is_deterministic,
        generate_defaults=http.has_generate_defaults,
        forwards_priority=http.server_priority > 0,
    )
    text, tokens = forward.sent_text()
    if text:
        generated = wire.envelope.generated
        generated.text, generated.tokens = text, tokens
        if (earlier := call.resumes) is not None:
            generated.fingerprint, generated.resumes = earlier.fingerprint, earlier.resumes
            generated.exactness = _EXACTNESS_TO_WIRE.get(earlier.exactness, worker_pb2.EXACTNESS_UNSPECIFIED)
            generated.approximate_because = earlier.approximate_because
            if earlier.handed_over_at is not None:
                generated.handed_over_by = earlier.left_worker
                generated.handed_over_s = min(MAX_WAITED_S, max(0.0, now - earlier.handed_over_at))
    return wire


def event_from_wire(response: worker_pb2.ForwardResponse) -> Accepted | Started | Progress | HttpChunk | Completed | None:
    """Decode a worker's message, or return None for an event type from a newer worker."""
    match response.WhichOneof("event"):
        case "http":
            return _chunk_from_wire(response.http)
        case "accepted":
            return _accepted_from_wire(response.accepted)
        case "started":
            return _started_from_wire(response.started)
        case "progress":
            return _progress_from_wire(response.progress)
        case "completion":
            return _completed_from_wire(response.completion)
    return None


def _chunk_from_wire(wire: worker_pb2.HttpChunk) -> HttpChunk:
    if not wire.status:
        return HttpChunk(wire.body, wire.tokens, wire.stream)
    flat = wire.headers[:]
    return HttpChunk(wire.body, wire.tokens, wire.stream, wire.status, tuple(zip(flat[::2], flat[1::2], strict=False)), wire.continuation)


def _accepted_from_wire(wire: worker_pb2.GenerationAccepted) -> Accepted:
    return Accepted(
        wire.request_id,
        wire.worker_id,
        CACHE_RESULT_OF.get(wire.cache_result),
        wire.queue_position,
        wire.fingerprint,
        wire.model,
        wire.is_waiting,
    )


def _started_from_wire(wire: worker_pb2.GenerationStarted) -> Started:
    return Started(wire.fingerprint, _EXACTNESS.get(wire.exactness, Exactness.UNKNOWN), wire.approximate_because)


def _progress_from_wire(wire: worker_pb2.Progress) -> Progress:
    return Progress(
        _PHASES.get(wire.phase, Phase.UNKNOWN), wire.ahead, wire.fraction, wire.eta_s, wire.fetched_bytes, wire.fetch_total_bytes
    )


def _completed_from_wire(wire: worker_pb2.Completion) -> Completed:
    return Completed(
        finish_reason=_FINISH_REASONS.get(wire.finish_reason, FinishReason.UNKNOWN),
        usage=Usage(wire.usage.prompt_tokens, wire.usage.completion_tokens, wire.usage.cached_tokens, wire.usage.is_estimate),
        timings=Timings(wire.timings.queued_s, wire.timings.load_s, wire.timings.prefill_s, wire.timings.decode_s),
        cache=CACHE_RESULT_OF.get(wire.cache_result),
        resumes=wire.resumes,
        exactness=_EXACTNESS.get(wire.exactness, Exactness.UNKNOWN),
        approximate_because=wire.approximate_because,
    )
