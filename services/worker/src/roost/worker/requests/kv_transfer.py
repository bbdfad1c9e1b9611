"""States of generations, from worker to worker: those that were handed over here are kept and sent, those that go on here are fetched.

Nothing depends on it but time: where no state comes, for whatever reason, the engine reads again what was told.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Final, Protocol

import grpc

from roost.cluster.errors import StateGone
from roost.service.errors import from_rpc_error
from roost.service.rpc.channels import open_channel
from roost.service.telemetry.logs import get_logger
from roost.service.tls import TlsFiles
from roost.v1 import scheduler_pb2, scheduler_pb2_grpc, worker_pb2, worker_pb2_grpc
from roost.worker.core.kv_store import LEASE_S, KvStore
from roost.worker.engines.interface import KvCache
from roost.worker.metrics import WorkerMetrics
from roost.worker.requests.generation import GenerationRequest
from roost.worker.requests.kv_chunks import BadKvCache, IncomingKvCache, Part, parts_of

LOOK_S: Final = 0.05  # how often it is looked whether the last one was fetched
STEP_S: Final = 3.0  # for each answer: one that is dead is noticed at once, and where all is slow reading again is slower still

Write = Callable[[Part], Awaitable[None]]
Coming = Awaitable[KvCache | None]
log = get_logger()


class SchedulerLink(Protocol):
    """One that this worker reports to, which knows where the others are."""

    @property
    def channel(self) -> grpc.aio.Channel | None: ...


class NotFetched(Exception):
    """Why no state comes."""


class KvTransfer:
    """State: what is kept. `tls`: how other workers are spoken to, None for plain text."""

    def __init__(
        self,
        node_id: str,
        deciders: Sequence[SchedulerLink],
        tls: TlsFiles | None,
        metrics: WorkerMetrics,
        *,
        clock: Callable[[], float],
        limit_bytes: int,
    ) -> None:
        self._node_id = node_id
        self._deciders = deciders
        self._tls = tls
        self._metrics = metrics
        self._clock = clock
        self._kept: KvStore[KvCache] = KvStore(limit_bytes)

    # --- of those that leave ----------------------------------------------------------------------

    @property
    def room_bytes(self) -> int:
        """How large the state of a generation that leaves may be."""
        return self._kept.room_bytes

    def keep(self, generation_id: bytes, state: KvCache) -> None:
        """Until it is fetched, or its lease ends."""
        self._kept.keep(generation_id, state, state.size_bytes, self._clock())

    def forget(self) -> None:
        """To be called now and then: what was not fetched in time goes."""
        self._kept.forget(self._clock())

    async def send(self, generation_id: bytes, write: Write) -> None:
        """All of it, within its lease. Raises StateGone."""
        now = self._clock()
        kept = self._kept.find(generation_id, now)
        if kept is None:
            raise StateGone(self._node_id)
        lease_s = kept.until - now
        try:
            async with asyncio.timeout(lease_s):
                for part in parts_of(kept.state, lease_s):
                    await write(part)
        except TimeoutError:
            raise StateGone(self._node_id) from None
        self._kept.drop(generation_id)
        self._metrics.state_travelled("sent", kept.size_bytes)

    async def wait_fetched(self) -> None:
        """Returns when nothing is kept any more, which takes a lease at most."""
        while self._kept:
            await asyncio.sleep(LOOK_S)
            self.forget()

    # --- of those that come -----------------------------------------------------------------------

    @asynccontextmanager
    async def coming(self, request: GenerationRequest) -> AsyncIterator[Coming | None]:
        """The state that the worker before left of it, fetched while the request waits; None where there is none to fetch."""
        before = request.generated
        if not (before.handed_over_by and before.ids and request.generation_id):
            yield None
            return
        fetching = asyncio.create_task(self._fetched(before.handed_over_by, request.generation_id), name="state of a generation")
        try:
            yield fetching
        finally:
            fetching.cancel()
            await asyncio.wait({fetching})

    async def _fetched(self, worker_id: str, generation_id: bytes) -> KvCache | None:
        """Whatever goes wrong costs the time that it took, LEASE_S at most, and no more."""
        result, why = "fetched", ""
        try:
            async with asyncio.timeout(LEASE_S):
                return await self._fetch(worker_id, generation_id)
        except StateGone as error:
            result, why = "gone", str(error)
        except (NotFetched, BadKvCache, TimeoutError) as error:
            result, why = "failed", str(error) or "it took too long"
        except grpc.aio.AioRpcError as error:
            refusal = from_rpc_error(error)
            result, why = "gone" if isinstance(refusal, StateGone) else "failed", str(refusal)
        finally:
            self._metrics.state_fetched(result)
        log.info("state_not_fetched", worker=worker_id, why=why)
        return None

    async def _fetch(self, worker_id: str, generation_id: bytes) -> KvCache:
        if worker_id == self._node_id:  # it goes on where it was
            kept = self._kept.find(generation_id, self._clock())
            if kept is None:
                raise StateGone(self._node_id)
            self._kept.drop(generation_id)
            return kept.state
        async with open_channel(await self._address_of(worker_id), tls=self._tls, has_retries=False) as channel:
            call = worker_pb2_grpc.WorkerStub(channel).ExportState(worker_pb2.ExportStateRequest(generation_id=generation_id))
            try:
                return await self._receive(call)
            finally:
                call.cancel()

    async def _receive(self, call: grpc.aio.UnaryStreamCall[worker_pb2.ExportStateRequest, Part]) -> KvCache:
        incoming = IncomingKvCache(await _next(call))
        if not self._kept.reserve(incoming.size_bytes):
            raise NotFetched(f"there is no room for {incoming.size_bytes} bytes (state_memory)")
        try:
            while True:
                state = incoming.add(await _next(call))
                if state is not None:
                    self._metrics.state_travelled("received", incoming.size_bytes)
                    return state
        finally:
            self._kept.release(incoming.size_bytes)

    async def _address_of(self, worker_id: str) -> str:
        """As a decider knows it, and not as the caller might say: nobody has this worker call somewhere else. Raises NotFetched."""
        request = scheduler_pb2.GetClusterStateRequest(worker=worker_id)
        for decider in self._deciders:
            if decider.channel is not None:
                state = await scheduler_pb2_grpc.SchedulerStub(decider.channel).GetClusterState(request, timeout=STEP_S)
                if state.workers:
                    return state.workers[0].report.peer_address or state.workers[0].report.address
        raise NotFetched(f"no decider knows where {worker_id} is")

    def __repr__(self) -> str:
        return f"<States {self._kept!r}>"


async def _next(call: grpc.aio.UnaryStreamCall[worker_pb2.ExportStateRequest, Part]) -> Part:
    """Raises NotFetched where none comes."""
    async with asyncio.timeout(STEP_S):
        part = await call.read()
    if not isinstance(part, Part):
        raise NotFetched("the call ended before the state did")
    return part
