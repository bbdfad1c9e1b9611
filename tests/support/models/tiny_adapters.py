"""Write LoRA adapters with seeded random weights for a GGUF model. llama.cpp loads them, and each changes the model's output."""

from pathlib import Path

import gguf
import numpy as np

TARGETS = (".attn_q.weight", ".attn_v.weight", ".ffn_down.weight")


def write_adapters(base: Path, paths: list[Path], *, seed: int = 1, spread: float = 0.3, architecture: str = "", widen: int = 0) -> None:
    """Write one adapter of rank 8 for each path. `architecture` and `widen` (extra inputs) make adapters that do not match `base`."""
    reader, rng = gguf.GGUFReader(base), np.random.default_rng(seed)
    for path in paths:
        writer = gguf.GGUFWriter(path, architecture or reader.fields["general.architecture"].contents())
        writer.add_string("general.type", "adapter")
        writer.add_string("adapter.type", "lora")
        writer.add_float32("adapter.lora.alpha", 8.0)
        for tensor in reader.tensors:
            if tensor.name.endswith(TARGETS):
                inputs, outputs = map(int, tensor.shape)
                writer.add_tensor(f"{tensor.name}.lora_a", rng.normal(0, spread, (8, inputs + widen)).astype(np.float16))
                writer.add_tensor(f"{tensor.name}.lora_b", rng.normal(0, spread, (outputs, 8)).astype(np.float16))
        writer.write_header_to_file()
        writer.write_kv_data_to_file()
        writer.write_tensors_to_file()
        writer.close()
