"""The source of randomness. It is injected, so that a run can be reproduced from its seed."""

from typing import Protocol


class Rng(Protocol):
    """The part of `random.Random` that placement and gossip use."""

    def random(self) -> float:
        """Return a uniform float in [0.0, 1.0)."""

    def randrange(self, stop: int, /) -> int:
        """Return a uniform integer in [0, stop)."""
