"""Maintain each model's reported status incrementally, so that a report costs O(changed models), not O(resident models)."""

import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from typing import Final

from roost.cluster.catalogue import Catalogue
from roost.cluster.memory.pools import Footprint
from roost.cluster.models.replicas import merged
from roost.cluster.models.tiers import Sleeper, StorageTier, StoredModel
from roost.cluster.replica import Replica
from roost.cluster.tracking.table_versions import ChangeLog, edited
from roost.cluster.work import ModelWork
from roost.cluster.worker_state import MIN_READY_IN_S, AgentTasks, ModelPhase, ModelStatus
from roost.scheduler.tuning.values import DEFAULT_TUNING
from roost.worker.core.agent_tasks import TaskTracker
from roost.worker.core.cache.model_cache import ModelCache
from roost.worker.core.cache.residency import Residency, Stage
from roost.worker.core.cache.sleep import describe_sleeper
from roost.worker.core.slots import Slots
from roost.worker.core.tiers import Tiers
from roost.worker.core.time_estimates import TimeEstimates
from roost.worker.core.timings import MIN_OVERDUE_S

MIN_OVERLAP_S: Final = 0.02  # a caller can have its last token a moment before the worker has ended the request
WorkOf = Callable[[Replica, float], tuple[ModelWork | None, float]]  # a model's work, and when time alone will have changed it

RECHECK_S = 1.0
# Cached because enum member lookup is slow and every report uses these.
_READY, _LOADING_PHASE, _LOADING_STAGE, _ASLEEP = ModelPhase.READY, ModelPhase.LOADING, Stage.LOADING, Stage.ASLEEP


class Overlaps:
    """Remembers, for each model, when a request was last sent while another was still on this worker.

    One caller gains nothing from a second replica, whatever the price predicts. A scheduler cannot see this: a caller's next request often
    reaches it before the report that the last one has ended.
    """

    def __init__(self) -> None:
        self._answered_at: dict[str, float] = {}
        self._second_since: dict[str, float] = {}  # while the model has several requests
        self._overlapped_at: dict[str, float] = {}

    def arrived(self, model: str, others: int, sent_at: float, now: float) -> None:
        """Record a request that finds `others` of its model here. It may have waited in a scheduler since `sent_at`."""
        if others:
            self._second_since.setdefault(model, sent_at)
        if sent_at < self._answered_at.get(model, -math.inf) - MIN_OVERLAP_S:
            self._overlapped_at[model] = now

    def ended(self, model: str, others: int, now: float, *, is_ok: bool) -> None:
        """Record the end of a request. A cancelled one shows nothing, since its caller has left at some earlier time."""
        since = self._second_since.get(model, math.inf)
        if others < 2 and since < math.inf:
            del self._second_since[model]
        if is_ok:
            self._answered_at[model] = now
            if others >= 2 or (others and since < now - MIN_OVERLAP_S):
                self._overlapped_at[model] = now

    def overlapped_at(self, model: str, requests: int, now: float) -> float:
        """Return when a model that has this many requests now last had several, or minus infinity."""
        return now if requests >= 2 else self._overlapped_at.get(model, -math.inf)


