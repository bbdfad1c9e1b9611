"""Write GGUF files that have only what a reader of headers looks at."""

import gguf
import numpy as np


def write_header(path, architecture="llama", keys=None, tensors=("blk.0.attn_norm.weight",), *, tokens=3, template="{{ messages }}"):
    """Write a file and return its content. A key that starts with a dot belongs to the architecture."""
    path.parent.mkdir(parents=True, exist_ok=True)
    writer = gguf.GGUFWriter(path, architecture)
    for key, value in (keys or {}).items():
        add = {str: writer.add_string, int: writer.add_uint32, list: writer.add_array}[type(value)]
        add(architecture + key if key.startswith(".") else key, value)
    if tokens:
        writer.add_token_list(["t"] * tokens)
    if tokens and template:
        writer.add_chat_template(template)
    for name in tensors:
        writer.add_tensor(name, np.zeros(8, np.float32))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return path.read_bytes()


def write_projector_header(path, width, keys=None):
    return write_header(path, "clip", {".projector_type": "mlp", ".vision.projection_dim": width, **(keys or {})}, tokens=0)
