"""Convert the values of a sidecar's gossiped keys to and from protobuf. Decoding raises only InvalidField."""

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Final

from google.protobuf.message import DecodeError, Message

from roost.cluster.conversations import HeldConversation
from roost.cluster.errors import InvalidField
from roost.cluster.memory.pool_checks import MAX_POOLS
from roost.cluster.memory.pools import MemoryPool
from roost.cluster.models.tiers import FetchRates, StoredModel
from roost.cluster.replica import as_replica, from_wire_name
from roost.cluster.report_fields import GOSSIPED, WIRE_NAMES
from roost.cluster.worker_state import CatalogueModel, GpuSource, Liveness, ModelFailure, ModelStatus, ModelTiming
from roost.gossip.core.records import (
    CATALOGUE,
    CONVERSATION,
    COUNTERS,
    DEMAND,
    FAILING,
    MODEL,
    POOL,
    RATES,
    REPLICA,
    SIDECAR,
    STORED,
    TIMING,
    WORKER,
    CountersRecord,
    DemandRecord,
    Record,
    SidecarRecord,
    WorkerRecord,
)
from roost.gossip.protocol.state.cold_state import MAX_COLD_VALUE_BYTES
from roost.infra.codec.addresses import check_addresses
from roost.infra.codec.catalogue import catalogue_model_from_wire, catalogue_model_to_wire
from roost.infra.codec.conversations import conversation_from_wire, conversation_to_wire
from roost.infra.codec.memory_pools import footprint_to_wire, pool_from_wire, pool_to_wire
from roost.infra.codec.storage import rates_from_wire, rates_to_wire, stored_model_from_wire, stored_model_to_wire
from roost.infra.codec.workers import (
    GPU_SOURCE_OF,
    GPU_SOURCES,
    PHASES,
    counters_from_wire,
    counters_to_wire,
    model_from_wire,
    speeds_to_wire,
    tasks_to_wire,
    timing_from_wire,
    typical_to_wire,
    work_to_wire,
)
from roost.v1 import gossip_pb2, messages_pb2

PRESENCES: Final[Mapping[Liveness, gossip_pb2.WorkerPresence.ValueType]] = {
    Liveness.LIVE: gossip_pb2.WORKER_PRESENCE_HERE,
    Liveness.SUSPECT: gossip_pb2.WORKER_PRESENCE_AWAY,
    Liveness.DEAD: gossip_pb2.WORKER_PRESENCE_GONE,
}
_LIVENESS_OF: Final = {presence: liveness for liveness, presence in PRESENCES.items()}
_WORKER_SCALARS: Final = [WIRE_NAMES[name] for name in GOSSIPED]


def record_to_bytes(record: Record) -> bytes:
    """Encode a record deterministically: equal records give equal bytes in every process."""
    wire = _to_wire(record)
    if isinstance(wire, gossip_pb2.WorkerRecord) and wire.ByteSize() > MAX_COLD_VALUE_BYTES:  # the worker has very long addresses
        wire.gpu_names = wire.gpu_problem = ""
    if isinstance(wire, messages_pb2.CatalogueModel) and wire.ByteSize() > MAX_COLD_VALUE_BYTES:  # the model has very long names
        wire.why_too_large = ""
    return wire.SerializeToString(deterministic=True)


def _to_wire(record: Record) -> Message:  # noqa: C901, PLR0911  # one for each kind
    match record:
        case SidecarRecord(grpc_address, grpc_peer_address):
            return gossip_pb2.SidecarRecord(grpc_address=grpc_address, grpc_peer_address=grpc_peer_address)
        case CountersRecord(counters):
            return gossip_pb2.CountersRecord(counters=counters_to_wire(counters))
        case ModelTiming():
            return gossip_pb2.TimingRecord(
                service_time_s=record.service_time_s,
                load_time_s=record.load_time_s,
                prompt_token_s=record.prompt_token_s,
                service_samples=record.service_samples,
                wake_time_s=record.wake_time_s,
                unload_time_s=record.unload_time_s,
                kv_token_bytes=record.kv_token_bytes,
                keeps_kv_in_ram=record.keeps_kv_in_ram,
                checkpoint_tokens=record.checkpoint_tokens,
                speeds=speeds_to_wire(record.speeds),
                typical=typical_to_wire(record.typical),
                load_doubtful=record.is_load_doubtful,
            )
        case DemandRecord(rate_per_s):
            return gossip_pb2.AskedRecord(rate_per_s=rate_per_s)
        case ModelFailure(failed_loads, lost_calls, why, may_be_healthy):
            return gossip_pb2.FailingRecord(failed_loads=failed_loads, lost_calls=lost_calls, why=why, silent=may_be_healthy)
        case MemoryPool():
            return pool_to_wire(record)
        case StoredModel():
            return stored_model_to_wire("", record)
        case HeldConversation():
            return conversation_to_wire(record)
        case FetchRates():
            return rates_to_wire(record)
        case CatalogueModel():
            wire = catalogue_model_to_wire(record)
            wire.ClearField("name")
            return wire
        case ModelStatus():
            return gossip_pb2.ResidencyRecord(
                phase=PHASES[record.phase],
                size_bytes=record.size_bytes,
                pinned=record.is_pinned,
                ready_in_s=record.ready_in_s,
                in_use=record.in_flight > 0,
                requests=record.in_flight if record.in_flight > 1 else 0,
                max_parallel=record.max_parallel,
                background=record.background,
                protected=record.is_protected,
                tasks=None if record.tasks is None else tasks_to_wire(record.tasks),
                work=work_to_wire(record.work),
                lone=record.is_lone,
                overdue_s=record.overdue_s,
                eviction_rank=record.eviction_rank,
                footprint=None if record.footprint is None else footprint_to_wire(record.footprint),
            )
        case WorkerRecord():
            return gossip_pb2.WorkerRecord(
                presence=PRESENCES[record.presence],
                gpu_source=GPU_SOURCES[record.gpu_source],
                catalogue_models=record.catalogue_models or 0,
                has_catalogue=record.catalogue_models is not None,
                pools=record.pools,
                **dict(zip(_WORKER_SCALARS, record.scalars, strict=True)),
            )


