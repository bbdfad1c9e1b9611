"""The cluster view: a scheduler's knowledge of the workers, built from their reports.

Invariants: an entry only moves forward (by worker start time, then report number); only LIVE workers get new requests; there are at most
`max_workers` entries; time never decreases; listeners are notified before the call that made a change returns. Only `advance` times workers
out, and it ignores time during which this process was stalled.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from types import MappingProxyType
from typing import Final

from roost.cluster.errors import NoCapacity, NoWorkers, UnknownWorker
from roost.cluster.models.groups import ModelGroup
from roost.cluster.models.known_models import KnownModels, SharedCatalogue
from roost.cluster.names import nearest_names
from roost.cluster.reach import UNREACHABLE
from roost.cluster.tracking.silence import SUSPECT_AFTER_S, NameConflicts, SilenceTracker
from roost.cluster.tracking.stored_models import StorageIndex
from roost.cluster.tracking.worker_entry import (
    ClusterTotals,
    LivenessChange,
    ReportResult,
    ResidentModel,
    ViewSnapshot,
    WorkerEntry,
    earlier_epochs,
    fits,
    has_restarted,
    has_visible_change,
    is_newer,
    sum_of,
    unpinned_memory,
)
from roost.cluster.tracking.worker_memory import fits_unpinned, holding_of, unpinned_pools
from roost.cluster.worker_state import CacheCounters, CatalogueModel, Liveness, ReportDelta, WorkerState

__all__ = ["ClusterTotals", "ClusterView", "LivenessChange", "ReportResult", "ResidentModel", "ViewListener", "WorkerEntry", "fits"]

_LIVE = Liveness.LIVE  # cached: enum member lookup is slow


ViewListener = Callable[[WorkerEntry | None, WorkerEntry | None, ReportDelta | None], None]
"""Called as listener(before, after, delta). `before` is None for a new worker, and `after` is None for a removed one.

