"""Give a GGUF model its KV cache and slots, and fit them to the memory budget. No IO.

The slots of llama.cpp's server share one cache if the worker admits their requests. In any other case, each slot has a cache of its own,
and a size means that of each.
"""

import math
from bisect import bisect_right
from dataclasses import replace
from typing import Final

from roost.cluster.catalogue import ModelSpec
from roost.cluster.model_spec import DEFAULT_CONTEXT_TOKENS, LLAMA_SERVER, MAX_CONTEXT_TOKENS
from roost.worker.engines.command.command_line import can_share_cache
from roost.worker.engines.gguf.memory import CONTEXT_STEP, MemoryNeeds
from roost.worker.engines.gguf.pooling import pooling_of, takes_whole_inputs, with_tasks
from roost.worker.engines.gguf.settings import server_needs, with_draft_in_checkpoints
from roost.worker.recipes.facts import GgufFile, ReportedSizes

SLACK: Final = 0.08  # share by which a sole model may exceed the budget; about 10% with estimation error
FIRST_ENCODER_TOKENS: Final = 512


def cache_tokens_of(spec: ModelSpec) -> int:
    """Return the size of a fitted model's cache."""
    return spec.cache_tokens or spec.context_tokens


def most_cache_tokens(spec: ModelSpec) -> int:
    """Return the largest cache that a fitted model's requests could fill."""
    return spec.context_limit * (spec.max_parallel if spec.cache_tokens else 1)


def with_cache(entry: ModelSpec, file: GgufFile | None, cache_tokens: int | None, budget_bytes: int) -> ModelSpec:
    """Return an entry with a cache of `cache_tokens`, or its least one for None, and as many of its slots as `budget_bytes` hold."""
    if file is None:
        return entry
    spec = replace(entry, can_think=file.can_think, template_lacks_tools=file.template_lacks_tools)
    if spec.has_file:
        spec = _with_first_context(with_tasks(spec, file.header, is_reranker=file.is_reranker), file)
    elif not (spec.grows_context or spec.slot_limit):
        return spec
    if _shares_cache(spec, file):
        spec = replace(spec, cache_tokens=spec.context_tokens)
    if spec.has_file:
        spec = _fit_context(spec, file, budget_bytes)
    if spec.grows_context:
        stated_bytes = spec.size_bytes if spec.has_file else 0  # a server's `size` includes its KV cache
        spec = replace(spec, max_context_tokens=longest_context(file, replace(spec, size_bytes=stated_bytes), budget_bytes))
    least = _with_most_slots(spec, file, 0, budget_bytes)
    if cache_tokens is None:
        return least
    larger = _with_most_slots(replace(spec, max_parallel=least.max_parallel), file, cache_tokens, budget_bytes)
    if spec.has_file or not spec.size_bytes:
        return larger
    return replace(larger, size_bytes=spec.size_bytes + max(0, _total_bytes(file, larger) - _total_bytes(file, least)))


def _shares_cache(spec: ModelSpec, file: GgufFile) -> bool:
    if not (spec.grows_context or spec.slot_limit):  # the entry asks for a whole context in each slot
        return False
    if pooling_of(spec, file.header):  # the server spreads an embedder's inputs over its slots as it likes
        return False
    return spec.engine == LLAMA_SERVER or can_share_cache(spec)


def _with_most_slots(spec: ModelSpec, file: GgufFile, tokens: int, budget_bytes: int) -> ModelSpec:
    """Return `spec`, which has its least context, with a cache of at least `tokens` and the most slots that fit. That is at least 1."""

    def with_slots(slots: int) -> ModelSpec:
        if not spec.cache_tokens:
            return replace(spec, max_parallel=slots, context_tokens=max(tokens, spec.context_tokens))
        # Each slot that the entry names can hold the least context at any time.
        cache_tokens = max(tokens, spec.context_tokens * (1 if spec.slot_limit else slots))
        context_tokens = max(spec.context_tokens, min(cache_tokens, spec.context_limit))
        return replace(spec, max_parallel=slots, context_tokens=context_tokens, cache_tokens=cache_tokens)

    with_all = with_slots(spec.max_parallel)
    if _total_bytes(file, with_all) <= budget_bytes:
        return with_all
    fitting = bisect_right(range(1, spec.max_parallel), budget_bytes, key=lambda slots: _total_bytes(file, with_slots(slots)))
    return with_slots(max(1, fitting))


def _with_one_slot(spec: ModelSpec, tokens: int) -> ModelSpec:
    return replace(spec, max_parallel=1, context_tokens=tokens, cache_tokens=tokens if spec.cache_tokens else 0)


def _total_bytes(file: GgufFile, spec: ModelSpec) -> int:
    return _needs(file, spec).total(spec.max_parallel)


