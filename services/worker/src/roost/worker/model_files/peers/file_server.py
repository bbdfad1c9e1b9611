"""Serve model files to other workers: the handlers of `Worker.FindFile` and `Worker.CopyFile`."""

import asyncio
import os
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

from roost.cluster.errors import InvalidField
from roost.v1 import worker_pb2
from roost.worker.checksums import has_stamp
from roost.worker.model_files.fetch_job import FetchJob
from roost.worker.model_files.peers.election import FileState
from roost.worker.model_files.store.model_store import ModelStore

PIECE_BYTES: Final = 512 * 1024  # small enough that a piece delays the tokens of running streams by under 1 ms
MAX_SENDING: Final = 4  # further copies wait
HEARTBEAT_S: Final = 1.0
READER_TIMEOUT_S: Final = 60.0

Write = Callable[[worker_pb2.CopyFileResponse], Awaitable[None]]


class FileServer:
    """Serves downloaded and verified model files to other workers. A caller's file key is only looked up, never used as a path.

    `offered` maps each key to its file. `pending` lists the files that this worker is downloading or about to download.
    """

    def __init__(self, store: ModelStore) -> None:
        self.offered: dict[str, Path] = {}
        self.pending: dict[str, tuple[FileState, FetchJob]] = {}
        self._store = store
        self._sending = asyncio.Semaphore(MAX_SENDING)

    def find(self, key: str) -> worker_pb2.FindFileResponse:
        """Return whether this worker has, or is downloading, the model file identified by `key`."""
        if (path := self.offered.get(key)) is not None and (pending := self.pending.get(key)) is not None:
            state, job = pending
            done_bytes, size_bytes = job.bytes_of(key)
            steps = job.steps if state is FileState.DOWNLOADING else 0
            wire_state = worker_pb2.FileState.ValueType(state.value)
            return worker_pb2.FindFileResponse(state=wire_state, steps=steps, done_bytes=done_bytes, size_bytes=size_bytes)
        is_present = path is not None and has_stamp(path)
        return worker_pb2.FindFileResponse(state=worker_pb2.FILE_STATE_PRESENT if is_present else worker_pb2.FILE_STATE_ABSENT)

    async def send(self, request: worker_pb2.CopyFileRequest, write: Write) -> None:
        """Stream a file: its header, then its pieces. Raises InvalidField unless this worker offers and has the file."""
        if (path := self.offered.get(request.key)) is None or not has_stamp(path):
            raise InvalidField("key", "is not a file that this worker has fetched for a model of its catalogue")
        try:
            await self._send(path, request, write)
        except (OSError, TimeoutError) as error:
            raise InvalidField("key", f"names a file that could not be sent: {str(error) or 'the caller stopped reading'}") from error

    async def _send(self, path: Path, request: worker_pb2.CopyFileRequest, write: Write) -> None:
        sha256 = await _with_heartbeats(self._store.recorded_sha256(path), write)
        slot = asyncio.ensure_future(self._sending.acquire())
        try:
            await _with_heartbeats(slot, write)
            with await asyncio.to_thread(path.open, "rb") as file:
                size_bytes = os.fstat(file.fileno()).st_size
                offset = request.offset if request.sha256 == sha256 and request.offset <= size_bytes else 0
                await write(worker_pb2.CopyFileResponse(header=worker_pb2.FileHeader(size_bytes=size_bytes, sha256=sha256, offset=offset)))
                file.seek(offset)
                while piece := await asyncio.to_thread(file.read, PIECE_BYTES):
                    async with asyncio.timeout(READER_TIMEOUT_S):
                        await write(worker_pb2.CopyFileResponse(piece=piece))
        finally:
            if slot.done() and not slot.cancelled():
                self._sending.release()


async def _with_heartbeats[T](work: Awaitable[T], write: Write) -> T:
    """Await `work`, and meanwhile write an empty message every second, so that the caller does not time out."""
    task = asyncio.ensure_future(work)
    try:
        while not (await asyncio.wait({task}, timeout=HEARTBEAT_S))[0]:
            await write(worker_pb2.CopyFileResponse())
        return task.result()
    finally:
        task.cancel()
