"""Route one request: validate it, choose a worker by the policy, estimate the wait, reserve a slot there and count the decision.

Invariants: every decision except a dry run holds one slot reservation until the worker confirms it, and is counted once; a rejected request
has neither. The caller applies each worker report to the `ClusterView`, and passes the decisions that it confirms to `settle`.
"""

from collections.abc import Callable, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import replace
from typing import NamedTuple

from roost.cluster.errors import RoostError
from roost.cluster.replica import Replica
from roost.cluster.view import ClusterView
from roost.cluster.worker_state import DecisionOutcome
from roost.placement.cost.card_evictions import first_victims
from roost.placement.cost.context_fit import too_short_workers
from roost.placement.cost.costs import CostModel
from roost.placement.cost.demand import Demand
from roost.placement.cost.estimates import LearnedSnapshot, WaitEstimator
from roost.placement.cost.eviction import EvictionCosts
from roost.placement.decision import Action, Decision
from roost.placement.explain.reasons import background_state, reason, with_cached, with_rules
from roost.placement.explain.records import Considered, DecisionRecords, capture_considered
from roost.placement.forecast.forecaster import Forecaster
from roost.placement.plans.plan import PlanContext
from roost.placement.policies.policy import Choice, Deferral, Policy, QueueState
from roost.placement.queueing.deadlines import check_worker_wait
from roost.placement.queueing.fairness import EMPTY_SHARES, Shares, SharesSnapshot
from roost.placement.registry import DEFAULT_POLICY, MakePolicy, policy_factory
from roost.placement.rejections import check_may_be_loaded, rejection_for
from roost.placement.request import LastWorker, PlacementRequest
from roost.placement.rng import Rng
from roost.placement.state.candidate import Candidate, Estimate
from roost.placement.state.failures import Backoffs, SkippedWorker, exclude_skipped
from roost.placement.state.fleet import Fleet
from roost.placement.state.reservations import Reservation, ReservedWork
from roost.placement.state.tracker import ReadySince, StateTracker
from roost.placement.statistics import PlacementStatistics
from roost.placement.tuning.values import DEFAULT_TUNING, Tuning