def _needs(file: GgufFile, spec: ModelSpec) -> MemoryNeeds:
    """Estimate a model's memory. A built-in engine's weights count as at least the entry's `size`."""
    needs = estimate_file_memory(file, spec)
    return replace(needs, weights=max(needs.weights, spec.size_bytes)) if spec.has_file else needs


def with_memory(spec: ModelSpec, file: GgufFile, budget_bytes: int) -> ModelSpec:
    """Return `spec` with its estimated memory.

    If the weights and the KV cache fit but the process overhead does not, the estimate is capped at the budget, so that the model can
    still load. If they do not fit either, it is the least budget that would hold them, which the model's error then states.
    """
    needs = _needs(file, spec)
    memory_bytes = needs.total(spec.max_parallel)
    memory_bytes = max(min(memory_bytes, budget_bytes), memory_bytes - needs.process)
    return replace(spec, size_bytes=needs.weights, context_bytes=max(1, memory_bytes - needs.weights))


def _fit_context(spec: ModelSpec, file: GgufFile, budget_bytes: int) -> ModelSpec:
    """Reduce the model's context length if process overhead would push the model well over the worker's memory budget.

    If the weights and KV cache exceed the budget even without that overhead, change nothing: the model is rejected later.
    """
    most_bytes = int(budget_bytes * (1 + SLACK))
    needs = _needs(file, _with_one_slot(spec, spec.context_tokens))
    if needs.total(1) - needs.process > budget_bytes or needs.total(1) <= most_bytes:
        return spec
    lengths = range(CONTEXT_STEP, spec.context_tokens + 1, CONTEXT_STEP)
    fitting = bisect_right(lengths, most_bytes, key=lambda tokens: _total_bytes(file, _with_one_slot(spec, tokens)))
    if not fitting:
        return spec
    return replace(_with_one_slot(spec, lengths[fitting - 1]), max_parallel=spec.max_parallel)


def _with_first_context(spec: ModelSpec, file: GgufFile) -> ModelSpec:
    """Cap a default context length at the model's training length. An embedder's starts shorter, as a token can take up to 1 MB."""
    tokens = file.header.get_int("context_length") or DEFAULT_CONTEXT_TOKENS
    if spec.grows_context and spec.engine == LLAMA_SERVER and pooling_of(spec, file.header):
        tokens = min(tokens, int(spec.options.get("batch_tokens", FIRST_ENCODER_TOKENS)))
    return replace(spec, context_tokens=tokens) if tokens < spec.context_tokens == DEFAULT_CONTEXT_TOKENS else spec


def longest_context(file: GgufFile, spec: ModelSpec, budget_bytes: int) -> int:
    """Return the longest context that the model was trained for and that `budget_bytes` hold for one request."""
    header = file.header
    trained = min(header.get_int("context_length") or spec.context_tokens, MAX_CONTEXT_TOKENS)
    if takes_whole_inputs(spec, header):
        trained = min(trained, int(spec.options.get("batch_tokens", trained)))

    def bytes_for(tokens: int) -> int:
        return _total_bytes(file, _with_one_slot(spec, tokens))

    if trained <= spec.context_tokens or bytes_for(trained) <= budget_bytes:
        return trained
    fitting = bisect_right(range(CONTEXT_STEP, trained, CONTEXT_STEP), budget_bytes, key=bytes_for)
    return max(spec.context_tokens, CONTEXT_STEP * fitting)


def estimate_file_memory(file: GgufFile, spec: ModelSpec) -> MemoryNeeds:
    """Estimate the memory of a GGUF model with the context and batch sizes in `spec`."""
    header, weights_bytes = file.header, file.weights_bytes
    needs = _as_reported(server_needs(spec, header, weights_bytes + file.projector_bytes), file.reported)
    draft = MemoryNeeds(0) if file.draft is None else server_needs(spec, file.draft.header, file.draft.weights_bytes, is_draft=True)
    if not draft.checkpoints:
        needs = with_draft_in_checkpoints(needs, spec, header, draft.caches(spec.max_parallel))
    return replace(
        needs,
        weights=needs.weights + draft.weights,
        context=needs.context + draft.context,
        shared=needs.shared + draft.shared,
        process=needs.process + draft.process + file.projector_compute_bytes,
    )


def _as_reported(needs: MemoryNeeds, reported: ReportedSizes) -> MemoryNeeds:
    """Correct an estimate. llama.cpp seldom touches most of its buffers in RAM, so they cover the rest of the process too."""
    context = math.ceil(reported.cache_factor * (needs.context - needs.checkpoints)) + needs.checkpoints
    shared = math.ceil(reported.cache_factor * needs.shared)
    return replace(needs, context=context, shared=shared, process=max(needs.process, reported.host_buffers))
