"""The process that converts a safetensors model to a GGUF file: `convert_child FOLDER FILE`.

FOLDER holds config.json, tokenizer.json, tokenizer_config.json and *.safetensors. Only one matrix is in memory at a time. On failure, the
last line of stderr gives the cause.
"""

import sys
from pathlib import Path

import gguf
import numpy as np

from roost.cluster.errors import message_of
from roost.cluster.values import Table
from roost.worker.model_files.convert.llama_shape import LlamaShape, llama_shape
from roost.worker.model_files.convert.model_config import UnsupportedModel, parse_json_object
from roost.worker.model_files.convert.pre_tokenizer import pre_tokenizer
from roost.worker.model_files.convert.tensors import Tensor, rope_tensors, tensors_of
from roost.worker.model_files.convert.vocabulary import tokens_of


def main(folder: Path, target: Path) -> int:
    try:
        convert(folder, target)
    except UnsupportedModel as error:
        sys.stderr.write(f"it {error}\n")
        return 1
    except (OSError, ValueError) as error:
        sys.stderr.write(f"{message_of(error)}\n")
        return 1
    return 0


def convert(folder: Path, target: Path) -> None:
    """Convert the model in `folder` to the GGUF file `target`. Raises UnsupportedModel, OSError, ValueError."""
    shape, tokenizer = llama_shape(read(folder / "config.json")), read(folder / "tokenizer.json")
    tensors = [tensor for path in sorted(folder.glob("*.safetensors")) for tensor in tensors_of(path, shape)]
    writer = gguf.GGUFWriter(target, "llama")
    try:
        describe(writer, shape)
        add_tokenizer(writer, tokenizer, shape, folder)
        write_tensors(writer, [*rope_tensors(shape), *tensors])
    finally:
        writer.close()


def read(path: Path) -> Table:
    """Read a JSON object from a file. Raises OSError, UnsupportedModel."""
    return parse_json_object(path.read_text("utf-8"), path.name)


def describe(writer: gguf.GGUFWriter, shape: LlamaShape) -> None:
    writer.add_file_type(gguf.LlamaFileType.MOSTLY_Q8_0)
    writer.add_quantization_version(gguf.GGML_QUANT_VERSION)
    writer.add_vocab_size(shape.vocabulary)
    writer.add_context_length(shape.context_tokens)
    writer.add_embedding_length(shape.width)
    writer.add_block_count(shape.layers)
    writer.add_feed_forward_length(shape.inner_width)
    writer.add_head_count(shape.heads)
    writer.add_head_count_kv(shape.key_heads)
    writer.add_key_length(shape.head_width)
    writer.add_value_length(shape.head_width)
    writer.add_layer_norm_rms_eps(shape.norm_epsilon)
    writer.add_rope_dimension_count(shape.head_width)
    writer.add_rope_freq_base(shape.rope_base)


def add_tokenizer(writer: gguf.GGUFWriter, tokenizer: Table, shape: LlamaShape, folder: Path) -> None:
    """Write the vocabulary, special tokens and chat template."""
    texts, kinds = tokens_of(tokenizer, shape.vocabulary)
    writer.add_tokenizer_model("gpt2")  # llama.cpp's name for any byte-level BPE
    writer.add_tokenizer_pre(pre_tokenizer(tokenizer))
    writer.add_token_list(texts)
    writer.add_token_types(kinds)
    special = gguf.SpecialVocab(folder, load_merges=True, n_vocab=shape.vocabulary)
    special.add_special_token.setdefault("bos", False)  # otherwise llama.cpp adds BOS with the Llama 3 pre-tokenizer
    special.add_to_gguf(writer, quiet=True)


def write_tensors(writer: gguf.GGUFWriter, tensors: list[Tensor]) -> None:
    for each in tensors:
        writer.add_tensor_info(each.name, each.stored.shape, np.dtype(np.float32), each.size_bytes, each.kind)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_ti_data_to_file()
    for each in tensors:
        writer.write_tensor_data(each.read())


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]), Path(sys.argv[2])))
