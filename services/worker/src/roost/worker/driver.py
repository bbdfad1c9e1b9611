"""Take effects from the worker core and pass them to observers."""

from __future__ import annotations

from collections.abc import Callable

from roost.worker.core.effects import Effect
from roost.worker.core.worker_core import WorkerCore

Tap = Callable[[Effect], None]


class EffectDriver:
    """Passes each effect of the core to every observer, in registration order."""

    def __init__(self, core: WorkerCore) -> None:
        self.core = core
        self._taps: list[Tap] = []
        self._is_telling = False

    def tap(self, tap: Tap) -> None:
        """Register an observer of all future effects. If it calls the core, the resulting effects follow the current ones."""
        self._taps.append(tap)

    def carry_out(self) -> None:
        """Dispatch all pending effects. Call this after every change to the core; a nested call does nothing."""
        if self._is_telling:
            return
        self._is_telling = True
        try:
            while effects := self.core.effects():
                for effect in effects:
                    for tap in self._taps:
                        tap(effect)
        finally:
            self._is_telling = False
