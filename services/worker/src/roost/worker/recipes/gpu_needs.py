"""Estimate the parts of a GGUF model's memory that llama.cpp's server can put on GPUs or keep in RAM."""

import math
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain, repeat, zip_longest
from typing import Final

from roost.cluster.catalogue import ModelSpec
from roost.infra.gguf.header import Header
from roost.worker.engines.gguf.memory import FLOAT_BYTES, layer_cache_bytes, mtp_layer_bytes, mtp_token_bytes
from roost.worker.engines.gguf.pooling import takes_whole_inputs
from roost.worker.engines.gguf.settings import (
    EXPERT_TENSORS,
    batch_tokens_of,
    cache_types_of,
    host_patterns_of,
    keeps_windows_only,
    llama_options,
    mtp_tokens_of,
    server_needs,
    with_draft_in_checkpoints,
)
from roost.worker.recipes.facts import GgufFile
from roost.worker.recipes.llama_layout import DeviceUse, Layer, LlamaNeeds

INPUT_BYTES: Final = 2  # at most, per weight of the token embeddings
DRAFTED_TOKENS: Final = 64  # at most, that speculative decoding checks at a time
MASK_BYTES: Final = 2  # per token of a batch and cell of the KV cache; twice that without flash attention
_EXPERT: Final = re.compile(rf"blk\.\d+{EXPERT_TENSORS}(?=\.)")


def llama_needs(file: GgufFile, spec: ModelSpec) -> LlamaNeeds:
    """Estimate the GPU and host memory of a GGUF model with the settings in `spec`, corrected by what llama.cpp has reported."""
    header, slots = file.header, spec.max_parallel
    own = server_needs(spec, header, file.weights_bytes)
    kv_cache = math.ceil(file.reported.cache_factor * (own.caches(slots) - own.checkpoints * slots))
    patterns = host_patterns_of(spec, header.get_int("block_count"))
    attached = DeviceUse(True, file.projector_bytes, 0, file.projector_compute_bytes)
    host = DeviceUse(False, input_bytes(file), own.checkpoints * slots, own.process)
    if (draft := file.draft) is not None:
        needs = server_needs(spec, draft.header, draft.weights_bytes, is_draft=True)
        buffers = needs.compute + _gpu_buffers(spec, draft.header, slots)
        attached = attached.plus(needs.weights, needs.caches(slots) - needs.checkpoints * slots, buffers)
        copies = needs.checkpoints
        if not copies:
            copies = with_draft_in_checkpoints(own, spec, header, needs.caches(slots)).checkpoints - own.checkpoints
        host = host.plus(input_bytes(draft), copies * slots, needs.process)
    if is_cache_in_ram := bool(llama_options(spec).get("keeps_cache_in_ram")):
        kv_cache, host = 0, host.plus(kv_cache=kv_cache)
    read_layers = partial(_layers, file, spec, patterns, is_cache_in_ram=is_cache_in_ram)
    outputs = slots * (1 + (DRAFTED_TOKENS if {"draft", "speculative"} & spec.options.keys() else 0))
    if spec.embeds is not False:  # older versions of a server that is not built in always reserve them too
        outputs = batch_tokens_of(spec, header)
    buffers = own.compute + _gpu_buffers(spec, header, outputs)
    if mtp_tokens_of(spec):
        buffers += _gpu_buffers(spec, header, slots)
    return LlamaNeeds(own.weights, kv_cache, buffers, attached, host, read_layers, bool(patterns), file.reported.corrections)


def mtp_context(file: GgufFile, spec: ModelSpec) -> DeviceUse:
    """Return the part of `llama_needs` on a GPU that is the MTP head's own context."""
    if not mtp_tokens_of(spec):
        return DeviceUse(True, 0)
    buffers = server_needs(spec, file.header, 0).compute // 2 + _gpu_buffers(spec, file.header, spec.max_parallel)
    return DeviceUse(True, 0, spec.total_context_tokens * mtp_token_bytes(file.header), buffers)


def input_bytes(file: GgufFile) -> int:
    """Estimate the token embeddings, which stay in RAM, without reading the tensors."""
    return min(file.weights_bytes, file.header.vocabulary * file.header.get_int("embedding_length") * INPUT_BYTES)


def _gpu_buffers(spec: ModelSpec, header: Header, outputs: int) -> int:
    """Return what a GPU reserves at the start, whereas RAM is taken only when used: a batch's mask, and the logits of `outputs` tokens."""
    if takes_whole_inputs(spec, header):  # an encoder computes no logits, and its mask is counted with its activations
        return 0
    cells = spec.total_context_tokens
    mask_bytes = MASK_BYTES * (2 if llama_options(spec).get("flash_attn") == "off" else 1)
    batch_tokens = min(batch_tokens_of(spec, header), cells)
    if window := header.get_int("attention.sliding_window"):  # those layers have a mask of their own
        cells += min(cells, window * spec.max_parallel + 2 * batch_tokens) if keeps_windows_only(spec) else cells
    return min(outputs, batch_tokens) * header.vocabulary * FLOAT_BYTES + batch_tokens * cells * mask_bytes


def _layers(file: GgufFile, spec: ModelSpec, patterns: Sequence[str], *, is_cache_in_ram: bool) -> list[Layer]:
    caches = [] if is_cache_in_ram else [math.ceil(file.reported.cache_factor * each) for each in _layer_caches(file.header, spec)]
    searches = []
    for pattern in patterns:
        with suppress(re.error):  # llama.cpp reports it
            searches.append(re.compile(pattern))
    _, *blocks, output = file.layers()
    tensors_and_caches = [*zip(blocks, chain(caches, repeat(0)), strict=False), (output, 0)]
    moves_experts = not spec.command  # the worker adds no flag to a command that the user wrote out
    return [_layer(tensors, cache, searches, moves_experts=moves_experts) for tensors, cache in tensors_and_caches]


def _layer_caches(header: Header, spec: ModelSpec) -> list[int]:
    """Return the bytes of each layer's KV cache, for all slots."""
    window_batch = batch_tokens_of(spec, header) if keeps_windows_only(spec) else 0
    types = cache_types_of(spec)
    if spec.cache_tokens:
        sizes = layer_cache_bytes(header, spec.cache_tokens, types, window_batch=window_batch, slots=spec.max_parallel)
    else:
        sizes = [size * spec.max_parallel for size in layer_cache_bytes(header, spec.context_tokens, types, window_batch=window_batch)]
    if not (drafted_tokens := mtp_tokens_of(spec)):
        return sizes
    added = mtp_layer_bytes(header, spec.total_context_tokens, spec.max_parallel, drafted_tokens)
    return [own + more for own, more in zip_longest(sizes, added, fillvalue=0)]


def _layer(tensors: Mapping[str, int], kv_cache: int, host_patterns: Sequence[re.Pattern[str]], *, moves_experts: bool) -> Layer:
    weights = host_weights = 0
    experts: dict[str, int] = {}
    for name, size in tensors.items():
        if any(pattern.search(name) for pattern in host_patterns):
            host_weights += size
        elif moves_experts and (found := _EXPERT.match(name)):  # with its bias and scale
            experts[found[0]] = experts.get(found[0], 0) + size
        else:
            weights += size
    return Layer(weights, kv_cache, experts, host_weights, max(tensors.values(), default=0))
