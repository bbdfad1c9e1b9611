"""What each worker would cost a request, and what others would lose by it: by the room that is made, and by the slots that are taken."""

from __future__ import annotations

import math

from roost.placement.cost.backlog import Backlog
from roost.placement.cost.eviction import EvictionCosts
from roost.placement.cost.memory import EvictionPlan
from roost.placement.cost.queueing_theory import mean_queue
from roost.placement.decision import Cost
from roost.placement.request import PlacementRequest
from roost.placement.state.candidate import Candidate, Estimate
from roost.placement.state.fleet import Fleet
from roost.placement.state.occupancy import ahead_and_free

# The first token comes after the prompt is read: 0.1 s of a request of 2.0 s (llm-d inference simulator, profile "small-l40s").
FIRST_TOKEN_SHARE = 0.05
# Who loses a slot while their model loads cannot go elsewhere any more, and such waits are the longest there are where loads are short.
OVERTAKEN_COUNTS = 2.0
# Beside those who wait now, those are set back who come before the lines have ended. At 8 lines wait for their turn, and tails grow.
SET_BACK_COUNTS = 3.0

Priced = tuple[Cost, Estimate]


class CostModel:
    """One owner (the placer). State: the backlog."""

    def __init__(self, fleet: Fleet, rooms: EvictionCosts) -> None:
        self.rooms = rooms
        self.estimates = rooms.estimates
        self.demand = rooms.demand
        self._fleet = fleet
        self._backlog = Backlog(rooms.demand)

    @property
    def now(self) -> float:
        """The time of the decision under way."""
        return self.rooms.now

    def of(self, candidate: Candidate, request: PlacementRequest, at_most: float = math.inf) -> Priced:
        """What the request would cost there, if it went there now, and the estimate that this is based on.

        Where that reaches `at_most` the parts that others pay may be left out: the sum of the rest has reached it.
        """
        estimates, model = self.estimates, request.model
        estimate = estimates.of(candidate, request, self.rooms.now)
        first_token_s = FIRST_TOKEN_SHARE * estimates.own_service_s(candidate, model)
        if estimate.load_s is None:
            cost = Cost(estimate.wait_s, 0.0, 0.0, 0.0, first_token_s, 0.0)
        else:
            cost = self._with_load(candidate, model, estimate, estimate.load_s, first_token_s, at_most)
        return cost, estimate

    def _with_load(self, candidate: Candidate, model: str, estimate: Estimate, load_s: float, first_token_s: float, at_most: float) -> Cost:
        queue_s = estimate.wait_s - load_s if estimate.wait_s > load_s else 0.0
        if estimate.is_loading or candidate.reserved.by_model.get(model):
            return Cost(queue_s, load_s, 0.0, 0.0, first_token_s, 0.0)
        load_s, memory_s = load_s - estimate.memory_s, estimate.memory_s
        own_s = queue_s + load_s + memory_s + first_token_s
        if own_s >= at_most:
            return Cost(queue_s, load_s, memory_s, 0.0, first_token_s, 0.0)
        room = self.rooms.room(candidate, model)
        if room.memory_s > memory_s:
            memory_s = room.memory_s
            own_s = queue_s + load_s + memory_s + first_token_s
        eviction_s = room.eviction_s
        if room.freed_slots and self.demand.lines:
            eviction_s += self._set_back_s(candidate, model, load_s, room)
        crowding_s = self.crowding_s(candidate, model, load_s, room) if own_s + eviction_s < at_most else 0.0
        return Cost(queue_s, load_s, memory_s, eviction_s, first_token_s, crowding_s)

    def _set_back_s(self, candidate: Candidate, model: str, load_s: float, room: EvictionPlan) -> float:
        """Seconds that all other lines wait longer together: slots that worked for what leaves do nothing while the load lasts.

        So the more wait, the fewer and fuller the loads, where else they would take the time that could have ended the lines.
        """
        idle_share = min(1.0, room.freed_slots / candidate.state.slots) / len(self._fleet)  # of the cluster
        return SET_BACK_COUNTS * self._backlog.beside(model, candidate, self.now) * idle_share * load_s

    def prompt_token_s(self, candidate: Candidate, model: str) -> float:
        """What reading a token of a prompt takes there; 0.0 where what was read before is not kept, or nobody has measured yet."""
        timing = candidate.state.timings.get(model)
        return 0.0 if timing is None else timing.prompt_token_s

    def taken_s(self, candidate: Candidate, model: str, *, loads: bool) -> float:
        """What a request takes of the cluster: a slot's time; if it `loads` the model, that time too, and what others lose by it."""
        service_s = self.estimates.own_service_s(candidate, model)
        return service_s + self.load_taken_s(candidate, model) if loads else service_s

    def load_taken_s(self, candidate: Candidate, model: str) -> float:
        """What a load takes of the cluster: its time, and what whoever wants the models that leave for it is expected to wait."""
        return self.estimates.whole_load_s(candidate, model) + self.rooms.room(candidate, model).eviction_s

    def crowding_s(self, candidate: Candidate, model: str, load_s: float, room: EvictionPlan) -> float:
        """Seconds that those who ask within one load are expected to wait for the slots of those that stay, if the model comes there.

        What this request waits for slots there is in its queue already, but for those who wait here for the same slots: who of them is
        still there when the load has ended waits longer by it, or it by them.
        """
        service_s, slots = self.estimates.own_service_s(candidate, model), candidate.state.slots
        busy = max(0.0, self.rooms.busy_share(candidate) - room.freed_slots / slots)
        requests = self.demand.rate(model, self.rooms.now) * load_s
        late_s = max(0.0, self.lines_s(candidate, model) - load_s) if self.demand.lines else 0.0
        return requests * mean_queue(busy) * service_s / slots + (1.0 + requests) * late_s

    def overtaken_s(self, candidate: Candidate, model: str) -> float:
        """Seconds that those who wait there for a load are expected to wait longer if a request of this model, which is ready, goes first.

        It takes a slot that is free as long as the load lasts, and may hold it when that has ended. Each second counts OVERTAKEN_COUNTS.
        """
        models, lines = candidate.state.models, self.demand.lines
        waiting_here = sum(lines.get(name, 0) for name in candidate.loading) if lines else 0
        waiting = waiting_here + sum(models[name].queued for name in candidate.loading)
        if not waiting:
            return 0.0
        ahead, free = ahead_and_free(candidate, 0)
        late = min(waiting, waiting_here + ahead + 1 - free)
        if late <= 0:
            return 0.0
        turn_s = self.estimates.own_service_s(candidate, model) / candidate.state.slots
        left_s = min(models[name].ready_in_s for name in candidate.loading) - candidate.entry.age_s(self.now)
        return OVERTAKEN_COUNTS * late * turn_s * math.exp(-max(0.0, left_s) / turn_s)

    def backlog_s(self, holder: Candidate, model: str, backlog: int) -> float:
        """Until so many who come first in the model's line have been served, and those who wait for other models that the holder has."""
        places = holder.state.slots * max(1, self._fleet.copies(model))
        return backlog * self.estimates.own_service_s(holder, model) / places + self.lines_s(holder, model)

    def lines_s(self, candidate: Candidate, model: str) -> float:
        """Seconds for which its slots are taken by those who wait in this decider for other models that are there, or are being loaded."""
        lines, uses = self.demand.lines, self.rooms.use
        others = ((lines[other], uses(candidate, other)) for other in lines.keys() & candidate.state.models.keys() if other != model)
        return math.fsum(waiting * use.service_s / max(1, use.copies) for waiting, use in others) / candidate.state.slots

    def __repr__(self) -> str:
        return f"<Costs at {self.now:.3f} s, {self.demand!r}>"
