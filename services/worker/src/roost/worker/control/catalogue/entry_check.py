"""Decide whether this worker may and can serve a model that the coordinator distributes."""

import os
import shutil

from roost.cluster.catalogue import Catalogue, ModelSpec
from roost.cluster.errors import InvalidField
from roost.cluster.model_spec import LLAMA_SERVER
from roost.cluster.models.distribution import NotData, check_is_data
from roost.worker.engines.command.presets import PRESETS
from roost.worker.engines.gguf.installed import SERVER_MISSING, has_llama_cpp
from roost.worker.model_files.store.confinement import is_inside, named_files
from roost.worker.model_files.store.paths import expand_home
from roost.worker.settings import WorkerSettings


class EntryCheck:
    """The `check` of a worker's CatalogueFile. Its methods block."""

    def __init__(self, settings: WorkerSettings) -> None:
        self._settings = settings
        self._can_run: dict[str, bool] = {}
        own = [settings.models] if settings.models is not None and settings.models.is_dir() else []
        self._folders = tuple(os.path.realpath(each.expanduser()) for each in (settings.models_dir, *own, *settings.model_folders))

    def __call__(self, own: Catalogue, spec: ModelSpec) -> tuple[str, ...]:
        """Raise InvalidField unless this worker may and can serve a distributed model. Return the folders that it is confined to."""
        is_trusted = self._settings.cluster_models == "trusted"
        if not is_trusted:
            check_is_data(spec)
        if spec.source.startswith("path:"):
            self._check_path(spec, is_trusted=is_trusted)
        if spec.engine == LLAMA_SERVER and not self.is_installed(own, spec.engine):
            raise InvalidField("engine", SERVER_MISSING)
        if spec.preset and not (spec.base or spec.command or "program" in spec.options or self.is_installed(own, spec.preset)):
            fix = f"{PRESETS[spec.preset].install}, or set its program under [presets] in the worker's --models file"
            raise InvalidField("preset", f"{spec.preset} is not on the worker's PATH; {fix}")
        return () if is_trusted else self._folders

    def _check_path(self, spec: ModelSpec, *, is_trusted: bool) -> None:
        try:
            path = self._settings.models_dir.expanduser() / expand_home(spec.source.removeprefix("path:"))
            if not (is_trusted or all(is_inside(each, self._folders) for each in named_files(spec, path))):
                raise NotData("source", "must be in one of the worker's model folders (--model-folders), and not hidden")
            path.stat()
        except OSError as error:
            raise InvalidField("source", f"{error.filename}: {error.strerror}") from error

    def is_installed(self, own: Catalogue, name: str) -> bool:
        """Return whether the built-in llama.cpp or a preset's server is installed. What was found lasts until `forget`."""
        if "program" in own.presets.get(name, {}):
            return True
        if (can_run := self._can_run.get(name)) is None:
            preset = PRESETS.get(name)
            can_run = has_llama_cpp() if preset is None else shutil.which(preset.probe or preset.command.split()[0]) is not None
            self._can_run[name] = can_run
        return can_run

    def forget(self) -> None:
        """Look for the servers again."""
        self._can_run = {}
