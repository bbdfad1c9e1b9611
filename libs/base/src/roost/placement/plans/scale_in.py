"""Scale-in: where the demand is worth fewer workers than there are, the one that does least is freed of what others have, too.

It gets no new requests then but those that nobody else has a slot for, and can be stopped without anybody noticing: it is the one that
`roost plan` names. All that runs on it must find free slots elsewhere, or nothing moves.

Prefers fleets that follow the time of day, and an autoscaler that goes by `roost_workers_wanted`. Behaves badly where nobody stops workers,
for then copies were given up for nothing; and where demand comes back within minutes.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

from roost.placement.autoscaling import WorkersWanted
from roost.placement.plans.destinations import slots_elsewhere
from roost.placement.plans.plan import Plan, PlanContext, PlannedMigration, Step
from roost.placement.state.candidate import Candidate


class ScaleIn(Plan):
    """State: how many workers were wanted lately."""

    def __init__(self, ground: PlanContext) -> None:
        self._ground = ground
        self._wanted = WorkersWanted()

    def look(self, waited_for: Collection[str], now: float) -> Iterator[Step]:
        wanted, fleet = self._wanted.look(self._ground, now), self._ground.fleet
        if waited_for or not 0 < wanted < len(fleet):
            return
        # Of equals the last by name, which is the one that Kubernetes stops first.
        least = max(fleet.candidates(), key=lambda each: (-each.outstanding, each.node_id))
        why = f"{wanted} of {len(fleet)} workers are enough, and this one does least"
        yield from (PlannedMigration(least.node_id, model, why) for model in self._leaving(least))

    def _leaving(self, candidate: Candidate) -> list[str]:
        """What others have, too; nothing where a request would have nowhere to go."""
        leaving, promised = [], 0
        for status in candidate.state.models.values():
            running = status.in_flight + status.queued
            if running and not (status.is_ready and self._free_elsewhere(candidate, status.name) - promised >= running):
                return []
            if status.is_ready and len(self._ground.fleet.ready_on(status.name)) > 1:
                leaving.append(status.name)
                promised += running
        return [] if candidate.reserved.by_model else leaving

    def _free_elsewhere(self, candidate: Candidate, model: str) -> int:
        return slots_elsewhere(self._ground, model, but=candidate.node_id)
