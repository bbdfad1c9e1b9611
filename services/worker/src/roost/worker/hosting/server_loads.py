"""Learn the size of a model server's KV cache, and follow its load, where the server manages that cache by itself."""

import asyncio
from collections.abc import Callable
from typing import Final

from roost.cluster.replica import Replica, log_fields
from roost.infra.telemetry.logs import get_logger
from roost.worker.core.cache.residency import Residency
from roost.worker.core.worker_core import WorkerCore
from roost.worker.engines import boundary
from roost.worker.engines.interface import OwnsCache, ServerLoad
from roost.worker.hosting.server_corrections import ServerCorrections

POLL_S: Final = 2.0
MAX_POLL_S: Final = 30.0  # for a server whose metrics keep failing

log = get_logger()


class ServerLoads:
    """`by_replica` has the last load of each server that states one. An idle server is not asked."""

    def __init__(self, core: WorkerCore, corrections: ServerCorrections, clock: Callable[[], float]) -> None:
        self._corrections = corrections
        self._clock = clock
        self.by_replica: dict[Replica, ServerLoad] = {}
        self._core = core

    async def follow(self, model: OwnsCache, residency: Residency) -> None:
        """Follow a ready model's server until cancelled."""
        replica = residency.replica
        pause_s = POLL_S
        while (tokens := await boundary.cache_tokens(model, replica.model)) is None:
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, MAX_POLL_S)
        if residency.has_paged_cache:
            self._corrections.stated(residency, tokens)
        elif tokens:
            self._corrections.limit_context(residency, tokens)
        if not tokens:  # it has no metrics
            return
        log.info("cache_size_read", **log_fields(replica), server_cache_tokens=tokens)
        self._core.conversations.set_capacity(replica, tokens)
        try:
            while True:
                load = await boundary.server_load(model, replica.model) if self._core.slots.running(replica) else None
                self.by_replica[replica] = load or ServerLoad()
                if load is not None:
                    self._core.growth.record_load(replica, load.cache_fill, load.waiting, POLL_S, self._clock())
                await asyncio.sleep(POLL_S)
        finally:
            self.by_replica.pop(replica, None)
