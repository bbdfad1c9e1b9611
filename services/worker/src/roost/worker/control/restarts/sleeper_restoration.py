"""Bring back, in idle time, the servers that slept or could have slept before the worker's restart.

1. Start one at a time in free memory: first those that were awake, then the sleepers, the most recently used first.
2. Put each to sleep once it has started, so that the next finds room.
3. Once no other can start, wake those that were awake.

Nothing is downloaded or evicted. Any other load cancels such a start, and a server that a request has used is left alone.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from roost.cluster.errors import ModelInUse, RoostError
from roost.cluster.replica import Replica, log_fields
from roost.infra.telemetry.logs import get_logger
from roost.worker.control.restarts.former_sleepers import FormerSleepers
from roost.worker.core.cache.residency import Cause, Residency, Stage
from roost.worker.execution.runtime import Runtime

CHECK_S: Final = 0.5
MAX_STARTS: Final = 5  # of one server; a worker that is never idle for long enough gives up
CAUSE: Final = Cause("restarted", "it was running before the worker's restart")

log = get_logger()


class SleeperRestoration:
    """Keeps the record `former` current, and restores what it listed when the worker started."""

    def __init__(self, runtime: Runtime, former: FormerSleepers) -> None:
        self._runtime = runtime
        self._core = runtime.core
        self._former = former
        self._owed = former.read()  # whether each is to be awake
        self._saved = dict(self._owed)
        self._starts = Counter[Replica]()
        self._not_before = 0.0
        self._sleepless: set[Replica] = set()  # those that found no space to sleep
        self._full_at_bytes = -1  # the used memory at which nothing could start
        self._is_final = False
        self._saving = asyncio.Lock()
        runtime.on_operators_unload.append(self._forget)

    async def keep_record(self) -> None:
        """Save the record whenever a server comes, goes, sleeps or wakes, because a crash gives no notice."""
        while not self._is_final:
            await asyncio.sleep(CHECK_S)
            if self._record() != self._saved:  # ignores the order
                await self._save()

    async def leave(self) -> None:
        """Save the record for the last time, before the worker's stop closes the servers."""
        if self._saved or self._record():
            await self._save()
        self._is_final = True

    async def _save(self) -> None:
        async with self._saving:
            if not self._is_final:
                self._saved = self._record()
                await asyncio.to_thread(self._former.write, self._saved)

    def _record(self) -> dict[Replica, bool]:
        servers = [each for each in self._core.cache.resident if each.asleep is not None and not _is_stopping(each)]
        servers.sort(key=lambda each: -each.last_use)
        return {each.replica: each.stage in (Stage.READY, Stage.LOADING) for each in servers} | self._owed

    def _forget(self, model: str) -> None:
        self._owed = {replica: is_awake for replica, is_awake in self._owed.items() if replica.model != model}

    async def run(self, may_begin: Callable[[], bool]) -> None:
        """Return once every server is back or no longer wanted. `may_begin` tells whether the worker has joined its cluster."""
        while self._owed and not self._is_final:
            await asyncio.sleep(CHECK_S)
            if may_begin() and self._is_idle() and time.monotonic() >= self._not_before:
                self._owed = {replica: is_awake for replica, is_awake in self._owed.items() if self._is_wanted(replica)}
                await self._restore_next()

    def _is_idle(self) -> bool:
        core = self._core
        is_changing = core.cache.has_waiting or any(each.stage in (Stage.LOADING, Stage.CLOSING) for each in core.cache.resident)
        return not (is_changing or core.slots.unfinished or core.is_draining or self._is_final)

    def _is_wanted(self, replica: Replica) -> bool:
        core, model = self._core, replica.model
        if model not in core.catalogue or model in core.tiers.missing or model in core.failures.snapshot:
            return False
        if (residency := core.cache.get(replica)) is None:
            return self._starts[replica] < MAX_STARTS
        return residency.stage is Stage.ASLEEP and self._owed[replica] and not residency.last_use

    async def _restore_next(self) -> None:
        cache = self._core.cache
        if cache.used_bytes == self._full_at_bytes:
            return
        for replica in sorted(self._owed, key=self._stays_awake):
            stays_awake = self._stays_awake(replica)
            if (residency := await self._begin(replica)) is None:
                continue
            with self._runtime.host.history.loading(replica.model, CAUSE):
                while residency.stage is Stage.LOADING:  # noqa: ASYNC110
                    await asyncio.sleep(CHECK_S / 5)
            self._settle(residency, stays_awake=stays_awake)
            return
        self._full_at_bytes = cache.used_bytes if self._is_idle() else -1

    def _stays_awake(self, replica: Replica) -> bool:
        """Return whether the next step for a server is its last. Such steps come after all other starts."""
        return self._core.cache.get(replica) is not None or replica in self._sleepless

    async def _begin(self, replica: Replica) -> Residency | None:
        """Start or wake a server if its memory is free."""
        core, model = self._core, replica.model
        if replica not in self._owed or model not in core.catalogue:
            return None
        try:
            await self._runtime.preparation.preflight(core.catalogue.get(model))
        except RoostError as error:
            log.warning("sleeper_not_restored", **log_fields(replica), why=str(error))
            self._forget(model)
            return None
        if replica not in self._owed or model not in core.catalogue or not self._is_idle():
            return None
        return self._runtime.start_unasked(replica)

    def _settle(self, residency: Residency, *, stays_awake: bool) -> None:
        """Decide what becomes of a server whose start or wake has ended."""
        replica = residency.replica
        self._full_at_bytes = -1
        if replica not in self._owed or replica.model not in self._core.catalogue:
            return
        if residency.stage is not Stage.READY:  # cancelled or failed
            self._starts[replica] += 1
            self._not_before = time.monotonic() + (time.monotonic() - residency.load_started_at)
            return
        log.info("sleeper_restored", **log_fields(replica), left=len(self._owed) - 1)
        are_others_due = any(self._core.cache.get(each) is None for each in self._owed)
        is_awake_owed = self._owed[replica]
        is_used = residency.last_use > 0 or residency.is_in_use or residency.is_fixed
        if is_used or stays_awake or (is_awake_owed and not are_others_due):
            del self._owed[replica]
            return
        with suppress(ModelInUse):
            self._runtime.set_aside(replica, CAUSE)
        if not is_awake_owed:
            del self._owed[replica]
        elif residency.awake is None:
            self._sleepless.add(replica)


def _is_stopping(residency: Residency) -> bool:
    return residency.stage is Stage.CLOSING and residency.awake is None
