"""The one function that decides how a model runs, and the one rule that decides when a running model must restart. No IO."""

from dataclasses import dataclass, replace

from roost.cluster.memory.pools import Footprint, Holding
from roost.cluster.model_spec import COMMAND, LLAMA_SERVER, ModelSpec
from roost.cluster.models.differences import describe, differences
from roost.worker.core.cache.residency import Cause
from roost.worker.engines.command.command_line import counts_free_memory, reserves_gpu_memory, reserves_ram, wants_sleep
from roost.worker.engines.command.cpu_memory import cpu_size
from roost.worker.engines.command.families.parsers import TOOL_FLAG
from roost.worker.engines.gguf.pooling import pooling_of
from roost.worker.engines.server_flags import has_flag, makes_pooling_model, stated_fraction
from roost.worker.gpu.shares import SGLANG_BUFFER_BYTES
from roost.worker.recipes.facts import NO_FINDINGS, Facts, Machine, ServerRam
from roost.worker.recipes.gpu_placement import place_on_gpus, uses_gpu
from roost.worker.recipes.layouts import GpuSpace
from roost.worker.recipes.lost_gpus import lacks_gpu, may_fall_back
from roost.worker.recipes.memory import with_cache, with_memory
from roost.worker.recipes.servers.sizing import ServerSizing, sizing_for, weights_of


@dataclass(frozen=True, slots=True, eq=False)
class ModelRecipe:
    """How to run the model of `entry`, given `facts`.

    - `spec`: what its engine gets: the settings, context, memory and placement.
    - `allowed_bytes`: the RAM that its server may take. Measurements do not count, or each start would shift the next one's limit.
    - `takes_whole_gpus`: its server reserves memory up front, and has no `size` or fraction.
    - `lacks_gpu`: it would use a GPU, but the worker has lost them all. It runs on the CPU if it may.
    - `sizing`: the sizes that its vLLM or SGLang server could have.
    """

    entry: ModelSpec
    facts: Facts
    spec: ModelSpec
    allowed_bytes: int
    takes_whole_gpus: bool = False
    lacks_gpu: bool = False
    sizing: ServerSizing | None = None

    @property
    def holding(self) -> Holding:
        """The memory to reserve for the model."""
        return Holding(self.spec.memory_bytes, self.spec.footprint)


def recipe_for(entry: ModelSpec, facts: Facts, machine: Machine) -> ModelRecipe:
    """Return the recipe for a catalogue entry.

    1. The KV cache is the one that the core has chosen, or else the least that the entry allows.
    2. A GGUF model gets as many of its slots as the budget holds.
    3. A server that is not part of Roost counts with its measured RAM, or else with an estimate, or else with the whole budget.
    4. A model that can use GPUs takes the fewest that hold it. llama.cpp keeps in RAM what does not fit.
    5. If the worker has lost all its GPUs, a model that may is planned as with `gpus = 0`.
    6. A vLLM or SGLang server without a `size` takes whole GPUs while the cluster has enough. Otherwise it counts with its least cache.
    """
    if entry.base:  # a LoRA adapter runs within the recipe of its base model
        return ModelRecipe(entry, facts, entry, 0)
    spec = settings_for(entry, facts, machine)
    whole = _recipe_with(spec, entry, facts, machine)
    sizing = sizing_for(whole.spec, entry, facts, machine)
    size = facts.auto_size
    if not facts.is_size_fixed:
        size = None if sizing is None or machine.has_spare_cards else sizing.at(0)
    if size is None:
        return whole
    if sizing is not None:  # it may have learned more since its start
        size = size._replace(context_limit=sizing.common.context_limit, reachable_tokens=sizing.common.reachable_tokens)
    sized = _recipe_with(replace(spec, auto_size=size, size_bytes=size.size_bytes), entry, facts, machine)
    is_outgrown = size.gpus and sizing is None and facts.gpu.started is None  # the GPUs' capacity has shrunk since the size was chosen
    return whole if is_outgrown else replace(sized, sizing=sizing)


