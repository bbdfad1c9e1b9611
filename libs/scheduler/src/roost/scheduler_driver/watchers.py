"""Notify the clients of `WatchClusterState` when the cluster state changes.

A client's next snapshot is built only after it has taken the previous one, so a slow client delays only itself.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from typing import Final

from roost.cluster.errors import NoCapacity

MAX_WATCHERS: Final = 1_000  # each gets the full state on every change; real clusters have tens of dashboards


class ChangeNotifier:
    """Wakes the tasks that are waiting for the scheduler's cluster state to change."""

    def __init__(self) -> None:
        self._watchers = 0
        self._waiting = 0
        self._next = asyncio.Event()

    def announce(self) -> None:
        """Wake the tasks that are waiting for the cluster state to change. Costs nothing if there are none."""
        if self._waiting:
            self._next.set()
            self._next = asyncio.Event()

    async def until(self, condition: Callable[[], bool]) -> None:
        """Wait until `condition` is true. It is checked immediately and after each change."""
        while not condition():
            self._waiting += 1
            try:
                await self._next.wait()
            finally:
                self._waiting -= 1

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Count one client that watches the cluster state, for the duration of the block. Raises NoCapacity if there are too many."""
        if self._watchers >= MAX_WATCHERS:
            raise NoCapacity(f"{MAX_WATCHERS} watchers are already connected", 5.0)
        self._watchers += 1
        try:
            yield
        finally:
            self._watchers -= 1
