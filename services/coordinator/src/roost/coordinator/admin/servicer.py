"""gRPC handlers of `roost.v1.Admin`."""

import asyncio
import json
import tempfile
from collections.abc import AsyncIterable, Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import IO, Any, Final

from grpc import aio

from roost.cluster.config_entries import API, FILE, FORMER, KEY, MODEL, ConfigEntry, check_kind
from roost.cluster.errors import DatabaseUnavailable, InvalidField, UnknownEntry
from roost.cluster.models.distribution import overrides_model
from roost.cluster.models.hub_pin import COMMIT, FILE_SHA256
from roost.cluster.models.sources import hub_file
from roost.cluster.names import check_model_name, check_request_id, nearest_names
from roost.cluster.redaction import without_secrets
from roost.coordinator.admin.config import POLL_S, ClusterConfig
from roost.coordinator.admin.editor import INSPECT_S, INSPECTORS, ConfigEditor
from roost.coordinator.admin.stored import kept_revocations, unchecked_keys
from roost.coordinator.admin.subscribers import GATEWAY, WORKER
from roost.coordinator.admin.uploads import Uploads
from roost.infra.auth.callers import caller
from roost.infra.auth.roles import Role
from roost.infra.catalogue_file import truncate_names
from roost.infra.config.codec import entry_to_wire
from roost.infra.config.upload_folder import PIECE_BYTES
from roost.infra.files import PRIVATE_FOLDER, make_folder
from roost.infra.records.queries import MAX_RUNNING_LISTED, restrict
from roost.infra.rpc.incoming import Incoming
from roost.infra.rpc.streams import PeerGone, StopSignal, open_writer, stream_tasks
from roost.infra.weights_ledger import WeightsLedger
from roost.v1 import admin_pb2 as wire
from roost.v1 import admin_pb2_grpc
from roost.v1.records_pb2 import RecordFilter
lazy from roost.coordinator.database.backup import back_up  # SQLAlchemy takes 0.2 s to import

PAGE_BYTES: Final = 2_000_000
LOGS_TIMEOUT_S: Final = 5.0
RUNNING_TIMEOUT_S: Final = 2.0
PRUNE_EVERY_S: Final = 3600.0

Context = aio.ServicerContext[Any, Any]


