"""Detect a stalled process: one with pending requests that uses no CPU time. No IO.

Idle CPU alone is no sign of a hang: Vulkan and Metal sleep through a batch, and so does a process that waits for its disk.
"""

CHECK_S = 0.5  # interval between checks
BATCH_MULTIPLE = 10.0  # a batch deep in a long context, or on a shared GPU, is several times slower than a measured one


def idle_limit_s(least_s: float, batch_s: float) -> float:
    """Return how long a server may sleep while it owes output. `batch_s` is the time of a whole batch, or 0.0 until that is measured."""
    return max(least_s, BATCH_MULTIPLE * (batch_s or least_s))


class StallDetector:
    """Counts consecutive checks in which a process made no progress.

    Counting checks instead of seconds keeps a pause of the whole machine from being taken for a stall. A process whose CPU time is unknown
    never counts as stalled, since it may be in one long step.
    """

    def __init__(self) -> None:
        self._seen: int | None = None
        self._stalled_checks = 0

    def check(self, *, has_pending: bool, cpu_ticks: int | None) -> float:
        """Record one check and return the seconds stalled so far. Call this every CHECK_S seconds."""
        seen = cpu_ticks if has_pending else None
        self._stalled_checks = self._stalled_checks + 1 if seen is not None and seen == self._seen else 0
        self._seen = seen
        return self._stalled_checks * CHECK_S
