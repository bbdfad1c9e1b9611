"""Work out how many GPUs a model needs and how much memory on each, from estimates at first and from measurements later. No IO."""

import math
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import zip_longest
from operator import ge
from typing import Final

from roost.cluster.memory.pools import Footprint
from roost.cluster.model_spec import COMMAND, LLAMA_SERVER, GpuSetup, ModelSpec
from roost.cluster.models.gpu_flags import GpuFlags, gpu_flags_of, parallel_flags_of
from roost.infra.gguf.header import BadGguf
from roost.worker.engines.command.command_line import counts_free_memory, preset_of, reserves_gpu_memory, server_kind
from roost.worker.engines.gguf.memory import ALL_LAYERS
from roost.worker.engines.gguf.settings import stated_layers
from roost.worker.engines.server_flags import PRESETS_WITH_FAMILIES, stated_fraction
from roost.worker.gpu.devices import HEADROOM, VARIABLES
from roost.worker.recipes.facts import Facts, GpuHistory
from roost.worker.recipes.gpu_needs import llama_needs
from roost.worker.recipes.layouts import GpuSpace, pipeline_stages, server_gpus
from roost.worker.recipes.llama_layout import ON_HOST, LlamaNeeds, Placement, device_uses, place, spread
from roost.worker.recipes.servers.sizing import BUFFER_BYTES

OOM_FACTOR: Final = 1.25  # at least, on the estimate of a model that ran out of GPU memory
WITH_KV_CACHE: Final = 1.25  # times its weights, for the number of GPUs of a server that fills them
ACTIVATIONS_SHARE: Final = 0.15  # of a small SGLang server's `size`
NO_FILE_YET: Final = Footprint(0, 0, 0)  # replaced by the real footprint once the model's file is on disk


def uses_gpu(spec: ModelSpec, space: GpuSpace) -> bool:
    """Return whether the model should run on a GPU: true if the worker starts a server for it, unless its configuration opts out."""
    if spec.gpus == 0 or stated_layers(spec) == 0:
        return False
    if spec.gpus is None and _own_flags(spec).is_on_cpu:
        return False
    if spec.engine == COMMAND and spec.gpus is None and len(space.capacities) > 1 and _names_its_gpus(spec):
        return False  # its memory counts as another program's, on whichever GPUs it chose
    return space.runs_builtin if spec.engine == LLAMA_SERVER else spec.engine == COMMAND or bool(spec.gpus)


def placement_of(spec: ModelSpec) -> Placement:
    """Return where a fitted model's tensors are. A server whose layers are unknown counts as having none on each of its GPUs."""
    setup, gpus = spec.gpu_setup or GpuSetup(), spec.footprint.gpus if spec.footprint else 0
    return Placement(setup.layers_per_gpu or (0,) * gpus, setup.host_experts)


