"""Every field of a worker's report survives each encoding. A new field fails here until `FULL` sets it and the encodings carry it."""

import dataclasses
import inspect
import json
from collections.abc import Mapping
from dataclasses import replace

import pytest

from roost.cluster.conversations import HeldConversation
from roost.cluster.memory.pools import Footprint, MemoryPool
from roost.cluster.models.groups import ModelGroup
from roost.cluster.models.tiers import FetchRates, Sleeper, StorageTier, StoredModel, WeightsPlace
from roost.cluster.replica import Replica
from roost.cluster.work import ModelWork, ServerSpeeds, TypicalRequest
from roost.cluster.worker_state import (
    PRIORITIES,
    AgentTasks,
    CacheCounters,
    CacheResult,
    CatalogueModel,
    DecisionOutcome,
    GpuSource,
    Liveness,
    ModelFailure,
    ModelPhase,
    ModelStatus,
    ModelTiming,
    PromptCacheMiss,
    PromptCacheUse,
    ReportDelta,
    WorkerState,
)
from roost.gossip.core.conversation_records import ConversationRecords
from roost.gossip.core.records import records_of
from roost.gossip.core.remote_worker import RemoteWorker
from roost.gossip.protocol.state.cold_state import MAX_COLD_VALUE_BYTES
from roost.gossip.protocol.state.hot_state import Load
from roost.gossip.wire.record_format import record_from_bytes, record_to_bytes
from roost.infra.codec.report_deltas import ReportReader, delta_to_wire
from roost.infra.codec.workers import state_from_wire, state_to_wire
from roost.scheduler.recording.catalogue_json import catalogue_from_json, catalogue_to_json
from roost.scheduler.recording.state_json import state_from_json, state_to_json

FULL = WorkerState(
    "worker-1",
    models={
        "ready": ModelStatus(
            "ready",
            ModelPhase.READY,
            12,
            2,
            1,
            is_pinned=True,
            max_parallel=1,
            footprint=Footprint(1, 10, 2, (0,), (10,)),
            background=3,
            is_protected=True,
            tasks=AgentTasks(2, 1, 3, 4.0, 0.5, 0.75),
            work=ModelWork(1.5, 100, 1000, 2.5, 300, 0.5, 4.0),
            is_lone=True,
            overdue_s=16.0,
            eviction_rank=17,
        ),
        "loading": ModelStatus("loading", ModelPhase.LOADING, 3, ready_in_s=8.0),
    },
    queue_depth=1,
    gpu_utilization=0.5,
    timestamp=1000.0,
    epoch=7,
    sequence=2,
    address="host:1",
    memory_capacity_bytes=100,
    memory_used_bytes=20,
    slots=2,
    busy_slots=2,
    queue_by_priority=(1, *[0] * (PRIORITIES - 1)),
    timings={
        "ready": ModelTiming(
            1.0,
            2.0,
            0.25,
            5,
            3.0,
            4.0,
            64,
            keeps_kv_in_ram=True,
            checkpoint_tokens=512,
            speeds=ServerSpeeds(0.5, 0.25, 2.0, 1.0),
            typical=TypicalRequest(3, 9.0, 8.0, 7.0, 0.5, 6.0, 3.0),
            is_load_doubtful=True,
        )
    },
    is_draining=True,
    preempts_background=True,
    reports_conversations=True,
    copy_bytes_per_s=5,
    conversations={9: HeldConversation(9, "ready", 3, 1024, (1, 2), 300, 2**64 - 1, is_saved=True, evicted_bytes=512)},
    gpu_source=GpuSource.NVML,
    shared_ram_id="machine",
    shared_ram_bytes=90,
    gpu_state="lost",
    readiness="blocked",
    readiness_problem="it fails",
    owed_models="a\nb",
    reach="relay",
    reach_problem="refused",
    gpu_names="card",
    gpu_problem="gpu1: GPU is lost",
    catalogue=(
        CatalogueModel(
            "ready",
            "command",
            12,
            True,
            4096,
            2.0,
            ("alias",),
            1,
            2,
            60.0,
            Footprint(1, 10, 2, (), (10,)),
            11,
            "base",
            True,
            lacks_pictures=True,
            is_variant=True,
            is_builtin=True,
            cannot_run=True,
            can_think=True,
            adds_stop=True,
            is_found=True,
            cannot_generate=True,
            lacks_gpu=True,
            can_replicate=True,
            is_auto_sized=True,
            file_bytes=7,
            why_too_large="it is",
            chosen_aliases=("chosen",),
        ),
        CatalogueModel("some", "group", 0, group=ModelGroup(("a", "b"), 2.0, (3.0, 1.0))),
    ),
    outcomes=(
        DecisionOutcome("decision", CacheResult.JOIN, PromptCacheUse(400, 20, PromptCacheMiss("expired", "it had expired", 300, 0.5))),
    ),
    cache=CacheCounters(1, 2, 3, 4, 5),
    failing={"broken": ModelFailure(1, 2, "why", True)},
    http_address="host:2",
    peer_address="host:3",
    pools=(MemoryPool("host", 40, 6), MemoryPool("gpu0", 60, 14, 70, 5, 0.5, "card")),
    stored={
        "asleep": StoredModel(
            StorageTier.ASLEEP, 5, footprint=Footprint(1, 4, 1, (0,), (4,)), sleeper=Sleeper(WeightsPlace.DISK, 9, True, True, 0.5)
        ),
        "loading": StoredModel(StorageTier.FETCHING, 3, 1),
    },
    fetch_rates=FetchRates(1024.0, 2048.0),
)
EMPTY = WorkerState("worker-1", epoch=7, sequence=1, pools=(MemoryPool("host", 1), MemoryPool("gpu0", 1)))
BOUNDS = {"catalogue.min_copies", "catalogue.max_copies", "catalogue.cold_start_worth_s"}  # a scheduler takes these from its own file
PER_REQUEST = {  # these change too fast to gossip
    "sequence",
    "queue_by_priority",
    "models.in_flight",
    "models.queued",
    "models.work.batch_tokens",
    "outcomes.decision_id",
    "outcomes.cache_result",
    *(f"outcomes.prompt_cache.{name}" for name in ("prompt_tokens", "cached_tokens")),
    *(f"outcomes.prompt_cache.miss.{name}" for name in ("reason", "why", "tokens", "lost_s")),
}


