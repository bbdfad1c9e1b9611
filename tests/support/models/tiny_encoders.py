"""Write tiny random encoder files for llama.cpp: a BERT model, optionally with a reranker's head, and a vision projector."""

import string
from collections.abc import Mapping
from pathlib import Path

import gguf
import numpy as np

WIDTH = 64  # also the width of `tiny_gguf`'s model, which the projector must match
_INNER, _HEADS, _CONTEXT_TOKENS, _IMAGE, _PATCH = 128, 4, 512, 32, 4
Shapes = Mapping[str, tuple[int, ...]]


def write_tiny_bert(
    path: Path, *, pooling: gguf.PoolingType | None = None, is_reranker: bool = False, trained: int = _CONTEXT_TOKENS
) -> Path:
    """Write a BERT model with 1 block, whose tokens are letters."""
    writer = gguf.GGUFWriter(str(path), "bert")
    writer.add_context_length(trained)
    writer.add_embedding_length(WIDTH)
    writer.add_block_count(1)
    writer.add_feed_forward_length(_INNER)
    writer.add_head_count(_HEADS)
    writer.add_layer_norm_eps(1e-12)
    writer.add_causal_attention(False)
    if pooling is not None:
        writer.add_pooling_type(pooling)
    special = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]"]
    pieces = [start + letter for start in ("\u2581", "") for letter in string.ascii_lowercase]
    writer.add_tokenizer_model("bert")
    writer.add_token_type_count(2)
    writer.add_token_list(special + pieces)
    writer.add_token_types([gguf.TokenType.CONTROL] * len(special) + [gguf.TokenType.NORMAL] * len(pieces))
    adders = (writer.add_pad_token_id, writer.add_unk_token_id, writer.add_bos_token_id, writer.add_sep_token_id, writer.add_mask_token_id)
    for token, add in enumerate(adders):
        add(token)
    tables = {"token_embd": (len(special + pieces), WIDTH), "token_types": (2, WIDTH), "position_embd": (trained, WIDTH)}
    layers = {"token_embd_norm": (WIDTH,), **_block("blk.0", "attn_output", ("attn_output_norm", "layer_output_norm"))}
    head = {"cls": (WIDTH, WIDTH), "cls.output": (1, WIDTH)} if is_reranker else {}
    return _finish(writer, path, tables, layers | head)


def write_tiny_projector(path: Path) -> Path:
    """Write a projector of Gemma 3's kind, which turns an image into 4 tokens."""
    writer = gguf.GGUFWriter(str(path), "clip")
    writer.add_bool("clip.has_vision_encoder", True)
    writer.add_string("clip.projector_type", "gemma3")
    sizes = {"image_size": _IMAGE, "patch_size": _PATCH, "embedding_length": WIDTH, "feed_forward_length": _INNER}
    for key, size in (sizes | {"projection_dim": WIDTH, "block_count": 1, "attention.head_count": _HEADS}).items():
        writer.add_uint32(f"clip.vision.{key}", size)
    writer.add_float32("clip.vision.attention.layer_norm_epsilon", 1e-6)
    for key in ("image_mean", "image_std"):
        writer.add_array(f"clip.vision.{key}", [0.5] * 3)
    tables = {"v.position_embd": ((_IMAGE // _PATCH) ** 2, WIDTH), "mm.input_projection": (WIDTH, WIDTH), "mm.soft_emb_norm": (WIDTH,)}
    layers = {"v.patch_embd": (WIDTH, 3, _PATCH, _PATCH), "v.post_ln": (WIDTH,), **_block("v.blk.0", "attn_out", ("ln1", "ln2"))}
    return _finish(writer, path, tables, layers)


def _block(prefix: str, attention_output: str, norms: tuple[str, str]) -> Shapes:
    shapes: dict[str, tuple[int, ...]] = dict.fromkeys(("attn_q", "attn_k", "attn_v", attention_output), (WIDTH, WIDTH))
    shapes |= {"ffn_up": (_INNER, WIDTH), "ffn_down": (WIDTH, _INNER), **dict.fromkeys(norms, (WIDTH,))}
    return {f"{prefix}.{name}": shape for name, shape in shapes.items()}


def _finish(writer: gguf.GGUFWriter, path: Path, unbiased: Shapes, biased: Shapes) -> Path:
    rng = np.random.default_rng(1)
    for name, shape in {**unbiased, **biased}.items():
        writer.add_tensor(f"{name}.weight", (np.ones(shape) if len(shape) == 1 else rng.normal(0.0, 0.2, shape)).astype(np.float32))
        if name in biased:
            writer.add_tensor(f"{name}.bias", np.zeros(shape[0], np.float32))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return path
