"""The `defragment` rule: free one worker's memory for a model that fits nowhere, because every worker has a few running requests.

It picks the worker with the fewest requests to move, loads their models elsewhere if needed, and then migrates them. Nothing moves if
waiting would be about as fast.

It suits long requests on small models mixed with an occasional large model. With equal model sizes it adds nothing to the `migration` rule.
A replica is wasted if its memory is needed moments later, and slow prefill makes migration expensive.
"""

import itertools
from collections.abc import Collection, Iterable, Iterator
from typing import NamedTuple

from roost.cluster.replica import Replica
from roost.scheduler.cost.memory import Victim
from roost.scheduler.plans.destinations import load_destination, slots_elsewhere
from roost.scheduler.plans.migration import MAX_WORKERS_CHECKED
from roost.scheduler.plans.plan import Plan, PlanContext, PlannedAction, PlannedLoad, PlannedMigration
from roost.scheduler.state.candidate import Candidate


class _DefragmentOption(NamedTuple):
    """A way to free one worker's memory: the number of running requests to move, and the loads or migrations to start next."""

    running: int
    steps: tuple[PlannedAction, ...]


class Defragment(Plan):
    """A scheduling rule that migrates requests off one worker, to make room for a requested model that is loaded nowhere. Stateless."""

    def __init__(self, context: PlanContext) -> None:
        self._tuning = context.fleet.tuning
        self._context = context

    def propose(self, queued_models: Collection[str], now: float) -> Iterator[PlannedAction]:  # noqa: ARG002
        fleet = self._context.fleet
        for model in queued_models:
            if fleet.has_ready(model) or fleet.loading_on(model):
                continue
            members = itertools.chain.from_iterable(group.members for group in fleet.groups_for(model))
            options = [self._option_for(candidate, model) for candidate in itertools.islice(members, MAX_WORKERS_CHECKED)]
            possible = [option for option in options if option is not None]
            if possible:
                yield from min(possible, key=lambda option: option.running).steps

    def _option_for(self, candidate: Candidate, model: str) -> _DefragmentOption | None:
        """Plan how to free memory for the model on this worker by moving other models' requests elsewhere.

        Return None if that is impossible, or an option with no steps if the model already fits.
        """
        eviction = self._context.eviction
        if candidate.has_or_loads(model):
            return _DefragmentOption(0, ())
        moves: dict[Replica, tuple[PlannedAction, int]] = {}
        evicted = eviction.victims_for(candidate, model, self._movable(candidate, eviction.victims(candidate), model, moves))
        if evicted is None:
            return None
        moving = [moves[each.replica] for each in evicted if each.replica in moves]
        steps = tuple([step for step, _ in moving])
        loads = tuple(step for step in steps if isinstance(step, PlannedLoad))
        running = sum([requests for _, requests in moving])
        return _DefragmentOption(running, loads or steps)  # migrate only once every destination is ready

    def _movable(
        self, candidate: Candidate, victims: Iterable[Victim], wanted: str, moves: dict[Replica, tuple[PlannedAction, int]]
    ) -> Iterator[Victim]:
        """Yield the models that could leave the worker: idle ones, and those whose requests can migrate. Record their steps in `moves`."""
        for victim in victims:
            record, model = candidate.record_of(victim.replica), victim.replica.model
            status = record.state.models[model]
            if running := status.in_flight + status.queued:
                if (step := self._move_off(record, model, running, wanted)) is not None:
                    moves[victim.replica] = step, running
                    yield victim
            elif not victim.is_protected:  # past its minimum residency
                yield victim

    def _move_off(self, candidate: Candidate, model: str, running: int, wanted: str) -> PlannedAction | None:
        """Plan the next step in moving a model's requests off the worker: migrate them, or first load the model on another worker.

        Return None if they cannot move, or if letting them finish is about as fast.
        """
        context, node_id = self._context, candidate.node_id
        if not candidate.state.models[model].is_ready or model in candidate.reserved.by_model:
            return None  # more requests are about to arrive
        service_s = context.eviction.estimates.model_service_s(candidate, model)
        if slots_elsewhere(context, model, excluding=node_id) >= running:
            is_worthwhile = service_s >= self._tuning.migration_margin * self._tuning.migration_pause_s
            return PlannedMigration(candidate.place, model, f"frees memory for {wanted}") if is_worthwhile else None
        if candidate.number > 1:  # the model's other replicas lack the slots, and will get another if they need it
            return None
        move_s = context.eviction.estimates.loads.full_load_s(candidate, model) + self._tuning.migration_pause_s
        target = load_destination(context, model, running, excluding=node_id) if service_s >= self._tuning.migration_margin * move_s else ""
        return PlannedLoad(target, model, f"so that it can move off {node_id} and free memory for {wanted}") if target else None
