"""Place one request: validate it, run the policy, estimate the wait, reserve a slot and count the decision.

Invariants: every decision except a dry run has one reservation and is counted once; a rejected request has neither. The owner applies
worker reports to the view and passes their outcomes to `settle`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import replace
from typing import NamedTuple

from roost.cluster.errors import DeadlineImpossible
from roost.cluster.view import ClusterView
from roost.cluster.worker_state import DecisionOutcome
from roost.placement.cost.costs import CostModel
from roost.placement.cost.demand import Demand
from roost.placement.cost.estimates import LearnedSnapshot, WaitEstimator
from roost.placement.cost.eviction import EvictionCosts
from roost.placement.decision import Action, Decision
from roost.placement.explain.reasons import reason
from roost.placement.explain.records import Considered, DecisionRecords, seen_by
from roost.placement.forecast.forecaster import Forecaster
from roost.placement.plans.plan import PlanContext
from roost.placement.policies.expected_wait.two_choices import TwoChoices
from roost.placement.policies.policy import Choice, Deferral, Policy, QueueState
from roost.placement.queueing.fairness import NOTHING_SHARED, Shares, SharesSnapshot
from roost.placement.registry import DEFAULT_POLICY, MakePolicy, policy_factory
from roost.placement.rejections import check_may_be_loaded, refusal
from roost.placement.request import PlacementRequest
from roost.placement.rng import Rng
from roost.placement.state.failures import Bars, SkippedWorker, without
from roost.placement.state.fleet import Fleet
from roost.placement.state.reservations import Reservation
from roost.placement.state.tracker import ReadySince, StateTracker
from roost.placement.statistics import PlacementStatistics

Priced = Callable[[PlacementRequest, Choice | Deferral, int, float], None]
Instead = Callable[[PlacementRequest, Choice | Deferral, float], Choice | None]
_SERVE = Action.SERVE  # cached: enum member lookup is slow
_COLD_START = Action.COLD_START
_MIGRATE = Action.MIGRATE
NO_COPIES: tuple[str, ...] = ()
NEW = QueueState(is_new=True)
HELD_S = 0.1  # a longer wait for memory or a load makes plans look for an alternative, such as a migration


class PlacerSnapshot(NamedTuple):
    """The state needed to restore a placer. `now` is the time of its last call; `shares` is the tenants' usage."""

    decisions: int
    now: float
    reservations: tuple[tuple[str, Reservation], ...]
    learned: LearnedSnapshot
    ready_since: ReadySince
    bars: Bars = ()
    shares: SharesSnapshot = NOTHING_SHARED


