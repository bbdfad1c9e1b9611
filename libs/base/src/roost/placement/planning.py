"""What a decider begins beside placing requests: it asks its plans, and makes errands for workers of what they wish.

State: the plans, and the initiative of those that begin something by themselves. Invariant: of each load that a worker is told to begin
the placer knows before it decides anything else.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection

from roost.cluster.victims import Victims
from roost.placement.config import SchedulerConfig
from roost.placement.decision import Decision
from roost.placement.effects import Errand, LoadEffect, MigrateEffect
from roost.placement.placer import Placer
from roost.placement.plans.background import BackgroundPlanner, owner_of
from roost.placement.plans.plan import Plan, PlannedLoad
from roost.placement.plans.registry import SHARED_PLANS, plan_factory, plans_with_initiative
from roost.placement.policies.policy import Choice, Deferral
from roost.placement.request import PlacementRequest
from roost.placement.state.failures import without

SAMPLE_S = 0.001  # for each worker, between two hits that plans hear of: they may look at every worker then


class Planner:
    """Mutable, one owner (the decider). `tell` takes each errand, in the order in which they are to be done."""

    def __init__(self, placer: Placer, terms: SchedulerConfig, tell: Callable[[Errand], None]) -> None:
        self._placer = placer
        self._terms = terms
        self._tell = tell
        self._plans: tuple[Plan, ...] = ()
        self.begin_anew()

    def begin_anew(self) -> None:
        """With plans that know nothing but what the placer knows now."""
        terms, placer, ground = self._terms, self._placer, self._placer.ground
        plans = [plan_factory(name)(ground) for name in terms.plans if terms.can_tell]
        self._plans = tuple(plan for plan in plans if not (terms.is_view_shared and plan.needs_whole_view))
        self._paid = tuple(plan for plan in self._plans if type(plan).asked is not Plan.asked)  # on the way of each that waits
        self.samples_at = -math.inf if self._plans and placer.is_patient else math.inf
        on = [name for name in terms.plans if terms.can_tell and (not terms.is_view_shared or name in SHARED_PLANS)]
        self.initiative = BackgroundPlanner(plans_with_initiative(ground), on, self._owns)
        placer.priced = self._asked if self._plans else None
        placer.instead = self._instead if self._plans else None

    def _owns(self, model: str) -> bool:
        """Whether it is this decider that begins something for the model, where no request is the cause."""
        if not self._terms.is_view_shared:
            return True
        return owner_of(model, [each.node_id for each in self._placer.ground.fleet.candidates()]) == self._terms.beside

    # --- because of a request ---------------------------------------------------------------------

    @property
    def has_plans(self) -> bool:
        """Whether anything may be begun because of a request."""
        return bool(self._plans)

    def waits(self, request: PlacementRequest, patience: Deferral, now: float) -> None:
        """The request was asked for, or tried again, and waits."""
        for plan in self._plans:
            self._begin(plan.waits(request, patience, now), request, now)

    def served(self, request: PlacementRequest, now: float) -> None:
        """The first request since `samples_at` that was sent to a worker which has its model ready."""
        placer = self._placer
        self.samples_at = now + SAMPLE_S * len(placer.fleet)
        request = without(request, placer.failures.passed_over(request, placer.fleet, now))
        for plan in self._plans:
            if (wish := plan.served(request, now)) is not None:
                self._load(wish, now)

    def make_way(self, decision: Decision) -> None:
        """The decision's worker hands over what is in the way there."""
        for model in dict.fromkeys(move.model for move in decision.moves):
            self._tell(MigrateEffect(decision.worker_id, model, decision.reason))

    def _asked(self, request: PlacementRequest, choice: Choice | Deferral, backlog: int, now: float) -> None:
        for plan in self._paid:
            for wish in plan.asked(request, choice, backlog, now):
                self._begin(wish, request, now)

    def _instead(self, request: PlacementRequest, choice: Choice | Deferral, now: float) -> Choice | None:
        """The first plan's that has one."""
        return next(filter(None, (plan.instead(request, choice, now) for plan in self._plans)), None)

    def _begin(self, wish: PlannedLoad | None, request: PlacementRequest, now: float) -> None:
        if wish is not None:
            self._placer.charge_load(request, wish.node_id, now)
            self._load(wish, now)

    # --- as time passes ---------------------------------------------------------------------------

    def look(self, waited_for: Callable[[], Collection[str]], now: float) -> None:
        """Begin what is due without a request that causes it. `waited_for`: models that requests wait for in the decider."""
        fleet, costs, foresight = self._placer.ground
        foresight.look(fleet, costs, now, waited_for)
        for step in self.initiative.look(waited_for, now):
            if isinstance(step, PlannedLoad):
                self._load(step, now)
            else:
                self._tell(MigrateEffect(*step))

    def _load(self, wish: PlannedLoad, now: float) -> None:
        ground = self._placer.ground
        home = ground.fleet.get(wish.node_id)
        spare_copies = () if wish.in_place_of or home is None else ground.rooms.spare_copies(home, wish.model)
        self._placer.told_to_load(wish.node_id, wish.model, now)
        self._tell(LoadEffect(wish.node_id, wish.model, wish.why, Victims(wish.in_place_of, spare_copies, wish.evicts_no_other)))

    def __repr__(self) -> str:
        return f"<Planning {len(self._plans)} plans, {self.initiative!r}>"
