"""The `migration` plan: move running streams off a worker, so that it can load a model that is not ready anywhere.

A load normally waits for the requests of the models it evicts to finish. If another worker has such a model ready and has free slots, those
streams can resume there from their last token. The option is priced like any other: the request's own wait, the pause of the migrated
streams, and the eviction cost.

A migrated model neither moves again nor returns for MODEL_COOLDOWN_S. A worker takes part in one migration per WORKER_COOLDOWN_S.

It suits clusters where long streams hold all memory and popular models have replicas. It gains nothing if the streams were about to finish
(hence MARGIN), and PAUSE_S underestimates engines with slow prefill.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import NamedTuple, TypeVar

from roost.placement.cost.costs import FIRST_TOKEN_SHARE
from roost.placement.decision import Cost, Move
from roost.placement.plans.destinations import free_slots
from roost.placement.plans.plan import Plan, PlanContext
from roost.placement.policies.policy import Choice, Deferral
from roost.placement.request import PlacementRequest
from roost.placement.state.candidate import Candidate

# A migrated stream pauses for this long plus its prefill time. Measured totals: 0.03-0.36 s.
PAUSE_S = 0.3
MARGIN = 1.25  # waiting must cost this many times more, because both estimates are rough
MODEL_RESTS_S = 30.0
WORKER_RESTS_S = 1.0  # until its reports show the result
LOOK_AGAIN_S = 0.5  # per model
LOOKED_AT = 16
MAX_RESTING = 1_024  # per table; the oldest entries are dropped


Key = TypeVar("Key", str, tuple[str, str])


class _Way(NamedTuple):
    """The migrations that free enough memory, and their cost to other requests in pauses and evictions."""

    moves: tuple[Move, ...]
    others_s: float


class Migration(Plan):
    """Offers a migration in place of waiting for memory, and tracks cooldowns by model and worker."""

    def __init__(self, ground: PlanContext) -> None:
        self._fleet, self._costs, _ = ground
        self._left: dict[tuple[str, str], float] = {}
        self._came: dict[tuple[str, str], float] = {}
        self._looked_at: dict[str, float] = {}
        self._took_part: dict[str, float] = {}

    def instead(self, request: PlacementRequest, choice: Choice | Deferral, now: float) -> Choice | None:
        model = request.model
        if choice.cost is None or self._fleet.has_ready(model) or _is_within(self._looked_at, model, LOOK_AGAIN_S, now):
            return None
        _note(self._looked_at, model, now)
        best: Choice | None = None
        at_most_s = choice.cost.total_s / MARGIN
        for candidate in self._worth_a_look(request):
            if self._costs.estimates.whole_load_s(candidate, model) + PAUSE_S >= at_most_s:
                continue
            found = self._by_moving(candidate, request, now)
            if found is not None and found.cost is not None and found.cost.total_s < at_most_s:
                best, at_most_s = found, found.cost.total_s
        if best is not None:
            self._note_moves(best, now)
        return best

    def _worth_a_look(self, request: PlacementRequest) -> Iterator[Candidate]:
        members = itertools.chain.from_iterable(group.members for group in self._fleet.groups_for(request.model))
        return itertools.islice((each for each in members if each.node_id not in request.excluded), LOOKED_AT)

    def _by_moving(self, candidate: Candidate, request: PlacementRequest, now: float) -> Choice | None:
        """Price the request on this worker after migrating the streams that hold its memory. Return None if that is not possible."""
        model = request.model
        if candidate.has_or_loads(model):
            return None
        way = self._way(candidate, model, now)
        if way is None:
            return None
        cost, estimate = self._costs.of(candidate, request)
        saved_s = min(cost.memory_s, estimate.memory_s)
        cost = Cost(cost.queue_s, cost.load_s, PAUSE_S, way.others_s, cost.first_token_s, cost.crowding_s)
        load_s = cost.load_s + PAUSE_S
        estimate = replace(estimate, wait_s=estimate.wait_s - saved_s + PAUSE_S, load_s=load_s, memory_s=PAUSE_S)
        return Choice(candidate, cost, {candidate: (cost, estimate)}, way.moves)

    def _way(self, candidate: Candidate, model: str, now: float) -> _Way | None:
        """Find migrations that free enough memory. Return None if none are needed or not enough streams can move."""
        costs = self._costs
        short = costs.estimates.size_bytes(candidate, model) - costs.rooms.free_bytes(candidate)
        if short <= 0 or _is_within(self._took_part, candidate.node_id, WORKER_RESTS_S, now):
            return None
        moves: list[Move] = []
        promised: Counter[str] = Counter()  # slots already assigned to an earlier model
        others_s = 0.0
        for victim in costs.rooms.victims(candidate):
            status = candidate.state.models[victim.model]
            running = status.in_flight + status.queued
            if victim.model in candidate.reserved.by_model or not status.is_ready:
                continue  # it has requests about to arrive, or is still loading
            if running:
                its = self._moves(candidate, victim.model, running, promised, now)
                if not its:
                    continue
                moves += its
                promised.update({move.to: promised[move.to] + move.requests for move in its})
                others_s += victim.cost_s + running * (PAUSE_S + FIRST_TOKEN_SHARE * costs.estimates.own_service_s(candidate, victim.model))
            elif victim.is_held:  # within its minimum residency
                continue
            else:
                others_s += victim.cost_s
            short -= victim.size_bytes
            if short <= 0:
                return _Way(tuple(moves), others_s) if moves else None
        return None

    def _moves(self, candidate: Candidate, model: str, running: int, promised: Counter[str], now: float) -> list[Move]:
        """Assign all of the model's requests to its other ready workers, most free slots first. Return [] if they do not all fit."""
        here = (model, candidate.node_id)
        if _is_within(self._left, here, MODEL_RESTS_S, now) or _is_within(self._came, here, MODEL_RESTS_S, now):
            return []
        others = [
            (free_slots(other, model) - promised[name], name)
            for name, other in self._fleet.ready_on(model).items()
            if other is not candidate
            and not _is_within(self._took_part, name, WORKER_RESTS_S, now)
            and not _is_within(self._left, (model, name), MODEL_RESTS_S, now)
        ]
        moves: list[Move] = []
        for free, name in sorted(others, reverse=True):
            if free > 0 and running > 0:
                moves.append(Move(model, min(free, running), name))
                running -= free
        return moves if running <= 0 else []

    def _note_moves(self, choice: Choice, now: float) -> None:
        _note(self._took_part, choice.candidate.node_id, now)
        for move in choice.moves:
            _note(self._left, (move.model, choice.candidate.node_id), now)
            _note(self._came, (move.model, move.to), now)
            _note(self._took_part, move.to, now)


def _is_within(since: Mapping[Key, float], name: Key, seconds: float, now: float) -> bool:
    return now - since.get(name, float("-inf")) < seconds


def _note(since: dict[Key, float], name: Key, now: float) -> None:
    since.pop(name, None)
    since[name] = now  # keeps the dict in order of time
    if len(since) > MAX_RESTING:
        del since[next(iter(since))]
