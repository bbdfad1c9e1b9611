"""Whether this coordinator decides, as far as it may believe that now. Pure.

State: the term in which it led last, until when it leads by its own monotonic clock, and who leads otherwise. Invariant: it leads for no
longer than the others have agreed to wait for it, counted from before it asked them; one that stood still leads no more when it wakes.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

from roost.cluster.errors import NotLeading

MAX_TERM: Final = 2 * 10**17  # a Kubernetes Lease stores the term as microseconds since 1970, up to the year 9999


class Leadership:
    """One that is `alone` leads always, in term 0. `clock` is monotonic, in seconds."""

    def __init__(self, clock: Callable[[], float], *, is_alone: bool) -> None:
        self._clock = clock
        self._until = math.inf if is_alone else -math.inf
        self._term = 0
        self._leader = ""
        self._highest_term = 0

    @property
    def highest_term(self) -> int:
        """The highest term seen from any source. A new term must exceed it, even if the election's store has lost its data."""
        return self._highest_term

    def observe(self, term: int) -> None:
        """Record a term that another coordinator has used. This never changes the term of commands: only the election does."""
        if term <= MAX_TERM:
            self._highest_term = max(self._highest_term, term)

    @property
    def is_leading(self) -> bool:
        return self._clock() < self._until

    def check(self) -> int:
        """The term in which it leads. Raises NotLeading."""
        if self._clock() < self._until:
            return self._term
        raise NotLeading(self._leader)

    def lead(self, term: int, until: float) -> None:
        """The others have agreed to that."""
        self._term, self._until, self._leader = term, until, ""
        self.observe(term)

    def follow(self, leader: str) -> None:
        """Somebody else leads, or nobody does."""
        self._until, self._leader = -math.inf, leader

    def __repr__(self) -> str:
        return f"<Leadership {'of' if self.is_leading else 'not of'} term {self._term}>"