def place_on_gpus(spec: ModelSpec, facts: Facts, space: GpuSpace, estimate_bytes: int, host_bytes: int, *, is_whole: bool) -> ModelSpec:
    """Return `spec` with its GPU count, host RAM and memory on each GPU filled in.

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
        footprint, placement = layout
        is_all = facts.file is not None and sum(placement.split) > facts.file.header.get_int("block_count")
        setup = GpuSetup(
            ALL_LAYERS if is_all else sum(placement.split), layers_per_gpu=placement.split, host_experts=placement.host_experts
        )
    else:
        footprint, setup = _server_layout(spec, facts, space, estimate_bytes, is_whole=is_whole)
    return replace(spec, footprint=footprint._replace(host_bytes=max(host_bytes, footprint.host_bytes)), gpu_setup=setup)


def _llama_layout(spec: ModelSpec, needs: LlamaNeeds, history: GpuHistory, space: GpuSpace) -> tuple[Footprint, Placement]:
    def estimates_of(placement: Placement) -> list[int]:
        return [int(history.factor * use.total) + space.context_bytes for use in device_uses(needs, placement)[:-1]]

    started, layers = history.started, stated_layers(spec)
    if started is not None and started.footprint is not None:
        placement, granted = placement_of(started), started.footprint.gpu_sizes  # it has loaded with that
    else:
        # What a load has taken beyond its estimate and the margin is left free from then on.
        excess = [
            peak / HEADROOM - size
            for key, (peaks, _) in history.measured.items()
            for peak, size in zip(peaks, estimates_of(key), strict=True)
        ]
        overhead = space.context_bytes + max(0, max(excess, default=0) - space.margin_bytes)
        limits = [int((capacity - overhead) / history.factor) for capacity in space.capacities]
        counts = [spec.gpus] if spec.gpus else range(1, space.max_gpus + 1)
        placement, granted = place(needs, limits, counts, layers), ()
        if placement == ON_HOST and (spec.gpus or layers):  # it is rejected, unless only the guessed context does not fit
            placement = place(needs, [limit + space.context_bytes for limit in limits], counts, layers) if layers else ON_HOST
            if placement == ON_HOST:
                placement = spread(needs, counts[-1], layers)
                return Footprint.of(estimates_of(placement), device_uses(needs, placement)[-1].total), placement
    sizes = _corrected(history, placement, estimates_of(placement))
    capacities = [max(pair) for pair in zip_longest(space.capacities, granted, fillvalue=0)]
    return Footprint.of(list(map(min, sizes, capacities, strict=False)), device_uses(needs, placement)[-1].total), placement


def _server_layout(spec: ModelSpec, facts: Facts, space: GpuSpace, size_bytes: int, *, is_whole: bool) -> tuple[Footprint, GpuSetup]:
    history, flags = facts.gpu, _own_flags(spec)
    started, (_, fraction) = history.started, stated_fraction(spec)
    if started and started.footprint and started.gpu_setup:
        gpus, weights = started.footprint.gpus, started.gpu_setup.reserved_bytes
    else:
        heads = 0 if facts.model is None else facts.model.heads
        gpus = spec.gpus or _gpu_count(spec, flags, space, round(size_bytes * (WITH_KV_CACHE if is_whole else 1)), heads)
        if is_whole and not spec.gpus and _lacks_buffers(spec, space, size_bytes, gpus):
            gpus = _gpu_count(spec, flags, space, gpus * space.capacity_of(gpus), heads)  # the next count that holds more
        weights = -(-size_bytes // gpus)
        if fraction and space.capacity_of(gpus) > space.context_bytes:
            weights = _fraction_bytes(spec, fraction, space, gpus)
        elif is_whole or not weights:
            weights = max(weights, space.whole_bytes(gpus) - space.context_bytes)
        if flags.may_spill and space.capacity_of(gpus) > space.context_bytes:
            weights = min(weights, space.capacity_of(gpus) - space.context_bytes)
    estimate, capacity = weights + space.context_bytes, space.capacity_of(gpus)
    outside_bytes = space.beside_fraction(gpus) if server_kind(spec) in PRESETS_WITH_FAMILIES else 0
    outside_bytes += _activations_on_top(spec, weights, has_fraction=fraction > 0)
    if fraction and not is_whole:  # its `size` may be larger
        outside_bytes = max(outside_bytes, spec.size_bytes // gpus - weights)
    estimate = max(estimate, min(space.whole_bytes(gpus), estimate + outside_bytes))
    gpu_bytes = max(estimate, min(capacity, round(history.factor * estimate)))  # a correction alone must not rule the model out
    if (key := Placement((0,) * gpus)) in history.measured and (not is_whole or weights == history.reserved_bytes):
        # What it took under another limit says nothing. A peak within the margin fits, since that is what the margin is for.
        is_within = max(history.measured[key][0]) <= HEADROOM * (capacity + space.margin_bytes) + 1
        corrected = max(_corrected(history, key, [gpu_bytes] * gpus))
        gpu_bytes = min(corrected, capacity if history.measured[key][1] else max(capacity, gpu_bytes)) if is_within else corrected
    if fraction:  # the server may fill it later
        gpu_bytes = max(gpu_bytes, estimate)
    host_bytes = 0
    if flags.may_spill and capacity:
        gpu_bytes = min(gpu_bytes, capacity)  # an uneven split may put more on a larger GPU
        host_bytes = max(0, size_bytes - gpus * weights)
    # A sleeper's neighbours need space, and a start that shows an estimate's error needs a known limit.
    needs_limit = bool(fraction or spec.options.get("sleep") or facts.findings.needs_whole)
    is_uncapped = is_whole and spec.preset == "vllm" and not (spec.command or needs_limit)
    setup = GpuSetup(reserved_bytes=weights, is_uncapped=is_uncapped, stages=_stages(spec, facts, flags, gpus))
    return Footprint(gpus, gpu_bytes, host_bytes), setup


def _lacks_buffers(spec: ModelSpec, space: GpuSpace, weights_bytes: int, gpus: int) -> bool:
    """Return whether several GPUs hold a server's weights, but not the buffers that each of them needs too."""
    buffer_bytes = BUFFER_BYTES + space.beside_fraction(gpus) + space.context_bytes
    capacity = space.capacity_of(gpus)
    is_divided = gpus > 1 and server_kind(spec) in PRESETS_WITH_FAMILIES
    return is_divided and 2 * buffer_bytes < capacity < weights_bytes // gpus + buffer_bytes + space.margin_bytes


def _activations_on_top(spec: ModelSpec, share_bytes: int, *, has_fraction: bool) -> int:
    """Return what SGLang takes later on each GPU, beyond the fraction or the `size` that its entry states."""
    if not counts_free_memory(spec):
        return 0
    if has_fraction:
        return BUFFER_BYTES
    return min(BUFFER_BYTES, round(ACTIVATIONS_SHARE * share_bytes)) if spec.size_bytes and spec.auto_size is None else 0


def _fraction_bytes(spec: ModelSpec, fraction: float, space: GpuSpace, gpus: int) -> int:
    """Return the bytes of each GPU that a stated fraction means: what the server would take if it were alone on the largest GPUs."""
    capacity = space.capacity_of(gpus)
    base_bytes = capacity + space.margin_bytes - space.context_bytes if counts_free_memory(spec) else space.total_of(gpus)
    return min(round(fraction * base_bytes), capacity - space.context_bytes)