class Statuses:
    """Caches the status of each ready or loading model, and tracks changes, for the worker's reports to schedulers.

    A replica that is finishing its last requests before eviction is omitted, unless a reload is already queued.
    """

    def __init__(  # noqa: PLR0913, PLR0917
        self,
        catalogue: Catalogue,
        cache: ModelCache,
        slots: Slots,
        expected: TimeEstimates,
        tiers: Tiers,
        tasks: TaskTracker,
        work_of: WorkOf,
    ) -> None:
        self._work_of = work_of
        self.overlaps = Overlaps()
        self._tasks = tasks
        self._tiers = tiers
        self._fetching: list[Replica] = []  # at the last refresh
        self._asleep: set[Replica] = set()
        self.log = ChangeLog[str]()
        self.pinned_bytes = 0  # total of the listed models
        self._catalogue = catalogue
        self._cache = cache
        self._slots = slots
        self._expected = expected
        self._statuses: dict[str, dict[int, ModelStatus]] = {}  # by model and number
        self._snapshot: Mapping[str, ModelStatus] = frozendict()
        self._changed: dict[str, None] = {}  # the models that differ from the snapshot
        self._in_transition: dict[Replica, Residency] = {}
        self._ranks: dict[Replica, int] = {}
        self._now = 0.0
        self.recheck_at = math.inf  # when time alone may have changed a status
        self._reports_protection = False

    def report_protection(self) -> None:
        """Report from now on which models background work may not evict. A cluster without such work is spared those updates."""
        if not self._reports_protection:
            self._reports_protection, self.recheck_at = True, -math.inf

    def refresh(self, now: float) -> Mapping[str, ModelStatus]:
        """Return an immutable snapshot of all ready and loading models. The same object is returned until something changes."""
        touched, self._now = self._slots.take_changed(), now
        if now >= self.recheck_at:
            touched, self.recheck_at = list(dict.fromkeys([*touched, *(each.replica for each in self._cache.resident)])), math.inf
        if residency_changes := self._cache.take_changed():
            touched = list(dict.fromkeys(residency_changes + touched))
        if self._fetching or self._tiers.fetches:
            fetching = [Replica(model) for model in self._tiers.fetches]
            touched, self._fetching = list(dict.fromkeys([*touched, *self._fetching, *fetching])), fetching
        if (ranks := self._cache.eviction_ranks(now)) != self._ranks:
            touched, self._ranks = list(dict.fromkeys([*touched, *ranks])), ranks
        absent = [replica for replica in touched if not self._update_model(replica)]
        if absent or self._in_transition or self._cache.has_waiting:
            loading = {status.replica: status for status in self._loading_statuses(now)}
            for replica in absent:
                if replica not in loading:
                    self._remove(replica)
            for status in loading.values():
                self._set(status)
        if self._changed:
            self._publish()
        return self._snapshot

    def _publish(self) -> None:
        changed, self._changed = self._changed, {}
        updated = {model: _as_one(self._statuses[model]) for model in changed if model in self._statuses}
        self._snapshot = edited(self._snapshot, updated, [model for model in changed if model not in updated])
        for model in changed:
            self.log.changed(model)

    def requests_of(self, model: str) -> int:
        """Count the running and queued requests on all of a model's replicas, without background work."""
        replicas = self._cache.replicas_of(model) if self._cache.has_replicas else ()
        return sum([sum(self._slots.foreground(replica)) for replica in replicas or (Replica(model),)])

    def _share_of(self, replica: Replica, tasks: AgentTasks | None) -> AgentTasks | None:
        """Return a replica's share of its model's `tasks`."""
        if tasks is None or not self._cache.has_replicas:
            return tasks
        count = max(1, len(self._cache.replicas_of(replica.model)))
        return replace(tasks, announced=math.ceil(tasks.announced / count), inferred=math.ceil(tasks.inferred / count))

    def _update_model(self, replica: Replica) -> bool:
        """Refresh the status that the worker reports to schedulers for one model. Return whether the model accepts new requests."""
        residency = self._cache.get(replica)
        if residency is not None and residency.asleep is not None and (stored := self._as_sleeper(residency)) is not None:
            self._asleep.add(replica)
            self._tiers.set_in_memory(replica.key, stored)
        elif replica in self._asleep:
            self._asleep.remove(replica)
            self._tiers.set_in_memory(replica.key, None)
        if residency is not None and residency.takes_new_requests:
            self._in_transition.pop(replica, None)
            self._set(self._status(residency, _READY, 0.0, residency.max_parallel, self._stuck_s(residency)))
            return True
        if residency is not None and (residency.is_draining or residency.stage is _LOADING_STAGE):
            self._in_transition[replica] = residency
        else:
            self._in_transition.pop(replica, None)
        return False

    def _as_sleeper(self, residency: Residency) -> StoredModel | None:
        """Describe a server that sleeps or is about to, or return None.

        An evicted model has no status. Without this record, its next request would start it afresh on another worker.
        """
        expected = self._expected
        if residency.stage is _ASLEEP:
            sleeper = describe_sleeper(residency, expected.start_s(residency))
            return StoredModel(StorageTier.ASLEEP, residency.size_bytes, 0, residency.footprint, sleeper)
        is_closing = residency.stage is Stage.CLOSING and residency.awake is not None
        if not (is_closing or residency.is_draining):
            return None
        wake_s = expected.reload_s(residency.model, residency)
        if residency.is_draining:
            wake_s += expected.service_s(residency.model)
        gpus = Footprint(len(residency.cards), 0, 0, residency.cards) if residency.cards else None
        return StoredModel(StorageTier.GOING_TO_SLEEP, footprint=gpus, sleeper=Sleeper(wake_s=wake_s))

    def _loading_statuses(self, now: float) -> Iterator[ModelStatus]:
        """Yield the statuses of loading models, then of those waiting for memory, each with its estimated time until ready."""
        expected, waiting_s, service_s, overdue_s = self._expected, 0.0, 0.0, 0.0
        for residency in self._in_transition.values():
            if residency.is_draining:
                service_s = max(service_s, expected.service_s(residency.model))
                self._recheck(residency.running_since + expected.overdue_after_s(residency.model))
                continue
            remaining = expected.remaining_start(residency, now)
            remaining_s = max(MIN_READY_IN_S, remaining.seconds)
            own_overdue_s = remaining_s if remaining.is_overdue else 0.0
            waiting_s = max(waiting_s, remaining_s)
            overdue_s = max(overdue_s, own_overdue_s)
            yield self._status(residency, _LOADING_PHASE, remaining_s, self._catalogue.get(residency.model).max_parallel, own_overdue_s)
        waiting_s += service_s
        for residency in self._cache.waiting:
            sleeper = self._cache.get(residency.replica)
            waiting_s += max(MIN_READY_IN_S, expected.start_s(residency if sleeper is None else sleeper))
            # An overdue request is expected to run for as long again.
            blocked_s = max([0.0, *[now - each.running_since for each in residency.blocked_by]])
            if blocked_s:
                self._recheck(residency.blocked_until)
            max_parallel = self._catalogue.get(residency.model).max_parallel
            yield self._status(residency, _LOADING_PHASE, waiting_s + blocked_s, max_parallel, overdue_s + blocked_s)
        for name, fetch in self._tiers.fetches.items():
            if self._catalogue.get(name).base:  # a LoRA adapter has no status
                continue
            ready_in_s = max(MIN_READY_IN_S, fetch.left_s(now) + expected.load_s(name))
            yield self._status(fetch.residency, _LOADING_PHASE, ready_in_s, self._catalogue.get(name).max_parallel)

    def _status(self, residency: Residency, phase: ModelPhase, ready_in_s: float, max_parallel: int, overdue_s: float = 0.0) -> ModelStatus:
        replica, slots = residency.replica, self._slots
        size_bytes, footprint = (residency.size_bytes, residency.footprint) if residency.has_memory else (0, None)
        running, queued = slots.foreground(replica)
        background, is_protected = 0, False
        if self._reports_protection:
            background, is_protected = sum(slots.background.get(replica, ())), self._cache.is_protected(residency, self._now)
            if is_protected:  # a load command's hold on the model ends without a change of its status
                self.recheck_at = min(self.recheck_at, max(self._now + RECHECK_S, residency.recent_until))
        if phase is not _READY and self._cache.is_unasked(residency):
            background = 1  # so that schedulers know that it gives way
        tasks, changes_at = self._tasks.tasks(residency.model, self._now)
        work, work_changes_at = self._work_of(replica, self._now) if phase is _READY else (None, math.inf)
        self.recheck_at = min(self.recheck_at, changes_at, work_changes_at)
        return ModelStatus(
            replica.model,
            phase,
            size_bytes,
            running,
            queued,
            ready_in_s,
            residency.is_fixed,
            max_parallel,
            footprint,
            background,
            is_protected,
            self._share_of(replica, tasks),
            work,
            self._is_lone(residency.model, self.requests_of(residency.model) if self._cache.has_replicas else running + queued),
            overdue_s,
            number=replica.number,
            eviction_rank=self._ranks.get(replica, residency.last_use),
        )

    def _is_lone(self, name: str, requests: int) -> bool:
        """Return whether the model has had one request at a time for as long as schedulers remember its demand."""
        overlapped_at = self.overlaps.overlapped_at(name, requests, self._now)
        if requests >= 2 or overlapped_at == -math.inf:
            return requests < 2
        window_s = max(DEFAULT_TUNING.demand_window_s, DEFAULT_TUNING.demand_window_loads * self._expected.load_s(name))
        if self._now >= overlapped_at + window_s:
            return True
        self._recheck(overlapped_at + window_s)
        return False

    def _stuck_s(self, residency: Residency) -> float:
        """Return how long overdue requests have held every slot that a ready model could use, or how long it has been silent, or 0.0."""
        if residency.silent_since:
            self._recheck(self._now)
            return MIN_OVERDUE_S + self._now - residency.silent_since
        holders = self._slots.holders_of(residency)
        if not holders:
            return 0.0
        overdue_at = max([at + self._expected.overdue_after_s(replica.model) for replica, at in holders.items()])
        self._recheck(overdue_at)
        return self._now - max(holders.values()) if self._now > overdue_at else 0.0

    def _recheck(self, at: float) -> None:
        self.recheck_at = min(self.recheck_at, max(self._now + RECHECK_S, at))

    def _set(self, status: ModelStatus) -> None:
        by_number = self._statuses.setdefault(status.name, {})
        before = by_number.get(status.number)
        if before is None or before.in_flight != status.in_flight or before != status:
            by_number[status.number] = status
            self._count_pinned(before, status)
            self._changed[status.name] = None

    def _remove(self, replica: Replica) -> None:
        by_number = self._statuses.get(replica.model, {})
        if replica.number in by_number:
            self._count_pinned(by_number.pop(replica.number), None)
            self._changed[replica.model] = None
            if not by_number:
                del self._statuses[replica.model]

    def _count_pinned(self, before: ModelStatus | None, after: ModelStatus | None) -> None:
        if before is not None and before.is_pinned:
            self.pinned_bytes -= before.size_bytes
        if after is not None and after.is_pinned:
            self.pinned_bytes += after.size_bytes


def _as_one(by_number: Mapping[int, ModelStatus]) -> ModelStatus:
    """Return a model's status, given that of each of its replicas."""
    has_only_first = len(by_number) == 1 and 1 in by_number
    return by_number[1] if has_only_first else merged(list(by_number.values()))
