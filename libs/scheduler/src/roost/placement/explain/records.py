"""Keep recent decisions for `roost explain`, each with its request, the workers considered and the outcome.

Worker states are immutable, so a record references exactly what the scheduler saw. Recording stores only a few references and is cheap
enough for every decision. Sorting and matching happen at query time, in one pass over the records.
"""

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from itertools import islice, repeat

from roost.cluster.conversations import NO_CONVERSATIONS
from roost.cluster.decision import Cost, Decision
from roost.cluster.errors import RoostError
from roost.cluster.models.tiers import StorageTier
from roost.cluster.replica import Replica
from roost.cluster.request import PlacementRequest
from roost.cluster.values import value
from roost.cluster.view import WorkerEntry
from roost.cluster.worker_state import CacheResult, DecisionOutcome, PromptCacheUse
from roost.placement.cost.costs import Priced
from roost.placement.state.candidate import Candidate
from roost.placement.state.failures import MAX_SKIPPED_RECORDED, SkippedWorker
from roost.placement.state.replica_entries import replica_entry

DEFAULT_CAPACITY = 1_000  # a record may keep 8 worker states alive, a few kilobytes each
MAX_CONSIDERED = 8
MAX_KEPT_CONVERSATIONS = 128  # a table this small is not worth a copy of the state
RECENT_COUNT = 20  # records returned when no request id is given
_READY = StorageTier.READY.value

TierName = Callable[[Candidate, str], str]
"""Returns the name of a model's storage tier, as seen from a worker."""


@value
class Considered:
    """A worker that the scheduler considered for a request, with its state at that time, for `roost explain`."""

    entry: WorkerEntry
    reserved: int  # requests assigned to the worker that it has not reported yet
    reserved_here: int  # those of them that are for the same model
    cost: Cost | None  # None if the policy computes no costs
    tier: str = ""  # where the worker would get the weights, such as "disk"; empty if unknown
    replica: int = 0  # its number, if the worker has or would get several of the model


@dataclass(frozen=True, slots=True)
class DecisionRecord:
    """One routing decision or rejection. `considered` lists the chosen worker first, then the others by increasing cost.

    Times are on the scheduler's clock. `outcome` is None until the worker reports it. `skipped` lists workers in backoff. `waited_s` is the
    time spent in the scheduler's queue.
    """

    decided_at: float
    request: PlacementRequest
    result: Decision | RoostError
    considered: tuple[Considered, ...] = ()
    outcome: CacheResult | None = None
    settled_at: float = 0.0
    skipped: tuple[SkippedWorker, ...] = ()
    waited_s: float = 0.0
    prompt_cache: PromptCacheUse | None = None


@value
class RawRecord:
    """A routing decision in the compact form kept in the ring buffer. `build_record` expands it into a `DecisionRecord`."""

    decided_at: float
    request: PlacementRequest
    result: Decision | RoostError
    seen: list[Considered]
    skipped: tuple[SkippedWorker, ...]


