"""Keep each model's memory requirement up to date: start with an estimate, then use the measured peak (see `MemoryPeaks`).

A third-party model server of unknown size is assumed to need the worker's whole memory budget, or a whole GPU, so that it first loads
alone. Host memory measurements are saved in the models folder, and are valid until the model's configuration changes.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from roost.cluster.catalogue import LiveCatalogue, ModelSpec
from roost.cluster.memory.pools import Footprint
from roost.cluster.model_spec import COMMAND
from roost.service.files import make_folder
from roost.service.telemetry.logs import get_logger
from roost.worker.checksums import short_digest
from roost.worker.core.cache.peaks import HEADROOM, MemoryPeaks
from roost.worker.engines.command.command_line import reserves_gpu_memory, reserves_ram
from roost.worker.engines.command.presets import BATCHING_PARALLEL
from roost.worker.engines.context import RUN_ENDED, FileSource, MemoryUse
from roost.worker.engines.interface import Engine, ExternalEngine
from roost.worker.plans.gpu_placement import GpuPlanner
from roost.worker.plans.memory import MemoryPlan

FOLDER: Final = "measured"
FORMER_PARALLEL: Final = 16  # earlier releases saved measurements under this default of `limits.parallel`
_UNMEASURED: Final = MemoryUse(0)

log = get_logger()


@dataclass(slots=True)
class _Entry:
    """The estimated and measured memory use of one model's server."""

    identity: str  # the server configuration that these figures apply to
    estimate: int  # bytes; 0 if unknown
    file: Path
    measured: MemoryUse
    is_whole: bool  # gets entire GPUs: it reserves memory up front, and the size of its files would leave none for the KV cache
    configured: ModelSpec
    peaks: MemoryPeaks


@dataclass(frozen=True, slots=True)
class Budgets:
    """A worker's memory limits for models, in bytes: host plus GPUs, and host alone. `has_unified_memory`: a GPU shares host RAM."""

    total_bytes: int
    host_bytes: int
    has_unified_memory: bool = False


