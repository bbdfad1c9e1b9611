"""Encode and decode delta reports, in which a worker sends the scheduler only the state that changed.

A stream starts with a full report. If the receiver accepts deltas, each later report names its base (the previous report) and lists only
the models, timings, stored models and conversations that changed. A wrong base ends the stream, and the worker reconnects with a full
report. A catalogue that is too large for one report is split across several.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import accumulate
from typing import Final

from roost.cluster.conversations import NO_CONVERSATIONS
from roost.cluster.errors import InvalidField
from roost.cluster.models.tiers import NOTHING_STORED, UNMEASURED_RATES
from roost.cluster.names import check_model_name
from roost.cluster.replica import ModelOrReplica, from_wire_name, to_wire_name
from roost.cluster.tracking.table_versions import edited
from roost.cluster.worker_state import MAX_RESIDENT_MODELS, CatalogueModel, ModelStatus, ReportDelta, WorkerState
from roost.infra.codec.addresses import check_addresses
from roost.infra.codec.conversations import write_conversations
from roost.infra.codec.lengths import MAX_CATALOGUE, bounded_list, check_length
from roost.infra.codec.memory_pools import pools_from_wire
from roost.infra.codec.storage import rates_from_wire, storage_to_wire, stored_from_wire
from roost.infra.codec.workers import (
    MAX_TIMINGS,
    build_state,
    common_fields_to_wire,
    model_to_wire,
    models_from_wire,
    state_from_wire,
    state_to_wire,
    timing_to_wire,
    timings_from_wire,
)
from roost.infra.rpc.channels import MAX_REPORT_BYTES
from roost.v1 import messages_pb2

MARGIN_BYTES: Final = 64 * 1024  # reserved for the message that wraps a report
ENTRY_BYTES: Final = 6  # maximum encoding overhead per list entry


class CatalogueParts:
    """Splits a worker's list of available models across several state reports if the list is too large for one gRPC message."""

    def __init__(self, max_bytes: int = MAX_REPORT_BYTES - MARGIN_BYTES) -> None:
        self._max_bytes = max_bytes
        self._unsent: Sequence[messages_pb2.CatalogueModel] = ()

    @property
    def has_more(self) -> bool:
        """Whether part of the worker's model list is still unsent, in which case the worker should report again immediately."""
        return bool(self._unsent)

    def fit(self, wire: messages_pb2.WorkerLoadReport) -> None:
        """Keep a worker's report within the message size limit by spreading its model definitions over several reports.

        Modifies `wire` in place. Each report carries at least 1 of the unsent definitions.
        """
        if wire.HasField("catalogue"):
            self._unsent = ()
            if wire.ByteSize() <= self._max_bytes:
                return
            unsent: Sequence[messages_pb2.CatalogueModel] = list(wire.catalogue.models)
        elif self._unsent:
            unsent = self._unsent
            wire.catalogue.continued = True
        else:
            return
        del wire.catalogue.models[:]
        sizes = accumulate((entry.ByteSize() + ENTRY_BYTES for entry in unsent), initial=wire.ByteSize())
        fitting = max(1, sum(size <= self._max_bytes for size in sizes) - 1)
        wire.catalogue.models.extend(unsent[:fitting])
        self._unsent = unsent[fitting:]


class ReportReader:
    """Rebuilds a worker's full state from its stream of reports, which may list only what changed.

    It keeps the previous state and the model definitions received so far.
    """

    def __init__(self) -> None:
        self._last: WorkerState | None = None
        self._catalogue: tuple[CatalogueModel, ...] = ()

    def read(self, wire: messages_pb2.WorkerLoadReport) -> WorkerState:
        """Return the worker's full state after this report. Raises InvalidField."""
        last = self._last
        if last is None:
            state = state_from_wire(wire)
        else:
            state = _apply_delta(wire, last) if wire.base_sequence else state_from_wire(wire, last.stored)
        if state.catalogue is not None:
            if wire.catalogue.continued:
                state = replace(state, catalogue=_merge_catalogue(self._catalogue, state.catalogue))
            self._catalogue = state.catalogue or ()
        self._last = state
        return state


