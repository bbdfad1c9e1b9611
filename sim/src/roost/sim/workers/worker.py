"""Drive the real `WorkerCore` in virtual time.

Like the runtime in `roost.worker`, this passes events to the core and carries out the actions that it returns, but with scheduled events
instead of tasks.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial

from roost.cluster.catalogue import Catalogue, ModelSpec
from roost.cluster.decision import Action
from roost.cluster.errors import ModelInUse, Preempted, RoostError
from roost.cluster.memory.victims import NO_PREFERRED_VICTIMS, Victims
from roost.cluster.replica import ModelOrReplica, Replica, model_of
from roost.cluster.worker_state import CatalogueModel, DecisionOutcome, ModelFailure, WorkerState
from roost.scheduler.effects import CommandEffect, LoadEffect, MigrateEffect, RerouteEffect
from roost.sim.event_queue import EventQueue
from roost.sim.load.request import SimRequest
from roost.sim.workers.durations import TimingModel
from roost.sim.workers.paged_servers import ServerPolls, need_of
from roost.sim.workers.servers import SimServers, Start
from roost.sim.workers.storage import SimDisk, Storage, catalogue_without_tiers, report_without_tiers
from roost.worker.core.cache.residency import Close, Park, StartFetch, StartLoad
from roost.worker.core.effects import Effect, Grant, Preempt, Reject, ReportChange
from roost.worker.core.jobs import Holder, Job
from roost.worker.core.memory.options import NO_NEED, CacheNeed, ModelOptions
from roost.worker.core.outbox import Outcomes
from roost.worker.core.reporting.reports import ReportBuilder
from roost.worker.core.slots import Slots
from roost.worker.core.worker_core import Capacity, WorkerCore

WALL_OFFSET_S = 1_000.0  # keeps wall-clock timestamps positive during warm-up
UNBOUNDED = 1_000_000_000  # a queue capacity that no run reaches
NO_TIERS = Storage()  # every model is on disk, and none sleeps


FailsAfter = Callable[[str, float], float | None]
"""Given a model and a start time, returns the seconds until that load fails, or None if it succeeds."""


@dataclass(frozen=True, slots=True)
class Tier:
    """A worker's hardware class in a simulated mixed cluster: multipliers for model load time and memory, and an optional GPU count."""

    load_factor: float = 1.0
    memory_factor: float = 1.0
    gpus: int | None = None


@dataclass(frozen=True, slots=True)
class SimWorkerConfig:
    """A simulated worker's configuration. `warm` names the models that are resident at startup, and `pinned` those of them that stay.

    `options` has the models whose KV cache follows their requests. The others have the one size of their entries.
    """

    capacity: Capacity
    warm: tuple[str, ...] = ()
    load_factor: float = 1.0
    storage: Storage = NO_TIERS
    pinned: frozenset[str] = frozenset()
    options: Mapping[str, ModelOptions] = field(default_factory=dict)

    def for_tier(self, tier: Tier) -> SimWorkerConfig:
        """Return this configuration with the memory and load time multipliers of `tier`, to simulate a worker with different hardware."""
        memory_bytes = round(self.capacity.memory_bytes * tier.memory_factor)
        return replace(self, capacity=replace(self.capacity, memory_bytes=memory_bytes), load_factor=tier.load_factor)