def _recipe_with(spec: ModelSpec, entry: ModelSpec, facts: Facts, machine: Machine) -> ModelRecipe:
    allowed_bytes, space = spec.size_bytes or machine.open_bytes, machine.gpus
    is_gpu_lost = lacks_gpu(entry, machine)
    if space is not None and not uses_gpu(spec, space):
        space = None
    if spec.has_file and facts.file is not None:
        spec = with_memory(spec, facts.file, _budget_for(spec, machine))
    if facts.adapters or facts.embeds is not None:
        spec = replace(spec, adapter_files=facts.adapters, embeds=facts.embeds)
    if space is None:
        return ModelRecipe(entry, facts, _on_host(spec, facts.ram, machine), allowed_bytes, lacks_gpu=is_gpu_lost)
    if spec.embeds is None and spec.engine == LLAMA_SERVER and facts.file is not None and not pooling_of(spec, facts.file.header):
        spec = replace(spec, embeds=False)  # for embeddings, llama.cpp reserves the logits of a whole batch on the GPU
    is_whole = facts.ram is not None and not spec.size_bytes and reserves_gpu_memory(spec)
    if machine.lost_gpus:  # they have no capacity, so they are the last ones
        space = replace(space, capacities=space.capacities[: max(1, len(space.capacities) - machine.lost_gpus)])
    spec = _on_gpus(spec, facts, machine, space, is_whole=is_whole)
    takes_whole_gpus = is_whole and not stated_fraction(spec)[1]
    return ModelRecipe(entry, facts, spec, allowed_bytes, takes_whole_gpus, lacks_gpu=is_gpu_lost)


def settings_for(entry: ModelSpec, facts: Facts, machine: Machine) -> ModelSpec:
    """Return the settings of a model's recipe that do not depend on its server's RAM."""
    is_on_cpu = facts.is_on_cpu or (lacks_gpu(entry, machine) and may_fall_back(entry))
    spec = replace(entry, gpus=0) if is_on_cpu else entry
    if not machine.allows_sleep and wants_sleep(spec):
        spec = replace(spec, options={**spec.options, "sleep": False})
    if facts.spare_tokens:
        spec = replace(spec, spare_tokens=facts.spare_tokens)
    if facts.model is not None or facts.findings != NO_FINDINGS:
        spec = _with_server_settings(spec, facts)
    return with_cache(spec, facts.file, facts.cache_tokens, _budget_for(spec, machine))


def _with_server_settings(spec: ModelSpec, facts: Facts) -> ModelSpec:
    findings = facts.findings
    is_stated = has_flag(spec.args, TOOL_FLAG, "--no-enable-auto-tool-choice", "--config", "--chat-template", "--skip-tokenizer-init")
    needs_none = is_stated or findings.lacks_tool_parser or makes_pooling_model(spec.args)
    parser = "" if facts.model is None or needs_none else facts.model.parsers.tools
    max_parallel = min(spec.max_parallel, findings.max_batch or spec.max_parallel)
    return replace(spec, tool_parser=parser, lacks_priorities=findings.lacks_priorities, max_parallel=max_parallel)


def _budget_for(spec: ModelSpec, machine: Machine) -> int:
    may_use_gpus = machine.gpus is not None and uses_gpu(spec, machine.gpus)
    return machine.total_bytes if may_use_gpus else machine.host_bytes


