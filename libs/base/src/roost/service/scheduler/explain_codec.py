"""Look up decision records and convert them to protobuf."""

from __future__ import annotations

from dataclasses import asdict

from roost.cluster.errors import RoostError, UnknownRequest
from roost.cluster.names import check_request_id
from roost.placement.decider import Decider
from roost.placement.decision import Cost
from roost.placement.explain.records import Considered, DecisionRecord
from roost.service.codec.decisions import decision_to_wire, request_to_wire
from roost.service.codec.workers import CACHE_RESULTS, PHASES
from roost.service.errors import to_refusal
from roost.service.scheduler.state_codec import skipped_worker_to_wire
from roost.v1 import scheduler_pb2, state_pb2


def request_id_from_wire(wire: scheduler_pb2.ExplainDecisionRequest) -> str:
    """Return the id of the request to explain; empty means the latest decisions. Raises InvalidField."""
    return check_request_id(wire.request_id)


def find_records(decider: Decider, request_id: str) -> tuple[DecisionRecord, ...]:
    """Return a request's recorded decisions in order, or the latest decisions for an empty id. Raises UnknownRequest."""
    records = decider.records
    if not request_id:
        return () if records is None else records.last()
    found = () if records is None else records.of(request_id)
    if not found:
        raise UnknownRequest(request_id, 0 if records is None else records.capacity)
    return found


def record_to_wire(record: DecisionRecord, plane: scheduler_pb2.Plane.ValueType, *, wall_offset_s: float) -> scheduler_pb2.DecisionRecord:
    """Encode a decision record. `wall_offset_s` is Unix time minus the scheduler's clock."""
    result = record.result
    is_rejected = isinstance(result, RoostError)
    return scheduler_pb2.DecisionRecord(
        decided_at=record.decided_at + wall_offset_s,
        request=request_to_wire(record.request),
        response=None if isinstance(result, RoostError) else decision_to_wire(result, plane),
        refusal=to_refusal(result) if isinstance(result, RoostError) else None,
        considered=() if is_rejected else [_considered(each, record) for each in record.considered],
        outcome=state_pb2.CACHE_RESULT_UNSPECIFIED if record.outcome is None else CACHE_RESULTS[record.outcome],
        settled_after_s=0.0 if record.outcome is None else record.settled_at - record.decided_at,
        passed_over=[skipped_worker_to_wire(each, record.decided_at) for each in record.skipped],
        waited_s=record.waited_s,
    )


def _considered(each: Considered, record: DecisionRecord) -> scheduler_pb2.ConsideredWorker:
    state = each.entry.state
    status = state.models.get(record.request.model)
    return scheduler_pb2.ConsideredWorker(
        worker_id=state.node_id,
        phase=state_pb2.MODEL_PHASE_UNSPECIFIED if status is None else PHASES[status.phase],
        queue_depth=state.queue_depth,
        busy_slots=state.busy_slots,
        slots=state.slots,
        gpu_utilization=state.gpu_utilization,
        reserved=each.reserved,
        reserved_for_model=each.reserved_here,
        memory_used_bytes=state.memory_used_bytes,
        memory_capacity_bytes=state.memory_capacity_bytes,
        view_age_s=each.entry.age_s(record.decided_at),
        cost=None if each.cost is None else _cost(each.cost),
    )


def _cost(cost: Cost) -> scheduler_pb2.DecisionCost:
    return scheduler_pb2.DecisionCost(**asdict(cost))
