"""Track whether this coordinator is the elected leader. No IO.

Leadership expires on the local monotonic clock, counted from before the lease was requested. It therefore never outlasts the lease, even if
the process is paused.
"""

import math
from collections.abc import Callable
from typing import Final

from roost.cluster.errors import NotLeading

MAX_TERM: Final = 2 * 10**17  # a Kubernetes Lease stores the term as microseconds since 1970, up to the year 9999


class Leadership:
    """Tracks whether this coordinator is the elected leader, and in which election term. Without an election it always leads."""

    def __init__(self, clock: Callable[[], float], *, is_alone: bool) -> None:
        self._clock = clock
        self._until = math.inf if is_alone else -math.inf
        self._term = 0
        self._leader = ""
        self.highest_term = 0  # seen so far; a new term must exceed it, even if etcd or the Kubernetes Lease has lost its data

    def observe(self, term: int) -> None:
        """Remember an election term that another coordinator has used, so that a new term can exceed it. The current term is unchanged."""
        if term <= MAX_TERM:
            self.highest_term = max(self.highest_term, term)

    @property
    def is_leading(self) -> bool:
        return self._clock() < self._until

    def check(self) -> int:
        """Return the current term if this coordinator leads. Raises NotLeading otherwise."""
        if self._clock() < self._until:
            return self._term
        raise NotLeading(self._leader)

    def lead(self, term: int, until: float) -> None:
        """Become the leader for `term`, until the monotonic time `until`."""
        self._term, self._until, self._leader = term, until, ""
        self.observe(term)

    def follow(self, leader: str) -> None:
        """Step down and record the current leader's name, or "" if there is none."""
        self._until, self._leader = -math.inf, leader
