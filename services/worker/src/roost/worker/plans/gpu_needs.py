"""Estimate the GPU memory and host RAM that a GGUF model needs under llama.cpp's server."""

from __future__ import annotations

import re
from functools import cache
from pathlib import Path
from typing import Final

from roost.cluster.catalogue import ModelSpec
from roost.cluster.model_spec import DEFAULT_CONTEXT_TOKENS
from roost.worker.engines.gguf.engine import batch_tokens_of, cache_types_of, checkpoints_of, keeps_windows_only, projector_of
from roost.worker.engines.gguf.header import read_header, read_shape, shards_of
from roost.worker.engines.gguf.memory import FLOAT_BYTES, estimate_server_memory, projector_compute_bytes
from roost.worker.engines.gguf.pooling import takes_whole_inputs
from roost.worker.plans.layouts import LayerSizes, LlamaNeeds

GPU_BATCH_TOKENS: Final = 512  # llama.cpp's default
INPUT_BYTES: Final = 2  # at most, per weight of the token embeddings
_BLOCK: Final = re.compile(r"blk\.(\d+)\.")


def llama_needs(path: Path, spec: ModelSpec) -> LlamaNeeds:
    """Estimate the GPU and host memory of the GGUF model at `path` with the settings in `spec`. Raises BadGguf, OSError."""
    header, options, projector = read_shape(path), spec.options, projector_of(spec, path)
    batch_tokens = min(batch_tokens_of(spec, header), spec.context_tokens * spec.max_parallel)
    on_cpu = estimate_server_memory(
        header,
        weights_bytes=sum(part.stat().st_size for part in shards_of(path)),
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
        projector=0 if projector is None else projector.stat().st_size + projector_compute_bytes(read_shape(projector)),
        process=on_cpu.process + on_cpu.checkpoints * spec.max_parallel,
        read_layers=cache(lambda: _layer_sizes(path)),
    )


def grown_mask_bytes(spec: ModelSpec) -> int:
    """Return what the attention mask of a batch takes on each GPU for the part of the context that has grown."""
    grown_tokens = max(0, spec.context_tokens - DEFAULT_CONTEXT_TOKENS) if spec.grows_context else 0
    return grown_tokens * int(spec.options.get("batch_tokens", GPU_BATCH_TOKENS)) * FLOAT_BYTES


def _layer_sizes(path: Path) -> LayerSizes:
    tensors = {name: size for part in shards_of(path) for name, size in read_header(part).tensor_bytes.items()}
    blocks: dict[int, int] = {}
    for name, size in tensors.items():
        if found := _BLOCK.match(name):
            blocks[int(found[1])] = blocks.get(int(found[1]), 0) + size
    output = tensors.get("output.weight") or tensors.get("token_embd.weight", 0)  # many models use the same weights for both
    return LayerSizes([blocks[number] for number in sorted(blocks)], output)
