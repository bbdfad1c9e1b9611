"""What is in each worker's memory: how busy it keeps the worker, what would leave for a load, and what that costs those who want it.

State: the time of the decision under way, and for each candidate what it could put out and how busy its models keep it, worked out again
after a report or VICTIMS_FOR_S.
A worker puts out models that nobody uses before models in use. Among these it is taken to choose the one whose absence costs least for each
byte, as it does with `--eviction cost-aware`. By default it takes the least recently used, which may be another one.
"""

from __future__ import annotations

import math
from collections.abc import Iterator

from roost.cluster.names import MAX_NAMED_VICTIMS
from roost.cluster.values import value
from roost.placement.cost.demand import cost_of_absence_s
from roost.placement.cost.estimates import WaitEstimator
from roost.placement.cost.memory import EvictionCandidate, EvictionPlan, Residents, Victim
from roost.placement.cost.queueing_theory import drain_s, finished_s, mean_waiting
from roost.placement.state.candidate import Candidate
from roost.placement.state.fleet import Fleet
from roost.placement.state.occupancy import untold_queue

VICTIMS_FOR_S = 0.5  # a rate that fades over 30 s changes by less than 2 % meanwhile
BEGINS_WITHIN_S = 0.2  # a load that no report shows by then is taken not to come: not everybody who asks where to go goes there
# A model that was loaded stays for this many of its loads while requests wait for it in the decider, where its worker cannot see them.
RESIDENCY_LOADS = 0.5
COPY_LOADS = 1.0 + RESIDENCY_LOADS + 1.0  # what a copy replaces is away while that is loaded and stays, and while it is loaded again
# Copies that are busy for a larger share of their slots would let requests wait if one of them left.
SPARE_SHARE = 0.8
# Where the others have no more than FEW_SLOTS together that is so far sooner: a copy is missed if so many more requests would wait without
# it on average. Priced so with more slots, copies follow a moving demand later, and p95 is some hundredths longer.
FEW_SLOTS, MISSED_BY = 3, 0.05


@value
class ModelUsage:
    """How a model is asked for: requests a second, seconds that each would hold a slot of one worker, and copies that are ready."""

    rate: float
    service_s: float
    copies: int


NO_ROOM_NEEDED = EvictionPlan(0.0, 0.0, 0.0)
_new_tuple = tuple.__new__  # half the time of the class that wraps it


