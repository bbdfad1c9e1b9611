"""Receive one model file from another worker or a coordinator: resume it, verify it, and measure its rate."""

import asyncio
import hashlib
import re
import shutil
import time
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, Final

from roost.v1 import worker_pb2
from roost.worker.checksums import BLOCK_BYTES
from roost.worker.model_files.fetch_job import BadCopy, Cancelled, FetchJob, WantedFile
from roost.worker.model_files.peers.sources import MEASURE_S, SourceRates
from roost.worker.model_files.peers.uploads import ReadPart

if TYPE_CHECKING:
    from _hashlib import HASH as Digest  # noqa: N811

PEER_STALL_S: Final = 30.0  # without progress, after which another worker takes over from a peer; at most half of --fetch-stall
COPY_PREFIX: Final = "copy-"  # a partial copy is named after the SHA-256 of the whole, so that any peer with that file can resume it
_SHA256: Final = re.compile(r"[0-9a-f]{64}")

Copy = tuple[Path, str]  # a verified file and its SHA-256


class Outpaced(Exception):
    """A copy is left for a faster source."""

    def __init__(self, source: str) -> None:
        super().__init__(source)
        self.source = source


class RateWatch:
    """Measures one copy, and compares its source with the others."""

    def __init__(self, rates: SourceRates, source: str, others: Sequence[str], hub_rate: float) -> None:
        self._rates = rates
        self._source = source
        self._others = others
        self._hub_rate = hub_rate
        self._start: tuple[float, int] | None = None

    def check(self, done_bytes: int, size_bytes: int) -> None:
        """Record the copy's progress. Raises Outpaced."""
        now = time.monotonic()
        began_at, first_bytes = self._start = self._start or (now, done_bytes)
        if now - began_at >= MEASURE_S:
            self._rates.record(self._source, (done_bytes - first_bytes) / (now - began_at), now)
        elif done_bytes > first_bytes or not self._rates.is_measured(self._source, now):
            return
        if faster := self._rates.better_than(self._source, self._others, self._hub_rate, (done_bytes, size_bytes), now):
            raise Outpaced(faster)


def resuming(wanted: WantedFile) -> worker_pb2.CopyFileRequest:
    request = worker_pb2.CopyFileRequest(key=wanted.key)
    if (partial := next(wanted.staging.glob(f"{COPY_PREFIX}*"), None)) is not None:
        request.sha256, request.offset = partial.name.removeprefix(COPY_PREFIX), partial.stat().st_size
    return request


async def receive_file(read: ReadPart, request: worker_pb2.CopyFileRequest, wanted: WantedFile, job: FetchJob, watch: RateWatch) -> Copy:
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
    with path.open("a+b") as file:
        digest = await asyncio.to_thread(_digest_so_far, file, done_bytes, job)
        while done_bytes < header.size_bytes:
            watch.check(done_bytes, header.size_bytes)
            piece = (await _next(read, job)).piece
            if not 0 < len(piece) <= header.size_bytes - done_bytes:
                raise BadCopy(f"it sent a piece of {len(piece)} bytes at byte {done_bytes} of {header.size_bytes}")
            await asyncio.to_thread(_append, file, digest, piece)
            done_bytes, job.peer_bytes = done_bytes + len(piece), job.peer_bytes + len(piece)
            job.set_bytes(wanted.key, done_bytes, header.size_bytes)
    if (found := digest.hexdigest()) != header.sha256:
        path.unlink()
        raise BadCopy(f"the copy has sha256 {found} instead of {header.sha256}")
    return path, found


def _digest_so_far(file: BinaryIO, size_bytes: int, job: FetchJob) -> Digest:
    """Hash what an earlier attempt has copied. Raises Cancelled, OSError."""
    digest = hashlib.sha256()
    file.seek(0)
    for start in range(0, size_bytes, BLOCK_BYTES):
        if job.step_or_stop():
            raise Cancelled
        digest.update(file.read(min(BLOCK_BYTES, size_bytes - start)))
    return digest


def _append(file: BinaryIO, digest: Digest, piece: bytes) -> None:
    file.write(piece)
    digest.update(piece)


async def _next(read: ReadPart, job: FetchJob) -> worker_pb2.CopyFileResponse:
    async with asyncio.timeout(min(PEER_STALL_S, job.stall_s / 2)):
        message = await read()
    if not isinstance(message, worker_pb2.CopyFileResponse):
        raise BadCopy("the stream ended before the file was complete")
    return message
