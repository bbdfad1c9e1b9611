"""Find out whether the worker of a call has a revoked certificate.

A client outside the cluster has no list of revoked certificates, so it asks the schedulers about the worker's name. If that was ever
revoked, the certificate shows whether the worker has joined again since. grpcio does not show it, so that takes a separate handshake.
"""

import asyncio
from collections.abc import Iterable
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

POLL_S: Final = 2.0  # for each worker with a call that has run this long
ASK_TIMEOUT_S: Final = 3.0
HANDSHAKE_TIMEOUT_S: Final = 10.0
ASKED_SIDECARS: Final = 2  # one may be on the removed machine
MAX_FAILED_HANDSHAKES: Final = 3  # in a row; a removed worker must not get by through refusing them


class RevokedWorkers:
    """What a client knows of its workers' revocations. Raises CannotStart if the CA's list beside `tls.authority` is damaged."""

    def __init__(self, schedulers: SchedulerPool[Target], to_schedulers: ChannelCache, tls: TlsFiles) -> None:
        self._schedulers = schedulers
        self._to_schedulers = to_schedulers
        self._tls = tls
        self._own_list = revoked_by(tls.authority)
        self._cutoffs: dict[str, int] = {}  # by worker, as schedulers have given them
        self._ask_at: dict[str, float] = {}
        self._renewed: set[tuple[str, str, int]] = set()  # worker, address and cutoff at which a later certificate was seen

    async def is_revoked(self, worker_id: str, address: str, channel: grpc.aio.Channel) -> bool | None:
        """Return whether the worker is known to be revoked, or None if its name was and it shows no certificate. It asks no scheduler."""
        cutoff = max(self._cutoffs.get(worker_id, 0), self._own_list.cutoff(f"worker/{worker_id}") if self._own_list else 0)
        if not cutoff or (worker_id, address, cutoff) in self._renewed:
            return False
        certificate = await self._certificate(address, channel)
        if certificate is None:
            return None
        if certificate.not_before > cutoff:
            self._renewed.add((worker_id, address, cutoff))
        return certificate.not_before <= cutoff

    async def wait_revoked(self, worker_id: str, address: str, channel: grpc.aio.Channel) -> None:
        """Wait until the worker is revoked. All calls to one worker share the questions to the schedulers."""
        failed_handshakes = 0
        while failed_handshakes < MAX_FAILED_HANDSHAKES:
            await asyncio.sleep(POLL_S)
            await self._refresh(worker_id)
            if is_revoked := await self.is_revoked(worker_id, address, channel):
                return
            failed_handshakes = failed_handshakes + 1 if is_revoked is None else 0

    async def _certificate(self, address: str, channel: grpc.aio.Channel) -> PeerCertificate | None:
        certificate: PeerCertificate | None = None
        if (connection := getattr(channel, "connection", None)) is not None:  # the worker has dialled out
            certificate = connection.certificate
        else:
            host, _, port = address.rpartition(":")
            with suppress(OSError, ValueError):
                async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
                    certificate = peer_certificate(await certificate_at(host.strip("[]"), int(port), self._tls))
        return certificate

    async def _refresh(self, worker_id: str) -> None:
        """Take a coordinator's word for the worker's cutoff. Without one, any sidecar may raise it."""
        now = asyncio.get_running_loop().time()
        if now < self._ask_at.get(worker_id, 0.0):
            return
        self._ask_at[worker_id] = now + POLL_S / 2
        configured = self._schedulers.coordinators
        responses = await self._ask(configured, worker_id)
        if central := [each.cutoff for each in responses if each.plane == PLANE_CENTRAL]:
            self._cutoffs[worker_id] = max(central)
            return
        responses += await self._ask([each for each in self._schedulers if each not in configured][:ASKED_SIDECARS], worker_id)
        self._cutoffs[worker_id] = max([self._cutoffs.get(worker_id, 0), *(each.cutoff for each in responses)])

    async def _ask(self, schedulers: Iterable[Target], worker_id: str) -> list[GetRevocationResponse]:
        async def ask(scheduler: Target) -> GetRevocationResponse:
            with suppress(grpc.aio.AioRpcError):  # a running response needs no scheduler
                async with self._to_schedulers.lease(str(scheduler)) as channel:
                    return await SchedulerStub(channel).GetRevocation(GetRevocationRequest(worker_id=worker_id), timeout=ASK_TIMEOUT_S)
            return GetRevocationResponse()

        return await asyncio.gather(*map(ask, schedulers))