def _stages(spec: ModelSpec, facts: Facts, flags: GpuFlags, gpus: int) -> int:
    if spec.command or flags.gpus or not preset_of(spec).can_split:
        return 1
    model = facts.model
    heads = 0 if model is None else model.heads
    kv_heads = 0 if model is None or model.shape is None else model.shape.kv_heads
    return pipeline_stages(gpus, heads, kv_heads, is_stated=bool(spec.gpus))


def _gpu_count(spec: ModelSpec, flags: GpuFlags, space: GpuSpace, size_bytes: int, heads: int) -> int:
    """Return how many GPUs a server gets whose entry has no `gpus`: as many as its command asks for, or else as its size needs."""
    if spec.auto_size is not None:
        return spec.auto_size.gpus
    if not flags.is_llama:
        return _parallel_gpus(spec, flags, space, size_bytes, heads)
    if flags.wants_all or not (size_bytes or flags.gpus or flags.is_single):
        return space.max_gpus
    if flags.gpus or flags.is_single:
        return min(max(1, flags.gpus), space.max_gpus)
    fitting = (gpus for gpus in range(1, space.max_gpus) if size_bytes <= gpus * (space.capacity_of(gpus) - space.context_bytes))
    return next(fitting, space.max_gpus)


def _parallel_gpus(spec: ModelSpec, flags: GpuFlags, space: GpuSpace, size_bytes: int, heads: int) -> int:
    """Return how many GPUs a server other than llama.cpp gets."""
    can_split = preset_of(spec).can_split
    if not (spec.command or flags.gpus):
        return server_gpus(size_bytes, space, can_split=can_split, can_pipeline=True)
    by_size = math.gcd(server_gpus(size_bytes, space, can_split=can_split), heads)  # tensor parallelism divides the attention heads
    if spec.command or flags.has_tensor_size:
        return flags.gpus or by_size
    # The preset divides each copy's weights, as far as a pipeline does not.
    return flags.gpus * max(1, min(by_size // flags.stages, space.max_gpus // flags.gpus))


def _corrected(history: GpuHistory, placement: Placement, estimates: list[int]) -> list[int]:
    """Return the bytes that a model needs on each GPU, preferring the peaks measured in earlier runs to `estimates`.

    If memory use may still have been growing when it was measured, return the larger of the two.
    """
    peaks, is_complete = history.measured.get(placement, (estimates, False))
    return list(peaks if is_complete else map(max, peaks, estimates, strict=False))


def after_start(history: GpuHistory, started: ModelSpec) -> GpuHistory:
    """Add that a model's process is being started with the GPU count and layers of `started`."""
    if started.gpu_setup is None or started.footprint == NO_FILE_YET:
        return history
    if started.gpu_setup.reserved_bytes != history.reserved_bytes and reserves_gpu_memory(started):
        history = replace(history, reserved_bytes=started.gpu_setup.reserved_bytes, measured={})
    return replace(history, started=started)


def after_measurement(history: GpuHistory, started: ModelSpec, peaks: tuple[int, ...], *, is_complete: bool) -> GpuHistory:
    """Add the peak memory on each GPU of the process that was `started`, so that later loads reserve the right amount.

    Set `is_complete` once its memory use has stopped growing; until then, a measurement can increase the estimate but not lower it.
    """
    if history.started is not started:
        return history  # the entry has changed since
    key = placement_of(started)
    earlier, was_complete = history.measured.get(key, (peaks, False))
    return replace(
        history, measured={**history.measured, key: (tuple(map(max, peaks, earlier, strict=False)), was_complete or is_complete)}
    )


def after_out_of_memory(history: GpuHistory, started: ModelSpec, free_bytes: Sequence[int]) -> GpuHistory:
    """Raise a model's estimate, unless the free memory on one of its GPUs was below it, since the estimate may then be right."""
    if history.started is started and started.footprint is not None and all(map(ge, free_bytes, started.footprint.gpu_sizes, strict=False)):
        return replace(history, factor=history.factor * OOM_FACTOR, measured={}, started=None)
    return replace(history, started=None)


def _own_flags(spec: ModelSpec) -> GpuFlags:
    """Return the GPU flags that the user wrote. The llama.cpp preset's are read with its other settings."""
    if not spec.command:
        return parallel_flags_of(spec.args) if preset_of(spec).can_split else GpuFlags()
    variables = [f"{key.removeprefix('env.')}={value}" for key, value in spec.options.items() if key.startswith("env.LLAMA_ARG_")]
    return gpu_flags_of(" ".join(["", *variables, *spec.command, *spec.args]))


def _names_its_gpus(spec: ModelSpec) -> bool:
    """Return whether the model's configuration picks its own GPUs, by setting a variable such as CUDA_VISIBLE_DEVICES for its server."""
    return any("{devices}" not in str(spec.options.get(f"env.{variable}", "{devices}")) for variable in VARIABLES.values())
