"""Decide how much host RAM to reserve for a model server, from the samples of its runs. No IO.

1. A server gets the larger of its current run's peak and the peak remembered from earlier runs.
2. A run that served requests with clearly less memory lowers the remembered peak when it ends.
3. A peak above the budget counts as the whole budget, so the model still loads, alone.
4. A server far above the budget must restart. Only a model whose runs keep doing that is too large.
"""

from dataclasses import dataclass
from typing import Final

HEADROOM: Final = 1.02  # added to a sample, so that slow growth does not change the size at every step
TOLERANCE: Final = 1.1  # vLLM grows by about 10% in ordinary use
MAX_OVERRUNS: Final = 3  # consecutive runs that were far above the budget without ever having served within it


@dataclass(slots=True)
class MemoryPeaks:
    """One model's peak memory use, in bytes. `is_complete`: the remembered peak is from a run that served a request."""

    budget_bytes: int
    remembered_bytes: int = 0
    is_complete: bool = False
    _run_bytes: int = 0
    _has_served: bool = False
    _is_overrun: bool = False
    _overruns: int = 0

    @property
    def size_bytes(self) -> int:
        """The memory to reserve, or 0 if nothing was measured."""
        if self._overruns >= MAX_OVERRUNS:
            return self.remembered_bytes
        return min(self.budget_bytes, max(self.remembered_bytes, self._run_bytes))

    def sample(self, used_bytes: int, *, has_served: bool, is_typical: bool = True) -> bool:
        """Record the running server's memory use, and return whether it must restart.

        Unset `is_typical` for a server that was started with other settings than the next one will be. Its peak is not remembered.
        """
        if used_bytes > self._run_bytes:
            self._run_bytes = round(used_bytes * HEADROOM)
        is_far_over = used_bytes > TOLERANCE * self.budget_bytes
        self._is_overrun |= is_far_over
        if is_typical:
            self.remembered_bytes = max(self.remembered_bytes, self._run_bytes)
            self.is_complete |= has_served
            self._has_served |= has_served and not is_far_over
        return is_far_over

    def run_ended(self) -> None:
        """Record that the server has stopped."""
        if self._has_served:
            self._overruns = 0
            if TOLERANCE * self._run_bytes < self.remembered_bytes:
                self.remembered_bytes = self._run_bytes
        elif self._is_overrun:
            self._overruns += 1
        self._run_bytes, self._has_served, self._is_overrun = 0, False, False