class ConfigServicer(admin_pb2_grpc.AdminServicer):
    """Serves the Admin RPCs. `check_leads` raises NotLeading, and `folder` takes temporary files."""

    def __init__(
        self,
        config: ClusterConfig,
        uploads: Uploads,
        folder: Path | None,
        check_leads: Callable[[], object],
        stop: StopSignal,
        *,
        weights: WeightsLedger,
    ) -> None:
        self._weights = weights
        self._config = config
        self._folder = folder
        self._uploads = uploads
        self._editor = ConfigEditor(config, self._uploads, folder)
        self._check_leads = check_leads
        self._stop = stop

    async def run(self) -> None:
        """Undo the changes that fail, and delete the uploads that have had their time, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._editor.watch_trials())
            tasks.create_task(self._prune_uploads())

    async def _prune_uploads(self) -> None:
        while self._config.optional_database is not None:
            with suppress(DatabaseUnavailable):
                await self._config.refresh()
                await asyncio.to_thread(self._uploads.prune, self._config.models_in_use())
            await asyncio.sleep(PRUNE_EVERY_S)

    async def ListEntries(self, request: wire.ListEntriesRequest, context: Context) -> wire.ListEntriesResponse:
        self._check_leads()
        if request.kind == MODEL:  # a client that sees a change fail may rely on its undo
            await self._editor.settle_trials()
        entries = self._config.listing(check_kind(request.kind))
        name, after, text = request.name, request.after, request.contains.lower()
        chosen = [entry for entry in entries if entry.name > after and name in ("", entry.name) and text in entry.name.lower()]
        if request.name and not chosen:
            raise UnknownEntry(request.kind, request.name, nearest_names(request.name, [entry.name for entry in entries]))
        response, size_bytes = wire.ListEntriesResponse(total=len(chosen)), 0
        for entry in chosen:
            if size_bytes > PAGE_BYTES or 0 < request.limit <= len(response.entries):
                response.has_more = True
                break
            response.entries.append(_shown(self._with_status(entry, is_named=bool(name)) if entry.kind == MODEL else entry))
            size_bytes += response.entries[-1].ByteSize()
        return response

    def _with_status(self, model: ConfigEntry, *, is_named: bool) -> ConfigEntry:
        """Add what the workers make of a model's entry, and the hub's revision that its first load has fixed."""
        if model.origin in (API, FILE) and model.settings_json != "{}":
            model = self._config.with_verdicts(model)
        elif is_named:  # its last setting may just have been reset
            model = replace(model, changes=self._config.with_verdicts(model).changes)
        record = self._weights.records.get(model.name)
        if record is not None and record.commit and COMMIT not in model.details:
            model = replace(model, details_json=json.dumps(model.details | {COMMIT: record.commit, FILE_SHA256: record.sha256}))
        if is_named and not _is_monitor():  # former settings may have secrets
            holder = self._config.settings_holders().get(model.name, model.name)
            if former := self._editor.former.of(model.name, holder):
                model = replace(model, details_json=json.dumps(model.details | {FORMER: [each._asdict() for each in former]}))
        return self._editor.with_last_failure(model)

    async def PutEntry(self, request: wire.PutEntryRequest, context: Context) -> wire.PutEntryResponse:
        self._check_leads()
        operator = "" if (identity := caller.get()) is None else identity.name
        entry = ConfigEntry(check_kind(request.kind), request.name, request.settings_json, revision=request.revision, updated_by=operator)
        is_pending = request.is_pending if request.HasField("is_pending") else None
        written = await self._editor.put(entry, force=request.force, is_pending=is_pending)
        if entry.kind == MODEL:
            await self._editor.settle_trials()
        shown = _shown(self._editor.with_last_failure(written.entry))
        return wire.PutEntryResponse(entry=shown, secret=written.secret, warnings=written.warnings)

    async def DeleteEntry(self, request: wire.DeleteEntryRequest, context: Context) -> wire.DeleteEntryResponse:
        self._check_leads()
        which = check_kind(request.kind), check_model_name(request.name, "name")
        stored = self._config.stored
        removed = None if which in stored.unreadable else stored.entries.get(which)
        response = wire.DeleteEntryResponse(warnings=await self._editor.delete(which, request.revision))
        if request.deletes_files and removed is not None and removed.kind == MODEL and not overrides_model(removed):
            response.freed_bytes, warnings = await self._editor.delete_files(removed)
            response.warnings.extend(warnings)
        return response

    async def UploadFiles(self, request_iterator: AsyncIterable[wire.UploadFilesRequest], context: Context) -> wire.UploadFilesResponse:
        self._check_leads()
        messages = Incoming(request_iterator, lambda message: message)
        files = (await anext(messages, wire.UploadFilesRequest())).files
        return wire.UploadFilesResponse(source=await self._uploads.receive(files, Incoming(messages, lambda message: message.piece)))

    async def ListUploads(self, request: wire.ListUploadsRequest, context: Context) -> wire.ListUploadsResponse:
        self._check_leads()
        await self._config.refresh()
        return await asyncio.to_thread(self._uploads.listed, self._config.models_in_use())

    async def DownloadFile(self, request: wire.DownloadFileRequest, context: Context) -> None:  # type: ignore[override]  # see `streams`
        with suppress(PeerGone):
            await self._uploads.send(request.source, request.offset, await open_writer(context))

    async def WatchConfig(self, request_iterator: AsyncIterable[wire.WatchConfigRequest], context: Context) -> None:  # type: ignore[override]
        self._check_leads()
        async with stream_tasks() as tasks:
            watchers = tasks.create_task(self._stop.raise_when_set()), tasks.create_task(self._raise_unless_leading())
            await self._config.subscribers.serve(
                Incoming(request_iterator, lambda each: each), await open_writer(context), self._config.is_ready
            )
            for watcher in watchers:
                watcher.cancel()

    async def _raise_unless_leading(self) -> None:
        while self._check_leads():  # noqa: ASYNC110 - leadership expires without an event; the term is 0 without an election
            await asyncio.sleep(POLL_S)

    async def GetConfigStatus(self, request: wire.GetConfigStatusRequest, context: Context) -> wire.GetConfigStatusResponse:
        self._check_leads()
        config, subscribers = self._config, self._config.subscribers
        missing = await asyncio.to_thread(self._uploads.warnings, config.models_in_use())
        return wire.GetConfigStatusResponse(
            revision=config.stored.revision,
            database="" if config.optional_database is None else config.database.kind,
            problem=config.problem,
            identity=config.stored.lineage.identity,
            warnings=[*config.warnings(), *missing],
            changes=subscribers.changes(),
            is_one_machine=subscribers.is_one_machine,
            subscribers=[
                wire.SubscriberStatus(
                    subscriber=each.hello,
                    revision=each.revision,
                    is_behind=subscribers.is_behind(each),
                    is_connected=each.left_at is None,
                    is_refusing=config.is_ready() and subscribers.is_refusing(each),
                    problem=each.problem,
                )
                for each in subscribers.listed()
            ],
        )

    async def GetModelLogs(self, request: wire.GetModelLogsRequest, context: Context) -> wire.GetModelLogsResponse:
        self._check_leads()
        subscribers, query = self._config.subscribers, wire.WorkerQuery(log_of=check_model_name(request.model))
        workers = subscribers.connected(WORKER)
        answers = await asyncio.gather(*(subscribers.ask(worker, query, LOGS_TIMEOUT_S) for worker in workers))
        logs = [(worker.hello.name, answer.text) for worker, answer in zip(workers, answers, strict=True) if not answer.problem]
        return wire.GetModelLogsResponse(logs={name: text[-PAGE_BYTES // len(logs) :] for name, text in logs})

    async def GetModelFit(self, request: wire.GetModelFitRequest, context: Context) -> wire.GetModelFitResponse:
        self._check_leads()
        name = check_model_name(request.model)
        return wire.GetModelFitResponse(fits=await self._config.subscribers.fits(name, partial(self._config.is_offered, name)))

    async def DescribeModel(self, request: wire.DescribeModelRequest, context: Context) -> wire.DescribeModelResponse:
        self._check_leads()
        return await self._config.describe(check_model_name(request.model))

    async def ListRunningRequests(self, request: wire.ListRunningRequestsRequest, context: Context) -> wire.ListRunningRequestsResponse:
        return await self._ask_gateways(request.filter, request.limit, lambda: wire.WorkerQuery(running=request))

    async def CancelRequest(self, request: wire.CancelRequestRequest, context: Context) -> wire.CancelRequestResponse:
        if not check_request_id(request.request_id):
            raise InvalidField("request_id", "is required")
        if not (request.filter.key or request.without_key):
            same = await self.ListRunningRequests(
                wire.ListRunningRequestsRequest(filter=request.filter, request_id=request.request_id), context
            )
            if len(keys := {each.key or "(none)" for each in same.requests}) > 1:
                raise InvalidField("request_id", f"is used by several keys: {', '.join(truncate_names(sorted(keys)))}. Name one (--key)")
        ended = await self._ask_gateways(request.filter, 0, lambda: wire.WorkerQuery(cancel=request), only=request.gateway)
        return wire.CancelRequestResponse(requests=ended.requests, warnings=ended.warnings)

    async def _ask_gateways(
        self, chosen: RecordFilter, limit: int, query: Callable[[], wire.WorkerQuery], *, only: str = ""
    ) -> wire.ListRunningRequestsResponse:
        """Narrow the filter to what the caller may see, then send the query to each gateway and merge the answers."""
        self._check_leads()
        if (identity := caller.get()) is not None:
            restrict(chosen, identity)
        subscribers = self._config.subscribers
        gateways = [each for each in subscribers.connected(GATEWAY) if only in ("", each.hello.name)]
        merged, requests = wire.ListRunningRequestsResponse(), []
        answers = await asyncio.gather(*(subscribers.ask(gateway, query(), RUNNING_TIMEOUT_S) for gateway in gateways))
        for gateway, answer in zip(gateways, answers, strict=True):
            if answer.problem:
                merged.warnings.append(f"The requests of the gateway {gateway.hello.name} are left out: {answer.problem}.")
            merged.total += answer.running.total
            for each in answer.running.requests:
                each.gateway = gateway.hello.name
                requests.append(each)
        merged.requests.extend(sorted(requests, key=lambda each: -each.age_s)[: min(limit or MAX_RUNNING_LISTED, MAX_RUNNING_LISTED)])
        return merged

    async def ListQuantizations(self, request: wire.ListQuantizationsRequest, context: Context) -> wire.ListQuantizationsResponse:
        self._check_leads()
        hub_file(request.source)
        subscribers, problem = self._config.subscribers, "no worker is connected"
        for worker in subscribers.connected(WORKER)[:INSPECTORS]:
            answer = await subscribers.ask(worker, wire.WorkerQuery(quantizations_of=request.source), INSPECT_S)
            if not (problem := answer.problem):
                return wire.ListQuantizationsResponse(quantizations=answer.quantizations)
        raise InvalidField("source", problem)

    async def InspectSource(self, request: wire.InspectSourceRequest, context: Context) -> wire.InspectSourceResponse:
        self._check_leads()
        hub_file(request.source)
        return wire.InspectSourceResponse(details_json=await self._editor.inspect(request.source, []))

    async def BackUp(self, request: wire.BackUpRequest, context: Context) -> None:  # type: ignore[override]
        self._check_leads()
        await self._config.refresh()  # a backup of the wrong database must not replace a good one
        with self._temporary_file() as file, suppress(PeerGone):
            await self._config.database.run(partial(back_up, file=file), timeout_s=None)
            file.seek(0)
            write = await open_writer(context)
            while piece := await asyncio.to_thread(file.read, PIECE_BYTES):
                await write(wire.BackUpResponse(piece=piece))

    async def Restore(self, request_iterator: AsyncIterable[wire.RestoreRequest], context: Context) -> wire.RestoreResponse:
        self._check_leads()
        _ = self._config.database
        with self._temporary_file() as file:
            async for piece in Incoming(request_iterator, lambda message: message.piece):
                await asyncio.to_thread(file.write, piece)
            restored = await self._config.restore(file)
        warnings, removed = await self._settle()
        unchecked = unchecked_keys([name for name in restored.unchecked_keys if name not in removed])
        warnings = [*kept_revocations([*restored.revoked_keys, *removed]), *unchecked, *warnings]
        return wire.RestoreResponse(entries=restored.entries - len(removed), warnings=warnings)

    async def AcceptDatabase(self, request: wire.AcceptDatabaseRequest, context: Context) -> wire.AcceptDatabaseResponse:
        self._check_leads()
        await self._config.accept()
        warnings, removed = await self._settle()
        return wire.AcceptDatabaseResponse(entries=len(self._config.stored.entries), warnings=[*kept_revocations(removed), *warnings])

    async def _settle(self) -> tuple[list[str], list[str]]:
        """Wait until the cluster has the new database. Return warnings, and the keys that gateways have had removed from it."""
        warnings, removed = await self._editor.settle(), []
        with suppress(DatabaseUnavailable):  # the gateways refuse those keys meanwhile
            removed = await self._config.remove_revoked_keys()
        return (await self._editor.settle() if removed else warnings), removed

    @contextmanager
    def _temporary_file(self) -> Iterator[IO[bytes]]:
        try:
            if self._folder is not None:
                make_folder(self._folder, PRIVATE_FOLDER)
            with tempfile.TemporaryFile(dir=self._folder) as file:
                yield file
        except OSError as error:
            raise DatabaseUnavailable(f"the coordinator cannot keep the backup in a temporary file: {error}; see --state-dir") from error


def _is_monitor() -> bool:
    return (identity := caller.get()) is not None and identity.role is Role.MONITOR


def _shown(entry: ConfigEntry) -> wire.ConfigEntry:
    """Encode an entry for a listing, without a key's hash. A monitor does not get the secrets in a URL, a flag or a variable either."""
    if _is_monitor():
        entry = replace(entry, settings_json=without_secrets(entry.settings_json))
    if entry.kind == KEY:
        entry = replace(
            entry, details_json=json.dumps({key: value for key, value in entry.details.items() if key in ("starts_with", "created_at")})
        )
    return entry_to_wire(entry)
