"""Run the scheduler's rules for loading and migrating models (plans), and turn their proposals into worker commands.

Invariant: each load command is recorded in the scheduler's state before the next request is routed.
"""

import math
from collections.abc import Callable, Collection

from roost.cluster.decision import Decision, PlacementRequest
from roost.cluster.memory.victims import Victims
from roost.cluster.replica import Replica
from roost.scheduler.config import SchedulerConfig
from roost.scheduler.effects import CommandEffect, LoadEffect, MigrateEffect, ReadAheadEffect, RerouteEffect
from roost.scheduler.placer import Placer
from roost.scheduler.plans.background import BackgroundPlanner, owner_of
from roost.scheduler.plans.plan import Plan, PlannedLoad
from roost.scheduler.plans.registry import SHARED_PLANS, background_plans, enabled_plans
from roost.scheduler.policies.choice import Choice, Deferral
from roost.scheduler.queueing.overdue import OverdueWork
from roost.scheduler.state.candidate import Candidate
from roost.scheduler.state.failures import exclude_skipped

SAMPLE_S = 0.001  # interval between cache hits sampled for plans, per worker, because a plan may scan every worker


class Planner:
    """Runs one scheduler's plans (rules that load or migrate models). The callback `emit` receives each worker command, in order."""

    def __init__(self, placer: Placer, config: SchedulerConfig, emit: Callable[[CommandEffect], None]) -> None:
        self._placer = placer
        self._config = config
        self._emit = emit
        self._plans: tuple[Plan, ...] = ()
        self.reset()

    def reset(self) -> None:
        """Rebuild the rules that load or migrate models, discarding their state."""
        config, placer, context = self._config, self._placer, self._placer.plan_context
        self._plans = enabled_plans(config.plans, context, is_view_shared=config.is_view_shared) if config.can_send_commands else ()
        self._overdue = OverdueWork(placer)
        self._read_ahead: dict[str, str] = {}  # the model that each worker was last told to prepare for
        self._wait_listeners = tuple(plan for plan in self._plans if type(plan).on_wait is not Plan.on_wait)
        self.next_sample_at = -math.inf if self._plans and placer.can_defer else math.inf
        enabled = [name for name in config.plans if config.can_send_commands and (not config.is_view_shared or name in SHARED_PLANS)]
        self.background = BackgroundPlanner(background_plans(context), enabled, self._owns)
        placer.on_wait = self._on_wait if self._plans else None
        placer.override = self._override if self._plans else None

    def _owns(self, model: str) -> bool:
        """Return whether this scheduler manages the model's background loads and migrations. Among several schedulers, a hash picks one."""
        if not self._config.is_view_shared:
            return True
        return owner_of(model, [each.node_id for each in self._placer.fleet.candidates()]) == self._config.local_worker

    # --- actions triggered by a request ---

    @property
    def has_plans(self) -> bool:
        """Whether any plan (a rule that loads or migrates models) is enabled."""
        return bool(self._plans)

    def on_deferred(self, request: PlacementRequest, deferral: Deferral, now: float) -> None:
        """Start loading an extra replica, if one is justified, for a request that remains in the scheduler's queue."""
        for plan in self._plans:
            self._start_charged_load(plan.on_deferred(request, deferral, now), request, now)
        if deferral.in_place_of:
            self._reroute_queues(deferral.replicate_to, deferral.in_place_of)
        if deferral.read_ahead_on:
            self._start_read_ahead(deferral.read_ahead_on, request.model)

    def _reroute_queues(self, node_id: str, victims: tuple[Replica, ...]) -> None:
        """Send the requests that are queued for spare replicas to other workers, so that only the running ones delay the evictions."""
        fleet = self._placer.fleet
        worker = fleet.get(node_id)
        if worker is None or not worker.unreported_loads():
            return
        most = worker.queue_depth + worker.state.slots  # the queue may have grown since the report
        for victim in victims:
            holders = [*fleet.ready_on(victim.model).values(), *fleet.loading_on(victim.model).values()]
            if any(each.node_id != node_id for each in holders):
                address = worker.record_of(victim).address_of(victim.model)
                self._emit(RerouteEffect(node_id, address, "its replica gives way to a model that has none", most))

    def _start_read_ahead(self, node_id: str, model: str) -> None:
        """Have a worker prepare for the first model that waits for it."""
        queued, fleet = self._placer.demand.queued_by_model, self._placer.fleet
        self._read_ahead = {node: name for node, name in self._read_ahead.items() if name in queued and not fleet.replica_count(name)}
        if node_id not in self._read_ahead:
            self._read_ahead[node_id] = model
            self._emit(ReadAheadEffect(node_id, model, "it is next after an agent's task"))

    def on_hit(self, request: PlacementRequest, now: float) -> None:
        """After a model cache hit, start loading an extra replica if one is justified, such as when the model's workers are nearly full."""
        placer = self._placer
        self.next_sample_at = now + SAMPLE_S * len(placer.fleet)
        request = exclude_skipped(request, placer.failures.skipped_workers(request, placer.fleet, now))
        for plan in self._plans:
            if (load := plan.on_hit(request, now)) is not None:
                self._start_load(load, now)

    def on_overdue(self, worker: Candidate, now: float) -> None:
        """Help the requests that something overdue holds up on a worker. Of several schedulers, only that worker's own does."""
        config = self._config
        if not config.can_send_commands or (config.is_view_shared and worker.node_id != config.local_worker):
            return
        for command in self._overdue.propose(worker, now):
            if isinstance(command, PlannedLoad):
                self._start_load(command, now)
            else:
                self._emit(command)

    def load_for_retry(self, request: PlacementRequest, now: float) -> None:
        """Start loading the model of a request that was rejected for its deadline, if no worker has it, so that a retry can succeed.

        Without this, a model that takes longer to load than its callers' deadlines would never be loaded. No busy model is evicted.
        """
        placer, fleet, model = self._placer, self._placer.fleet, request.model
        if not (request.may_queue and self._config.can_send_commands) or fleet.replica_count(model) or fleet.about_to_load(model):
            return
        choice = placer.choose(exclude_skipped(request, placer.failures.skipped_workers(request, fleet, now)))
        if isinstance(choice, Choice) and choice.cost is not None and choice.cost.eviction_s <= choice.cost.load_s:
            why = "a request could not wait for the load, and may be retried"
            self._start_charged_load(PlannedLoad(choice.candidate.place, model, why), request, now)

    def load_for(self, request: PlacementRequest, node_id: str, why: str, now: float) -> None:
        """Start loading the model of a request that went elsewhere, at its tenant's expense."""
        if self._config.can_send_commands:
            self._start_charged_load(PlannedLoad(node_id, request.model, why), request, now)

    def start_migrations(self, decision: Decision) -> None:
        """Order the worker chosen for a request to move running streams elsewhere, if the decision requires that to free memory."""
        for model in dict.fromkeys(move.model for move in decision.moves):
            self._emit(MigrateEffect(*self._placer.fleet.address(decision.worker_id, model), decision.reason))

    def _on_wait(self, request: PlacementRequest, choice: Choice | Deferral, backlog: int, now: float) -> None:
        for plan in self._wait_listeners:
            for load in plan.on_wait(request, choice, backlog, now):
                self._start_charged_load(load, request, now)

    def _override(self, request: PlacementRequest, choice: Choice | Deferral, now: float) -> Choice | None:
        """Look for a worker that could load the request's model sooner by migrating its running requests elsewhere.

        Return None to keep the routing policy's `choice`.
        """
        return next(filter(None, (plan.override(request, choice, now) for plan in self._plans)), None)

    def _start_charged_load(self, load: PlannedLoad | None, request: PlacementRequest, now: float) -> None:
        if load is not None:
            self._placer.charge_load(request, load.node_id, now)
            self._start_load(load, now)

    # --- background actions ---

    def poll(self, queued_models: Callable[[], Collection[str]], now: float) -> None:
        """Update the model usage forecast, and start due loads and migrations. `queued_models` returns the models with queued requests."""
        fleet, costs, forecaster = self._placer.plan_context
        forecaster.sample(fleet, costs, now, queued_models)
        for step in self.background.poll(queued_models, now):
            if isinstance(step, PlannedLoad):
                self._start_load(step, now)
            else:
                self._emit(MigrateEffect(*self._placer.fleet.address(step.node_id, step.model), step.why))

    def _start_load(self, load: PlannedLoad, now: float) -> None:
        context = self._placer.plan_context
        target = context.fleet.at(load.node_id, load.model)
        spare_copies = () if load.in_place_of or target is None else context.eviction.named_victims(target, load.model)
        self._placer.record_load_command(load.node_id, load.model, now)
        victims = Victims(load.in_place_of, spare_copies, load.evicts_no_other)
        self._emit(LoadEffect(*self._placer.fleet.address(load.node_id, load.model), load.why, victims))
