"""The weights of a Llama model on their way from safetensors to GGUF: renamed, in another order where the two differ, matrices as Q8_0."""

from __future__ import annotations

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

from roost.worker.store.convert.llama_shape import LlamaShape
from roost.worker.store.convert.model_config import UnsupportedModel

ROWS: Final = 1024  # of a matrix that are numbers of 32 bits at a time: some megabytes

_MATRIX: Final = gguf.GGMLQuantizationType.Q8_0
_VECTOR: Final = gguf.GGMLQuantizationType.F32
_STORED: Final = {"F32": "<f4", "F16": "<f2", "BF16": "<u2"}  # numpy has no BF16: the upper half of an F32
_COMPUTED: Final = ".rotary_emb.inv_freq"  # some old files have what follows from the shape


@dataclass(frozen=True, slots=True)
class Tensor:
    """One tensor by the name that it has in GGUF, and its numbers as they are stored, which are read from the disk when they are used.

    `heads`: the rows are of so many heads whose positions turn, and are paired anew; 0: they stay as they are.
    """

    name: str
    stored: NDArray[np.generic]
    heads: int = 0

    @property
    def kind(self) -> gguf.GGMLQuantizationType:
        return _MATRIX if self.stored.ndim > 1 else _VECTOR

    @property
    def size_bytes(self) -> int:
        """In the GGUF file. Raises ValueError where a matrix has rows that cannot be quantized."""
        return prod(quant_shape_to_byte_shape(self.stored.shape, self.kind))

    def read(self) -> NDArray[np.generic]:
        """As the GGUF file has them."""
        order = paired(len(self.stored), self.heads)
        if self.kind is _VECTOR:
            return as_float32(self.stored[order])
        written = np.empty(quant_shape_to_byte_shape(self.stored.shape, self.kind), np.uint8)
        for begin in range(0, len(order), ROWS):
            part = slice(begin, begin + ROWS)
            written[part] = quantize(as_float32(self.stored[order[part]]), self.kind)
        return written


def paired(rows: int, heads: int) -> NDArray[np.int_]:
    """The order in which GGUF has the rows. Positions turn pairs of numbers: authors keep the first of all pairs of a head before the
    second ones, llama.cpp keeps each pair together.
    """
    order = np.arange(rows)
    return order.reshape(heads, 2, -1).swapaxes(1, 2).reshape(rows) if heads else order


def as_float32(stored: NDArray[np.generic]) -> NDArray[np.float32]:
    if stored.dtype == np.dtype("<u2"):
        return (stored.astype(np.uint32) << 16).view(np.float32)
    return stored.astype(np.float32)


def tensors_of(path: Path, shape: LlamaShape) -> Iterator[Tensor]:
    """Those in one file. Raises Unfit, OSError, ValueError."""
    names = gguf.get_tensor_name_map(gguf.MODEL_ARCH.LLAMA, shape.layers)
    heads = {gguf.MODEL_TENSOR.ATTN_Q: shape.heads, gguf.MODEL_TENSOR.ATTN_K: shape.key_heads}
    for name, tensor in SafetensorsLocal(path).tensors.items():
        if name.endswith(_COMPUTED) or (shape.is_tied and name == "lm_head.weight"):
            continue
        found = names.get_type_and_name(name, try_suffixes=(".weight", ".bias"))
        if found is None or tensor.dtype not in _STORED:
            raise UnsupportedModel(f"has weights {name!r:.80} of the type {tensor.dtype:.10}, which Llama models have not")
        yield Tensor(found[1], tensor.mmap_bytes().view(_STORED[tensor.dtype]).reshape(tensor.shape), heads.get(found[0], 0))


def rope_tensors(shape: LlamaShape) -> Iterator[Tensor]:
    """What the frequencies of positions are divided by, which GGUF keeps among the weights; none where nothing divides them."""
    if shape.rope_divisors:
        yield Tensor(f"{gguf.TENSOR_NAMES[gguf.MODEL_TENSOR.ROPE_FREQS]}.weight", np.array(shape.rope_divisors, np.float32))
