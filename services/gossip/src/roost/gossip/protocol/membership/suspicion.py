"""Decide how long a suspected gossip member has before it is declared dead (Lifeguard, Dadgar et al. 2018, section IV-B).

The node that raised the suspicion may itself be slow, so the timeout starts long. It shrinks as other nodes confirm the suspicion.
"""

import math
from dataclasses import dataclass, field


def minimum_timeout_s(alpha: int, members: int, probe_interval_s: float) -> float:
    """Return the least time between suspecting a member and declaring it dead: `alpha` · max(1, log10 `members`) probe intervals."""
    return alpha * max(1.0, math.log10(max(1, members))) * probe_interval_s


def expected_confirmations(alpha: int, members: int) -> int:
    """Return how many other nodes must confirm that a member seems down before it is declared dead with the minimum timeout."""
    wanted = max(0, alpha - 2)
    return 0 if members - 2 < wanted else wanted


def timeout_s(minimum_s: float, maximum_s: float, confirmations: int, expected: int) -> float:
    """Return the seconds until a suspected member is declared dead, given how many other members also suspect it (`confirmations`).

    The timeout falls logarithmically from `maximum_s` to `minimum_s`, which it reaches at `expected` confirmations (at once if that is 0).
    """
    if expected < 1:
        return minimum_s
    share = math.log(confirmations + 1) / math.log(expected + 1)
    return max(minimum_s, maximum_s - (maximum_s - minimum_s) * share)


@dataclass(slots=True)
class Suspicion:
    """A pending suspicion that a member has failed. Each further node that suspects the member counts once as a confirmation."""

    incarnation: int
    started_at: float
    minimum_s: float
    maximum_s: float
    expected: int
    first_accuser: str
    confirmers: dict[str, None] = field(default_factory=dict)  # at most `expected`

    def confirm(self, accuser: str) -> bool:
        """Count that the node `accuser` also suspects the member. Return False if it was already counted or no more are needed."""
        if accuser == self.first_accuser or accuser in self.confirmers or len(self.confirmers) >= self.expected:
            return False
        self.confirmers[accuser] = None
        return True

    def postpone(self, lateness_s: float) -> None:
        """Give the suspected member `lateness_s` longer to prove that it is alive, as this process stalled and could not hear from it."""
        self.started_at += lateness_s

    @property
    def deadline(self) -> float:
        return self.started_at + timeout_s(self.minimum_s, self.maximum_s, len(self.confirmers), self.expected)
