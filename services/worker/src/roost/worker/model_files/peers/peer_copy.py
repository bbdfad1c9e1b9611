"""Get model files from other workers (peers), so that a cluster downloads each file once."""

import asyncio
import errno
import random
import shutil
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping
from concurrent.futures import CancelledError, wait
from contextlib import AsyncExitStack, contextmanager, suppress
from typing import Final, cast

import grpc

from roost.cluster.sizes import format_size
from roost.infra.process.startup import CannotStart
from roost.infra.rpc.channels import open_channel
from roost.infra.telemetry.logs import get_logger
from roost.infra.tls import TlsFiles
from roost.v1 import worker_pb2, worker_pb2_grpc
from roost.worker.model_files.fetch_job import BadCopy, Cancelled, FetchAborted, FetchJob, WantedFile
from roost.worker.model_files.peers.election import DownloadElection, FileState, PeerFile
from roost.worker.model_files.peers.file_server import FileServer
from roost.worker.model_files.peers.receiving import COPY_PREFIX, PEER_STALL_S, Copy, Outpaced, RateWatch, receive_file, resuming
from roost.worker.model_files.peers.sources import COORDINATOR, HUB, SourceRates
from roost.worker.model_files.peers.uploads import UploadReader

CALL_TIMEOUT_S: Final = 3.0
POLL_S: Final = 0.2
MAX_CONCURRENT_CALLS: Final = 32

_STATES: Final = {state.value: state for state in FileState}
_ABSENT: Final = PeerFile(FileState.ABSENT)

log = get_logger()