WaitHook = Callable[[PlacementRequest, Choice | Deferral, int, float], None]
OverrideHook = Callable[[PlacementRequest, Choice | Deferral, float], Choice | None]
_SERVE = Action.SERVE  # cached: enum member lookup is slow
_COLD_START = Action.COLD_START
_MIGRATE = Action.MIGRATE
NO_REPLICAS: tuple[Replica, ...] = ()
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
        self._failing = self.failures.by_model  # cached: read on every decision, and almost always empty
        self.is_view_shared = is_view_shared
        self._allows_deferral = allows_deferral
        self.policy = policy
        self.records = records
        self.on_wait: WaitHook | None = None  # called for each new request that will have to wait
        self.override: OverrideHook | None = None  # may replace a choice that would wait for memory
        self._build_policy(rng, now=0.0)
        self.statistics = PlacementStatistics(f"{scheduler_id}-")
        self.shares = Shares()
        self.confirm_reservations = self._tracker.confirm_before
        view.subscribe(self._tracker.entry_changed)

    def _build_policy(self, rng: Rng, now: float) -> None:
        """Create a new routing policy and cost model from the current worker state and estimates."""
        # Cache the attributes that every decision reads.
        self._reservations, self._estimates, self._fleet = self._tracker.reservations, self._tracker.estimates, self._tracker.fleet
        self._lacking_gpu = self._fleet.lacking_gpu
        self._eviction = EvictionCosts(self._fleet, self._estimates)
        self._costs = CostModel(self._fleet, self._eviction)
        self._eviction.now = now
        self._policy = self._make_policy(self._fleet, rng, self._costs)
        # Cache bound methods and skip a no-op `on_placed`: call overhead matters on this path.
        self.choose = self._policy.choose if self._policy.can_defer else self._choose_beside_replicas
        self._tier_name = self._estimates.tier_name
        self._on_placed = None if type(self._policy).on_placed is Policy.on_placed else self._policy.on_placed

    def snapshot(self) -> PlacerSnapshot:
        """Return a snapshot of the routing state, for `restore`.

        It omits worker reports and the routing policy's internal state, such as a round-robin cursor.
        """
        return PlacerSnapshot(
            self._decisions,
            self._costs.now,
            self._reservations.open(),
            self._estimates.snapshot(),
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
        if not (self._fleet.contexts.of(request.model).shorter or request.lacking_adapter):
            return request
        is_indirect = request.adapter or request.model in self._view.indirect_names
        lacking = request.lacking_adapter if is_indirect else frozenset()
        excluded = request.excluded - request.lacking_adapter
        unable = lacking | too_short_workers(request, excluded | lacking, self._fleet, self._costs.prospects)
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

    def decide(self, request: PlacementRequest, now: float) -> Decision:
        """Choose a worker and reserve a slot there.

        Raises UnknownModel, NoWorkers, ModelTooLarge, or DeadlineImpossible if the chosen worker would start the request too late.
        """
        self.record_arrival(request, now)
        skipped: tuple[SkippedWorker, ...] = ()
        filtered = request
        if request.model in self._failing or request.model in self._lacking_gpu:
            skipped = self.failures.skipped_workers(request, self._fleet, now)
            filtered = exclude_skipped(request, skipped)
        choice = self.choose(filtered)
        if self.on_wait is not None or self.override is not None:
            choice = self._apply_plans(filtered, choice, NEW, now)
        return self._place(request, choice, now, skipped)

    def _choose_beside_replicas(self, request: PlacementRequest, queue_state: QueueState | None = None) -> Choice | Deferral | None:
        """Ask a policy that prices no memory. Pass over a worker whose load would evict for a replica in its own shared RAM."""
        choice = first = self._policy.choose(request, queue_state)
        while isinstance(choice, Choice) and self._eviction.shared_ram.evicts_for_replica(choice.candidate, request.model):
            request = request.excluding([choice.candidate.node_id])
            choice = self._policy.choose(request, queue_state)
        return choice or first

    def rejection(self, request: PlacementRequest, now: float) -> RoostError:
        """Return the error that explains why no worker can take the request."""
        return rejection_for(self._view, self._fleet, request, self.failures.skipped_workers(request, self._fleet, now), now)

    def preview(self, request: PlacementRequest, now: float) -> Decision:
        """Choose a worker as `decide` does, but as a dry run: no decision id, reserved slot or statistics. Raises the same errors.

        Tie-breaking consumes random numbers, so a replay log must include dry runs to replay exactly.
        """
        self.advance(now)
        if not self._fleet.has_ready(request.model):
            self._view.check_known(request.model)
        skipped = self.failures.skipped_workers(request, self._fleet, now)
        return self._place(request, self.choose(exclude_skipped(request, skipped)), now, skipped, is_dry_run=True)

    def _apply_plans(
        self, request: PlacementRequest, choice: Choice | Deferral | None, queue_state: QueueState, now: float
    ) -> Choice | Deferral | None:
        """Try to shorten a request's wait by loading another replica or migrating other requests.

        Return the routing policy's `choice`, unless a better worker is found.
        """
        if choice is None or (cost := choice.cost) is None:
            return choice
        must_wait = cost.queue_s != 0 or cost.load_s != 0 or cost.contention_s != 0 or queue_state.backlog != 0 or type(choice) is Deferral
        if must_wait and queue_state.is_new and self.on_wait is not None:
            self.on_wait(request, choice, queue_state.backlog, now)
        if self.override is not None and (cost.memory_s > OVERRIDE_AFTER_S or cost.load_s > OVERRIDE_AFTER_S):
            return self.override(request, choice, now) or choice
        return choice

    def record_arrival(self, request: PlacementRequest, now: float) -> None:
        """Count a new request toward its model's request rate.

        An unknown model raises UnknownModel, or NoWorkers if a worker that has not reported yet might offer it.
        """
        self._eviction.now = now  # inlined `advance`
        if now >= self._reservations.next_expiry:
            self.advance(now)
        model = request.model
        if not self._fleet.has_ready(model):
            self._view.check_known(model)
        self._estimates.demand.record_arrival(model, now)
        if request.priority:
            self._estimates.demand.record_priority(model, request.priority, now)

    def decide_or_defer(self, request: PlacementRequest, queue_state: QueueState, now: float) -> Decision | Deferral:
        """Choose a worker for the request, or return a Deferral if it is cheaper to keep it queued. Call `record_arrival` first.

        A request whose deadline leaves no time to wait is never deferred. Raises the errors of `decide` and `check_may_be_loaded`.
        """
        self.advance(now)
        if not self._fleet.has_ready(request.model):
            check_may_be_loaded(self._view, self._fleet, request.model, now)
        may_skip = request.model in self._failing or request.model in self._lacking_gpu
        skipped = self.failures.skipped_workers(request, self._fleet, now) if may_skip else ()
        filtered = exclude_skipped(request, skipped) if skipped else request
        if self.is_view_shared:
            queue_state = queue_state.for_load()
        choice = self.choose(filtered, queue_state if self._allows_deferral else None)
        choice = self._apply_plans(filtered, choice, queue_state, now)
        if isinstance(choice, Deferral):
            if not 0 < request.deadline_s < choice.retry_in_s + choice.cost.own_s:
                return choice
            choice = self.choose(filtered)
        return self._place(request, choice, now, skipped, held_by=queue_state.held_by)

    def place_background(self, request: PlacementRequest, chosen: Candidate, now: float) -> Decision:
        """Give a background request to a worker. Nothing is reserved or charged, because the request gives way to all others."""
        model, group = request.model, request.group
        action = _SERVE if model in chosen.ready else _COLD_START
        self._decisions += 1
        if not self.is_view_shared:
            self.statistics.record_decision(self._decisions, action, is_join=model in chosen.loading)
        state = background_state(self._fleet, chosen, model)
        decision = Decision(
            f"{self.scheduler_id}-{self._decisions}",
            request.request_id,
            chosen.node_id,
            chosen.state.address,
            action,
            0.0 if action is _SERVE else self._estimates.full_load_s(chosen, model),
            f"background work: {chosen.node_id} {state}",
            chosen.entry.age_s(now),
            self.policy,
            worker_peer_address=chosen.state.peer_address,
            short_context_tokens=self._fleet.contexts.of(model).shorter.get(chosen.node_id, 0),
            replica=chosen.number if chosen.number > 1 or model in chosen.replicated else 0,
        )
        if group is not None:
            decision = replace(
                decision, reason=f"{group.why}; {decision.reason}", model=request.adapter or model, has_fallback=bool(group.fallbacks)
            )
        if self.records is not None:
            self.records.record_decision(request, decision, capture_considered({}, chosen, (), model, self._tier_name), now, ())
        return decision

    def place_on_hidden(self, request: PlacementRequest, last: LastWorker, now: float) -> Decision:
        """Send a conversation back to its last worker, of which this scheduler has no report. Nothing is reserved."""
        self._decisions += 1
        if not self.is_view_shared:
            self.statistics.record_decision(self._decisions, _SERVE, is_join=False)
        decision = Decision(
            decision_id=f"{self.scheduler_id}-{self._decisions}",
            request_id=request.request_id,
            worker_id=last.worker_id,
            worker_address=last.address,
            action=_SERVE,
            estimated_wait_s=0.0,
            reason=f"{last.worker_id} served this conversation's last turn, and is expected to reconnect",
            view_age_s=0.0,
            policy=self.policy,
            model=last.model,
        )
        if self.records is not None:
            self.records.record_decision(request, decision, [], now, ())
        return decision

    def charge_load(self, request: PlacementRequest, node_id: str, now: float) -> None:
        """Add the cost of a model load to the fair-share usage of the tenant whose request caused it."""
        candidate = self._fleet.at(node_id, request.model)
        if request.tenant is not None and candidate is not None:
            self.shares.charge(request.tenant, self._costs.load_charge_s(candidate, request.model), now)

    def record_load_command(self, node_id: str, model: str, now: float) -> None:
        """Record that a worker was ordered to load a model, so that decisions account for the load before it is reported."""
        candidate = self._fleet.at(node_id, model)
        if candidate is not None and not candidate.has_or_loads(model):
            self._reservations.make_for_load(candidate.node_id, candidate.replica_of(model), now)
            candidate.reserve()
            self._policy.on_load_command(candidate, model)

    @property
    def demand(self) -> Demand:
        """The request rate of each model."""
        return self._estimates.demand

    @property
    def estimates(self) -> WaitEstimator:
        """The object that estimates how long a request would wait on a worker. `restore` replaces this object."""
        return self._estimates

    @property
    def fleet(self) -> Fleet:
        """The workers that can take new requests. `restore` replaces this object."""
        return self._fleet

    @property
    def plan_context(self) -> PlanContext:
        """The state that the rules for loading and migrating models may read: the workers, the cost model and the usage forecast."""
        return PlanContext(self._fleet, self._costs, self.forecaster)

    def replica_load_s(self, request: PlacementRequest) -> float | None:
        """Return the time to load another replica of the request's model, or None if no worker has it or is loading it."""
        holder = next(iter(self._fleet.ready_on(request.model).values()), None) or self._policy.loading_worker(request)
        return None if holder is None else self._estimates.replica_load_s(holder, request.model)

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
            return self._estimates.of(chosen, request, now)
        estimate = choice.considered[chosen][1]
        if not cost.ahead_s or request.model not in self._estimates.workloads.typical:
            return estimate
        status = chosen.state.models.get(request.model)
        confirmed_s = 0.0 if status is None or status.work is None else CONFIRMED_RATIO * status.work.confirmed_wait_s
        guessed_s = estimate.guessed_s + max(0.0, cost.ahead_s - confirmed_s)
        return replace(estimate, wait_s=estimate.wait_s + cost.ahead_s, guessed_s=guessed_s)

    def _place(  # noqa: C901, PLR0912  # hot path: kept in one function to avoid call overhead
        self,
        request: PlacementRequest,
        choice: Choice | Deferral | None,
        now: float,
        skipped: tuple[SkippedWorker, ...] = (),
        *,
        is_dry_run: bool = False,
        held_by: str = "",
    ) -> Decision:
        if choice is None:
            raise rejection_for(self._view, self._fleet, request, skipped, now)
        if not isinstance(choice, Choice):
            raise TypeError(f"{self.policy} deferred a request that cannot wait")
        chosen, cost, moves = choice.candidate, choice.cost, choice.moves
        estimate = self.expected_wait(request, choice, now)
        if request.deadline_s and request.deadline_s < estimate.wait_s:
            check_worker_wait(request, chosen, estimate, self._estimates)
        action, is_join, spare_copies = _SERVE, False, NO_REPLICAS
        if estimate.load_s is not None:
            action, is_join = _COLD_START, estimate.is_loading or request.model in chosen.reserved.by_model
            if cost is not None and not is_join:
                spare_copies = first_victims(self._eviction, chosen, request.model)
        if moves:
            action = _MIGRATE
        records = self.records
        considered = [] if records is None else self._considered(choice, request.model)  # capture the workers' load before reserving
        decision_id = ""
        if not is_dry_run:
            if self._on_placed is not None:
                self._on_placed(request, choice)
            if request.tenant is not None:
                loads = action is not _SERVE and not is_join
                self.shares.charge(request.tenant, self._costs.request_charge_s(chosen, request.model, loads=loads), now)
            self._decisions += 1
            decision_id = f"{self.scheduler_id}-{self._decisions}"
            work = None
            if (request.prefix or request.input_bytes) and cost is not None:
                work = ReservedWork(round(1000 * cost.first_token_s), self._costs.prospects.prompt_tokens(request))
            reservation = Reservation(chosen.node_id, request.model, request.priority, now, work, chosen.number)
            self._reservations.make(decision_id, reservation, chosen.host.reserved)
            chosen.reserve()
            if not self.is_view_shared:
                self.statistics.record_decision(self._decisions, action, is_join=is_join)
        why = reason(self._fleet, request, chosen, self._policy.because, estimate, moves)
        cache_peer = ""
        if (cached := choice.cached) is not None:
            why, cache_peer = with_cached(why, cached), cached.peer
        decision = Decision(
            decision_id,
            request.request_id,
            chosen.node_id,
            chosen.state.address,
            action,
            estimate.wait_s,
            with_rules(why, choice.rule, held_by, self.tuning.turn_loads) if choice.rule or held_by else why,
            age_s if (age_s := now - chosen.host.entry.received_at) > 0.0 else 0.0,
            self.policy,
            moves=moves,
            spare_copies=spare_copies,
            cache_peer=cache_peer,
            worker_peer_address=chosen.state.peer_address,
            short_context_tokens=self._fleet.contexts.of(request.model).shorter.get(chosen.node_id, 0),
            replica=chosen.number if chosen.number > 1 or (cost is not None and request.model in chosen.replicated) else 0,
        )
        if (group := request.group) is not None:
            model = request.adapter or request.model
            decision = replace(decision, reason=f"{group.why}; {decision.reason}", model=model, has_fallback=bool(group.fallbacks))
        if records is not None:
            records.record_decision(request, decision, considered, now, skipped)
        return decision

    def _considered(self, choice: Choice, model: str) -> list[Considered]:
        others = () if choice.considered else self._fleet.ready_on(model).values()
        return capture_considered(choice.considered, choice.candidate, others, model, self._tier_name)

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
        self._eviction.now = now
        if now >= self._reservations.next_expiry:
            self._tracker.expire(now)

    def __repr__(self) -> str:
        return f"<Placer {self.policy}, {self._fleet!r}, {self._reservations!r}, {self.statistics!r}>"
