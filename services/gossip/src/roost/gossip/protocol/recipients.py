"""Who is reached at each address, so that what is sent there can be sealed for them and nobody else can be made to take it.

State: a name for each address, at most `most`. What was learned last holds; whose address was not heard of for longest goes first.
"""

from __future__ import annotations

from roost.gossip.protocol.config import Address


class Recipients:
    """Learns from members' claims to live somewhere, and from packets that come from there."""

    def __init__(self, most: int) -> None:
        self._most = most
        self._names: dict[Address, str] = {}

    def learn(self, address: Address, name: str) -> None:
        """That member is reached there now."""
        self._names.pop(address, None)
        if len(self._names) >= self._most:
            del self._names[next(iter(self._names))]
        self._names[address] = name

    def at(self, address: Address) -> str:
        """Empty where nobody is known to be: what is sent there is for whoever it reaches."""
        return self._names.get(address, "")

    def __repr__(self) -> str:
        return f"<Addressees at {len(self._names)} addresses>"
