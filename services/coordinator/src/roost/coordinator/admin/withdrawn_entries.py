"""Remember entries of a models.toml that failed and were then undone or corrected, while other workers' copies may still have them."""

import asyncio
from collections.abc import Callable

from roost.cluster.config_entries import EDIT_SPREAD_S


class WithdrawnEntries:
    """Knows each by its model and digest, for EDIT_SPREAD_S. Then it calls `on_expiry` with the model."""

    def __init__(self, on_expiry: Callable[[str], None]) -> None:
        self._on_expiry = on_expiry
        self._entries: dict[tuple[str, str], tuple[str, asyncio.TimerHandle]] = {}  # the worker where each has failed, and its timer

    def has(self, model: str, digest: str) -> bool:
        """Return whether no worker should try this entry now."""
        return (model, digest) in self._entries

    def add(self, model: str, digest: str, worker: str) -> None:
        """Record that the worker's file no longer has the entry that has failed there."""
        self._forget(model, digest)
        timer = asyncio.get_running_loop().call_later(EDIT_SPREAD_S, self._expire, model, digest)
        self._entries[model, digest] = worker, timer

    def see(self, model: str, digest: str, worker: str) -> None:
        """Record that a worker's file has this entry. If it had left that file, the user has written it again."""
        if self.has(model, digest) and self._entries[model, digest][0] == worker:
            self._forget(model, digest)

    def _forget(self, model: str, digest: str) -> None:
        if self.has(model, digest):
            _, timer = self._entries.pop((model, digest))
            timer.cancel()

    def _expire(self, model: str, digest: str) -> None:
        self._forget(model, digest)
        self._on_expiry(model)
