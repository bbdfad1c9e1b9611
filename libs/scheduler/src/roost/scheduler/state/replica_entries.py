"""Derive from a worker's report what the scheduler prices one of its further replicas by. No IO.

Such a replica looks like a worker that has only that model. It has slots, a queue and speeds, but no memory.
"""

from dataclasses import replace
from typing import Final

from roost.cluster.models.replicas import all_replicas, find_replica
from roost.cluster.models.tiers import NOTHING_STORED, StorageTier, StoredModel
from roost.cluster.replica import Replica
from roost.cluster.report_fields import state_copier
from roost.cluster.tracking.worker_entry import WorkerEntry
from roost.cluster.worker_state import ModelStatus, ModelTiming, WorkerState

_with_models: Final = state_copier("models", "changes")
_as_replica: Final = state_copier(
    "models", "timings", "stored", "slots", "busy_slots", "queue_depth", "queue_by_priority", "memory_capacity_bytes", "changes"
)
_ON_DISK: Final = StoredModel(StorageTier.DISK, 0)


def with_first_replicas(state: WorkerState) -> WorkerState:
    """Return a report whose `models` has the status of each model's first replica, instead of the sum over its replicas."""
    if not any(status.replicas for status in state.models.values()):
        return state
    return _with_models(state, {each.name: each for each in all_replicas(state.models) if each.number == 1}, None)


def replica_entry(entry: WorkerEntry, state: WorkerState, replica: Replica) -> WorkerEntry:
    """Return the entry for a replica, which the worker may lack. `state` is from `with_first_replicas`."""
    model = replica.model
    status = find_replica(entry.state.models, replica)
    timing = _timing(state, replica)
    slots = _slots_of(state, model, status)
    queued = 0 if status is None else status.queued
    by_priority = (
        tuple([round(count * queued / state.queue_depth) for count in state.queue_by_priority]) if queued and state.queue_depth else ()
    )
    own = _as_replica(
        state,
        {} if status is None else {model: status},
        {} if timing is None else {model: timing},
        {model: state.stored.get(replica.key, _ON_DISK)} if status is None else NOTHING_STORED,
        slots,
        _busy_slots_of(state, slots, status),
        queued,
        by_priority if sum(by_priority) == queued else (),
        0,
        None,
    )
    return WorkerEntry(own, entry.liveness, entry.received_at, entry.is_streamed, entry.stream, entry.catalogue)


def is_outdated(own: WorkerState, state: WorkerState, status: ModelStatus | None) -> bool:
    """Return whether a replica's state, from `replica_entry`, lacks something of its worker's newer `state` or of its own `status`."""
    if status is None or status != own.models.get(status.name) or bool(state.conversations) != bool(own.conversations):
        return True
    slots = _slots_of(state, status.name, status)
    return slots != own.slots or _busy_slots_of(state, slots, status) != own.busy_slots or state.failing is not own.failing


def _slots_of(state: WorkerState, model: str, status: ModelStatus | None) -> int:
    """Return a replica's slots. One that has not started is taken to be like the model's first."""
    like = status or state.models.get(model)
    return state.slots if like is None else min(state.slots, like.max_parallel or state.slots)


def _busy_slots_of(state: WorkerState, slots: int, status: ModelStatus | None) -> int:
    """Count the slots that a replica cannot use, which includes those that a worker with fixed slots has given to others."""
    if status is None:
        return 0
    return max(status.in_flight, slots - (state.slots - state.busy_slots))


def _timing(state: WorkerState, replica: Replica) -> ModelTiming | None:
    """Return the model's times, with the replica's own speeds once it has measured them."""
    shared, own = state.timings.get(replica.model), state.timings.get(replica.key)
    if shared is None or own is None:
        return shared or own
    return replace(shared, speeds=own.speeds, typical=own.typical)
