"""Work out how many GPUs a model needs and how much memory on each, from estimates at first and from measurements later. No IO."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import Final

from roost.cluster.memory.pools import Footprint
from roost.cluster.model_spec import COMMAND, LLAMA_SERVER, GpuSetup, ModelSpec
from roost.worker.engines.command.command_line import preset_of, reserves_gpu_memory
from roost.worker.engines.gguf.header import BadGguf
from roost.worker.gpu.command_flags import GpuFlags, gpu_flags_of
from roost.worker.gpu.devices import HEADROOM, VARIABLES
from roost.worker.plans.facts import Facts, GpuHistory
from roost.worker.plans.gpu_needs import llama_needs
from roost.worker.plans.layouts import GpuSpace, Layout, LlamaNeeds, llama_footprint, llama_layout, server_gpus

OOM_FACTOR: Final = 1.25  # at least, on the estimate of a model that ran out of GPU memory
NO_FILE_YET: Final = Footprint(0, 0, 0)  # replaced by the real footprint once the model's file is on disk


def uses_gpu(spec: ModelSpec, space: GpuSpace) -> bool:
    """Return whether the model should run on a GPU: true if the worker starts a server for it, unless its configuration opts out."""
    if spec.gpus == 0 or spec.options.get("n_gpu_layers") == 0:
        return False
    if spec.gpus is None and _own_flags(spec).is_on_cpu:
        return False
    if spec.engine == COMMAND and spec.gpus is None and len(space.capacities) > 1 and _names_its_gpus(spec):
        return False  # its memory counts as another program's, on whichever GPUs it chose
    return space.runs_builtin if spec.engine == LLAMA_SERVER else spec.engine == COMMAND or bool(spec.gpus)


def place_on_gpus(spec: ModelSpec, facts: Facts, space: GpuSpace, estimate_bytes: int, host_bytes: int, *, is_whole: bool) -> ModelSpec:
    """Return `spec` with its GPU count, host RAM and memory per GPU filled in.

    - `estimate_bytes`: the estimated GPU memory, or 0 if unknown. Not used for llama.cpp.
    - `host_bytes`: the model's measured host RAM.
    - `is_whole`: the model server takes all available memory on its GPUs.
    """
    if spec.engine == LLAMA_SERVER or (preset_of(spec).needs_gguf and spec.source):
        layout = None
        with suppress(BadGguf, OSError):  # the load reports it
            if facts.file is not None and not facts.file.is_unquantized:
                layout = _llama_layout(spec, llama_needs(facts.file, spec), facts.gpu, space)
        if layout is None:
            return replace(spec, footprint=NO_FILE_YET, gpu_setup=None)
        setup = GpuSetup(layout.layers)
    else:
        layout, setup = _server_layout(spec, facts.gpu, space, estimate_bytes, is_whole=is_whole)
    footprint = layout.footprint._replace(host_bytes=max(host_bytes, layout.footprint.host_bytes))
    return replace(spec, footprint=footprint, gpu_setup=setup)


def _llama_layout(spec: ModelSpec, needs: LlamaNeeds, history: GpuHistory, space: GpuSpace) -> Layout:
    def footprint_of(gpus: int, layers: int) -> Footprint:
        estimate = llama_footprint(needs, gpus, layers, space.context_bytes, history.factor)
        return estimate._replace(gpu_bytes=_corrected(history, space, gpus, layers, estimate.gpu_bytes))

    if (started := history.started) and started.footprint and started.gpu_setup:
        footprint = footprint_of(started.footprint.gpus, started.gpu_setup.layers)
        gpu_bytes = min(footprint.gpu_bytes, max(started.footprint.gpu_bytes, space.capacity_of(footprint.gpus)))  # it has loaded
        return Layout(footprint._replace(gpu_bytes=gpu_bytes), started.gpu_setup.layers)
    layers = spec.options.get("n_gpu_layers")
    return llama_layout(footprint_of, needs.blocks, space, spec.gpus, None if layers is None else int(layers))


def _server_layout(spec: ModelSpec, history: GpuHistory, space: GpuSpace, size_bytes: int, *, is_whole: bool) -> tuple[Layout, GpuSetup]:
    started, flags = history.started, _own_flags(spec)
    if started and started.footprint and started.gpu_setup:
        gpus, weights = started.footprint.gpus, started.gpu_setup.reserved_bytes
    else:
        gpus = spec.gpus or _gpu_count(spec, flags, space, size_bytes)
        weights = -(-size_bytes // gpus)
        if is_whole or not weights:
            weights = max(weights, space.capacity_of(gpus) - space.context_bytes)
        if flags.may_spill and space.capacity_of(gpus) > space.context_bytes:
            weights = min(weights, space.capacity_of(gpus) - space.context_bytes)
    estimate = weights + space.context_bytes
    corrected = min(space.capacity_of(gpus), round(history.factor * estimate))  # a correction alone must not rule the model out
    gpu_bytes = max(estimate, corrected)
    if not is_whole or weights == history.reserved_bytes:  # what it took under another limit says nothing
        gpu_bytes = _corrected(history, space, gpus, 0, gpu_bytes)
    host_bytes = 0
    if flags.may_spill and space.capacity_of(gpus):
        gpu_bytes = min(gpu_bytes, space.capacity_of(gpus))  # an uneven split may put more on a larger GPU
        host_bytes = max(0, size_bytes - gpus * weights)
    return Layout(Footprint(gpus, gpu_bytes, host_bytes)), GpuSetup(reserved_bytes=weights)


def _gpu_count(spec: ModelSpec, flags: GpuFlags, space: GpuSpace, size_bytes: int) -> int:
    """Return how many GPUs a server gets whose entry has no `gpus`: as many as its command asks for, or else as its size needs."""
    if not flags.is_llama:
        return flags.gpus or server_gpus(size_bytes, space, can_split=preset_of(spec).can_split)
    if flags.wants_all or not (size_bytes or flags.gpus or flags.is_single):
        return space.max_gpus
    if flags.gpus or flags.is_single:
        return min(max(1, flags.gpus), space.max_gpus)
    fitting = (gpus for gpus in range(1, space.max_gpus) if size_bytes <= gpus * (space.capacity_of(gpus) - space.context_bytes))
    return next(fitting, space.max_gpus)


def _corrected(history: GpuHistory, space: GpuSpace, gpus: int, layers: int, estimate: int) -> int:
    """Return the bytes per GPU that a model needs, preferring the peak measured in earlier runs to `estimate`.

    If memory use may still have been growing when it was measured, return the larger of the two.
    """
    measured, is_complete = history.measured.get((gpus, layers), (0, False))
    capacity = space.capacity_of(gpus)
    if capacity < measured <= HEADROOM * (capacity + space.margin_bytes) + 1:  # it fits with the margin, which is meant for this
        measured = capacity
    return measured if is_complete else max(measured, estimate)


def after_start(history: GpuHistory, started: ModelSpec) -> GpuHistory:
    """Add that a model's process is being started with the GPU count and layers of `started`."""
    if started.gpu_setup is None or started.footprint == NO_FILE_YET:
        return history
    if started.gpu_setup.reserved_bytes != history.reserved_bytes and reserves_gpu_memory(started):
        history = replace(history, reserved_bytes=started.gpu_setup.reserved_bytes, measured={})
    return replace(history, started=started)