class EvictionCosts:
    """Mutable, one owner, which sets `now` before each decision. Knows of no single request."""

    def __init__(self, fleet: Fleet, estimates: WaitEstimator) -> None:
        self.estimates = estimates
        self.demand = estimates.demand
        self.now = 0.0
        self._fleet = fleet

    def has_room(self, candidate: Candidate, model: str) -> bool:
        """Whether the model fits beside all that is there."""
        return self.estimates.size_bytes(candidate, model) <= self.free_bytes(candidate)

    def unmissed_bytes(self, candidate: Candidate) -> float:
        """Memory that is free, or held by what could leave now and nobody would miss: copies that the demand no longer pays for."""
        return self.free_bytes(candidate) + sum(each.size_bytes for each in self.victims(candidate) if not each.is_held and not each.cost_s)

    def spare_copies(self, candidate: Candidate, model: str) -> tuple[str, ...]:
        """What had best leave for the model, and the worker cannot know: idle copies of which others have enough."""
        if self.has_room(candidate, model):
            return ()
        return tuple(sorted(self._residents(candidate).spare, key=candidate.reserved.by_model.__contains__))  # who expects a request, last

    def may_be_leaving(self, candidate: Candidate, model: str) -> bool:
        """Whether the model, which is ready there by the last report, may be put out for a load that was just decided."""
        reserved, models = candidate.reserved, candidate.state.models
        if reserved.by_model.keys() <= models.keys() or (short := -self.free_bytes(candidate)) <= 0:
            return False
        if not any(each.model not in models and self.now < each.made_at + BEGINS_WITHIN_S for each in reserved.open.values()):
            return False
        if reserved.loads:  # a plan may have named any
            return True
        for victim in self._leaving(candidate):
            if victim.model == model or victim.is_held:  # which of those in use goes, only the worker knows
                return True
            short -= victim.size_bytes
            if short <= 0:
                break
        return False

    def room(self, candidate: Candidate, model: str) -> EvictionPlan:
        """What has to happen on the worker before it can load a model that is not there."""
        size, is_copy = self.estimates.size_bytes(candidate, model), self._fleet.has_ready(model)
        rooms = self._weighed(candidate).rooms
        room = rooms.get((size, is_copy))
        if room is None:
            short = size - self.free_bytes(candidate)
            room = rooms[size, is_copy] = NO_ROOM_NEEDED if short <= 0 or not size else self._room(candidate, short, is_copy=is_copy)
        return room

    def _weighed(self, candidate: Candidate) -> EvictionCandidate:
        """What is known of its loads; its parts may be based on what was worked out VICTIMS_FOR_S before."""
        weighed = candidate.weighed
        if weighed is None or not 0 <= self.now - weighed.as_of <= VICTIMS_FOR_S:
            weighed = candidate.keep_weighed(EvictionCandidate(self.now))
        return weighed

    def _room(self, candidate: Candidate, short: float, *, is_copy: bool) -> EvictionPlan:
        """For so many bytes more than are free."""
        memory_s = eviction_s = freed_slots = 0.0
        for victim in self._leaving(candidate) if candidate.reserved.by_model else self.victims(candidate):
            short -= victim.size_bytes
            eviction_s += self._lost_to_copy_s(candidate, victim.model) if is_copy else victim.cost_s
            memory_s = max(memory_s, victim.leaves_in_s)
            freed_slots += victim.busy_slots
            if short <= 0:
                break
        return EvictionPlan(memory_s, eviction_s, freed_slots)

    def _leaving(self, candidate: Candidate) -> Iterator[Victim]:
        """Its victims, last those for which requests are on their way; then what the worker was told to load since its last report."""
        reserved, victims = candidate.reserved.by_model, self._residents(candidate).victims
        for victim in victims:
            if victim.is_held or victim.model not in reserved:
                yield victim
        for victim in victims:
            if victim.model in reserved and not victim.is_held:
                yield victim._replace(leaves_in_s=self.estimates.own_service_s(candidate, victim.model))
        for model in reserved:
            if model not in candidate.state.models:
                use, load_s = self.use(candidate, model), self.estimates.whole_load_s(candidate, model)
                size, cost_s = self.estimates.size_bytes(candidate, model), self._absence_s(candidate, model, use)
                yield _new_tuple(Victim, (True, 0.0, model, size, cost_s, (1.0 + RESIDENCY_LOADS) * load_s, _busy_slots(use)))

    def free_bytes(self, candidate: Candidate) -> float:
        """Memory that nothing holds and no decision under way will take; infinite where the worker has no bound."""
        state = candidate.state
        if not state.memory_capacity_bytes:
            return math.inf
        free, models = state.memory_capacity_bytes - state.memory_used_bytes, state.models
        if candidate.has_unsized:
            for status in models.values():
                if not status.size_bytes:  # it waits for memory
                    free -= self.estimates.size_bytes(candidate, status.name)
        for model in candidate.reserved.by_model:
            if model not in models:
                free -= self.estimates.size_bytes(candidate, model)
        return free

    def victims(self, candidate: Candidate) -> tuple[Victim, ...]:
        """What the worker could put out, first to go first."""
        return self._residents(candidate).victims

    def absence_s(self, candidate: Candidate, model: str) -> float:
        """Seconds that others are expected to wait if the model leaves the worker."""
        return self._absence_s(candidate, model, self.use(candidate, model))

    def _lost_to_copy_s(self, candidate: Candidate, model: str) -> float:
        """The same if a copy of another model takes its place, which only makes a line shorter. Where this one has a line, too, or
        is in use and nowhere else, memory is scarce: it is away for COPY_LOADS, and until what runs in its next place has ended.
        """
        waiting, use, status = self.demand.waiting(model), self.use(candidate, model), candidate.state.models.get(model)
        if use.copies > 1 and model in candidate.ready:  # sidecars' lines are in the workers' queues, which are taken to be alike
            waiting += untold_queue(candidate) // len(candidate.ready) * use.copies
        if not waiting and (use.copies > 1 or status is None or not (status.in_flight or status.queued)):
            return self._absence_s(candidate, model, use)
        away_s = COPY_LOADS * self.estimates.whole_load_s(candidate, model) + drain_s(use.service_s, candidate.state.slots)
        return cost_of_absence_s(use.rate, away_s, waiting) / max(1, use.copies)

    def _absence_s(self, candidate: Candidate, model: str, use: ModelUsage) -> float:
        copies, slots, busy_slots = max(1, use.copies), candidate.state.slots, use.rate * use.service_s
        others = (copies - 1) * slots
        if not others or busy_slots > SPARE_SHARE * others:
            return cost_of_absence_s(use.rate / copies, self.estimates.whole_load_s(candidate, model))
        more_wait = mean_waiting(busy_slots, others) - mean_waiting(busy_slots, others + slots) if others <= FEW_SLOTS else 0.0
        if more_wait <= MISSED_BY:
            return 0.0
        load_s = self.estimates.whole_load_s(candidate, model)
        return min(more_wait * load_s, cost_of_absence_s(use.rate / copies, load_s))

    def use(self, candidate: Candidate, model: str) -> ModelUsage:
        """How the model is asked for, with the time that its answers take there."""
        rate = self.demand.rate(model, self.now)
        return ModelUsage(rate, self.estimates.own_service_s(candidate, model), len(self._fleet.ready_on(model)))

    def busy_share(self, candidate: Candidate) -> float:
        """The share of its slots that the demand for the models that are there, or are on their way, keeps busy on average."""
        weighed = self._weighed(candidate)
        if weighed.busy_slots is None:
            weighed.busy_slots = self._busy_slots(candidate)
        return weighed.busy_slots / candidate.state.slots

    def share_of(self, candidate: Candidate, model: str) -> float:
        """What one copy of the model adds to `busy_share`, or would."""
        return _busy_slots(self.use(candidate, model)) / candidate.state.slots

    def _busy_slots(self, candidate: Candidate) -> float:
        """Slots that the demand for the models that are there, or are on their way, keeps busy on average."""
        models = candidate.state.models
        coming = math.fsum([_busy_slots(self.use(candidate, name)) for name in candidate.reserved.by_model if name not in models])
        return self._residents(candidate).busy_slots + coming

    def _residents(self, candidate: Candidate) -> Residents:
        residents = candidate.residents
        if residents is None or not 0 <= self.now - residents.as_of <= VICTIMS_FOR_S:
            residents = candidate.keep_residents(self._count_residents(candidate))
        return residents

    def _count_residents(self, candidate: Candidate) -> Residents:
        victims: list[Victim] = []
        spare: list[tuple[float, str]] = []
        busy: list[float] = []
        lines, has_bounds = self.demand.lines, bool(self._fleet.bounded())
        for model, status in candidate.state.models.items():
            use, size = self.use(candidate, model), status.size_bytes
            busy.append(_busy_slots(use))
            if status.is_pinned or not size:
                continue
            if model in candidate.ready:
                leaves_in_s = max(0.0, self.stays_until(candidate, model) - self.now) if model in lines else 0.0
            else:
                leaves_in_s = status.ready_in_s + RESIDENCY_LOADS * self.estimates.whole_load_s(candidate, model)
            if status.in_flight or status.queued:
                leaves_in_s = max(leaves_in_s, finished_s(status.in_flight, status.queued, use.service_s, candidate.state.slots))
            is_held, cost_s = leaves_in_s > 0 or (has_bounds and self._fleet.must_keep(model)), self._absence_s(candidate, model, use)
            victims.append(_new_tuple(Victim, (is_held, cost_s / size, model, size, cost_s, leaves_in_s, busy[-1])))
            if not is_held and not cost_s and use.copies > 1:
                spare.append((use.rate / use.copies**2, model))
        names = tuple([model for _, model in sorted(spare)[:MAX_NAMED_VICTIMS]])
        return Residents(self.now, tuple(sorted(victims)), math.fsum(busy), names)

    def stays_until(self, candidate: Candidate, model: str) -> float:
        """A model that was loaded is not put out before then if it has a line; minus infinity where nobody saw it become ready."""
        since = candidate.ready_since.get(model)
        return -math.inf if since is None else since + RESIDENCY_LOADS * self.estimates.whole_load_s(candidate, model)


def _busy_slots(use: ModelUsage) -> float:
    """Slots of one of the holders that the demand for a model keeps busy, or would where there is none."""
    return use.rate * use.service_s / (use.copies or 1)
