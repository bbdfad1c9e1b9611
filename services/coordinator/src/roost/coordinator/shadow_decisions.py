"""Measure how much worse the gossip sidecars would route than the coordinator, by sending them sampled requests as dry runs.

Both choices of worker are scored with the coordinator's fresher state, so the result is an estimate, not measured latency. It is slightly
pessimistic, because an active sidecar would also know its own recent decisions. Sampling does not affect real requests.
"""

import asyncio
import random
from dataclasses import replace
from typing import Final

import grpc

from roost.cluster.decision import Decision
from roost.cluster.errors import RoostError
from roost.cluster.request import PlacementRequest
from roost.coordinator.metrics import CoordinatorMetrics
from roost.placement.explain.regret import regret_s
from roost.scheduler.shell import DeciderShell
from roost.scheduler.sidecars import Sidecars
from roost.service.codec.decisions import request_to_wire
from roost.service.process.startup import CannotStart
from roost.service.rpc.channels import open_channel
from roost.service.telemetry.logs import get_logger
from roost.service.tls import TlsFiles
from roost.v1 import scheduler_pb2_grpc

SAMPLE_INTERVAL_S: Final = 1.0  # one comparison takes a few ms of CPU time
CALL_TIMEOUT_S: Final = 1.0


class ShadowDecisions:
    """Compares a sample of the coordinator's routing decisions with the decisions that a gossip sidecar would make."""

    def __init__(self, shell: DeciderShell, sidecars: Sidecars, metrics: CoordinatorMetrics, *, tls: TlsFiles | None) -> None:
        self._shell = shell
        self._sidecars = sidecars
        self._metrics = metrics
        self._tls = tls
        self._seen_until = -1.0

    async def run(self) -> None:
        """Every SAMPLE_INTERVAL_S until cancelled, compare how a gossip sidecar and the coordinator would route the latest request."""
        while True:
            await asyncio.sleep(SAMPLE_INTERVAL_S)
            request = self._latest()
            if request is not None:
                try:
                    await self.compare(request)
                except Exception:  # noqa: BLE001 - a failed measurement must not stop the coordinator
                    get_logger().exception("sidecar_comparison_failed")
                    self._metrics.record_failed_comparison()

    def _latest(self) -> PlacementRequest | None:
        """Return the request that the coordinator routed most recently, unless it was rejected or has already been compared."""
        records = self._shell.decider.records
        if records is None or not self._sidecars.version:
            return None
        for last in records.latest(1):
            if last.decided_at > self._seen_until and isinstance(last.result, Decision) and not last.request.is_background:
                self._seen_until = last.decided_at
                return last.request
        return None

    async def compare(self, request: PlacementRequest) -> None:
        """Dry-run a request on the coordinator and on a random gossip sidecar, and record how much worse the sidecar's choice is."""
        address = random.choice(self._sidecars.peer_addresses())  # noqa: S311  # leaves the scheduler's own RNG untouched
        # Under the request's own id, `roost explain` would show the sidecar's dry run as one of its decisions.
        request = replace(request, request_id="", may_queue=False, deadline_s=0.0, tenant=None, requested_priority=0)
        wire = request_to_wire(request)
        wire.dry_run = True
        try:
            async with open_channel(address, tls=self._tls, has_retries=False) as channel:
                theirs = await scheduler_pb2_grpc.SchedulerStub(channel).Schedule(wire, timeout=CALL_TIMEOUT_S)
            ours = self._shell.preview(request)
        except grpc.aio.AioRpcError, CannotStart, RoostError:  # no worker is available, or the sidecar is unreachable
            self._metrics.record_failed_comparison()
            return
        self._metrics.compared(regret_s(self._shell.placer, request, ours.worker_id, theirs.worker_id))
