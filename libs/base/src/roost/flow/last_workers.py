"""Client-side history: the worker that served each conversation's last turn, for the time in which no scheduler knows it. No IO."""

from collections import OrderedDict
from collections.abc import Iterable
from typing import Final

from roost.cluster.conversations import ConversationIndex, HeldConversation, is_next_turn
from roost.cluster.prefix import PromptHashes
from roost.flow.events import WorkerChoice

MAX_CONVERSATIONS: Final = 8192  # about 3 kB each at 100,000 tokens; the least recently used go first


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
