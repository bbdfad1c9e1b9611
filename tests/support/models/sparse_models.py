"""Write sparse files with the shapes of real models. They take no disk space, and llama.cpp can size them, but their weights are zeros."""

import math
import os
from typing import NamedTuple

import gguf
import numpy as np


class Shape(NamedTuple):
    architecture: str
    blocks: int
    width: int
    heads: int
    kv_heads: int
    head: int
    inner: int
    vocabulary: int
    experts: int = 0
    used: int = 0
    window: int = 0
    is_tied: bool = False


REAL_SHAPES = {
    "Llama 3.1 8B": Shape("llama", 32, 4096, 32, 8, 128, 14_336, 128_256),
    "Qwen3 14B": Shape("qwen3", 40, 5120, 40, 8, 128, 17_408, 151_936),
    "Qwen3 30B-A3B": Shape("qwen3moe", 48, 2048, 32, 4, 128, 768, 151_936, experts=128, used=8),
    "Gemma 3 12B": Shape("gemma3", 48, 3840, 16, 8, 256, 15_360, 262_144, window=1024, is_tied=True),
    "gpt-oss 20B": Shape("gpt-oss", 24, 2880, 64, 8, 64, 2880, 201_088, experts=32, used=4, window=128),
    "Qwen3.5 9B": Shape("qwen35", 32, 4096, 16, 4, 256, 12_288, 248_320),
}
_STATE = {"ssm.conv_kernel": 4, "ssm.inner_size": 4096, "ssm.state_size": 128, "ssm.time_step_rank": 32, "ssm.group_count": 16}


def write_sparse_model(path, shape, kind=gguf.GGMLQuantizationType.Q4_0):
    writer = gguf.GGUFWriter(path, shape.architecture)
    keys = {"context_length": 131_072, "embedding_length": shape.width, "block_count": shape.blocks, "feed_forward_length": shape.inner}
    keys |= {"attention.head_count": shape.heads, "attention.head_count_kv": shape.kv_heads, "attention.sliding_window": shape.window}
    keys |= {"attention.key_length": shape.head, "attention.value_length": shape.head, "vocab_size": shape.vocabulary}
    keys |= {"expert_count": shape.experts, "expert_used_count": shape.used, "expert_feed_forward_length": shape.experts and shape.inner}
    if shape.architecture == "qwen35":
        keys |= _STATE | {"full_attention_interval": 4, "rope.dimension_count": 64}
        writer.add_rope_dimension_sections([11, 11, 10, 0])
    for key, value in keys.items():
        if value:
            writer.add_uint32(f"{shape.architecture}.{key}", value)
    writer.add_layer_norm_rms_eps(1e-6)
    writer.add_tokenizer_model("none")  # a vocabulary would only slow the tests
    data_bytes = 0
    for name, dimensions in _tensors(shape).items():
        is_quantized = len(dimensions) > 1 and name.endswith(".weight") and "_inp" not in name and "conv1d" not in name
        own = kind if is_quantized else gguf.GGMLQuantizationType.F32
        count, block_bytes = gguf.GGML_QUANT_SIZES[own]
        size_bytes = math.prod(dimensions) // count * block_bytes
        writer.add_tensor_info(name, dimensions, np.dtype(np.float32), size_bytes, own)
        data_bytes += size_bytes + -size_bytes % 32
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_ti_data_to_file()
    writer.close()
    os.truncate(path, path.stat().st_size + 32 + data_bytes)
    return path


def _tensors(shape):
    tensors = {"token_embd.weight": (shape.vocabulary, shape.width), "output_norm.weight": (shape.width,)}
    if not shape.is_tied:
        tensors["output.weight"] = (shape.vocabulary, shape.width)
    for block in range(shape.blocks):
        is_recurrent = shape.architecture == "qwen35" and (block + 1) % 4
        for name, dimensions in ((_recurrent(shape) if is_recurrent else _attention(shape)) | _feed_forward(shape)).items():
            tensors[f"blk.{block}.{name}{'' if '.' in name or name == 'ssm_a' else '.weight'}"] = dimensions
    return tensors


def _attention(shape):
    queries, keys = shape.heads * shape.head, shape.kv_heads * shape.head
    gates = 2 if shape.architecture == "qwen35" else 1
    tensors = {"attn_q": (gates * queries, shape.width), "attn_output": (shape.width, queries)}
    tensors |= dict.fromkeys(("attn_k", "attn_v"), (keys, shape.width))
    if shape.architecture == "gpt-oss":
        tensors |= {"attn_sinks": (shape.heads,), "attn_output.bias": (shape.width,)}
    elif shape.architecture != "llama":
        tensors |= dict.fromkeys(("attn_q_norm", "attn_k_norm"), (shape.head,))
    return tensors


def _recurrent(shape):
    inner, heads = _STATE["ssm.inner_size"], _STATE["ssm.time_step_rank"]
    mixed = inner + 2 * _STATE["ssm.group_count"] * _STATE["ssm.state_size"]
    tensors = {"attn_qkv": (mixed, shape.width), "attn_gate": (inner, shape.width), "ssm_out": (shape.width, inner)}
    tensors |= {"ssm_conv1d": (mixed, _STATE["ssm.conv_kernel"]), "ssm_norm": (inner // heads,), "ssm_dt.bias": (heads,), "ssm_a": (heads,)}
    return tensors | dict.fromkeys(("ssm_alpha", "ssm_beta"), (heads, shape.width))


def _feed_forward(shape):
    norms = {"gemma3": ("ffn_norm", "post_attention_norm", "post_ffw_norm")} | dict.fromkeys(
        ("gpt-oss", "qwen35"), ("post_attention_norm",)
    )
    tensors = dict.fromkeys(("attn_norm", *norms.get(shape.architecture, ("ffn_norm",))), (shape.width,))
    many, suffix = ((shape.experts,), "_exps") if shape.experts else ((), "")
    matrices = {"gate": (shape.inner, shape.width), "up": (shape.inner, shape.width), "down": (shape.width, shape.inner)}
    tensors |= {f"ffn_{name}{suffix}": (*many, *size) for name, size in matrices.items()}
    if shape.experts:
        tensors["ffn_gate_inp"] = (shape.experts, shape.width)
    if shape.architecture == "gpt-oss":
        tensors |= {f"ffn_{name}_exps.bias": (*many, size[0]) for name, size in matrices.items()} | {"ffn_gate_inp.bias": many}
    return tensors