class DecisionRecords:
    """A ring buffer of the scheduler's last `capacity` routing decisions, which `roost explain` shows."""

    def __init__(self, capacity: int = DEFAULT_CAPACITY) -> None:
        if capacity < 1:
            raise ValueError(f"capacity must be 1 or more (got {capacity})")
        self.capacity = capacity
        self._ring: deque[RawRecord] = deque(maxlen=capacity)
        self._dry_runs: deque[RawRecord] = deque(maxlen=capacity)  # separate, so that they never displace real decisions
        # A decision has up to 2 outcomes, and those of dropped records are interleaved with those of kept ones.
        self._outcomes: deque[tuple[DecisionOutcome, float]] = deque(maxlen=4 * capacity)
        self._waits: deque[tuple[str, float, float]] = deque(maxlen=capacity)  # (request id, time of the result, seconds queued)

    def record_decision(
        self, request: PlacementRequest, decision: Decision, seen: list[Considered], now: float, skipped: tuple[SkippedWorker, ...] = ()
    ) -> None:
        ring = self._ring if decision.decision_id else self._dry_runs
        ring.append(RawRecord(now, request, decision, seen, skipped[:MAX_SKIPPED_RECORDED] if skipped else skipped))

    def record_rejection(self, request: PlacementRequest, error: RoostError, now: float, skipped: tuple[SkippedWorker, ...] = ()) -> None:
        self._ring.append(RawRecord(now, request, error, [], skipped[:MAX_SKIPPED_RECORDED]))

    def dry_run_rejected(self, request: PlacementRequest, error: RoostError, now: float) -> None:
        self._dry_runs.append(RawRecord(now, request, error, [], ()))

    def record_wait(self, request_id: str, waited_s: float, now: float) -> None:
        """Record how long a request was queued in the scheduler before it was placed or rejected at `now`."""
        self._waits.append((request_id, now, waited_s))

    def record_outcomes(self, outcomes: Iterable[DecisionOutcome], now: float) -> None:
        """Record what a worker reported for each decision (cache hit, cold start, rejection). Duplicates have no effect."""
        self._outcomes.extend(zip(outcomes, repeat(now)))

    def outcomes_of(self, decision_id: str) -> list[tuple[DecisionOutcome, float]]:
        """Return the outcomes reported for a decision of any scheduler, each with its time, oldest first."""
        return [each for each in self._outcomes if each[0].decision_id == decision_id]

    def of(self, request_id: str) -> tuple[DecisionRecord, ...]:
        """Return the routing decisions recorded for a request, oldest first; empty if the request is unknown or too old.

        Dry runs are returned only for a request with no real decision, because the gateway makes dry runs under real request ids.
        """
        real = self._build_records(raw for raw in self._ring if raw.request.request_id == request_id)
        return real or self._build_records(raw for raw in self._dry_runs if raw.request.request_id == request_id)

    def last(self) -> tuple[DecisionRecord, ...]:
        """Return the scheduler's most recent routing decisions, across all requests, oldest first."""
        return self._build_records(reversed(self.latest(RECENT_COUNT)))

    def latest(self, count: int) -> tuple[RawRecord, ...]:
        """Return the last `count` routing decisions in their compact stored form, newest first."""
        return tuple(islice(reversed(self._ring), count))

    def _build_records(self, found: Iterable[RawRecord]) -> tuple[DecisionRecord, ...]:
        waits = {(name, now): waited_s for name, now, waited_s in self._waits}
        records = [build_record(raw, self._outcomes) for raw in found]
        return tuple([replace(each, waited_s=waits.get((each.request.request_id, each.decided_at), 0.0)) for each in records])

    def __len__(self) -> int:
        return len(self._ring)


class SingleRequestRecords(DecisionRecords):
    """Keeps only the routing decisions for the request `request_id`, to explain that request while a scheduler's log is replayed."""

    def __init__(self, request_id: str, capacity: int) -> None:
        super().__init__(capacity)
        self._request_id = request_id
        self._decision_ids: set[str] = set()

    def record_decision(
        self, request: PlacementRequest, decision: Decision, seen: list[Considered], now: float, skipped: tuple[SkippedWorker, ...] = ()
    ) -> None:
        if request.request_id == self._request_id:
            self._decision_ids.add(decision.decision_id)
            super().record_decision(request, decision, seen, now, skipped)

    def record_rejection(self, request: PlacementRequest, error: RoostError, now: float, skipped: tuple[SkippedWorker, ...] = ()) -> None:
        if request.request_id == self._request_id:
            super().record_rejection(request, error, now, skipped)

    def dry_run_rejected(self, request: PlacementRequest, error: RoostError, now: float) -> None:
        if request.request_id == self._request_id:
            super().dry_run_rejected(request, error, now)

    def record_wait(self, request_id: str, waited_s: float, now: float) -> None:
        if request_id == self._request_id:
            super().record_wait(request_id, waited_s, now)

    def record_outcomes(self, outcomes: Iterable[DecisionOutcome], now: float) -> None:
        super().record_outcomes([outcome for outcome in outcomes if outcome.decision_id in self._decision_ids], now)


