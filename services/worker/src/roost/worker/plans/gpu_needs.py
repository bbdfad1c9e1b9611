"""Estimate the GPU memory and host RAM that a GGUF model needs under llama.cpp's server."""

from __future__ import annotations

from typing import Final

from roost.cluster.catalogue import ModelSpec
from roost.cluster.model_spec import DEFAULT_CONTEXT_TOKENS
from roost.worker.engines.gguf.engine import batch_tokens_of, cache_types_of, checkpoints_of, keeps_windows_only
from roost.worker.engines.gguf.memory import FLOAT_BYTES, estimate_server_memory
from roost.worker.engines.gguf.pooling import takes_whole_inputs
from roost.worker.plans.facts import GgufFile
from roost.worker.plans.layouts import LlamaNeeds

GPU_BATCH_TOKENS: Final = 512  # llama.cpp's default
INPUT_BYTES: Final = 2  # at most, per weight of the token embeddings


def llama_needs(file: GgufFile, spec: ModelSpec) -> LlamaNeeds:
    """Estimate the GPU and host memory of a GGUF model with the settings in `spec`."""
    header, options = file.header, spec.options
    batch_tokens = min(batch_tokens_of(spec, header), spec.context_tokens * spec.max_parallel)
    on_cpu = estimate_server_memory(
        header,
        weights_bytes=file.weights_bytes,
        context_tokens=spec.context_tokens,
        batch_tokens=batch_tokens,
        cache_types=cache_types_of(spec),
        is_flash=options.get("flash_attn") != "off",
        keeps_windows_only=keeps_windows_only(spec),
        checkpoints=checkpoints_of(spec),
        is_encoder=takes_whole_inputs(spec, header),
    )
    # A GPU reserves the logits of a whole batch. An encoder computes none.
    logits_bytes = 0 if takes_whole_inputs(spec, header) else batch_tokens * header.vocabulary * FLOAT_BYTES
    return LlamaNeeds(
        weights=on_cpu.weights,
        input=min(on_cpu.weights, header.vocabulary * header.get_int("embedding_length") * INPUT_BYTES),
        kv_cache=(on_cpu.context - on_cpu.checkpoints) * spec.max_parallel,
        blocks=header.get_int("block_count"),
        compute=on_cpu.compute + logits_bytes + grown_mask_bytes(spec),
        projector=file.projector_bytes + file.projector_compute_bytes,
        process=on_cpu.process + on_cpu.checkpoints * spec.max_parallel,
        read_layers=file.layers,
    )


def grown_mask_bytes(spec: ModelSpec) -> int:
    """Return what the attention mask of a batch takes on each GPU for the part of the context that has grown."""
    grown_tokens = max(0, spec.context_tokens - DEFAULT_CONTEXT_TOKENS) if spec.grows_context else 0
    return grown_tokens * int(spec.options.get("batch_tokens", GPU_BATCH_TOKENS)) * FLOAT_BYTES
