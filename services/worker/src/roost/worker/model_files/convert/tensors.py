"""Convert Llama weights from safetensors to GGUF: rename tensors, permute rows where needed, and quantize matrices to Q8_0."""

from collections.abc import Iterator
from dataclasses import dataclass
from math import prod
from pathlib import Path
from typing import Final

import gguf
import numpy as np
from gguf.quants import quant_shape_to_byte_shape, quantize
from gguf.utility import SafetensorsLocal
from numpy.typing import NDArray

from roost.worker.model_files.convert.llama_shape import LlamaShape
from roost.worker.model_files.convert.model_config import UnsupportedModel

ROWS: Final = 1024  # matrix rows converted to float32 at a time: a few MB

_MATRIX: Final = gguf.GGMLQuantizationType.Q8_0
_VECTOR: Final = gguf.GGMLQuantizationType.F32
_STORED: Final = {"F32": "<f4", "F16": "<f2", "BF16": "<u2"}  # numpy has no BF16: the upper half of an F32
_COMPUTED: Final = ".rotary_emb.inv_freq"  # derived values that some old checkpoints include


@dataclass(frozen=True, slots=True)
class Tensor:
    """A tensor's GGUF name and its memory-mapped source data.

    `heads` is the number of attention heads whose rows must be permuted for RoPE, or 0 for no permutation.
    """

    name: str
    stored: NDArray[np.generic]
    heads: int = 0

    @property
    def kind(self) -> gguf.GGMLQuantizationType:
        return _MATRIX if self.stored.ndim > 1 else _VECTOR

    @property
    def size_bytes(self) -> int:
        """The tensor's size in the GGUF file. Raises ValueError if its rows cannot be quantized."""
        return prod(quant_shape_to_byte_shape(self.stored.shape, self.kind))

    def read(self) -> NDArray[np.generic]:
        """Return the tensor's data in GGUF layout."""
        order = rope_permutation(len(self.stored), self.heads)
        if self.kind is _VECTOR:
            return as_float32(self.stored[order])
        written = np.empty(quant_shape_to_byte_shape(self.stored.shape, self.kind), np.uint8)
        for begin in range(0, len(order), ROWS):
            part = slice(begin, begin + ROWS)
            written[part] = quantize(as_float32(self.stored[order[part]]), self.kind)
        return written


def rope_permutation(rows: int, heads: int) -> NDArray[np.int_]:
    """Return the row permutation for RoPE: Hugging Face stores each head as 2 halves, while llama.cpp interleaves them."""
    order = np.arange(rows)
    return order.reshape(heads, 2, -1).swapaxes(1, 2).reshape(rows) if heads else order


def as_float32(stored: NDArray[np.generic]) -> NDArray[np.float32]:
    if stored.dtype == np.dtype("<u2"):
        return (stored.astype(np.uint32) << 16).view(np.float32)
    return stored.astype(np.float32)


def tensors_of(path: Path, shape: LlamaShape) -> Iterator[Tensor]:
    """Yield the tensors of one safetensors file. Raises UnsupportedModel, OSError, ValueError."""
    names = gguf.get_tensor_name_map(gguf.MODEL_ARCH.LLAMA, shape.layers)
    heads = {gguf.MODEL_TENSOR.ATTN_Q: shape.heads, gguf.MODEL_TENSOR.ATTN_K: shape.key_heads}
    for name, tensor in SafetensorsLocal(path).tensors.items():
        if name.endswith(_COMPUTED) or (shape.is_tied and name == "lm_head.weight"):
            continue
        found = names.get_type_and_name(name, try_suffixes=(".weight", ".bias"))
        if found is None or tensor.dtype not in _STORED:
            raise UnsupportedModel(f"has the unsupported tensor {name!r:.80} of type {tensor.dtype:.10}")
        yield Tensor(found[1], tensor.mmap_bytes().view(_STORED[tensor.dtype]).reshape(tensor.shape), heads.get(found[0], 0))


def rope_tensors(shape: LlamaShape) -> Iterator[Tensor]:
    """Yield the tensor of RoPE frequency divisors, if the model uses RoPE scaling."""
    if shape.rope_divisors:
        yield Tensor(f"{gguf.TENSOR_NAMES[gguf.MODEL_TENSOR.ROPE_FREQS]}.weight", np.array(shape.rope_divisors, np.float32))
