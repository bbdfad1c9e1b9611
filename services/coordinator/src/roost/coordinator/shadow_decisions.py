"""How well the cluster would be served without its coordinator: of a few requests a sidecar is asked, too, where it would send them.

Its answer is priced by the coordinator's view, which hears from each worker directly, beside the answer that the coordinator itself would
give at the same moment. So it tells what older news cost a decision, as far as the coordinator can know; not what the request itself has
waited, nor that the coordinator was right. A sidecar that decided would remember what it decided, and is a little better than this says.

State: when the last request was made that a sidecar was asked about. Nobody waits for any of this, and nothing is counted or reserved.
"""

from __future__ import annotations

import asyncio
import random
from dataclasses import replace
from typing import Final

import grpc

from roost.cluster.errors import RoostError
from roost.coordinator.metrics import CoordinatorMetrics
from roost.placement.decision import Decision
from roost.placement.explain.regret import regret_s
from roost.placement.request import PlacementRequest
from roost.service.codec.decisions import request_to_wire
from roost.service.process.startup import CannotStart
from roost.service.rpc.channels import open_channel
from roost.service.scheduler.shell import DeciderShell
from roost.service.scheduler.sidecars import Sidecars
from roost.service.tls import TlsFiles
from roost.v1 import scheduler_pb2_grpc

EVERY_S: Final = 1.0  # a question takes some milliseconds of processor time: bench/bench_regret.py
ANSWER_S: Final = 1.0


class ShadowDecisions:
    """Must be used from one event loop. Asks nobody while no worker tells of a sidecar, or no decisions are remembered."""

    def __init__(self, shell: DeciderShell, sidecars: Sidecars, metrics: CoordinatorMetrics, *, tls: TlsFiles | None) -> None:
        self._shell = shell
        self._sidecars = sidecars
        self._metrics = metrics
        self._tls = tls
        self._seen_until = -1.0

    async def run(self) -> None:
        """Asks of the last request each EVERY_S in which there was one."""
        while True:
            await asyncio.sleep(EVERY_S)
            request = self._latest()
            if request is not None:
                await self.ask(request)

    def _latest(self) -> PlacementRequest | None:
        """The last request that got a worker, unless that was looked at before."""
        records = self._shell.decider.records
        if records is None or not self._sidecars.version:
            return None
        for last in records.latest(1):
            if last.decided_at > self._seen_until and isinstance(last.result, Decision):
                self._seen_until = last.decided_at
                return last.request
        return None

    async def ask(self, request: PlacementRequest) -> None:
        """Compares what both would do with such a request now. Needs a sidecar that is told of."""
        address = random.choice(self._sidecars.peer_addresses())  # noqa: S311  # each in its turn; and no draw of the decider's own
        request = replace(request, may_queue=False, deadline_s=0.0, tenant=None, asked_priority=0)
        wire = request_to_wire(request)
        wire.dry_run = True
        try:
            async with open_channel(address, tls=self._tls, has_retries=False) as channel:
                theirs = await scheduler_pb2_grpc.SchedulerStub(channel).Schedule(wire, timeout=ANSWER_S)
            ours = self._shell.preview(request)
        except (grpc.aio.AioRpcError, CannotStart, RoostError):  # either has no worker now, or it cannot be reached
            self._metrics.not_compared()
            return
        self._metrics.compared(regret_s(self._shell.placer, request, ours.worker_id, theirs.worker_id))
