"""Probe failed schedulers with health checks, so that they are used again once they respond consistently."""

from __future__ import annotations

import asyncio
from typing import Final

import grpc

from roost.client.transport.channels import CannotConnect, ChannelCache, connect
from roost.client.transport.targets import Target
from roost.flow.config import SCHEDULER_FAILOVER_S
from roost.flow.schedulers import SchedulerPool

CHECK: Final = "/grpc.health.v1.Health/Check"
_SERVICE: Final = b"roost.v1.Scheduler"
# a HealthCheckRequest, pre-encoded because the client does not depend on its package
SCHEDULER: Final = bytes((0x0A, len(_SERVICE))) + _SERVICE
SERVING: Final = b"\x08\x01"  # HealthCheckResponse


class SchedulerProber:
    """Runs a background probing task while any scheduler is marked as failed."""

    def __init__(self, schedulers: SchedulerPool[Target], channels: ChannelCache) -> None:
        self._schedulers = schedulers
        self._channels = channels
        self._probing: asyncio.Task[None] | None = None

    def ensure_probing(self) -> None:
        """Start probing if a scheduler has failed and no probing task is running."""
        if self._schedulers.next_probe() is not None and (self._probing is None or self._probing.done()):
            self._probing = asyncio.create_task(self._probe(), name="scheduler probes")

    async def close(self) -> None:
        if self._probing is not None:
            self._probing.cancel()
            await asyncio.wait({self._probing})

    async def _probe(self) -> None:
        clock = asyncio.get_running_loop().time
        while (at := self._schedulers.next_probe()) is not None:
            await asyncio.sleep(max(0.0, at - clock()))
            await asyncio.gather(*map(self._probe_target, self._schedulers.to_probe(clock())))

    async def _probe_target(self, target: Target) -> None:
        clock = asyncio.get_running_loop().time
        if await self._is_serving(target):
            self._schedulers.record_success(target, clock())
        else:
            self._schedulers.record_failure(target, clock())

    async def _is_serving(self, target: Target) -> bool:
        """Return whether the scheduler reports SERVING. It does not while warming up or stopping."""
        address = str(target)
        async with self._channels.lease(address) as channel:
            check: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(CHECK)
            try:
                await connect(channel, SCHEDULER_FAILOVER_S)
                return await check(SCHEDULER, timeout=SCHEDULER_FAILOVER_S) == SERVING
            except CannotConnect:
                self._channels.forget(address)  # the next probe reconnects
                return False
            except grpc.aio.AioRpcError:
                return False
