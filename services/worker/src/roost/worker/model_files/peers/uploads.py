"""Get a model file that an operator has uploaded, from whichever coordinator has it."""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial

import grpc

from roost.infra.process.startup import CannotStart
from roost.infra.rpc.channels import open_channel
from roost.infra.tls import TlsFiles
from roost.v1 import admin_pb2, admin_pb2_grpc, worker_pb2
from roost.worker.model_files.download.hub_access import Uninspected
from roost.worker.model_files.fetch_job import BadCopy, FetchAborted

ReadPart = Callable[[], Awaitable[object]]  # returns the next CopyFileResponse, or something else at the end


class UploadReader:
    """Calls `Admin.DownloadFile` on each of the `coordinators` in turn."""

    def __init__(self, coordinators: Sequence[str], tls: TlsFiles | None) -> None:
        self._coordinators = coordinators
        self._tls = tls

    async def read[T](self, source: str, offset: Callable[[], int], receive: Callable[[ReadPart], Awaitable[T]]) -> T:
        """Pass the file's messages to `receive`, and return its result. Raises FetchAborted if no coordinator delivers them."""
        why = "this worker has no coordinator"
        for address in self._coordinators:
            try:
                async with open_channel(address, tls=self._tls, has_retries=False, is_bulk=True) as channel:
                    call = admin_pb2_grpc.AdminStub(channel).DownloadFile(admin_pb2.DownloadFileRequest(source=source, offset=offset()))
                    return await receive(partial(_next_part, call))
            except (grpc.aio.AioRpcError, BadCopy, TimeoutError, CannotStart) as error:
                why = f"{address}: {error.details() if isinstance(error, grpc.aio.AioRpcError) else str(error) or 'it stopped sending'}"
        raise FetchAborted(f"no other worker has the uploaded file, and no coordinator sent it ({why})")

    async def read_start(self, source: str, count: int) -> tuple[bytes, int]:
        """Read the start of an uploaded file. See `ReadStart`."""

        async def receive(read: ReadPart) -> tuple[bytes, int]:
            start, size_bytes = b"", 0
            while isinstance(part := await read(), worker_pb2.CopyFileResponse):
                size_bytes = size_bytes or part.header.size_bytes
                if len(start := start + part.piece) >= count:
                    break
            return start, size_bytes

        try:
            return await self.read(source, lambda: 0, receive)
        except FetchAborted as error:
            raise Uninspected(str(error)) from error


async def _next_part(call: grpc.aio.UnaryStreamCall[admin_pb2.DownloadFileRequest, admin_pb2.DownloadFileResponse]) -> object:
    return message.part if isinstance(message := await call.read(), admin_pb2.DownloadFileResponse) else None
