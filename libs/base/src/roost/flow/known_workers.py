"""The workers that a router remembers: those that have served each model, and each conversation's last turn. No IO."""

from collections import OrderedDict
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from roost.cluster.conversations import ConversationIndex, HeldConversation, is_next_turn
from roost.cluster.prefix import PromptHashes
from roost.cluster.worker_state import CacheResult
from roost.flow.events import WorkerChoice

MAX_MODELS: Final = 256  # least recently used models are dropped first
MAX_WORKERS: Final = 16  # per model
STALE_AFTER: Final = 100  # requests served by other workers; 1 of 16 equal workers is skipped this often with probability 1/600
_COLD_START = CacheResult.COLD_START  # cached: enum member lookup is slow
MAX_CONVERSATIONS: Final = 8192  # about 3 kB each at 100,000 tokens; the least recently used go first


class KnownWorker(NamedTuple):
    """A worker that has served requests for `name`. If that is a group, `chosen` is the model."""

    name: str
    worker_id: str
    address: str
    chosen: str


@dataclass(slots=True)
class _Served[DecisionT: WorkerChoice]:
    """A client's record of which workers recently served one model.

    `requests` counts the model's requests. `workers` maps each worker's name to the last routing decision that chose it, and the request
    count at that time.
    """

    requests: int = 0
    workers: dict[str, tuple[DecisionT, int]] = field(default_factory=dict)


class KnownWorkers[DecisionT: WorkerChoice]:
    """Remembers which workers recently served each model, so that a client can call them in turn if no scheduler responds.

    Workers that seem to have evicted the model are forgotten, because calling them would cause a load and an eviction.
    """

    def __init__(self) -> None:
        self._by_model: OrderedDict[str, _Served[DecisionT]] = OrderedDict()

    def record(self, model: str, decision: DecisionT, cache_result: CacheResult | None) -> None:
        """Remember which worker served the model, so that the client can call it directly if no scheduler responds.

        A cold start suggests that the workers remembered earlier have evicted the model, so they are forgotten.
        """
        entry = self._by_model.get(model)
        if entry is None:
            entry = self._by_model[model] = _Served()
        workers = entry.workers
        if cache_result is _COLD_START:
            workers.clear()
        self._by_model.move_to_end(model)
        entry.requests += 1
        worker_id = decision.worker_id
        if worker_id not in workers and len(workers) >= MAX_WORKERS:
            del workers[next(iter(workers))]
        workers[worker_id] = decision, entry.requests
        if len(self._by_model) > MAX_MODELS:
            self._by_model.popitem(last=False)

    def items(self) -> list[tuple[str, DecisionT]]:
        """Return each model with the last routing decision for each of its recent workers."""
        return [
            (model, decision)
            for model, entry in self._by_model.items()
            for decision, last in entry.workers.values()
            if entry.requests - last < STALE_AFTER
        ]

    def has_workers(self, model: str) -> bool:
        """Return whether any worker is remembered for the model."""
        entry = self._by_model.get(model)
        return entry is not None and bool(entry.workers)

    def recall(self, model: str, excluded: Collection[str]) -> DecisionT | None:
        """Pick one of the model's recent workers, round-robin, for use while no scheduler responds.

        Return its last routing decision, or None if there is no such worker. Workers in `excluded` or long unused are forgotten.
        """
        entry = self._by_model.get(model)
        if entry is None:
            return None
        workers = entry.workers
        for worker_id in [name for name, (_, last) in workers.items() if name in excluded or entry.requests - last >= STALE_AFTER]:
            del workers[worker_id]
        if not workers:
            return None
        worker_id = next(iter(workers))
        decision, _ = workers[worker_id] = workers.pop(worker_id)
        return decision


class LastWorkers[DecisionT: WorkerChoice]:
    """Remembers the routing decision of each conversation's last turn."""

    def __init__(self) -> None:
        self._index = ConversationIndex()
        self._turns: OrderedDict[int, tuple[HeldConversation, DecisionT]] = OrderedDict()
        self._failed: dict[str, None] = {}  # workers, until they serve a conversation again

    def record(self, turn: HeldConversation, decision: DecisionT) -> None:
        """Remember where a turn was served."""
        self._failed.pop(decision.worker_id, None)
        self._remove(turn.id)
        self._turns[turn.id] = turn, decision
        self._index.add(turn)
        if len(self._turns) > MAX_CONVERSATIONS:
            self._remove(next(iter(self._turns)))

    def take(self, turn: HeldConversation, prompt: PromptHashes) -> DecisionT | None:
        """Return the decision of the turn before this one, and forget it, so that of several forks only one follows it."""
        match = next(self._index.matches(turn.model, turn.tenant, prompt), None)
        if match is None or not is_next_turn(match):
            return None
        _, decision = self._turns[match.held.id]
        self._remove(match.held.id)
        return decision

    def if_usable(self, last: DecisionT | None, excluded: Iterable[str]) -> DecisionT | None:
        """Return a result of `take`, unless its worker has failed this request, which has `excluded` it, or lately another."""
        for worker_id in excluded:
            self._failed[worker_id] = None
            if len(self._failed) > MAX_CONVERSATIONS:
                del self._failed[next(iter(self._failed))]
        return None if last is None or last.worker_id in self._failed else last

    def _remove(self, key: int) -> None:
        removed = self._turns.pop(key, None)
        if removed is not None:
            self._index.remove(removed[0])
