"""The process that quantizes a GGUF file: `quantize_child SOURCE DESTINATION TYPE THREADS`.

The xllamacpp package contains ggml's quantization kernels, but not llama.cpp's quantizer, which chooses a type for each tensor. This module
makes that choice by llama.cpp's rules for dense transformers, and calls the kernels. Tensors that those rules do not name are copied.
"""

import ctypes
import importlib.util
import re
import sys
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

import gguf
import numpy as np
from gguf import GGMLQuantizationType as TensorType
from numpy.typing import NDArray

from roost.cluster.errors import message_of
from roost.infra.gguf.header import shards_of
from roost.worker.engines.gguf.cuda_runtime import load_cuda_runtime

CHUNK_ROWS: Final = 256  # rows that one thread holds as 32-bit floats

_MATRIX: Final = re.compile(
    r"(?:blk\.(?P<layer>\d+)\.)?(?P<role>token_embd|output|attn_(?:q|k|v|qkv|output)|ffn_(?:gate|up|down))(?:_exps|_shexp)?\.weight"
)
# K-quants need rows of a multiple of 256 weights. Other rows take these types, whose blocks have 32 weights.
_SMALL_BLOCK_TYPES: Final = {
    TensorType.Q2_K: TensorType.Q4_0,
    TensorType.Q3_K: TensorType.Q4_0,
    TensorType.Q4_K: TensorType.Q5_0,
    TensorType.Q5_K: TensorType.Q5_1,
    TensorType.Q6_K: TensorType.Q8_0,
}
_REWRITTEN_KEYS: Final = (
    "GGUF.",
    "split.",
    "general.architecture",
    "general.alignment",
    "general.file_type",
    "general.quantization_version",
)


class GgmlKernels:
    """The quantization functions of the ggml library inside the xllamacpp package."""

    def __init__(self) -> None:
        """Load the library. Raises OSError if it is missing or does not export the functions."""
        load_cuda_runtime()
        spec = importlib.util.find_spec("xllamacpp.xllamacpp")
        try:
            self._quantize = ctypes.CDLL(spec.origin if spec else None).ggml_quantize_chunk
        except AttributeError as error:
            raise OSError("this build of xllamacpp cannot quantize; use a source that is already quantized") from error
        self._quantize.argtypes = (ctypes.c_int, ctypes.c_void_p, ctypes.c_void_p, *[ctypes.c_int64] * 3, ctypes.c_void_p)
        self._quantize.restype = ctypes.c_size_t

    def quantize(self, rows: NDArray[np.float32], kind: TensorType) -> NDArray[np.uint8]:
        """Quantize a matrix whose row length is a multiple of the type's block size. Raises ValueError for a NaN or infinite weight."""
        if not np.isfinite(rows).all():
            raise ValueError("the model has weights that are not finite numbers")
        source = np.ascontiguousarray(rows, np.float32)
        result = np.empty(gguf.quant_shape_to_byte_shape(source.shape, kind), np.uint8)
        self._quantize(kind, source.ctypes.data, result.ctypes.data, 0, *source.shape, None)
        return result


def main(source: str, destination: str, quantization: str, threads: str) -> int:
    """Quantize the file and return the exit code. Errors go to stderr."""
    try:
        quantize_file(Path(source), Path(destination), quantization, int(threads))
    except (OSError, ValueError, NotImplementedError) as error:  # the last: gguf cannot decode a tensor's type
        sys.stderr.write(f"error: {message_of(error)}\n")
        return 1
    return 0