def after_measurement(history: GpuHistory, started: ModelSpec, gpu_bytes: int, *, is_complete: bool) -> GpuHistory:
    """Add the peak memory per GPU of the process that was `started`, so that later loads reserve the right amount.

    Set `is_complete` once its memory use has stopped growing; until then, a measurement can increase the estimate but not lower it.
    """
    if history.started is not started or started.footprint is None or started.gpu_setup is None:
        return history  # the entry has changed since
    key = started.footprint.gpus, started.gpu_setup.layers
    peak_bytes, was_complete = history.measured.get(key, (0, False))
    return replace(history, measured={**history.measured, key: (max(peak_bytes, gpu_bytes), was_complete or is_complete)})


def after_out_of_memory(history: GpuHistory, started: ModelSpec, free_bytes: int) -> GpuHistory:
    """Raise a model's estimate, unless the free memory per GPU was below it, since the estimate may then be right."""
    if history.started is started and started.footprint is not None and free_bytes >= started.footprint.gpu_bytes:
        return replace(history, factor=history.factor * OOM_FACTOR, measured={}, started=None)
    return replace(history, started=None)


def _own_flags(spec: ModelSpec) -> GpuFlags:
    """Return the GPU flags of a command that the user wrote out. A preset's flags are Roost's own."""
    if not spec.command:
        return GpuFlags()
    variables = [f"{key.removeprefix('env.')}={value}" for key, value in spec.options.items() if key.startswith("env.LLAMA_ARG_")]
    return gpu_flags_of(" ".join(["", *variables, *spec.command, *spec.args]))


def _names_its_gpus(spec: ModelSpec) -> bool:
    """Return whether the model's configuration picks its own GPUs, by setting a variable such as CUDA_VISIBLE_DEVICES for its server."""
    return any("{devices}" not in str(spec.options.get(f"env.{variable}", "{devices}")) for variable in VARIABLES.values())
