"""Switch a helper program's failure mode with signals."""

from __future__ import annotations

import enum
import signal
from typing import Final


class Behaviour(enum.Enum):
    """Failure modes of a helper program. Each value is the signal that selects the mode."""

    HEALTHY = signal.SIGHUP
    FAILING = signal.SIGUSR1
    STALLING = signal.SIGUSR2


STALL_AFTER_TOKENS: Final = 3  # tokens


class SignalledBehaviour:
    """Hold the failure mode selected by the most recent signal."""

    def __init__(self) -> None:
        self.mode = Behaviour.HEALTHY
        for mode in Behaviour:
            signal.signal(mode.value, self._on_signal)

    def _on_signal(self, number: int, _: object) -> None:
        self.mode = Behaviour(number)

    @property
    def token_limit(self) -> float:
        """Return how many tokens a stream may send before it stalls."""
        return {Behaviour.HEALTHY: float("inf"), Behaviour.FAILING: 0, Behaviour.STALLING: STALL_AFTER_TOKENS}[self.mode]
