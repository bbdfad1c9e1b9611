"""Serve the models that the coordinator distributes, as far as this worker allows and can, and tell it why not."""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Final

from roost.cluster.catalogue import ModelSpec
from roost.cluster.config_entries import GROUP, MODEL, ConfigEntry
from roost.cluster.errors import InvalidField, RoostError
from roost.cluster.memory.pools import Holding
from roost.cluster.model_spec import GGUF_ENGINES
from roost.cluster.models.distribution import NotData, check_is_data
from roost.service.catalogue_file import CatalogueFile
from roost.service.config.codec import entry_from_wire
from roost.service.config.follower import ConfigFollower, default_state_dir
from roost.v1 import admin_pb2
from roost.worker.control.catalogue_reload import CatalogueReload
from roost.worker.core.worker_core import WorkerCore
from roost.worker.engines.command.presets import PRESETS
from roost.worker.engines.gguf.installed import PACKAGES, is_installed
from roost.worker.engines.logs import ModelLogs
from roost.worker.model_files.download.inspection import Uninspected, inspect_source, read_from_web
from roost.worker.model_files.peers.uploads import UploadReader
from roost.worker.model_files.store.confinement import is_inside, named_files
from roost.worker.model_files.store.paths import expand_home
from roost.worker.settings import WorkerSettings

LOG_LINES: Final = 200
MAX_RECEIPT_BYTES: Final = 1_500_000  # further refusals lose their text
_SHORT_REFUSAL: Final = "refused"


