"""Fit a local model's context length and concurrency to the memory budget."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Final

from roost.cluster.catalogue import ModelSpec
from roost.cluster.model_spec import DEFAULT_CONTEXT_TOKENS, LLAMACPP, MAX_CONTEXT_TOKENS
from roost.service.telemetry.logs import get_logger
from roost.worker.engines.gguf.engine import batch_tokens_of, cache_types_of, checkpoints_of, keeps_windows_only, projector_of
from roost.worker.engines.gguf.header import BadGguf, read_shape, shards_of
from roost.worker.engines.gguf.memory import CONTEXT_STEP, MemoryNeeds, estimate_memory, estimate_server_memory, projector_compute_bytes
from roost.worker.engines.gguf.pooling import takes_whole_inputs, with_file_tasks

SLACK: Final = 0.08  # share by which a sole model may exceed the budget; about 10% with estimation error
FIRST_ENCODER_TOKENS: Final = 512
log = get_logger()


class MemoryPlan:
    """Estimates models' memory needs from their GGUF headers, and adds the estimates to their configurations.

    The callback `file_of` returns the path of a model's GGUF file, or None if that is not on disk yet.
    """

    def __init__(self, file_of: Callable[[ModelSpec], Path | None], budget_bytes: int) -> None:
        self._file_of = file_of
        self._budget_bytes = budget_bytes

    def __call__(self, spec: ModelSpec) -> ModelSpec:
        """Return `spec` with its memory per context estimated, and its concurrency reduced until the model fits the memory budget.

        If the model's file is missing or unreadable, return `spec` without estimates; loading the model reports the error later.
        """
        try:
            path = self._file_of(spec)
            if path is None:
                return spec
            spec = _with_first_context(with_file_tasks(spec, path), path)  # kept even if the projector is missing
            spec = self._fit_context(spec, path)
            if spec.grows_context:
                spec = replace(spec, max_context_tokens=longest_context(path, spec, self._budget_bytes))
            return fit_to_budget(spec, estimate_file_memory(path, spec), self._budget_bytes)
        except (BadGguf, OSError):
            return spec

    def _fit_context(self, spec: ModelSpec, path: Path) -> ModelSpec:
        """Reduce the model's context length if process overhead would push the model well over the worker's memory budget.

        If the weights and KV cache exceed the budget even without that overhead, change nothing: the model is rejected later.
        """
        most = int(self._budget_bytes * (1 + SLACK))

        def takes(tokens: int) -> tuple[int, int]:
            needs = estimate_file_memory(path, replace(spec, context_tokens=tokens))
            weights = max(needs.weights, spec.size_bytes)
            return weights + needs.context, weights + needs.context + needs.process

        bare, whole = takes(spec.context_tokens)
        if bare > self._budget_bytes or whole <= most:
            return spec
        steps = range(1, spec.context_tokens // CONTEXT_STEP + 1)
        fitting = bisect_right(steps, most, key=lambda step: takes(step * CONTEXT_STEP)[1])
        if not fitting:
            return spec
        log.warning("context_shortened", model=spec.name, context_tokens=fitting * CONTEXT_STEP, stated=spec.context_tokens)
        return replace(spec, context_tokens=fitting * CONTEXT_STEP)


def _with_first_context(spec: ModelSpec, path: Path) -> ModelSpec:
    """Cap a default context length at the model's training length. An encoder's starts shorter, because each token takes up to 1 MB."""
    header = read_shape(path)
    tokens = header.get_int("context_length") or DEFAULT_CONTEXT_TOKENS
    if spec.grows_context and not spec.max_context_tokens and takes_whole_inputs(spec, header):
        tokens = min(tokens, int(spec.options.get("batch_tokens", FIRST_ENCODER_TOKENS)))
    return replace(spec, context_tokens=tokens) if tokens < spec.context_tokens == DEFAULT_CONTEXT_TOKENS else spec


def longest_context(path: Path, spec: ModelSpec, budget_bytes: int) -> int:
    """Return the longest context that the model was trained for and that `budget_bytes` hold for one request. Raises BadGguf, OSError."""
    header = read_shape(path)
    trained = min(header.get_int("context_length") or spec.context_tokens, MAX_CONTEXT_TOKENS)
    if takes_whole_inputs(spec, header):
        trained = min(trained, int(spec.options.get("batch_tokens", trained)))

    def takes(tokens: int) -> int:
        needs = estimate_file_memory(path, replace(spec, context_tokens=tokens))
        return replace(needs, weights=max(needs.weights, spec.size_bytes)).total(1)

    if trained <= spec.context_tokens or takes(trained) <= budget_bytes:
        return trained
    return max(spec.context_tokens, CONTEXT_STEP * bisect_right(range(CONTEXT_STEP, trained, CONTEXT_STEP), budget_bytes, key=takes))


def estimate_file_memory(path: Path, spec: ModelSpec) -> MemoryNeeds:
    """Estimate the memory of the GGUF model at `path` with the context and batch sizes in `spec`. Raises BadGguf, OSError."""
    weights_bytes = sum(part.stat().st_size for part in shards_of(path))
    header = read_shape(path)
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
    if (projector := projector_of(spec, path)) is None:
        return needs
    return replace(
        needs, process=needs.process + projector_compute_bytes(read_shape(projector)), weights=needs.weights + projector.stat().st_size
    )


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
