"""Connect the worker's state machine, which does no IO, to the components that execute its actions, such as loading a model."""

from collections import defaultdict
from collections.abc import Callable
from typing import Any

from roost.worker.core.effects import STATE_CHANGED, Effect, ReportChange
from roost.worker.core.worker_core import WorkerCore


class EffectDriver:
    """Passes each action of the worker's state machine, such as "load this model", to its observers in registration order."""

    def __init__(self, core: WorkerCore) -> None:
        self.core = core
        self._observers = defaultdict[type, list[Callable[[Any], None]]](list)
        self._is_dispatching = False
        self._load_watchers: list[Callable[[], None]] = []
        self._had_waiting_loads = False
        self.add_observer(self._notify_load_watchers, ReportChange)

    def add_observer[E: Effect](self, observer: Callable[[E], None], *kinds: type[E]) -> None:
        """Register a callback for these kinds of action."""
        for kind in kinds:
            self._observers[kind].append(observer)

    def watch_waiting_loads(self, watcher: Callable[[], None]) -> None:
        """Call `watcher` at each change of state while loads wait, and once after the last has left the queue."""
        self._load_watchers.append(watcher)

    def _notify_load_watchers(self, change: ReportChange) -> None:
        if change is STATE_CHANGED and (self._had_waiting_loads or self.core.cache.has_waiting):
            self._had_waiting_loads = self.core.cache.has_waiting
            for watcher in self._load_watchers:
                watcher()

    def catalogue_changed(self) -> None:
        """Send the list of models to the schedulers again."""
        self.core.catalogue_changed()
        self.dispatch()

    def dispatch(self) -> None:
        """Deliver the pending actions of the worker's state machine, such as "load this model", to the registered callbacks.

        Call this after every state change. A call from inside a callback does nothing.
        """
        if self._is_dispatching:
            return
        self._is_dispatching = True
        try:
            while effects := self.core.effects():
                for effect in effects:
                    for observer in self._observers[type(effect)]:
                        observer(effect)
        finally:
            self._is_dispatching = False
