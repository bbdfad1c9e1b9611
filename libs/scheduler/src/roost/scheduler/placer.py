"""Route one request: validate it, choose a worker by the policy, estimate the wait, reserve a slot there and count the decision.

Invariants: every decision except a dry run holds one slot reservation until the worker confirms it, and is counted once; a rejected request
has neither. The caller applies each worker report to the `ClusterView`, and passes the decisions that it confirms to `settle`.
"""

from collections.abc import Callable, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import replace
from typing import NamedTuple

from roost.cluster.decision import Action, Decision, LastWorker, PlacementRequest
from roost.cluster.errors import RoostError
from roost.cluster.replica import Replica
from roost.cluster.rng import Rng
from roost.cluster.view import ClusterView
from roost.cluster.worker_state import DecisionOutcome
from roost.scheduler.cost.context_fit import too_short_workers
from roost.scheduler.cost.costs import CostModel
from roost.scheduler.cost.demand import Demand
from roost.scheduler.cost.estimates import LearnedSnapshot
from roost.scheduler.cost.eviction import EvictionCosts
from roost.scheduler.explain.records import (
    Considered,
    DecisionRecords,
    background_state,
    capture_considered,
    reason,
    with_cached,
    with_rules,
)
from roost.scheduler.forecast.forecaster import Forecaster
from roost.scheduler.plans.plan import PlanContext
from roost.scheduler.policies.choice import Choice, Deferral, QueueState
from roost.scheduler.queueing.deadlines import check_worker_wait
from roost.scheduler.queueing.fairness import EMPTY_SHARES, Shares, SharesSnapshot
from roost.scheduler.registry import DEFAULT_POLICY, MakePolicy, policy_factory
from roost.scheduler.rejections import check_may_be_loaded, rejection_for
from roost.scheduler.state.candidate import Candidate, Estimate
from roost.scheduler.state.failures import Backoffs, SkippedWorker, exclude_skipped
from roost.scheduler.state.reservations import Reservation, ReservedWork
from roost.scheduler.state.tracker import ReadySince, StateTracker
from roost.scheduler.statistics import PlacementStatistics
from roost.scheduler.tuning.values import DEFAULT_TUNING, Tuning

WaitHook = Callable[[PlacementRequest, Choice | Deferral, int, float], None]
OverrideHook = Callable[[PlacementRequest, Choice | Deferral, float], Choice | None]
NEW = QueueState(is_new=True)
CONFIRMED_RATIO = 2.0  # a wait in a server is believed up to this many times the longest that was lately observed there
OVERRIDE_AFTER_S = 0.1  # a longer wait for memory or a load makes plans look for an alternative, such as a migration


class PlacerSnapshot(NamedTuple):
    """The saved state of a `Placer`, which picks workers for requests.

    `now` is the time of the last call to the `Placer`. `shares` is each tenant's usage so far, for fair queueing.
    """

    decisions: int
    now: float
    reservations: tuple[tuple[str, Reservation], ...]
    learned: LearnedSnapshot
    ready_since: ReadySince
    backoffs: Backoffs = ()
    shares: SharesSnapshot = EMPTY_SHARES


