"""Write the small random model with which a GPU is checked, so that the check needs no download."""

import random
import string
import struct
from pathlib import Path
from typing import Final

from roost.infra.gguf.header import MAGIC

BLOCKS: Final = 8  # some for each of several GPUs
WIDTH: Final = 256
_ALIGNMENT: Final = 32
_F32, _Q4_0, _Q8_0 = 0, 2, 8  # ggml's types; a block of the last two has 32 weights
_SPECIAL: Final = ("<unk>", "<s>", "</s>", *(f"<0x{byte:02X}>" for byte in range(256)))
_WORDS: Final = tuple(f"\u2581{first}{second}" for first in string.ascii_lowercase for second in "aeiou")


def write_check_model(path: Path) -> None:
    """Write a Llama model of 4 MB with quantized weights. Its text is noise that depends on every layer. Raises OSError."""
    tokens = [*_SPECIAL, *_WORDS]
    sizes = {
        "context_length": 512,
        "embedding_length": WIDTH,
        "feed_forward_length": WIDTH,
        "block_count": BLOCKS,
        "attention.head_count": 4,
    }
    metadata = {f"llama.{key}": struct.pack("<II", 4, value) for key, value in sizes.items()}
    metadata["llama.attention.layer_norm_rms_epsilon"] = struct.pack("<If", 6, 1e-5)
    metadata["general.architecture"] = metadata["tokenizer.ggml.model"] = struct.pack("<I", 8) + _string("llama")
    metadata["tokenizer.ggml.tokens"] = struct.pack("<IIQ", 9, 8, len(tokens)) + b"".join(map(_string, tokens))
    tensors = _tensors(len(tokens))

    header = MAGIC + struct.pack("<IQQ", 3, len(tensors), len(metadata))
    header += b"".join(_string(key) + value for key, value in metadata.items())
    data = bytearray()
    for name, (kind, shape, content) in tensors.items():
        header += _string(f"{name}.weight") + struct.pack(f"<I{len(shape)}QIQ", len(shape), *shape, kind, len(data))
        data += _padded(content)
    path.write_bytes(_padded(header) + data)


def _tensors(vocabulary: int) -> dict[str, tuple[int, tuple[int, ...], bytes]]:
    """Return each tensor's type, dimensions and content."""
    rng = random.Random(1)  # noqa: S311 - noise

    def rows(count: int, kind: int, scale: float) -> bytes:
        blocks = range(count * WIDTH // 32)  # the signs alternate, which keeps the mean at 0
        return b"".join(struct.pack("<e", rng.choice((scale, -scale))) + rng.randbytes(32 if kind == _Q8_0 else 16) for _ in blocks)

    norm = (_F32, (WIDTH,), struct.pack("<f", 1.0) * WIDTH)
    only_words = rows(len(_SPECIAL), _Q8_0, 0.0) + rows(len(_WORDS), _Q8_0, 0.003)
    tensors = {
        "token_embd": (_Q8_0, (WIDTH, vocabulary), rows(vocabulary, _Q8_0, 0.01)),
        "output": (_Q8_0, (WIDTH, vocabulary), only_words),
        "output_norm": norm,
    }
    for block in range(BLOCKS):
        tensors |= {f"blk.{block}.{name}_norm": norm for name in ("attn", "ffn")}
        for name in ("attn_q", "attn_k", "attn_v", "attn_output"):
            tensors[f"blk.{block}.{name}"] = (_Q8_0, (WIDTH, WIDTH), rows(WIDTH, _Q8_0, 0.0008))
        for name in ("ffn_gate", "ffn_up", "ffn_down"):
            tensors[f"blk.{block}.{name}"] = (_Q4_0, (WIDTH, WIDTH), rows(WIDTH, _Q4_0, 0.015))
    return tensors


def _string(text: str) -> bytes:
    return struct.pack("<Q", len(text.encode())) + text.encode()


def _padded(content: bytes) -> bytes:
    return content + bytes(-len(content) % _ALIGNMENT)
