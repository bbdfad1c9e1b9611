"""Write tiny random models: half a megabyte, loaded in milliseconds, the same for the same seed. Their text is noise."""

from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path

import gguf
import numpy as np

CONTEXT_TOKENS = 512
CHAT_TEMPLATE = "{% for m in messages %}{{ m.role }} {{ m.content }} {% endfor %}{% if add_generation_prompt %}assistant{% endif %}"
_EMBEDDING = 64
_FEED_FORWARD = 128
_HEADS = 4
_LETTERS = [chr(letter) for letter in range(ord("a"), ord("z") + 1)]
_SPECIAL = ["<unk>", "<s>", "</s>"]
_PIECES = [f"\u2581{first}{second}" for first in _LETTERS for second in "aeiou"] + ["\u2581", *_LETTERS]
_WORD_STARTS = [f"\u2581{first}" for first in _LETTERS]  # through which the tokenizer reaches the words
_FIRST_LETTER = len(_SPECIAL) + 256 + _PIECES.index("\u2581")  # the tokens from here on are not whole words


def write_tiny_gguf(
    path: Path,
    *,
    seed: int = 1,
    blocks: int = 2,
    end_token: int = 2,
    chat_template: str = CHAT_TEMPLATE,
    top_k: int = 0,
    trained: int = CONTEXT_TOKENS,
    window: int = 0,
    experts: int = 0,
    metadata: Mapping[str, int | float] | None = None,
    only_words: bool = False,
) -> Path:
    """Write a llama model with `blocks` blocks of random weights, whose vocabulary has words, letters and every byte.

    It generates letters and words but rarely "</s>". To make it stop, pass a token that it does generate as `end_token`. Without a
    `chat_template` it does not support chat. With a `window` it is a Gemma 3 model, in which every second block has a sliding window.
    With `only_words`, its text tokenizes back to the tokens that it generated, as a real model's does.
    """
    rng = np.random.default_rng(seed)
    writer = gguf.GGUFWriter(str(path), "gemma3" if window else "llama")
    writer.add_context_length(trained)
    writer.add_embedding_length(_EMBEDDING)
    writer.add_block_count(blocks)
    writer.add_feed_forward_length(_FEED_FORWARD)
    writer.add_head_count(_HEADS)
    writer.add_head_count_kv(_HEADS)
    writer.add_layer_norm_rms_eps(1e-5)
    writer.add_rope_dimension_count(_EMBEDDING // _HEADS)
    if top_k:
        writer.add_int32("general.sampling.top_k", top_k)
    for key, value in (metadata or {}).items():
        if isinstance(value, float):
            writer.add_float32(key, value)
        else:
            writer.add_uint32(key, value)
    if window:
        writer.add_sliding_window(window)
        writer.add_sliding_window_pattern(2)
    if experts:
        writer.add_expert_count(experts)
        writer.add_expert_used_count(2)
    tokens = _vocabulary(writer, end_token, only_words=only_words)
    if chat_template:
        writer.add_chat_template(chat_template)

    def add(name: str, *shape: int) -> None:
        writer.add_tensor(name, rng.normal(0.0, 0.3, shape).astype(np.float32))

    add("token_embd.weight", tokens, _EMBEDDING)
    output = rng.normal(0.0, 0.3, (tokens, _EMBEDDING)).astype(np.float32)
    output[: len(_SPECIAL) + 256] = 0.0  # neither special tokens nor single bytes are ever the likeliest
    if only_words:
        output[_FIRST_LETTER:] = 0.0
    writer.add_tensor("output.weight", output)
    writer.add_tensor("output_norm.weight", np.ones(_EMBEDDING, dtype=np.float32))
    norms = dict.fromkeys(("attn_norm", "ffn_norm"), _EMBEDDING)
    if window:
        norms |= dict.fromkeys(("post_attention_norm", "post_ffw_norm"), _EMBEDDING)
        norms |= dict.fromkeys(("attn_q_norm", "attn_k_norm"), _EMBEDDING // _HEADS)
    many, suffix = ((experts,), "_exps") if experts else ((), "")
    for block in range(blocks):
        for name, size in norms.items():
            writer.add_tensor(f"blk.{block}.{name}.weight", np.ones(size, dtype=np.float32))
        for name in ("attn_q", "attn_k", "attn_v", "attn_output"):
            add(f"blk.{block}.{name}.weight", _EMBEDDING, _EMBEDDING)
        add(f"blk.{block}.ffn_gate{suffix}.weight", *many, _FEED_FORWARD, _EMBEDDING)
        add(f"blk.{block}.ffn_up{suffix}.weight", *many, _FEED_FORWARD, _EMBEDDING)
        add(f"blk.{block}.ffn_down{suffix}.weight", *many, _EMBEDDING, _FEED_FORWARD)
        if experts:
            add(f"blk.{block}.ffn_gate_inp.weight", experts, _EMBEDDING)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return path


def write_tiny_hybrid_gguf(path: Path, *, seed: int = 1, trained: int = 4096, is_tied: bool = True, only_words: bool = False) -> Path:
    """Write an LFM2 model with a recurrent block and an attention block, and the vocabulary and chat template of `write_tiny_gguf`.

    With `is_tied`, the token embeddings are also the output layer.
    """
    rng, head_size, cached = np.random.default_rng(seed), _EMBEDDING // _HEADS, 3
    writer = gguf.GGUFWriter(str(path), "lfm2")
    writer.add_context_length(trained)
    writer.add_embedding_length(_EMBEDDING)
    writer.add_block_count(2)
    writer.add_feed_forward_length(_FEED_FORWARD)
    writer.add_head_count(_HEADS)
    writer.add_head_count_kv([0, _HEADS])  # a block without KV heads is recurrent
    writer.add_layer_norm_rms_eps(1e-5)
    writer.add_shortconv_l_cache(cached)
    writer.add_chat_template(CHAT_TEMPLATE)
    tokens = _vocabulary(writer, end_token=2, only_words=only_words)
    shapes = {"token_embd": (tokens, _EMBEDDING), "blk.0.shortconv.conv": (_EMBEDDING, cached)}
    shapes |= {"blk.0.shortconv.in_proj": (3 * _EMBEDDING, _EMBEDDING), "blk.0.shortconv.out_proj": (_EMBEDDING, _EMBEDDING)}
    shapes |= {f"blk.1.attn_{name}": (_EMBEDDING, _EMBEDDING) for name in ("q", "k", "v", "output")}
    norms = {"token_embd_norm": _EMBEDDING, "blk.1.attn_q_norm": head_size, "blk.1.attn_k_norm": head_size}
    for block in range(2):
        shapes |= {f"blk.{block}.ffn_{name}": (_FEED_FORWARD, _EMBEDDING) for name in ("gate", "up")}
        shapes[f"blk.{block}.ffn_down"] = (_EMBEDDING, _FEED_FORWARD)
        norms |= {f"blk.{block}.{name}_norm": _EMBEDDING for name in ("attn", "ffn")}
    weights = {name: rng.normal(0.0, 0.3, shape) for name, shape in shapes.items()} | {name: np.ones(size) for name, size in norms.items()}
    weights["token_embd"][: len(_SPECIAL) + 256] *= 0.01  # neither special tokens nor single bytes are ever the likeliest
    if only_words:
        weights["token_embd"][_FIRST_LETTER:] *= 0.01
    if not is_tied:
        weights["output"] = weights["token_embd"] * rng.uniform(0.5, 1.5, _EMBEDDING)
    for name, values in weights.items():
        writer.add_tensor(f"{name}.weight", values.astype(np.float32))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return path


def write_tiny_mtp_gguf(path: Path, *, is_hybrid: bool, has_weights: bool = True) -> Path:
    """Write a model whose last block is a multi-token prediction head: Qwen 3.5 with a recurrent block, or GLM 4.5 with attention only.

    Without `has_weights`, the header counts the head's block, but its own tensors are missing.
    """
    architecture, blocks, width, head_size = "qwen35" if is_hybrid else "glm4moe", 3, _EMBEDDING, _EMBEDDING // _HEADS
    rng, writer = np.random.default_rng(1), gguf.GGUFWriter(str(path), architecture)
    settings = {"context_length": 16_384, "embedding_length": width, "block_count": blocks, "nextn_predict_layers": 1}
    settings |= {"feed_forward_length": width, "attention.head_count": _HEADS, "attention.head_count_kv": _HEADS}
    settings |= {"attention.key_length": head_size, "attention.value_length": head_size, "rope.dimension_count": head_size}
    if is_hybrid:
        settings |= {"full_attention_interval": 2, "ssm.conv_kernel": 4, "ssm.inner_size": width, "ssm.state_size": width}
        settings |= {"ssm.time_step_rank": 1, "ssm.group_count": 1}
        writer.add_rope_dimension_sections([3, 3, 2, 0])
    else:
        settings |= {"expert_count": 2, "expert_used_count": 1, "expert_shared_count": 1, "expert_feed_forward_length": width}
        settings |= {"leading_dense_block_count": 1}
    for key, value in settings.items():
        writer.add_uint32(f"{architecture}.{key}", value)
    writer.add_layer_norm_rms_eps(1e-5)
    writer.add_chat_template(CHAT_TEMPLATE)
    tokens, square = _vocabulary(writer, end_token=2, only_words=True), (width, width)

    attention: dict[str, tuple[int, ...]] = dict.fromkeys(("attn_k", "attn_v", "attn_output"), square)
    attention["attn_q"] = (2 * width if is_hybrid else width, width)
    attention |= {"attn_q_norm": (head_size,), "attn_k_norm": (head_size,)}
    recurrent: dict[str, tuple[int, ...]] = {"attn_qkv": (3 * width, width), "attn_gate": square, "ssm_conv1d": (3 * width, 4)}
    recurrent |= {"ssm_out": square, "ssm_beta": (1, width), "ssm_alpha": (1, width), "ssm_norm": (width,)}
    dense = dict.fromkeys(("ffn_gate", "ffn_up", "ffn_down"), square)
    experts = {
        "ffn_gate_inp": (2, width),
        **{f"{name}_exps": (2, *square) for name in dense},
        **{f"{name}_shexp": square for name in dense},
    }
    head = {"nextn.eh_proj": (width, 2 * width), "nextn.enorm": (width,), "nextn.hnorm": (width,)} if has_weights else {}
    shapes = {"token_embd": (tokens, width), "output": (tokens, width), "output_norm": (width,)}
    for block in range(blocks):
        parts = {"attn_norm": (width,), "post_attention_norm": (width,), **(head if block == blocks - 1 else {})}
        parts |= recurrent if is_hybrid and block == 0 else attention
        parts |= dense if is_hybrid or block == 0 else experts
        shapes |= {f"blk.{block}.{name}": shape for name, shape in parts.items()}
    for name, shape in shapes.items():
        weights = np.ones(shape) if len(shape) == 1 else rng.normal(0.0, 0.3, shape)
        if name == "output":
            weights[: len(_SPECIAL) + 256] = weights[_FIRST_LETTER:] = 0.0
        writer.add_tensor(f"{name}.weight", weights.astype(np.float32))
    constants = (
        {"blk.0.ssm_dt.bias": [0.0], "blk.0.ssm_a": [-0.1]} if is_hybrid else {f"blk.{at}.exp_probs_b.bias": [0.0] * 2 for at in (1, 2)}
    )
    for name, values in constants.items():
        writer.add_tensor(name, np.array(values, dtype=np.float32))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return path


# One writer for each way in which llama.cpp keeps or computes a sequence.
TINY_KINDS: Mapping[str, Callable[..., Path]] = {
    "dense": partial(write_tiny_gguf, trained=4096),
    "sliding-window": partial(write_tiny_gguf, trained=4096, window=128),
    "moe": partial(write_tiny_gguf, trained=4096, experts=4),
    "hybrid": write_tiny_hybrid_gguf,
}


def _vocabulary(writer: gguf.GGUFWriter, end_token: int, *, only_words: bool = False) -> int:
    """Adds the tokenizer; returns how many tokens it has."""
    byte_tokens = [f"<0x{byte:02X}>" for byte in range(256)]
    pieces = [*_PIECES, *_WORD_STARTS] if only_words else _PIECES
    tokens = [*_SPECIAL, *byte_tokens, *pieces]
    kinds = [gguf.TokenType.UNKNOWN, gguf.TokenType.CONTROL, gguf.TokenType.CONTROL]
    kinds += [gguf.TokenType.BYTE] * len(byte_tokens) + [gguf.TokenType.NORMAL] * len(pieces)
    writer.add_tokenizer_model("llama")
    writer.add_token_list(tokens)
    writer.add_token_scores([0.0] * (len(_SPECIAL) + 256) + [-float(at) for at in range(len(pieces))])
    writer.add_token_types(kinds)
    writer.add_bos_token_id(1)
    writer.add_eos_token_id(end_token)
    writer.add_unk_token_id(0)
    return len(tokens)
