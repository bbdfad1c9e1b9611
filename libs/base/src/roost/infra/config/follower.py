"""Receive the cluster's configuration from the leading coordinator, and keep the last snapshot on disk for an outage.

A snapshot is taken only if its database continues the one of the last snapshot: see `roost.cluster.lineage`.
"""

import asyncio
import hashlib
import itertools
import random
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, Protocol

import grpc
from google.protobuf.message import DecodeError

from roost.cluster.lineage import UNKNOWN, Lineage
from roost.infra.config.codec import lineage_of
from roost.infra.config.key_history import KeyHistory
from roost.infra.files import PRIVATE_FOLDER, make_folder, replace_file, state_home
from roost.infra.process.startup import CannotStart
from roost.infra.rpc.channels import open_channel
from roost.infra.telemetry.logs import get_logger
from roost.infra.tls import TlsFiles
from roost.infra.version import installed_version
from roost.v1 import admin_pb2, admin_pb2_grpc
from roost.v1.admin_pb2 import ConfigEntry, ConfigReceipt, WatchConfigRequest, WorkerAnswer, WorkerQuery

SNAPSHOT_FILE: Final = "snapshot"
HEADER: Final = b"roost snapshot 1\n"  # a serialized ConfigSnapshot follows
RETRY_S: Final = 0.5  # after every coordinator has been tried
REFUSED_RETRY_S: Final = 30.0  # for a server that lacks the call, or denies it
SAVE_RETRY_S: Final = 5.0
_REFUSALS: Final = (grpc.StatusCode.UNIMPLEMENTED, grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.UNAUTHENTICATED)

log = get_logger()


class ConfigUser(Protocol):
    """A gateway or worker that uses the configuration."""

    async def apply(self, entries: Sequence[ConfigEntry]) -> None:
        """Put a snapshot's entries into effect."""

    def receipt(self) -> ConfigReceipt:
        """Describe the result to the coordinator."""

    async def answer(self, query: WorkerQuery) -> WorkerAnswer:
        """Answer a query of the coordinator."""

    def begin_change(self, model: str) -> None:
        """Take the turn to restart a model with its changed entry."""


def default_state_dir(role: str, coordinators: Sequence[str], port: int) -> Path:
    """Return the state folder of a process without --state-dir. Another cluster or port has another one."""
    return state_home() / f"{role}-{hashlib.sha256(repr((sorted(coordinators), port)).encode()).hexdigest()[:12]}"


