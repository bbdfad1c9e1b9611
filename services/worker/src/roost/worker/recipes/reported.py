"""Correct a model's estimates by the sizes that llama.cpp reports just before a load. No IO.

A recipe weighs thousands of cache sizes and placements, so it starts from the header's estimate. The model's process then asks llama.cpp
for the sizes of the chosen one. If they fit the free memory, the load goes on and its recipe follows them. Otherwise it is made again.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from roost.cluster.model_spec import LLAMA_SERVER, ModelSpec
from roost.worker.engines.sizes import DeviceSizes, SizeReport
from roost.worker.recipes.facts import GgufFile, Machine, ReportedSizes
from roost.worker.recipes.gpu_needs import llama_needs, mtp_context
from roost.worker.recipes.gpu_placement import placement_of
from roost.worker.recipes.llama_layout import ON_HOST, Correction, DeviceUse, PlacementKind, device_uses
from roost.worker.recipes.memory import estimate_file_memory
from roost.worker.recipes.recipe import ModelRecipe

MAX_REFUSALS: Final = 3  # in a row; the next load then begins unchecked
MAX_LOADS: Final = 256  # that are remembered
MARGIN_SHARE: Final = 0.02  # on top of reported buffers, since they differ a little between placements


def size_limits(recipe: ModelRecipe, machine: Machine, free_bytes: Sequence[int]) -> tuple[int, ...]:
    """Return the most that llama.cpp may report for a load on each of its GPUs and then in RAM, or () if it need not be asked.

    `free_bytes` is what no model has reserved there.
    """
    spec, file, placement = recipe.spec, recipe.facts.file, placement_of(recipe.spec)
    if spec.engine != LLAMA_SERVER or file is None or file.is_unquantized:
        return ()
    if _settings_of(spec) in file.reported.loads or file.reported.refusals >= MAX_REFUSALS:
        return ()
    if placement == ON_HOST or spec.footprint is None or machine.gpus is None:
        # A sole model may count as less than its estimate, and is then not refused for it either.
        return (estimate_file_memory(file, spec).total(spec.max_parallel) + max(0, free_bytes[-1]),)
    needs = llama_needs(file, spec)
    if needs.kind_of(placement) is PlacementKind.SPILLED and PlacementKind.SPILLED not in needs.corrections:
        return (0,) * len(free_bytes)  # only measure: what the estimate has to spare could hold more weights
    uses = zip(spec.footprint.gpu_sizes, device_uses(needs, placement), _reported_parts(file, spec), strict=False)
    beside = machine.gpus.context_bytes - machine.gpus.margin_bytes  # the margin is there for small errors
    held = [size - beside - (whole.total - part.total) for size, whole, part in uses]
    return tuple(size + max(0, free) for size, free in zip([*held, recipe.holding.host_bytes], free_bytes, strict=True))


def after_report(file: GgufFile, spec: ModelSpec, report: SizeReport, *, has_loaded: bool) -> ReportedSizes:
    """Return what is known of a model's sizes after the `report` for a load with `spec`."""
    before = file.reported
    loads = frozenset([*list(before.loads)[:MAX_LOADS], _settings_of(spec)])
    known = replace(before, loads=loads, refusals=0 if has_loaded else before.refusals + 1)
    if not report:
        return known
    estimated_cache = sum(use.kv_cache for use in _reported_parts(replace(file, reported=ReportedSizes()), spec))
    factor = sum(each.kv_cache for each in report) / estimated_cache if estimated_cache > 0 else 1.0
    if placement_of(spec) == ON_HOST:
        return replace(known, cache_factor=factor, host_buffers=report[-1].buffers)

    *gpus, host = _reported_parts(replace(file, reported=ReportedSizes(factor)), spec)
    first, *others = (_difference(reported, estimated) for reported, estimated in zip(report, gpus, strict=False))
    # llama.cpp leaves the weights that it repacks for the CPU out of its report.
    host_weights = max(report[-1].weights, file.weights_bytes - sum(each.weights for each in report[:-1]))
    in_ram = DeviceUse(False, host_weights - host.weights, 0, max(0, report[-1].buffers - host.buffers))
    correction = Correction(first, max(others, key=lambda each: each.total, default=DeviceUse(True, 0)), in_ram)
    kind = llama_needs(file, spec).kind_of(placement_of(spec))
    return replace(known, cache_factor=factor, corrections={**before.corrections, kind: correction})


def _difference(reported: DeviceSizes, estimated: DeviceUse) -> DeviceUse:
    buffers = round((1 + MARGIN_SHARE) * reported.buffers)
    return DeviceUse(True, reported.weights - estimated.weights, reported.kv_cache - estimated.kv_cache, buffers - estimated.buffers)


def _reported_parts(file: GgufFile, spec: ModelSpec) -> list[DeviceUse]:
    """Return the recipe's bytes of what a report covers, on each device."""
    needs = llama_needs(replace(file, draft=None, projector_bytes=0, projector_compute_bytes=0), spec)
    checkpoints = estimate_file_memory(replace(file, draft=None), spec).checkpoints * spec.max_parallel
    uses = device_uses(replace(needs, host=needs.host.plus(kv_cache=-checkpoints)), placement_of(spec))
    head, last = mtp_context(file, spec), max(0, len(uses) - 2)  # the head follows the last layer
    uses[last] = uses[last].plus(0, -head.kv_cache, -head.buffers)
    return uses


def _settings_of(spec: ModelSpec) -> object:
    return spec.total_context_tokens, spec.max_parallel, spec.embeds, placement_of(spec)
