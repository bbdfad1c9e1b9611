"""Derive from a worker's report what the scheduler prices one of its further replicas by. No IO.

Such a replica looks like a worker that has only that model. It has slots, a queue and speeds, but no memory.
"""

from dataclasses import replace
from typing import Final

from roost.cluster.models.replicas import by_replica
from roost.cluster.models.tiers import NOTHING_STORED, StorageTier, StoredModel
from roost.cluster.report_fields import state_copier
from roost.cluster.tracking.worker_entry import WorkerEntry
from roost.cluster.worker_state import ModelStatus, ModelTiming, WorkerState

_with_models: Final = state_copier("models", "changes")
_as_replica: Final = state_copier(
    "models", "timings", "stored", "slots", "busy_slots", "queue_depth", "queue_by_priority", "memory_capacity_bytes", "changes"
)
_ON_DISK: Final = StoredModel(StorageTier.DISK, 0)


def with_each_replica(state: WorkerState) -> WorkerState:
    """Return a report whose `models` lists each replica under its own name."""
    replicas = by_replica(state.models)
    return state if replicas is state.models else _with_models(state, replicas, None)


def replica_entry(entry: WorkerEntry, state: WorkerState, model: str, name: str) -> WorkerEntry:
    """Return the entry for the replica `name`, which the worker may lack. `state` is from `with_each_replica`."""
    status = state.models.get(name)
    timing = _timing(state, model, name)
    slots = _slots_of(state, model, status)
    queued = 0 if status is None else status.queued
    by_priority = (
        tuple([round(count * queued / state.queue_depth) for count in state.queue_by_priority]) if queued and state.queue_depth else ()
    )
    own = _as_replica(
        state,
        {} if status is None else {model: status},
        {} if timing is None else {model: timing},
        {model: state.stored.get(name, _ON_DISK)} if status is None else NOTHING_STORED,
        slots,
        _busy_slots_of(state, slots, status),
        queued,
        by_priority if sum(by_priority) == queued else (),
        0,
        None,
    )
    return WorkerEntry(own, entry.liveness, entry.received_at, entry.is_streamed, entry.stream, entry.catalogue)


def is_outdated(own: WorkerState, state: WorkerState, model: str, name: str) -> bool:
    """Return whether a replica's state, from `replica_entry`, lacks something that is in its worker's newer `state`."""
    status = state.models.get(name)
    if status is None or status != own.models.get(model) or bool(state.conversations) != bool(own.conversations):
        return True
    slots = _slots_of(state, model, status)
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


def _timing(state: WorkerState, model: str, name: str) -> ModelTiming | None:
    """Return the model's times, with the replica's own speeds once it has measured them."""
    shared, own = state.timings.get(model), state.timings.get(name)
    if shared is None or own is None:
        return shared or own
    return replace(shared, speeds=own.speeds, typical=own.typical)
