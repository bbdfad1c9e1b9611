"""Notice that a model's files were replaced under the same name, so that no model goes on answering with the old content.

1. The versions of a model's files are recorded when its load starts.
2. Each request compares them just before it runs. If they differ, the model restarts once its running requests have ended.
3. llama.cpp maps a GGUF file, so writing into that file corrupts running requests. A periodic check ends those at once.

A file that is missing counts as unchanged: the loaded model still has its only content.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from roost.cluster.catalogue import ModelSpec
from roost.service.telemetry.logs import get_logger
from roost.worker.checksums import FileVersion, version_of
from roost.worker.core.cache.residency import Residency, Stage
from roost.worker.core.effects import Effect, StartLoad
from roost.worker.driver import EffectDriver
from roost.worker.engines.gguf.header import shards_of
from roost.worker.model_files.store.model_store import ModelStore

CHECK_S: Final = 0.5
_WEIGHTS: Final = (".bin", ".gguf", ".joblib", ".onnx", ".pt", ".pth", ".safetensors")  # in a model's folder
_GGUF_IN_TEXT: Final = re.compile(r"""[^\s"'=,]+\.gguf""")

log = get_logger()


class _Snapshot:
    """The versions that a model's files had at one moment."""

    def __init__(self, spec: ModelSpec, store: ModelStore) -> None:
        self.sha256 = spec.sha256
        self.is_reconfigured = False
        self._versions: dict[Path, FileVersion | None] = {path: version_of(path) for path in files_of(spec, store)}

    def changes(self) -> Iterator[tuple[Path, FileVersion, FileVersion]]:
        """Yield each file that has changed, with its former and its present version."""
        for path, before in self._versions.items():
            if (now := version_of(path)) != before and now is not None:
                if before is None:  # the load has made it
                    self._versions[path] = now
                else:
                    yield path, before, now

    def overwritten(self) -> Path | None:
        """Return a GGUF file that was written to, as opposed to replaced by another file."""
        written = (path for path, old, new in self.changes() if old.inode == new.inode and old.modified_ns != new.modified_ns)
        return next((path for path in written if path.suffix == ".gguf"), None)


def files_of(spec: ModelSpec, store: ModelStore) -> Iterator[Path]:
    """Yield the model's own files, and the GGUF files that its command names, such as a projector, an adapter or a draft model."""
    for path in store.origins_of(spec):
        with suppress(OSError):
            yield from [each for each in path.iterdir() if each.suffix in _WEIGHTS] if path.is_dir() else [path]
    for word in (*spec.command, *spec.args):
        for name in {*_GGUF_IN_TEXT.findall(word), *([word] if word.endswith(".gguf") else ())}:
            yield from shards_of(Path(name))


class ReplacedFiles:
    """Compares the files of a worker's models with those that the models were planned and loaded with.

    `replan` estimates a model's memory anew. `mark_lost` stops a loaded model at once.
    """

    def __init__(
        self, driver: EffectDriver, store: ModelStore, replan: Callable[[str], None], mark_lost: Callable[[Residency, str], None]
    ) -> None:
        self._core = driver.core
        self._store = store
        self._replan = replan
        self._mark_lost = mark_lost
        self._planned: dict[str, _Snapshot] = {}
        self._loaded: dict[Residency, _Snapshot] = {}
        driver.add_observer(self._handle_effect)

    def catalogue_applied(self, specs: Iterable[ModelSpec]) -> None:
        """Record the files from which the memory of these models has just been estimated."""
        self._planned = {spec.name: _Snapshot(spec, self._store) for spec in specs if not spec.base}

    def prepare_start(self, name: str) -> None:
        """Before a model loads or wakes, estimate its memory anew if its files have changed, and stop it if it sleeps with the old ones."""
        if (planned := self._planned.get(name)) is not None and any(planned.changes()):
            self._planned[name] = _Snapshot(self._core.catalogue.get(name), self._store)
            self._replan(name)
        if (residency := self._core.cache.get(name)) is not None and residency.stage is Stage.ASLEEP and self._is_stale(residency):
            self._mark_lost(residency, "its files were replaced")

    def reconfigured(self, name: str) -> None:
        """Record that a loaded model's entry has changed, so that the model restarts before its next request."""
        if (residency := self._core.cache.get(name)) is not None and residency in self._loaded:
            self._loaded[residency].is_reconfigured = True

    def must_restart(self, residency: Residency) -> bool:
        """Return whether a loaded model has files that were replaced since. If so, prepare its next start."""
        if not self._is_stale(residency):
            return False
        log.info("model_restarting", model=residency.name, why="its files were replaced, or its entry was changed")
        self.prepare_start(residency.name)
        return True

    def _is_stale(self, residency: Residency) -> bool:
        if (loaded := self._loaded.get(residency)) is None or residency.name not in self._core.catalogue:
            return False
        return loaded.is_reconfigured or any(loaded.changes()) or self._core.catalogue.get(residency.name).sha256 not in ("", loaded.sha256)

    async def run(self) -> None:
        """Keep stopping the models whose mapped files are overwritten while they run requests."""
        while True:
            await asyncio.sleep(CHECK_S)
            self._loaded = {residency: files for residency, files in self._loaded.items() if residency.has_memory}
            for residency, files in list(self._loaded.items()):
                if residency.running and (path := files.overwritten()) is not None:
                    self.prepare_start(residency.name)
                    self._mark_lost(residency, f"{path} was overwritten while in use; write a new file and rename it instead")

    def _handle_effect(self, effect: Effect) -> None:
        if type(effect) is StartLoad and (residency := effect.residency) not in self._loaded and residency.name in self._core.catalogue:
            self._loaded[residency] = _Snapshot(self._core.catalogue.get(residency.name), self._store)  # a model that wakes keeps its own
