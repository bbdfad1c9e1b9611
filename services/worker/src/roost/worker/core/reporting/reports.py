"""Build the state reports (`WorkerState`) that the worker sends to schedulers, from its `WorkerCore`."""

from collections.abc import Mapping

from roost.cluster.gpu_status import GpuStatus
from roost.cluster.replica import ModelOrReplica
from roost.cluster.worker_state import (
    CacheCounters,
    CacheResult,
    DecisionOutcome,
    GpuSource,
    ModelFailure,
    ModelStatus,
    ModelTiming,
    ReportDelta,
    WorkerState,
)
from roost.worker.core.reporting.epoch import Epoch
from roost.worker.core.worker_core import WorkerCore

MAX_READERS = 64  # delta baselines to keep; disconnected readers are never removed explicitly
_NO_VERSION = -1  # version before the first report
# Cached because enum member lookup is slow and every report uses these.
_HIT, _COLD_START, _JOIN = CacheResult.HIT, CacheResult.COLD_START, CacheResult.JOIN
_BUSY_SLOTS, _NVML = GpuSource.BUSY_SLOTS, GpuSource.NVML


class ReportBuilder:
    """Builds the state reports that a worker sends to schedulers.

    Each report has a sequence number, and lists the changes since the last report to the same scheduler. Unchanged parts are shared between
    reports, not copied.

    - `http_address`: the address of the worker's OpenAI-compatible API.
    - `peer_address`: the address that other workers dial, or "" if it is the same as `address`.

    The methods take the monotonic time `now`, the Unix time `wall_s`, and the GPU utilisation `gpu` (0.0-1.0, or None without a GPU).
    """

    def __init__(self, core: WorkerCore, *, epoch: int, http_address: str = "", peer_address: str = "") -> None:
        self.address = ""
        self.gpu_status = GpuStatus()
        self.readiness = "", "", ""  # with its problem and the owed models
        self._http_address = http_address
        self._peer_address = peer_address
        self._core = core
        self.epoch_state = Epoch(epoch)
        self._sequence = 0
        self._statuses_version = self._times_version = _NO_VERSION  # change log versions at the last report
        self._baselines: dict[int, tuple[int, int]] = {}  # the same versions for other readers, by their last sequence number
        self._counted = 0  # sum of all counters; they only grow, so the sum detects any change
        self._counts = CacheCounters()

    @property
    def failing(self) -> Mapping[ModelOrReplica, ModelFailure]:
        """The counts of consecutive failed loads and failed requests, by model name. The mapping is cached until a count changes."""
        return self._core.failures.snapshot

    def next_report(
        self,
        now: float,
        wall_s: float,
        gpu: float | None,
        *,
        has_catalogue: bool,
        outcomes: tuple[DecisionOutcome, ...],
        follows: int = 0,
    ) -> WorkerState:
        """Build the worker's next state report for a scheduler, with the changes since report number `follows` (0: no earlier report)."""
        if follows != self._sequence:
            self._switch_reader(follows)
        self._sequence += 1
        state = self._state(now, wall_s, gpu, has_catalogue=has_catalogue, outcomes=outcomes, follows=follows)
        self._statuses_version, self._times_version = self._core.statuses.log.version, self._core.times.log.version
        return state

    def state(self, now: float, wall_s: float, gpu: float | None = None, *, has_catalogue: bool = False) -> WorkerState:
        """Return a snapshot of the worker's state. Unlike `next_report`, do not advance the report sequence number."""
        return self._state(now, wall_s, gpu, has_catalogue=has_catalogue, outcomes=(), follows=0)

    def _switch_reader(self, follows: int) -> None:
        """Switch the baseline for delta reports when the next report goes to a different scheduler than the last one.

        `follows` is the sequence number of the last report sent to the new recipient.
        """
        baselines = self._baselines
        versions = baselines.pop(follows, (_NO_VERSION, _NO_VERSION))
        if self._sequence:
            baselines[self._sequence] = self._statuses_version, self._times_version
        if len(baselines) > MAX_READERS:
            del baselines[next(iter(baselines))]
        self._statuses_version, self._times_version = versions

    def _state(
        self, now: float, wall_s: float, gpu: float | None, *, has_catalogue: bool, outcomes: tuple[DecisionOutcome, ...], follows: int
    ) -> WorkerState:
        core = self._core
        slots, budget = core.slots, core.cache.budget
        core.age_measurements(now)
        models, timings = core.statuses.refresh(now), core.times.timings
        busy = slots.foreground_busy
        shared = core.cache.shared_ram
        return WorkerState(  # positional: keyword arguments take twice as long
            core.node_id,
            models,
            slots.queue_depth,
            min(1.0, busy / slots.slots if gpu is None else max(0.0, gpu)),  # gpu_utilization
            wall_s,
            self.epoch_state.epoch,
            self._sequence,
            self.address,
            budget.budget_bytes,  # memory_capacity_bytes
            budget.used_bytes,
            slots.slots,
            busy,
            slots.queue.depth_by_priority(),
            timings,
            core.is_draining,
            _BUSY_SLOTS if gpu is None else _NVML,
            core.catalogue_models() if has_catalogue else None,
            outcomes,
            self._counters(),
            core.failures.snapshot,
            self._http_address,
            self._peer_address,
            self._changes(follows, models, timings),
            budget.pools,
            core.tiers.stored,
            core.tiers.rates,
            True,  # preempts_background
            True,  # reports_conversations
            core.copy_rate.bytes_per_s(now),
            core.conversations.table(),
            *self.gpu_status,
            "" if shared is None else shared.place.ram_id,
            0 if shared is None else shared.place.total_bytes,
            "",  # reach
            "",  # reach_problem
            *self.readiness,
        )

    def _changes(
        self, follows: int, models: Mapping[str, ModelStatus], timings: Mapping[ModelOrReplica, ModelTiming]
    ) -> ReportDelta | None:
        if not follows or self._statuses_version == _NO_VERSION:
            return None
        statuses = self._core.statuses
        changed, measured = statuses.log.since(self._statuses_version), self._core.times.log.since(self._times_version)
        if changed is None or measured is None:
            return None
        return ReportDelta(follows, changed, measured, models, timings, statuses.pinned_bytes)

    def _counters(self) -> CacheCounters:
        core = self._core
        counted = core.outcomes.all_lookups + core.lifecycle.loads + core.lifecycle.evictions
        if counted != self._counted:
            lookups = core.outcomes.lookups
            hits, cold_starts, joins = lookups.get(_HIT, 0), lookups.get(_COLD_START, 0), lookups.get(_JOIN, 0)
            self._counted, self._counts = counted, CacheCounters(hits, cold_starts, joins, core.lifecycle.loads, core.lifecycle.evictions)
        return self._counts
