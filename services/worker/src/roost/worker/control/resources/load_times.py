"""Keep measured load times across a worker's restarts, in `measured/loads/` of the models folder.

Each model configuration has one file, which also names the weights that were loaded. A measurement applies only while both are unchanged.
Workers that share the folder and have the same kind of GPU share the files, and the last write wins. An unusable file counts as missing.
"""

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from roost.cluster.catalogue import ModelSpec
from roost.cluster.worker_state import MAX_DURATION_S
from roost.worker.checksums import short_digest
from roost.worker.control.model_sizes import FOLDER, identity_of
from roost.worker.control.resources.measured_files import read_measured, save_measured
from roost.worker.core.cache.residency import StartLoad
from roost.worker.driver import EffectDriver
from roost.worker.recipes.model_recipes import ModelRecipes

VERSION: Final = 1


@dataclass(frozen=True, slots=True)
class _LoadKey:
    """What determines a model's load time: its configuration, which names `file`, and a digest of its weights' sizes and dates."""

    file: Path
    weights: str


class SavedLoadTimes:
    """Saves the load times that a worker measures, restores them, and drops them when a model changes.

    `cached_bytes` returns the size of a model's weights in the Hugging Face cache, or 0. `gpus` are the product names of the worker's GPUs.
    """

    def __init__(
        self, driver: EffectDriver, recipes: ModelRecipes, cached_bytes: Callable[[ModelSpec], int], models_dir: Path, gpus: Iterable[str]
    ) -> None:
        self._times = driver.core.times
        self._recipes = recipes
        self._cached_bytes = cached_bytes
        self._folder = models_dir / FOLDER / "loads"
        self._gpus = sorted(set(gpus))
        self._keys: dict[str, _LoadKey] = {}
        self._weights_bytes: dict[str, int] = {}
        self._loading: dict[str, _LoadKey | None] = {}  # each model's key when its latest load started
        self._unsaved: dict[_LoadKey, float] = {}
        self._has_unsaved = asyncio.Event()
        driver.add_observer(self._handle_effect, StartLoad)
        recipes.watch_entries(self._entry_changed)

    def weights_bytes(self, spec: ModelSpec) -> int:
        """Return the size of a model's weights on disk, else its configured `size`, else 0."""
        return self._weights_bytes.get(spec.name, 0)

    def _entry_changed(self, name: str) -> None:
        if name in self._recipes:
            self._refresh(self._recipes[name].entry)
        elif self._keys.pop(name, None) is not None:
            del self._weights_bytes[name]
            self._loading.pop(name, None)
            self._times.set_load_s(name, 0.0)

    def _refresh(self, configured: ModelSpec) -> None:
        """If a model's configuration or weights have changed, replace its load time with the one saved for the new ones, if any."""
        if configured.is_simulated or configured.base:
            return
        name, cached_bytes = configured.name, self._cached_bytes(configured)
        versions = filter(None, self._recipes[name].facts.versions.values())
        files = sorted((each.size_bytes, each.modified_ns) for each in versions)
        self._weights_bytes[name] = cached_bytes + sum(size for size, _ in files) or configured.size_bytes
        identity = f"{identity_of(configured)} {configured.has_adapters} {self._gpus}"
        if "{name}" in identity:  # the command may choose its weights by the model's name
            identity += name
        weights = short_digest(f"{configured.sha256} {cached_bytes} {files}".encode())
        key = _LoadKey(self._folder / f"{short_digest(identity.encode())}.json", weights)
        if key != self._keys.get(name):
            self._keys[name] = key
            self._times.set_load_s(name, _saved_load_s(key))

    def loaded(self, spec: ModelSpec) -> None:
        """Save the load time of a model that has just been timed."""
        key = self._keys.get(spec.name)
        if self._loading.pop(spec.name, None) != key:  # the model changed during its load
            self._times.set_load_s(spec.name, 0.0)
        elif key is not None and spec.memory_bytes and (load_s := self._times.plain_load_s(spec.name)):  # a remote model has no load
            self._unsaved[key] = load_s
            self._has_unsaved.set()

    async def run(self) -> None:
        """Keep writing new measurements, in a thread."""
        while True:
            await self._has_unsaved.wait()
            self._has_unsaved.clear()
            unsaved, self._unsaved = self._unsaved, {}
            await asyncio.to_thread(_save_all, unsaved)

    def _handle_effect(self, effect: StartLoad) -> None:
        if (name := effect.residency.model) in self._keys:
            self._loading[name] = self._keys[name]


def _saved_load_s(key: _LoadKey) -> float:
    saved = read_measured(key.file)
    load_s = saved.get("load_s")
    is_valid = saved.get("version") == VERSION and saved.get("weights") == key.weights
    return float(load_s) if is_valid and isinstance(load_s, int | float) and 0 < load_s <= MAX_DURATION_S else 0.0


def _save_all(measured: dict[_LoadKey, float]) -> None:
    for key, load_s in measured.items():
        save_measured(key.file, VERSION, {"weights": key.weights, "load_s": load_s})
