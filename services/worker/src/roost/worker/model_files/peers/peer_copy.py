"""Get model files from other workers (peers), so that a cluster downloads each file once."""

from __future__ import annotations

import asyncio
import errno
import random
import re
import shutil
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping
from concurrent.futures import CancelledError, wait
from contextlib import AsyncExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

import grpc

from roost.cluster.sizes import format_size
from roost.service.process.startup import CannotStart
from roost.service.rpc.channels import open_channel
from roost.service.telemetry.logs import get_logger
from roost.service.tls import TlsFiles
from roost.v1 import worker_pb2, worker_pb2_grpc
from roost.worker.checksums import hash_file
from roost.worker.model_files.fetch_job import BadCopy, Cancelled, FetchAborted, FetchJob, WantedFile
from roost.worker.model_files.peers.election import DownloadElection, FileState, PeerFile
from roost.worker.model_files.peers.file_server import FileServer
from roost.worker.model_files.peers.uploads import ReadPart, UploadReader

CALL_TIMEOUT_S: Final = 3.0
PEER_STALL_S: Final = 30.0  # without progress, after which another worker takes over from a peer; at most half of --fetch-stall
POLL_S: Final = 0.2
MAX_CONCURRENT_CALLS: Final = 32
COPY_PREFIX: Final = "copy-"  # a partial copy is named after the SHA-256 of the whole, so that any peer with that file can resume it

_SHA256: Final = re.compile(r"[0-9a-f]{64}")
_STATES: Final = {state.value: state for state in FileState}
_ABSENT: Final = PeerFile(FileState.ABSENT)

Copy = tuple[Path, str]  # a verified file and its SHA-256
log = get_logger()


class PeerCopier:
    """Copies model files from other workers over gRPC, on the event loop that creates it. `list_peers` gives their addresses by name."""

    def __init__(
        self,
        name: str,
        list_peers: Callable[[], Awaitable[Mapping[str, str]]],
        server: FileServer,
        tls: TlsFiles | None,
        uploads: UploadReader | None = None,
    ) -> None:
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
                                channel = await channels.enter_async_context(open_channel(address, tls=self._tls, has_retries=False))
                                stubs[peer] = worker_pb2_grpc.WorkerStub(channel)
                polled = stubs if election.state is FileState.CLAIMED else {peer: stubs[peer] for peer in awaited}
                awaited = election.update(await _survey(polled, wanted.key), time.monotonic())
                self._server.pending[wanted.key] = election.state, job
                job.step()  # the election gives up on stalled peers
                if election.state is FileState.DOWNLOADING:
                    return await self._copy_upload(self._uploads, wanted, job) if wanted.upload and self._uploads else None
                if not awaited:
                    continue
                peer, file = random.choice(list(awaited.items()))  # noqa: S311 - spreads the load
                if file.state is not FileState.PRESENT:
                    if file.state is FileState.DOWNLOADING:
                        job.is_representative = False
                        job.set_bytes(wanted.key, file.done_bytes, file.size_bytes)
                    await asyncio.sleep(POLL_S)
                elif (copy := await self._try_copy(peer, stubs[peer], wanted, job)) is not None:
                    return copy
                else:
                    election.exclude(peer)
        raise Cancelled

    async def _copy_upload(self, uploads: UploadReader, wanted: WantedFile, job: FetchJob) -> Copy:
        job.report(f"{job.name}: copying {wanted.key.rpartition('/')[2]} from the coordinator")
        return await uploads.read(
            wanted.upload, lambda: _resuming(wanted).offset, lambda read: _receive(read, _resuming(wanted), wanted, job)
        )

    async def _try_copy(self, peer: str, stub: worker_pb2_grpc.WorkerAsyncStub, wanted: WantedFile, job: FetchJob) -> Copy | None:
        """Copy a file from one other worker. Return None if that worker fails. Raises FetchAborted or OSError for a local disk problem."""
        job.report(f"{job.name}: copying {wanted.key.rpartition('/')[2]} from {peer}")
        call = stub.CopyFile(request := _resuming(wanted))
        try:
            return await _receive(call.read, request, wanted, job)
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


def _resuming(wanted: WantedFile) -> worker_pb2.CopyFileRequest:
    request = worker_pb2.CopyFileRequest(key=wanted.key)
    if (partial := next(wanted.staging.glob(f"{COPY_PREFIX}*"), None)) is not None:
        request.sha256, request.offset = partial.name.removeprefix(COPY_PREFIX), partial.stat().st_size
    return request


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


async def _receive(read: ReadPart, request: worker_pb2.CopyFileRequest, wanted: WantedFile, job: FetchJob) -> Copy:
    """Write a CopyFile stream to the staging folder and verify it. Raises BadCopy, AioRpcError, TimeoutError, FetchAborted, OSError."""
    while not (message := await _next(read, job)).HasField("header"):
        job.step()  # the peer is hashing the file, or serving other workers
    header = message.header
    if not _SHA256.fullmatch(header.sha256) or wanted.sha256 not in ("", header.sha256):
        raise BadCopy(f"its file has sha256 {header.sha256[:64]}; the catalogue specifies {wanted.sha256 or 'none'}")
    if header.offset and (header.offset, header.sha256) != (request.offset, request.sha256):
        raise BadCopy(f"it resumed at byte {header.offset}")
    path, done_bytes = wanted.staging / f"{COPY_PREFIX}{header.sha256}", header.offset
    if not done_bytes:
        await asyncio.to_thread(shutil.rmtree, wanted.staging, ignore_errors=True)
    await asyncio.to_thread(wanted.reserve, header.size_bytes - done_bytes)
    wanted.staging.mkdir(exist_ok=True)
    with path.open("ab") as file:
        while done_bytes < header.size_bytes:
            piece = (await _next(read, job)).piece
            if not 0 < len(piece) <= header.size_bytes - done_bytes:
                raise BadCopy(f"it sent a piece of {len(piece)} bytes at byte {done_bytes} of {header.size_bytes}")
            await asyncio.to_thread(file.write, piece)
            done_bytes, job.peer_bytes = done_bytes + len(piece), job.peer_bytes + len(piece)
            job.set_bytes(wanted.key, done_bytes, header.size_bytes)
    if (found := await asyncio.to_thread(hash_file, path, job.step_or_stop)) != header.sha256:
        path.unlink()
        raise BadCopy(f"the copy has sha256 {found} instead of {header.sha256}")
    return path, found


async def _next(read: ReadPart, job: FetchJob) -> worker_pb2.CopyFileResponse:
    async with asyncio.timeout(min(PEER_STALL_S, job.stall_s / 2)):
        message = await read()
    if not isinstance(message, worker_pb2.CopyFileResponse):
        raise BadCopy("the stream ended before the file was complete")
    return message