class ModelSizes:
    """Keeps each model's host and GPU memory requirement up to date in `catalogue`, the worker's model configuration.

    `planner` sizes models for GPUs, and is None without a GPU. The callback `on_change` receives each revised model, and
    `on_overrun` the name of a model whose server must restart because it is far above the budget.
    """

    def __init__(self, catalogue: LiveCatalogue, files: FileSource, models_dir: Path, budgets: Budgets, planner: GpuPlanner | None) -> None:
        self.on_change: Callable[[ModelSpec], None] = lambda _: None
        self.on_overrun: Callable[[str], None] = lambda _: None
        self.is_loaded: Callable[[str], bool] = lambda _: False
        self._catalogue = catalogue
        self._folder = models_dir / FOLDER
        self._budgets = budgets
        self._planner = planner
        self._host_plan, self._gpu_plan = (MemoryPlan(files.existing_file, size) for size in (budgets.host_bytes, budgets.total_bytes))
        self._entries: dict[str, _Entry] = {}
        self._gpu_models: dict[str, str] = {}  # the identity of each model that may run on a GPU
        catalogue.complete_with(self._completed)

    def _uses_gpu(self, spec: ModelSpec) -> bool:
        return self._planner is not None and self._planner.uses_gpu(spec)

    def _is_on_unified_memory(self, spec: ModelSpec) -> bool:
        """Return whether the model's server may hold RAM through a GPU, which no measurement of its processes shows."""
        return self._budgets.has_unified_memory and self._planner is None and spec.engine == COMMAND and spec.gpus != 0

    def is_whole(self, name: str) -> bool:
        """Return whether a model's server takes entire GPUs, because it reserves memory up front and has no `size`."""
        return name in self._entries and self._entries[name].is_whole

    def _completed(self, spec: ModelSpec) -> ModelSpec:
        """Return `spec` with its memory requirement estimated from the model's GGUF file, if that file is on disk."""
        if self._uses_gpu(spec):
            return self._sized(self._gpu_plan(spec), keeps_layout=self.is_loaded(spec.name))
        spec = self._host_plan(spec)
        return spec if self._planner is not None or not spec.gpus else replace(spec, footprint=self._missing_gpus(spec, spec.memory_bytes))

    def _missing_gpus(self, spec: ModelSpec, size_bytes: int) -> Footprint | None:
        """Return the GPUs and GPU memory that a model is configured to need, or None if it needs no GPU.

        This is used on workers without GPUs, so that they reject such a model instead of running it on the CPU.
        """
        gpus = 0 if self._budgets.has_unified_memory or spec.is_simulated else spec.gpus
        return Footprint(gpus, -(-size_bytes // gpus), 0) if gpus else None

    def apply(self, engines: Mapping[str, Engine], configured: Iterable[ModelSpec]) -> None:
        """Estimate the memory requirement of every model in `configured`, the list that was just read from models.toml."""
        before, self._entries, self._gpu_models = self._gpu_models, {}, {}
        for spec in (each for each in configured if not each.base):  # a LoRA adapter's memory is its base model's
            identity, uses_gpu = identity_of(spec), self._uses_gpu(spec)
            if uses_gpu:
                self._gpu_models[spec.name] = f"{identity} {spec.size_bytes}"
            if self._planner is not None:
                self._planner.forget(spec.name, is_changed=before.get(spec.name) != self._gpu_models.get(spec.name))
            self._estimate(engines, spec)

    def files_arrived(self, engines: Mapping[str, Engine], configured: ModelSpec) -> None:
        """Estimate a model's memory requirement from its newly downloaded files. `configured` is the model as configured in models.toml."""
        if self._planner is not None:
            self._planner.forget(configured.name, is_changed=False)
        self._catalogue.put(configured)
        self._estimate(engines, configured)
        self.replan(configured.name, is_forced=True)

    def _estimate(self, engines: Mapping[str, Engine], spec: ModelSpec) -> None:
        engine: object = engines.get(spec.engine)
        if isinstance(engine, ExternalEngine) and (estimate := engine.estimate_bytes(spec)) is not None:
            identity, uses_gpu = identity_of(spec), self._uses_gpu(spec)
            file, *former = self._files_of(spec, estimate, uses_gpu=uses_gpu)
            saved = next((use for use in map(_read, (file, *former)) if use.size_bytes), _UNMEASURED)
            peaks = MemoryPeaks(self._budgets.host_bytes, saved.size_bytes, saved.is_complete)
            if saved.size_bytes > peaks.size_bytes and spec.engine == COMMAND:  # a peak that was measured under a larger budget
                saved = replace(saved, size_bytes=peaks.size_bytes)
            is_whole = uses_gpu and not spec.size_bytes and reserves_gpu_memory(spec)
            if not uses_gpu and (reserves_ram(spec) or (self._is_on_unified_memory(spec) and reserves_gpu_memory(spec))):
                estimate = 0  # the server fills what it is allowed, whatever the size of its files
            self._entries[spec.name] = _Entry(identity, spec.size_bytes or estimate, file, saved, is_whole, spec, peaks)
        if not spec.has_file and (spec.name in self._entries or spec.gpus):
            self._catalogue.put(self._sized(spec, keeps_layout=self.is_loaded(spec.name)))

    def _files_of(self, spec: ModelSpec, estimate: int, *, uses_gpu: bool) -> list[Path]:
        """Return the file for a model's measurements, followed by those in which earlier releases may have left them."""
        identities = [identity_of(spec) + " adapters"] * spec.has_adapters + [identity_of(spec)]
        if not spec.preset and spec.max_parallel == BATCHING_PARALLEL:
            identities.append(identity_of(replace(spec, max_parallel=FORMER_PARALLEL)))
        return [self._folder / f"{short_digest(f'{each} {spec.size_bytes} {estimate} {uses_gpu}'.encode())}.json" for each in identities]

    def allowed_bytes(self, spec: ModelSpec) -> int:
        """Return the RAM that a model's server may take. Measurements do not count, or each start would shift the next one's limit."""
        entry = self._entries.get(spec.name)
        return (spec if entry is None else entry.configured).size_bytes or self._budgets.host_bytes

    def record(self, spec: ModelSpec, use: MemoryUse) -> None:
        """Record a measurement of a model server's host RAM, and update the model's memory requirement."""
        entry = self._entries.get(spec.name)
        if entry is None or entry.identity != identity_of(spec):
            return
        measured = entry.measured
        if use.is_sample:
            self._record_sample(entry, spec, use)
        else:
            self._record_size(entry, use)
        if entry.measured != measured:
            before = self._catalogue.get(spec.name).memory_bytes
            if (size_bytes := self.replan(spec.name).memory_bytes) != before:
                log.info("model_measured", model=spec.name, size_bytes=size_bytes)

    def _record_sample(self, entry: _Entry, spec: ModelSpec, use: MemoryUse) -> None:
        peaks, host_bytes = entry.peaks, self._budgets.host_bytes
        before = peaks.remembered_bytes, peaks.is_complete
        if use == RUN_ENDED:
            peaks.run_ended()
        elif peaks.sample(use.size_bytes, has_served=use.is_complete, is_typical=spec.has_adapters == entry.configured.has_adapters):
            if entry.measured.size_bytes < host_bytes or before[0] != peaks.remembered_bytes:
                log.warning("model_over_budget", model=spec.name, used_bytes=use.size_bytes, budget_bytes=host_bytes)
            self.on_overrun(spec.name)
        if before != (peaks.remembered_bytes, peaks.is_complete):
            self._write(entry.file, MemoryUse(min(peaks.remembered_bytes, host_bytes), peaks.is_complete))
        entry.measured = MemoryUse(peaks.size_bytes, peaks.is_complete)

    def _record_size(self, entry: _Entry, use: MemoryUse) -> None:
        """Keep the largest size that a server has stated for its model."""
        measured, host_bytes = entry.measured, self._budgets.host_bytes
        peak = round(use.size_bytes * HEADROOM) if use.size_bytes > measured.size_bytes else measured.size_bytes
        peak = min(peak, max(use.size_bytes, measured.size_bytes, host_bytes))  # headroom alone must not make a model too large
        entry.measured = MemoryUse(peak, measured.is_complete or use.is_complete)
        if not (peak or entry.estimate):
            log.warning("model_size_unknown", model=entry.configured.name, why="it counts as the whole budget; set its size in models.toml")
        if entry.measured != measured and peak <= host_bytes:  # the server's settings may change, so a restart tries again
            self._write(entry.file, entry.measured)

    def replan(self, name: str, *, is_loaded: bool | None = None, is_forced: bool = False) -> ModelSpec:
        """Recompute how much memory a model needs, and return its updated configuration. A loaded model stays on its GPUs.

        Pass `is_loaded` to treat the model as loaded or unloaded regardless of its real state. The `on_change` callback runs if the
        configuration changed or `is_forced` is set.
        """
        spec = before = self._catalogue.get(name)
        if name in self._entries or name in self._gpu_models:
            spec = self._sized(before, keeps_layout=self.is_loaded(name) if is_loaded is None else is_loaded)
        if spec != before or is_forced:
            self._catalogue.put(spec)
            self.on_change(spec)
        return spec

    def replan_gpu_models(self) -> None:
        """Recompute the memory requirements of the GPU models that are not loaded, after a GPU's available memory has changed."""
        for name in list(self._gpu_models):
            if not self.is_loaded(name):
                self.replan(name)

    def _sized(self, spec: ModelSpec, *, keeps_layout: bool = False) -> ModelSpec:
        entry, budgets = self._entries.get(spec.name), self._budgets
        estimate, measured = (spec.size_bytes, _UNMEASURED) if entry is None else (entry.estimate, entry.measured)
        if self._planner is None or not self._planner.uses_gpu(spec):
            size_bytes = (measured.size_bytes if measured.is_complete else max(measured.size_bytes, estimate)) or budgets.host_bytes
            if self._is_on_unified_memory(spec):
                size_bytes = max(size_bytes, estimate or budgets.host_bytes)
            return replace(spec, size_bytes=size_bytes, footprint=self._missing_gpus(spec, size_bytes))
        is_whole = self.is_whole(spec.name)
        spec = self._planner.plan(spec, estimate, measured.size_bytes, keeps_layout=keeps_layout, is_whole=is_whole)
        if entry is None or (footprint := spec.footprint) is None:
            return spec
        size_bytes = footprint.gpus * max(0, footprint.gpu_bytes - self._planner.space.context_bytes) + footprint.host_bytes
        if not estimate or is_whole or (estimate <= budgets.total_bytes and 0 < measured.size_bytes <= budgets.host_bytes):
            size_bytes = min(size_bytes, budgets.total_bytes)  # growth alone must not make a model too large
        return replace(spec, size_bytes=max(1, size_bytes))

    def _write(self, file: Path, use: MemoryUse) -> None:
        with suppress(OSError):  # with a read-only folder, each run measures again
            make_folder(self._folder)
            temporary = file.with_suffix(f".{os.getpid()}")
            temporary.write_text(json.dumps({"size_bytes": use.size_bytes, "is_complete": use.is_complete}))
            temporary.replace(file)


def identity_of(spec: ModelSpec) -> str:
    """Return the settings that a model's saved measurements depend on. Saved files are named after this text, so it must not change."""
    return repr(
        (
            spec.engine,
            spec.source,
            spec.preset,
            spec.command,
            spec.args,
            sorted(spec.options.items()),
            spec.context_tokens,
            spec.max_parallel,
            spec.gpus,
        )
    )


def _read(file: Path) -> MemoryUse:
    with suppress(OSError, ValueError, LookupError, TypeError):
        saved = json.loads(file.read_bytes())
        if type(saved["size_bytes"]) is int and saved["size_bytes"] > 0:
            return MemoryUse(saved["size_bytes"], saved["is_complete"] is True)
    return _UNMEASURED
