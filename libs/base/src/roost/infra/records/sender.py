"""Send a gateway's or worker's records to the leading coordinator, in batches. No request waits for this."""

import asyncio
import secrets
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Final

import grpc
from prometheus_client import CollectorRegistry

from roost.cluster.lineage import Lineage
from roost.infra.process.startup import CannotStart
from roost.infra.records.spool import Spool
from roost.infra.rpc.channels import open_channel
from roost.infra.telemetry.logs import get_logger
from roost.infra.tls import TlsFiles
from roost.v1.records_pb2 import AddRecordsRequest, AddRecordsResponse, RecordBatch
from roost.v1.records_pb2_grpc import RecordsStub

if TYPE_CHECKING:
    from roost.v1.records_pb2_grpc import RecordsAsyncStub

TICK_S: Final = 0.5  # a record is in the database or in a file after 2 ticks
BATCH_RECORDS: Final = 1000
CALL_BYTES: Final = 1_000_000
CALL_TIMEOUT_S: Final = 15.0
LAST_CALL_S: Final = 1.0  # when the process stops
NO_COORDINATOR_S: Final = 180.0  # its pod has moved by then, or the cluster is being removed
REFUSED_RETRY_S: Final = 30.0
_DENIALS: Final = (grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.UNAUTHENTICATED)


class RecordSender:
    """Add each record to `batch()`. Without `coordinators`, records are discarded. A subclass may ask for the keys' totals.

    `followed` returns the database that the process has its configuration from. No other one gets the records.
    """

    def __init__(
        self, coordinators: Sequence[str], tls: TlsFiles | None, folder: Path, registry: CollectorRegistry, followed: Callable[[], Lineage]
    ) -> None:
        self._followed = followed
        self.spool = Spool(folder / "spool", registry)
        self._coordinators, self._tls = list(coordinators), tls
        self._batch = RecordBatch(source=_new_source(), sequence=1)
        self._records = 0
        self._channels = AsyncExitStack()
        self._stubs: dict[str, RecordsAsyncStub] = {}
        self._refusals: dict[str, tuple[float, grpc.StatusCode]] = {}  # until when, and why
        self._is_due = asyncio.Event()

    def batch(self) -> RecordBatch:
        """Return the batch that takes the next record."""
        if self._records >= BATCH_RECORDS:
            self._seal()
        self._records += 1
        return self._batch

    def _seal(self) -> None:
        if self._records:
            if self._coordinators:
                self.spool.add(self._batch)
            self._batch, self._records = RecordBatch(source=self._batch.source, sequence=self._batch.sequence + 1), 0

    def send_now(self) -> None:
        """Send the records so far without waiting for the next tick."""
        self._seal()
        self._is_due.set()

    def new_request(self) -> AddRecordsRequest:
        """Return a request to which the batches are added. It is not sent if it stays empty."""
        return AddRecordsRequest()

    async def answered(self, request: AddRecordsRequest, response: AddRecordsResponse | None, *, is_last: bool) -> None:
        """Take the result of a call, which is None if no coordinator has stored the batches. `is_last`: no other batch waits."""

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Send records during the block. At its end, send the last ones or leave them in the spool."""
        async with self._channels:
            tasks = [asyncio.create_task(self._tick(), name="records"), asyncio.create_task(self._keep_sending(), name="sending records")]
            try:
                yield
            finally:
                for task in tasks:
                    task.cancel()
                await asyncio.wait(tasks)
                self._seal()
                with suppress(TimeoutError):
                    async with asyncio.timeout(LAST_CALL_S):
                        while self.spool.waiting and await self._send():
                            pass
                await self.spool.save()

    async def wait_stored(self, timeout_s: float, has_coordinator: Callable[[], bool]) -> None:
        """Wait until the records are stored: for `timeout_s`, or NO_COORDINATOR_S without one. Call it in the block of `running`."""
        self._seal()
        began_at = seen_at = time.monotonic()
        has_warned = False
        while not all(each.is_held for each in self.spool.waiting) and (waited_s := time.monotonic() - began_at) < timeout_s:
            if waited_s > 2 * LAST_CALL_S and not has_warned:
                has_warned = True
                get_logger().warning("waiting_for_database", timeout_s=round(timeout_s), why="records would be lost with this pod")
            if has_coordinator():
                seen_at = time.monotonic()
            elif time.monotonic() - seen_at > NO_COORDINATOR_S:
                return
            self._is_due.set()
            await asyncio.sleep(TICK_S / 2)

    async def _tick(self) -> None:
        while True:
            await self.spool.save()
            self._seal()
            self._is_due.set()
            await asyncio.sleep(TICK_S)

    async def _keep_sending(self) -> None:
        while True:
            await self._is_due.wait()
            self._is_due.clear()
            while await self._send() and self.spool.waiting:
                pass

    async def _send(self) -> bool:
        """Make one call with the oldest batches, and return whether that has shortened the spool."""
        request, (batches, count) = self.new_request(), self.spool.read_oldest(CALL_BYTES)
        request.batches.extend(batches)
        held = [waiting.source for waiting in islice(self.spool.waiting, count) if waiting.is_held]
        if self._batch.source in held:  # so that new records do not wait behind a file that cannot be read
            self._batch.source = _new_source()
        if count == len(held) and not request.ListFields():
            return False
        request.database, request.revision = self._followed()[:2]
        response = await self._call(request)
        await self.answered(request, response, is_last=not held and count == len(self.spool.waiting))
        if response is not None:
            self.spool.remove_oldest(count)
        return response is not None and count > len(held)

    async def _call(self, request: AddRecordsRequest) -> AddRecordsResponse | None:
        now, sidecars = time.monotonic(), 0
        for address in list(self._coordinators):
            refused_until, code = self._refusals.get(address, (0.0, grpc.StatusCode.OK))
            if now >= refused_until:
                try:
                    response = await (await self._stub(address)).AddRecords(request, timeout=CALL_TIMEOUT_S)
                except CannotStart:  # the TLS files are being replaced
                    return None
                except grpc.aio.AioRpcError as error:
                    if (code := error.code()) in _DENIALS and address not in self._refusals:
                        get_logger().warning("records_denied", why=f"{address}: {error.details()}")
                    if code in (*_DENIALS, grpc.StatusCode.UNIMPLEMENTED):
                        self._refusals[address] = now + REFUSED_RETRY_S, code
                    self._coordinators.append(self._coordinators.pop(0))
                else:
                    self._coordinators.sort(key=address.__ne__)
                    return response
            sidecars += code is grpc.StatusCode.UNIMPLEMENTED
        return AddRecordsResponse() if sidecars == len(self._coordinators) else None  # sidecars keep no records

    async def _stub(self, address: str) -> RecordsAsyncStub:
        if address not in self._stubs:
            channel = await self._channels.enter_async_context(open_channel(address, tls=self._tls, has_retries=False))
            self._stubs[address] = RecordsStub(channel)
        return self._stubs[address]


def _new_source() -> str:
    return f"{time.time_ns():016x}{secrets.token_hex(4)}"
