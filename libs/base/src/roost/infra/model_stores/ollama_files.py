"""Recognise the files that only Ollama's own patched llama.cpp can run. Ollama converted many of its library's models in its own way."""

from collections.abc import Mapping
from functools import lru_cache
from pathlib import Path
from typing import Final, NamedTuple

from roost.infra.gguf.architectures import is_known
from roost.infra.gguf.header import Array, BadGguf, Header, read_header, read_shape
from roost.infra.gguf.kinds import CACHED_FILES, PROJECTOR_ARCHITECTURE

_OWN_ARCHITECTURES: Final = ("deepseekocr", "glm4moelite", "glmocr", "gptoss", "mllama", "nemotron_h_omni", "olmo3", "qwen25vl")
_ENCODER_TENSORS: Final = ("v.", "a.", "mm.", "model.vision_tower.")  # llama.cpp wants them in a projector
_LLAMA_3_VOCABULARY: Final = 128_256


class _Marks(NamedTuple):
    """What shows Ollama's conversion of an architecture: any of these keys, parts of tensor names, or lacking keys."""

    keys: tuple[str, ...] = ()
    tensors: tuple[str, ...] = ()
    lacking: tuple[str, ...] = ()


_QWEN_35: Final = _Marks(("vision.block_count", "image_token_id", "ssm.v_head_reordered", "rope.mrope_interleaved"), ("mtp.",))
_QWEN_3_VL: Final = _Marks(lacking=("rope.dimension_sections",))
_MARKS: Final[Mapping[str, _Marks]] = {
    "gemma3": _Marks(
        ("mm.tokens_per_image", "rope.global.freq_base", "rope.local.freq_base"), ("dense.0.",), ("attention.layer_norm_rms_epsilon",)
    ),
    "laguna": _Marks(("rope.swa.dimension_count", "rope.swa.freq_base"), (".attn_g.",)),
    "mistral3": _Marks(("rope.scaling.beta_fast", "rope.scaling.mscale_all_dim", "rope.scaling_beta")),
    "nemotron_h_moe": _Marks(tensors=(".ffn_latent_in.", "mtp.")),
    "qwen35": _QWEN_35,
    "qwen35moe": _QWEN_35,
    "qwen3vl": _QWEN_3_VL,
    "qwen3vlmoe": _QWEN_3_VL,
}


def why_unusable(model: Path, projector: Path | None) -> str:
    """Return why llama.cpp cannot run a model's files, or "". A damaged file passes, since its load names the damage. Raises OSError."""
    try:
        if projector is not None and not _is_stock_projector(read_shape(projector)):
            return "its projector is in Ollama's own format"
        found = model.stat()
        return _cached_problem(model, (found.st_ino, found.st_size))
    except BadGguf:
        return ""


def _is_stock_projector(header: Header) -> bool:
    return header.architecture == PROJECTOR_ARCHITECTURE and any(key.endswith("projector_type") for key in header.metadata)


@lru_cache(maxsize=CACHED_FILES)
def _cached_problem(path: Path, _identity: tuple[int, ...]) -> str:
    header = read_header(path)
    architecture, metadata = header.architecture, header.metadata
    if any(name.startswith(_ENCODER_TENSORS) for name in header.tensor_bytes):
        return "its file also holds a vision or audio encoder, which only Ollama can load"
    if architecture in _OWN_ARCHITECTURES or _has_marks(header) or _has_own_layout(header):
        return "its file is in Ollama's own format"
    if architecture and not is_known(architecture):
        return f"this llama.cpp does not have its architecture {architecture[:64]!r}"
    if metadata.get("split.count") not in (None, 0, 1):
        return "it is split into several files"
    if architecture == "llama" and header.vocabulary == _LLAMA_3_VOCABULARY and metadata.get("tokenizer.ggml.pre") in (None, "", "default"):
        return "its file does not name its pre-tokenizer, so llama.cpp would split text wrongly"
    return ""


def _has_marks(header: Header) -> bool:
    marks = _MARKS.get(header.architecture, _Marks())
    has_key = any(f"{header.architecture}.{key}" in header.metadata for key in marks.keys)
    lacks_key = any(f"{header.architecture}.{key}" not in header.metadata for key in marks.lacking)
    return has_key or lacks_key or any(part in name for part in marks.tensors for name in header.tensor_bytes)


def _has_own_layout(header: Header) -> bool:
    """Check the architectures whose marks are values or shapes."""
    metadata, shapes = header.metadata, header.tensor_shapes
    match header.architecture:
        case "bert":
            table = metadata.get("tokenizer.ggml.precompiled_charsmap")
            return isinstance(table, Array) and table.has_strings
        case "gemma3n":
            return len({shapes[name][1:] for name in ("token_embd.weight", "per_layer_token_embd.weight") if name in shapes}) > 1
        case "gemma4":
            return metadata.get("tokenizer.ggml.model") == "llama"
        case "lfm2":
            return "output_norm.weight" in shapes and "token_embd_norm.weight" not in shapes
        case "qwen3next":
            return any(name.endswith(".ssm_dt") for name in shapes)
    return False
