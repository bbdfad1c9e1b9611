"""Reports that tell what has changed since the one before, on the wire: for streams, whose messages come all and in order.

A stream begins with a full report. Where its reader has said that it takes changes, a later one names its base, the last report on the
stream, and lists of models and times only those that differ from it. Another base than the last report is refused with the stream: the
worker opens it anew, with a full one. A catalogue that is too large for one report comes with several.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import accumulate
from typing import Final, TypeVar

from roost.cluster.errors import InvalidField
from roost.cluster.names import check_model_name
from roost.cluster.tracking.table_versions import edited
from roost.cluster.worker_state import MAX_RESIDENT_MODELS, CatalogueModel, ModelStatus, ReportDelta, WorkerState
from roost.service.codec.workers import (
    MAX_CATALOGUE,
    MAX_TIMINGS,
    check_addresses,
    check_length,
    listed,
    model_to_wire,
    models_from_wire,
    rest_to_wire,
    state_from_wire,
    state_of,
    state_to_wire,
    timing_to_wire,
    timings_from_wire,
)
from roost.service.rpc.channels import MAX_REPORT_BYTES
from roost.v1 import messages_pb2

SPARE_BYTES: Final = 64 * 1024  # of a message, for what stands around a report
ENTRY_BYTES: Final = 6  # around an entry of a list, at most

T = TypeVar("T")


class CatalogueParts:
    """Makes the reports of one stream fit into messages. State: the entries that are still to be told, ordered by name."""

    def __init__(self, most_bytes: int = MAX_REPORT_BYTES - SPARE_BYTES) -> None:
        self._most_bytes = most_bytes
        self._untold: Sequence[messages_pb2.CatalogueModel] = ()

    @property
    def has_more(self) -> bool:
        """Whether the next report is due at once."""
        return bool(self._untold)

    def fit(self, wire: messages_pb2.WorkerLoadReport) -> None:
        """Leaves as much of a catalogue in the report, or adds as much of the last one, as it has room for, and one entry at least."""
        if wire.HasField("catalogue"):
            self._untold = ()
            if wire.ByteSize() <= self._most_bytes:
                return
            untold: Sequence[messages_pb2.CatalogueModel] = list(wire.catalogue.models)
        elif self._untold:
            untold = self._untold
            wire.catalogue.continued = True
        else:
            return
        del wire.catalogue.models[:]
        sizes = accumulate((entry.ByteSize() + ENTRY_BYTES for entry in untold), initial=wire.ByteSize())
        fitting = max(1, sum(size <= self._most_bytes for size in sizes) - 1)
        wire.catalogue.models.extend(untold[:fitting])
        self._untold = untold[fitting:]

    def __repr__(self) -> str:
        return f"<CatalogueParts {len(self._untold)} entries to tell>"


class ReportReader:
    """Reads the reports of one stream. State: the last one, and the catalogue as far as it was told."""

    def __init__(self) -> None:
        self._last: WorkerState | None = None
        self._catalogue: tuple[CatalogueModel, ...] = ()

    def read(self, wire: messages_pb2.WorkerLoadReport) -> WorkerState:
        """The worker's whole state by this report. Raises InvalidField."""
        last = self._last
        state = state_from_wire(wire) if last is None or not wire.base_sequence else _changed_state(wire, last)
        if state.catalogue is not None:
            if wire.catalogue.continued:
                state = replace(state, catalogue=_joined(self._catalogue, state.catalogue))
            self._catalogue = state.catalogue or ()
        self._last = state
        return state


def changes_to_wire(state: WorkerState) -> messages_pb2.WorkerLoadReport:
    """What differs from the report that `state` was made to follow, ordered by name; a full report where it follows none."""
    changes = state.changes
    if changes is None or changes.models is not state.models or changes.timings is not state.timings:
        return state_to_wire(state)
    wire = rest_to_wire(state)
    wire.base_sequence = changes.since
    for name in sorted(changes.changed_models):
        status = state.models.get(name)
        if status is None:
            wire.removed_models.append(name)
        else:
            wire.models.append(model_to_wire(status))
    for name in sorted(changes.changed_timings):
        timing = state.timings.get(name)
        if timing is None:
            wire.removed_timings.append(name)
        else:
            wire.timings.append(timing_to_wire(name, timing))
    return wire


def _changed_state(wire: messages_pb2.WorkerLoadReport, before: WorkerState) -> WorkerState:
    if not before.epoch or (wire.node_id, wire.epoch, wire.base_sequence) != (before.node_id, before.epoch, before.sequence):
        raise InvalidField(
            "base_sequence",
            f"must be {before.sequence}, the last report of this worker's life on this stream (got {wire.base_sequence}); "
            "open the stream anew with a full report",
        )
    if wire.address != before.address or wire.http_address != before.http_address or wire.peer_address != before.peer_address:
        check_addresses(wire)
    if wire.loaded_models:
        raise InvalidField("loaded_models", "must be empty in a report of changes")
    named, measured = models_from_wire(wire), timings_from_wire(wire)
    removed = listed("removed_models", wire.removed_models, MAX_RESIDENT_MODELS)
    forgotten = listed("removed_timings", wire.removed_timings, MAX_TIMINGS)
    models = _changed("models", before.models, named, removed)
    timings = _changed("timings", before.timings, measured, forgotten)
    check_length("timings", len(timings), MAX_TIMINGS)
    changed = (*named, *removed)
    pinned_bytes = before.pinned_bytes
    for name in changed:
        pinned_bytes += _pinned_bytes(models, name) - _pinned_bytes(before.models, name)
    changes = ReportDelta(before.sequence, changed, (*measured, *forgotten), models, timings, pinned_bytes)
    return state_of(wire, models, timings, changes)


def _changed(field: str, before: Mapping[str, T], named: Mapping[str, T], removed: Sequence[str]) -> Mapping[str, T]:
    """What was known, changed; the same value where nothing was."""
    if not named and not removed:
        return before
    if removed and (len(set(removed)) != len(removed) or any(name in named for name in removed)):
        raise InvalidField(f"removed_{field}", f"names one twice, or one that `{field}` lists")
    for name in removed:
        check_model_name(name, f"removed_{field}")
    return edited(before, named, removed)


def _joined(told: Sequence[CatalogueModel], more: Sequence[CatalogueModel]) -> tuple[CatalogueModel, ...]:
    check_length("catalogue.models", len(told) + len(more), MAX_CATALOGUE)
    models = {model.name: model for model in (*told, *more)}
    if len(models) != len(told) + len(more):
        raise InvalidField("catalogue.models", "names a model twice")
    return tuple(models[name] for name in sorted(models))


def _pinned_bytes(models: Mapping[str, ModelStatus], name: str) -> int:
    status = models.get(name)
    return status.size_bytes if status is not None and status.is_pinned else 0
