"""Serve the models that the coordinator distributes, as far as this worker allows and can, and tell it why not."""

import asyncio
import hashlib
import json
import os
import time
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from roost.cluster.config_entries import GROUP, MODEL, PENDING, ConfigEntry
from roost.cluster.errors import RoostError
from roost.cluster.models.differences import differences, previous_value
from roost.cluster.models.distribution import overrides_model
from roost.cluster.models.hub_choice import quantizations
from roost.cluster.models.sources import hub_file, normalize_entry
from roost.cluster.redaction import without_secrets
from roost.infra.catalogue_file import CatalogueFile
from roost.infra.config.codec import entry_from_wire
from roost.infra.config.follower import ConfigFollower, default_state_dir
from roost.infra.process.slices import collect_in_slices
from roost.v1 import admin_pb2
from roost.worker.control.catalogue.catalogue_reload import CatalogueReload
from roost.worker.control.catalogue.entry_check import EntryCheck
from roost.worker.control.catalogue.model_description import describe
from roost.worker.control.catalogue.model_fits import ModelFits
from roost.worker.control.catalogue.reconciler import Reconciler
from roost.worker.control.catalogue.removed_files import RemovedFiles
from roost.worker.control.catalogue.source_headers import SourceHeaders
from roost.worker.control.servers.standby import Standby
from roost.worker.engines.command.presets import PRESETS
from roost.worker.engines.managed.managed_server import endpoints_of
from roost.worker.execution.runtime import Runtime
from roost.worker.model_files.download.hub_access import Uninspected, list_repository
from roost.worker.model_files.download.hub_pins import read_pin
from roost.worker.model_files.download.inspection import ReadStart, inspect_source, read_from_web
from roost.worker.model_files.peers.uploads import UploadReader
from roost.worker.recipes.entry_changes import EntryChanges
from roost.worker.settings import WorkerSettings

CHECK_S: Final = 2.0
NO_TURNS_S: Final = 120.0  # without a coordinator; a replaced pod is back sooner
MAX_FORMER: Final = 8
LOG_LINES: Final = 200
MAX_RECEIPT_BYTES: Final = 1_500_000  # further refusals lose their text
MAX_ERROR_CHARACTERS: Final = 1500  # of a failed change
_SHORT_REFUSAL: Final = "refused"


class ClusterEntries:
    """The coordinator's entries in a worker's catalogue `file`. It starts with the snapshot on disk."""

    def __init__(self, settings: WorkerSettings, file: CatalogueFile, check: EntryCheck) -> None:
        self.settings = settings
        self.uploads = UploadReader(settings.coordinators, settings.coordinator_tls)
        self.folder = settings.state_dir or default_state_dir("worker", settings.coordinators, settings.port)
        self.has_own_folder = settings.state_dir is not None or settings.port != 0  # workers on "any free port" share their default folder
        self.follower = ConfigFollower(settings.coordinators, settings.coordinator_tls, self.folder)
        self.entries: Sequence[ConfigEntry] = ()
        self._details: Mapping[str, Mapping[str, Any]] = {}  # by source
        self.former: dict[str, list[ConfigEntry]] = {}  # each model's entries with other sources, whose files a removal deletes too
        self.names_in_file: frozenset[str] = frozenset()  # the coordinator's
        self.incomplete_pulls: frozenset[str] = frozenset()  # by name
        self.file = file
        self.check = check
        self._is_off = settings.cluster_models == "off"
        if settings.coordinators and self.take(self.follower.saved() or ()):
            file.apply(file.read()[0])

    def take(self, wires: Sequence[admin_pb2.ConfigEntry], in_use: Collection[str] = ()) -> bool:
        """Pass a snapshot's entries to the file, and return whether they have changed. Blocks.

        The details of the sources `in_use` are kept, since a model returns to its previous source if a change fails.
        """
        wanted = (wire for wire in wires if wire.kind in (MODEL, GROUP))
        entries = tuple(ConfigEntry(each.kind, each.name, each.settings_json, each.details_json, each.revision) for each in wanted)
        before, self.entries = self.entries, entries
        if before == entries or self._is_off:
            return False
        self.check.forget()
        self._remember_former(before)
        self.names_in_file = frozenset(each.name for each in entries if not each.revision)
        details = {source: self.details_of(source) for source in in_use}
        incomplete = set()
        for entry in entries:
            with suppress(RoostError):  # the file refuses such an entry
                if entry.details_json != "{}":
                    details[str(normalize_entry(entry.name, entry.settings).get("source"))] = entry.details
                    if PENDING in entry.details:
                        incomplete.add(entry.name)
        self._details = details
        self.incomplete_pulls = frozenset(incomplete)
        self.file.distribute(entries)
        return True

    def uploaded_sources(self) -> list[str]:
        """Return the sources of the cluster's uploaded models, also of those that this worker does not serve."""
        return [str(each.settings.get("source")) for each in self.entries if '"upload:' in each.settings_json]

    def _remember_former(self, before: Sequence[ConfigEntry]) -> None:
        current = {each.name: each for each in self.entries}
        self.former = {each.name: self.former[each.name] for each in before if each.name in self.former}
        for old in before:
            new = current.get(old.name)
            if new is None or (new.settings_json != old.settings_json and new.settings.get("source") != old.settings.get("source")):
                self.former[old.name] = [*self.former.get(old.name, ()), old][-MAX_FORMER:]

    def details_of(self, source: str) -> Mapping[str, Any]:
        """Return what was read of a source when its model was added. See `inspect_source`."""
        return self._details.get(source, {})


