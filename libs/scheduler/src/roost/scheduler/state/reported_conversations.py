"""Index the conversations that workers report. Any scheduler builds the same index from their next reports."""

from collections import OrderedDict
from operator import attrgetter
from typing import Final

from roost.cluster.conversations import (
    MAX_GOSSIPED,
    NO_CONVERSATIONS,
    ConversationIndex,
    HeldConversation,
    HeldConversations,
    changes_between,
)
from roost.cluster.replica import place_of
from roost.cluster.view import WorkerEntry
from roost.cluster.worker_state import Liveness

MAX_INDEXED: Final = 32_768  # about 150 MB. Each worker has an equal share, for the conversations whose prefill costs most.
MAX_EVICTED: Final = 4096  # about as many requests as `PrefixIndex` remembers


class ReportedConversations:
    """The conversations of all live workers, including those that drain, and the ones that they have lately evicted."""

    def __init__(self) -> None:
        self.index = ConversationIndex()
        self._reports: dict[str, HeldConversations] = {}
        self._tables: dict[str, HeldConversations] = {}  # the part of each report that is in the index
        self._evicted: OrderedDict[tuple[str, int], float] = OrderedDict()  # when, by worker and last mark

    @property
    def workers(self) -> int:
        """How many workers the index may name."""
        return len(self._tables)

    def update(self, node_id: str, entry: WorkerEntry | None) -> None:
        """Apply a worker's latest entry, which is None if the worker was removed."""
        before = self._tables.get(node_id, NO_CONVERSATIONS)
        if entry is None or entry.liveness is not Liveness.LIVE:
            self._reports.pop(node_id, None)
            for held in self._tables.pop(node_id, NO_CONVERSATIONS).values():
                self.index.remove(*_placed(held, node_id))
            return
        reported = entry.state.conversations
        is_unchanged = reported is self._reports.get(node_id)
        self._reports[node_id] = reported
        share = MAX_INDEXED // len(self._reports)
        if is_unchanged and len(before) <= share:
            return
        after = self._tables[node_id] = _longest(reported, share)
        changed, removed = changes_between(before, after)
        for key in removed:
            held, place = _placed(before[key], node_id)
            self.index.remove(held, place)
            if key not in reported and len(reported) < MAX_GOSSIPED:  # a full list may have dropped one that the worker still has
                self._evicted[place, held.marks[-1]] = entry.received_at
        for held in sorted(changed, key=attrgetter("id")):
            if held.id in before:
                self.index.remove(*_placed(before[held.id], node_id))
            placed, place = _placed(held, node_id)
            self.index.add(placed, place)
            self._evicted.pop((place, held.marks[-1]), None)
        while len(self._evicted) > MAX_EVICTED:
            self._evicted.popitem(last=False)

    def was_evicted(self, place: str, last_mark: int, sent_at: float) -> bool:
        """Return whether a worker has reported the loss of a prompt that it was sent at `sent_at`."""
        return self._evicted.get((place, last_mark), sent_at) > sent_at


def _placed(held: HeldConversation, node_id: str) -> tuple[HeldConversation, str]:
    """Return a conversation under its model's name, and the place of the replica that has it."""
    replica = held.model
    if isinstance(replica, str):
        return held, node_id
    return held._replace(model=replica.model), place_of(node_id, replica.number)


def _longest(conversations: HeldConversations, count: int) -> HeldConversations:
    if len(conversations) <= count:
        return conversations
    longest = sorted(conversations.values(), key=attrgetter("prompt_bytes", "id"), reverse=True)
    return {held.id: held for held in longest[:count]}
