"""Convert openai/whisper-tiny from the hub to whisper.cpp's model format, without torch."""

import json
import struct
from pathlib import Path

import numpy as np
from gguf.utility import SafetensorsLocal
from gguf.vocab import bytes_to_unicode
from huggingface_hub import hf_hub_download

MAGIC = 0x67676D6C
HEADER = (
    *("vocab_size", "max_source_positions", "d_model", "encoder_attention_heads", "encoder_layers"),
    *("max_target_positions", "d_model", "decoder_attention_heads", "decoder_layers", "num_mel_bins"),
)
RENAMES = {  # applied in this order
    "model.": "",
    "layers.": "blocks.",
    "self_attn_layer_norm": "attn_ln",
    "encoder_attn_layer_norm": "cross_attn_ln",
    "final_layer_norm": "mlp_ln",
    "self_attn": "attn",
    "encoder_attn": "cross_attn",
    "q_proj": "query",
    "k_proj": "key",
    "v_proj": "value",
    "out_proj": "out",
    "fc1": "mlp.0",
    "fc2": "mlp.2",
    "encoder.layer_norm": "encoder.ln_post",
    "decoder.layer_norm": "decoder.ln",
    "embed_positions.weight": "positional_embedding",
    "embed_tokens": "token_embedding",
}


def write_whisper_tiny(path: Path) -> Path:
    """Write the header, the mel filters, the vocabulary and the tensors. Matrices are stored as float16."""
    config, audio, vocabulary = (json.loads(_download(f"{name}.json").read_bytes()) for name in ("config", "preprocessor_config", "vocab"))
    filters = np.array(audio["mel_filters"], "<f4")
    byte_of = {letter: byte for byte, letter in bytes_to_unicode().items()}
    with path.open("wb") as file:
        file.write(_ints(MAGIC, *(config[key] for key in HEADER), 1))
        file.write(_ints(*filters.shape) + filters.tobytes())
        file.write(_ints(len(vocabulary)))
        for token in sorted(vocabulary, key=vocabulary.get):
            file.write(_ints(len(token)) + bytes(byte_of[letter] for letter in token))
        for name, tensor in SafetensorsLocal(_download("model.safetensors")).tensors.items():
            assert tensor.dtype == "F32"
            file.write(_tensor(name, tensor.mmap_bytes().view("<f4").reshape(tensor.shape)))
    return path


def _tensor(name: str, values: np.ndarray) -> bytes:
    for old, new in RENAMES.items():
        name = name.replace(old, new)
    is_half = values.ndim > 1 and "positional" not in name
    if "conv" in name and values.ndim == 1:
        values = values[:, None]
    head = _ints(values.ndim, len(name), is_half, *reversed(values.shape))
    return head + name.encode() + values.astype("<f2" if is_half else "<f4").tobytes()


def _download(name: str) -> Path:
    return Path(hf_hub_download("openai/whisper-tiny", name))


def _ints(*numbers: int) -> bytes:
    return struct.pack(f"<{len(numbers)}i", *numbers)
