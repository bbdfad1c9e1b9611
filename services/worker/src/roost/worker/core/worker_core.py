"""The worker's state machine: requests (jobs) from arrival to completion, and the models they need. No IO, clock or tasks.

The caller passes the current time to a method, then executes the actions from `effects()` in order. Requests go to `WorkerCore`,
load and unload commands to its `commands`, their results to its `lifecycle`, those of downloads to its `fetches`, and what requests
need of a KV cache to its `resizer`. Invariants:

- Each accepted job is granted a slot (allowed to run), rejected or cancelled, once for each time that it enters the queue.
- Every change to the reported state (the state that schedulers see) is followed by one `ReportChange` action.
- Only idle unloading, `review_turns` and the parts' `review` depend on time alone, and the caller polls for them.
"""

import enum
import math
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from collections.abc import Set as AbstractSet
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Final

from roost.cluster.catalogue import Catalogue, ModelSpec
from roost.cluster.conversations import HeldConversation
from roost.cluster.errors import HandedOver
from roost.cluster.memory.pools import MemoryPool
from roost.cluster.models.tiers import StoredModel
from roost.cluster.prefix import PromptHashes
from roost.cluster.replica import ModelOrReplica, Replica
from roost.cluster.work import ModelWork
from roost.cluster.worker_state import CatalogueModel, PromptCacheUse
from roost.worker.core.admission.arrivals import JobArrivals
from roost.worker.core.admission.deadlines import DeadlineAdmission
from roost.worker.core.agent_tasks import PLAIN_STEP, SwapCost, TaskStep, TaskTracker
from roost.worker.core.cache.budget import RemedyOf
from roost.worker.core.cache.eviction import EVICTIONS
from roost.worker.core.cache.model_cache import PROTECT_S, ModelCache
from roost.worker.core.cache.residency import Cause, Residency, Stage
from roost.worker.core.cache.sleepers import NO_SLEEPER_LIMIT
from roost.worker.core.cache.statuses import Statuses
from roost.worker.core.concurrency import CPU_SLOTS
from roost.worker.core.dispatcher import JobDispatcher, arrival_order
from roost.worker.core.effects import LOAD_CHANGED, STATE_CHANGED, Effect, ExpectLoad
from roost.worker.core.jobs import Holder, IncomingRequest, Job, OpenPrompt
from roost.worker.core.loading.commands import LoadCommands
from roost.worker.core.loading.fetches import ModelFetches
from roost.worker.core.loading.lifecycle import ModelLifecycle
from roost.worker.core.measurements import KnownPrompt
from roost.worker.core.memory.growth import CacheGrowth
from roost.worker.core.memory.options import NO_NEED, CacheNeed, ModelOptions
from roost.worker.core.memory.resizer import ModelResizer
from roost.worker.core.memory.sizer import SizedModels
from roost.worker.core.memory.spare_process import SpareProcessPolicy
from roost.worker.core.memory.tool_calls import ToolCallGrowth
from roost.worker.core.outbox import CoreOutbox, Outcomes
from roost.worker.core.replicas import least_busy, replica_for, restarting_sibling
from roost.worker.core.reporting.conversations import ConversationTracker, KvInventory
from roost.worker.core.reporting.copy_rate import CopyRate
from roost.worker.core.reporting.failures import ModelFailures
from roost.worker.core.reporting.work import WorkTracker
from roost.worker.core.slots import Slots
from roost.worker.core.time_estimates import TimeEstimates
from roost.worker.core.timings import MeasuredTimes

AGE_EVERY_S: Final = 10.0
MIN_REPORTED_PREFILL_S: Final = 0.1  # the end of a shorter prefill waits for the next report


class MigrationReason(enum.Enum):
    """Why running generations must migrate to other workers."""

    DRAIN = "drain"  # the drain's grace period has ended
    UNLOAD = "room"  # the model is being unloaded


