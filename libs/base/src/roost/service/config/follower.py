"""Receive the cluster's configuration from the leading coordinator, and keep the last snapshot on disk for an outage.

Every snapshot is taken, whatever its revision, because a restored or replaced database may have a lower one.
"""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import random
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Final

import grpc
from google.protobuf.message import DecodeError

from roost.service.files import PRIVATE_FOLDER, make_folder, replace_private, state_home
from roost.service.process.startup import CannotStart
from roost.service.rpc.channels import open_channel
from roost.service.telemetry.logs import get_logger
from roost.service.tls import TlsFiles
from roost.v1 import admin_pb2, admin_pb2_grpc
from roost.v1.admin_pb2 import ConfigEntry, ConfigReceipt, WatchConfigRequest, WorkerAnswer, WorkerQuery

HEADER: Final = b"roost snapshot 1\n"  # a serialized ConfigSnapshot follows
RETRY_S: Final = 0.5  # after every coordinator has been tried
REFUSED_RETRY_S: Final = 30.0  # for a server that lacks the call, or denies it
_REFUSALS: Final = (grpc.StatusCode.UNIMPLEMENTED, grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.UNAUTHENTICATED)

log = get_logger()


def default_state_dir(role: str, coordinators: Sequence[str], port: int) -> Path:
    """Return the state folder of a process without --state-dir. Another cluster or port has another one."""
    return state_home() / f"{role}-{hashlib.sha256(repr((sorted(coordinators), port)).encode()).hexdigest()[:12]}"


class ConfigFollower:
    """Keeps a worker's or gateway's copy of the configuration current.

    - `apply` puts a snapshot's entries into effect.
    - `receipt` describes the result to the coordinator. Call `confirm` if that changes for another reason.
    - `answer` handles the coordinator's queries.
    """

    def __init__(self, coordinators: Sequence[str], tls: TlsFiles | None, folder: Path) -> None:
        self.receipt: Callable[[], ConfigReceipt] = ConfigReceipt
        self.answer: Callable[[WorkerQuery], Awaitable[WorkerAnswer]] | None = None
        self._coordinators = coordinators
        self._tls = tls
        self._file = folder / "snapshot"
        self._serial = 0
        self._outbox: asyncio.Queue[WatchConfigRequest] | None = None
        self._problem = ""

    def saved(self) -> Sequence[ConfigEntry] | None:
        """Return the entries of the last snapshot on disk, or None if there is no usable one."""
        try:
            content = self._file.read_bytes()
            if not content.startswith(HEADER):
                raise DecodeError("it is damaged, or from a newer version")  # noqa: TRY301
            return admin_pb2.ConfigSnapshot.FromString(content[len(HEADER) :]).entries
        except (OSError, DecodeError) as error:
            if not isinstance(error, FileNotFoundError):
                log.warning("snapshot_ignored", file=str(self._file), why=str(error))
            return None

    def confirm(self) -> None:
        """Send a receipt for the current snapshot, if there is one."""
        if self._outbox is not None and self._serial:
            receipt = self.receipt()
            receipt.serial = self._serial
            self._outbox.put_nowait(WatchConfigRequest(receipt=receipt))

    async def run(self, hello: admin_pb2.Subscriber, apply: Callable[[Sequence[ConfigEntry]], Awaitable[None]]) -> None:
        """Follow whichever coordinator leads, until cancelled."""
        refused_until = dict.fromkeys(self._coordinators, 0.0)
        for at, address in enumerate(itertools.cycle(self._coordinators), 1):
            if (now := asyncio.get_running_loop().time()) >= refused_until[address]:
                try:
                    await self._follow(address, hello, apply)
                except* (grpc.aio.AioRpcError, CannotStart) as errors:
                    error = errors.exceptions[0]
                    if isinstance(error, grpc.aio.AioRpcError) and error.code() in _REFUSALS:
                        refused_until[address] = now + REFUSED_RETRY_S
                        if error.code() is not grpc.StatusCode.UNIMPLEMENTED:  # a sidecar, or an older coordinator
                            self._warn("cluster_config_denied", f"{address}: {error.details()}")
                if (task := asyncio.current_task()) is not None and task.cancelling():  # a call that fails meanwhile hides that
                    raise asyncio.CancelledError
            if at % len(self._coordinators) == 0:
                await asyncio.sleep(RETRY_S * random.uniform(0.5, 1.5))  # noqa: S311 - spreads reconnects

    async def _follow(self, address: str, hello: admin_pb2.Subscriber, apply: Callable[[Sequence[ConfigEntry]], Awaitable[None]]) -> None:
        outbox: asyncio.Queue[WatchConfigRequest] = asyncio.Queue()
        outbox.put_nowait(WatchConfigRequest(hello=hello))
        self._outbox, self._serial = outbox, 0
        async with open_channel(address, tls=self._tls, has_retries=False) as channel, asyncio.TaskGroup() as tasks:
            call = admin_pb2_grpc.AdminStub(channel).WatchConfig()

            async def send() -> None:
                try:
                    while True:
                        await call.write(await outbox.get())
                except (asyncio.InvalidStateError, grpc.aio.AioRpcError):  # the reader gets the call's status
                    pass

            async def respond(query: WorkerQuery) -> None:
                answer = WorkerAnswer(problem="this process answers no queries") if self.answer is None else await self.answer(query)
                answer.id = query.id
                outbox.put_nowait(WatchConfigRequest(answer=answer))

            sending = tasks.create_task(send())
            try:
                while isinstance(message := await call.read(), admin_pb2.WatchConfigResponse):
                    if message.HasField("query"):
                        tasks.create_task(respond(message.query))
                    elif message.HasField("snapshot"):
                        if not message.snapshot.is_unchanged:
                            await apply(message.snapshot.entries)
                            await asyncio.to_thread(self._save, message.snapshot)
                        self._serial = message.snapshot.serial
                        self.confirm()
            finally:
                self._outbox = None
                sending.cancel()

    def _save(self, snapshot: admin_pb2.ConfigSnapshot) -> None:
        try:
            if snapshot.entries or self._file.exists():
                make_folder(self._file.parent, PRIVATE_FOLDER)
                replace_private(self._file, HEADER + snapshot.SerializeToString())
        except OSError as error:
            self._warn("snapshot_not_saved", f"{error}; a restart while the coordinator is down uses the older one. See --state-dir")

    def _warn(self, event: str, why: str) -> None:
        if why != self._problem:
            self._problem = why
            log.warning(event, why=why)
