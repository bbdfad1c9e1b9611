"""For any order of events: each job ends once, slots are counted right, and every change causes a report."""

from collections.abc import Iterator, Mapping
from dataclasses import replace

from core_player import MB, Request
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from roost.cluster.catalogue import Catalogue, ModelSpec
from roost.cluster.decision import Tenant
from roost.cluster.errors import ModelInUse, ModelLoadFailed, ModelTooLarge, NoCapacity, RoostError, WorkerDraining
from roost.cluster.replica import Replica
from roost.cluster.worker_state import MIN_READY_IN_S, CacheResult, ModelPhase, ModelStatus, WorkerState
from roost.worker.core.cache.residency import Close, Residency, Stage, StartLoad
from roost.worker.core.effects import Grant, Ready, Reject, ReportChange
from roost.worker.core.jobs import Holder, Job
from roost.worker.core.reporting.reports import ReportBuilder
from roost.worker.core.worker_core import Capacity, WorkerCore

SIZES = {"tiny": 10, "small": 30, "half": 50, "large": 70, "whole": 100, "remote": 0, "huge": 101}
CATALOGUE = Catalogue(
    ModelSpec(name, "simulated" if size else "openai", "published" if size else "http://127.0.0.1:9/v1#m", size * MB, max_parallel=2)
    for name, size in SIZES.items()
)
names = st.sampled_from(sorted(SIZES))


def one_pass(core: WorkerCore, now: float) -> Iterator[ModelStatus]:
    """Recompute the model statuses from scratch."""

    def status(residency: Residency, phase: ModelPhase, ready_in_s: float) -> ModelStatus:
        name, size_bytes = residency.model, residency.size_bytes if residency.has_memory else 0
        running, queued = core.slots.running(Replica(name)), core.slots.queued(Replica(name))
        parallel = residency.max_parallel if phase is ModelPhase.READY else core.catalogue.get(name).max_parallel
        return ModelStatus(name, phase, size_bytes, running, queued, ready_in_s, residency.is_pinned, parallel)

    waiting_s = 0.0
    for residency in core.cache.resident:
        if residency.takes_new_requests:
            yield status(residency, ModelPhase.READY, 0.0)
        elif residency.stage is Stage.LOADING:
            remaining_s = max(MIN_READY_IN_S, abs(core.expected.load_s(residency.model) - (now - residency.load_started_at)))
            waiting_s = max(waiting_s, remaining_s)
            yield status(residency, ModelPhase.LOADING, remaining_s)
    waiting_s += max((core.expected.service_s(each.model) for each in core.cache.resident if each.is_draining), default=0.0)
    for residency in core.cache.waiting:
        waiting_s += max(MIN_READY_IN_S, core.expected.load_s(residency.model))
        blocked_s = max([now - each.running_since for each in residency.blocked_by], default=0.0)
        yield status(residency, ModelPhase.LOADING, waiting_s + blocked_s)


def differing(before: Mapping[str, object], after: Mapping[str, object]) -> set[str]:
    return {name for name in {*before, *after} if before.get(name) != after.get(name)}


