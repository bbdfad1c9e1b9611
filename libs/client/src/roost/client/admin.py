"""`RoostClient.admin`: manage the cluster's models, groups, API keys and tenants, and its database."""

import asyncio
import gzip
import hashlib
import json
import os
import re
import tempfile
import zlib
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from roost.client.transport.cluster_caller import ClusterCaller
from roost.cluster.config_entries import FAILED, ConfigEntry
from roost.cluster.errors import ChangeRefused, InvalidField, NotServedHere, RoostError
from roost.infra.config.codec import entry_from_wire
from roost.infra.config.upload_folder import PIECE_BYTES as PIECE_BYTES  # noqa: PLC0414
from roost.infra.config.upload_folder import beside, check_replaceable, copy_upload, read_pieces, uploads_in, whole_files
from roost.infra.errors import RemoteError
from roost.infra.model_folder import has_gguf_magic
from roost.v1 import admin_pb2 as wire
from roost.v1.admin_pb2_grpc import AdminStub
from roost.v1.records_pb2 import RecordFilter

ONE_MACHINE_S: Final = 2.0
WRITE_TIMEOUT_S: Final = 60.0  # a write may wait for a model's metadata and for the workers
FIT_TIMEOUT_S: Final = 15.0  # the coordinator waits 10 s for the workers
TRANSFER_TIMEOUT_S: Final = 86_400.0

Progress = Callable[[int], None]
OnUpload = Callable[[Sequence[wire.UploadedFile]], None]


@dataclass(frozen=True, slots=True)
class WriteResult:
    """An entry as it was stored. `secret` is a new key, which cannot be read again. `warnings` are sentences for the operator."""

    entry: ConfigEntry
    secret: str
    warnings: tuple[str, ...]