def delta_to_wire(state: WorkerState, before: WorkerState | None = None) -> messages_pb2.WorkerLoadReport:
    """Encode only what changed since the worker's previous report, or its full state if the changes are not known.

    `before` is that previous report. It may be left out only if it listed no stored models, conversations or measured download speeds.
    """
    changes = state.changes
    if changes is None or changes.models is not state.models or changes.timings is not state.timings:
        wire = state_to_wire(state)
        write_conversations(wire, NO_CONVERSATIONS, state.conversations)
        return wire
    wire = common_fields_to_wire(state)
    wire.base_sequence = changes.since
    for name in sorted(changes.changed_models):
        status = state.models.get(name)
        if status is None:
            wire.removed_models.append(name)
        else:
            wire.models.append(model_to_wire(status))
    for key in sorted(changes.changed_timings, key=to_wire_name):
        timing = state.timings.get(key)
        if timing is None:
            wire.removed_timings.append(to_wire_name(key))
        else:
            wire.timings.append(timing_to_wire(key, timing))
    stored, rates = (NOTHING_STORED, UNMEASURED_RATES) if before is None else (before.stored, before.fetch_rates)
    if state.stored is not stored or state.fetch_rates != rates:
        wire.storage.CopyFrom(storage_to_wire(state.stored, state.fetch_rates, stored))
    write_conversations(wire, NO_CONVERSATIONS if before is None else before.conversations, state.conversations)
    return wire


def _apply_delta(wire: messages_pb2.WorkerLoadReport, before: WorkerState) -> WorkerState:
    if not before.epoch or (wire.node_id, wire.epoch, wire.base_sequence) != (before.node_id, before.epoch, before.sequence):
        raise InvalidField(
            "base_sequence",
            f"must be {before.sequence}, the last report of this worker epoch on this stream (got {wire.base_sequence}); "
            "reopen the stream with a full report",
        )
    if wire.address != before.address or wire.http_address != before.http_address or wire.peer_address != before.peer_address:
        check_addresses(wire)
    if wire.loaded_models:
        raise InvalidField("loaded_models", "must be empty in a delta report")
    pools = before.pools
    if pools:  # a worker's pools stay the same in number, so after a full report without pools none are read
        if len(wire.pools) != len(pools):  # unchanged models refer to the GPUs by position
            raise InvalidField(
                "pools", f"must have {len(pools)} entries, as in the base report (got {len(wire.pools)}); send a full report"
            )
        pools = pools_from_wire(wire.pools, pools)
    updated, measured = models_from_wire(wire, len(pools)), timings_from_wire(wire)
    removed = bounded_list("removed_models", wire.removed_models, MAX_RESIDENT_MODELS)
    removed_timings = [from_wire_name(name) for name in bounded_list("removed_timings", wire.removed_timings, MAX_TIMINGS)]
    models = _apply_changes("models", before.models, updated, removed)
    timings = _apply_changes("timings", before.timings, measured, removed_timings)
    check_length("timings", len(timings), MAX_TIMINGS)
    changed = (*updated, *removed)
    pinned_bytes = before.pinned_bytes
    for name in changed:
        pinned_bytes += _pinned_bytes(models, name) - _pinned_bytes(before.models, name)
    changes = ReportDelta(before.sequence, changed, (*measured, *removed_timings), models, timings, pinned_bytes)
    stored, rates = before.stored, before.fetch_rates
    if wire.HasField("storage"):
        stored, rates = stored_from_wire(wire.storage, len(pools), stored), rates_from_wire(wire.storage.fetch_rates)
    return build_state(wire, models, timings, changes, pools, stored, rates, before.conversations)


def _apply_changes[K: ModelOrReplica, T](field: str, before: Mapping[K, T], updated: Mapping[K, T], removed: Sequence[K]) -> Mapping[K, T]:
    """Apply a delta report's changes to one per-model table of a worker's state. Return `before` itself if there are none."""
    if not updated and not removed:
        return before
    if removed and (len(set(removed)) != len(removed) or any(name in updated for name in removed)):
        raise InvalidField(f"removed_{field}", f"contains a duplicate, or a name that is also in `{field}`")
    for name in removed:
        check_model_name(to_wire_name(name), f"removed_{field}")
    return edited(before, updated, removed)


def _merge_catalogue(received: Sequence[CatalogueModel], more: Sequence[CatalogueModel]) -> tuple[CatalogueModel, ...]:
    check_length("catalogue.models", len(received) + len(more), MAX_CATALOGUE)
    models = {model.name: model for model in (*received, *more)}
    if len(models) != len(received) + len(more):
        raise InvalidField("catalogue.models", "names a model twice")
    return tuple(models[name] for name in sorted(models))


def _pinned_bytes(models: Mapping[str, ModelStatus], name: str) -> int:
    status = models.get(name)
    return status.size_bytes if status is not None and status.is_pinned else 0
