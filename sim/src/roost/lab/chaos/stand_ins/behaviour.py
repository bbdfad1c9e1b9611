"""How a program beside a worker behaves, which its signals change."""

from __future__ import annotations

import enum
import signal
from typing import Final


class Behaviour(enum.Enum):
    """State: what it does with the next request."""

    WELL = signal.SIGHUP
    SPOILT = signal.SIGUSR1
    BREAKING_OFF = signal.SIGUSR2


BREAK_OFF_AFTER: Final = 3  # tokens


class SignalledBehaviour:
    """State: the mood that the last signal left."""

    def __init__(self) -> None:
        self.mood = Behaviour.WELL
        for mood in Behaviour:
            signal.signal(mood.value, self._take)

    def _take(self, number: int, _: object) -> None:
        self.mood = Behaviour(number)

    @property
    def most_tokens(self) -> float:
        """How many are said before silence."""
        return {Behaviour.WELL: float("inf"), Behaviour.SPOILT: 0, Behaviour.BREAKING_OFF: BREAK_OFF_AFTER}[self.mood]
