"""The `migration` rule: move running streams off a worker, so that it can load a model that is not ready anywhere.

A load normally waits for the requests of the models it evicts to finish. If another worker has such a model ready and has free slots, those
streams can resume there from their last token. A migration's cost adds up the wait of the request that needs the load, the pause of the
migrated streams, and the eviction cost.

A migrated model neither moves again nor returns for `migration_model_cooldown_loads`. A worker takes part in one migration per
`migration_worker_cooldown_s`.

It suits clusters where long streams hold all memory and popular models have replicas. It gains nothing if the streams were about to finish,
so it acts only if waiting costs `migration_margin` times as much. The assumed pause, `migration_pause_s`, is too low for engines with slow
prefill.
"""

import itertools
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import NamedTuple

from roost.cluster.decision import Move, PlacementRequest
from roost.cluster.replica import Replica
from roost.scheduler.cost.memory import Victim
from roost.scheduler.plans.plan import Plan, PlanContext
from roost.scheduler.policies.choice import Choice, Deferral
from roost.scheduler.state.candidate import Candidate

RECHECK_S = 0.5  # per model
MAX_WORKERS_CHECKED = 16
MAX_COOLDOWNS = 1_024  # per table; the oldest entries are dropped


class _MigrationOption(NamedTuple):
    """The migrations that would free a worker's memory for a model load. `others_s` is the delay that this causes other requests."""

    moves: tuple[Move, ...]
    others_s: float