class Placer:
    """Runs the policy and tracks its decisions. Not thread-safe. `SchedulerConfig` describes most arguments.

    `records` stores decisions for `roost explain`. `make_policy` builds a policy that is not in the registry; `policy` is then only its
    label. Raises InvalidField if the policy is unknown.
    """

    def __init__(  # noqa: PLR0913  # mirrors SchedulerConfig
        self,
        view: ClusterView,
        policy: str = DEFAULT_POLICY,
        *,
        rng: Rng,
        decider: str,
        reservation_bound_s: float = 5.0,
        is_view_shared: bool = False,
        beside: str = "",
        lets_wait: bool = True,
        records: DecisionRecords | None = None,
        make_policy: MakePolicy | None = None,
    ) -> None:
        self._make_policy = make_policy or policy_factory(policy)
        self._view = view
        self.decider = decider
        self._decisions = 0
        self._books = StateTracker(view, rng, bound_s=reservation_bound_s)
        self.foresight = Forecaster()
        self.failures = self._books.failures
        self._failing = self.failures.by_model  # cached: read on every decision, and almost always empty
        self.is_view_shared = is_view_shared
        self._beside = beside
        self._lets_wait = lets_wait
        self.policy = policy
        self.records = records
        self.priced: Priced | None = None  # called for each new request that will have to wait
        self.instead: Instead | None = None  # may replace a choice that would wait for memory
        self._choose_by(rng, now=0.0)
        self.statistics = PlacementStatistics(f"{decider}-")
        self.shares = Shares()
        self.seen = self._books.seen
        view.subscribe(self._books.entry_changed)

    def _choose_by(self, rng: Rng, now: float) -> None:
        """Build a fresh policy and cost model from the tracked state."""
        # Cache the attributes that every decision reads.
        self._reservations, self._estimates, self._fleet = self._books.reservations, self._books.estimates, self._books.fleet
        self._rooms = EvictionCosts(self._fleet, self._estimates)
        self._costs = CostModel(self._fleet, self._rooms)
        self._rooms.now = now
        chosen = self._make_policy(self._fleet, rng, self._costs)
        is_spread = chosen.is_spread or not self.is_view_shared
        self._policy: Policy = chosen if is_spread else TwoChoices(chosen, rng, self._fleet, self._costs, self._beside)
        # Cache bound methods and skip a no-op `taken`: call overhead matters on this path.
        self.choose = self._policy.choose
        self._taken = None if type(chosen).taken is Policy.taken else self._policy.taken

    def snapshot(self) -> PlacerSnapshot:
        """Return the state needed, besides the view, to restore the placer. Policy state, such as a round-robin cursor, is not saved."""
        return PlacerSnapshot(
            self._decisions,
            self._costs.now,
            self._reservations.open(),
            self._estimates.snapshot(),
            self._books.ready_since(),
            self.failures.snapshot(),
            self.shares.snapshot(),
        )

    def go_on(self, snapshot: PlacerSnapshot, rng: Rng) -> None:
        """Restore from a snapshot, keeping the current view. Equal snapshots, views and `rng` states yield identical decisions.

        The policy and its indexes are rebuilt, which can only change how ties are broken.
        """
        self._decisions = snapshot.decisions
        self._books.go_on(rng, snapshot.reservations, snapshot.learned, snapshot.ready_since, snapshot.bars)
        self.shares.go_on(snapshot.shares)
        self._choose_by(rng, snapshot.now)

    @property
    def reservations(self) -> int:
        """The number of decisions that no worker report has confirmed yet."""
        return len(self._reservations)

    def reserved(self, node_id: str) -> int:
        """Return the number of unconfirmed decisions for one worker."""
        return self._reservations.count(node_id)

    @property
    def is_patient(self) -> bool:
        """Whether requests may queue in the scheduler instead of being bound to a worker immediately."""
        return self._lets_wait and self._policy.is_patient

    def named(self, request: PlacementRequest) -> PlacementRequest:
        """Return the request with a model alias replaced by the canonical name."""
        return replace(request, model=self._view.meant(request.model)) if request.model in self._view.aliases else request

    def decide(self, request: PlacementRequest, now: float) -> Decision:
        """Choose a worker and reserve a slot there.

        Raises UnknownModel, NoWorkers, ModelTooLarge, or DeadlineImpossible if the chosen worker would start the request too late.
        """
        self.asked(request, now)
        passed_over: tuple[SkippedWorker, ...] = ()
        asked = request
        if request.model in self._failing:
            passed_over = self.failures.passed_over(request, self._fleet, now)
            asked = without(request, passed_over)
        choice = self.choose(asked)
        if self.priced is not None or self.instead is not None:
            choice = self._planned(asked, choice, NEW, now)
        return self._place(request, choice, now, passed_over)

    def preview(self, request: PlacementRequest, now: float) -> Decision:
        """Return what `decide` would, as a dry run: no id, reservation or statistics. Raises the same errors.

        Tie-breaking consumes random numbers, so recordings must include dry runs.
        """
        self._pass(now)
        if not self._fleet.has_ready(request.model):
            self._view.check_known(request.model)
        passed_over = self.failures.passed_over(request, self._fleet, now)
        return self._place(request, self.choose(without(request, passed_over)), now, passed_over, is_taken=False)

    def _planned(
        self, request: PlacementRequest, choice: Choice | Deferral | None, waiting: QueueState, now: float
    ) -> Choice | Deferral | None:
        """Notify plans of a new request that will wait for a slot or a load, and let them replace the choice."""
        if choice is None or (cost := choice.cost) is None:
            return choice
        if self.priced is not None and waiting.is_new and (cost.queue_s or cost.load_s or waiting.backlog or type(choice) is Deferral):
            self.priced(request, choice, waiting.backlog, now)
        if self.instead is not None and (cost.memory_s > HELD_S or cost.load_s > HELD_S):
            return self.instead(request, choice, now) or choice
        return choice

    def asked(self, request: PlacementRequest, now: float) -> None:
        """Count a new request in its model's demand; `decide` calls this itself. Raises UnknownModel, or NoWorkers if no worker is live."""
        self._rooms.now = now  # inlined `_advance`
        if now >= self._reservations.next_expiry:
            self._pass(now)
        model = request.model
        if not self._fleet.has_ready(model):
            self._view.check_known(model)
        self._estimates.demand.arrived(model, now)

    def decide_or_wait(self, request: PlacementRequest, waiting: QueueState, now: float) -> Decision | Deferral:
        """Place the request like `decide`, or return a Deferral if waiting is cheaper. Call `record_arrival` first.

        A request whose deadline leaves no time to wait is never deferred. Raises the errors of `decide` and `check_may_be_loaded`.
        """
        self._pass(now)
        if not self._fleet.has_ready(request.model):
            check_may_be_loaded(self._view, self._fleet, request.model, now)
        passed_over = self.failures.passed_over(request, self._fleet, now) if request.model in self._failing else ()
        asked = without(request, passed_over) if passed_over else request
        if self.is_view_shared:
            waiting = waiting.for_load()
        choice = self.choose(asked, waiting if self._lets_wait else None)
        choice = self._planned(asked, choice, waiting, now)
        if isinstance(choice, Deferral):
            if not 0 < request.deadline_s < choice.retry_in_s + choice.cost.own_s:
                return choice
            choice = self.choose(asked)
        return self._place(request, choice, now, passed_over)

    def charge_load(self, request: PlacementRequest, node_id: str, now: float) -> None:
        """Charge the request's tenant for a model load that was ordered on its behalf."""
        candidate = self._fleet.get(node_id)
        if request.tenant is not None and candidate is not None:
            self.shares.charge(request.tenant, self._costs.load_taken_s(candidate, request.model), now)

    def told_to_load(self, node_id: str, model: str, now: float) -> None:
        """Record that a worker was ordered to load a model, so that decisions account for the load before it is reported."""
        candidate = self._fleet.get(node_id)
        if candidate is not None and not candidate.has_or_loads(model):
            self._reservations.make_for_load(node_id, model, now)
            candidate.reserve()
            self._policy.told_to_load(candidate, model)

    @property
    def demand(self) -> Demand:
        """The request rate of each model."""
        return self._estimates.demand

    @property
    def estimates(self) -> WaitEstimator:
        """The wait estimator. `restore` replaces it."""
        return self._estimates

    @property
    def fleet(self) -> Fleet:
        """The workers that can take new requests. `restore` replaces this object."""
        return self._fleet

    @property
    def ground(self) -> PlanContext:
        """The state that plans read."""
        return PlanContext(self._fleet, self._costs, self.foresight)

    def load_of_copy_s(self, request: PlacementRequest) -> float | None:
        """Return the time to load another replica of the request's model, or None if no worker has it or is loading it."""
        holder = next(iter(self._fleet.ready_on(request.model).values()), None) or self._policy.loader(request)
        return None if holder is None else self._estimates.whole_load_s(holder, request.model)

    def may_take(self, node_id: str, model: str, excluded: AbstractSet[str]) -> bool:
        """Return whether the worker is available, not excluded, and able to run the model."""
        entry = self._view.entries.get(node_id)
        if entry is None or not entry.is_available:
            return False
        return node_id not in excluded and self._view.can_load(node_id, model)

    def _place(  # noqa: C901  # hot path: kept in one function to avoid call overhead
        self,
        request: PlacementRequest,
        choice: Choice | Deferral | None,
        now: float,
        passed_over: tuple[SkippedWorker, ...] = (),
        *,
        is_taken: bool = True,
    ) -> Decision:
        if choice is None:
            raise refusal(self._view, self._fleet, request, passed_over, now)
        if not isinstance(choice, Choice):
            raise TypeError(f"{self.policy} deferred a request that cannot wait")
        chosen, cost, moves = choice.candidate, choice.cost, choice.moves
        estimate = self._estimates.of(chosen, request, now) if cost is None else choice.considered[chosen][1]
        if request.deadline_s and request.deadline_s < estimate.wait_s and request.deadline_s < self._estimates.surely_s(estimate):
            raise DeadlineImpossible(request.deadline_s, estimate.wait_s)
        action, is_join, spare_copies = _SERVE, False, NO_COPIES
        if estimate.load_s is not None:
            action, is_join = _COLD_START, estimate.is_loading or request.model in chosen.reserved.by_model
            if cost is not None and not is_join:
                spare_copies = self._rooms.spare_copies(chosen, request.model)
        if moves:
            action = _MIGRATE
        records = self.records
        seen = [] if records is None else self._seen(choice, request.model)  # capture the workers' load before reserving
        decision_id = ""
        if is_taken:
            if self._taken is not None:
                self._taken(request, choice)
            if request.tenant is not None:
                loads = action is not _SERVE and not is_join
                self.shares.charge(request.tenant, self._costs.taken_s(chosen, request.model, loads=loads), now)
            self._decisions += 1
            decision_id = f"{self.decider}-{self._decisions}"
            reservation = Reservation(chosen.node_id, request.model, request.priority, now)
            self._reservations.make(decision_id, reservation, chosen.reserved)
            chosen.reserve()
            if not self.is_view_shared:
                self.statistics.decided(self._decisions, action, is_join=is_join)
        decision = Decision(
            decision_id,
            request.request_id,
            chosen.node_id,
            chosen.state.address,
            action,
            estimate.wait_s,
            reason(self._fleet, request, chosen, self._policy.because, estimate, moves),
            age_s if (age_s := now - chosen.entry.received_at) > 0.0 else 0.0,
            self.policy,
            moves=moves,
            spare_copies=spare_copies,
        )
        if records is not None:
            records.decided(request, decision, seen, now, passed_over)
        return decision

    def _seen(self, choice: Choice, model: str) -> list[Considered]:
        considered = choice.considered
        return seen_by(considered, choice.candidate, () if considered else self._fleet.ready_on(model).values(), model)

    def settle(self, node_id: str, outcomes: Sequence[DecisionOutcome], now: float) -> None:
        """Apply the decision outcomes in a worker's report: release their reservations and correct the statistics."""
        self._pass(now)
        if not outcomes:
            return
        if self.records is not None:
            self.records.settled(outcomes, now)
        for outcome in outcomes:
            self.statistics.settled(outcome)
        self._books.settle(node_id, outcomes)

    def advance(self, now: float) -> None:
        """Advance the clock and drop expired reservations. `decide` and `settle` do this themselves."""
        self._pass(now)

    def _pass(self, now: float) -> None:
        """Implement `advance` for internal callers, so that only external calls appear in a recording."""
        self._rooms.now = now
        if now >= self._reservations.next_expiry:
            self._books.expire(now)

    def __repr__(self) -> str:
        return f"<Placer {self.policy}, {self._fleet!r}, {self._reservations!r}, {self.statistics!r}>"
