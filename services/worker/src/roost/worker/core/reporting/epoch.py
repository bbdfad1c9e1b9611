"""The worker's epoch: a start timestamp by which schedulers tell a restarted worker process from its predecessor.

If several processes have the same worker name, a scheduler uses the live one with the highest epoch. Epochs come from the wall clock, which
may be set back between restarts. The newer process then has the lower epoch, and increases its epoch past the one that the scheduler
reports.
"""

from dataclasses import dataclass
from typing import Final

MAX_EPOCH_RAISES: Final = 3  # 2 live workers with the same name would otherwise raise their epochs forever


@dataclass(slots=True)
class Epoch:
    """A worker process's start time in Unix nanoseconds, by which schedulers detect restarts."""

    epoch: int
    raises: int = 0  # corrections for a clock that was set back

    def raise_above(self, known_epoch: int, now_ns: int) -> bool:
        """Advance this process's start timestamp (epoch) if the clock was set back during a restart. Return whether it changed.

        Schedulers ignore a worker whose epoch is below the highest that they have seen for its name, `known_epoch`. If `known_epoch` is in
        the future, the clock was set back, so this process takes `known_epoch` + 1. Otherwise nothing changes, because a higher epoch then
        belongs to a process that really is newer.
        """
        if known_epoch <= max(self.epoch, now_ns) or self.raises >= MAX_EPOCH_RAISES:
            return False
        self.epoch = known_epoch + 1
        self.raises += 1
        return True
