"""Work out how many GPUs each model needs and how much memory on each, from estimates at first and from measurements later."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from roost.cluster.memory.pools import Footprint, MemoryPool
from roost.cluster.model_spec import COMMAND, LLAMA_SERVER, GpuSetup, ModelSpec
from roost.worker.engines.command.command_line import preset_of, reserves_gpu_memory
from roost.worker.engines.gguf.header import BadGguf
from roost.worker.gpu.command_flags import GpuFlags, gpu_flags_of
from roost.worker.gpu.devices import HEADROOM, VARIABLES, GpuDevice
from roost.worker.plans.gpu_needs import llama_needs
from roost.worker.plans.layouts import GpuSpace, Layout, LlamaNeeds, llama_footprint, llama_layout, server_gpus

OOM_FACTOR: Final = 1.25  # at least, on the estimate of a model that ran out of GPU memory
NO_FILE_YET: Final = Footprint(0, 0, 0)  # replaced by the real footprint once the model's file is on disk


@dataclass(slots=True)
class _GpuHistory:
    """What earlier loads of a model have shown about its GPU memory use."""

    factor: float = 1.0
    measured: dict[tuple[int, int], tuple[int, bool]] = field(default_factory=dict)  # (GPUs, layers) -> (peak bytes per GPU, is final)
    reserved_bytes: int = 0  # the measurements apply only to a server that reserves this much per GPU
    started: ModelSpec | None = None  # the configuration of the last start
    needs: LlamaNeeds | None = None


class GpuPlanner:
    """Decides how many GPUs each model needs, and how much memory on each.

    - `cards`: the worker's GPUs.
    - `file_of`: returns the path of a model's file, or None if it is not on disk.
    - `is_builtin_on_gpu`: whether the built-in `llama-server` engine has GPU support. If not, its models get no GPU.
    """

    def __init__(self, cards: Sequence[GpuDevice], file_of: Callable[[ModelSpec], Path | None], *, is_builtin_on_gpu: bool) -> None:
        self.space = GpuSpace(
            [gpu.total_bytes for gpu in cards],
            max(gpu.context_bytes for gpu in cards),
            min(gpu.margin_bytes for gpu in cards),
            can_split=not any(gpu.is_mig for gpu in cards),  # a CUDA process uses one MIG instance
        )
        self._file_of = file_of
        self._is_builtin_on_gpu = is_builtin_on_gpu
        self._histories: dict[str, _GpuHistory] = {}

    def set_pools(self, pools: Sequence[MemoryPool]) -> bool:
        """Update the memory available to models in host RAM and on each GPU. Return whether any GPU's capacity has changed."""
        before, self.space = self.space, replace(self.space, capacities=sorted((pool.capacity_bytes for pool in pools[1:]), reverse=True))
        return self.space != before

    def uses_gpu(self, spec: ModelSpec) -> bool:
        """Return whether the model should run on a GPU: true if the worker starts a server for it, unless its configuration opts out."""
        if spec.gpus == 0 or spec.options.get("n_gpu_layers") == 0:
            return False
        if spec.gpus is None and _own_flags(spec).is_on_cpu:
            return False
        if spec.engine == COMMAND and spec.gpus is None and len(self.space.capacities) > 1 and _names_its_gpus(spec):
            return False  # its memory counts as another program's, on whichever GPUs it chose
        return self._is_builtin_on_gpu if spec.engine == LLAMA_SERVER else spec.engine == COMMAND or bool(spec.gpus)

    def forget(self, name: str, *, is_changed: bool) -> None:
        """Reset a model's GPU memory estimate, which was increased after each out-of-memory error.

        If the model's configuration has changed (`is_changed`), also discard its memory measurements.
        """
        history = self._histories.pop(name, None)
        if history is not None and not is_changed:
            self._histories[name] = replace(history, factor=1.0, needs=None)

    def plan(
        self, spec: ModelSpec, estimate_bytes: int, host_bytes: int = 0, *, keeps_layout: bool = False, is_whole: bool = False
    ) -> ModelSpec:
        """Return the model configuration `spec` with its GPU count, host RAM and memory per GPU filled in.

        - `estimate_bytes`: the estimated GPU memory, or 0 if unknown. Not used for llama.cpp.
        - `host_bytes`: the model's measured host RAM.
        - `keeps_layout`: do not change a running model's GPUs or its number of offloaded layers.
        - `is_whole`: the model server takes all available memory on its GPUs.
        """
        history = self._histories.setdefault(spec.name, _GpuHistory())
        started = history.started if keeps_layout else None
        kept = Layout(started.footprint, started.gpu_setup.layers) if started and started.footprint and started.gpu_setup else None
        if spec.engine == LLAMA_SERVER or (preset_of(spec).needs_gguf and spec.source):
            try:
                layout = self._llama_layout(spec, history, kept)
            except (BadGguf, OSError):  # the load reports it
                layout = None
            if layout is None:
                return replace(spec, footprint=NO_FILE_YET, gpu_setup=None)
            setup = GpuSetup(layout.layers)
        else:
            layout, setup = self._server_layout(spec, history, estimate_bytes, started, is_whole=is_whole)
        footprint = layout.footprint._replace(host_bytes=max(host_bytes, layout.footprint.host_bytes))
        return replace(spec, footprint=footprint, gpu_setup=setup)

    def _llama_layout(self, spec: ModelSpec, history: _GpuHistory, kept: Layout | None) -> Layout | None:
        if history.needs is None and (path := self._file_of(replace(spec, size_bytes=0))) is not None:  # no base model in its place
            history.needs = llama_needs(path, spec)
        if (needs := history.needs) is None:
            return None

        def footprint_of(gpus: int, layers: int) -> Footprint:
            estimate = llama_footprint(needs, gpus, layers, self.space.context_bytes, history.factor)
            return estimate._replace(gpu_bytes=self._corrected(history, gpus, layers, estimate.gpu_bytes))

        if kept is not None:
            footprint = footprint_of(kept.footprint.gpus, kept.layers)
            gpu_bytes = min(footprint.gpu_bytes, max(kept.footprint.gpu_bytes, self.space.capacity_of(footprint.gpus)))  # it has loaded
            return Layout(footprint._replace(gpu_bytes=gpu_bytes), kept.layers)
        layers = spec.options.get("n_gpu_layers")
        return llama_layout(footprint_of, needs.blocks, self.space, spec.gpus, None if layers is None else int(layers))

    def _server_layout(
        self, spec: ModelSpec, history: _GpuHistory, size_bytes: int, started: ModelSpec | None, *, is_whole: bool
    ) -> tuple[Layout, GpuSetup]:
        space, flags = self.space, _own_flags(spec)
        if started and started.footprint and started.gpu_setup:
            gpus, weights = started.footprint.gpus, started.gpu_setup.reserved_bytes
        else:
            gpus = spec.gpus or self._gpu_count(spec, flags, size_bytes)
            weights = -(-size_bytes // gpus)
            if is_whole or not weights:
                weights = max(weights, space.capacity_of(gpus) - space.context_bytes)
            if flags.may_spill and space.capacity_of(gpus) > space.context_bytes:
                weights = min(weights, space.capacity_of(gpus) - space.context_bytes)
        estimate = weights + space.context_bytes
        corrected = min(space.capacity_of(gpus), round(history.factor * estimate))  # a correction alone must not rule the model out
        gpu_bytes = max(estimate, corrected)
        if not is_whole or weights == history.reserved_bytes:  # what it took under another limit says nothing
            gpu_bytes = self._corrected(history, gpus, 0, gpu_bytes)
        host_bytes = 0
        if flags.may_spill and space.capacity_of(gpus):
            gpu_bytes = min(gpu_bytes, space.capacity_of(gpus))  # an uneven split may put more on a larger GPU
            host_bytes = max(0, size_bytes - gpus * weights)
        return Layout(Footprint(gpus, gpu_bytes, host_bytes)), GpuSetup(reserved_bytes=weights)

    def _gpu_count(self, spec: ModelSpec, flags: GpuFlags, size_bytes: int) -> int:
        """Return how many GPUs a server gets whose entry has no `gpus`: as many as its command asks for, or else as its size needs."""
        space = self.space
        if not flags.is_llama:
            return flags.gpus or server_gpus(size_bytes, space, can_split=preset_of(spec).can_split)
        if flags.wants_all or not (size_bytes or flags.gpus or flags.is_single):
            return space.max_gpus
        if flags.gpus or flags.is_single:
            return min(max(1, flags.gpus), space.max_gpus)
        fitting = (gpus for gpus in range(1, space.max_gpus) if size_bytes <= gpus * (space.capacity_of(gpus) - space.context_bytes))
        return next(fitting, space.max_gpus)

    def _corrected(self, history: _GpuHistory, gpus: int, layers: int, estimate: int) -> int:
        """Return the bytes per GPU that a model needs, preferring the peak measured in earlier runs to `estimate`.

        If memory use may still have been growing when it was measured, return the larger of the two.
        """
        measured, is_complete = history.measured.get((gpus, layers), (0, False))
        capacity = self.space.capacity_of(gpus)
        if capacity < measured <= HEADROOM * (capacity + self.space.margin_bytes) + 1:  # it fits with the margin, which is meant for this
            measured = capacity
        return measured if is_complete else max(measured, estimate)

    def set_started(self, spec: ModelSpec) -> None:
        """Remember the configuration, including the GPU count and layers, with which a model's process is being started."""
        if (history := self._histories.get(spec.name)) is None or spec.gpu_setup is None or spec.footprint == NO_FILE_YET:
            return
        history.started = spec
        if spec.gpu_setup.reserved_bytes != history.reserved_bytes and reserves_gpu_memory(spec):
            history.reserved_bytes, history.measured = spec.gpu_setup.reserved_bytes, {}

    def measured(self, started: ModelSpec, gpu_bytes: int, *, is_complete: bool) -> bool:
        """Record a model's peak memory per GPU, so that later loads reserve the right amount. Return whether the record changed.

        `started` is the model's configuration at launch. Set `is_complete` once its memory use has stopped growing; until then, a
        measurement can increase the estimate but not lower it.
        """
        history = self._histories.get(started.name)
        if history is None or history.started is not started or started.footprint is None or started.gpu_setup is None:
            return False  # the entry has changed since
        key = started.footprint.gpus, started.gpu_setup.layers
        before = history.measured.get(key, (0, False))
        history.measured[key] = max(before[0], gpu_bytes), before[1] or is_complete
        return history.measured[key] != before

    def ran_out_of_memory(self, started: ModelSpec, free_bytes: int) -> None:
        """Increase a model's GPU memory estimate after an out-of-memory error.

        Do nothing if the free memory per GPU, `free_bytes`, was below the estimate, since the estimate may then be right.
        """
        history = self._histories.get(started.name)
        if history is not None and started.footprint is not None and free_bytes >= started.footprint.gpu_bytes:
            history.factor *= OOM_FACTOR
            history.measured.clear()


def _own_flags(spec: ModelSpec) -> GpuFlags:
    """Return the GPU flags of a command that the user wrote out. A preset's flags are Roost's own."""
    if not spec.command:
        return GpuFlags()
    variables = [f"{key.removeprefix('env.')}={value}" for key, value in spec.options.items() if key.startswith("env.LLAMA_ARG_")]
    return gpu_flags_of(" ".join(["", *variables, *spec.command, *spec.args]))


def _names_its_gpus(spec: ModelSpec) -> bool:
    """Return whether the model's configuration picks its own GPUs, by setting a variable such as CUDA_VISIBLE_DEVICES for its server."""
    return any("{devices}" not in str(spec.options.get(f"env.{variable}", "{devices}")) for variable in VARIABLES.values())
