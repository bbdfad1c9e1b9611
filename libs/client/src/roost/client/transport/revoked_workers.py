"""Find out whether the worker of a call has a revoked certificate.

A client outside the cluster has no list of revoked certificates, so it asks the schedulers about the worker's name. If that was ever
revoked, the certificate shows whether the worker has joined again since. grpcio does not show it, so that takes a separate handshake.
"""

import asyncio
import math
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

import grpc

from roost.client.transport.channels import ChannelCache
from roost.flow.schedulers import SchedulerPool, Target
from roost.infra.auth.revocations import PeerCertificate, peer_certificate, revoked_by
from roost.infra.rpc.tls_diagnosis import certificate_at
from roost.infra.tls import TlsFiles
from roost.v1.scheduler_pb2 import PLANE_CENTRAL, GetRevocationRequest
from roost.v1.scheduler_pb2_grpc import SchedulerStub

POLL_S: Final = 2.0  # between two questions about a worker that is being called
CALL_DELAY_S: Final = 0.25  # the most that a call waits for the schedulers, if its worker has not been called lately
ASK_TIMEOUT_S: Final = 3.0
ASKED_SCHEDULERS: Final = 3  # at a time; one may be on the removed machine
SKIP_S: Final = 6.0  # a scheduler that has not answered, so that others are asked and no call waits for it
HANDSHAKES: Final = 3  # that may fail before a worker is refused; a removed one must not get by through refusing them
HANDSHAKE_TIMEOUT_S: Final = 5.0

REVOKED: Final = "its certificate is revoked"
UNCHECKED: Final = "an earlier certificate of its name is revoked, and its present one could not be checked"


class _Question(NamedTuple):
    """One round of asking the schedulers about a worker. Calls wait for its answer until `wait_until`."""

    task: asyncio.Task[None]
    is_answered: asyncio.Event
    asked_at: float
    wait_until: float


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
        self._questions: dict[str, _Question] = {}  # the latest about each worker
        self._skipped_until: dict[Target, float] = {}
        self._handshakes: dict[tuple[str, int], asyncio.Task[str]] = {}  # by address and cutoff; only those that passed are kept

    async def wait_for_answer(self, worker_id: str) -> None:
        """Give the schedulers a moment to say whether the worker is revoked, unless they have been asked lately."""
        question = self._ask_if_due(worker_id)
        if not question.is_answered.is_set():
            with suppress(TimeoutError):
                async with asyncio.timeout_at(question.wait_until):
                    await question.is_answered.wait()

    async def check(self, worker_id: str, address: str, certificate: PeerCertificate | None) -> str:
        """Return why the worker must not be called, or ""."""
        self._ask_if_due(worker_id)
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
        if running := {task for task in (*(each.task for each in self._questions.values()), *self._handshakes.values()) if task.cancel()}:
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

    def _ask_if_due(self, worker_id: str) -> _Question:
        now, last = asyncio.get_running_loop().time(), self._questions.get(worker_id)
        if last is not None and (now < last.asked_at + POLL_S or not last.task.done()):
            return last
        is_stale = last is None or now > last.asked_at + 2 * POLL_S
        is_answered = asyncio.Event()
        task = asyncio.create_task(self._ask(worker_id, is_answered))
        self._questions[worker_id] = question = _Question(task, is_answered, now, now + CALL_DELAY_S if is_stale else now)
        return question

    async def _ask(self, worker_id: str, is_answered: asyncio.Event) -> None:
        """Ask for the worker's cutoff. A coordinator's answer replaces the known one, whereas a sidecar's can only increase it."""
        clock = asyncio.get_running_loop().time
        answers: dict[Target, int] = {}

        async def ask(scheduler: Target) -> None:
            try:
                async with self._to_schedulers.lease(str(scheduler)) as channel:
                    response = await SchedulerStub(channel).GetRevocation(GetRevocationRequest(worker_id=worker_id), timeout=ASK_TIMEOUT_S)
            except grpc.aio.AioRpcError:  # a running response needs no scheduler
                self._skipped_until[scheduler] = clock() + SKIP_S
                return
            answers[scheduler] = response.cutoff
            if response.plane == PLANE_CENTRAL:
                self._cutoffs[worker_id] = response.cutoff
                is_answered.set()

        responsive = [each for each in self._schedulers if self._skipped_until.get(each, -math.inf) <= clock()]
        await asyncio.gather(*map(ask, responsive[:ASKED_SCHEDULERS]))
        if not is_answered.is_set():
            self._cutoffs[worker_id] = max([self._cutoffs.get(worker_id, 0), *answers.values()])
            is_answered.set()
        for scheduler, cutoff in answers.items():
            if cutoff < self._cutoffs[worker_id]:  # it would go on routing to the removed worker, as that one's own sidecar does
                self._schedulers.record_failure(scheduler, clock())
