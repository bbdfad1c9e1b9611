"""Convert protobuf responses to the client's result types. Enum values from a newer server become "unknown"."""

from collections.abc import Iterable

from roost.client.results import (
    ClusterState,
    Decision,
    ModelForecast,
    ModelSnapshot,
    PassedOverWorker,
    Plane,
    PlannedAction,
    PlannedStep,
    WorkerOutcome,
    WorkerSnapshot,
)
from roost.cluster.decision import Action, Move
from roost.cluster.values import attributes, copy_as
from roost.cluster.worker_state import MODEL_FLAGS, CatalogueModel, Liveness
from roost.infra.codec.catalogue import group_from_wire
from roost.infra.codec.decisions import ACTION_OF
from roost.infra.codec.workers import LIVENESSES, state_from_wire
from roost.infra.peer_network import address_to_dial
from roost.infra.process.slices import collect_in_slices
from roost.v1 import coordinator_pb2, scheduler_pb2

_PLANES = {scheduler_pb2.PLANE_CENTRAL: Plane.CENTRAL, scheduler_pb2.PLANE_GOSSIP: Plane.GOSSIP}
_LIVENESS = {number: liveness for liveness, number in LIVENESSES.items()}
_PLANNED = {
    coordinator_pb2.PLANNED_ACTION_LOAD: PlannedAction.LOAD,
    coordinator_pb2.PLANNED_ACTION_MOVE: PlannedAction.MOVE,
}


def decision_from_wire(wire: scheduler_pb2.ScheduleResponse) -> Decision:
    """Decode a scheduler's choice of worker. An action that this client does not know becomes COLD_START (the model must be loaded)."""
    return Decision(
        worker_id=wire.worker_id,
        action=ACTION_OF.get(wire.action, Action.COLD_START),
        estimated_wait_time=wire.estimated_wait_time,
        reason=wire.reason,
        worker_address=address_to_dial(wire.worker_address, wire.worker_peer_address),
        view_age_s=wire.view_age_s,
        decision_id=wire.decision_id,
        plane=_PLANES.get(wire.plane, Plane.UNKNOWN),
        request_id=wire.request_id,
        policy=wire.policy,
        waited_for_load=wire.waited_for_load,
        is_dry_run=wire.dry_run,
        moves=tuple(Move(move.model, move.requests, move.to_worker_id) for move in wire.moves),
        spare_copies=tuple(wire.spare_copies),
        model=wire.model,
        has_fallback=wire.has_fallback,
        cache_peer=wire.cache_peer,
        replica=wire.replica,
        short_context_tokens=wire.short_context_tokens,
    )


def _worker_from_wire(wire: scheduler_pb2.WorkerView) -> WorkerSnapshot:
    # Treat an unknown liveness as not schedulable.
    liveness = _LIVENESS.get(wire.liveness, Liveness.SUSPECT)
    return WorkerSnapshot(state_from_wire(wire.report), liveness, wire.age_s, wire.reservations, wire.namesake_address)


def _model_from_wire(wire: scheduler_pb2.ModelView) -> ModelSnapshot:
    entry = wire.model
    model = CatalogueModel(
        entry.name,
        entry.engine,
        entry.size_bytes,
        entry.simulated,
        entry.context_tokens,
        aliases=tuple(entry.aliases),
        download_bytes=entry.download_bytes,
        file_bytes=entry.file_bytes,
        why_too_large=entry.why_too_large,
        chosen_aliases=tuple(entry.chosen_aliases),
        base=entry.base,
        **attributes(entry, *MODEL_FLAGS),
        group=group_from_wire(entry),
    )
    passed_over = tuple(map(skipped_worker_from_wire, wire.passed_over))
    return ModelSnapshot(
        model,
        tuple(wire.ready_on),
        tuple(wire.loading_on),
        passed_over,
        wire.background_queued,
        wire.queued,
        wire.further_replicas,
        asleep_on=tuple(wire.asleep_on),
    )


def skipped_worker_from_wire(wire: scheduler_pb2.PassedOverWorker) -> PassedOverWorker:
    return PassedOverWorker(wire.worker_id, wire.why, wire.retry_in_s)


def cluster_state_from_wire(wire: scheduler_pb2.GetClusterStateResponse) -> ClusterState:
    """Decode the cluster state. Raises InvalidField if a worker's report is invalid."""
    return copy_as(
        ClusterState,
        wire,
        workers=tuple(_worker_from_wire(worker) for worker in wire.workers),
        models=tuple(_model_from_wire(model) for model in wire.models),
        plane=_PLANES.get(wire.plane, Plane.UNKNOWN),
    )


class ModelListDecoder:
    """Decodes successive model lists. A model that is unchanged since the last list keeps its snapshot."""

    def __init__(self) -> None:
        self._last: dict[bytes, ModelSnapshot] = {}

    async def decode(self, wires: Iterable[scheduler_pb2.ModelView]) -> tuple[ModelSnapshot, ...]:
        """Decode a list without blocking the event loop. Raises InvalidField."""
        decoded = await collect_in_slices(map(self._decode_model, wires))
        self._last = dict(decoded)
        return tuple(snapshot for _, snapshot in decoded)

    def _decode_model(self, wire: scheduler_pb2.ModelView) -> tuple[bytes, ModelSnapshot]:
        encoded = wire.SerializeToString()
        return encoded, self._last.get(encoded) or _model_from_wire(wire)


def planned_from_wire(wire: coordinator_pb2.PlannedStep) -> PlannedStep:
    return copy_as(
        PlannedStep,
        wire,
        action=_PLANNED.get(wire.action, PlannedAction.UNKNOWN),
        is_automatic=wire.automatic,
        elapsed_s=wire.outcome.elapsed_s if wire.HasField("outcome") else None,
    )


def forecast_from_wire(wire: coordinator_pb2.ModelForecast) -> ModelForecast:
    return copy_as(
        ModelForecast,
        wire,
        held_for_s=wire.held_for_s if wire.HasField("held_for_s") else None,
        loads_in_s=wire.loads_in_s if wire.HasField("loads_in_s") else None,
    )


def outcome_from_wire(wire: coordinator_pb2.WorkerOutcome) -> WorkerOutcome:
    return WorkerOutcome(wire.worker_id, wire.elapsed_s, wire.unchanged)
