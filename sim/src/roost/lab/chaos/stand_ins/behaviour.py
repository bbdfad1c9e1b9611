"""Switch a helper program's failure mode with signals."""

from __future__ import annotations

import enum
import signal
from typing import Final


class Behaviour(enum.Enum):
    """Failure modes of a helper program. Each value is the signal that selects the mode."""

    WELL = signal.SIGHUP
    SPOILT = signal.SIGUSR1
    BREAKING_OFF = signal.SIGUSR2


BREAK_OFF_AFTER: Final = 3  # tokens


class SignalledBehaviour:
    """Hold the failure mode selected by the most recent signal."""

    def __init__(self) -> None:
        self.mood = Behaviour.WELL
        for mood in Behaviour:
            signal.signal(mood.value, self._take)

    def _take(self, number: int, _: object) -> None:
        self.mood = Behaviour(number)

    @property
    def most_tokens(self) -> float:
        """Return how many tokens a stream may send before it stalls."""
        return {Behaviour.WELL: float("inf"), Behaviour.SPOILT: 0, Behaviour.BREAKING_OFF: BREAK_OFF_AFTER}[self.mood]
