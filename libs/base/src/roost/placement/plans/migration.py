"""Migration: requests that run on a worker go on elsewhere, so that a model which nobody has ready can be loaded there now.

Where memory is held by models in use, a load waits for their requests to end, which takes as long as the longest answers. Where another
worker has such a model ready, and slots for its requests, they can go on there from their last token: each of them pauses for a moment, the
model leaves, and the load begins. It is a third way beside serving and waiting for room, and is priced like these: what the request waits
itself, what those who are moved lose, and what the copies that leave cost whoever asks next.

Prefers clusters where long answers hold all memory and popular models have copies. Behaves badly where answers are about to end, for then
waiting would have been as quick (MARGIN is for that); and with engines that take long to read a prompt again, which PAUSE_S does not know.
What was moved stays for MODEL_RESTS_S where it went, and its model does not come back meanwhile; a worker takes part in one move in
WORKER_RESTS_S.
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

# A stream that goes on elsewhere stands still for so long, and for as long as its first token took; 0.03-0.36 s were seen in all.
PAUSE_S = 0.3
MARGIN = 1.25  # waiting must cost so many times as much: estimates of both are rough, and a move that did not pay was for nothing
MODEL_RESTS_S = 30.0
WORKER_RESTS_S = 1.0  # its next reports tell what the move has come to
LOOK_AGAIN_S = 0.5  # for the same model
LOOKED_AT = 16  # workers
MAX_RESTING = 1_024  # of each kind; the oldest are forgotten


Key = TypeVar("Key", str, tuple[str, str])


class _Way(NamedTuple):
    """What has to move, and seconds that others lose by it: those who pause, and who asks next for what leaves for good."""

    moves: tuple[Move, ...]
    others_s: float


class Migration(Plan):
    """State: when each model left each worker, or came there; when it was looked at last; and when each worker took part."""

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
        """The request there, at what it costs if all that stands in its way moves."""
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
        """None where there is memory, or not all that holds it can move."""
        costs = self._costs
        short = costs.estimates.size_bytes(candidate, model) - costs.rooms.free_bytes(candidate)
        if short <= 0 or _is_within(self._took_part, candidate.node_id, WORKER_RESTS_S, now):
            return None
        moves: list[Move] = []
        promised: Counter[str] = Counter()  # slots: two models cannot both have them
        others_s = 0.0
        for victim in costs.rooms.victims(candidate):
            status = candidate.state.models[victim.model]
            running = status.in_flight + status.queued
            if victim.model in candidate.reserved.by_model or not status.is_ready:
                continue  # requests are on their way to it, or it is not there yet
            if running:
                its = self._moves(candidate, victim.model, running, promised, now)
                if not its:
                    continue
                moves += its
                promised.update({move.to: promised[move.to] + move.requests for move in its})
                others_s += victim.cost_s + running * (PAUSE_S + FIRST_TOKEN_SHARE * costs.estimates.own_service_s(candidate, victim.model))
            elif victim.is_held:  # so young that it stays
                continue
            else:
                others_s += victim.cost_s
            short -= victim.size_bytes
            if short <= 0:
                return _Way(tuple(moves), others_s) if moves else None
        return None

    def _moves(self, candidate: Candidate, model: str, running: int, promised: Counter[str], now: float) -> list[Move]:
        """All its requests, to the workers with most free slots of those that have it ready; none where these are too few."""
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
    since[name] = now  # the latest last
    if len(since) > MAX_RESTING:
        del since[next(iter(since))]
