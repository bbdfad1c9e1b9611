"""Transfer KV caches between workers when streams migrate.

This is only an optimisation: if a transfer fails, the next worker repeats the prefill.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from typing import Final, Protocol

import grpc

from roost.cluster.errors import StateGone
from roost.cluster.reach import NO_INBOUND
from roost.infra.errors import from_rpc_error
from roost.infra.peer_network import address_for_worker
from roost.infra.rpc.channels import open_channel
from roost.infra.telemetry.logs import get_logger
from roost.infra.tls import TlsFiles
from roost.v1 import scheduler_pb2, scheduler_pb2_grpc, worker_pb2, worker_pb2_grpc
from roost.worker.core.kv_store import KV_TTL_S, KvStore
from roost.worker.engines.interface import KvCache
from roost.worker.metrics import WorkerMetrics
from roost.worker.requests.generation import GenerationRequest
from roost.worker.requests.kv_chunks import BadKvCache, IncomingKvCache, Part, split_kv_cache

POLL_INTERVAL_S: Final = 0.05  # interval for polling whether all KV caches were fetched
MESSAGE_TIMEOUT_S: Final = 3.0  # generous, since a dead peer fails immediately and a prefill is slower than a slow transfer

Write = Callable[[Part], Awaitable[None]]
PendingKvCache = Awaitable[KvCache | None]
log = get_logger()


class SchedulerLink(Protocol):
    """A link to a scheduler, used to resolve other workers' addresses."""

    @property
    def channel(self) -> grpc.aio.Channel | None: ...


class KvFetchFailed(Exception):
    """A KV cache could not be fetched."""


