"""Make LoRA adapters ready inside their base models, and list the loaded ones in the worker's reports.

1. Before a request is admitted, its adapter's file is checked, so that a broken adapter loads and evicts nothing.
2. Before a llama-server model starts, the adapters to start it with are chosen and added to its size.
3. Once the request has a slot on the base model, the adapter is acquired. If the running server cannot add the adapter, the caller
   restarts the base model and tries again.
"""

import asyncio
from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from roost.cluster.errors import EngineFailed, ModelLoadFailed
from roost.cluster.model_spec import AdapterFile, ModelSpec
from roost.cluster.models.tiers import StorageTier, StoredModel
from roost.cluster.replica import Replica
from roost.cluster.sizes import format_size
from roost.cluster.worker_state import CacheResult
from roost.infra.telemetry.logs import get_logger
from roost.worker.adapters.files import AdapterFiles
from roost.worker.core.cache.residency import Stage
from roost.worker.core.effects import STATE_CHANGED, ReportChange
from roost.worker.driver import EffectDriver
from roost.worker.engines.adapter_model import NO_ADAPTERS, AdapterModel, ServesAdapters
from roost.worker.hosting.model_host import ModelHost
from roost.worker.recipes.model_recipes import ModelRecipes

DEFAULT_START_ADAPTERS: Final = 128  # of options.max_adapters; each adds about 10 ms to the start of llama-server

log = get_logger()


