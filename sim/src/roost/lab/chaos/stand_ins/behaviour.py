"""Let a chaos test make its worker proxy or fake model server fail, stall or recover, by sending the process a Unix signal."""

import enum
import signal
from typing import Final


class Behaviour(enum.Enum):
    """How a chaos test's worker proxy or fake model server behaves. Each value is the Unix signal that selects that behaviour."""

    HEALTHY = signal.SIGHUP
    FAILING = signal.SIGUSR1
    STALLING = signal.SIGUSR2


STALL_AFTER_TOKENS: Final = 3  # tokens


class SignalledBehaviour:
    """Installs signal handlers, so that a chaos test can switch this process's `mode` between healthy, failing and stalling."""

    def __init__(self) -> None:
        self.mode = Behaviour.HEALTHY
        for mode in Behaviour:
            signal.signal(mode.value, self._on_signal)

    def _on_signal(self, number: int, _: object) -> None:
        self.mode = Behaviour(number)

    @property
    def token_limit(self) -> float:
        """The number of tokens that a response may send before this process simulates a fault. Infinite if no fault is injected."""
        return {Behaviour.HEALTHY: float("inf"), Behaviour.FAILING: 0, Behaviour.STALLING: STALL_AFTER_TOKENS}[self.mode]
