"""Exchange a worker's claims on its machine's RAM with the other workers there, through their ledger."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Final, get_args

from roost.cluster.errors import ModelLoadFailed
from roost.infra.telemetry.logs import get_logger
from roost.worker.core.cache.residency import Residency
from roost.worker.core.cache.shared_ram import RamPlace
from roost.worker.core.effects import Effect
from roost.worker.driver import EffectDriver
from roost.worker.hosting.ram_ledger import RamLedger
from roost.worker.recipes.model_recipes import ModelRecipes
from roost.worker.tasks import task_scope, wait_at_most

POLL_S: Final = 0.25  # the longest that a load waits until another worker notices it
CONTENDED_POLL_S: Final = 0.02
EMPTY_POLL_S: Final = 2.0  # a worker without models has nothing to give way, and its polls take CPU from the others' models

log = get_logger()


class RamSharing:
    """Keeps the ledger and the worker's core in step."""

    def __init__(self, driver: EffectDriver, recipes: ModelRecipes, ledger: RamLedger, place: RamPlace, clock: Callable[[], float]) -> None:
        self._driver = driver
        self._recipes = recipes
        self._cache = driver.core.cache
        self._ram = self._cache.share_ram(place)
        self._ledger = ledger
        self._clock = clock
        self._changed = asyncio.Event()
        self._published: object = None
        self._problem = ""
        driver.add_observer(self._notice_change, *get_args(Effect))

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Keep doing so for the duration of the block, which must outlast the worker's models."""
        async with task_scope() as tasks:
            exchanging = tasks.create_task(self._run(), name="shared memory")
            yield
            exchanging.cancel()

    async def _run(self) -> None:
        while True:
            self._changed.clear()
            self._exchange()
            self._follow_pins()
            self._driver.core.lifecycle.review_memory(self._clock())
            self._driver.dispatch()
            await wait_at_most(self._poll_s(), self._changed.wait())

    def _poll_s(self) -> float:
        if self._cache.has_waiting or self._ram.is_contended:
            return CONTENDED_POLL_S
        has_pins_beside = self._cache.budget.share.most_bytes < self._ram.place.total_bytes  # they make this worker reject loads
        return POLL_S if self._cache.used_bytes or has_pins_beside else EMPTY_POLL_S

    def confirm(self, residency: Residency) -> bool:
        """Return whether a load that the core has begun may take its RAM. Raises ModelLoadFailed if the ledger cannot be used.

        The core has decided by claims that it read a moment ago. Each worker publishes before it reads, so of two loads that begin at
        the same time, at least one sees the other.
        """
        if not residency.holding.host_bytes:
            return True
        is_current = self._exchange()
        if self._problem:
            raise ModelLoadFailed(residency.model, f"the workers' ledger of their shared memory cannot be used: {self._problem}")
        return is_current and not self._ram.is_overcommitted

    def _exchange(self) -> bool:
        """Publish this worker's claims, and read the others'. Return whether all that were read are current."""
        self._published = self._summary()
        try:
            self._ledger.publish(self._ram.claims(self._clock()))
            siblings, is_current = self._ledger.read_others()
        except OSError as error:
            if str(error) != self._problem:
                log.warning("memory_ledger_unusable", why=str(error))
            self._problem = str(error)
            return False
        self._problem = ""
        self._ram.set_siblings(siblings, self._clock())
        return is_current

    def _follow_pins(self) -> None:
        machine = self._recipes.machine
        fixed_bytes = max(0, machine.host_bytes - self._cache.budget.share.most_bytes)
        if fixed_bytes != machine.fixed_bytes:
            self._recipes.set_machine(replace(machine, fixed_bytes=fixed_bytes))

    def _notice_change(self, _effect: Effect) -> None:
        if self._summary() != self._published:
            self._changed.set()

    def _summary(self) -> object:
        return self._cache.used_bytes, self._cache.has_waiting
