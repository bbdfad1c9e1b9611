"""Convert scheduling requests and decisions to and from protobuf. `*_from_wire` raises InvalidField with the proto field name."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from roost.cluster.decision import MAX_EXCLUDED, NO_WORKERS, Action, Decision, LastWorker, PlacementRequest, Tenant
from roost.cluster.errors import InvalidField
from roost.cluster.models.groups import MAX_MEMBERS
from roost.cluster.names import check_model_name, check_priority, check_worker_name
from roost.cluster.prefix import TextBytes
from roost.cluster.replica import replicas_to_wire
from roost.infra.codec.lengths import check_length
from roost.v1 import messages_pb2, scheduler_pb2, worker_pb2

ACTIONS: Final[Mapping[Action, scheduler_pb2.Action.ValueType]] = {
    Action.SERVE: scheduler_pb2.ACTION_SERVE,
    Action.COLD_START: scheduler_pb2.ACTION_COLD_START,
    Action.MIGRATE: scheduler_pb2.ACTION_MIGRATE,
}
MAX_LAST_ADDRESS: Final = 512
MAX_OWNER: Final = 128  # characters
ACTION_OF: Final = {number: action for action, number in ACTIONS.items()}


def request_from_wire(wire: scheduler_pb2.ScheduleRequest, fallback_id: str = "") -> PlacementRequest:
    """Decode a scheduling request from protobuf. `fallback_id` is used if the message has no request_id. Raises InvalidField."""
    excluded = wire.excluded_workers
    if excluded:
        check_length("excluded_workers", len(excluded), MAX_EXCLUDED)
        for name in excluded:
            check_worker_name(name, "excluded_workers")
    prefix = tuple(wire.prefix_blocks[:])  # see `workers.bounded_list`
    has_conversation = bool(prefix or wire.session)
    request = PlacementRequest(  # hot path: keyword arguments are slower, and `replace` much slower
        wire.request_id or fallback_id,
        wire.model_required,
        wire.priority,
        wire.prompt_tokens,
        wire.max_tokens,
        wire.deadline_s,
        frozenset(excluded) if excluded else NO_WORKERS,
        wire.allow_queueing,
        prefix,
        prefix_bytes=TextBytes(wire.prefix_bytes if has_conversation else 0),
        session=wire.session,
        last_worker=_last_worker_from_wire(wire) if has_conversation else None,
        input_bytes=TextBytes(wire.input_bytes),
        owner=stated_owner(wire) if wire.HasField("owner") else None,
    )
    if wire.background:
        request = replace(request, is_background=True, is_continued=wire.continued)
    if wire.failed_models:
        check_length("failed_models", len(wire.failed_models), MAX_MEMBERS)
        request = replace(request, failed_models=tuple([check_model_name(name, "failed_models") for name in wire.failed_models]))
    if not wire.tenant:
        return request
    tenant = Tenant(check_worker_name(wire.tenant, "tenant"))
    return replace(request, tenant=tenant, requested_priority=check_priority(wire.asked_priority, "asked_priority"))


def stated_owner(wire: scheduler_pb2.ScheduleRequest | worker_pb2.RequestEnvelope) -> str | None:
    """Return the owner that a request names, or None. It is not verified yet. Raises InvalidField."""
    if not wire.HasField("owner"):
        return wire.tenant or None
    owner = wire.owner
    if len(owner) > MAX_OWNER:
        raise InvalidField("owner", f"has {len(owner)} characters; at most {MAX_OWNER} are allowed")
    return owner


def _last_worker_from_wire(wire: scheduler_pb2.ScheduleRequest) -> LastWorker | None:
    if not wire.HasField("last_worker"):
        return None
    last = wire.last_worker
    check_worker_name(last.worker_id, "last_worker.worker_id")
    check_length("last_worker.address", len(last.address), MAX_LAST_ADDRESS)
    if last.model:
        check_model_name(last.model, "last_worker.model")
    return LastWorker(last.worker_id, last.address, last.model)


def request_to_wire(request: PlacementRequest) -> scheduler_pb2.ScheduleRequest:
    last = request.last_worker
    return scheduler_pb2.ScheduleRequest(
        request_id=request.request_id,
        model_required=request.model,
        priority=request.priority,
        prompt_tokens=request.prompt_tokens,
        max_tokens=request.max_tokens,
        deadline_s=request.deadline_s,
        excluded_workers=sorted(request.excluded) or None,  # an empty list takes time too
        allow_queueing=request.may_queue,
        prefix_blocks=request.prefix or None,
        prefix_bytes=request.prefix_bytes,
        input_bytes=request.input_bytes,
        session=request.session,
        tenant="" if request.tenant is None else request.tenant.name,
        owner=request.owner,
        asked_priority=request.requested_priority,
        failed_models=request.failed_models or None,
        background=request.is_background,
        continued=request.is_continued,
        last_worker=None if last is None else messages_pb2.LastWorker(worker_id=last.worker_id, address=last.address, model=last.model),
    )


def decision_to_wire(decision: Decision, plane: scheduler_pb2.Plane.ValueType) -> scheduler_pb2.ScheduleResponse:
    wire = scheduler_pb2.ScheduleResponse()
    write_decision(wire, decision, plane)
    return wire


def write_decision(wire: scheduler_pb2.ScheduleResponse, decision: Decision, plane: scheduler_pb2.Plane.ValueType) -> bool:
    """Write a scheduling decision into the existing protobuf message `wire`, which is faster than building a new one.

    Return whether the message can be reused without clearing it. It cannot if this decision set a field that the next may not overwrite.
    """
    wire.worker_id = decision.worker_id
    wire.action = ACTIONS[decision.action]
    wire.estimated_wait_time = decision.estimated_wait_s
    wire.reason = decision.reason
    wire.worker_address = decision.worker_address
    wire.worker_peer_address = decision.worker_peer_address
    wire.view_age_s = decision.view_age_s
    wire.decision_id = decision.decision_id
    wire.plane = plane
    wire.request_id = decision.request_id
    wire.policy = decision.policy
    wire.short_context_tokens = decision.short_context_tokens
    wire.replica = decision.replica
    if decision.decision_id and not (
        decision.waited_for_load or decision.spare_copies or decision.moves or decision.model or decision.cache_peer
    ):
        return True
    wire.waited_for_load = decision.waited_for_load
    wire.model, wire.has_fallback = decision.model, decision.has_fallback
    wire.cache_peer = decision.cache_peer
    wire.dry_run = not decision.decision_id
    wire.spare_copies.extend(replicas_to_wire(decision.spare_copies))
    for move in decision.moves:
        wire.moves.add(model=move.model, requests=move.requests, to_worker_id=move.to)
    return False