class AdminClient:
    """Calls the coordinator's Admin service. A `kind` is "model", "group", "key" or "tenant".

    All methods raise ClusterUnreachable, NotAllowed, InvalidField and DatabaseUnavailable, and writes NotServedHere without a database.
    """

    def __init__(self, caller: ClusterCaller | None, timeout_s: float, operator: str = "") -> None:
        self._optional_caller = caller
        self._timeout_s = timeout_s
        self._operator = operator

    def on_behalf_of(self, operator: str) -> AdminClient:
        """Return a client with which a gateway acts for an operator that it has authenticated."""
        return AdminClient(self._optional_caller, self._timeout_s, operator)

    @property
    def _caller(self) -> ClusterCaller:
        if self._optional_caller is None:
            raise NotServedHere("a cluster without a coordinator has no database", "edit the workers' and gateways' files")
        return self._optional_caller

    async def call(self, method: str, request: object, timeout_s: float = 0.0) -> Any:
        """Call a method of `roost.v1.Admin` that has one response. With `timeout_s`, a call that times out is not repeated."""
        return await self._caller.call(
            lambda channel: getattr(AdminStub(channel), method),
            request,
            timeout_s=max(timeout_s, self._timeout_s),
            is_repeatable=not timeout_s,
            attempt_timeout_s=self._timeout_s,
            on_behalf_of=self._operator,
        )

    async def entries(self, kind: str) -> tuple[ConfigEntry, ...]:
        """Return all entries of a kind, sorted by name, including the read-only ones of files."""
        return (await self.search(kind))[0]

    async def search(self, kind: str, contains: str = "", limit: int = 0) -> tuple[tuple[ConfigEntry, ...], int]:
        """Return the first `limit` (0: all) of the entries whose names have a text in any case, and how many there are."""
        entries: list[ConfigEntry] = []
        request = wire.ListEntriesRequest(kind=kind, contains=contains, limit=limit)
        while True:
            page = await self.call("ListEntries", request)
            total = len(entries) + page.total
            entries += map(entry_from_wire, page.entries)
            if not page.has_more or 0 < limit <= len(entries):
                return tuple(entries[: limit or None]), total
            request.after = page.entries[-1].name

    async def get(self, kind: str, name: str) -> ConfigEntry:
        """Return one entry. Raises UnknownEntry."""
        if not name:
            raise InvalidField("name", "is empty")
        return entry_from_wire((await self.call("ListEntries", wire.ListEntriesRequest(kind=kind, name=name))).entries[0])

    async def put(
        self,
        kind: str,
        name: str,
        settings: Mapping[str, object],
        *,
        revision: int = 0,
        force: bool = False,
        is_pending: bool | None = None,
    ) -> WriteResult:
        """Create an entry or, given the `revision` that was read, replace it. Raises EditConflict if it exists or has changed since.

        Without `force`, raises InvalidField for a change that would leave a served model with no worker. With `is_pending`, a model
        is not listed until its file has arrived; None keeps that as it is.
        """
        try:
            request = wire.PutEntryRequest(kind=kind, name=name, settings_json=json.dumps(dict(settings)), revision=revision, force=force)
        except (TypeError, ValueError) as error:
            raise InvalidField("settings", f"cannot be sent: {error}") from error
        if is_pending is not None:
            request.is_pending = is_pending
        response = await self.call("PutEntry", request, WRITE_TIMEOUT_S)
        return WriteResult(entry_from_wire(response.entry), response.secret, tuple(response.warnings))

    async def delete(self, kind: str, name: str, *, revision: int = 0) -> tuple[str, ...]:
        """Remove an entry, which revokes a key, and return warnings. Raises UnknownEntry, or EditConflict for another `revision`."""
        request = wire.DeleteEntryRequest(kind=kind, name=name, revision=revision)
        return tuple((await self.call("DeleteEntry", request, WRITE_TIMEOUT_S)).warnings)

    async def delete_with_files(self, name: str, *, revision: int = 0) -> tuple[int, tuple[str, ...]]:
        """Remove a model, and the files that the workers have downloaded for it alone. Return the freed bytes, and warnings."""
        request = wire.DeleteEntryRequest(kind="model", name=name, revision=revision, deletes_files=True)
        response = await self.call("DeleteEntry", request, WRITE_TIMEOUT_S)
        return response.freed_bytes, tuple(response.warnings)

    async def describe(self, model: str) -> wire.DescribeModelResponse:
        """Return a model's file and settings. The description is empty if no worker has the model, or the cluster cannot tell."""
        try:
            description: wire.DescribeModelResponse = await self.call("DescribeModel", wire.DescribeModelRequest(model=model))
        except NotServedHere, RemoteError:  # it has no coordinator, or calls a sidecar
            return wire.DescribeModelResponse()
        return description

    async def status(self) -> wire.GetConfigStatusResponse:
        """Return the configuration's revision, and which workers and gateways lack it."""
        response: wire.GetConfigStatusResponse = await self.call("GetConfigStatus", wire.GetConfigStatusRequest())
        return response

    async def is_one_machine(self) -> bool:
        """Return whether this is `roost serve`. False if that cannot be told within 2 s, since a sidecar may serve the caller."""
        try:
            async with asyncio.timeout(ONE_MACHINE_S):
                return (await self.status()).is_one_machine
        except RoostError, TimeoutError:
            return False

    async def logs(self, model: str) -> dict[str, str]:
        """Return the last 200 lines of a model's server, by worker."""
        return dict((await self.call("GetModelLogs", wire.GetModelLogsRequest(model=model), self._timeout_s)).logs)

    async def fits(self, model: str) -> tuple[wire.ModelFit, ...]:
        """Return how each worker that has a model divides its memory among GPUs and RAM. The model need not be loaded or downloaded."""
        return tuple((await self.call("GetModelFit", wire.GetModelFitRequest(model=model), FIT_TIMEOUT_S)).fits)

    async def check_no_failed_change(self, workers: Collection[str]) -> None:
        """Raise ChangeRefused if a restart of one of the workers would lose the only settings with which a model is known to load."""
        try:
            changes = (await self.status()).changes
        except RoostError:  # a sidecar distributes no changes
            return
        failed = {each.model for each in changes if each.stage == FAILED}
        if kept := next((each for each in changes if each.model in failed and each.worker in workers), None):
            fix = f"correct or undo it first (`roost models show {kept.model}`), or use `roost restart --force`"
            raise ChangeRefused(
                "workers", f"the last change of {kept.model} failed, and {kept.worker} would lose its working settings; {fix}"
            )

    async def running(self, chosen: RecordFilter | None = None, *, limit: int = 0) -> wire.ListRunningRequestsResponse:
        """Return the requests that the gateways are running, oldest first. A client gets only its own."""
        request = wire.ListRunningRequestsRequest(filter=chosen, limit=min(limit, 2**31))
        response: wire.ListRunningRequestsResponse = await self.call("ListRunningRequests", request, self._timeout_s)
        return response

    async def cancel(
        self, request_id: str, chosen: RecordFilter | None = None, *, without_key: bool = False, gateway: str = ""
    ) -> wire.CancelRequestResponse:
        """End the running requests with this id that pass the filter, and return them."""
        request = wire.CancelRequestRequest(request_id=request_id, filter=chosen, without_key=without_key, gateway=gateway)
        response: wire.CancelRequestResponse = await self.call("CancelRequest", request, self._timeout_s)
        return response

    async def quantizations(self, source: str) -> tuple[wire.HubQuantization, ...]:
        """Return the quantizations in the repository of an "hf:" source, smallest first."""
        return tuple((await self.call("ListQuantizations", wire.ListQuantizationsRequest(source=source), WRITE_TIMEOUT_S)).quantizations)

    async def upload(self, paths: Sequence[Path], on_progress: Progress = lambda _: None) -> str:
        """Upload a model's file, followed by any further shards and its projector, unless the coordinator has them. Return its `source`.

        `on_progress` gets the bytes sent so far. The files keep their names, as `uploaded_name` spells them.
        """
        return await self._upload([await asyncio.to_thread(_describe, path) for path in paths], paths, on_progress)

    async def _upload(self, files: Sequence[wire.UploadedFile], paths: Sequence[Path], on_progress: Progress) -> str:
        first = wire.UploadFilesRequest(files=files)
        if source := (await self.call("UploadFiles", _Pieces([], wire.UploadFilesRequest, first), WRITE_TIMEOUT_S)).source:
            return str(source)
        return str((await self.call("UploadFiles", _Pieces(paths, wire.UploadFilesRequest, first, on_progress), TRANSFER_TIMEOUT_S)).source)

    async def back_up(self, path: Path) -> None:
        """Write a backup of the database to a file that only its owner can read. It replaces only a backup, and only once it is whole."""
        try:
            await asyncio.to_thread(check_replaceable, path)
            with tempfile.TemporaryDirectory(dir=path.parent, prefix=f".{path.name}.") as folder:
                with os.fdopen(os.open(partial := Path(folder, path.name), os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
                    parts = self._caller.stream(
                        lambda channel: AdminStub(channel).BackUp, wire.BackUpRequest(), timeout_s=TRANSFER_TIMEOUT_S
                    )
                    async with aclosing(parts):
                        async for part in parts:
                            await asyncio.to_thread(file.write, part.piece)
                await asyncio.to_thread(_keep_if_whole, partial, path)
        except (OSError, EOFError, zlib.error) as error:
            raise InvalidField("file", f"{path} was not written: {getattr(error, 'strerror', None) or error}") from error

    async def back_up_uploads(self, path: Path, on_upload: OnUpload = lambda _: None) -> tuple[str, ...]:
        """Copy the models' uploads into the folder beside the backup `path`. Return the models whose upload the coordinator lacks."""
        listed = await self.call("ListUploads", wire.ListUploadsRequest())
        try:
            for upload in listed.uploads:
                on_upload(upload.files)
                await copy_upload(beside(path), upload.files, self._download)
        except OSError as error:
            raise InvalidField("file", f"{beside(path)} was not written: {error.strerror}") from error
        return tuple(listed.missing)

    async def _download(self, source: str) -> AsyncIterator[bytes]:
        request = wire.DownloadFileRequest(source=source)
        parts = self._caller.stream(lambda channel: AdminStub(channel).DownloadFile, request, timeout_s=TRANSFER_TIMEOUT_S)
        async with aclosing(parts):
            async for response in parts:
                yield response.part.piece

    async def restore(self, path: Path, on_warning: Callable[[str], None] = lambda _: None, on_upload: OnUpload = lambda _: None) -> int:
        """Replace the database's content with a backup, and return the number of its entries. Uploads beside it are stored first."""
        await asyncio.to_thread(_describe, path)
        for folder in await asyncio.to_thread(uploads_in, beside(path)):
            if files := await asyncio.to_thread(whole_files, folder):
                on_upload(files)
                await self._upload(files, [folder / file.name for file in files], lambda _: None)
        response = await self.call("Restore", _Pieces([path], wire.RestoreRequest), TRANSFER_TIMEOUT_S)
        for warning in response.warnings:
            on_warning(warning)
        return int(response.entries)

    async def accept_database(self) -> wire.AcceptDatabaseResponse:
        """Make the cluster use the coordinator's database in place of the one that it used before, with that one's keys and models."""
        response: wire.AcceptDatabaseResponse = await self.call("AcceptDatabase", wire.AcceptDatabaseRequest(), WRITE_TIMEOUT_S)
        return response


def uploaded_name(path: Path) -> str:
    """Return the name that a file has in an upload."""
    name = f"{path.name}.gguf" if path.suffix != ".gguf" and has_gguf_magic(path) else path.name
    return re.sub(r"[^\w.+-]|^\W", "_", name, flags=re.ASCII)[-200:]


def _describe(path: Path) -> wire.UploadedFile:
    try:
        with path.open("rb") as file:
            sha256 = hashlib.file_digest(file, "sha256").hexdigest()
            return wire.UploadedFile(name=uploaded_name(path), size_bytes=file.tell(), sha256=sha256)
    except OSError as error:
        raise InvalidField("file", f"{path} cannot be read: {error.strerror}") from error


def _keep_if_whole(partial: Path, path: Path) -> None:
    with gzip.open(partial) as content:
        while content.read(PIECE_BYTES):
            pass
        os.fsync(content.fileno())
    partial.replace(path)


@dataclass(frozen=True, slots=True)
class _Pieces[T]:
    """The messages of a call that sends files. They start anew for each coordinator that is tried."""

    paths: Sequence[Path]
    message: Callable[..., T]
    first: T | None = None
    on_progress: Progress = lambda _: None

    async def __aiter__(self) -> AsyncIterator[T]:
        if self.first is not None:
            yield self.first
        sent_bytes = 0
        try:
            async for piece in read_pieces(*self.paths):
                yield self.message(piece=piece)
                self.on_progress(sent_bytes := sent_bytes + len(piece))
        except OSError:  # the coordinator then reports a truncated file; raising would only cancel the call
            return
