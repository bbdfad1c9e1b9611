"""Explain decisions: each in one sentence, and the recent ones with their request, the workers considered and the outcome.

Worker states are immutable, so a record references exactly what the scheduler saw. Recording stores only a few references and is cheap
enough for every decision. Sorting and matching happen at query time, in one pass over the records.
"""

from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import islice, repeat

from roost.cluster.conversations import NO_CONVERSATIONS
from roost.cluster.decision import CachedPrompt, Cost, Decision, Move, PlacementRequest
from roost.cluster.errors import RoostError
from roost.cluster.memory.pool_use import gpu_names
from roost.cluster.models.tiers import StorageTier
from roost.cluster.plurals import count_text
from roost.cluster.replica import Replica
from roost.cluster.tracking.stored_models import has_adapter_loaded
from roost.cluster.values import value
from roost.cluster.view import WorkerEntry
from roost.cluster.worker_state import CacheResult, DecisionOutcome, PromptCacheUse
from roost.scheduler.cost.costs import Priced
from roost.scheduler.cost.turns import TURN_RULE
from roost.scheduler.state.candidate import Candidate, Estimate
from roost.scheduler.state.failures import MAX_SKIPPED_RECORDED, SkippedWorker
from roost.scheduler.state.fleet import Fleet
from roost.scheduler.state.replica_entries import replica_entry

DEFAULT_CAPACITY = 1_000  # a record may keep 8 worker states alive, a few kilobytes each
MAX_CONSIDERED = 8
MAX_KEPT_CONVERSATIONS = 128  # a table this small is not worth a copy of the state
RECENT_COUNT = 20  # records returned when no request id is given
_READY = StorageTier.READY.value

TierName = Callable[[Candidate, str], str]
"""Returns the name of a model's storage tier, as seen from a worker."""
# What a worker does to get a model ready from each storage tier other than its own disk.
_LOADS_FROM = {
    StorageTier.ASLEEP: "wake it from sleep",
    StorageTier.PEER: "copy it from a peer and load it",
    StorageTier.HUB: "download it from the hub and load it",
}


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


def reason(fleet: Fleet, request: PlacementRequest, chosen: Candidate, because: str, estimate: Estimate, moves: Sequence[Move] = ()) -> str:
    """Build the sentence that explains a routing decision. The argument `because` is a phrase such as "is least loaded"."""
    text = _describe_model(fleet, request, chosen, because, estimate, moves)
    if not request.adapter or fleet.is_variant(request.adapter):
        return text
    return f"{text}; adapter {request.adapter} {'is' if has_adapter_loaded(chosen.state, request.adapter) else 'will be'} loaded there"


def background_state(fleet: Fleet, chosen: Candidate, model: str) -> str:
    """Return why a worker can take background work, as a phrase such as "has gemma ready"."""
    if model in chosen.ready:
        return f"has {model} ready"
    if fleet.is_external(model):
        return f"will connect to the server of {model}"
    return f"can load {model} in memory that other requests have not used lately"


def with_cached(text: str, cached: CachedPrompt) -> str:
    """Add to a routing explanation how many of the prompt's tokens are expected to be cached, and where."""
    if cached.peer:
        where = f"saved on {cached.peer}, to be copied"
    elif cached.is_saved:
        where = "saved there"
    else:
        where = "cached there"
    return f"{text}; about {cached.tokens} prompt tokens are {where}"


def with_rules(text: str, chosen_by: str, held_by: str, turn_loads: float) -> str:
    """Add to a routing explanation which scheduling rules kept the request queued (`held_by`) and chose its worker (`chosen_by`).

    An example is "(queued by rule A, placed by rule B)". An empty rule name is left out.
    """
    if held_by == TURN_RULE:
        text += f"; it waited for an agent's task on another model, whose hold lasts at most {turn_loads:g} load times"
    rules = [f"{action} by rule {rule}" for action, rule in (("queued", held_by), ("placed", chosen_by)) if rule]
    return f"{text} ({', '.join(rules)})"