class CoreWorld(RuleBasedStateMachine):
    """Acts as the driver: Hypothesis decides when loads and closes finish and when leases are acquired and released."""

    eviction = "lru"
    tenants: tuple[Tenant | None, ...] = (None,)

    def __init__(self) -> None:
        super().__init__()
        capacity = Capacity(100 * MB, slots=3, queue_capacity=4, eviction=self.eviction)
        self.core = WorkerCore("worker-1", CATALOGUE, capacity, unmeasured_load_s=lambda spec: spec.size_bytes / MB / 40)
        self.reports = ReportBuilder(self.core, epoch=1)
        self.now = 0.0
        self.holders: list[Holder] = []
        self.running: set[Job] = set()
        self.loading: list[Residency] = []
        self.closing: list[Residency] = []
        self.arrived = 0
        self.read: dict[str, WorkerState] = {}  # the last report, by reader
        self.reported = self.seen()

    def seen(self) -> WorkerState:
        """Return the current report's content, without time-dependent fields."""
        state = self.reports.state(self.now, 0.0)
        timed = {"tasks": None, "is_lone": False, "overdue_s": 0.0, "eviction_rank": 0}
        models = {name: replace(status, **timed) for name, status in state.models.items()}
        assert models == {status.name: status for status in one_pass(self.core, self.now)}
        assert self.core.statuses.pinned_bytes == sum(status.size_bytes for status in state.models.values() if status.is_pinned)
        still = {name: replace(status, ready_in_s=float(status.ready_in_s > 0)) for name, status in models.items()}
        return replace(state, models=still, outcomes=self.core.outcomes.unsent(), sequence=0)

    def act(self) -> None:
        effects = list(self.core.effects())
        for effect in effects:
            match effect:
                case Grant(job):
                    assert job in self.holders
                    assert job not in self.running, "granted twice"
                    assert job.lease.residency.ready_at <= self.now
                    self.running.add(job)
                case Ready(preload):
                    self.holders.remove(preload)
                case Reject(holder, _):
                    assert holder not in self.running, "a running job was rejected"
                    self.holders.remove(holder)
                case StartLoad(residency):
                    self.loading.append(residency)
                case Close(residency, _):
                    if residency in self.loading:
                        self.loading.remove(residency)
                    self.closing.append(residency)
        report_effects = [effect for effect in effects if isinstance(effect, ReportChange)]
        assert len(report_effects) <= 1
        assert not report_effects or effects[-1] is report_effects[0]
        seen = self.seen()
        assert report_effects or seen == self.reported, "the state changed without a ReportChange"
        if report_effects and report_effects[0].is_load_only:
            assert seen.ready_models == self.reported.ready_models
        self.reported = seen

    @rule(name=names, priority=st.integers(0, 9), has_waited=st.booleans(), sender=st.integers(0, 3))
    def arrive(self, name: str, priority: int, has_waited: bool, sender: int) -> None:  # noqa: FBT001  # hypothesis names it
        found, tenant = self.core.cache.find(Replica(name)), self.tenants[sender % len(self.tenants)]
        try:
            job = self.core.arrive(
                Request(name, priority, f"d-{self.arrived}", has_waited, tenant=tenant), self.now, waited_s=3.0 * has_waited
            )
        except NoCapacity, ModelTooLarge, WorkerDraining:
            assert self.core.outcomes.unsent()[-1].cache_result is CacheResult.REFUSED
        else:
            assert job.cache_result is (CacheResult.JOIN if has_waited and found is CacheResult.HIT else found)
            self.holders.append(job)
        self.arrived += 1
        self.act()

    @rule(name=names, is_pinned=st.booleans())
    def preload(self, name: str, is_pinned: bool) -> None:  # noqa: FBT001  # as above
        try:
            self.holders.append(self.core.commands.preload(name, self.now, is_pinned=is_pinned))
        except RoostError:
            assert SIZES[name] > 100 or self.core.is_draining or self.core.cache.pinned_bytes
        self.act()

    @precondition(lambda self: self.holders)
    @rule(data=st.data(), is_ok=st.booleans())
    def release(self, data: st.DataObject, is_ok: bool) -> None:  # noqa: FBT001  # as above
        holder = data.draw(st.sampled_from(self.holders))
        self.holders.remove(holder)
        if isinstance(holder, Job):
            self.running.discard(holder)
        self.core.release(holder, self.now, is_ok=is_ok)
        self.core.release(holder, self.now, is_ok=is_ok)  # idempotent
        self.act()

    @precondition(lambda self: self.loading)
    @rule(data=st.data(), is_ok=st.booleans(), parallel=st.integers(1, 3))
    def end_load(self, data: st.DataObject, is_ok: bool, parallel: int) -> None:  # noqa: FBT001  # as above
        residency = data.draw(st.sampled_from(self.loading))
        self.loading.remove(residency)
        if is_ok:
            self.core.lifecycle.loaded(residency, parallel, self.now)
        else:
            self.core.lifecycle.failed(residency, ModelLoadFailed(residency.model, "injected failure"), self.now)
        self.act()

    @precondition(lambda self: self.closing)
    @rule(data=st.data())
    def end_close(self, data: st.DataObject) -> None:
        residency = data.draw(st.sampled_from(self.closing))
        self.closing.remove(residency)
        self.core.lifecycle.closed(residency, self.now)
        self.act()

    @rule(name=names)
    def lose(self, name: str) -> None:
        for residency in [each for each in self.core.cache.resident if each.model == name]:
            self.core.lifecycle.lost(residency, self.now)
            for job in [each for each in self.running if each.lease.residency is residency]:
                self.running.discard(job)
                self.holders.remove(job)
                self.core.release(job, self.now)
        self.act()

    @rule(name=names)
    def unpin(self, name: str) -> None:
        self.core.commands.unpin(name, self.now)
        self.act()

    @rule(name=names)
    def cancel_load(self, name: str) -> None:
        self.core.commands.cancel_load(name, self.now)
        self.act()

    @rule(name=names)
    def unload(self, name: str) -> None:
        try:
            self.core.commands.unload(name, self.now)
        except ModelInUse:
            assert any(holder.model == name for holder in self.holders)
        self.act()

    @rule(resume=st.booleans())
    def drain(self, resume: bool) -> None:  # noqa: FBT001  # as above
        assert self.core.drain(resume=resume) == sum(isinstance(holder, Job) for holder in self.holders)
        self.act()

    @rule(reader=st.sampled_from(["coordinator", "sidecar"]))
    def report(self, reader: str) -> None:
        """Check that the changes a report lists cover every difference from the previous report."""
        before = self.read.get(reader)
        follows = 0 if before is None else before.sequence
        state = self.reports.next_report(self.now, 0.0, None, has_catalogue=False, outcomes=(), follows=follows)
        self.read[reader] = state
        if before is None:
            assert state.changes is None
            return
        changes = state.changes_from(before)
        assert changes is not None
        assert differing(before.models, state.models) <= set(changes.changed_models)
        assert differing(before.timings, state.timings) <= set(changes.changed_timings)

    @rule(seconds=st.floats(0.0, 5.0))
    def wait(self, seconds: float) -> None:
        self.now += seconds

    @invariant()
    def busy_slots_match_running_jobs(self) -> None:
        assert self.core.slots.busy == len(self.running) <= self.core.slots.slots
        assert self.core.slots.unfinished == sum(isinstance(holder, Job) for holder in self.holders)

    @invariant()
    def every_wait_has_a_cause(self) -> None:
        """Check that each waiting job waits for a load, memory, a slot or its model's concurrency limit."""
        if self.loading or self.closing or self.running:
            return
        assert not self.holders


class CostAwareCoreWorld(CoreWorld):
    """The same invariants with cost-aware eviction."""

    eviction = "cost-aware"


class SharedCoreWorld(CoreWorld):
    """The same invariants when tenants of different weights share the worker."""

    tenants = (None, Tenant("a"), Tenant("b", 3.0), Tenant("c", 0.2))


TestSharedCoreWorld = SharedCoreWorld.TestCase
TestSharedCoreWorld.settings = settings(max_examples=40, stateful_step_count=40)
TestCoreWorld = CoreWorld.TestCase
TestCoreWorld.settings = settings(max_examples=60, stateful_step_count=40)
TestCostAwareCoreWorld = CostAwareCoreWorld.TestCase
TestCostAwareCoreWorld.settings = settings(max_examples=20, stateful_step_count=40)
