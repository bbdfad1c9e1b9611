"""Turn the memory that is reserved for a server into the fraction that its command line takes (`{gpu_fraction}`).

vLLM reads the fraction as a share of the GPU's total memory. SGLang reads it as a share of what is free when it starts.
"""

from dataclasses import replace
from typing import Final

import psutil

from roost.cluster.model_spec import COMMAND, GpuSetup, ModelSpec
from roost.worker.engines.command.command_line import counts_free_memory
from roost.worker.engines.command.cpu_memory import GROWTH_SHARE, cpu_fraction
from roost.worker.engines.server_flags import stated_fraction
from roost.worker.gpu.devices import MAX_FRACTION, WITHOUT_GPUS

# Without a fraction, vLLM takes this share of a GPU. If it can measure its cache, it takes all that is free but a margin instead.
VLLM_DEFAULT_FRACTION: Final = 0.92
VLLM_MARGIN_BYTES: Final = 2**30
SGLANG_BUFFER_BYTES: Final = 2_200_000_000  # its graphs and activations, which come on top of its fraction
# SGLang refuses GPUs whose free memory differs by over 10%, although it sizes itself by the fullest one.
_ALLOW_UNEVEN_GPUS: Final = ("SGLANG_ENABLE_TP_MEMORY_INBALANCE_CHECK", "0")


def with_share(spec: ModelSpec, setup: GpuSetup, free_bytes: int, *, is_whole: bool) -> GpuSetup:
    """Adapt `setup`, whose fraction is of the GPUs' total memory, to the model's server.

    `free_bytes` is what the server will find free on its fullest GPU. `is_whole`: the model has no `size`, and takes whole GPUs.
    vLLM stays uncapped only if its own choice is within its reservation, and has not just run out of memory.
    """
    if spec.engine == COMMAND and counts_free_memory(spec):
        size = spec.auto_size
        buffer_bytes = size.buffer_bytes // max(1, size.gpus) if size is not None and size.size_bytes else 0  # they are outside its share
        fraction = min(1.0, (setup.reserved_bytes - buffer_bytes) / max(1, free_bytes))
        if is_whole and free_bytes > 2 * SGLANG_BUFFER_BYTES:  # on a small GPU, what MAX_FRACTION leaves does not hold them
            fraction = min(fraction, 1 - SGLANG_BUFFER_BYTES / free_bytes)
        setup = replace(setup, fraction=fraction, environment=(*setup.environment, _ALLOW_UNEVEN_GPUS))
    if not is_whole:
        return setup
    covers_default = setup.fraction >= VLLM_DEFAULT_FRACTION and setup.reserved_bytes >= free_bytes - VLLM_MARGIN_BYTES
    is_uncapped = setup.is_uncapped and covers_default and not setup.is_retry
    return replace(setup, fraction=min(MAX_FRACTION, setup.fraction), is_uncapped=is_uncapped)


def on_unified_memory(spec: ModelSpec, size_bytes: int) -> ModelSpec:
    """Return `spec` with the launch settings for a GPU that shares the host's memory, of which its server may take `size_bytes`."""
    if spec.engine != COMMAND:
        return spec
    if spec.gpus == 0:
        return replace(spec, gpu_setup=WITHOUT_GPUS)
    memory = psutil.virtual_memory()
    setup = GpuSetup(devices=("0",), split=(1,), is_unified=True)
    if not counts_free_memory(spec):
        return replace(spec, gpu_setup=replace(setup, fraction=cpu_fraction(size_bytes, memory.total)))  # its other processes use it too
    if spec.auto_size is not None and spec.auto_size.size_bytes:
        size_bytes -= round(spec.auto_size.buffer_bytes / (1 - GROWTH_SHARE))  # they are outside its share
    fraction = cpu_fraction(size_bytes, memory.available)
    if stated := stated_fraction(spec)[1]:  # it means a share of all the memory, whatever its neighbours have taken
        fraction = min(fraction, stated * memory.total / memory.available)
    return replace(spec, gpu_setup=replace(setup, fraction=fraction, reserved_bytes=size_bytes))
