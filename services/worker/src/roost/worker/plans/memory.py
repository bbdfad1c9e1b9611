"""Fit a GGUF model's context length and concurrency to the memory budget. No IO."""

from __future__ import annotations

from bisect import bisect_right
from dataclasses import replace
from typing import Final

from roost.cluster.catalogue import ModelSpec
from roost.cluster.model_spec import DEFAULT_CONTEXT_TOKENS, LLAMACPP, MAX_CONTEXT_TOKENS, MAX_PARALLEL
from roost.worker.engines.gguf.memory import CONTEXT_STEP, MemoryNeeds, estimate_memory
from roost.worker.engines.gguf.pooling import is_causal, takes_whole_inputs, with_tasks
from roost.worker.engines.gguf.settings import batch_tokens_of, server_needs
from roost.worker.plans.facts import GgufFile
from roost.worker.plans.shapes import Shape, shaped

SLACK: Final = 0.08  # share by which a sole model may exceed the budget; about 10% with estimation error
FIRST_ENCODER_TOKENS: Final = 512


def with_shape(entry: ModelSpec, file: GgufFile | None, shape: Shape | None, budget_bytes: int) -> ModelSpec:
    """Return an entry with `shape`, or with the context and slots that it starts from for None."""
    if file is None:
        return entry
    if file.can_think:
        entry = replace(entry, can_think=True)
    if entry.slot_limit and (takes_whole_inputs(entry, file.header) or not is_causal(file.header)):  # its slots have no KV cache
        entry = replace(entry, slot_limit=0)
    first = Shape(entry.context_tokens, 1 if entry.slot_limit else entry.max_parallel)
    if entry.has_file:
        spec = shaped(with_tasks(entry, file.header, is_reranker=file.is_reranker), shape or first)
        return _with_first_context(spec, file) if shape is None else spec
    if not (entry.grows_context or entry.slot_limit):
        return entry
    shape = shape or first
    size_bytes = entry.size_bytes and entry.size_bytes + max(0, extra_bytes(entry, file, shape))  # a server's `size` includes its KV cache
    limit = longest_context(file, replace(entry, size_bytes=0), budget_bytes) if entry.grows_context else 0
    return replace(shaped(entry, shape), size_bytes=size_bytes, max_context_tokens=limit)


def fit_file(spec: ModelSpec, file: GgufFile, budget_bytes: int) -> ModelSpec:
    """Return `spec` with its memory estimated, and its concurrency reduced until the model fits the budget."""
    spec = _fit_context(spec, file, budget_bytes)
    if spec.grows_context:
        spec = replace(spec, max_context_tokens=longest_context(file, spec, budget_bytes))
    fitted = fit_to_budget(spec, estimate_file_memory(file, spec), budget_bytes)
    if fitted.slot_limit < spec.slot_limit and spec.grows_context and spec.context_tokens > DEFAULT_CONTEXT_TOKENS:
        short = replace(spec, context_tokens=DEFAULT_CONTEXT_TOKENS)  # slots may take the space for long answers
        return replace(fitted, slot_limit=fit_to_budget(short, estimate_file_memory(file, short), budget_bytes).slot_limit)
    return fitted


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
    if spec.engine == LLAMACPP:
        batch_tokens = batch_tokens_of(spec, header)
        return estimate_memory(header, weights_bytes=weights_bytes, context_tokens=spec.context_tokens, batch_tokens=batch_tokens)
    needs = server_needs(spec, header, weights_bytes + file.projector_bytes)
    draft = MemoryNeeds(0) if file.draft is None else server_needs(spec, file.draft.header, file.draft.weights_bytes, is_draft=True)
    process = needs.process + draft.process + file.projector_compute_bytes
    return replace(needs, weights=needs.weights + draft.weights, context=needs.context + draft.context, process=process)


def fit_to_budget(spec: ModelSpec, needs: MemoryNeeds, budget_bytes: int) -> ModelSpec:
    """Return `spec` with `max_parallel` reduced until the weights and one KV cache per concurrent request fit in `budget_bytes`.

    If the weights and one KV cache do not fit, the memory estimate stays above the budget, so requests for the model are rejected. If
    they fit but the process overhead does not, the estimate is capped at the budget, so that the model can still load.
    """
    needs = replace(needs, weights=max(needs.weights, spec.size_bytes))
    available = budget_bytes - needs.weights - needs.process
    most = max(1, available // needs.context) if needs.context else MAX_PARALLEL
    parallel = min(spec.max_parallel, most)
    memory_bytes = needs.total(parallel)
    if needs.weights + needs.context <= budget_bytes:
        memory_bytes = min(memory_bytes, budget_bytes)
    context_bytes, slot_limit = max(1, memory_bytes - needs.weights), min(spec.slot_limit, most)
    return replace(spec, size_bytes=needs.weights, max_parallel=parallel, context_bytes=context_bytes, slot_limit=slot_limit)
