"""Map addresses to member names, so that each packet can be bound to its recipient and cannot be replayed to another member.

The latest name for an address wins. When the table is full, the least recently seen address is evicted.
"""

from __future__ import annotations

from roost.gossip.protocol.config import Address


class Recipients:
    """Member names by address, learned from Alive claims and from received packets."""

    def __init__(self, capacity: int) -> None:
        self._capacity = capacity
        self._names: dict[Address, str] = {}

    def learn(self, address: Address, name: str) -> None:
        """Record that member `name` is at `address`."""
        self._names.pop(address, None)
        if len(self._names) >= self._capacity:
            del self._names[next(iter(self._names))]
        self._names[address] = name

    def name_at(self, address: Address) -> str:
        """Return the member name at `address`, or "" if unknown. A packet without a recipient is accepted by any member."""
        return self._names.get(address, "")

    def __repr__(self) -> str:
        return f"<Recipients at {len(self._names)} addresses>"