def _on_host(spec: ModelSpec, ram: ServerRam | None, machine: Machine) -> ModelSpec:
    if spec.auto_size is not None:  # its measurements may be of other sizes
        spec = replace(spec, size_bytes=spec.size_bytes or machine.open_bytes)
    elif ram is not None:
        # Such a server may hold RAM through the GPU, which no measurement of its processes shows.
        is_unified = machine.has_unified_memory and machine.gpus is None and spec.engine == COMMAND and spec.gpus != 0
        fills_its_share = reserves_ram(spec) or (is_unified and reserves_gpu_memory(spec))  # whatever the size of its files
        stated_bytes = spec.size_bytes or (_fraction_bytes(spec, machine) if is_unified else 0)
        estimate = stated_bytes or (0 if fills_its_share else ram.estimate_bytes)
        size_bytes = (ram.measured.size_bytes if ram.measured.is_complete else max(ram.measured.size_bytes, estimate)) or machine.open_bytes
        spec = replace(spec, size_bytes=max(size_bytes, estimate or machine.open_bytes) if is_unified else size_bytes)
    if spec.gpus and machine.gpus is None and not (machine.has_unified_memory or spec.is_simulated):
        # The worker must reject a model that is configured for GPUs, instead of running it on the CPU.
        return replace(spec, footprint=Footprint(spec.gpus, -(-spec.memory_bytes // spec.gpus), 0))
    return spec


def _fraction_bytes(spec: ModelSpec, machine: Machine) -> int:
    """Return the unified memory of a server that states its fraction, or 0."""
    share_bytes = round(stated_fraction(spec)[1] * machine.unified_bytes)
    if not share_bytes:
        return 0
    if counts_free_memory(spec):
        if spec.command:  # its fraction is of what is free, and only a preset's can be converted
            return 0
        share_bytes += SGLANG_BUFFER_BYTES
    return min(machine.open_bytes, cpu_size(share_bytes))


def _on_gpus(spec: ModelSpec, facts: Facts, machine: Machine, space: GpuSpace, *, is_whole: bool) -> ModelSpec:
    ram = facts.ram
    estimate, host_bytes = (spec.size_bytes, 0) if ram is None else (spec.size_bytes or ram.estimate_bytes, ram.measured.size_bytes)
    weights_bytes = weights_of(spec, facts.model) or facts.weights_bytes
    spec = place_on_gpus(spec, facts, space, estimate or weights_bytes, host_bytes, is_whole=is_whole)
    if ram is None or (footprint := spec.footprint) is None:
        return spec
    size_bytes = sum(max(0, each - space.context_bytes) for each in footprint.gpu_sizes) + footprint.host_bytes
    if not estimate or is_whole or (estimate <= machine.total_bytes and 0 < host_bytes <= machine.host_bytes):
        size_bytes = min(size_bytes, machine.total_bytes)  # growth alone must not make a model too large
    return replace(spec, size_bytes=max(1, size_bytes))


def restart_cause(loaded: ModelRecipe, wanted: ModelRecipe) -> Cause | None:
    """Return why a model that runs as `loaded` must restart to run as `wanted`, or None.

    The core decides about the cache's size and the placement, so they are no reason. Neither is a file that has gone: the server still
    has its only content.
    """
    if changed := differences(loaded.entry, wanted.entry):
        return Cause("changed", ", ".join(map(describe, changed)))
    if loaded.lacks_gpu and not wanted.lacks_gpu:
        return Cause("restarted", "to return to the GPU, which works again")
    if wanted.spec.quantized_from and loaded.facts.versions.keys() != wanted.facts.versions.keys():
        return Cause("changed", f"the source of {wanted.spec.quantized_from[0]}")
    for path, version in wanted.facts.versions.items():
        before = loaded.facts.versions.get(path, version)
        if None not in (before, version) and before != version:
            return Cause("restarted", f"{path.name} was replaced")
    return _unmet_need(loaded.spec, replace(wanted.spec, embeds=wanted.facts.embeds))


def _unmet_need(old: ModelSpec, new: ModelSpec) -> Cause | None:
    """Return what requests need of a model that it was not started with."""
    if lacking := [file.name for file in new.adapter_files if file not in old.adapter_files]:
        return Cause("restarted", f"it was started without the adapter {lacking[0]}")
    if new.tool_parser and not old.tool_parser:
        return Cause("restarted", "it was started without a tool parser")
    if new.embeds not in (None, old.embeds):
        return Cause("restarted", f"it was started {'without' if new.embeds else 'with'} embeddings")
    return None
