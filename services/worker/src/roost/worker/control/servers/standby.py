"""Track the models that a worker does not offer, because another worker owns their external server."""

import asyncio
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Final

from roost.cluster.catalogue import LiveCatalogue
from roost.worker.driver import EffectDriver
from roost.worker.engines.managed.managed_server import ManagedServer
from roost.worker.tasks import wait_at_most

OWNER_WAIT_S: Final = 3.0  # less than the coordinator waits for a receipt


class Standby:
    """The models for which this worker is only a standby. `ServerSync` looks up their servers' owners, at once if `is_lookup_due`."""

    def __init__(self, catalogue: LiveCatalogue, driver: EffectDriver) -> None:
        self._catalogue = catalogue
        self._driver = driver
        self.reasons: Mapping[str, str] = {}  # by model
        self.by_server: dict[ManagedServer, Mapping[str, str]] = {}  # each server's part of `reasons`
        self.is_lookup_due = asyncio.Event()
        self._undecided: set[str] = set()
        self._is_decided = asyncio.Event()
        self._watchers: list[Callable[[], None]] = []

    def watch(self, on_change: Callable[[], None]) -> None:
        """Call `on_change` after each change of `reasons`."""
        self._watchers.append(on_change)

    def set_owner(self, server: ManagedServer, models: Collection[str], owner: str) -> None:
        """Withhold a server's `models` if another worker is its `owner`, and offer them if that is ""."""
        self.by_server.pop(server, None)
        if owner:
            why = f"{owner} owns its server, {server.api.server}; this worker takes over when {owner} stops or has no model there"
            self.by_server[server] = dict.fromkeys(models, why)
        reasons = {name: why for part in self.by_server.values() for name, why in part.items()}
        if reasons == self.reasons:
            return
        self.reasons = reasons
        self._catalogue.withheld = frozenset(reasons)
        self._driver.catalogue_changed()
        for on_change in self._watchers:
            on_change()

    def mark_undecided(self, model: str) -> None:
        """Note that `reasons` may be wrong for a model whose entry has changed."""
        self._undecided.add(model)
        self._is_decided.clear()

    def mark_decided(self, models: Iterable[str]) -> None:
        """Note that `reasons` is up to date for these models."""
        self._undecided.difference_update(models)
        if not self._undecided:
            self._is_decided.set()

    async def wait_decided(self) -> None:
        """Wait until `reasons` accounts for the entries that have changed, but at most OWNER_WAIT_S seconds."""
        if self._undecided:
            self.is_lookup_due.set()
            await wait_at_most(OWNER_WAIT_S, self._is_decided.wait())