def build_record(raw: RawRecord, outcomes: Iterable[tuple[DecisionOutcome, float]] = ()) -> DecisionRecord:
    """Expand a stored decision into a `DecisionRecord`, adding the worker's reported result if `outcomes` has it. Thread-safe."""
    now, request, result, skipped = raw.decided_at, raw.request, raw.result, raw.skipped
    if isinstance(result, RoostError):
        return DecisionRecord(now, request, result, skipped=skipped)
    considered = sorted(raw.seen, key=lambda each: _rank(each, result))
    own = [each for each in outcomes if each[0].decision_id == result.decision_id]
    if not own:
        return DecisionRecord(now, request, result, tuple(considered), skipped=skipped)
    first, settled_at = own[0]
    last, _ = own[-1]
    return DecisionRecord(now, request, result, tuple(considered), first.cache_result, settled_at, skipped, prompt_cache=last.prompt_cache)


def _rank(considered: Considered, chosen: Decision) -> tuple[bool, bool, float]:
    """Return a sort key that puts the chosen worker first and the others by cost."""
    is_other_replica = considered.entry.node_id != chosen.worker_id or considered.replica != chosen.replica
    return (considered.entry.node_id != chosen.worker_id, is_other_replica, 0.0 if considered.cost is None else considered.cost.total_s)


def capture_considered(
    priced: Mapping[Candidate, Priced], chosen: Candidate, others: Iterable[Candidate], model: str, tier_name: TierName
) -> list[Considered]:
    """Save the state of the worker chosen for a request and of the runners-up, for `roost explain`.

    `priced` maps workers to their estimated costs, and the cheapest are saved. For a routing policy that estimates no costs, workers from
    `others` are saved instead.
    """
    if len(priced) > MAX_CONSIDERED or chosen not in priced:
        return _capture_cheapest(priced, chosen, others, model, tier_name)
    seen = []
    for each in priced:
        tier = _READY if model in each.ready else tier_name(each, model)
        seen.append(_considered(each, model, priced[each][0], tier))
    if model in chosen.host.replicated:
        seen += [_considered(each, model, None, _READY) for each in _ready_siblings(chosen.host, model) if each not in priced]
    return seen


def _ready_siblings(host: Candidate, model: str) -> list[Candidate]:
    """Return the model's ready replicas on one worker. The policy prices none of the others if the first is idle."""
    ready = [status for status in host.statuses if status.is_ready and status.name == model]
    return [host.record_of(status.replica) for status in ready[:MAX_CONSIDERED]]


def _considered(candidate: Candidate, model: str, cost: Cost | None, tier: str) -> Considered:
    entry, reserved = candidate.entry, candidate.reserved
    if candidate.number == 1 and model not in candidate.replicated:
        return Considered(_kept(entry), reserved.count, reserved.by_model.get(model, 0), cost, tier)
    if candidate.number == 1:
        entry = replica_entry(entry, candidate.state, Replica(model))
    count = reserved.by_model.get(model, 0)
    return Considered(_kept(entry), count, count, cost, tier, candidate.number)


def _kept(entry: WorkerEntry) -> WorkerEntry:
    """Return an entry without a large table of conversations. Each report has its own, and no explanation reads it."""
    if len(entry.state.conversations) <= MAX_KEPT_CONVERSATIONS:
        return entry
    return replace(entry, state=replace(entry.state, conversations=NO_CONVERSATIONS))


def _capture_cheapest(
    priced: Mapping[Candidate, Priced], chosen: Candidate, others: Iterable[Candidate], model: str, tier_name: TierName
) -> list[Considered]:
    costs = {each: cost for each, (cost, _) in priced.items()}
    found: dict[Candidate, Cost | None] = {chosen: costs.get(chosen)}
    for each in sorted(costs, key=lambda each: costs[each].total_s) or others:
        if len(found) >= MAX_CONSIDERED:
            break
        found[each] = costs.get(each)
    return [_considered(each, model, cost, tier_name(each, model)) for each, cost in found.items()]