class KvTransfer:
    """Serves outgoing KV caches and fetches incoming ones. `tls` is for connections to other workers; None means plaintext."""

    def __init__(
        self,
        node_id: str,
        schedulers: Sequence[SchedulerLink],
        tls: TlsFiles | None,
        metrics: WorkerMetrics,
        *,
        clock: Callable[[], float],
        limit_bytes: int,
    ) -> None:
        self._node_id = node_id
        self._schedulers = schedulers
        self._tls = tls
        self._metrics = metrics
        self._clock = clock
        self._store: KvStore[KvCache] = KvStore(limit_bytes)

    # --- outgoing ---

    @property
    def free_bytes(self) -> int:
        """The bytes still free for KV caches that wait here until another worker fetches them."""
        return self._store.free_bytes

    def put(self, generation_id: bytes, state: KvCache) -> None:
        """Store a migrating generation's KV cache until the next worker fetches it or KV_TTL_S has passed."""
        self._store.put(generation_id, state, state.size_bytes, self._clock())

    def expire(self) -> None:
        """Drop expired KV caches. Call this periodically."""
        self._store.expire(self._clock())

    async def send(self, generation_id: bytes, write: Write) -> None:
        """Stream a stored KV cache through `write`, then drop it. Raises StateGone if it is missing or expires."""
        now = self._clock()
        entry = self._store.find(generation_id, now)
        if entry is None:
            raise StateGone(self._node_id)
        lease_s = entry.until - now
        try:
            async with asyncio.timeout(lease_s):
                for part in split_kv_cache(entry.state, lease_s):
                    await write(part)
        except TimeoutError:
            raise StateGone(self._node_id) from None
        self._store.drop(generation_id)
        self._metrics.record_kv_bytes("sent", entry.size_bytes)

    async def wait_fetched(self) -> None:
        """Wait until every stored KV cache is fetched or expired, which takes at most KV_TTL_S."""
        while self._store:
            await asyncio.sleep(POLL_INTERVAL_S)
            self.expire()

    # --- incoming ---

    def prefetch(self, request: GenerationRequest) -> AbstractAsyncContextManager[PendingKvCache | None]:
        """Fetch the request's KV cache from its previous worker in the background. Yield the task, or None if there is nothing to fetch."""
        before = request.generated
        if not (before.handed_over_by and before.tokens and request.generation_id):
            return nullcontext()
        return self._fetching(before.handed_over_by, request.generation_id)

    @asynccontextmanager
    async def _fetching(self, worker_id: str, generation_id: bytes) -> AsyncIterator[PendingKvCache]:
        fetching = asyncio.create_task(self._try_fetch(worker_id, generation_id), name="KV cache fetch")
        try:
            yield fetching
        finally:
            fetching.cancel()
            await asyncio.wait({fetching})

    async def _try_fetch(self, worker_id: str, generation_id: bytes) -> KvCache | None:
        """Fetch a KV cache within KV_TTL_S. On failure, log the cause and return None."""
        result, why = "fetched", ""
        try:
            async with asyncio.timeout(KV_TTL_S):
                return await self._fetch(worker_id, generation_id)
        except StateGone as error:
            result, why = "gone", str(error)
        except (KvFetchFailed, BadKvCache, TimeoutError) as error:
            result, why = "failed", str(error) or "the fetch timed out"
        except grpc.aio.AioRpcError as error:
            rejection = from_rpc_error(error)
            result, why = "gone" if isinstance(rejection, StateGone) else "failed", str(rejection)
        finally:
            self._metrics.record_kv_fetch(result)
        log.info("state_not_fetched", worker=worker_id, why=why)
        return None

    async def _fetch(self, worker_id: str, generation_id: bytes) -> KvCache:
        if worker_id == self._node_id:  # the generation resumes on the same worker
            entry = self._store.find(generation_id, self._clock())
            if entry is None:
                raise StateGone(self._node_id)
            self._store.drop(generation_id)
            return entry.state
        async with open_channel(await self._address_of(worker_id), tls=self._tls, has_retries=False, is_bulk=True) as channel:
            call = worker_pb2_grpc.WorkerStub(channel).ExportState(worker_pb2.ExportStateRequest(generation_id=generation_id))
            try:
                return await self._receive(call)
            finally:
                call.cancel()

    async def _receive(self, call: grpc.aio.UnaryStreamCall[worker_pb2.ExportStateRequest, Part]) -> KvCache:
        incoming = IncomingKvCache(await _next(call))
        if not self._store.reserve(incoming.size_bytes):
            raise KvFetchFailed(f"a KV cache of {incoming.size_bytes} bytes does not fit; raise state_memory")
        try:
            while True:
                state = incoming.add(await _next(call))
                if state is not None:
                    self._metrics.record_kv_bytes("received", incoming.size_bytes)
                    return state
        finally:
            self._store.release(incoming.size_bytes)

    async def _address_of(self, worker_id: str) -> str:
        """Look up a worker's address at a scheduler, so that clients cannot make this worker dial arbitrary hosts. Raises KvFetchFailed."""
        request = scheduler_pb2.GetClusterStateRequest(worker=worker_id)
        for scheduler in self._schedulers:
            if scheduler.channel is not None:
                state = await scheduler_pb2_grpc.SchedulerStub(scheduler.channel).GetClusterState(request, timeout=MESSAGE_TIMEOUT_S)
                if state.workers and state.workers[0].report.reach in NO_INBOUND:
                    raise KvFetchFailed(f"{worker_id} accepts no connections")
                if state.workers:
                    return address_for_worker(state.workers[0].report)
        raise KvFetchFailed(f"no scheduler has an address for {worker_id}")


async def _next(call: grpc.aio.UnaryStreamCall[worker_pb2.ExportStateRequest, Part]) -> Part:
    """Read the next message within MESSAGE_TIMEOUT_S. Raises KvFetchFailed if the stream ends."""
    async with asyncio.timeout(MESSAGE_TIMEOUT_S):
        part = await call.read()
    if not isinstance(part, Part):
        raise KvFetchFailed("the stream ended before the KV cache was complete")
    return part