def _describe_model(
    fleet: Fleet, request: PlacementRequest, chosen: Candidate, because: str, estimate: Estimate, moves: Sequence[Move]
) -> str:
    if moves:
        moved = " and ".join(_describe_move(move) for move in moves)
        return f"{_describe_replicas(fleet, request)}; migrating {moved} lets {chosen.node_id} load it in about {estimate.load_s:.1f} s"
    if estimate.load_s is None:
        ahead = _describe_queue(request, chosen, estimate) if estimate.wait_s else "none ahead in queue"
        return f"{chosen.node_id} has {_describe_ready(chosen, request.model)}, {ahead}"
    if fleet.is_external(request.model):
        return f"{chosen.node_id} {because} and will connect to the server of {request.model}, which needs no load"
    if chosen.number > 1 or request.model in chosen.replicated:
        doing = "is loading" if estimate.is_loading else "will load"
        return f"{chosen.node_id} {because} and {doing} replica {chosen.number} of {request.model}, ready in about {estimate.load_s:.1f} s"
    if len(fleet) == 1 and not fleet.draining():  # there was no choice to explain
        lead = f"{request.model} is not loaded yet; Roost"
    else:
        lead = f"{_describe_replicas(fleet, request)}; {chosen.node_id} {because} and"
    queue = f", {estimate.ahead} ahead in queue" if estimate.ahead else ""
    if estimate.is_loading:
        doing = "fetching" if request.model in chosen.fetching else "loading"
        return f"{lead} is {doing} it, ready in about {estimate.load_s:.1f} s{queue}"
    loads = "load it" if estimate.tier is None else _LOADS_FROM.get(estimate.tier, "load it")
    return f"{lead} will {loads} in about {estimate.load_s:.1f} s{queue}"


def _describe_ready(chosen: Candidate, model: str) -> str:
    if chosen.number == 1 and model not in chosen.replicated:
        return f"{model} ready"
    gpus = ", ".join(gpu_names(chosen.state, chosen.state.models[model]))
    return f"replica {chosen.number} of {model} ready on {gpus}"


def _describe_move(move: Move) -> str:
    return f"{count_text(move.requests, 'stream')} of {move.model} to {move.to}"


def _describe_queue(request: PlacementRequest, chosen: Candidate, estimate: Estimate) -> str:
    if estimate.ahead:
        return f"{estimate.ahead} ahead in queue"
    if chosen.free_slots_for(request.model) > 0 or (chosen.free_slots_for(request.model) == 0 and chosen.reserved.work):
        return f"about {estimate.wait_s:.2f} s of work ahead"
    slots, at_once = chosen.state.slots, chosen.state.models[request.model].max_parallel
    taken = min(slots, chosen.state.busy_slots + chosen.reserved.count)
    if taken < slots and at_once:
        return f"next in queue, {request.model} runs {at_once} at a time"
    return f"next in queue, {taken} of {slots} slots busy"


def _describe_replicas(fleet: Fleet, request: PlacementRequest) -> str:
    """Return a phrase such as "2 other workers have gemma ready", for the explanation of a routing decision that loads the model."""
    holders = {each.node_id for each in fleet.ready_on(request.model).values()}
    excluded = len(holders & request.excluded) if request.excluded else 0
    elsewhere = len(holders) - excluded
    if elsewhere == 1:
        return f"1 other worker has {request.model} ready"
    if elsewhere:
        return f"{elsewhere} other workers have {request.model} ready"
    if excluded and holders <= request.lacking_adapter.intersection(fleet.contexts.of(request.model).shorter):
        return f"the replicas of {request.model} have too short a context for its prompt"
    if excluded:
        return f"only excluded workers have {request.model} ready"
    if fleet.draining() and any(entry.state.has_ready(request.model) for entry in fleet.draining().values()):
        return f"only draining workers have {request.model} ready"
    is_stored = fleet.storage.has_files(request.model)
    return f"no live worker has {request.model}{' ready' if is_stored else ''}"
