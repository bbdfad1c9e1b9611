"""Find out whether a worker that is called through grpcio has a revoked certificate.

grpcio does not show a caller the server's certificate, and a client outside the cluster has no list of revoked ones. So a scheduler is
asked about the worker's name. If that was ever revoked, a separate handshake shows whether the worker has had a new certificate since.
"""

import asyncio
from contextlib import suppress
from typing import Final

from roost.client.transport.cluster_caller import ClusterCaller
from roost.cluster.errors import RoostError
from roost.service.auth.revocations import peer_certificate, revoked_by
from roost.service.rpc.tls_diagnosis import certificate_at
from roost.service.tls import TlsFiles
from roost.v1.scheduler_pb2 import GetRevocationRequest
from roost.v1.scheduler_pb2_grpc import SchedulerStub

POLL_S: Final = 2.0  # for each worker with a call that has run this long
TIMEOUT_S: Final = 10.0  # for a scheduler's response, and for a handshake with a busy or distant worker


class RevokedWorkers:
    """What a client knows of its workers' revocations. Raises CannotStart if the CA's list beside `tls.authority` is damaged."""

    def __init__(self, schedulers: ClusterCaller, tls: TlsFiles) -> None:
        self._schedulers = schedulers
        self._tls = tls
        self._own_list = revoked_by(tls.authority)
        self._cutoffs: dict[str, int] = {}  # by worker, as schedulers have given them
        self._ask_at: dict[str, float] = {}
        self._renewed: set[tuple[str, str, int]] = set()  # worker, address and cutoff at which a later certificate was seen

    async def is_revoked(self, worker_id: str, address: str) -> bool:
        """Return whether the worker is known to be revoked. It asks no scheduler, so it delays only a name that was once revoked."""
        cutoff = max(self._cutoffs.get(worker_id, 0), self._own_list.cutoff(f"worker/{worker_id}") if self._own_list else 0)
        if not cutoff or (worker_id, address, cutoff) in self._renewed:
            return False
        host, _, port = address.rpartition(":")
        with suppress(OSError, ValueError):  # a worker that shows no certificate counts as revoked
            async with asyncio.timeout(TIMEOUT_S):
                certificate = peer_certificate(await certificate_at(host.strip("[]"), int(port), self._tls))
            if certificate is not None and certificate.not_before > cutoff:
                self._renewed.add((worker_id, address, cutoff))
                return False
        return True

    async def wait_revoked(self, worker_id: str, address: str) -> None:
        """Wait until the worker is revoked. All calls to one worker share the questions to the scheduler."""
        while True:
            await asyncio.sleep(POLL_S)
            await self._ask(worker_id)
            if await self.is_revoked(worker_id, address):
                return

    async def _ask(self, worker_id: str) -> None:
        now = asyncio.get_running_loop().time()
        if now < self._ask_at.get(worker_id, 0.0):
            return
        self._ask_at[worker_id] = now + POLL_S / 2
        with suppress(RoostError):  # a running response needs no scheduler
            request = GetRevocationRequest(worker_id=worker_id)
            response = await self._schedulers.call(lambda channel: SchedulerStub(channel).GetRevocation, request, timeout_s=TIMEOUT_S)
            self._cutoffs[worker_id] = max(response.cutoff, self._cutoffs.get(worker_id, 0))