class ClusterModels:
    """Applies the coordinator's snapshots and turns, and reports the results. It is the worker's `ConfigUser`."""

    def __init__(
        self,
        cluster: ClusterEntries,
        runtime: Runtime,
        changes: EntryChanges,
        reconciler: Reconciler,
        reload: CatalogueReload,
        standby: Standby,
    ) -> None:
        self.before_turn: Callable[[str], Awaitable[None]] = lambda _: asyncio.sleep(0)
        self._turns: dict[str, asyncio.Task[None]] = {}  # by model
        self._settings = cluster.settings
        self._cluster = cluster
        self._file = cluster.file
        self._runtime = runtime
        self._changes = changes
        self._reconciler = reconciler
        self._reload = reload
        self._standby = standby
        self._is_applying = False
        self._refusals: dict[str, str] = {}
        self._recipes = runtime.preparation.recipes
        headers = SourceHeaders(lambda entry: self._reader_of(entry.source, is_confined=entry.is_confined))
        self._fits = ModelFits(
            self._recipes, runtime.core.cache, headers, cluster.details_of, runtime.host, sized_tokens=runtime.core.sizer.sized_tokens
        )
        folder = self._settings.models_dir.expanduser()
        self._removed_files = RemovedFiles(folder, lambda: self._file.catalogue)
        changes.watch(self._confirm)
        reload.watch(self.find_refusals)
        reload.is_shared = self._is_shared
        standby.watch(self._confirm)

    async def run(self) -> None:
        """Follow the coordinator's changes, until cancelled."""
        hello = admin_pb2.Subscriber(role="worker", name=self._settings.name, is_trusting=self._settings.cluster_models == "trusted")
        waiting = asyncio.create_task(self._go_on_without_turns(), name="turns")
        try:
            await self._cluster.follower.run(hello, self)
        finally:
            for task in (waiting, *self._turns.values()):
                task.cancel()
            self._removed_files.close()

    def _is_shared(self, name: str) -> bool:
        """Return whether the coordinator's file has an entry of this name, as when all processes read one file."""
        return self._cluster.follower.gives_turns and name in self._cluster.names_in_file

    async def _go_on_without_turns(self) -> None:
        """Apply the changes of the worker's own file if the coordinator stays away."""
        connected_at = time.monotonic()
        while True:
            await asyncio.sleep(CHECK_S)
            if self._cluster.follower.is_connected:
                connected_at = time.monotonic()
            elif time.monotonic() - connected_at > NO_TURNS_S:
                for name in [name for name in self._changes.pending if name in self._file.own]:
                    self._reconciler.begin(name)

    async def apply(self, entries: Sequence[admin_pb2.ConfigEntry]) -> None:
        """Put a snapshot into effect. A failed change is tried again if its entry was written again."""
        cluster, takes_turns = self._cluster, self._cluster.follower.gives_turns
        before = {each.name: each.revision for each in cluster.entries if self._model_of(each) in self._changes.pending}
        working = [
            *(recipe.entry for recipe in self._recipes.running.values()),
            *(change.worked for change in self._changes.pending.values()),
        ]
        incomplete = cluster.incomplete_pulls
        hidden = self._hidden_by_file()
        self._is_applying = True  # the snapshot's own receipt follows
        try:
            await self._reload.distribute(partial(cluster.take, entries, {entry.source for entry in working}), takes_turns=takes_turns)
            if self._hidden_by_file() != hidden:  # the coordinator may share the file, and have seen an entry leave it
                await self._reload.catch_up(with_file=True)
            self._reload.report_again(incomplete - cluster.incomplete_pulls)
            for name in [self._model_of(each) for each in cluster.entries if each.name in before and each.revision != before[each.name]]:
                self._reconciler.retry(name, waits_for_turn=takes_turns)
            for name in list(self._changes.pending):  # no coordinator may give turns, or its file may have lost the entry
                if not takes_turns or (name in self._file.own and not self._is_shared(name)):
                    self._reconciler.begin(name)
            await self._standby.wait_decided()
        finally:
            self._is_applying = False

    def _hidden_by_file(self) -> list[ConfigEntry]:
        """Return the database's entries in whose place this worker serves those of its own file."""
        return [each for each in self._cluster.entries if each.revision and (each.kind, each.name) in self._file.own.tables]

    def _model_of(self, entry: ConfigEntry) -> str:
        """Return the model that an entry defines, or that it lies over under one of its other names."""
        return self._file.catalogue.resolve_alias(entry.name)

    def begin_change(self, model: str) -> None:
        """Take the turn to restart a model with its changed entry."""
        if (earlier := self._turns.get(model)) is not None:
            earlier.cancel()
        self._turns[model] = asyncio.create_task(self._take_turn(model), name=f"turn of {model}")

    async def _take_turn(self, model: str) -> None:
        await self.before_turn(model)
        del self._turns[model]
        self._reconciler.begin(model)
        self._confirm()

    def _confirm(self) -> None:
        if not self._is_applying:
            self._cluster.follower.confirm(self)

    def receipt(self) -> admin_pb2.ConfigReceipt:
        """Say which models this worker cannot serve, and how far it is with their changes.

        A receipt without a model's change gives its turn back, so the worker then stops waiting to take that turn.
        """
        for name in self._turns.keys() - self._changes.pending.keys():
            self._turns.pop(name).cancel()
        presets = [name for name in PRESETS if self._cluster.check.is_installed(self._file.own, name)]
        receipt, size_bytes = admin_pb2.ConfigReceipt(presets=presets), 0
        for reasons, field in ((self._refusals, receipt.refusals), (self._standby_reasons(), receipt.standby)):
            for name, why in reasons.items():
                size_bytes += len(name) + len(why) + len(_SHORT_REFUSAL)
                field[name] = why if size_bytes < MAX_RECEIPT_BYTES // 2 else _SHORT_REFUSAL
        for name, change in self._changes.pending.items():
            if name not in receipt.refusals or (
                self._is_shared(name) and name in self._file.own
            ):  # else it is of another entry than the cluster's
                error = without_secrets(change.error)[:MAX_ERROR_CHARACTERS].encode("utf-8", "replace").decode()
                previous = map(previous_value, differences(change.worked, change.wanted))
                stage = self._reconciler.stage_of(name)
                receipt.changes.add(model=name, stage=stage, error=error, previous=previous, entry_digest=self._digest_of(name))
        return receipt

    def _digest_of(self, name: str) -> str:
        """Return a digest of a model's entry in the worker's own file, or "" if the coordinator distributes it."""
        table = None if self._file.is_builtin else self._file.own.tables.get((MODEL, name))
        return "" if table is None else hashlib.sha256(json.dumps(table, sort_keys=True, default=str).encode()).hexdigest()[:16]

    def _standby_reasons(self) -> dict[str, str]:
        """Return the coordinator's models whose server another worker owns, and that reason."""
        reasons = self._standby.reasons
        entries = self._cluster.entries if reasons else ()
        return {each.name: why for each in entries if each.kind == MODEL and (why := reasons.get(self._model_of(each)))}

    async def find_refusals(self) -> None:
        """Judge each of the cluster's models again, and send the coordinator a receipt."""
        verdicts = await collect_in_slices((each.name, self._why_refused(each)) for each in self._cluster.entries if each.kind == MODEL)
        self._refusals = {name: why for name, why in verdicts if why}
        self._confirm()

    def _why_refused(self, entry: ConfigEntry) -> str:
        file, core = self._file, self._runtime.core
        if self._settings.cluster_models == "off" and (entry.name not in file.own or overrides_model(entry)):
            return "it runs with --cluster-models off"
        if entry.name in file.refusals:
            return str(file.refusals[entry.name])
        if (own := file.own.tables.get((MODEL, entry.name))) is not None and not file.is_builtin and own != entry.settings:
            return "it serves another entry of this name, from its own file"
        if (name := self._model_of(entry)) not in core.catalogue:
            return "it does not serve the model that this one is made from"
        self._fits.supply_weights(name)  # its details may be all that has changed
        return self._fits.why_unfit(name)

    async def _objection_to(self, wire: admin_pb2.ConfigEntry) -> admin_pb2.WorkerAnswer:
        """Say why this worker would not serve an entry, as far as that shows before it is in effect."""
        if self._settings.cluster_models == "off":
            return admin_pb2.WorkerAnswer(text="it runs with --cluster-models off")
        entry = ConfigEntry(wire.kind, wire.name, wire.settings_json, wire.details_json)
        if overrides_model(entry) and entry.name not in self._file.catalogue.all_names:
            await self._reload.catch_up()
        others = [each for each in self._cluster.entries if (each.kind, each.name) != (entry.kind, entry.name)]
        catalogue, refusals = await asyncio.to_thread(self._file.overlay, [*others, entry])
        if entry.name in refusals:
            return admin_pb2.WorkerAnswer(text=without_secrets(str(refusals[entry.name])))
        if catalogue.resolve_alias(entry.name) not in catalogue:
            return admin_pb2.WorkerAnswer()
        spec = catalogue.get(entry.name)
        if not spec.may_run_on(self._settings.name):
            return admin_pb2.WorkerAnswer(text="workers: does not list this worker")
        is_owner = endpoints_of(spec) is not None and spec.name not in self._standby.reasons
        why = self._fits.why_edit_unfit(spec)
        return admin_pb2.WorkerAnswer(text=why, keeps_server=bool(why) and is_owner)

    async def _delete_files(self, removed: ConfigEntry) -> admin_pb2.WorkerAnswer:
        entries = self._cluster.entries
        if self._settings.cluster_models == "off" or any(each.name == removed.name for each in entries):
            return admin_pb2.WorkerAnswer()
        versions = (removed, *self._cluster.former.pop(removed.name, ()))
        try:
            earlier = [(await asyncio.to_thread(self._file.resolved, [*entries, entry])).catalogue for entry in versions]
        except OSError as error:
            return admin_pb2.WorkerAnswer(problem=f"{error.filename}: {error.strerror}")
        return await self._removed_files.delete(removed.name, earlier)

    async def _fit_of(self, name: str) -> admin_pb2.ModelFit:
        """Return a model's fit. If what it took to find that changes the worker's verdict, send a receipt first."""
        model = self._file.catalogue.resolve_alias(name)
        fit = await self._fits.describe(model)
        fit.replicas = len(self._runtime.core.cache.serving(model))
        entry = next((each for each in self._cluster.entries if (each.kind, each.name) == (MODEL, name)), None)
        if entry is not None and (why := self._why_refused(entry)) != self._refusals.get(name, ""):
            self._refusals = {model: text for model, text in (self._refusals | {name: why}).items() if text}
            self._confirm()
        return fit

    def _reader_of(self, source: str, *, is_confined: bool) -> ReadStart:
        return (
            self._cluster.uploads.read_start
            if source.startswith("upload:")
            else partial(read_from_web, os.environ, is_confined=is_confined)
        )

    async def answer(self, query: admin_pb2.WorkerQuery) -> admin_pb2.WorkerAnswer:  # noqa: PLR0911 - one for each query
        """Answer one of the coordinator's questions, or delete a removed model's files."""
        if query.HasField("description_of"):
            description = await describe(query.description_of, self._file, self._runtime, self._settings.models_dir.expanduser())
            return admin_pb2.WorkerAnswer(description=description)
        if query.HasField("delete_files_of"):
            return await self._delete_files(entry_from_wire(query.delete_files_of))
        if query.HasField("fit_of"):
            return admin_pb2.WorkerAnswer(fit=await self._fit_of(query.fit_of))
        if query.HasField("objection_to"):
            return await self._objection_to(query.objection_to)
        if query.HasField("quantizations_of") and self._settings.cluster_models != "off":
            return await asyncio.to_thread(_quantizations_of, query.quantizations_of)
        if query.HasField("log_of"):
            log = self._runtime.host.logs.get(self._file.catalogue.resolve_alias(query.log_of))
            return (
                admin_pb2.WorkerAnswer(problem="no log")
                if log is None
                else admin_pb2.WorkerAnswer(text="\n".join(log.since(0)[-LOG_LINES:]))
            )
        return await self._inspect(query.source)

    async def _inspect(self, source: str) -> admin_pb2.WorkerAnswer:
        if self._settings.cluster_models == "off" or not source.startswith(("hf:", "https:", "upload:")):
            return admin_pb2.WorkerAnswer(problem="it does not read such a source for the coordinator")
        read = self._reader_of(source, is_confined=self._settings.cluster_models != "trusted")
        try:
            details, pin = await asyncio.gather(inspect_source(source, read), asyncio.to_thread(read_pin, source, os.environ))
            return admin_pb2.WorkerAnswer(text=json.dumps(details | pin))
        except (Uninspected, RoostError) as error:
            return admin_pb2.WorkerAnswer(problem=str(error), is_invalid=isinstance(error, Uninspected) and error.is_invalid)


def _quantizations_of(source: str) -> admin_pb2.WorkerAnswer:
    try:
        offered = sorted(quantizations(list_repository(hub_file(source), os.environ)), key=lambda each: each.size_bytes)
    except (Uninspected, RoostError) as error:
        return admin_pb2.WorkerAnswer(problem=str(error))
    return admin_pb2.WorkerAnswer(quantizations=[admin_pb2.HubQuantization(tag=each.tag, size_bytes=each.size_bytes) for each in offered])