def record_from_bytes(key: str, data: bytes) -> Record | None:
    """Decode the value of one gossiped key. Return None if only a newer Roost version would understand it. Raises InvalidField."""
    kind, slash, name = key.partition("/")
    read = _READ.get(kind + slash)
    try:
        return None if read is None else read(data, name)
    except DecodeError as error:
        raise InvalidField("record", f"{key!r} cannot be decoded") from error


def _residency(data: bytes, name: str) -> ModelStatus:
    message = gossip_pb2.ResidencyRecord.FromString(data)
    replica = as_replica(from_wire_name(name))
    status = model_from_wire(
        messages_pb2.ModelStatus(
            name=replica.model,
            phase=message.phase,
            size_bytes=message.size_bytes,
            pinned=message.pinned,
            ready_in_s=message.ready_in_s,
            in_flight=message.requests or int(message.in_use),
            max_parallel=message.max_parallel,
            background=message.background,
            protected=message.protected,
            lone=message.lone,
            overdue_s=message.overdue_s,
            eviction_rank=message.eviction_rank,
            tasks=message.tasks if message.HasField("tasks") else None,
            work=message.work if message.HasField("work") else None,
            footprint=message.footprint if message.HasField("footprint") else None,
        ),
        MAX_POOLS,  # the worker's own number is in another record
    )
    return status if replica.number == 1 else replace(status, number=replica.number)


def _pool(data: bytes, _name: str) -> MemoryPool:
    return pool_from_wire(messages_pb2.MemoryPool.FromString(data))


def _stored(data: bytes, name: str) -> StoredModel | None:
    model = messages_pb2.StoredModel.FromString(data)
    model.name = name
    return stored_model_from_wire(model, MAX_POOLS)


def _conversation(data: bytes, _name: str) -> HeldConversation:
    return conversation_from_wire(messages_pb2.HeldConversation.FromString(data))


def _rates(data: bytes, _name: str) -> FetchRates:
    return rates_from_wire(messages_pb2.FetchRates.FromString(data))


def _timing(data: bytes, _name: str) -> ModelTiming:
    return timing_from_wire(gossip_pb2.TimingRecord.FromString(data))


def _demand(data: bytes, _name: str) -> DemandRecord:
    return DemandRecord(gossip_pb2.AskedRecord.FromString(data).rate_per_s)


def _failing(data: bytes, _name: str) -> ModelFailure:
    message = gossip_pb2.FailingRecord.FromString(data)
    return ModelFailure(message.failed_loads, message.lost_calls, message.why, message.silent)


def _model(data: bytes, name: str) -> CatalogueModel:
    model = messages_pb2.CatalogueModel.FromString(data)
    model.name = name
    return catalogue_model_from_wire(model)


def _sidecar(data: bytes, _name: str) -> SidecarRecord:
    message = gossip_pb2.SidecarRecord.FromString(data)
    return SidecarRecord(message.grpc_address, message.grpc_peer_address)


def _counters(data: bytes, _name: str) -> CountersRecord:
    return CountersRecord(counters_from_wire(gossip_pb2.CountersRecord.FromString(data).counters))


def _worker(data: bytes, _name: str) -> WorkerRecord:
    wire = gossip_pb2.WorkerRecord.FromString(data)
    presence = _LIVENESS_OF.get(wire.presence)
    if presence is None:
        raise InvalidField("presence", f"is unknown to this version (got {wire.presence})")
    check_addresses(wire)
    wire.slots = wire.slots or 1
    return WorkerRecord(
        presence,
        tuple([getattr(wire, name) for name in _WORKER_SCALARS]),
        GPU_SOURCE_OF.get(wire.gpu_source, GpuSource.UNKNOWN),
        wire.catalogue_models if wire.has_catalogue else None,
        wire.pools,
    )


_READ: Final[Mapping[str, Callable[[bytes, str], Record | None]]] = {
    WORKER: _worker,
    SIDECAR: _sidecar,
    COUNTERS: _counters,
    MODEL: _residency,
    REPLICA: _residency,
    TIMING: _timing,
    CATALOGUE: _model,
    FAILING: _failing,
    DEMAND: _demand,
    POOL: _pool,
    STORED: _stored,
    RATES: _rates,
    CONVERSATION: _conversation,
}


def sidecar_of(records: Mapping[str, bytes]) -> SidecarRecord:
    """Read a sidecar's gRPC addresses from its gossiped records. The addresses are empty if the record is missing or unreadable."""
    try:
        return _sidecar(records.get(SIDECAR, b""), "")
    except DecodeError:
        return SidecarRecord()


def presence_of(records: Mapping[str, bytes]) -> gossip_pb2.WorkerPresence.ValueType:
    """Read from a sidecar's gossiped records whether its worker is connected to it, as a protobuf enum."""
    try:
        return gossip_pb2.WorkerRecord.FromString(records.get(WORKER, b"")).presence
    except DecodeError:
        return gossip_pb2.WORKER_PRESENCE_UNSPECIFIED