class PeerCopier:
    """Copies model files from other workers over gRPC, on the event loop that creates it.

    `list_peers` gives their addresses by name, and `hub_rate` this worker's measured download rate in bytes per second, or 0.0.
    """

    def __init__(
        self,
        name: str,
        list_peers: Callable[[], Awaitable[Mapping[str, str]]],
        server: FileServer,
        tls: TlsFiles | None,
        uploads: UploadReader | None = None,
        *,
        hub_rate: Callable[[], float] = lambda: 0.0,
    ) -> None:
        self._hub_rate = hub_rate
        self._rates = SourceRates()
        self._uploads = uploads
        self._name = name
        self._list_peers = list_peers
        self._server = server
        self._tls = tls
        self._loop = asyncio.get_running_loop()

    @contextmanager
    def obtain(self, wanted: WantedFile, job: FetchJob) -> Iterator[Copy | None]:
        """Try to copy a model file from another worker. Yield the copy, or None if the caller must download the file itself.

        This blocks, so do not call it from the event loop's thread.
        """
        future = asyncio.run_coroutine_threadsafe(self._obtain(wanted, job), self._loop)
        try:
            while not wait([future], POLL_S).done:
                if job.cancelled.is_set():
                    raise Cancelled
            if (copy := future.result()) is None:
                for partial in wanted.staging.glob(f"{COPY_PREFIX}*"):  # a download cannot continue a copy
                    partial.unlink()
            yield copy
        except CancelledError:  # the worker is stopping
            raise Cancelled from None
        finally:
            future.cancel()
            with suppress(RuntimeError):  # the loop has closed
                self._loop.call_soon_threadsafe(self._withdraw, wanted.key, job)

    def _withdraw(self, key: str, job: FetchJob) -> None:
        if key in self._server.pending and self._server.pending[key][1] is job:
            del self._server.pending[key]

    async def _obtain(self, wanted: WantedFile, job: FetchJob) -> Copy | None:
        """Copy the file from another worker, waiting if that one is still downloading it. Return None if this worker must download it."""
        election = DownloadElection(self._name, min(PEER_STALL_S, job.stall_s / 2))
        async with AsyncExitStack() as channels:
            stubs: dict[str, worker_pb2_grpc.WorkerAsyncStub] = {}
            awaited: Mapping[str, PeerFile] = {}
            while not job.cancelled.is_set():
                self._server.pending[wanted.key] = election.state, job
                if election.state is FileState.CLAIMED:  # the peers are listed after the claim, or 2 new workers could miss each other
                    for peer, address in (await self._list_peers()).items():
                        if peer not in stubs:
                            with suppress(CannotStart):  # an unreadable TLS file, which the link to the scheduler reports
                                channel = await channels.enter_async_context(
                                    open_channel(address, tls=self._tls, has_retries=False, is_bulk=True)
                                )
                                stubs[peer] = worker_pb2_grpc.WorkerStub(channel)
                polled = stubs if election.state is FileState.CLAIMED else {peer: stubs[peer] for peer in awaited}
                awaited = election.update(await _survey(polled, wanted.key), time.monotonic())
                self._server.pending[wanted.key] = election.state, job
                job.step()  # the election gives up on stalled peers
                if election.state is FileState.DOWNLOADING:
                    watch = RateWatch(self._rates, COORDINATOR, (), 0.0)
                    return await self._copy_upload(self._uploads, wanted, job, watch) if wanted.upload and self._uploads else None
                if not awaited:
                    continue
                file = next(iter(awaited.values()))
                if file.state is not FileState.PRESENT:
                    self._follow(wanted, job, awaited)
                    await asyncio.sleep(POLL_S)
                    continue
                holders = {peer: stubs[peer] for peer in random.sample(list(awaited), len(awaited))}  # spreads the load
                try:
                    copy = await self._copy_from_fastest(holders, election, wanted, job)
                except Outpaced:
                    self._server.pending[wanted.key] = FileState.DOWNLOADING, job
                    job.peers_sha256 = resuming(wanted).sha256
                    return None
                if copy is not None:
                    return copy
        raise Cancelled

    @staticmethod
    def _follow(wanted: WantedFile, job: FetchJob, awaited: Mapping[str, PeerFile]) -> None:
        """Show another worker's download as this job's progress."""
        for file in [each for each in awaited.values() if each.state is FileState.DOWNLOADING][:1]:
            job.is_representative = False
            job.set_bytes(wanted.key, file.done_bytes, file.size_bytes)

    async def _copy_from_fastest(
        self, holders: Mapping[str, worker_pb2_grpc.WorkerAsyncStub], election: DownloadElection, wanted: WantedFile, job: FetchJob
    ) -> Copy | None:
        """Copy a file, and change its source while another is much faster. Return None if all fail. Raises Outpaced for the hub."""
        sources = [*holders, *([COORDINATOR] if wanted.upload and self._uploads else [])]
        hub_rate = self._hub_rate() if wanted.is_downloadable else 0.0
        source = ""
        while sources:
            source = source or self._rates.fastest(sources, time.monotonic())
            watch = RateWatch(self._rates, source, sources, hub_rate)
            try:
                if source == COORDINATOR:
                    with suppress(FetchAborted):  # if the workers fail too, it is asked again
                        return await self._copy_upload(cast("UploadReader", self._uploads), wanted, job, watch)
                elif (copy := await self._try_copy(source, holders[source], wanted, job, watch)) is not None:
                    return copy
            except Outpaced as faster:
                log.info("copy_source_changed", model=job.name, old=source, new=faster.source)
                job.is_representative = False
                if faster.source == HUB:
                    raise
                source = faster.source
            else:
                election.exclude(source)
                sources.remove(source)
                source = ""
        return None

    async def _copy_upload(self, uploads: UploadReader, wanted: WantedFile, job: FetchJob, watch: RateWatch) -> Copy:
        job.report(f"{job.name}: copying {wanted.key.rpartition('/')[2]} from the coordinator")
        return await uploads.read(
            wanted.upload, lambda: resuming(wanted).offset, lambda read: receive_file(read, resuming(wanted), wanted, job, watch)
        )

    async def _try_copy(
        self, peer: str, stub: worker_pb2_grpc.WorkerAsyncStub, wanted: WantedFile, job: FetchJob, watch: RateWatch
    ) -> Copy | None:
        """Copy a file from one other worker. Return None if that worker fails. Raises FetchAborted or OSError for a local disk problem."""
        job.report(f"{job.name}: copying {wanted.key.rpartition('/')[2]} from {peer}")
        call = stub.CopyFile(request := resuming(wanted))
        try:
            return await receive_file(call.read, request, wanted, job, watch)
        except (grpc.aio.AioRpcError, BadCopy, TimeoutError) as error:
            why = error.details() if isinstance(error, grpc.aio.AioRpcError) else str(error) or "the peer stopped sending"
            log.warning("peer_copy_failed", model=job.name, worker=peer, why=why)
            job.is_representative = False
            return None
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
            await asyncio.to_thread(shutil.rmtree, wanted.staging, ignore_errors=True)  # do not leave the disk full
            why = f"the disk of {wanted.staging.parent} is full; removed the partial copy of {format_size(job.bytes_of(wanted.key)[0])}"
            raise FetchAborted(f"{why}. Free space with `roost models prune`") from error
        finally:
            call.cancel()


async def _survey(stubs: Mapping[str, worker_pb2_grpc.WorkerAsyncStub], key: str) -> dict[str, PeerFile | None]:
    """Ask the other workers whether they have the model file `key`, and return their replies by worker name.

    The reply is None after a timeout. Any other RPC error counts as not having the file.
    """
    limit = asyncio.Semaphore(MAX_CONCURRENT_CALLS)

    async def query(stub: worker_pb2_grpc.WorkerAsyncStub) -> PeerFile | None:
        try:
            async with limit:
                found = await stub.FindFile(worker_pb2.FindFileRequest(key=key), timeout=CALL_TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            return None if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED else _ABSENT
        return PeerFile(_STATES.get(found.state, FileState.ABSENT), found.steps, found.done_bytes, found.size_bytes)

    return dict(zip(stubs, await asyncio.gather(*map(query, stubs.values())), strict=True))
