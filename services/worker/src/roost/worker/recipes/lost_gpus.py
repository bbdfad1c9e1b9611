"""Decide what becomes of a model when its worker has lost GPUs. No IO."""

from typing import Final

from roost.cluster.model_spec import COMMAND, ModelSpec
from roost.worker.engines.command.command_line import reserves_gpu_memory
from roost.worker.recipes.facts import Machine
from roost.worker.recipes.gpu_placement import uses_gpu
from roost.worker.recipes.layouts import GpuSpace

_WITHOUT_POOLS: Final = GpuSpace((), 0)  # unified memory, or GPUs that the driver has never named


def wants_gpu(entry: ModelSpec, machine: Machine) -> bool:
    """Return whether a model would use the worker's GPUs if they worked."""
    return not entry.is_simulated and uses_gpu(entry, machine.gpus or _WITHOUT_POOLS)


def lacks_gpu(entry: ModelSpec, machine: Machine) -> bool:
    """Return whether a model would use a GPU, but the worker has lost them all."""
    return machine.has_lost_all_gpus and wants_gpu(entry, machine)


def may_fall_back(entry: ModelSpec) -> bool:
    """Return whether a model may run on the CPU instead. Its server must not reserve GPU memory, as vLLM does."""
    return entry.engine != COMMAND or not reserves_gpu_memory(entry)
