"""Find out whether the worker of a call has a revoked certificate.

A client outside the cluster has no list of revoked certificates, so it asks the schedulers about the worker's name. If that was ever
revoked, the certificate shows whether the worker has joined again since. grpcio does not show it, so that takes a separate handshake.
"""

import asyncio
import math
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

import grpc

from roost.client.transport.channels import ChannelCache
from roost.client.transport.targets import Target
from roost.flow.schedulers import SchedulerPool
from roost.service.auth.revocations import PeerCertificate, peer_certificate, revoked_by
from roost.service.rpc.tls_diagnosis import certificate_at
from roost.service.tls import TlsFiles
from roost.v1.scheduler_pb2 import PLANE_CENTRAL, GetRevocationRequest, GetRevocationResponse
from roost.v1.scheduler_pb2_grpc import SchedulerStub

POLL_S: Final = 2.0  # between two questions about a worker that is being called
CALL_DELAY_S: Final = 0.25  # the most that a call waits for the schedulers, if its worker has not been called lately
ASK_TIMEOUT_S: Final = 3.0
ASKED_SIDECARS: Final = 2  # one may be on the removed machine
HANDSHAKES: Final = 3  # that may fail before a worker is refused; a removed one must not get by through refusing them
HANDSHAKE_TIMEOUT_S: Final = 5.0

REVOKED: Final = "its certificate is revoked"
UNCHECKED: Final = "an earlier certificate of its name is revoked, and its present one could not be checked"


class RevokedWorkers:
    """What a client knows of its workers' revocations. Raises CannotStart if the CA's list beside `tls.authority` is damaged.

    `certificate` is the worker's, if its connection shows it.
    """

    def __init__(self, schedulers: SchedulerPool[Target], to_schedulers: ChannelCache, tls: TlsFiles) -> None:
        self._schedulers = schedulers
        self._to_schedulers = to_schedulers
        self._tls = tls
        self._own_list = revoked_by(tls.authority)
        self._cutoffs: dict[str, int] = {}  # by worker, as schedulers have given them
        self._asked_at: dict[str, float] = {}
        self._refreshes: dict[str, asyncio.Task[None]] = {}  # the latest of each worker
        self._handshakes: dict[tuple[str, int], asyncio.Task[str]] = {}  # by address and cutoff; only those that passed are kept

    async def check(self, worker_id: str, address: str, certificate: PeerCertificate | None) -> str:
        """Return why the worker must not be called, or ""."""
        now, asked_at = asyncio.get_running_loop().time(), self._asked_at.get(worker_id, -math.inf)
        refresh = self._refreshes.get(worker_id)
        if now - asked_at >= POLL_S and (refresh is None or refresh.done()):
            self._asked_at[worker_id] = now
            self._refreshes[worker_id] = asyncio.create_task(self._refresh(worker_id))
            if now - asked_at > 2 * POLL_S:
                await asyncio.wait({self._refreshes[worker_id]}, timeout=CALL_DELAY_S)
        cutoff = max(self._cutoffs.get(worker_id, 0), self._own_list.cutoff(f"worker/{worker_id}") if self._own_list else 0)
        if not cutoff:
            return ""
        if certificate is not None:
            return REVOKED if certificate.not_before <= cutoff else ""
        if (address, cutoff) not in self._handshakes:
            self._handshakes[address, cutoff] = asyncio.create_task(self._check_by_handshake(address, cutoff))
        if why := await asyncio.shield(self._handshakes[address, cutoff]):
            self._handshakes.pop((address, cutoff), None)
        return why

    async def watch(self, worker_id: str, address: str, certificate: PeerCertificate | None, is_over: Callable[[], bool]) -> str:
        """Repeat `check` during a call. Return why the call must be left, or "" once it is over."""
        while True:
            await asyncio.sleep(POLL_S)
            if is_over():
                return ""
            if why := await self.check(worker_id, address, certificate):
                return why

    async def close(self) -> None:
        """End the questions and handshakes that are under way."""
        if running := {task for task in (*self._refreshes.values(), *self._handshakes.values()) if task.cancel()}:
            await asyncio.wait(running)

    async def _check_by_handshake(self, address: str, cutoff: int) -> str:
        host, _, port = address.rpartition(":")
        for attempt in range(HANDSHAKES):
            await asyncio.sleep(attempt * CALL_DELAY_S)
            with suppress(OSError, ValueError):
                async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
                    certificate = peer_certificate(await certificate_at(host.strip("[]"), int(port), self._tls))
                return "" if certificate is not None and certificate.not_before > cutoff else REVOKED
        return UNCHECKED

    async def _refresh(self, worker_id: str) -> None:
        """Ask for the worker's cutoff. A coordinator's answer replaces the known one, whereas a sidecar's can only increase it."""
        configured = self._schedulers.coordinators
        responses = await self._ask(configured, worker_id)
        if central := [each.cutoff for each in responses.values() if each.plane == PLANE_CENTRAL]:
            self._cutoffs[worker_id] = max(central)
        else:
            responses |= await self._ask([each for each in self._schedulers if each not in configured][:ASKED_SIDECARS], worker_id)
            self._cutoffs[worker_id] = max([self._cutoffs.get(worker_id, 0), *(each.cutoff for each in responses.values())])
        for scheduler, response in responses.items():
            if response.cutoff < self._cutoffs[worker_id]:  # it would go on routing to the removed worker, as that one's own sidecar does
                self._schedulers.record_failure(scheduler, asyncio.get_running_loop().time())

    async def _ask(self, schedulers: Iterable[Target], worker_id: str) -> dict[Target, GetRevocationResponse]:
        responses: dict[Target, GetRevocationResponse] = {}

        async def ask(scheduler: Target) -> None:
            with suppress(grpc.aio.AioRpcError):  # a running response needs no scheduler
                async with self._to_schedulers.lease(str(scheduler)) as channel:
                    request = GetRevocationRequest(worker_id=worker_id)
                    responses[scheduler] = await SchedulerStub(channel).GetRevocation(request, timeout=ASK_TIMEOUT_S)

        await asyncio.gather(*map(ask, schedulers))
        return responses
