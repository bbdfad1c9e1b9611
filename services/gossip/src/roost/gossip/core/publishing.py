"""Publish the local worker's state as cold keys, sending only the records that changed.

`_published` always equals what the node holds for this member, because it changes only after the node accepts a change. The worker's
catalogue is cached here, because only its first report includes it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from collections.abc import Set as AbstractSet

from roost.cluster.worker_state import CacheCounters, CatalogueModel, Liveness, ModelTiming, WorkerState
from roost.gossip.core.in_use import ModelsInUse
from roost.gossip.core.records import (
    ASKED,
    CATALOGUE,
    COUNTERS,
    MODEL,
    SIDECAR,
    TIMING,
    Record,
    SidecarRecord,
    asked_records,
    is_worth_telling,
    records_of,
)
from roost.gossip.protocol.counters import Counters
from roost.gossip.protocol.state.cold_state import ColdLimit
from roost.placement.cost.demand import Demand

Changes = Mapping[str, bytes | None]
Said = tuple[WorkerState, Liveness]
COUNTERS_EVERY_S = 5.0  # cache counters are only displayed; scheduling does not use them
TIMINGS_EVERY_S = 2.0  # after the first measurement; a mean of a few requests moves by 10% several times a second
ASKED_EVERY_S = 2.0  # request rates are averaged over 30 s
LEAST_ASKED_PER_S = 0.01  # about the rate that remains 60 s after a single request


class Publisher:
    """Publishes changed records. `publish` passes changes to the node and may raise ColdLimit. `write` encodes a record."""

    def __init__(self, publish: Callable[[Changes], None], counters: Counters, *, write: Callable[[Record], bytes]) -> None:
        self._publish = publish
        self._write = write
        self._counters = counters
        self._told: dict[str, Record] = {}
        self._catalogue: tuple[CatalogueModel, ...] | None = None
        self._epoch = 0
        self._last: Said | None = None
        self._counted_at = -math.inf
        self._counts: CacheCounters | None = None  # as last published
        self._timed_at = -math.inf
        self._timings: Mapping[str, ModelTiming] | None = None  # as last published
        self.sidecar = SidecarRecord()  # empty until the gRPC server has started
        self._asked_at = -math.inf
        self._models_in_use = ModelsInUse()
        self._in_use: AbstractSet[str] = frozenset()

    def introduce(self, sidecar: SidecarRecord) -> None:
        """Publish this sidecar's gRPC addresses."""
        self.sidecar = sidecar
        self._tell({SIDECAR: sidecar})

    def tell(self, state: WorkerState, liveness: Liveness, now: float) -> None:
        """Publish the changed records. If they exceed the size limit, drop timings first, then the catalogue, then the resident models."""
        if state.catalogue is not None or state.epoch != self._epoch:
            self._catalogue, self._epoch, self._last = state.catalogue, state.epoch, None
        before, self._in_use = self._in_use, self._models_in_use.of(state, now)
        is_recount_due = now - self._counted_at >= COUNTERS_EVERY_S and (self._last is None or self._counts != state.cache)
        is_retiming_due = now - self._timed_at >= TIMINGS_EVERY_S and self._timings != state.timings
        is_due = is_recount_due or is_retiming_due or self._in_use != before
        if self._last is not None and not is_due and _is_alike(self._last, (state, liveness)):
            return
        wanted = records_of(state, liveness, self._catalogue, self._in_use)
        if is_recount_due or COUNTERS not in self._told:
            self._counted_at, self._counts = now, state.cache
        else:
            wanted[COUNTERS] = self._told[COUNTERS]
        if is_retiming_due or self._last is None:
            self._timed_at, self._timings = now, state.timings
        else:
            wanted.update({key: told for key, told in self._told.items() if key in wanted and _is_measured(told)})
        self._last = state, liveness
        for left_out in ((), (TIMING,), (TIMING, CATALOGUE), (TIMING, CATALOGUE, MODEL)):
            kept = {key: value for key, value in wanted.items() if not key.startswith(left_out)} if left_out else wanted
            try:
                self._tell(self._changes_to(kept))
            except ColdLimit:
                self._counters.count("publish_too_large")
                continue
            return

    def tell_asked(self, demand: Demand, now: float) -> None:
        """Publish this sidecar's request rate per model, at most once every DEMAND_EVERY_S."""
        if now - self._asked_at < ASKED_EVERY_S:
            return
        self._asked_at = now
        told = [key for key in self._told if key.startswith(ASKED)]
        try:
            self._tell(self._changes(told, asked_records(demand.own_rates(now, LEAST_ASKED_PER_S))))
        except ColdLimit:
            self._counters.count("publish_too_large")

    def _changes_to(self, wanted: Mapping[str, Record]) -> Mapping[str, Record | None]:
        return self._changes([key for key in self._told if key != SIDECAR and not key.startswith(ASKED)], wanted)

    def _changes(self, told: Sequence[str], wanted: Mapping[str, Record]) -> Mapping[str, Record | None]:
        """Return the changes that replace the given published keys with `wanted`. None marks a deletion."""
        changed = {key: value for key, value in wanted.items() if key not in self._told or is_worth_telling(self._told[key], value)}
        gone = [key for key in told if key not in wanted]
        return {**dict.fromkeys(gone), **changed}

    def _tell(self, changes: Mapping[str, Record | None]) -> None:
        if not changes:
            return
        self._publish({key: None if record is None else self._write(record) for key, record in changes.items()})
        for key, value in changes.items():
            if value is None:
                del self._told[key]
            else:
                self._told[key] = value

    def __repr__(self) -> str:
        return f"<Publisher {len(self._told)} records of epoch {self._epoch}>"


def _is_measured(record: Record) -> bool:
    """Return whether the record holds a measured service time. A model's first measurement is published without delay."""
    return isinstance(record, ModelTiming) and record.service_time_s > 0


def _is_alike(one: Said, other: Said) -> bool:
    """Return whether two reports produce the same cold records. Most reports differ only in load."""
    (before, liveness), (after, liveness_after) = one, other
    return (
        liveness is liveness_after
        and before.models == after.models
        and before.timings == after.timings
        and before.failing == after.failing
        and (before.address, before.http_address, before.peer_address) == (after.address, after.http_address, after.peer_address)
        and (before.memory_capacity_bytes, before.slots, before.gpu_source) == (after.memory_capacity_bytes, after.slots, after.gpu_source)
    )
