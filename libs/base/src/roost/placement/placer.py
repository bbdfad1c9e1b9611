"""Decides where requests run: check, choose, estimate, reserve, count.

State: what the parts own, and the number of the last decision. Invariants: each decision that is returned has one reservation and is
counted once, but for those of `preview`; a refused request leaves no trace. Its books follow the view: the placer's owner applies reports
to the view and passes their outcomes to `settle`.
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
_SERVE = Action.SERVE  # an enum's member is looked up in Python each time it is named
_COLD_START = Action.COLD_START
_MIGRATE = Action.MIGRATE
NO_COPIES: tuple[str, ...] = ()
NEW = QueueState(is_new=True)
HELD_S = 0.1  # of waiting for memory that is in use, or for a load: from then on it is worth a look who could make way


class PlacerSnapshot(NamedTuple):
    """A placer written down. `now` is the time of its last call; `ready_since` tells when models were seen to become ready, by worker;
    `bars` what fails where; `shares` what tenants have had.
    """

    decisions: int
    now: float
    reservations: tuple[tuple[str, Reservation], ...]
    learned: LearnedSnapshot
    ready_since: ReadySince
    bars: Bars = ()
    shares: SharesSnapshot = NOTHING_SHARED


class Placer:
    """Mutable, one owner: what `Terms` say of a decider, part by part. `records`: where decisions are kept, to be explained.

    `make_policy` makes one that has no name in the registry; `policy` is then what decisions call it. Raises InvalidField if there is no
    such policy.
    """

    def __init__(  # noqa: PLR0913  # a decider has that many sides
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
        self._failing = self.failures.by_model  # asked with each decision, when nearly always nothing fails
        self.is_view_shared = is_view_shared
        self._beside = beside
        self._lets_wait = lets_wait
        self.policy = policy
        self.records = records
        self.priced: Priced | None = None  # hears what was chosen for each new request that will wait
        self.instead: Instead | None = None  # may know better where memory is in use
        self._choose_by(rng, now=0.0)
        self.statistics = PlacementStatistics(f"{decider}-")
        self.shares = Shares()
        self.seen = self._books.seen
        view.subscribe(self._books.entry_changed)

    def _choose_by(self, rng: Rng, now: float) -> None:
        """A policy that knows nothing but the fleet."""
        # Of the books, what each decision reads.
        self._reservations, self._estimates, self._fleet = self._books.reservations, self._books.estimates, self._books.fleet
        self._rooms = EvictionCosts(self._fleet, self._estimates)
        self._costs = CostModel(self._fleet, self._rooms)
        self._rooms.now = now
        chosen = self._make_policy(self._fleet, rng, self._costs)
        is_spread = chosen.is_spread or not self.is_view_shared
        self._policy: Policy = chosen if is_spread else TwoChoices(chosen, rng, self._fleet, self._costs, self._beside)
        # Looked up once, and not called where there is nothing to tell: each costs as much as a part of a decision.
        self.choose = self._policy.choose
        self._taken = None if type(chosen).taken is Policy.taken else self._policy.taken

    def snapshot(self) -> PlacerSnapshot:
        """What it has to know beside the view to go on. Of the policy's own state, such as whose turn it is, nothing is kept."""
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
        """From a snapshot and the view as it is: two placers that do so with equal ones decide alike from then on.

        All that a policy, an index or a sum has picked up on its way is made anew, which only shows where ties are broken.
        """
        self._decisions = snapshot.decisions
        self._books.go_on(rng, snapshot.reservations, snapshot.learned, snapshot.ready_since, snapshot.bars)
        self.shares.go_on(snapshot.shares)
        self._choose_by(rng, snapshot.now)

    @property
    def reservations(self) -> int:
        """Decisions that no report has shown yet."""
        return len(self._reservations)

    def reserved(self, node_id: str) -> int:
        """Of these, the ones for one worker."""
        return self._reservations.count(node_id)

    @property
    def is_patient(self) -> bool:
        """Whether the policy lets requests wait here rather than for one worker."""
        return self._lets_wait and self._policy.is_patient

    def named(self, request: PlacementRequest) -> PlacementRequest:
        """The same, by its model's own name."""
        return replace(request, model=self._view.meant(request.model)) if request.model in self._view.aliases else request

    def decide(self, request: PlacementRequest, now: float) -> Decision:
        """Choose a worker and reserve a place there.

        Raises UnknownModel, NoWorkers, ModelTooLarge, and DeadlineImpossible if the chosen worker would start it too late.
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
        """What `decide` would answer now, without an id: nothing is reserved or counted. Raises what `decide` raises.

        Which of equals it names is chance, and asking uses that up: a recording tells of previews, too.
        """
        self._pass(now)
        if not self._fleet.has_ready(request.model):
            self._view.check_known(request.model)
        passed_over = self.failures.passed_over(request, self._fleet, now)
        return self._place(request, self.choose(without(request, passed_over)), now, passed_over, is_taken=False)

    def _planned(
        self, request: PlacementRequest, choice: Choice | Deferral | None, waiting: QueueState, now: float
    ) -> Choice | Deferral | None:
        """Plans hear of new requests that will wait for a slot or a load, and may know a better choice."""
        if choice is None or (cost := choice.cost) is None:
            return choice
        if self.priced is not None and waiting.is_new and (cost.queue_s or cost.load_s or waiting.backlog or type(choice) is Deferral):
            self.priced(request, choice, waiting.backlog, now)
        if self.instead is not None and (cost.memory_s > HELD_S or cost.load_s > HELD_S):
            return self.instead(request, choice, now) or choice
        return choice

    def asked(self, request: PlacementRequest, now: float) -> None:
        """Count a new request for its model. `decide` does so itself. Raises UnknownModel, and NoWorkers where none is live."""
        self._rooms.now = now  # as `_pass` does
        if now >= self._reservations.next_expiry:
            self._pass(now)
        model = request.model
        if not self._fleet.has_ready(model):
            self._view.check_known(model)
        self._estimates.demand.arrived(model, now)

    def decide_or_wait(self, request: PlacementRequest, waiting: QueueState, now: float) -> Decision | Deferral:
        """As `decide`, or that it is better to wait for another choice. The request was counted by `asked` before.

        Raises DeadlineImpossible, too, if it could not be served in time even now, and what `check_may_be_loaded` raises. One that has no
        time to wait does not wait.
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
        """A worker is told to load the request's model, because of it and before it."""
        candidate = self._fleet.get(node_id)
        if request.tenant is not None and candidate is not None:
            self.shares.charge(request.tenant, self._costs.load_taken_s(candidate, request.model), now)

    def told_to_load(self, node_id: str, model: str, now: float) -> None:
        """The worker will hear of it: until it reports the load, whoever is decided for next counts on it."""
        candidate = self._fleet.get(node_id)
        if candidate is not None and not candidate.has_or_loads(model):
            self._reservations.make_for_load(node_id, model, now)
            candidate.reserve()
            self._policy.told_to_load(candidate, model)

    @property
    def demand(self) -> Demand:
        """How often each model is asked for."""
        return self._estimates.demand

    @property
    def estimates(self) -> WaitEstimator:
        """How long things take. Other ones after `go_on`."""
        return self._estimates

    @property
    def fleet(self) -> Fleet:
        """The workers that may get new work, as they are known now. Another one after `go_on`."""
        return self._fleet

    @property
    def ground(self) -> PlanContext:
        """What plans decide from."""
        return PlanContext(self._fleet, self._costs, self.foresight)

    def load_of_copy_s(self, request: PlacementRequest) -> float | None:
        """What loading one more of its model takes, as a holder knows it; None where nobody has the model or is getting it."""
        holder = next(iter(self._fleet.ready_on(request.model).values()), None) or self._policy.loader(request)
        return None if holder is None else self._estimates.whole_load_s(holder, request.model)

    def may_take(self, node_id: str, model: str, excluded: AbstractSet[str]) -> bool:
        """True if the worker takes requests now and could run one for the model."""
        entry = self._view.entries.get(node_id)
        if entry is None or not entry.is_available:
            return False
        return node_id not in excluded and self._view.can_load(node_id, model)

    def _place(  # noqa: C901  # on the way of each request, where a call costs as much as a step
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
            raise TypeError(f"{self.policy} lets a request wait that has no time to")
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
        seen = [] if records is None else self._seen(choice, request.model)  # before there is a reservation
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
        """A worker reported which decisions have reached it: they are in its report now, and what they found is known."""
        self._pass(now)
        if not outcomes:
            return
        if self.records is not None:
            self.records.settled(outcomes, now)
        for outcome in outcomes:
            self.statistics.settled(outcome)
        self._books.settle(node_id, outcomes)

    def advance(self, now: float) -> None:
        """Drop the reservations that have reached the bound. `decide` and `settle` do so themselves."""
        self._pass(now)

    def _pass(self, now: float) -> None:
        """As `advance`, for what is under way: a recorded placer writes down what comes from outside."""
        self._rooms.now = now
        if now >= self._reservations.next_expiry:
            self._books.expire(now)

    def __repr__(self) -> str:
        return f"<Placer {self.policy}, {self._fleet!r}, {self._reservations!r}, {self.statistics!r}>"
