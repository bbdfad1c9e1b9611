"""Track new gossip nodes that announce the name of a live member from a different address.

Either the member has moved, or 2 nodes share a name. A ping to the old address decides: if the member responds there, it keeps the name.
"""

from roost.gossip.protocol.messages import Alive


class Contenders:
    """Holds the announcements of new nodes that use a live member's name, until that member responds to a ping or is declared dead."""

    def __init__(self, capacity: int) -> None:
        self._capacity = capacity
        self._announcements: dict[str, Alive] = {}

    def add(self, update: Alive) -> None:
        """Hold the Alive message of a node that claims another member's name, until it is clear whether that member is still alive.

        Only the newest message per name is kept. If the table is full, the oldest name is dropped.
        """
        held = self._announcements.pop(update.name, None)
        if held is None and len(self._announcements) >= self._capacity:
            del self._announcements[next(iter(self._announcements))]
        self._announcements[update.name] = (
            update if held is None or (update.epoch, update.incarnation) > (held.epoch, held.incarnation) else held
        )

    def get(self, name: str) -> Alive | None:
        return self._announcements.get(name)

    def take(self, name: str) -> Alive | None:
        """Remove and return the Alive message of a second node that claims the member name `name`, or None if there is no such node."""
        return self._announcements.pop(name, None)

    def __len__(self) -> int:
        return len(self._announcements)
