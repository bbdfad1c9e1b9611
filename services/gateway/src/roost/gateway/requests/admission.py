"""Decide whether the gateway takes a request, when its tenant may send it on, and which requests a stop ends at once."""

import asyncio
import math
from collections.abc import AsyncGenerator, Callable
from contextlib import AbstractAsyncContextManager, nullcontext
from typing import Final
from weakref import WeakValueDictionary

from roost.cluster.errors import (
    NoCapacity,
    ServerStopping,
    TenantLimit,
)
from roost.cluster.request import background_timeout
from roost.flow.stream_events import Phase, Progress
from roost.gateway.peers.tenant_limits import SharedLimits
from roost.gateway.requests.request import NAME, GatewayLimits, ServedRequest
from roost.service.auth.callers import caller
from roost.service.auth.tenants import tenant_of_caller
from roost.service.process.request_memory import RequestMemory

RETRY_S: Final = 1.0  # retry delay when full; capacity frees up as soon as any request ends
BACKGROUND_SHARE: Final = 0.5  # of the requests and their memory; above this, background requests are rejected


class Admission:
    """Keeps the open requests within the gateway's and their tenants' limits. `on_full` is called for each that its memory rejects."""

    def __init__(self, limits: GatewayLimits, tenant_limits: SharedLimits, clock: Callable[[], float], on_full: Callable[[], None]) -> None:
        self.running: dict[ServedRequest, None] = {}  # oldest first
        self.request_memory = RequestMemory(limits.request_bytes, on_full)
        self.is_stopping = False
        self._limits = limits
        self._tenants = tenant_limits.tenants
        self._tenant_limits = tenant_limits
        self._clock = clock
        self._rate_turns: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()  # by tenant

    def is_background_caller(self) -> bool:
        """Return whether the present caller's key or tenant makes all its requests background work."""
        if (identity := caller.get()) is not None and identity.is_background:
            return True
        return self._tenants.is_enabled and self._tenants.limits(tenant_of_caller()).background

    def enter(self, served: ServedRequest) -> None:
        """Take a request, which must `leave` later. Raises NoCapacity, or ServerStopping for background work."""
        if served.is_background and self.is_stopping:
            raise ServerStopping(NAME)
        if len(self.running) >= self._limits.max_requests or (served.is_background and self._is_half_full()):
            kind = "background" if served.is_background else "concurrent"
            raise NoCapacity(f"{NAME} is at its limit for {kind} requests, with {len(self.running)} open", RETRY_S)
        self.running[served] = None

    def leave(self, served: ServedRequest) -> None:
        del self.running[served]

    def _is_half_full(self) -> bool:
        limits, held_bytes = self._limits, self.request_memory.bytes
        is_short_of_memory = len(self.running) > 0 and held_bytes > BACKGROUND_SHARE * limits.request_bytes
        return is_short_of_memory or len(self.running) >= BACKGROUND_SHARE * limits.max_requests

    def tenant_slot(self, served: ServedRequest) -> AbstractAsyncContextManager[None]:
        """Count a request against its tenant's limits for the duration of a block. Entering that raises TenantLimit."""
        if not self._tenants.is_enabled:
            return nullcontext()
        is_first_run = not served.replaces  # a translation or a fallback is the same request
        return self._tenant_limits.serving(served.tenant, is_background=served.is_background, takes_rate=is_first_run)

    async def wait_for_rate(self, served: ServedRequest) -> AsyncGenerator[Progress]:
        """Wait until a background request's tenant has some of its rate left, with a report each second.

        Raises NoCapacity at its wait limit or its timeout.
        """
        if not self._tenants.is_enabled or served.replaces:
            return
        limit_s = min(self._limits.background_wait_s, served.request.options.get("timeout_s") or math.inf)
        taking = asyncio.create_task(self._take_rate(served.tenant))
        try:
            while (waited_s := self._clock() - served.began_at) < limit_s:
                await asyncio.wait([taking], timeout=min(RETRY_S, limit_s - waited_s))
                if taking.done():
                    return
                yield Progress(Phase.QUEUED)
        finally:
            taking.cancel()
        raise background_timeout(waited_s)

    async def _take_rate(self, tenant: str) -> None:
        async with self._rate_turns.setdefault(tenant, asyncio.Lock()):
            while True:
                try:
                    return await self._tenant_limits.take_background_rate(tenant)
                except TenantLimit as limit:
                    await asyncio.sleep(min(RETRY_S, limit.retry_after_s))  # the limit may be raised meanwhile

    def stop(self) -> None:
        """Fail the HTTP health check, and end the background requests that wait. Other requests are still taken."""
        self.is_stopping = True
        for served in self.running:
            self.end_if_waiting(served)

    def end_if_waiting(self, served: ServedRequest) -> None:
        """End a background request that waits although the gateway is stopping, so that its client can send it to another."""
        if self.is_stopping and served.is_background and served.is_waiting and served.interrupt is not None:
            served.interrupt(ServerStopping(NAME))

    def end_background(self) -> None:
        """End the background requests whose clients have no output yet. Call this when the ports close, which they would prolong."""
        for served in self.running:
            if served.is_background and (served.request.is_joined or not served.tokens) and served.interrupt is not None:
                served.interrupt(ServerStopping(NAME))
