"""What was decided and why, kept for a while: each decision with the request, what was considered, and what became of it.

State: the last `capacity` records and the last outcomes, both in order. Invariant: a worker's state in a record is the one that the decider
saw, because states are never changed. Nothing is looked up or put in order before somebody asks: what a record costs is a few references,
so that every decision can be recorded, and a question costs one look at each record.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from itertools import islice, repeat

from roost.cluster.errors import RoostError
from roost.cluster.values import value
from roost.cluster.view import WorkerEntry
from roost.cluster.worker_state import CacheResult, DecisionOutcome
from roost.placement.cost.costs import Priced
from roost.placement.decision import Cost, Decision
from roost.placement.request import PlacementRequest
from roost.placement.state.candidate import Candidate
from roost.placement.state.failures import MAX_TOLD, SkippedWorker

DEFAULT_CAPACITY = 1_000  # each may be the last to hold on to the states of eight workers, some kilobytes each
MOST_CONSIDERED = 8
LAST = 20  # told of where no request is named


@value
class Considered:
    """A worker as it was when the decision was made.

    `reserved` counts the decider's earlier decisions that no report had shown yet, `reserved_here` those for the same model. `cost` is None
    where the policy does not weigh costs.
    """

    entry: WorkerEntry
    reserved: int
    reserved_here: int
    cost: Cost | None


@dataclass(frozen=True, slots=True)
class DecisionRecord:
    """One decision, or one refusal, with the chosen worker first and the others that were priced after it, cheapest first.

    `decided_at` and `settled_at` are the decider's clock; `outcome` is None until its worker told. `passed_over` could have been chosen
    but for what had failed there. `waited_s`: how long the request had waited in the decider by then.
    """

    decided_at: float
    request: PlacementRequest
    result: Decision | RoostError
    considered: tuple[Considered, ...] = ()
    outcome: CacheResult | None = None
    settled_at: float = 0.0
    passed_over: tuple[SkippedWorker, ...] = ()
    waited_s: float = 0.0


@value
class RawRecord:
    """A record as it stands in the ring, for `told`."""

    decided_at: float
    request: PlacementRequest
    result: Decision | RoostError
    seen: list[Considered]
    passed_over: tuple[SkippedWorker, ...]


class DecisionRecords:
    """A ring of the last `capacity` records."""

    def __init__(self, capacity: int = DEFAULT_CAPACITY) -> None:
        if capacity < 1:
            raise ValueError(f"capacity must be 1 or more (got {capacity})")
        self.capacity = capacity
        self._ring: deque[RawRecord] = deque(maxlen=capacity)
        self._dry_runs: deque[RawRecord] = deque(maxlen=capacity)  # separate, so that they never displace real decisions
        # Twice as many, because outcomes of decisions that are forgotten come between those of decisions that are not.
        self._outcomes: deque[tuple[DecisionOutcome, float]] = deque(maxlen=2 * capacity)
        self._waits: deque[tuple[str, float, float]] = deque(maxlen=capacity)  # request, when it was answered, how long it had waited

    def decided(
        self, request: PlacementRequest, decision: Decision, seen: list[Considered], now: float, passed_over: tuple[SkippedWorker, ...] = ()
    ) -> None:
        ring = self._ring if decision.decision_id else self._dry_runs
        ring.append(RawRecord(now, request, decision, seen, passed_over[:MAX_TOLD] if passed_over else passed_over))

    def refused(self, request: PlacementRequest, refusal: RoostError, now: float, passed_over: tuple[SkippedWorker, ...] = ()) -> None:
        self._ring.append(RawRecord(now, request, refusal, [], passed_over[:MAX_TOLD]))

    def dry_run_rejected(self, request: PlacementRequest, error: RoostError, now: float) -> None:
        self._dry_runs.append(RawRecord(now, request, error, [], ()))

    def waited(self, request_id: str, waited_s: float, now: float) -> None:
        """What was decided or refused now was for a request that had waited."""
        self._waits.append((request_id, now, waited_s))

    def settled(self, outcomes: Iterable[DecisionOutcome], now: float) -> None:
        """A worker told what became of decisions. What it tells again changes nothing."""
        self._outcomes.extend(zip(outcomes, repeat(now)))

    def of(self, request_id: str) -> tuple[DecisionRecord, ...]:
        """Every record of that request, in order; none if it was never asked for, or too long ago.

        Dry runs are returned only for a request with no real decision: the gateway makes some of its own under a real request's id.
        """
        real = self._told(kept for kept in self._ring if kept.request.request_id == request_id)
        return real or self._told(kept for kept in self._dry_runs if kept.request.request_id == request_id)

    def last(self) -> tuple[DecisionRecord, ...]:
        """The last ones, whatever the request, in order."""
        return self._told(reversed(self.latest(LAST)))

    def latest(self, count: int) -> tuple[RawRecord, ...]:
        """The last ones, latest first, as they are kept: nothing is made of them yet."""
        return tuple(islice(reversed(self._ring), count))

    def _told(self, found: Iterable[RawRecord]) -> tuple[DecisionRecord, ...]:
        waits = {(name, now): waited_s for name, now, waited_s in self._waits}
        records = [told(kept, self._outcomes) for kept in found]
        return tuple([replace(each, waited_s=waits.get((each.request.request_id, each.decided_at), 0.0)) for each in records])

    def __len__(self) -> int:
        return len(self._ring)

    def __repr__(self) -> str:
        return f"<DecisionRecords {len(self)}/{self.capacity}>"


class RecordsOf(DecisionRecords):
    """Keeps those of one request."""

    def __init__(self, request_id: str, capacity: int) -> None:
        super().__init__(capacity)
        self._request_id = request_id
        self._decision_ids: set[str] = set()

    def decided(
        self, request: PlacementRequest, decision: Decision, seen: list[Considered], now: float, passed_over: tuple[SkippedWorker, ...] = ()
    ) -> None:
        if request.request_id == self._request_id:
            self._decision_ids.add(decision.decision_id)
            super().decided(request, decision, seen, now, passed_over)

    def refused(self, request: PlacementRequest, refusal: RoostError, now: float, passed_over: tuple[SkippedWorker, ...] = ()) -> None:
        if request.request_id == self._request_id:
            super().refused(request, refusal, now, passed_over)

    def dry_run_rejected(self, request: PlacementRequest, error: RoostError, now: float) -> None:
        if request.request_id == self._request_id:
            super().dry_run_rejected(request, error, now)

    def waited(self, request_id: str, waited_s: float, now: float) -> None:
        if request_id == self._request_id:
            super().waited(request_id, waited_s, now)

    def settled(self, outcomes: Iterable[DecisionOutcome], now: float) -> None:
        super().settled([outcome for outcome in outcomes if outcome.decision_id in self._decision_ids], now)


def told(kept: RawRecord, outcomes: Iterable[tuple[DecisionOutcome, float]] = ()) -> DecisionRecord:
    """The record, with what became of it if that is among `outcomes`. May be called in any thread."""
    now, request, result, passed_over = kept.decided_at, kept.request, kept.result, kept.passed_over
    if isinstance(result, RoostError):
        return DecisionRecord(now, request, result, passed_over=passed_over)
    considered = sorted(kept.seen, key=lambda each: _rank(each, result.worker_id))
    for outcome, settled_at in outcomes:
        if outcome.decision_id == result.decision_id:
            return DecisionRecord(now, request, result, tuple(considered), outcome.cache_result, settled_at, passed_over)
    return DecisionRecord(now, request, result, tuple(considered), passed_over=passed_over)


def _rank(considered: Considered, chosen: str) -> tuple[bool, float]:
    """The chosen one first."""
    return (considered.entry.node_id != chosen, 0.0 if considered.cost is None else considered.cost.total_s)


def seen_by(priced: Mapping[Candidate, Priced], chosen: Candidate, others: Iterable[Candidate], model: str) -> list[Considered]:
    """The chosen worker, those that the policy priced, and if it priced none some `others` that have the model: at most eight."""
    if len(priced) > MOST_CONSIDERED or chosen not in priced:
        return _some_seen(priced, chosen, others, model)
    seen = []
    for each in priced:
        seen.append(Considered(each.entry, each.reserved.count, each.reserved.by_model.get(model, 0), priced[each][0]))  # noqa: PERF401  # a call less
    return seen


def _some_seen(priced: Mapping[Candidate, Priced], chosen: Candidate, others: Iterable[Candidate], model: str) -> list[Considered]:
    costs = {each: cost for each, (cost, _) in priced.items()}
    found: dict[Candidate, Cost | None] = {chosen: costs.get(chosen)}
    for each in sorted(costs, key=lambda each: costs[each].total_s) or others:
        if len(found) >= MOST_CONSIDERED:
            break
        found[each] = costs.get(each)
    return [Considered(each.entry, each.reserved.count, each.reserved.by_model.get(model, 0), cost) for each, cost in found.items()]
