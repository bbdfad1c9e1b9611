"""Say where a fitted model's memory is, for its operator. No IO."""

from typing import NamedTuple

from roost.cluster.memory.pools import Holding
from roost.worker.recipes.gpu_needs import input_bytes, llama_needs
from roost.worker.recipes.gpu_placement import placement_of
from roost.worker.recipes.llama_layout import ON_ONE_GPU, DeviceUse, device_uses
from roost.worker.recipes.memory import estimate_file_memory
from roost.worker.recipes.recipe import ModelRecipe


class Fit(NamedTuple):
    """A model's bytes on each GPU and then in RAM, its layers, and the bytes of the experts that stay in RAM for its GPUs' layers.

    For a server whose parts are unknown, all memory counts as weights, and `layers` is 0.
    """

    devices: tuple[DeviceUse, ...]
    layers: int = 0
    gpu_layers: int = 0
    host_expert_bytes: int = 0


def offloaded_bytes(recipe: ModelRecipe) -> int:
    """Return the bytes of the weights that a model on a worker with GPUs keeps in RAM. It is 0 if all its layers are there in full."""
    if recipe.spec.footprint is None:
        return 0
    fit = fit_of(recipe)
    is_complete = fit.gpu_layers == fit.layers and not fit.host_expert_bytes
    return 0 if is_complete else fit.devices[-1].weights


def fit_of(recipe: ModelRecipe, *, reads_tensors: bool = False, counted: Holding | None = None) -> Fit:
    """Return the parts of a recipe's memory. What is reserved beyond the estimated parts, such as a GPU's context, counts as buffers.

    `reads_tensors` gives the true size of the token embeddings, and may block.
    `counted` is what the worker counts for the running model. It replaces the plan, which a measurement may have corrected.
    """
    spec, file = recipe.spec, recipe.facts.file
    reserved = _bytes_by_device(recipe.holding)
    if counted is not None and len(_bytes_by_device(counted)) == len(reserved):
        reserved = _bytes_by_device(counted)
    if file is None or file.is_unquantized:
        return Fit(tuple(DeviceUse(at < len(reserved) - 1, size_bytes) for at, size_bytes in enumerate(reserved)))
    layers, placement, expert_bytes = file.header.get_int("block_count") + 1, placement_of(spec), 0
    if len(reserved) == 1:
        on_cpu = estimate_file_memory(file, spec)
        uses = [DeviceUse(False, on_cpu.weights, on_cpu.caches(spec.max_parallel))]
    else:
        needs = llama_needs(file, spec)
        uses, in_ram = device_uses(needs, placement), set(placement.host_experts)
        if reads_tensors and needs.kind_of(placement) not in needs.corrections:  # llama.cpp's own report has the true size
            uses[-1] = uses[-1].plus(min(0, sum(file.layers()[0].values()) - input_bytes(file)))
        for layer in () if placement == ON_ONE_GPU else needs.layers[-sum(placement.split) :]:
            expert_bytes += layer.host_weights + sum(size for name, size in layer.experts.items() if name in in_ram)
    devices = (use._replace(buffers=max(0, total - use.weights - use.kv_cache)) for use, total in zip(uses, reserved, strict=True))
    return Fit(tuple(devices), layers, min(layers, sum(placement.split)), expert_bytes)


def _bytes_by_device(holding: Holding) -> list[int]:
    gpu_sizes = () if holding.footprint is None else holding.footprint.gpu_sizes
    return [*gpu_sizes, holding.host_bytes]
