"""Describe the ways in which a model can run, as the data that the core chooses from. No IO."""

from dataclasses import replace
from functools import cache
from typing import Final

from roost.cluster.memory.pools import Holding
from roost.cluster.model_spec import ModelSpec
from roost.cluster.models.auto_size import AutoSize
from roost.worker.core.memory.options import CacheSizes, ModelOptions, RunOption
from roost.worker.engines.gguf.pooling import pooling_of
from roost.worker.engines.gguf.settings import stated_layers
from roost.worker.recipes.facts import Facts, GgufFile, GpuHistory, Machine
from roost.worker.recipes.fit import offloaded_bytes
from roost.worker.recipes.gpu_placement import uses_gpu
from roost.worker.recipes.memory import cache_tokens_of, estimate_file_memory, most_cache_tokens
from roost.worker.recipes.recipe import ModelRecipe, recipe_for

# In RAM, a cache is cleared at every load and competes with the page cache. So the first one is in proportion to the weights.
START_SHARE: Final = 0.25  # of the weights
MIN_START_BYTES: Final = 32_000_000
MIN_START_TOKENS: Final = 4096
MAX_START_TOKENS: Final = 32_768


def options_for(least: ModelRecipe, file: GgufFile, machine: Machine) -> ModelOptions:
    """Return the options of a model. `least` is its recipe with the least cache, on the GPUs if it can use them."""
    spec = least.spec
    sizes = _sizes(least, file, machine)
    context_tokens = max(spec.context_limit, spec.context_tokens)
    on_cpu = None
    if can_leave_gpus(least, machine):
        on_cpu = _sizes(recipe_for(least.entry, replace(least.facts, is_on_cpu=True), machine), file, machine)
    if spec.footprint is not None and spec.footprint.gpus and not pooling_of(spec, file.header):
        start_tokens = context_tokens
    else:
        start_tokens = min(context_tokens, _start_tokens_in_ram(least, file))
    return ModelOptions(sizes, context_tokens, start_tokens, on_cpu)


def with_option(facts: Facts, cache_tokens: int | None, *, is_on_cpu: bool, spare_tokens: int = 0) -> Facts:
    """Return the facts of a model that runs with another cache (None: its least) or device. GPU measurements apply to one size only."""
    gpu = replace(facts.gpu, started=None) if cache_tokens == facts.cache_tokens else GpuHistory(facts.gpu.factor)
    if facts.is_size_fixed:
        gpu = gpu if facts.auto_size is None else GpuHistory(gpu.factor)
        facts = replace(facts, auto_size=None, is_size_fixed=False)
    return replace(facts, cache_tokens=cache_tokens, is_on_cpu=is_on_cpu, gpu=gpu, spare_tokens=spare_tokens)


def with_auto_size(facts: Facts, size: AutoSize | None) -> Facts:
    """Return the facts of a vLLM or SGLang server that runs with this size, or without being sized."""
    return replace(facts, auto_size=size, is_size_fixed=True, gpu=GpuHistory(facts.gpu.factor))


def server_options(entry: ModelSpec, facts: Facts, machine: Machine) -> ModelOptions | None:
    """Return the options of a vLLM or SGLang server, as they are while GPUs are short. Return None if it can have only one size."""
    machine = replace(machine, has_spare_cards=False)
    sizing = recipe_for(entry, with_option(facts, None, is_on_cpu=False), machine).sizing
    if sizing is None:
        return None

    @cache
    def option_for(tokens: int) -> RunOption:
        size = sizing.at(tokens)
        holding = recipe_for(entry, with_auto_size(facts, size), machine).holding
        return RunOption(size.cache_tokens, holding, entry.max_parallel, is_paged=True, is_whole=not size.size_bytes)

    most = sizing.most_tokens
    start_tokens = min(most, entry.max_parallel * sizing.common.reachable_tokens)  # its requests could not fill more
    return ModelOptions(CacheSizes(sizing.least_tokens, most, option_for), most, start_tokens)


def _sizes(least: ModelRecipe, file: GgufFile, machine: Machine) -> CacheSizes:
    least_tokens = cache_tokens_of(least.spec)

    @cache
    def option_for(tokens: int) -> RunOption:
        is_on_cpu = least.facts.is_on_cpu
        recipe = least
        if tokens > least_tokens:
            recipe = recipe_for(least.entry, with_option(least.facts, tokens, is_on_cpu=is_on_cpu), machine)
        holding = _holding(recipe, least, file, machine)
        return RunOption(tokens, holding, recipe.spec.max_parallel, offloaded_bytes(recipe), is_on_cpu)

    return CacheSizes(least_tokens, max(least_tokens, most_cache_tokens(least.spec)), option_for)


def _holding(recipe: ModelRecipe, least: ModelRecipe, file: GgufFile, machine: Machine) -> Holding:
    """Return the memory of a recipe. Only the least cache may count as less than its estimate in order to fit the budget."""
    spec = recipe.spec
    if recipe is least:
        return recipe.holding
    estimate_bytes = estimate_file_memory(file, spec).total(spec.max_parallel)
    if spec.has_file or spec.footprint is not None:
        return recipe.holding._replace(size_bytes=estimate_bytes) if estimate_bytes > machine.total_bytes else recipe.holding
    # A server that is not part of Roost has been measured or estimated only with its least cache.
    least_bytes = estimate_file_memory(file, least.spec).total(least.spec.max_parallel)
    return Holding(max(1, least.holding.size_bytes + estimate_bytes - least_bytes))


def _start_tokens_in_ram(least: ModelRecipe, file: GgufFile) -> int:
    spec = least.spec
    longer = replace(spec, context_tokens=MAX_START_TOKENS, cache_tokens=MAX_START_TOKENS if spec.cache_tokens else 0)
    more_bytes = estimate_file_memory(file, longer).total(spec.max_parallel) - estimate_file_memory(file, spec).total(spec.max_parallel)
    allowed_bytes = max(MIN_START_BYTES, START_SHARE * file.weights_bytes)
    if more_bytes <= allowed_bytes:
        return MAX_START_TOKENS
    return max(MIN_START_TOKENS, round(MAX_START_TOKENS * allowed_bytes / more_bytes))


def can_leave_gpus(recipe: ModelRecipe, machine: Machine) -> bool:
    """Return whether the model is an embedder or reranker whose entry leaves its GPUs to the worker."""
    entry, file = recipe.entry, recipe.facts.file
    if file is None or machine.gpus is None or entry.gpus is not None or stated_layers(entry) is not None:
        return False
    return uses_gpu(entry, machine.gpus) and bool(pooling_of(recipe.spec, file.header))
