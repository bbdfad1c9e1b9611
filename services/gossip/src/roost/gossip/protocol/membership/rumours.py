"""The queue of membership updates to broadcast by gossip. The least sent update goes first, then the newest.

Each update is sent multiplier · ⌈log10(members + 1)⌉ times. A newer update about a member replaces the older one, except that a suspicion
is kept once per suspecting node. When the queue is at `capacity`, the most sent update is dropped.
"""

import math
from collections.abc import Callable

from roost.gossip.protocol.messages import StatusUpdate, Suspect


def retransmissions(multiplier: int, members: int) -> int:
    """Return how many times each membership update is broadcast: multiplier · ⌈log10(members + 1)⌉."""
    return multiplier * math.ceil(math.log10(members + 1))


Key = tuple[str, str]  # (member, accuser)


class Rumours:
    """The membership updates (Alive, Suspect, Dead, Left) that this node still has to gossip to its peers."""

    def __init__(self, capacity: int, frame_size: Callable[[StatusUpdate], int]) -> None:
        self._capacity = capacity
        self._frame_size = frame_size
        self._by_send_count: list[dict[Key, tuple[StatusUpdate, int]]] = [
            {}
        ]  # item k: the updates sent k times, with their sizes, oldest first
        self._send_counts: dict[Key, int] = {}
        self._updates_of: dict[str, dict[Key, StatusUpdate]] = {}

    def add(self, update: StatusUpdate) -> None:
        """Queue a membership update, replacing older updates about that member. Matching Suspect messages from other nodes stay."""
        key = _key(update)
        for held, other in list(self._updates_of.get(update.name, {}).items()):
            if held == key or not _is_same_suspicion(update, other):
                self._remove(held)
        if len(self._send_counts) >= self._capacity:
            self._drop_most_sent()
        self._by_send_count[0][key] = (update, self._frame_size(update))
        self._send_counts[key] = 0
        self._updates_of.setdefault(update.name, {})[key] = update

    def drop(self, name: str) -> None:
        for key in list(self._updates_of.get(name, ())):
            self._remove(key)

    def _remove(self, key: Key) -> None:
        del self._by_send_count[self._send_counts.pop(key)][key]
        updates = self._updates_of[key[0]]
        del updates[key]
        if not updates:
            del self._updates_of[key[0]]

    def take(self, max_bytes: int, limit: int, *, is_silent: bool = False) -> list[StatusUpdate]:
        """Return the membership updates that fit in `max_bytes`. Each counts as sent once more, and is dropped after `limit` sends.

        Sends to an unresponsive member (`is_silent`) do not count. It may be dead, and in a small cluster it could use up all the sends.
        """
        if not self._send_counts:
            return []
        taken: list[tuple[int, StatusUpdate, int]] = []
        for sends, bucket in enumerate(self._by_send_count):
            for update, size in reversed(bucket.values()):
                if size <= max_bytes:
                    max_bytes -= size
                    taken.append((sends, update, size))
                if max_bytes < _SMALLEST_RUMOUR:
                    break
        for sends, update, size in () if is_silent else reversed(taken):
            self._count_send(sends, update, size, limit)
        return [update for _, update, _ in taken]

    def _count_send(self, sends: int, update: StatusUpdate, size: int, limit: int) -> None:
        key = _key(update)
        if sends + 1 >= limit:
            self._remove(key)
            return
        del self._by_send_count[sends][key]
        if sends + 1 == len(self._by_send_count):
            self._by_send_count.append({})
        self._by_send_count[sends + 1][key] = (update, size)
        self._send_counts[key] = sends + 1

    def _drop_most_sent(self) -> None:
        for bucket in reversed(self._by_send_count):
            for key in bucket:
                self._remove(key)
                return

    def __len__(self) -> int:
        return len(self._send_counts)

    def __contains__(self, name: str) -> bool:
        return name in self._updates_of

    def __repr__(self) -> str:
        return f"<Rumours {len(self)}: {[len(bucket) for bucket in self._by_send_count]} by times sent>"


def _key(update: StatusUpdate) -> Key:
    return (update.name, update.accuser if isinstance(update, Suspect) else "")


def _is_same_suspicion(update: StatusUpdate, other: StatusUpdate) -> bool:
    return (
        isinstance(update, Suspect)
        and isinstance(other, Suspect)
        and (update.epoch, update.incarnation) == (other.epoch, other.incarnation)
    )


_SMALLEST_RUMOUR = 16  # minimum encoded size of an update, in bytes