class ClusterModels:
    """Connects a worker's catalogue `file` to the cluster's configuration. It starts with the snapshot on disk."""

    def __init__(self, settings: WorkerSettings, file: CatalogueFile) -> None:
        self.uploads = UploadReader(settings.coordinators, settings.coordinator_tls)
        self.folder = folder = settings.state_dir or default_state_dir("worker", settings.coordinators, settings.port)
        self.follower = ConfigFollower(settings.coordinators, settings.coordinator_tls, folder)
        self._settings = settings
        self._file = file
        self._entries: Sequence[ConfigEntry] = ()
        self._can_run: dict[tuple[str, int], bool] = {}
        own = [settings.models] if settings.models is not None and settings.models.is_dir() else []
        self._folders = tuple(os.path.realpath(each.expanduser()) for each in (settings.models_dir, *own, *settings.model_folders))
        file.check_distributed = self._check
        if settings.coordinators and self._set_entries(self.follower.saved() or ()):
            file.apply(file.read()[0])

    async def run(self, core: WorkerCore, reload: CatalogueReload, logs: ModelLogs) -> None:
        """Follow the coordinator's changes, until cancelled."""

        async def apply(entries: Sequence[admin_pb2.ConfigEntry]) -> None:
            if self._set_entries(entries):
                await reload()

        settings = self._settings
        self.follower.receipt, self.follower.answer = partial(self._receipt, core), partial(self._answer, logs)
        await self.follower.run(
            admin_pb2.Subscriber(role="worker", name=settings.name, is_trusting=settings.cluster_models == "trusted"), apply
        )

    def _set_entries(self, wires: Sequence[admin_pb2.ConfigEntry]) -> bool:
        """Pass the entries to the catalogue file, and return whether they have changed."""
        before, self._entries = self._entries, tuple(entry_from_wire(wire) for wire in wires if wire.kind in (MODEL, GROUP))
        if before == self._entries or self._settings.cluster_models == "off":
            return False
        self._can_run.clear()
        self._file.distribute(self._entries)
        return True

    def _check(self, spec: ModelSpec) -> tuple[str, ...]:
        """Raise InvalidField unless this worker may and can serve a distributed model. Return the folders that it is confined to."""
        is_trusted = self._settings.cluster_models == "trusted"
        if not is_trusted:
            check_is_data(spec)
        if spec.source.startswith("path:"):
            self._check_path(spec, is_trusted=is_trusted)
        if spec.engine in GGUF_ENGINES and not self._is_installed(spec.engine):
            raise InvalidField("engine", f"{spec.engine} needs the package {PACKAGES[spec.engine]}, which is not installed")
        if spec.preset and not (spec.base or spec.command or "program" in spec.options or self._is_installed(spec.preset)):
            fix = f"{PRESETS[spec.preset].install}, or set its program under [presets] in the worker's --models file"
            raise InvalidField("preset", f"{spec.preset} is not on the worker's PATH; {fix}")
        return () if is_trusted else self._folders

    def _check_path(self, spec: ModelSpec, *, is_trusted: bool) -> None:
        try:
            path = self._settings.models_dir.expanduser() / expand_home(spec.source.removeprefix("path:"))
            if not (is_trusted or all(is_inside(each, self._folders) for each in named_files(spec, path))):
                raise NotData("source", "must be in one of the worker's model folders (--model-folders), and not hidden,")
            path.stat()
        except OSError as error:
            raise InvalidField("source", f"{error.filename}: {error.strerror}") from error

    def _is_installed(self, name: str) -> bool:
        """Return whether a built-in engine or a preset's server is installed. The result lasts until the entries or the file change."""
        if (key := (name, id(self._file.own))) not in self._can_run:
            if name in PRESETS:
                local, preset = self._file.own.presets.get(name, {}), PRESETS[name]
                self._can_run[key] = "program" in local or shutil.which(preset.probe or preset.command.split()[0]) is not None
            else:
                self._can_run[key] = is_installed(name)
        return self._can_run[key]

    def _receipt(self, core: WorkerCore) -> admin_pb2.ConfigReceipt:
        receipt, size_bytes = admin_pb2.ConfigReceipt(presets=[name for name in PRESETS if self._is_installed(name)]), 0
        for name, why in self._refusals(core):
            size_bytes += len(name) + len(why) + len(_SHORT_REFUSAL)
            receipt.refusals[name] = why if size_bytes < MAX_RECEIPT_BYTES // 2 else _SHORT_REFUSAL
        return receipt

    def _refusals(self, core: WorkerCore) -> Iterator[tuple[str, str]]:
        file = self._file
        for entry in (each for each in self._entries if each.kind == MODEL):
            if self._settings.cluster_models == "off" and entry.name not in file.own:
                yield entry.name, "it runs with --cluster-models off"
            elif entry.name in file.refusals:
                yield entry.name, str(file.refusals[entry.name])
            elif (own := file.own.tables.get((MODEL, entry.name))) is not None and not file.is_builtin and own != entry.settings:
                yield entry.name, "it serves another entry of this name, from its own file"
            elif entry.name not in core.catalogue:
                yield entry.name, "it does not serve the model that this one is made from"
            elif not (spec := core.catalogue.get(entry.name)).base:
                weights_bytes = 0 if entry.details_json == "{}" or spec.has_file or spec.size_bytes else entry.details.get("size_bytes", 0)
                if error := core.cache.budget.too_large(spec.name, Holding(max(spec.memory_bytes, weights_bytes), spec.footprint)):
                    yield entry.name, str(error)

    async def _answer(self, logs: ModelLogs, query: admin_pb2.WorkerQuery) -> admin_pb2.WorkerAnswer:
        if query.HasField("log_of"):
            log = logs.get(self._file.catalogue.resolve_alias(query.log_of))
            return (
                admin_pb2.WorkerAnswer(problem="no log")
                if log is None
                else admin_pb2.WorkerAnswer(text="\n".join(log.since(0)[-LOG_LINES:]))
            )
        if self._settings.cluster_models == "off" or not query.source.startswith(("hf:", "https:", "upload:")):
            return admin_pb2.WorkerAnswer(problem="it does not read such a source for the coordinator")
        from_web = partial(read_from_web, os.environ, is_confined=self._settings.cluster_models != "trusted")
        read = self.uploads.read_start if query.source.startswith("upload:") else from_web
        try:
            return admin_pb2.WorkerAnswer(text=json.dumps(await inspect_source(query.source, read)))
        except (Uninspected, RoostError) as error:
            return admin_pb2.WorkerAnswer(problem=str(error), is_invalid=isinstance(error, Uninspected) and error.is_invalid)