`delta` lists the models and timings that changed, or is None if the two reports must be compared.
"""


NEVER_S: Final = 1e12  # a `dead_after_s` that disables timeouts, for views with an external failure detector
RESTART_S: Final = 300.0  # for which the models of a worker that has left are unavailable, and not yet unknown
SETTLE_S: Final = 0.75  # workers reconnect to a restarted scheduler within 0.5 s (`roost.worker.core.reporting.report_schedule`)
MAX_CACHED_ADAPTERS: Final = 256  # adapters that only some workers offer; each caches a set of worker names
MAX_WORKERS: Final = 20_000  # default limit: about 40 MB, and 1 s of report processing


class ClusterView:
    """The latest report and liveness of every known worker. Not thread-safe; no IO."""

    def __init__(
        self,
        *,
        dead_after_s: float = 10.0,
        forget_after_s: float = 3600.0,
        max_workers: int = MAX_WORKERS,
        settle_s: float = SETTLE_S,
        catalogue: Iterable[CatalogueModel] = (),
    ) -> None:
        self._dead_after_s = dead_after_s
        self._suspect_after_s = min(SUSPECT_AFTER_S, dead_after_s)
        self._forget_after_s = max(forget_after_s, dead_after_s)
        self._max_workers = max_workers
        self._settle_s = settle_s
        self._entries: dict[str, WorkerEntry] = {}
        self._models = KnownModels(catalogue)
        self.name_conflicts = NameConflicts()
        self._silence = SilenceTracker()
        self._counts = dict.fromkeys(Liveness, 0)
        self._unstreamed = 0  # entries from unary reports
        self._listeners: list[ViewListener] = []
        self._now = 0.0
        self.settled_at = 0.0  # until then, more workers (and models) are expected to reconnect; read-only
        self.version = 0
        self.entries: Mapping[str, WorkerEntry] = MappingProxyType(self._entries)
        self.aliases: Mapping[str, str] = MappingProxyType(self._models.aliases)
        self.indirect_names: Mapping[str, None] = MappingProxyType(self._models.indirect)  # names that need `Placer.resolve_alias`
        self.storage = StorageIndex()  # read-only
        self._left: dict[str, tuple[frozenset[str], float]] = {}  # by worker: the names that left with it, and until when it is awaited
        self._lacking: dict[str, frozenset[str] | None] = {}  # cached results of `workers_lacking`

    # --- updates ---

    def set_catalogue(self, catalogue: tuple[CatalogueModel, ...]) -> bool:
        """Replace the models configured on this scheduler, as opposed to those that workers report. Return False if they are unchanged."""
        if catalogue == self._models.own():
            return False
        self._models.set_own(catalogue)
        self._lacking.clear()
        self.version += 1
        return True

    def apply(self, state: WorkerState, now: float, *, is_streamed: bool, stream: int = 0) -> ReportResult:
        """Store a worker's state report, unless a newer one is already stored. Raises NoCapacity if the worker table is full.

        `stream` is the serial number of the gRPC stream that carried the report. It is stored so that the failure of an older stream can be
        ignored. While a live worker streams its reports, unary reports under its name are ignored as stale or from another sender.
        """
        self._now = max(self._now, now)
        if not is_streamed:
            stream = 0
        before = self._entries.get(state.node_id)
        if before is None:
            self._ensure_capacity(is_streamed=is_streamed)
        elif not is_newer(state, before, stream) or (before.is_streamed and not is_streamed and before.liveness is _LIVE):
            if is_streamed and before.liveness is _LIVE and has_restarted(state, before.state):
                self.name_conflicts.record_rejection(state, now)
            return ReportResult(is_accepted=False, is_new_epoch=False, became_live=False, entry=before, before=before)
        delta = None if before is None else state.changes_from(before.state)
        is_new_epoch = before is None or (delta is None and has_restarted(before.state, state))
        if before is None or is_new_epoch or state.catalogue is not None:
            catalogue = self._catalogue_after(before, state, is_new_epoch=is_new_epoch)
            counted = earlier_epochs(before, is_new_epoch=is_new_epoch)
        else:
            catalogue, counted = before.catalogue, before.earlier_epochs
        liveness = Liveness.SUSPECT if state.reach == UNREACHABLE else _LIVE
        became_live = liveness is _LIVE and (before is None or before.liveness is not _LIVE)
        # a running worker reconnects while none is live, so this scheduler was down or cut off
        if became_live and state.sequence > 1 and not self._counts[_LIVE]:
            self.settled_at = now + self._settle_s
        entry = WorkerEntry(state, liveness, now, is_streamed, stream, catalogue, counted)
        if delta is None:
            self._models.residents_changed(before.state.models if before else {}, state.models)
        elif delta.changed_models:
            self._models.residents_changed(before.state.models if before else {}, state.models, delta.changed_models)
        self._replace(before, entry, delta)
        return ReportResult(True, is_new_epoch, became_live, entry, before)

    def stream_lost(self, node_id: str, epoch: int, now: float, *, stream: int = 0) -> bool:
        """Mark a worker as possibly down because its report stream broke. Return False, changing nothing, if the event is outdated."""
        self._now = max(self._now, now)
        entry = self._entries.get(node_id)
        if entry is None or entry.liveness is not _LIVE or not entry.is_streamed:
            return False
        if entry.state.epoch != epoch or entry.stream > stream > 0:
            return False
        self._replace(entry, replace(entry, liveness=Liveness.SUSPECT))
        return True

    def set_liveness(self, node_id: str, liveness: Liveness, now: float) -> bool:
        """Set a worker's liveness from an external failure detector. Return False if the worker is unknown or unchanged."""
        self._now = max(self._now, now)
        entry = self._entries.get(node_id)
        if entry is None or entry.liveness is liveness:
            return False
        self._replace(entry, replace(entry, liveness=liveness))
        return True

    def forget(self, node_id: str) -> bool:
        """Remove a worker from the scheduler's table of workers. Return False if it is unknown."""
        entry = self._entries.get(node_id)
        if entry is None:
            return False
        self._forget(entry)
        return True

    def leave(self, node_id: str, epoch: int, stream: int) -> bool:
        """Remove a draining worker that closed its own stream.

        Return False if it is unknown, is not draining, or has since restarted or reconnected.
        """
        entry = self._entries.get(node_id)
        if entry is None or not entry.state.is_draining or entry.state.epoch != epoch or entry.stream > stream:
            return False
        self._forget(entry)
        return True

    def advance(self, now: float, *, expected_interval_s: float | None = None) -> list[LivenessChange]:
        """Time out workers that stopped reporting: mark them suspect (possibly down), then dead, then remove them. O(silent workers).

        `expected_interval_s` is the normal time between calls. A much later call means that this process stalled, and silence is then
        counted from `now`. None disables stall detection.
        """
        self._now = max(self._now, now)
        silence, entries = self._silence, self._entries
        silence.tick(now, expected_interval_s)
        changes = [self._change(entries[node_id], Liveness.DEAD, now) for node_id in silence.silent_alive(self._dead_after_s, now)]
        quiet = [entries[node_id] for node_id in silence.silent_alive(self._suspect_after_s, now)]
        changes += [self._change(entry, Liveness.SUSPECT, now) for entry in quiet if entry.liveness is _LIVE]
        for entry in [entries[node_id] for node_id in silence.silent_dead(self._forget_after_s, now)]:
            self._forget(entry)
            changes.append(LivenessChange(entry.node_id, Liveness.DEAD, None, entry.age_s(now)))
        return changes

    def subscribe(self, listener: ViewListener) -> None:
        """Register a listener for changes, and call it once for each known worker."""
        self._listeners.append(listener)
        for entry in self._entries.values():
            listener(None, entry, None)

    # --- queries ---

    def entry(self, node_id: str) -> WorkerEntry:
        """Return a worker's entry. Raises UnknownWorker, with similar names."""
        entry = self._entries.get(node_id)
        if entry is None:
            raise UnknownWorker(node_id, nearest_names(node_id, self._entries))
        return entry

    def counts(self) -> Mapping[Liveness, int]:
        """Return the number of workers in each liveness state."""
        return MappingProxyType(self._counts)

    def catalogue(self) -> Mapping[str, CatalogueModel]:
        """Return all models that are configured or that a worker has loaded, sorted by name."""
        return self._models.union()

    def model(self, name: str) -> CatalogueModel | None:
        """Return the model's catalogue entry, or None if it is unknown."""
        return self._models.get(name)

    @property
    def bounded_models(self) -> tuple[CatalogueModel, ...]:
        """The models that have a configured minimum or maximum replica count (`min_copies`, `max_copies`)."""
        return self._models.bounded

    def resolve_alias(self, name: str) -> str:
        """Return the canonical name for an alias. Any other name is returned unchanged."""
        return self._models.resolve_alias(name)

    def group_of(self, name: str) -> ModelGroup | None:
        """Return the group of this name, or None."""
        known = self._models.get(name)
        return None if known is None else known.group

    def base_of(self, name: str) -> str:
        """Return the base model of a LoRA adapter. Any other name is returned unchanged."""
        known = self._models.get(name)
        return self.resolve_alias(known.base) if known is not None and known.base else name

    def workers_lacking(self, adapter: str) -> frozenset[str] | None:
        """Return the workers that can serve a LoRA adapter's base model but not the adapter, or None if no worker can serve the adapter."""
        if adapter in self._lacking:
            return self._lacking[adapter]
        base = self.base_of(adapter)
        with_base = [shared for shared in self._models.shared() if base in shared.models]
        if with_base and all(adapter in shared.models for shared in with_base):
            return frozenset()
        entries = [entry for entry in self._entries.values() if self.model_on(entry, base) is not None]
        lacking = frozenset([entry.node_id for entry in entries if self.model_on(entry, adapter) is None])
        if len(self._lacking) >= MAX_CACHED_ADAPTERS:
            self._lacking.clear()
        found = self._lacking[adapter] = lacking if len(lacking) < len(entries) else None
        return found

    def is_imitated_on(self, entry: WorkerEntry, model: str) -> bool:
        """Return whether the worker would answer for a real model with the built-in simulated model of the same name."""
        known = self.model_on(entry, model) if model in self._models.shadowed else None
        return known is not None and known.is_simulated

    def workers_imitating(self, model: str) -> frozenset[str]:
        """Return the workers that must not get a request for the model, because they would answer it with simulated text."""
        if model not in self._models.shadowed:
            return frozenset()
        return frozenset([node_id for node_id, entry in self._entries.items() if self.is_imitated_on(entry, model)])

    def is_out_of_service(self, model: str) -> bool:
        """Return whether a worker that has the model is draining, is not live, or has just left."""
        if any(model in names and self._now < until for node_id, (names, until) in self._left.items() if node_id not in self._entries):
            return True
        out = [entry for entry in self._entries.values() if entry.liveness is not _LIVE or entry.state.is_draining]
        return any(self.model_on(entry, model) is not None for entry in out)

    def check_known(self, model: str) -> None:
        """Check that a requested model exists, or raise UnknownModel.

        Raise NoWorkers instead if a worker may yet report it: none is live, the scheduler has just started, or its worker has just left.
        """
        if model not in self._models:
            if not self._counts[Liveness.LIVE] or self._now < self.settled_at:
                raise NoWorkers(f"{model!r} has not been reported yet; Roost may still be starting")
            for node_id, (names, until) in self._left.items():
                if model in names and self._now < until and node_id not in self._entries:
                    raise NoWorkers(f"{node_id} has stopped, and nothing else serves {model!r}")
            self._models.check(model)

    def can_load(self, node_id: str, model: str) -> bool:
        """Return whether the worker has the model, or could fit it by evicting all models that are not pinned. Raises UnknownWorker."""
        entry = self.entry(node_id)
        if model in entry.state.models:
            return True
        known, state = self.model_on(entry, model), entry.state
        if known is None:
            return False
        if entry.catalogue is None or (known.footprint is None and not state.pools):
            return fits(known.size_bytes, unpinned_memory(state))
        return fits_unpinned(holding_of(known), unpinned_memory(state), unpinned_pools(state))

    def model_on(self, entry: WorkerEntry, model: str) -> CatalogueModel | None:
        """Look up a model in the worker's list of loadable models, or in the cluster's list if the worker sent none. None if absent."""
        return self._models.get(model) if entry.catalogue is None else entry.catalogue.models.get(model)

    def totals(self) -> ClusterTotals:
        """Compute the active worker count, mean GPU utilization and total queue depth over all live workers, in O(workers)."""
        live = [entry.state for entry in self._entries.values() if entry.liveness is _LIVE]
        return ClusterTotals(
            active_workers=sum(not state.is_draining for state in live),
            average_gpu_utilization=sum(state.gpu_utilization for state in live) / len(live) if live else 0.0,
            total_queue_depth=sum(state.queue_depth for state in live),
        )

    def counters(self) -> CacheCounters:
        """Sum the reported model cache counters of all known workers, in O(workers)."""
        return sum_of(entry.counters for entry in self._entries.values())

    def residency(self) -> Mapping[str, ResidentModel]:
        """Return, for each resident model or loaded adapter, the live workers that have it ready or loading. Takes O(workers)."""
        found: dict[str, ResidentModel] = {}
        for node_id in sorted(self._entries):
            entry = self._entries[node_id]
            if entry.liveness is _LIVE:
                for status in entry.state.models.values():
                    where = found.setdefault(status.name, ResidentModel())
                    (where.ready_on if status.is_ready else where.loading_on).append(node_id)
                    where.further_replicas += max(0, sum([each.is_ready for each in status.replicas]) - 1)
        for adapter in self.storage.loaded_adapters.models():
            found.setdefault(adapter, ResidentModel(sorted(self.storage.loaded_adapters.of(adapter))))
        for name, base in self._models.variants.items():
            if base in found:
                found[name] = found[base]
        return found

    # --- snapshot and restore ---

    def snapshot(self) -> ViewSnapshot:
        """Return an immutable copy of the worker table, model lists and timers, from which `ClusterView.restored` rebuilds this object."""
        return ViewSnapshot(
            self._dead_after_s,
            self._forget_after_s,
            self._max_workers,
            self._models.own(),
            self._models.shared(),
            self._models.seen(),
            tuple(self._entries.values()),
            tuple(self._silence.alive),
            tuple(self._silence.dead),
            self._now,
            self._silence.advanced_at,
            self._silence.counts_from,
            self._settle_s,
            self.settled_at,
            self.version,
        )

    @classmethod
    def restored(cls, snapshot: ViewSnapshot) -> ClusterView:
        """Build a `ClusterView` that behaves exactly like the one saved in the snapshot. It has no listeners yet."""
        view = cls(
            dead_after_s=snapshot.dead_after_s,
            forget_after_s=snapshot.forget_after_s,
            max_workers=snapshot.max_workers,
            settle_s=snapshot.settle_s,
            catalogue=snapshot.own,
        )
        view._entries.update((entry.node_id, entry) for entry in snapshot.entries)
        view._restore(snapshot)
        return view

    def _restore(self, snapshot: ViewSnapshot) -> None:
        self._models.restore(snapshot.shared, snapshot.seen, snapshot.resident_on())
        self._silence.restore(self._entries, snapshot.alive, snapshot.dead)
        for entry in snapshot.entries:
            self.storage.entry_changed(None, entry)
            self._counts[entry.liveness] += 1
            self._unstreamed += not entry.is_streamed
        self._now, self.settled_at = snapshot.now, snapshot.settled_at
        self._silence.advanced_at, self._silence.counts_from = snapshot.advanced_at, snapshot.silence_counts_from
        self.version = snapshot.version

    def __repr__(self) -> str:
        counts = ", ".join(f"{count} {liveness.value}" for liveness, count in self._counts.items())
        oldest = max((entry.age_s(self._now) for entry in self._entries.values() if entry.liveness is _LIVE), default=0.0)
        return f"<ClusterView v={self.version}, {counts}, {len(self.catalogue())} models, oldest live {oldest:.1f} s>"

    # --- internal changes ---

    def _replace(self, before: WorkerEntry | None, after: WorkerEntry, delta: ReportDelta | None = None) -> None:
        """Replace a worker's entry and notify the listeners."""
        self._entries[after.state.node_id] = after
        self._silence.update(before, after)
        if (
            before is None
            or before.state.stored is not after.state.stored
            or before.state.fetch_rates != after.state.fetch_rates
            or before.liveness is not after.liveness
        ):
            self.storage.entry_changed(before, after)
        if self._lacking and (before is None or before.catalogue is not after.catalogue):
            self._lacking.clear()
        if before is None or before.liveness is not after.liveness:
            if before is not None:
                self._counts[before.liveness] -= 1
            self._counts[after.liveness] += 1
        if not after.is_streamed:
            self._unstreamed += before is None or before.is_streamed
        elif before is not None and not before.is_streamed:
            self._unstreamed -= 1
        if before is None or has_visible_change(before, after, delta):
            self.version += 1
        for listener in self._listeners:
            listener(before, after, delta)

    def _change(self, entry: WorkerEntry, liveness: Liveness, now: float) -> LivenessChange:
        self._replace(entry, replace(entry, liveness=liveness))
        return LivenessChange(entry.node_id, entry.liveness, liveness, entry.age_s(now))

    def _ensure_capacity(self, *, is_streamed: bool) -> None:
        """If the worker table is full, drop the longest-dead worker to admit a new one. Raises NoCapacity if none can be dropped."""
        if len(self._entries) < self._max_workers:
            return
        dropped = self._silence.longest_dead()
        # Unary reports can fill the table with made-up names at no cost, so a streaming worker may displace one.
        if dropped is None and is_streamed and self._unstreamed:
            dropped = next(node_id for node_id in self._silence.alive if not self._entries[node_id].is_streamed)
        if dropped is None:
            raise NoCapacity(f"the worker table is full: {self._max_workers} workers, none of them dead", self._dead_after_s)
        self._forget(self._entries[dropped])

    def _forget(self, entry: WorkerEntry) -> None:
        del self._entries[entry.node_id]
        self._silence.remove(entry)
        self.storage.entry_changed(entry, None)
        self._lacking.clear()
        self._counts[entry.liveness] -= 1
        self._unstreamed -= not entry.is_streamed
        self._models.residents_changed(entry.state.models, {})
        self._models.release(entry.catalogue)
        self._await_return(entry)
        self.version += 1
        for listener in self._listeners:
            listener(entry, None, None)

    def _await_return(self, entry: WorkerEntry) -> None:
        """Remember the names that only this worker had, since it may merely be restarting."""
        self._left = {node_id: left for node_id, left in self._left.items() if self._now < left[1]}
        models = () if entry.catalogue is None else entry.catalogue.source
        if names := frozenset([name for each in models if each.name not in self._models for name in (each.name, *each.aliases)]):
            self._left[entry.node_id] = names, entry.received_at + RESTART_S

    def _catalogue_after(self, before: WorkerEntry | None, state: WorkerState, *, is_new_epoch: bool) -> SharedCatalogue | None:
        held = None if before is None else before.catalogue
        if state.catalogue is not None:
            return self._models.share(state.catalogue, held)
        if is_new_epoch and held is not None:  # a restarted worker must send its catalogue again
            self._models.release(held)
            return None
        return held
