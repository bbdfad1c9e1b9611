"""What this sidecar tells of its own worker: which records have to change so that the others know what the worker last said.

State: the records as they were last told, and the worker's catalogue, which its reports do not repeat. Invariant: `told` is what the
node holds under our name, because it changes only when the node has taken the changes.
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
COUNTERS_EVERY_S = 5.0  # people read them; nothing is decided by them
TIMINGS_EVERY_S = 2.0  # once a model was measured: chance moves a mean of a few requests by a tenth several times a second
ASKED_EVERY_S = 2.0  # what is in demand shows over half a minute
LEAST_ASKED_PER_S = 0.01  # what was asked for once, two half minutes ago


class Publisher:
    """`publish` hands changes to the node; it raises ColdLimit if they are too many. `write` makes a record's bytes."""

    def __init__(self, publish: Callable[[Changes], None], counters: Counters, *, write: Callable[[Record], bytes]) -> None:
        self._publish = publish
        self._write = write
        self._counters = counters
        self._told: dict[str, Record] = {}
        self._catalogue: tuple[CatalogueModel, ...] | None = None
        self._epoch = 0
        self._last: Said | None = None
        self._counted_at = -math.inf
        self._counts: CacheCounters | None = None  # as they were told then
        self._timed_at = -math.inf
        self._timings: Mapping[str, ModelTiming] | None = None  # as they were told then
        self.sidecar = SidecarRecord()  # where this one serves, once it does
        self._asked_at = -math.inf
        self._models_in_use = ModelsInUse()
        self._in_use: AbstractSet[str] = frozenset()

    def introduce(self, sidecar: SidecarRecord) -> None:
        """Tell where this sidecar serves gRPC."""
        self.sidecar = sidecar
        self._tell({SIDECAR: sidecar})

    def tell(self, state: WorkerState, liveness: Liveness, now: float) -> None:
        """Tell what changed. Where the whole is too much, what others need least is left out: measurements, then the catalogue."""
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
        """Tell how often clients ask this sidecar for each model, now and then."""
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
        """From those keys to what is wanted in their place."""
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
        return f"<Publishing {len(self._told)} records of epoch {self._epoch}>"


def _is_measured(record: Record) -> bool:
    """Whether it tells how long a model's requests take: the first word of that waits for nothing."""
    return isinstance(record, ModelTiming) and record.service_time_s > 0


def _is_alike(one: Said, other: Said) -> bool:
    """True if nothing has changed that records tell: most reports differ in their load alone."""
    (before, liveness), (after, liveness_after) = one, other
    return (
        liveness is liveness_after
        and before.models == after.models
        and before.timings == after.timings
        and before.failing == after.failing
        and (before.address, before.http_address, before.peer_address) == (after.address, after.http_address, after.peer_address)
        and (before.memory_capacity_bytes, before.slots, before.gpu_source) == (after.memory_capacity_bytes, after.slots, after.gpu_source)
    )