def quantize_file(source: Path, destination: Path, quantization: str, threads: int) -> None:
    """Write `source` to `destination` with a quantization such as "Q4_K_M". Only one tensor is in memory at a time."""
    kernels, shards = GgmlKernels(), [gguf.GGUFReader(path) for path in shards_of(source)]
    reader = shards[0]  # it has the metadata
    tensors = sorted((tensor for shard in shards for tensor in shard.tensors), key=_position)
    typed_tensors = list(zip(tensors, _tensor_types(reader, tensors, quantization), strict=True))
    writer = gguf.GGUFWriter(destination, _architecture(reader))
    try:
        _copy_metadata(reader, writer, quantization)
        for tensor, kind in typed_tensors:
            block_weights, block_bytes = gguf.GGML_QUANT_SIZES[kind]
            shape = [int(length) for length in reversed(tensor.shape)]
            writer.add_tensor_info(tensor.name, shape, np.dtype(np.float32), tensor.n_elements // block_weights * block_bytes, kind)
        writer.write_header_to_file()
        writer.write_kv_data_to_file()
        writer.write_ti_data_to_file()
        with ThreadPoolExecutor(threads) as pool:
            for tensor, kind in typed_tensors:
                writer.write_tensor_data(tensor.data if kind == tensor.tensor_type else _requantized(tensor, kind, kernels, pool))
    finally:
        writer.close()


def _position(tensor: gguf.ReaderTensor) -> tuple[int, str]:
    """Order the tensors as llama.cpp's quantizer does, so that workers whose files it has made count as having the same weights."""
    layer = re.match(r"blk\.(\d+)\.", tensor.name)
    return int(layer[1]) if layer else -1, tensor.name


def _architecture(reader: gguf.GGUFReader) -> str:
    field = reader.get_field("general.architecture")
    if field is None:
        raise ValueError("the file does not name its architecture")
    return str(field.contents())


def _number(reader: gguf.GGUFReader, key: str) -> int:
    """Return an integer of the file's metadata (the first, if there is one per layer), or 0 if the key is absent."""
    field = reader.get_field(key)
    return 0 if field is None else int(np.ravel(field.contents())[0])


def _copy_metadata(reader: gguf.GGUFReader, writer: gguf.GGUFWriter, quantization: str) -> None:
    for field in reader.fields.values():
        if not field.name.startswith(_REWRITTEN_KEYS) and (value := field.contents()) != []:  # gguf cannot write an empty array
            is_array = field.types[0] == gguf.GGUFValueType.ARRAY
            writer.add_key_value(field.name, value, field.types[0], field.types[-1] if is_array else None)
    writer.add_quantization_version(gguf.GGML_QUANT_VERSION)
    writer.add_file_type(gguf.LlamaFileType[f"MOSTLY_{quantization}"])


def _tensor_types(reader: gguf.GGUFReader, tensors: Sequence[gguf.ReaderTensor], quantization: str) -> Iterator[TensorType]:
    """Yield the type that each of the model's tensors gets under this quantization."""
    architecture = _architecture(reader)
    layers = _number(reader, f"{architecture}.block_count")
    heads, key_heads = (_number(reader, f"{architecture}.attention.{name}") for name in ("head_count", "head_count_kv"))
    output = "output" if any(tensor.name == "output.weight" for tensor in tensors) else "token_embd"  # tied embeddings
    for tensor in tensors:
        found = _MATRIX.fullmatch(tensor.name)
        if found is None or len(tensor.shape) < 2:
            yield tensor.tensor_type
            continue
        role, layer = "output" if found["role"] == output else found["role"], int(found["layer"] or 0)
        is_sensitive = layer < layers // 8 or layer >= 7 * layers // 8 or (layer - layers // 8) % 3 == 2
        wanted = _wanted_type(quantization, role, is_sensitive_layer=is_sensitive, heads_per_key=heads // (key_heads or heads or 1))
        usable = (
            kind for kind in (wanted, _SMALL_BLOCK_TYPES.get(wanted, wanted)) if tensor.shape[0] % gguf.GGML_QUANT_SIZES[kind][0] == 0
        )
        yield next(usable, tensor.tensor_type)


def _wanted_type(quantization: str, role: str, *, is_sensitive_layer: bool, heads_per_key: int) -> TensorType:
    """Return the type for a matrix with this role, such as "attn_v". Matrices that affect output quality most get more bits."""
    if role == "output" and quantization != "Q8_0":
        return TensorType.Q6_K
    if quantization.endswith("_M") and is_sensitive_layer and role in ("attn_v", "attn_qkv", "ffn_down"):
        return TensorType.Q6_K
    if quantization == "Q2_K" and role in ("attn_v", "attn_qkv", "attn_output", "ffn_down"):
        return TensorType.Q4_K if role in ("attn_v", "attn_qkv") and heads_per_key >= 4 else TensorType.Q3_K
    return TensorType[quantization.removesuffix("_M")]


def _requantized(tensor: gguf.ReaderTensor, kind: TensorType, kernels: GgmlKernels, pool: ThreadPoolExecutor) -> NDArray[np.uint8]:
    rows = tensor.data.reshape(-1, tensor.data.shape[-1])

    def convert(start: int) -> NDArray[np.uint8]:
        return kernels.quantize(gguf.dequantize(rows[start : start + CHUNK_ROWS], tensor.tensor_type), kind)

    return np.concatenate(list(pool.map(convert, range(0, len(rows), CHUNK_ROWS))))


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:5]))
