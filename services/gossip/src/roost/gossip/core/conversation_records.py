"""Choose which changes to the local worker's conversations are gossiped, and when. No IO.

Every member receives every record, so the rates below are those of the whole cluster, and each member gets an equal share. A record that
is some turns old still matches, so most turns need none. Records reuse a fixed set of keys, which bounds their tombstones.
"""

import math
from itertools import islice
from typing import Final, NamedTuple

from roost.cluster.conversations import MAX_GOSSIPED, NO_CONVERSATIONS, HeldConversation, HeldConversations
from roost.gossip.core.records import CONVERSATION

NEEDED_PER_S: Final = 100.0  # records of conversations that are new or have outgrown their marks; about 90 bytes each
REFRESHES_PER_S: Final = 5.0  # records that only correct a length or a place
GROWTH_MULTIPLE: Final = 3  # a mark matches until the prompt has grown by this many times the mark's distance from the end


class _Published(NamedTuple):
    key: str
    held: HeldConversation
    first_bytes: int  # of its first record, all of which other conversations may share


class ConversationRecords:
    """The conversations that this sidecar has gossiped."""

    def __init__(self) -> None:
        self._published: dict[int, _Published] = {}
        self._free_keys = [f"{CONVERSATION}{number}" for number in reversed(range(MAX_GOSSIPED))]
        self._complete: HeldConversations = NO_CONVERSATIONS  # the last table that had nothing left to publish
        self._credit = float(MAX_GOSSIPED)  # a restarted sidecar publishes all at once
        self._credited_at = -math.inf
        self._refreshed_at = -math.inf

    def __len__(self) -> int:
        return len(self._published)

    def changes(self, table: HeldConversations, members: int, now: float) -> dict[str, HeldConversation | None]:
        """Return the records to write now, with None for a key to delete, and count them as published."""
        if table is self._complete:
            return {}
        self._credit = min(float(MAX_GOSSIPED), self._credit + (now - self._credited_at) * NEEDED_PER_S / members)
        self._credited_at = now
        wanted = {held.id: held for held in islice(reversed(list(table.values())), MAX_GOSSIPED)}
        outdated = [held for held in wanted.values() if held.id not in self._published or self._published[held.id].held != held]
        outdated.sort(key=self._unpublished_bytes, reverse=True)
        chosen = [held for held in outdated if self._is_needed(held)][: int(self._credit)]
        self._credit -= len(chosen)
        if outdated and not chosen and now - self._refreshed_at >= members / REFRESHES_PER_S:
            self._refreshed_at = now
            chosen = outdated[:1]
        changes: dict[str, HeldConversation | None] = {}
        for gone in [key for key in self._published if key not in table]:
            changes[self._release(gone)] = None
        for held in chosen:
            changes[self._publish(held, wanted)] = held
        self._complete = table if len(chosen) == len(outdated) else {}
        return changes

    def _unpublished_bytes(self, held: HeldConversation) -> int:
        published = self._published.get(held.id)
        return held.prompt_bytes - (0 if published is None else published.held.prompt_bytes)

    def _is_needed(self, held: HeldConversation) -> bool:
        """Return whether other sidecars would miss a refill or a withdrawn turn, or mistake the conversation for one with its start."""
        published = self._published.get(held.id)
        if published is None or held.evicted_bytes < published.held.evicted_bytes or held.prompt_bytes < published.held.prompt_bytes:
            return True
        own_bytes = max(0, published.held.prompt_bytes - published.first_bytes)
        return self._unpublished_bytes(held) > min(GROWTH_MULTIPLE * own_bytes, published.held.prompt_bytes // 2)

    def _publish(self, held: HeldConversation, wanted: HeldConversations) -> str:
        published = self._published.get(held.id)
        if published is None:
            if not self._free_keys:
                self._release(next(key for key in self._published if key not in wanted))
            published = _Published(self._free_keys.pop(), held, held.prompt_bytes)
        self._published[held.id] = published._replace(held=held)
        return published.key

    def _release(self, conversation_id: int) -> str:
        key = self._published.pop(conversation_id).key
        self._free_keys.append(key)
        return key
