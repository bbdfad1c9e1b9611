"""Run the scheduler's plans and turn their proposed loads and migrations into worker commands.

Invariant: the placer records each load command before it makes another decision.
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

SAMPLE_S = 0.001  # interval between cache hits sampled for plans, per worker, because a plan may scan every worker


class Planner:
    """Runs the plans of one scheduler. `emit` receives each worker command, in order."""

    def __init__(self, placer: Placer, terms: SchedulerConfig, tell: Callable[[Errand], None]) -> None:
        self._placer = placer
        self._terms = terms
        self._tell = tell
        self._plans: tuple[Plan, ...] = ()
        self.begin_anew()

    def begin_anew(self) -> None:
        """Rebuild all plans from the placer's current state, discarding their own."""
        terms, placer, ground = self._terms, self._placer, self._placer.ground
        plans = [plan_factory(name)(ground) for name in terms.plans if terms.can_tell]
        self._plans = tuple(plan for plan in plans if not (terms.is_view_shared and plan.needs_whole_view))
        self._paid = tuple(plan for plan in self._plans if type(plan).asked is not Plan.asked)  # only these run for each waiting request
        self.samples_at = -math.inf if self._plans and placer.is_patient else math.inf
        on = [name for name in terms.plans if terms.can_tell and (not terms.is_view_shared or name in SHARED_PLANS)]
        self.initiative = BackgroundPlanner(plans_with_initiative(ground), on, self._owns)
        placer.priced = self._asked if self._plans else None
        placer.instead = self._instead if self._plans else None

    def _owns(self, model: str) -> bool:
        """Return whether this scheduler runs the background plans for the model."""
        if not self._terms.is_view_shared:
            return True
        return owner_of(model, [each.node_id for each in self._placer.ground.fleet.candidates()]) == self._terms.beside

    # --- actions triggered by a request ---

    @property
    def has_plans(self) -> bool:
        """Whether any plan is enabled."""
        return bool(self._plans)

    def waits(self, request: PlacementRequest, patience: Deferral, now: float) -> None:
        """Notify plans that a new or retried request was deferred, and start the loads they propose."""
        for plan in self._plans:
            self._begin(plan.waits(request, patience, now), request, now)

    def served(self, request: PlacementRequest, now: float) -> None:
        """Notify plans of a sampled cache hit (the first since `next_sample_at`), and start the loads they propose."""
        placer = self._placer
        self.samples_at = now + SAMPLE_S * len(placer.fleet)
        request = without(request, placer.failures.passed_over(request, placer.fleet, now))
        for plan in self._plans:
            if (wish := plan.served(request, now)) is not None:
                self._load(wish, now)

    def make_way(self, decision: Decision) -> None:
        """Order the chosen worker to migrate the streams listed in the decision."""
        for model in dict.fromkeys(move.model for move in decision.moves):
            self._tell(MigrateEffect(decision.worker_id, model, decision.reason))

    def _asked(self, request: PlacementRequest, choice: Choice | Deferral, backlog: int, now: float) -> None:
        for plan in self._paid:
            for wish in plan.asked(request, choice, backlog, now):
                self._begin(wish, request, now)

    def _instead(self, request: PlacementRequest, choice: Choice | Deferral, now: float) -> Choice | None:
        """Return the first alternative choice that a plan offers, if any."""
        return next(filter(None, (plan.instead(request, choice, now) for plan in self._plans)), None)

    def _begin(self, wish: PlannedLoad | None, request: PlacementRequest, now: float) -> None:
        if wish is not None:
            self._placer.charge_load(request, wish.node_id, now)
            self._load(wish, now)

    # --- background actions ---

    def look(self, waited_for: Callable[[], Collection[str]], now: float) -> None:
        """Update the forecast and start due background actions. `queued_models` returns the models that have queued requests."""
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
        return f"<Planner {len(self._plans)} plans, {self.initiative!r}>"