class SimWorker:
    """A simulated worker, which runs the production model cache and request queue in virtual time.

    It calls `ended` when a request completes, `rejected` when it drops a queued request, and `migrated` when requests must resume
    elsewhere. Workers that share a `disks` list can copy model files from each other.
    """

    def __init__(  # noqa: PLR0913  # the worker's parts
        self,
        node_id: str,
        number: int,
        config: SimWorkerConfig,
        catalogue: Catalogue,
        timing: TimingModel,
        event_queue: EventQueue,
        *,
        disks: list[SimDisk] | None = None,
    ) -> None:
        self.node_id = node_id
        self.number = number
        self.is_up = False
        self.epoch = 0
        self.all_evictions = 0  # across restarts
        self.runs: list[SimServers] = []  # one for each start of the worker
        self.busy_s = 0.0  # slot-seconds of work so far
        self.fails_after_s: FailsAfter = lambda _model, _now: None
        self.ended: Callable[[SimRequest], None] = _no_listener
        self.rejected: Callable[[SimRequest, RoostError], None] = _no_listener
        self.migrated: Callable[[Sequence[SimRequest]], None] = _no_listener
        self.peers: Sequence[SimWorker] = ()  # the cluster's workers
        self.on_change: list[Callable[[], None]] = []
        self.on_arrival: list[Callable[[], None]] = []  # called when a request finds its model ready, so only the load changed
        self._config = config
        self._catalogue = catalogue
        self._timing = timing
        self._event_queue = event_queue
        self._counted_at = 0.0
        self._heartbeat_at = -math.inf
        self._has_second_scheduler = False
        self.has_tiers = config.storage != NO_TIERS
        self.disk: SimDisk | None = None
        if config.storage.disk_bytes is not None:
            self.disk = SimDisk(config.storage, catalogue, event_queue, [] if disks is None else disks)
            self.disk.on_change = self._perform_effects
        self.boot()

    def boot(self) -> None:
        """Start or restart the simulated worker, with only the models listed in its `warm` setting loaded."""
        self.epoch += 1
        self.is_up = True
        config = self._config
        core = self.core = WorkerCore(
            self.node_id, self._catalogue, config.capacity, unmeasured_load_s=self._unmeasured_load_s, options_of=self._options_of
        )
        # outcomes for a second scheduler, which gets its own reports
        self.second_outcomes = core.add_outcome_buffer() if self._has_second_scheduler else Outcomes()
        self.active_requests: dict[Holder, SimRequest] = {}
        self._reports = ReportBuilder(core, epoch=self.epoch)
        self._reports.address = f"{self.node_id}:8001"
        self._counted_at = self._event_queue.now
        self._servers = SimServers(core, config.storage, self._event_queue, self._start_of, partial(self._apply, core))
        self.runs.append(self._servers)
        self._polls = ServerPolls(core, self._event_queue, partial(self._timing.load_of, self), self._perform_effects)
        self._timing.forget(self)
        if self.disk is not None:
            self.disk.attach(core)
        self._warm(self._config.warm)

    def crash(self) -> Sequence[SimRequest]:
        """Crash the worker, and return the requests that it held, in arrival order."""
        self.count_busy()
        self.is_up = False
        self._polls.is_stopped = True
        if self.disk is not None:
            self.disk.core = None
        lost = sorted(self.active_requests.values(), key=lambda req: req.number)
        self.active_requests = {}
        for req in lost:
            if req.job is not None and req.job.granted_at is not None:
                self._timing.interrupted(req)
            req.worker, req.due_at, req.has_kv_cache = None, -1.0, False
        return lost

    @property
    def outcomes(self) -> Outcomes:
        """The model cache hits and misses that this worker has yet to report to the scheduler."""
        return self.core.outcomes

    @property
    def slots(self) -> Slots:
        return self.core.slots

    def add_second_scheduler(self) -> None:
        """Let this simulated worker report to 2 schedulers, the central one and its local fallback.

        Each scheduler gets its own buffer of model cache hits and misses.
        """
        self._has_second_scheduler = True
        self.second_outcomes = self.core.add_outcome_buffer()

    def catalogue_models(self) -> tuple[CatalogueModel, ...]:
        """Return the models that this worker can load, as reported to schedulers."""
        catalogue = self.core.catalogue_models()
        return catalogue_without_tiers(catalogue) if self._config.storage.is_hidden else catalogue

    def _options_of(self, replica: Replica) -> ModelOptions | None:
        return self._config.options.get(replica.model)

    def _unmeasured_load_s(self, spec: ModelSpec) -> float:
        return self._config.load_factor * self._timing.expected_load_s(spec)

    @property
    def failing(self) -> Mapping[ModelOrReplica, ModelFailure]:
        """The models that recently failed to load or run on this worker, as its reports list them."""
        return self._reports.failing

    def next_report(self, *, has_catalogue: bool, outcomes: tuple[DecisionOutcome, ...], follows: int) -> WorkerState:
        """Build the next state report that this simulated worker sends to a scheduler.

        `follows` is the sequence number of the previous report that this scheduler got, or 0 if there was none.
        """
        now = self._event_queue.now
        state = self._reports.next_report(now, now + WALL_OFFSET_S, None, has_catalogue=has_catalogue, outcomes=outcomes, follows=follows)
        at = self.core.statuses.recheck_at
        if at < math.inf and (self._heartbeat_at <= now or at < self._heartbeat_at):
            self._heartbeat_at = at
            self._event_queue.at(at, self._heartbeat, None)
        return report_without_tiers(state) if self._config.storage.is_hidden else state

    def _heartbeat(self, _: None) -> None:
        """Report again when a model's status may have changed with time alone, as a real worker does."""
        if self.is_up:
            self.core.review_turns(self._event_queue.now)
            self._perform_effects()
            for listener in self.on_change:
                listener()

    # --- requests ---------------------------------------------------------------------------------

    def arrive(self, req: SimRequest) -> None:
        """Admit a request. Raises NoCapacity, ModelTooLarge or UnknownModel."""
        now = self._event_queue.now
        self.count_busy()
        need = self._need_of(req) if self._config.options else NO_NEED
        decision = req.decision
        try:
            job = self.core.arrive(
                req,
                now,
                waited_s=now - req.arrival_s,
                time_left_s=req.time_left_s,
                max_tokens=req.output_tokens,
                need=need,
                step=req.step,
                replica=0 if decision is None else decision.replica,
                starts_replica=decision is not None and decision.action is not Action.SERVE,
            )
        except RoostError:
            self._perform_effects()
            raise
        job.is_unstreamed = req.is_embedding
        job.can_reroute_urgently = req.can_reroute_urgently
        job.input_bytes = req.input_bytes
        req.worker, req.job = self, job
        self.active_requests[job] = req
        self._perform_effects()

    def _need_of(self, req: SimRequest) -> CacheNeed:
        size = self._catalogue.get(req.model).auto_size if req.model in self._catalogue else None
        if size is None:
            return CacheNeed(required=req.prompt_tokens)
        self._polls.resume()
        self._ask_peers(req.model)
        return need_of(size, req)

    def _ask_peers(self, model: str) -> None:
        """Learn the size of a sized model's other replicas before its load, as a real worker does from its scheduler."""
        if model in self._config.options and not self.core.cache.replicas_of(model):
            peers = [each.core for each in self.peers if each.is_up]
            sizes = [core.conversations.capacity_tokens(name) for core in peers for name in core.cache.replicas_of(model)]
            self.core.growth.record_peers(model, max(sizes, default=0))

    def leave(self, req: SimRequest, *, is_ok: bool) -> None:
        """Remove a completed or cancelled request from this simulated worker, and free the capacity that it used."""
        job = req.job
        if job is None or self.active_requests.pop(job, None) is None:
            return
        req.worker, req.due_at = None, -1.0
        self.count_busy()
        residency = job.lease.residency
        if is_ok and residency.option is not None:
            self.core.resizer.record_use(job, req.prompt_tokens + req.output_tokens, self._event_queue.now)
        job.calls_tool, job.tokens = req.calls_tool, req.prompt_tokens + req.output_tokens
        job.prompt_tokens = req.prompt_tokens
        job.cached_tokens = -1 if req.is_cache_hidden else req.cached_tokens
        job.answer_tokens = req.output_tokens - round(req.delivered_share * req.output_tokens)
        job.may_cache_prompt = req.cached_tokens >= 0 and not req.is_embedding
        job.is_one_piece = req.is_embedding
        job.is_restored = req.has_kv_cache
        self.core.release(job, self._event_queue.now, is_ok=is_ok)
        if job.granted_at is not None:
            self._timing.stopped(self, req, residency)
        self._perform_effects()

    def finish(self, req: SimRequest) -> None:
        """Complete a simulated request when its finish timer fires.

        The timer is ignored if it is outdated, because the request has left this worker or was rescheduled.
        """
        if req.worker is self and req.due_at == self._event_queue.now:
            self.leave(req, is_ok=True)
            self.ended(req)

    def record_prefill(self, model: str, token_s: float, kv_token_bytes: int) -> None:
        """Record the model's prefill time and KV cache size per token, for the worker's reports."""
        self.core.times.record_prefill(model, token_s)
        self.core.times.record_saving(model, kv_token_bytes)

    def record_cache_capacity(self, replica: Replica, tokens: int) -> None:
        """Record the size that a loaded model's server states for its KV cache."""
        self.core.conversations.set_capacity(replica, tokens)

    def fail(self, req: SimRequest, error: RoostError) -> None:
        """End a running request with its server's error, once the current event is over."""
        if req.job is not None:
            self._event_queue.at(self._event_queue.now, self._abort, (req.job, error))

    def count_busy(self) -> None:
        """Update the worker's utilisation counter, `busy_s`, by adding the number of busy request slots times the elapsed time.

        Call this before any event that may change the number of busy slots.
        """
        now = self._event_queue.now
        if self.is_up:
            self.busy_s += self.core.slots.busy * (now - self._counted_at)
        self._counted_at = now

    # --- models -----------------------------------------------------------------------------------

    def run_command(self, command: CommandEffect) -> None:
        """Run a scheduler's command: load a model, re-route its queued requests, or migrate its requests and unload it."""
        if isinstance(command, LoadEffect):
            self.preload(command.model, command.victims)
        elif isinstance(command, RerouteEffect):
            self.reroute(command.model, command.requests)
        elif isinstance(command, MigrateEffect):  # the simulator has no page cache to read ahead into
            self.migrate(command.model)

    def preload(self, model: ModelOrReplica, leaving: Victims = NO_PREFERRED_VICTIMS) -> None:
        """Load a model ahead of any request, as a scheduler ordered. Do nothing if the worker cannot load it."""
        if not self.is_up:
            return
        self.count_busy()
        self._ask_peers(model_of(model))
        try:
            self.core.commands.preload(model, self._event_queue.now, leaving=leaving)
        except RoostError:
            return
        self._perform_effects()

    def reroute(self, model: ModelOrReplica, requests: int) -> None:
        """Take up to `requests` requests for the model out of this worker's queue, so that they are retried on other workers."""
        if self.is_up:
            self.core.reroute(model, requests, self._event_queue.now)
            self._perform_effects()

    def migrate(self, model: ModelOrReplica) -> None:
        """Migrate all of the model's requests to other workers, then unload it."""
        _, replicas = self.core.commands.replicas_named(model)
        leaving = [req for job, req in self.active_requests.items() if job.lease.residency.replica in replicas]
        for req in leaving:
            if req.job is not None and req.job.granted_at is not None:
                self._timing.interrupted(req)
                req.has_kv_cache = True
            self.leave(req, is_ok=False)
        self.count_busy()
        with suppress(ModelInUse):
            self.core.commands.unload(model, self._event_queue.now, may_sleep=True)
        self._perform_effects()
        self.migrated(leaving)

    # --- effects ----------------------------------------------------------------------------------

    def _perform_effects(self) -> None:
        """Execute the actions that the worker's state machine has requested, such as model loads, until none is left.

        An unload may finish instantly, so it may cause further actions.
        """
        while effects := self.core.effects():
            for effect in effects:
                self._perform(effect)

    def _perform(self, effect: Effect) -> None:
        """`Ready` and `StopFetch` need nothing: the scheduler learns of a load from reports, and a cancelled fetch ends by itself."""
        match effect:
            case ReportChange():
                for listener in self.on_arrival if effect.is_load_only else self.on_change:
                    listener()
            case Grant():
                self._start(effect.job)
            case Preempt(job):
                self._event_queue.at(self._event_queue.now, self._abort, (job, Preempted()))
            case StartLoad(residency):
                self._servers.load(residency)
            case Park(residency):
                self._servers.park(residency)
            case Close():
                self._close(effect)
            case Reject(holder, error):
                self._reject(holder, error)
            case StartFetch(residency) if self.disk is not None:
                self.disk.start_fetch(self.core, residency)

    def _close(self, effect: Close) -> None:
        self.all_evictions += effect.is_eviction
        if self.disk is not None:
            self.disk.touch(effect.residency.model)
        self._servers.close(effect.residency)

    def _start(self, job: Job) -> None:
        """Run a request, unless its model first restarts with a larger KV cache."""
        req, residency = self.active_requests[job], job.lease.residency
        tokens = req.prompt_tokens + req.output_tokens
        if residency.option is None or job.is_preempted:
            is_queued = False
        elif residency.has_paged_cache:
            is_queued = self.core.growth.prepare(job, self._event_queue.now)
        else:
            is_queued = tokens > residency.option.tokens and self.core.resizer.grow(job, CacheNeed(required=tokens), self._event_queue.now)
        if not is_queued:
            turn = req.description(job.model) if req.hashes.blocks else None
            counts_tokens = self._timing.counts_tokens(req.model)
            if turn is not None or counts_tokens:
                self.core.begin_turn(job, turn, req.hashes, self._event_queue.now)
            self._timing.started(self, req, residency)
            if counts_tokens and req.first_token_at >= self._event_queue.now:
                self._event_queue.at(req.first_token_at, self.first_token, req)

    def first_token(self, req: SimRequest) -> None:
        """Record that a running request's prefill is over."""
        if req.worker is self and req.job is not None and not req.is_embedding:
            self.core.first_token(req.job, self._event_queue.now)
            self._perform_effects()

    def _abort(self, failure: tuple[Job, RoostError]) -> None:
        """Stop a request that has delivered no output here. A preempted one's was held back, so it starts again from its beginning."""
        job, error = failure
        if (req := self.active_requests.get(job)) is not None:
            job.has_failed = not isinstance(error, Preempted)
            self.leave(req, is_ok=False)
            self.rejected(req, error)

    def _start_of(self, model: str) -> Start:
        if (seconds := self.fails_after_s(model, self._event_queue.now)) is not None:
            return Start(seconds, fails=True)
        return Start(self._config.load_factor * self._timing.load_s(self._catalogue.get(model)), fails=False)

    def _apply(self, core: WorkerCore, change: Callable[[], None]) -> None:
        """Make a server's change to `core`, unless the worker has crashed since."""
        if self.is_up and core is self.core:
            self.count_busy()
            change()
            self._perform_effects()

    def _reject(self, holder: Holder, error: RoostError) -> None:
        req = self.active_requests.pop(holder, None)
        if req is not None:
            req.worker = None
            self.rejected(req, error)

    def _warm(self, names: Sequence[str]) -> None:
        """Mark these models as already loaded at startup, without affecting measured load times or cache counters."""
        cache, now = self.core.cache, self._event_queue.now
        for spec in map(self._catalogue.get, names):
            acquired = cache.acquire(Replica(spec.name), spec.memory_bytes, now, footprint=spec.footprint)
            for effect in acquired.effects:
                if isinstance(effect, StartLoad):
                    self._servers.adopt(effect.residency)
                    cache.loaded(effect.residency, spec.max_parallel, now)
            if spec.name in self._config.pinned:
                cache.pin(acquired.lease, now)
            cache.release(acquired.lease, now)


def _no_listener(*_: object) -> None:
    raise AssertionError("no listener is set for requests that end, migrate or are rejected")