class ConfigFollower:
    """Keeps a worker's or gateway's copy of the configuration current.

    `last` is the database that the copy is from. `gives_turns` is that of the latest snapshot, and `has_had_keys` that of any.
    """

    def __init__(self, coordinators: Sequence[str], tls: TlsFiles | None, folder: Path) -> None:
        self.gives_turns = self.has_had_keys = False
        self._coordinators = coordinators
        self._tls = tls
        self._file = folder / SNAPSHOT_FILE
        self.last = Lineage()
        self._keys = KeyHistory()
        self._serials: dict[asyncio.Queue[WatchConfigRequest], int] = {}  # of the snapshot in effect, by the outbox of its stream
        self._taking = asyncio.Lock()
        self._unsaved: admin_pb2.ConfigSnapshot | None = None
        self._save_problem = ""
        self._warned: dict[str, str] = {}

    @property
    def is_connected(self) -> bool:
        """Whether a coordinator's stream has brought the snapshot in effect."""
        return bool(self._serials)

    def saved(self) -> Sequence[ConfigEntry] | None:
        """Return the entries of the last snapshot on disk, or None if there is no usable one."""
        try:
            content = self._file.read_bytes()
            if not content.startswith(HEADER):
                raise DecodeError("it is damaged, or from a newer version")  # noqa: TRY301
            snapshot = admin_pb2.ConfigSnapshot.FromString(content[len(HEADER) :])
        except (OSError, DecodeError) as error:
            if not isinstance(error, FileNotFoundError):
                log.warning("snapshot_ignored", file=str(self._file), why=str(error))
            return None
        self.last, self._keys = lineage_of(snapshot), KeyHistory(snapshot.entries, snapshot.revoked_keys)
        self.has_had_keys = snapshot.has_had_keys
        return self._keys.without_revoked(snapshot.entries)

    def confirm(self, user: ConfigUser) -> None:
        """Send a receipt for the current snapshot, if there is one."""
        for outbox, serial in self._serials.items():
            receipt = user.receipt()
            receipt.serial, receipt.problem = serial, self._save_problem
            receipt.revoked_keys.extend(sorted(self._keys.revived))
            outbox.put_nowait(WatchConfigRequest(receipt=receipt))

    async def run(self, hello: admin_pb2.Subscriber, user: ConfigUser) -> None:
        """Follow whichever coordinator leads, until cancelled.

        A gateway keeps calling all coordinators, so that a frozen leader cannot delay a revocation through the next one.
        """
        if not self._coordinators:
            return
        groups = [[address] for address in self._coordinators] if hello.role == "gateway" else [self._coordinators]
        async with asyncio.TaskGroup() as tasks:
            for addresses in groups:
                tasks.create_task(self._follow_any(addresses, hello, user))
            while True:
                await asyncio.sleep(SAVE_RETRY_S)
                async with self._taking:
                    if self._unsaved is not None and await self._save(self._unsaved, hello):
                        self.confirm(user)

    async def _follow_any(self, addresses: Sequence[str], hello: admin_pb2.Subscriber, user: ConfigUser) -> None:
        refused_until = dict.fromkeys(addresses, 0.0)
        for at, address in enumerate(itertools.cycle(addresses), 1):
            if (now := asyncio.get_running_loop().time()) >= refused_until[address]:
                try:
                    await self._follow(address, hello, user)
                except* (grpc.aio.AioRpcError, CannotStart) as errors:
                    error = errors.exceptions[0]
                    if isinstance(error, grpc.aio.AioRpcError) and error.code() in _REFUSALS:
                        refused_until[address] = now + REFUSED_RETRY_S
                        if error.code() is not grpc.StatusCode.UNIMPLEMENTED:  # as a sidecar says
                            self._warn("cluster_config_denied", f"{address}: {error.details()}")
                if (task := asyncio.current_task()) is not None and task.cancelling():  # a call that fails meanwhile hides that
                    raise asyncio.CancelledError
            if at % len(addresses) == 0:
                await asyncio.sleep(RETRY_S * random.uniform(0.5, 1.5))  # noqa: S311 - spreads reconnects

    async def _follow(self, address: str, hello: admin_pb2.Subscriber, user: ConfigUser) -> None:  # noqa: C901
        outbox: asyncio.Queue[WatchConfigRequest] = asyncio.Queue()
        hello.database, hello.revision, hello.version = self.last.identity, self.last.revision, installed_version()
        hello.has_diverged = has_diverged = self.last.has_diverged
        outbox.put_nowait(WatchConfigRequest(hello=hello))
        async with open_channel(address, tls=self._tls, has_retries=False) as channel, asyncio.TaskGroup() as tasks:
            call = admin_pb2_grpc.AdminStub(channel).WatchConfig()

            async def send() -> None:
                try:
                    while True:
                        await call.write(await outbox.get())
                except asyncio.InvalidStateError, grpc.aio.AioRpcError:  # the reader gets the call's status
                    pass

            async def respond(query: WorkerQuery) -> None:
                answer = await user.answer(query)
                answer.id = query.id
                outbox.put_nowait(WatchConfigRequest(answer=answer))

            sending = tasks.create_task(send())
            entries: Sequence[ConfigEntry] = ()
            try:
                while isinstance(message := await call.read(), admin_pb2.WatchConfigResponse):
                    if message.HasField("query"):
                        tasks.create_task(respond(message.query))
                    elif message.HasField("turn"):
                        user.begin_change(message.turn)
                        self.confirm(user)
                    elif message.HasField("snapshot"):
                        if not message.snapshot.is_unchanged:
                            entries = message.snapshot.entries
                        async with self._taking:
                            await self._take(message.snapshot, entries, outbox, hello, user)
                        if self.last.has_diverged and not has_diverged:  # the next hello tells the coordinator
                            call.cancel()
                            break
            finally:
                self._serials.pop(outbox, None)
                sending.cancel()

    async def _take(
        self,
        snapshot: admin_pb2.ConfigSnapshot,
        entries: Sequence[ConfigEntry],
        outbox: asyncio.Queue[WatchConfigRequest],
        hello: admin_pb2.Subscriber,
        user: ConfigUser,
    ) -> None:
        """Put a snapshot into effect, save it and confirm it, unless it is from another database. `entries` are its stream's latest."""
        offered = lineage_of(snapshot)
        if offered.identity == self.last.identity != UNKNOWN and offered.revision >= self.last.revision:
            self.last = self.last._replace(has_diverged=self._keys.is_undone_by(entries, self.last.revision))
        if not offered.continues(self.last):
            self._serials.pop(outbox, None)
            fix = f"check its --database. To follow it, run `roost database accept`, or delete {self._file} and restart"
            self._warn("database_refused", f"this {hello.role} keeps its copy of {self.last}, but the coordinator has {offered}; {fix}")
            return
        is_same = snapshot.is_unchanged and outbox in self._serials and offered.identity in ("", self.last.identity)
        is_same_database = offered.identity in (UNKNOWN, self.last.identity)
        self._keys = self._keys.followed_by(entries) if is_same_database else self._keys.replaced_by(entries)
        self.last = Lineage(offered.identity or self.last.identity, offered.revision)
        self.gives_turns = snapshot.gives_turns
        has_first_key = snapshot.has_had_keys and not self.has_had_keys
        self.has_had_keys |= has_first_key
        if not is_same:
            await user.apply(self._keys.without_revoked(entries))
        if not is_same or has_first_key:
            copy = admin_pb2.ConfigSnapshot(entries=entries, database=self.last.identity, revision=self.last.revision)
            copy.has_had_keys = self.has_had_keys
            copy.revoked_keys.extend(self._keys.revoked)
            await self._save(copy, hello)
        self._serials = {outbox: snapshot.serial}
        self.confirm(user)

    async def _save(self, snapshot: admin_pb2.ConfigSnapshot, hello: admin_pb2.Subscriber) -> bool:
        try:
            await asyncio.to_thread(self._write, snapshot, is_stale_unsafe=hello.role == "gateway")
        except OSError as error:
            self._unsaved, self._save_problem = snapshot, f"it cannot save its copy in {self._file.parent}: {error.strerror}"
            self._warn("snapshot_not_saved", f"{self._save_problem}, so it needs the coordinator after a restart. See --state-dir")
            return False
        self._unsaved, self._save_problem = None, ""
        return True

    def _write(self, snapshot: admin_pb2.ConfigSnapshot, *, is_stale_unsafe: bool) -> None:
        if not (snapshot.entries or snapshot.has_had_keys or self._save_problem or self._file.exists()):
            return
        content = HEADER + snapshot.SerializeToString()
        try:
            make_folder(self._file.parent, PRIVATE_FOLDER)
            replace_file(self._file, content)
        except OSError:
            if not is_stale_unsafe:
                raise
            with suppress(OSError):  # after a restart, the old copy would accept revoked keys; its space may also be enough
                self._file.unlink()
            replace_file(self._file, content)

    def _warn(self, event: str, why: str) -> None:
        if why != self._warned.get(event):
            self._warned[event] = why
            log.warning(event, why=why)