def leaves(value, path=""):
    """Yield the path, value and default of every field, at any depth."""
    if dataclasses.is_dataclass(value) or hasattr(value, "_fields"):
        for name, parameter in inspect.signature(type(value)).parameters.items():
            inner = list(leaves(getattr(value, name), f"{path}{name}."))
            yield from inner or [(f"{path}{name}", getattr(value, name), parameter.default)]
    elif isinstance(value, Mapping | tuple):
        for item in [value[key] for key in sorted(value)] if isinstance(value, Mapping) else value:
            yield from leaves(item, path)


def values_by_path(state):
    values = {}
    for path, value, _ in leaves(replace(state, changes=None)):
        values.setdefault(path, []).append(value)
    return values


def through_protobuf():
    return state_from_wire(delta_to_wire(FULL))


def through_a_delta():
    reader = ReportReader()
    reader.read(state_to_wire(EMPTY))
    changes = ReportDelta(EMPTY.sequence, tuple(FULL.models), tuple(FULL.timings), FULL.models, FULL.timings, FULL.pinned_bytes)
    wire = delta_to_wire(replace(FULL, changes=changes), EMPTY)
    assert wire.base_sequence
    return reader.read(wire)


def through_a_recording():
    fields, rows = json.loads(json.dumps([state_to_json(FULL, EMPTY), catalogue_to_json(FULL.catalogue)]))
    return state_from_json(fields, EMPTY, catalogue_from_json(rows))


def through_gossip():
    records = records_of(FULL, Liveness.LIVE, FULL.catalogue, {Replica("ready")}) | ConversationRecords().changes(
        FULL.conversations, 1, 0.0
    )
    report = RemoteWorker(FULL.node_id, record_from_bytes).update({key: record_to_bytes(record) for key, record in records.items()})
    load = Load(
        queue_depth=FULL.queue_depth, busy_slots=FULL.busy_slots, gpu_utilization=FULL.gpu_utilization, is_draining=FULL.is_draining
    )
    return report.with_load(load, timestamp=FULL.timestamp, loading_for_s={})


def test_the_example_sets_every_field():
    used = [path for path, value, default in leaves(FULL) if value and value != default]
    unset = {path for path, _, _ in leaves(FULL) if not any(f"{each}.".startswith(f"{path}.") for each in used)}
    never_sent = {"changes", *(f"{owner}.footprint.avoided" for owner in ("models", "catalogue", "stored"))}
    # A model in the catalogue is not placed yet, and test_replica_reports.py sends replicas.
    assert unset == never_sent | {"catalogue.footprint.cards", "models.replicas", "models.number"}


@pytest.mark.parametrize(
    ("encoding", "left_out"),
    [
        (through_protobuf, BOUNDS),
        (through_a_delta, BOUNDS),
        (through_a_recording, set()),
        (through_gossip, BOUNDS | PER_REQUEST | {"reach", "reach_problem", "readiness_problem", "owed_models"}),
    ],
)
def test_every_field_arrives_unless_it_is_left_out_on_purpose(encoding, left_out):
    sent, received = values_by_path(FULL), values_by_path(encoding())
    assert {path for path in sent if received.get(path) != sent[path]} == left_out


def test_a_drivers_message_does_not_push_a_worker_with_long_addresses_out_of_gossip():
    address = f"{'a' * 200}:1"
    state = replace(FULL, address=address, peer_address=address, gpu_problem="x" * 128)
    records = records_of(state, Liveness.LIVE, FULL.catalogue, set())
    assert max(len(record_to_bytes(record)) for record in records.values()) <= MAX_COLD_VALUE_BYTES
