"""Fit a GGUF model's context length and concurrency to the memory budget. No IO."""

from __future__ import annotations

from bisect import bisect_right
from dataclasses import replace
from typing import Final

from roost.cluster.catalogue import ModelSpec
from roost.cluster.model_spec import DEFAULT_CONTEXT_TOKENS, LLAMACPP, MAX_CONTEXT_TOKENS
from roost.worker.engines.gguf.engine import batch_tokens_of, cache_types_of, checkpoints_of, keeps_windows_only
from roost.worker.engines.gguf.memory import CONTEXT_STEP, MemoryNeeds, estimate_memory, estimate_server_memory
from roost.worker.engines.gguf.pooling import takes_whole_inputs, with_tasks
from roost.worker.plans.facts import GgufFile
from roost.worker.plans.shapes import Shape, shape_of, shaped

SLACK: Final = 0.08  # share by which a sole model may exceed the budget; about 10% with estimation error
FIRST_ENCODER_TOKENS: Final = 512


def with_context(entry: ModelSpec, file: GgufFile | None, shape: Shape | None, budget_bytes: int) -> ModelSpec:
    """Return an entry with `shape`, or with the context that it starts from for None."""
    if file is None:
        return entry
    if entry.has_file:
        spec = with_tasks(entry, file.header, is_reranker=file.is_reranker)
        return _with_first_context(spec, file) if shape is None else shaped(spec, shape)
    if not entry.grows_context:
        return entry
    shape = shape or shape_of(entry)
    size_bytes = entry.size_bytes and entry.size_bytes + max(0, extra_bytes(entry, file, shape))  # a server's `size` includes its KV cache
    limit = longest_context(file, replace(entry, size_bytes=0), budget_bytes)
    return replace(shaped(entry, shape), size_bytes=size_bytes, max_context_tokens=limit)


def fit_file(spec: ModelSpec, file: GgufFile, budget_bytes: int) -> ModelSpec:
    """Return `spec` with its memory estimated, and its concurrency reduced until the model fits the budget."""
    spec = _fit_context(spec, file, budget_bytes)
    if spec.grows_context:
        spec = replace(spec, max_context_tokens=longest_context(file, spec, budget_bytes))
    return fit_to_budget(spec, estimate_file_memory(file, spec), budget_bytes)


def _fit_context(spec: ModelSpec, file: GgufFile, budget_bytes: int) -> ModelSpec:
    """Reduce the model's context length if process overhead would push the model well over the worker's memory budget.

    If the weights and KV cache exceed the budget even without that overhead, change nothing: the model is rejected later.
    """
    most = int(budget_bytes * (1 + SLACK))

    def takes(tokens: int) -> tuple[int, int]:
        needs = estimate_file_memory(file, replace(spec, context_tokens=tokens))
        weights = max(needs.weights, spec.size_bytes)
        return weights + needs.context, weights + needs.context + needs.process

    bare, whole = takes(spec.context_tokens)
    if bare > budget_bytes or whole <= most:
        return spec
    steps = range(1, spec.context_tokens // CONTEXT_STEP + 1)
    fitting = bisect_right(steps, most, key=lambda step: takes(step * CONTEXT_STEP)[1])
    return replace(spec, context_tokens=fitting * CONTEXT_STEP) if fitting else spec


def _with_first_context(spec: ModelSpec, file: GgufFile) -> ModelSpec:
    """Cap a default context length at the model's training length. An encoder's starts shorter, because each token takes up to 1 MB."""
    tokens = file.header.get_int("context_length") or DEFAULT_CONTEXT_TOKENS
    if spec.grows_context and takes_whole_inputs(spec, file.header):
        tokens = min(tokens, int(spec.options.get("batch_tokens", FIRST_ENCODER_TOKENS)))
    return replace(spec, context_tokens=tokens) if tokens < spec.context_tokens == DEFAULT_CONTEXT_TOKENS else spec


def extra_bytes(spec: ModelSpec, file: GgufFile, shape: Shape) -> int:
    """Return how much more memory the model takes with `shape` than as `spec` describes it."""
    return estimate_file_memory(file, shaped(spec, shape)).total(shape.parallel) - estimate_file_memory(file, spec).total(spec.max_parallel)


def longest_context(file: GgufFile, spec: ModelSpec, budget_bytes: int) -> int:
    """Return the longest context that the model was trained for and that `budget_bytes` hold for one request."""
    header = file.header
    trained = min(header.get_int("context_length") or spec.context_tokens, MAX_CONTEXT_TOKENS)
    if takes_whole_inputs(spec, header):
        trained = min(trained, int(spec.options.get("batch_tokens", trained)))

    def takes(tokens: int) -> int:
        needs = estimate_file_memory(file, replace(spec, context_tokens=tokens))
        return replace(needs, weights=max(needs.weights, spec.size_bytes)).total(1)

    if trained <= spec.context_tokens or takes(trained) <= budget_bytes:
        return trained
    return max(spec.context_tokens, CONTEXT_STEP * bisect_right(range(CONTEXT_STEP, trained, CONTEXT_STEP), budget_bytes, key=takes))


def estimate_file_memory(file: GgufFile, spec: ModelSpec) -> MemoryNeeds:
    """Estimate the memory of a GGUF model with the context and batch sizes in `spec`."""
    header, weights_bytes = file.header, file.weights_bytes
    batch_tokens = batch_tokens_of(spec, header)
    if spec.engine == LLAMACPP:
        return estimate_memory(header, weights_bytes=weights_bytes, context_tokens=spec.context_tokens, batch_tokens=batch_tokens)
    needs = estimate_server_memory(
        header,
        weights_bytes=weights_bytes,
        context_tokens=spec.context_tokens,
        batch_tokens=batch_tokens,
        cache_types=cache_types_of(spec),
        is_flash=spec.options.get("flash_attn") != "off",
        keeps_windows_only=keeps_windows_only(spec),
        checkpoints=checkpoints_of(spec),
        is_encoder=takes_whole_inputs(spec, header),
    )
    return replace(needs, process=needs.process + file.projector_compute_bytes, weights=needs.weights + file.projector_bytes)


def fit_to_budget(spec: ModelSpec, needs: MemoryNeeds, budget_bytes: int) -> ModelSpec:
    """Return `spec` with `max_parallel` reduced until the weights and one KV cache per concurrent request fit in `budget_bytes`.

    If the weights and one KV cache do not fit, the memory estimate stays above the budget, so requests for the model are rejected. If
    they fit but the process overhead does not, the estimate is capped at the budget, so that the model can still load.
    """
    needs = replace(needs, weights=max(needs.weights, spec.size_bytes))
    available = budget_bytes - needs.weights - needs.process
    parallel = max(1, min(spec.max_parallel, available // needs.context if needs.context else spec.max_parallel))
    memory_bytes = needs.total(parallel)
    if needs.weights + needs.context <= budget_bytes:
        memory_bytes = min(memory_bytes, budget_bytes)
    return replace(spec, size_bytes=needs.weights, max_parallel=parallel, context_bytes=max(1, memory_bytes - needs.weights))