@dataclass(frozen=True, slots=True)
class Capacity:
    """A worker's resource limits. `eviction` names its eviction policy. A queued request gains one priority level per `aging_s` seconds."""

    memory_bytes: int
    slots: int  # 0 to follow the loaded models
    queue_capacity: int
    aging_s: float = 10.0
    eviction: str = "lru"
    pools: tuple[MemoryPool, ...] = ()  # the host pool and one per GPU, within the total of `memory_bytes`
    max_sleepers: int = NO_SLEEPER_LIMIT
    protect_s: float = PROTECT_S  # see `ModelCache`


class WorkerCore:
    """Decides when a worker's requests run and which models it keeps in memory. Not thread-safe; times are monotonic seconds.

    `unmeasured_load_s` gives the engine's load time estimate for a model that was never loaded. `options_of` gives the ways in which a
    model can run, or None if its entry describes the only one.
    """

    def __init__(  # noqa: PLR0913
        self,
        node_id: str,
        catalogue: Catalogue,
        capacity: Capacity,
        *,
        unmeasured_load_s: Callable[[ModelSpec], float],
        options_of: Callable[[Replica], ModelOptions | None] = lambda _: None,
        kv_inventory: KvInventory | None = None,
        remedy_of: RemedyOf | None = None,
    ) -> None:
        self.node_id = node_id
        self.catalogue = catalogue
        self.catalogue_version = 0  # grows whenever schedulers need the list of models again
        self._migrate_at = math.inf
        self._ages_at = -math.inf
        self._is_stopping = False
        self._leaving: set[str] = set()  # the models and adapters whose requests migrate ahead of that time
        self._migrating_models: Counter[ModelOrReplica] = Counter()  # models being unloaded with migration
        self.times = MeasuredTimes()
        self.conversations = ConversationTracker(self.times, kv_inventory)
        self.work = WorkTracker(self.times)
        self.copy_rate = CopyRate()
        self.outcomes = Outcomes()
        self.failures = ModelFailures()
        self.slots = Slots(
            capacity.slots or CPU_SLOTS,
            queue_capacity=capacity.queue_capacity,
            aging_s=capacity.aging_s,
            service_s=self.times.expected_service_s,
        )
        self.expected = TimeEstimates(catalogue, self.times, unmeasured_load_s)
        victims = EVICTIONS[capacity.eviction](self.expected.load_s, capacity.memory_bytes)
        self.tasks = TaskTracker(self._swap_cost)
        self.cache = ModelCache(
            capacity.memory_bytes,
            victims=victims,
            keeps=self._is_kept,
            pools=capacity.pools,
            max_sleepers=capacity.max_sleepers,
            saved_s=self.expected.saved_by_sleep_s,
            busy_s=self.expected.busy_s,
            port_of=self._port_of,
            aging_s=capacity.aging_s,
            protect_s=capacity.protect_s,
            models=SizedModels(catalogue, options_of, self.expected.load_s),
            tasks_of=lambda replica, now: self.tasks.unfinished(replica.model, now),
            remedy_of=remedy_of,
            overdue_after_s=lambda replica: self.expected.overdue_after_s(replica.model),
        )
        assert self.cache.sizer is not None  # noqa: S101 - it was given the models
        self.sizer = self.cache.sizer
        self._deadlines = DeadlineAdmission(self.slots, self.cache, self.times)
        self._outbox = CoreOutbox(self.outcomes)
        self._dispatcher = JobDispatcher(
            catalogue, self.cache, self.slots, self._deadlines, self._outbox, self.tasks, has_fixed_slots=capacity.slots > 0
        )
        self.resizer = ModelResizer(self.cache, self.sizer, self._dispatcher, self.slots.waits, self.expected.load_s)
        self.tool_calls = ToolCallGrowth(self.sizer, self.resizer, self._dispatcher, self.expected)
        self.growth = CacheGrowth(catalogue, self.sizer, self.resizer, self._dispatcher, self.expected.load_s)
        self.spare_process = SpareProcessPolicy(catalogue, self.cache)
        self.lifecycle = ModelLifecycle(self.cache, self._dispatcher, self.resizer, self.times, self.failures, self._cache_lost)
        self.fetches = ModelFetches(catalogue, self.cache, self._dispatcher, self.lifecycle, self._outbox)
        self.commands = LoadCommands(node_id, catalogue, self.cache, self._dispatcher, self.fetches, self.expected.load_s)
        self._expiry = self.commands.expiry
        self.tiers = self.fetches.tiers
        self.statuses = Statuses(catalogue, self.cache, self.slots, self.expected, self.tiers, self.tasks, self._work_of)
        self.arrivals = JobArrivals(
            node_id, catalogue, self._dispatcher, self.fetches, self._expiry, self.statuses, self.expected, self.times
        )

    # --- requests ---------------------------------------------------------------------------------

    def arrive(  # noqa: PLR0913
        self,
        request: IncomingRequest,
        now: float,
        *,
        waited_s: float = 0.0,
        time_left_s: float = 0.0,
        max_tokens: int = 0,
        need: CacheNeed = NO_NEED,
        step: TaskStep = PLAIN_STEP,
        replica: int = 0,
        starts_replica: bool = False,
        prompt: OpenPrompt | None = None,
    ) -> Job:
        """Accept a request, or raise why not. See `JobArrivals.arrive`, and `replica_for` about the last 3 arguments."""
        choose = None
        if replica > 1 or self.cache.has_replicas:
            find = None if prompt is None else partial(self.conversations.replica_with, prompt)
            choose = partial(replica_for, self.cache, number=replica, may_start=starts_replica, find_conversation=find)
        if need.required:
            choose = partial(self._large_enough, choose, need, now, may_start=not request.is_background)
        return self.arrivals.arrive(request, now, waited_s, time_left_s, max_tokens, need, step, choose)

    def _large_enough(
        self, choose: Callable[[ModelSpec], Replica] | None, need: CacheNeed, now: float, spec: ModelSpec, *, may_start: bool
    ) -> Replica:
        return self.growth.replica_for(Replica(spec.name) if choose is None else choose(spec), need, now, may_start=may_start)

    def reject_decision(self, decision_id: str) -> None:
        """Queue a notice to the scheduler that a request was rejected on arrival.

        The scheduler then frees the capacity that it reserved for the request on this worker.
        """
        self._outbox.record_rejection(decision_id)

    def begin_turn(self, job: Job, turn: HeldConversation | None, prompt: PromptHashes, now: float) -> None:
        """Have the next report carry the work of a request that has started to run, and its conversation if it has a `turn`."""
        known = KnownPrompt(job.input_bytes) if turn is None else self.conversations.begin(job, turn, prompt)
        job.has_begun = True
        self.work.begin(job, known, now)
        job.lost_share = known.lost / max(1, known.length - known.cached)
        if known.depth_tokens:
            self.growth.record_turn(job, known.depth_tokens, now)
        self.slots.mark_changed(job.replica)
        if turn is not None:
            self.conversations_changed()

    def jobs(self) -> list[Job]:
        """Return the queued and running requests."""
        return [each for each in self._dispatcher.holders.values() if isinstance(each, Job)]

    def open_prompts(self) -> list[OpenPrompt]:
        """Return the prompts of the queued and running requests."""
        return [each.prompt for each in self._dispatcher.holders.values() if isinstance(each, Job) and each.prompt is not None]

    def first_token(self, job: Job, now: float) -> None:
        """Record that a request's prefill is over."""
        self.slots.mark_changed(job.replica)
        prefill_s = self.work.first_token(job, now)
        if prefill_s >= MIN_REPORTED_PREFILL_S:
            self._outbox.has_load_changes = True
        if job.lost_share:
            self.growth.record_lost_prefill(job, min(1.0, job.lost_share) * prefill_s)

    def conversations_changed(self) -> None:
        """Bring the next report forward."""
        self._outbox.has_load_changes = True

    def report_prompt_cache(self, job: Job, decision_id: str, use: PromptCacheUse) -> None:
        """Queue a notice to the scheduler of how much of a request's prompt was cached."""
        self._outbox.record_outcome(decision_id, job.cache_result, use)
        self._outbox.has_load_changes = True

    def release(self, holder: Holder, now: float, *, is_ok: bool = False) -> None:
        """Clean up after a request or a model load command ends, so that its slot is free and its model can be evicted. Idempotent.

        A request that is still queued leaves the queue. Only successful requests (`is_ok`) update the service time estimate.
        """
        if self._dispatcher.holders.pop(holder.lease, None) is None:
            if isinstance(holder, Job):  # it may have begun, and then been rejected while it waited for KV cache or a restart
                self._withdraw_turn(holder, now)
            return
        if isinstance(holder, Job):
            if is_ok and holder.granted_at is not None:
                if not holder.is_background or now >= holder.lease.residency.recent_until:  # other requests may be much shorter
                    self.times.served(holder.model, now - holder.granted_at)
                if holder.deadline is not None:
                    self._deadlines.record(holder, holder.deadline, now - holder.granted_at)
                self.failures.served(holder.model)
                if holder.adapter:
                    self.failures.served(holder.adapter)
            self._outbox.count_lookup(holder)
            self.conversations.end(holder, is_ok=is_ok)
            self.work.end(holder, now, is_ok=is_ok, is_beside_background=self.slots.busy > self.slots.foreground_busy)
            self._dispatcher.end_step(holder, now, is_ok=is_ok)
            self._expiry.renew(holder.model, holder.caller, now)
            if holder.charged_s and holder.granted_at is not None:
                self.slots.queue.settle(holder, now - holder.granted_at)
            self.slots.release(holder)
            if not holder.is_background:
                self.statuses.overlaps.ended(holder.model, self.statuses.requests_of(holder.model), now, is_ok=is_ok)
        else:
            self._dispatcher.preloads.remove(holder)
        self._dispatcher.advance(now, self.cache.release(holder.lease, now))

    def _withdraw_turn(self, job: Job, now: float) -> None:
        self.conversations.withdraw(job)
        self.work.end(job, now, is_ok=False, is_beside_background=False)
        self.slots.mark_changed(job.replica)
        if job.held_id >= 0:
            self.conversations_changed()

    def restart_for(self, job: Job, now: float, cause: Cause) -> None:
        """Restart a model's server before the request `job` runs.

        The request returns to the queue, and the restart waits for the model's other running requests. Raises EngineFailed if the model has
        crashed, or Preempted.
        """
        self._dispatcher.restart_for(job, now, cause)

    def move(self, job: Job, target: Residency, now: float) -> None:
        """Queue a running request that has no output at another replica. Follow its grant with `begin_turn`. Raises as `restart_for`."""
        self._withdraw_turn(job, now)
        self._dispatcher.move_running(job, target, now)

    def restart_behind(self, job: Job, target: Residency, now: float, cause: Cause) -> None:
        """Like `move`, and restart the replica that the request leaves, although no caller then waits for it."""
        residency = job.lease.residency
        if residency.is_serving:
            self._dispatcher.load_unasked(residency.replica, residency.holding, NO_NEED, cause, now)
            self._dispatcher.mark_outdated(residency, cause)
        self.move(job, target, now)

    def serving_sibling(self, job: Job) -> Residency | None:
        """Return the least busy of the model's other replicas that could run a request as they are."""
        siblings = [each for each in self.cache.serving(job.model) if each.replica != job.replica]
        large_enough = [each for each in siblings if each.can_hold(job.lease.need.required)]
        return least_busy(large_enough) if large_enough else None

    def awaited_sibling(self, residency: Residency, now: float) -> Residency | None:
        """Return the replica whose turn to restart comes before this one's. A start that is overdue has lost its turn."""
        sibling = restarting_sibling(self.cache, residency)
        is_overdue = sibling is not None and sibling.stage is Stage.LOADING and self.expected.remaining_start(sibling, now).is_overdue
        return None if is_overdue else sibling

    def set_must_finish(self, job: Job, now: float, *, must_finish: bool) -> None:
        """Keep a background request from being stopped for other work, or allow that again."""
        job.must_finish = must_finish
        self._dispatcher.advance(now)

    def reroute(self, name: ModelOrReplica, requests: int, now: float) -> int:
        """Send up to `requests` of the model's queued requests back to their clients to try other workers, from the head of the queue.

        Those that another replica here can start at once go there instead. Return how many were re-routed. Raises UnknownModel.
        """
        _, replicas = self.commands.replicas_named(name)
        for residency in [each for each in self.cache.resident if each.replica in replicas]:
            moved = self._dispatcher.start_on_siblings(residency, requests, now)
            self._outbox.has_changes |= moved > 0
            requests -= moved
        jobs = [job for job in self.jobs() if job.replica in replicas and job.granted_at is None]
        loading = [each for each in self.cache.resident if each.replica in replicas and each.stage is Stage.LOADING]
        overdue = {each.replica for each in loading if self.expected.remaining_start(each, now).is_overdue}
        # Stale gossip sends requests back to a displaced replica. A single one that stayed would evict its successor.
        urgent = overdue.union(filter(self.cache.is_displaced, replicas))
        jobs = [job for job in jobs if job.replica in urgent or not self.growth.needs_own_start(job)]
        waiting = [job for job in jobs if job.can_reroute or (job.replica in urgent and job.can_reroute_urgently)]
        rerouted = sorted(waiting, key=lambda job: (self.slots.queue.position(job, now), job.number))[:requests]
        for job in rerouted:
            if not job.is_counted:  # its next worker will count it
                self._outbox.record_rejection(job.decision_id)
            self._dispatcher.abort(job, HandedOver(self.node_id), now)
        if rerouted:
            self._dispatcher.advance(now)
        return len(rerouted)

    def review_turns(self, now: float) -> None:
        """Start the loads that waited for an agent which has not returned, or whose turn is over. End a drain that is stuck."""
        if self.cache.has_waiting:
            self._dispatcher.advance(now, self.cache.advance_loads(now))

    def age_measurements(self, now: float) -> None:
        """Let the speeds and load times that nothing has confirmed lately fade. Call this before each report."""
        if now >= self._ages_at:
            self._ages_at = now + AGE_EVERY_S
            self.times.age(now)
            self.work.age(now)

    def expect_load(self, name: str) -> None:
        """Pass on a scheduler's notice that the model is to be loaded next. Raises UnknownModel."""
        spec = self.catalogue.get(name)
        self._outbox.effects.append(ExpectLoad(spec.base or spec.name))

    # --- draining and migration ---

    def drain(self, *, resume: bool, until: float = math.inf) -> int:
        """Stop accepting requests, or accept them again if `resume`. Return the number of unfinished requests.

        Requests that are still running at time `until` migrate to other workers.
        """
        if self._is_stopping:
            self._migrate_at = min(self._migrate_at, until)
            return self.slots.unfinished
        self._dispatcher.is_draining = not resume
        self._migrate_at = math.inf if resume else until
        self._outbox.has_changes = True
        return self.slots.unfinished

    def begin_stop(self, until: float) -> None:
        """Drain for good. Requests migrate at time `until`, unless an operator has set an earlier one."""
        self.drain(resume=False, until=min(until, self._migrate_at))
        self._is_stopping = True

    def migrate_to(self, served_elsewhere: AbstractSet[str]) -> None:
        """Have a stopping worker's requests migrate now, if others serve their model or adapter. Background work alone keeps none here."""
        jobs = self.jobs()
        staying = {job.adapter or job.model for job in jobs if not job.is_background} - served_elsewhere
        self._leaving = {job.adapter or job.model for job in jobs} - staying

    @contextmanager
    def migrating(self, name: ModelOrReplica) -> Iterator[None]:
        """Make the requests for model `name` migrate to other workers while the `with` block unloads it. Raises UnknownModel."""
        name = self.commands.resolve(name)
        self._migrating_models[name] += 1
        try:
            yield
        finally:
            self._migrating_models -= Counter((name,))

    def migration_reason(self, name: str, now: float, job: Job | None = None) -> MigrationReason | None:
        """Return why the model's requests, or just `job`, should migrate, or None if they may finish here."""
        if now >= self._migrate_at:
            return MigrationReason.DRAIN
        if not (self._migrating_models or self._leaving) or self.catalogue.resolve_alias(name) not in self.catalogue:
            return None
        spec = self.catalogue.get(name)
        if spec.name in self._leaving:
            return MigrationReason.DRAIN
        own_replica = "" if job is None else job.replica
        return MigrationReason.UNLOAD if self._migrating_models.keys() & {spec.name, spec.base, own_replica} else None

    def catalogue_changed(self) -> None:
        """Have the next report carry the list of models."""
        self.catalogue_version += 1
        self._outbox.has_changes = True

    # --- LoRA adapters ---

    def set_adapters(self, adapters: Mapping[str, StoredModel | None]) -> None:
        """Record which LoRA adapters are loaded, by name, for reporting to schedulers. A None value marks an adapter as unloaded."""
        for name, stored in adapters.items():
            self.tiers.set_in_memory(name, stored)
        self._outbox.has_changes = True

    def wanted_adapters(self) -> list[str]:
        """Return the names of the LoRA adapters that unfinished requests and load commands need, oldest first."""
        return [holder.adapter for holder in sorted(self._dispatcher.holders.values(), key=arrival_order) if holder.adapter]

    # --- queries ---

    @property
    def is_draining(self) -> bool:
        return self._dispatcher.is_draining

    def effects(self) -> list[Effect]:
        """Return and clear the pending actions for the caller to execute, such as loading a model. Any `ReportChange` comes last."""
        outbox = self._outbox
        taken = outbox.effects
        if outbox.has_changes or self.failures.has_changed:
            taken.append(STATE_CHANGED)
        elif outbox.has_load_changes:
            taken.append(LOAD_CHANGED)
        elif not taken:
            return []
        outbox.has_changes = outbox.has_load_changes = self.failures.has_changed = False
        outbox.effects = []
        return taken

    def add_outcome_buffer(self) -> Outcomes:
        """Create a buffer of request results (model cache hit, miss or rejection) to report to a scheduler. Each scheduler has its own."""
        buffer = Outcomes()
        self._outbox.outcome_buffers.append(buffer)
        return buffer

    def catalogue_models(self) -> tuple[CatalogueModel, ...]:
        """Return the worker's configured models for reporting to schedulers: sorted by name, with expected load times."""
        return self.catalogue.with_groups(tuple(self.reported_models()))

    def reported_models(self) -> Iterator[CatalogueModel]:
        """Yield `catalogue_models` one at a time, without the groups."""
        return self.tiers.with_download_sizes(self.catalogue.as_reported(self.expected.load_s))

    # --- internals ---

    def _is_kept(self, replica: Replica) -> bool:
        """Return whether a replica is within its model's minimum. The worker does not know of those on other workers."""
        model = replica.model
        if model not in self.catalogue or not (spec := self.catalogue.get(model)).is_kept:
            return False
        return not self.cache.has_replicas or replica in self.cache.replicas_of(model)[: spec.copies.at_least]

    def _port_of(self, replica: Replica) -> int:
        """Return a replica's fixed port, or 0. An entry that fixes one has no further replicas."""
        return self.catalogue.get(replica.model).fixed_port if replica.number == 1 and replica.model in self.catalogue else 0

    def _cache_lost(self, replica: Replica) -> None:
        self.conversations.unloaded(replica)
        self.work.unloaded(replica)

    def _work_of(self, replica: Replica, now: float) -> tuple[ModelWork | None, float]:
        return self.work.work(replica, self.conversations.capacity_tokens(replica), now)

    def _swap_cost(self, name: str, tokens: int) -> SwapCost:
        return SwapCost(
            self.expected.reload_s(name, next(iter(self.cache.replicas(name)), None)), self.expected.lost_prefill_s(name, tokens)
        )

    def __repr__(self) -> str:
        return f"<WorkerCore {self.node_id}{' draining' if self._dispatcher.is_draining else ''} {self.slots!r} {self.cache!r}>"