class Placer:
    """Picks a worker for each request by the configured policy, and tracks the request until the worker confirms it. Not thread-safe.

    `SchedulerConfig` describes most arguments. `records` stores decisions for `roost explain`. `make_policy` builds a policy that is not in
    the registry; `policy` is then only its label. Raises InvalidField if the policy is unknown.
    `restore` replaces the objects `fleet` and `estimates`.
    """

    def __init__(  # noqa: PLR0913  # mirrors SchedulerConfig
        self,
        view: ClusterView,
        policy: str = DEFAULT_POLICY,
        *,
        rng: Rng,
        scheduler_id: str,
        reservation_bound_s: float = 5.0,
        is_view_shared: bool = False,
        allows_deferral: bool = True,
        records: DecisionRecords | None = None,
        make_policy: MakePolicy | None = None,
        tuning: Tuning = DEFAULT_TUNING,
    ) -> None:
        self._make_policy = make_policy or policy_factory(policy)
        self._view = view
        self.scheduler_id = scheduler_id
        self._decisions = 0
        self._tracker = StateTracker(view, rng, bound_s=reservation_bound_s, tuning=tuning)
        self.tuning = tuning
        self.rules = self._tracker.rules
        self.forecaster = Forecaster()
        self.failures = self._tracker.failures
        self.is_view_shared = is_view_shared
        self._allows_deferral = allows_deferral
        self.policy = policy
        self.records = records
        self.on_wait: WaitHook | None = None  # called for each new request that will have to wait
        self.override: OverrideHook | None = None  # may replace a choice that would wait for memory
        self._build_policy(rng, now=0.0)
        self.statistics = PlacementStatistics(f"{scheduler_id}-")
        self.shares = Shares()
        view.subscribe(self._tracker.entry_changed)

    def _build_policy(self, rng: Rng, now: float) -> None:
        """Create a new routing policy and cost model from the current worker state and estimates."""
        self.fleet = self._tracker.fleet
        self.estimates = self._tracker.estimates
        self._reservations = self._tracker.reservations
        self._eviction = EvictionCosts(self.fleet, self.estimates)
        self._eviction.prices.now = now
        self._costs = CostModel(self.fleet, self._eviction)
        self._policy = self._make_policy(self.fleet, rng, self._costs)

    def snapshot(self) -> PlacerSnapshot:
        """Return a snapshot of the routing state, for `restore`.

        It omits worker reports and the routing policy's internal state, such as a round-robin cursor.
        """
        return PlacerSnapshot(
            self._decisions,
            self._costs.now,
            self._reservations.open(),
            self.estimates.snapshot(),
            self._tracker.ready_since(),
            self.failures.snapshot(),
            self.shares.snapshot(),
        )

    def restore(self, snapshot: PlacerSnapshot, rng: Rng) -> None:
        """Restore the routing state from a snapshot. The table of workers is not changed.

        The same snapshot, table and `rng` state always give the same decisions. The routing policy is rebuilt, so it may break ties
        differently than before.
        """
        self._decisions = snapshot.decisions
        self._tracker.restore(rng, snapshot.reservations, snapshot.learned, snapshot.ready_since, snapshot.backoffs)
        self.shares.restore(snapshot.shares)
        self._build_policy(rng, snapshot.now)

    @property
    def reservations(self) -> int:
        """The number of requests that were assigned to workers but that no worker report shows yet."""
        return len(self._reservations)

    def reserved(self, node_id: str) -> int:
        """Return the number of requests and loads assigned to the worker that its reports do not show yet."""
        return self._reservations.count(node_id)

    @property
    def can_defer(self) -> bool:
        """Whether requests may queue in the scheduler instead of being bound to a worker immediately."""
        return self._allows_deferral and self._policy.can_defer

    def resolve(self, request: PlacementRequest) -> PlacementRequest:
        """Return the request as it is routed: by `resolve_alias`, and without the workers whose context is too short for it."""
        request = self.resolve_alias(request)
        if not (request.prefix or request.prompt_tokens):
            return request
        if not (self.fleet.contexts.of(request.model).shorter or request.lacking_adapter):
            return request
        is_indirect = request.adapter or request.model in self._view.indirect_names
        lacking = request.lacking_adapter if is_indirect else frozenset()
        excluded = request.excluded - request.lacking_adapter
        unable = lacking | too_short_workers(request, excluded | lacking, self.fleet, self._costs.prospects)
        return replace(request, excluded=excluded | unable, lacking_adapter=unable - excluded)

    def resolve_alias(self, request: PlacementRequest) -> PlacementRequest:
        """Return the request with the model name to route by: the canonical name for an alias, or the base model for a LoRA adapter.

        A request for an adapter excludes the workers that do not offer it. If no worker offers the adapter, the request keeps the adapter's
        name, so that it does not block the base model's queue. A request for a real model excludes the workers that only simulate it.
        """
        view = self._view
        if not request.adapter and request.model not in view.indirect_names:
            return request
        name = view.resolve_alias(request.adapter or request.model)
        base, excluded = view.base_of(name), request.excluded - request.lacking_adapter
        lacking = None if base == name else view.workers_lacking(name)
        if lacking is None:
            base, adapter, lacking = name, "", view.workers_imitating(name)
        else:
            adapter = name
        if excluded:
            return replace(request, model=base, excluded=excluded | lacking, adapter=adapter, lacking_adapter=lacking - excluded)
        return replace(request, model=base, excluded=lacking, adapter=adapter, lacking_adapter=lacking)

    # --- decisions ---

    def decide(self, request: PlacementRequest, now: float) -> Decision:
        """Choose a worker and reserve a slot there.

        Raises UnknownModel, NoWorkers, ModelTooLarge, or DeadlineImpossible if the chosen worker would start the request too late.
        """
        self.record_arrival(request, now)
        skipped = self._skipped_workers(request, now)
        filtered = exclude_skipped(request, skipped) if skipped else request
        choice = self._apply_plans(filtered, self.choose(filtered), NEW, now)
        return self._place(request, choice, now, skipped)

    def _skipped_workers(self, request: PlacementRequest, now: float) -> tuple[SkippedWorker, ...]:
        """Return the workers on which the model is failing or has lost its GPU. There are usually none."""
        if request.model in self.failures.by_model or request.model in self.fleet.lacking_gpu:
            return self.failures.skipped_workers(request, self.fleet, now)
        return ()

    def choose(self, request: PlacementRequest, queue_state: QueueState | None = None) -> Choice | Deferral | None:
        """Ask the policy for a worker, and reserve nothing. Only with a `queue_state` may it defer the request."""
        choice = first = self._policy.choose(request, queue_state)
        if self._policy.can_defer:
            return choice
        # The other policies price no memory, so pass over a worker whose load would evict for a replica in its own shared RAM.
        while isinstance(choice, Choice) and self._eviction.shared_ram.evicts_for_replica(choice.candidate, request.model):
            request = request.excluding([choice.candidate.node_id])
            choice = self._policy.choose(request, queue_state)
        return choice or first

    def rejection(self, request: PlacementRequest, now: float) -> RoostError:
        """Return the error that explains why no worker can take the request."""
        return rejection_for(self._view, self.fleet, request, self.failures.skipped_workers(request, self.fleet, now), now)

    def preview(self, request: PlacementRequest, now: float) -> Decision:
        """Choose a worker as `decide` does, but as a dry run: no decision id, reserved slot or statistics. Raises the same errors.

        Tie-breaking consumes random numbers, so a replay log must include dry runs to replay exactly.
        """
        self.advance(now)
        if not self.fleet.has_ready(request.model):
            self._view.check_known(request.model)
        skipped = self.failures.skipped_workers(request, self.fleet, now)
        return self._place(request, self.choose(exclude_skipped(request, skipped)), now, skipped, is_dry_run=True)

    def _apply_plans(
        self, request: PlacementRequest, choice: Choice | Deferral | None, queue_state: QueueState, now: float
    ) -> Choice | Deferral | None:
        """Try to shorten a request's wait by loading another replica or migrating other requests.

        Return the routing policy's `choice`, unless a better worker is found.
        """
        if choice is None or (cost := choice.cost) is None:
            return choice
        is_delayed = cost.queue_s != 0 or cost.load_s != 0 or cost.contention_s != 0
        must_wait = is_delayed or queue_state.backlog > 0 or isinstance(choice, Deferral)
        if must_wait and queue_state.is_new and self.on_wait is not None:
            self.on_wait(request, choice, queue_state.backlog, now)
        if self.override is not None and (cost.memory_s > OVERRIDE_AFTER_S or cost.load_s > OVERRIDE_AFTER_S):
            return self.override(request, choice, now) or choice
        return choice

    def record_arrival(self, request: PlacementRequest, now: float) -> None:
        """Count a new request toward its model's request rate.

        An unknown model raises UnknownModel, or NoWorkers if a worker that has not reported yet might offer it.
        """
        self.advance(now)
        model = request.model
        if not self.fleet.has_ready(model):
            self._view.check_known(model)
        self.estimates.demand.record_arrival(model, now)
        if request.priority:
            self.estimates.demand.record_priority(model, request.priority, now)

    def decide_or_defer(self, request: PlacementRequest, queue_state: QueueState, now: float) -> Decision | Deferral:
        """Choose a worker for the request, or return a Deferral if it is cheaper to keep it queued. Call `record_arrival` first.

        A request whose deadline leaves no time to wait is never deferred. Raises the errors of `decide` and `check_may_be_loaded`.
        """
        self.advance(now)
        if not self.fleet.has_ready(request.model):
            check_may_be_loaded(self._view, self.fleet, request.model, now)
        skipped = self._skipped_workers(request, now)
        filtered = exclude_skipped(request, skipped) if skipped else request
        if self.is_view_shared:
            queue_state = queue_state.for_load()
        choice = self.choose(filtered, queue_state if self._allows_deferral else None)
        choice = self._apply_plans(filtered, choice, queue_state, now)
        if isinstance(choice, Deferral):
            would_be_late = 0 < request.deadline_s < choice.retry_in_s + choice.cost.own_s
            if not would_be_late:
                return choice
            choice = self.choose(filtered)
        return self._place(request, choice, now, skipped, held_by=queue_state.held_by)

    def place_background(self, request: PlacementRequest, chosen: Candidate, now: float) -> Decision:
        """Give a background request to a worker. Nothing is reserved or charged, because the request gives way to all others."""
        model = request.model
        is_ready = model in chosen.ready
        action = Action.SERVE if is_ready else Action.COLD_START
        decision_id = self._count_decision(action, is_join=model in chosen.loading)
        wait_s = 0.0 if is_ready else self.estimates.loads.full_load_s(chosen, model)
        why = f"background work: {chosen.node_id} {background_state(self.fleet, chosen, model)}"
        decision = self._decision(decision_id, request, chosen, action, wait_s, why, now)
        if self.records is not None:
            self.records.record_decision(
                request, decision, capture_considered({}, chosen, (), model, self.estimates.loads.tier_name), now, ()
            )
        return decision

    def place_on_hidden(self, request: PlacementRequest, last: LastWorker, now: float) -> Decision:
        """Send a conversation back to its last worker, of which this scheduler has no report. Nothing is reserved."""
        decision = Decision(
            decision_id=self._count_decision(Action.SERVE, is_join=False),
            request_id=request.request_id,
            worker_id=last.worker_id,
            worker_address=last.address,
            action=Action.SERVE,
            estimated_wait_s=0.0,
            reason=f"{last.worker_id} served this conversation's last turn, and is expected to reconnect",
            view_age_s=0.0,
            policy=self.policy,
            model=last.model,
        )
        if self.records is not None:
            self.records.record_decision(request, decision, [], now, ())
        return decision

    # --- loads, and what other parts of the scheduler read ---

    def charge_load(self, request: PlacementRequest, node_id: str, now: float) -> None:
        """Add the cost of a model load to the fair-share usage of the tenant whose request caused it."""
        candidate = self.fleet.at(node_id, request.model)
        if request.tenant is not None and candidate is not None:
            self.shares.charge(request.tenant, self._costs.load_charge_s(candidate, request.model), now)

    def record_load_command(self, node_id: str, model: str, now: float) -> None:
        """Record that a worker was ordered to load a model, so that decisions account for the load before it is reported."""
        candidate = self.fleet.at(node_id, model)
        if candidate is not None and not candidate.has_or_loads(model):
            self._reservations.make_for_load(candidate.node_id, candidate.replica_of(model), now)
            candidate.reserve()
            self._policy.on_load_command(candidate, model)

    @property
    def demand(self) -> Demand:
        """The request rate of each model."""
        return self.estimates.demand

    @property
    def plan_context(self) -> PlanContext:
        """The state that the rules for loading and migrating models may read: the workers, the cost model and the usage forecast."""
        return PlanContext(self.fleet, self._costs, self.forecaster)

    def replica_load_s(self, request: PlacementRequest) -> float | None:
        """Return the time to load another replica of the request's model, or None if no worker has it or is loading it."""
        holder = next(iter(self.fleet.ready_on(request.model).values()), None) or self._policy.loading_worker(request)
        return None if holder is None else self.estimates.loads.replica_load_s(holder, request.model)

    def stands_for_others(self, name: str) -> bool:
        """Return whether the name is an alias or a group."""
        return name in self._view.indirect_names and (self._view.resolve_alias(name) != name or self.is_group(name))

    def is_group(self, name: str) -> bool:
        """Return whether the name is a group."""
        return self._view.group_of(name) is not None

    def may_take(self, node_id: str, model: str, excluded: AbstractSet[str]) -> bool:
        """Return whether the worker is available, not excluded, and able to run the model."""
        entry = self._view.entries.get(node_id)
        if entry is None or not entry.is_available:
            return False
        return node_id not in excluded and self._view.can_load(node_id, model)

    def expected_wait(self, request: PlacementRequest, choice: Choice, now: float) -> Estimate:
        """Return the time until the request's own prefill begins on the chosen worker. Deadlines, groups and callers all get this one."""
        chosen, cost = choice.candidate, choice.cost
        if cost is None:
            return self.estimates.of(chosen, request, now)
        estimate = choice.considered[chosen][1]
        if not cost.ahead_s or request.model not in self.estimates.workloads.typical:
            return estimate
        status = chosen.state.models.get(request.model)
        confirmed_s = 0.0 if status is None or status.work is None else CONFIRMED_RATIO * status.work.confirmed_wait_s
        guessed_s = estimate.guessed_s + max(0.0, cost.ahead_s - confirmed_s)
        return replace(estimate, wait_s=estimate.wait_s + cost.ahead_s, guessed_s=guessed_s)

    # --- from the policy's choice to a decision ---

    def _place(
        self,
        request: PlacementRequest,
        choice: Choice | Deferral | None,
        now: float,
        skipped: tuple[SkippedWorker, ...] = (),
        *,
        is_dry_run: bool = False,
        held_by: str = "",
    ) -> Decision:
        """Check the request's deadline, reserve its slot and explain the choice. `held_by` names the rule that kept it queued."""
        if choice is None:
            raise rejection_for(self._view, self.fleet, request, skipped, now)
        if not isinstance(choice, Choice):
            raise TypeError(f"{self.policy} deferred a request that cannot wait")
        chosen, model = choice.candidate, request.model
        estimate = self.expected_wait(request, choice, now)
        if 0 < request.deadline_s < estimate.wait_s:
            check_worker_wait(request, chosen, estimate, self.estimates)

        # All of this describes the workers as they were before the request, so it must precede the reservation.
        needs_load = estimate.load_s is not None
        is_join = needs_load and (estimate.is_loading or model in chosen.reserved.by_model)
        starts_load = needs_load and not is_join
        action = Action.COLD_START if needs_load else Action.SERVE
        if choice.moves:
            action = Action.MIGRATE
        victims = self._eviction.named_victims(chosen, model) if starts_load and choice.cost is not None else ()
        considered = [] if self.records is None else self._considered(choice, model)

        decision_id = ""
        if not is_dry_run:
            decision_id = self._count_decision(action, is_join=is_join)
            self._reserve(decision_id, request, choice, now, starts_load=starts_load)
        why = self._reason(request, choice, estimate, held_by)
        decision = self._decision(decision_id, request, chosen, action, estimate.wait_s, why, now, choice, victims)
        if self.records is not None:
            self.records.record_decision(request, decision, considered, now, skipped)
        return decision

    def _count_decision(self, action: Action, *, is_join: bool) -> str:
        """Count a decision, and return its id."""
        self._decisions += 1
        if not self.is_view_shared:  # a sidecar hears the outcomes of only its own worker
            self.statistics.record_decision(self._decisions, action, is_join=is_join)
        return f"{self.scheduler_id}-{self._decisions}"

    def _reserve(self, decision_id: str, request: PlacementRequest, choice: Choice, now: float, *, starts_load: bool) -> None:
        """Charge the request's tenant, and count the request on its worker until that reports it."""
        chosen = choice.candidate
        self._policy.on_placed(request, choice)
        if request.tenant is not None:
            self.shares.charge(request.tenant, self._costs.request_charge_s(chosen, request.model, loads=starts_load), now)
        work = None
        if choice.cost is not None and (request.prefix or request.input_bytes):
            work = ReservedWork(round(1000 * choice.cost.first_token_s), self._costs.prospects.prompt_tokens(request))
        reservation = Reservation(chosen.node_id, request.model, request.priority, now, work, chosen.number)
        self._reservations.make(decision_id, reservation, chosen.host.reserved)
        chosen.reserve()

    def _reason(self, request: PlacementRequest, choice: Choice, estimate: Estimate, held_by: str) -> str:
        why = reason(self.fleet, request, choice.candidate, self._policy.because, estimate, choice.moves)
        if choice.cached is not None:
            why = with_cached(why, choice.cached)
        if choice.rule or held_by:
            why = with_rules(why, choice.rule, held_by, self.tuning.turn_loads)
        return why

    def _decision(  # noqa: PLR0913, PLR0917
        self,
        decision_id: str,
        request: PlacementRequest,
        chosen: Candidate,
        action: Action,
        wait_s: float,
        why: str,
        now: float,
        choice: Choice | None = None,
        victims: tuple[Replica, ...] = (),
    ) -> Decision:
        """Build the decision that sends a request to `chosen`. Background work has no `choice` of a policy."""
        model, group = request.model, request.group
        # A policy that prices nothing has chosen only a worker, which then picks among its replicas.
        has_chosen_replica = model in chosen.replicated and (choice is None or choice.cost is not None)
        return Decision(
            decision_id=decision_id,
            request_id=request.request_id,
            worker_id=chosen.node_id,
            worker_address=chosen.state.address,
            action=action,
            estimated_wait_s=wait_s,
            reason=why if group is None else f"{group.why}; {why}",
            view_age_s=chosen.host.entry.age_s(now),
            policy=self.policy,
            moves=() if choice is None else choice.moves,
            spare_copies=victims,
            model="" if group is None else request.adapter or model,
            has_fallback=group is not None and bool(group.fallbacks),
            cache_peer="" if choice is None or choice.cached is None else choice.cached.peer,
            worker_peer_address=chosen.state.peer_address,
            short_context_tokens=self.fleet.contexts.of(model).shorter.get(chosen.node_id, 0),
            replica=chosen.number if chosen.number > 1 or has_chosen_replica else 0,
        )

    def _considered(self, choice: Choice, model: str) -> list[Considered]:
        others = () if choice.considered else self.fleet.ready_on(model).values()
        return capture_considered(choice.considered, choice.candidate, others, model, self.estimates.loads.tier_name)

    # --- ending reservations ---

    def confirm_reservations(self, node_id: str, made_before: float) -> None:
        """Treat all requests assigned to the worker before `made_before` as received."""
        self._tracker.confirm_before(node_id, made_before)

    def settle(self, node_id: str, outcomes: Sequence[DecisionOutcome], now: float) -> None:
        """Process a worker's confirmation of requests routed to it: free the slots reserved for them, and correct the cache hit counts."""
        self.advance(now)
        if not outcomes:
            return
        if self.records is not None:
            self.records.record_outcomes(outcomes, now)
        for outcome in outcomes:
            self.statistics.record_outcome(outcome)
        self._tracker.settle(node_id, outcomes)

    def advance(self, now: float) -> None:
        """Set the current time, and release slots reserved for requests whose arrival the worker did not confirm in time.

        The methods `decide` and `settle` already include this step.
        """
        self._eviction.prices.now = now
        if now >= self._reservations.next_expiry:
            self._tracker.expire(now)