class AdapterManager:
    """Loads and unloads one worker's LoRA adapters. In its methods, `spec` is an adapter's configuration and `base` its base model's."""

    def __init__(self, driver: EffectDriver, host: ModelHost, recipes: ModelRecipes, files: AdapterFiles) -> None:
        self._driver = driver
        self._core = driver.core
        self._host = host
        self._recipes = recipes
        self._catalogue = recipes.catalogue
        self._files = files
        # Comparing entries by identity expires these 2 tables when an entry changes.
        self._used: dict[str, tuple[ModelSpec, AdapterFile]] = {}  # least recently used first
        self._unloaded: dict[str, ModelSpec] = {}  # by an operator; left out of the base model's next start
        self._listed: dict[str, Mapping[str, AdapterFile]] = {}  # what reports list, by base model
        self._choosing: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def check(self, spec: ModelSpec) -> None:
        """Raise ModelLoadFailed if the adapter's file is known to be unusable. Downloads nothing."""
        try:
            await self._file_of(spec, may_download=False)
        except ModelLoadFailed as error:
            self._record_failure(error)
            raise

    async def prepare_start(self, base: ModelSpec, wanted: str = "") -> None:
        """Choose the LoRA adapters with which the model `base` will be started. The adapter named `wanted` gets first priority."""
        async with self._choosing[base.name]:
            self._list_adapters_of(base.name)
            if base.has_file and self._core.cache.find_any(base.name) is CacheResult.COLD_START:
                await self._choose(Replica(base.name), wanted)

    async def acquire(self, spec: ModelSpec, replica: Replica) -> AdapterModel | None:
        """Make a LoRA adapter ready in a replica of its base model, by default the first. The caller must `release` the handle.

        Return None if the base model's server must restart to add the adapter.

        Raises ModelLoadFailed, or EngineFailed if the base model is no longer loaded.
        """
        self._list_adapters_of(spec.base)
        try:
            file = await self._file_of(spec, may_download=True)
            if file is None or (model := self._loaded_base(replica)) is None:
                raise EngineFailed(spec.name, f"its base model {spec.base} is no longer loaded")
            if (adapter := await model.acquire_adapter(file)) is None:
                await self._prepare_restart(spec, file, replica)
        except ModelLoadFailed as error:
            self._record_failure(error)
            raise
        if adapter is not None:
            self._core.failures.loaded(spec.name)
        self._update_reports()
        return adapter

    def is_loaded(self, spec: ModelSpec) -> bool:
        """Return whether the adapter is ready in any replica of its base model."""
        return any(spec.name in model.loaded_adapters for model in self._loaded_replicas(spec.base))

    async def unload(self, spec: ModelSpec, *, has_changed: bool) -> bool:
        """Unload an adapter that no request uses. Return False if it was not loaded. Raises EngineFailed.

        It is left out of its base model's next start, unless it is unloaded because its entry `has_changed`.
        """
        self._used.pop(spec.name, None)
        if not has_changed:
            self._unloaded[spec.name] = spec
        were_loaded = [await model.unload_adapter(spec.name) for model in self._loaded_replicas(spec.base)]
        self._update_reports()
        return any(were_loaded)

    async def _file_of(self, spec: ModelSpec, *, may_download: bool) -> AdapterFile | None:
        known, weights = self._used.pop(spec.name, None), self._host.weights
        if known is None or known[0] is not spec or self._files.is_replaced(spec.name) or weights.is_outdated(Replica(spec.name)):
            await weights.prepare(spec.name)
            pinned = weights.pinned(spec)
            file = await self._files.check(pinned, self._catalogue.get(spec.base), may_download=may_download)
            if file is None:
                return None
            await weights.confirm(pinned, Replica(spec.name))
            known = spec, file
            self._unloaded.pop(spec.name, None)
        self._used[spec.name] = known
        return known[1]

    async def _prepare_restart(self, spec: ModelSpec, file: AdapterFile, replica: Replica) -> None:
        base = self._catalogue.get(spec.base)
        if base.has_file:
            if file.size_bytes > (free_bytes := self._free_bytes(base)):
                why = f"it takes {format_size(file.size_bytes)}, and {base.name} leaves {format_size(max(0, free_bytes))}"
                raise ModelLoadFailed(spec.name, f"{why} of the worker's memory; raise --memory")
            async with self._choosing[base.name]:
                await self._choose(replica, spec.name)

    async def _choose(self, replica: Replica, wanted: str) -> None:
        """Choose the LoRA adapters that a replica of a base model will start with, within its adapter limit and the free memory.

        Adapters that requests wait for come first, then the most recently used, then all others.
        """
        self._forget_removed()
        name = replica.model
        base, chosen = self._catalogue.get(name), list[AdapterFile]()
        limit, free_bytes = int(base.options.get("max_adapters", DEFAULT_START_ADAPTERS)), self._free_bytes(base)
        specs = {spec.name: spec for spec in self._catalogue.adapters_of(name) if self._unloaded.get(spec.name) is not spec}
        for each in dict.fromkeys((wanted, *self._core.wanted_adapters(), *reversed(self._used), *specs)):
            if each in specs and len(chosen) < limit:
                file = await self._recheck(specs[each], base)
                if file is not None and file.size_bytes <= free_bytes:
                    chosen.append(file)
                    free_bytes -= file.size_bytes
        if replica in self._recipes:
            self._recipes.set_adapters(replica, tuple(chosen))

    async def _recheck(self, spec: ModelSpec, base: ModelSpec) -> AdapterFile | None:
        """Return the adapter's file as it is on disk now, or None if it is absent or unusable."""
        file = None
        with suppress(ModelLoadFailed):  # the adapter's own requests report this
            file = await self._files.check(spec, base)
        if (known := self._used.get(spec.name)) is not None and known[1] != file:
            del self._used[spec.name]
        return file

    def _free_bytes(self, base: ModelSpec) -> int:
        cache = self._core.cache
        pinned_bytes = sum(each.size_bytes for each in cache.resident if each.is_fixed and each.model != base.name)
        return cache.budget_bytes - pinned_bytes - base.size_bytes - base.context_bytes

    def _forget_removed(self) -> None:
        self._files.retain(self._catalogue)
        for name in [each for each in (*self._used, *self._unloaded) if each not in self._catalogue]:
            self._used.pop(name, None)
            self._unloaded.pop(name, None)

    def _loaded_base(self, replica: Replica) -> ServesAdapters | None:
        residency = self._core.cache.get(replica)
        model = self._host.model_of(residency) if residency is not None and residency.stage is Stage.READY else None
        return model if isinstance(model, ServesAdapters) else None

    def _loaded_replicas(self, base: str) -> list[ServesAdapters]:
        return [model for replica in self._core.cache.replicas_of(base) if (model := self._loaded_base(replica)) is not None]

    def _record_failure(self, error: ModelLoadFailed) -> None:
        log.warning("adapter_load_failed", model=error.name, why=error.why)
        self._core.failures.load_failed(error.name, error)
        self._update_reports()

    def _list_adapters_of(self, base: str) -> None:
        if not self._listed:
            self._driver.add_observer(self._handle_effect, ReportChange)
        self._listed.setdefault(base, NO_ADAPTERS)

    def _handle_effect(self, effect: ReportChange) -> None:
        if effect is STATE_CHANGED:
            self._update_reports()

    def _update_reports(self) -> None:
        for base, before in self._listed.items():
            tables = [model.loaded_adapters for model in self._loaded_replicas(base)] or [NO_ADAPTERS]
            loaded = tables[0] if len(tables) == 1 else {name: file for table in tables for name, file in table.items()}
            if loaded is not before and loaded != before:
                self._listed[base] = loaded
                gone = dict.fromkeys(before.keys() - loaded.keys())
                self._core.set_adapters(gone | {name: StoredModel(StorageTier.READY, file.size_bytes) for name, file in loaded.items()})
        self._driver.dispatch()