class Migration(Plan):
    """A scheduling rule that frees a worker's memory for a load by moving running streams elsewhere, instead of waiting for them."""

    def __init__(self, context: PlanContext) -> None:
        self._tuning = context.fleet.tuning
        self._fleet, self._costs, _ = context
        self._moved_out_at: dict[tuple[str, str], float] = {}
        self._moved_in_at: dict[tuple[str, str], float] = {}
        self._checked_at: dict[str, float] = {}
        self._worker_moved_at: dict[str, float] = {}

    def override(self, request: PlacementRequest, choice: Choice | Deferral, now: float) -> Choice | None:
        model = request.model
        if choice.cost is None or self._fleet.has_ready(model) or _is_within(self._checked_at, model, RECHECK_S, now):
            return None
        _stamp(self._checked_at, model, now)
        best: Choice | None = None
        at_most_s = choice.cost.start_s / self._tuning.migration_margin
        for candidate in self._shortlist(request):
            if self._costs.estimates.loads.full_load_s(candidate, model) + self._tuning.migration_pause_s >= at_most_s:
                continue
            found = self._price_migration(candidate, request, now)
            if found is not None and found.cost is not None and found.cost.start_s < at_most_s:
                best, at_most_s = found, found.cost.start_s
        if best is None or not self._fleet.rules.apply("migration"):
            return None
        self._start_cooldowns(best, now)
        return best

    def _shortlist(self, request: PlacementRequest) -> Iterator[Candidate]:
        members = itertools.chain.from_iterable(group.members for group in self._fleet.groups_for(request.model))
        return itertools.islice((each for each in members if each.node_id not in request.excluded), MAX_WORKERS_CHECKED)

    def _price_migration(self, candidate: Candidate, request: PlacementRequest, now: float) -> Choice | None:
        """Estimate the request's cost on this worker if running streams were migrated to free memory. Return None if they cannot be."""
        model = request.model
        if candidate.has_or_loads(model) or model in candidate.replicated:
            return None
        option = self._option_for(candidate, model, now)
        if option is None:
            return None
        cost, estimate = self._costs.of(candidate, request)
        saved_s = min(cost.memory_s, estimate.memory_s)
        pause_s = self._tuning.migration_pause_s
        cost = cost.with_load(cost.queue_s, cost.load_s, memory_s=pause_s, eviction_s=option.others_s, crowding_s=cost.crowding_s)
        estimate = replace(estimate, wait_s=estimate.wait_s - saved_s + pause_s, load_s=cost.load_s + pause_s, memory_s=pause_s)
        return Choice(candidate, cost, {candidate: (cost, estimate)}, option.moves, "migration")

    def _option_for(self, candidate: Candidate, model: str, now: float) -> _MigrationOption | None:
        """Find running generations to migrate off the worker so that `model` fits. Return None if it fits already or too few can move."""
        costs = self._costs
        if _is_within(self._worker_moved_at, candidate.node_id, self._tuning.migration_worker_cooldown_s, now):
            return None
        moves_by_replica: dict[Replica, list[Move]] = {}
        moves: list[Move] = []
        others_s = 0.0
        for victim in costs.eviction.victims_for(candidate, model, self._movable(candidate, moves_by_replica, now)) or ():
            model_moves = moves_by_replica.get(victim.replica, [])
            moves += model_moves
            service_s = costs.estimates.model_service_s(candidate, victim.replica.model)
            pause_s = self._tuning.migration_pause_s + self._tuning.prefill_share * service_s
            others_s += victim.cost_s + sum([move.requests for move in model_moves]) * pause_s
        return _MigrationOption(tuple(moves), others_s) if moves else None

    def _movable(self, candidate: Candidate, moves_by_replica: dict[Replica, list[Move]], now: float) -> Iterator[Victim]:
        """Yield the worker's models that can be evicted now: idle ones, and those whose requests can migrate to other workers.

        The migrations that each model needs are stored in `moves_by_replica`.
        """
        promised: Counter[str] = Counter()  # slots already assigned to an earlier model
        for victim in self._costs.eviction.victims(candidate):
            status = candidate.status_of(victim.replica)
            if status is None or candidate.reserved.count_for(victim.replica) or not status.is_ready:
                continue  # it has requests about to arrive, or is still loading
            if running := status.in_flight + status.queued:
                if status.number == 1 and (moves := self._moves(candidate, status.name, running, promised, now)):
                    moves_by_replica[victim.replica] = moves
                    promised.update({move.to: move.requests for move in moves})
                    yield victim
            elif not victim.is_protected:  # past its minimum residency
                yield victim

    def _moves(self, candidate: Candidate, model: str, running: int, promised: Counter[str], now: float) -> list[Move]:
        """Plan migrations of the model's `running` requests to other workers that have it loaded. Return [] if they lack free slots."""
        here, tuning = (model, candidate.node_id), self._tuning
        cooldown_s = self._costs.estimates.loads.duration_s(tuning.migration_model_cooldown_loads, tuning.migration_model_cooldown_s)
        if _is_within(self._moved_out_at, here, cooldown_s, now) or _is_within(self._moved_in_at, here, cooldown_s, now):
            return []
        others = [
            (other.free_slots_for(model) - promised[name], name)
            for name, other in self._fleet.ready_on(model).items()
            if other is not candidate
            and other.number == 1
            and not _is_within(self._worker_moved_at, name, self._tuning.migration_worker_cooldown_s, now)
            and not _is_within(self._moved_out_at, (model, name), cooldown_s, now)
        ]
        moves: list[Move] = []
        for free, name in sorted(others, reverse=True):
            if free > 0 and running > 0:
                moves.append(Move(model, min(free, running), name))
                running -= free
        return moves if running <= 0 else []

    def _start_cooldowns(self, choice: Choice, now: float) -> None:
        _stamp(self._worker_moved_at, choice.candidate.node_id, now)
        for move in choice.moves:
            _stamp(self._moved_out_at, (move.model, choice.candidate.node_id), now)
            _stamp(self._moved_in_at, (move.model, move.to), now)
            _stamp(self._worker_moved_at, move.to, now)


def _is_within[Key: (str, tuple[str, str])](since: Mapping[Key, float], name: Key, seconds: float, now: float) -> bool:
    return now - since.get(name, float("-inf")) < seconds


def _stamp[Key: (str, tuple[str, str])](since: dict[Key, float], name: Key, now: float) -> None:
    since.pop(name, None)
    since[name] = now  # keeps the dict in order of time
    if len(since) > MAX_COOLDOWNS:
        del since[next(iter(since))]
