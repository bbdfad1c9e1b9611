"""Choose the weight files that vLLM, SGLang and transformers take from a hub repository, which often holds several formats. No IO."""

import json
import re
from collections.abc import Callable, Collection
from fnmatch import filter as matching
from typing import Final

INDEX: Final = "model.safetensors.index.json"
_MISTRAL: Final = "consolidated*.safetensors"
_ADAPTER: Final = "adapter_model.bin"
_SHARD: Final = re.compile(r"-\d+-of-(\d+)\.\w+$")


def weight_files(names: Collection[str], read: Callable[[str], bytes], *, prefers_mistral: bool) -> list[str]:
    """Return the weight files to take, given the `names` of a repository's top-level files. Empty if the format is unknown.

    The first that exists wins: Mistral's own format (for vLLM), the index's shards, other safetensors, PyTorch files. `read` returns a
    file's content. Raises ValueError for a bad index.
    """
    mistral = matching(names, _MISTRAL)
    if mistral and prefers_mistral:
        return sorted(mistral)
    if INDEX in names:
        match json.loads(read(INDEX)):
            case {"weight_map": dict(shards)} if all(isinstance(name, str) and ".." not in name for name in shards.values()):
                return sorted(set(shards.values()))
        raise ValueError(f"{INDEX} does not list weight files")
    return sorted({*matching(names, "*.safetensors")} - {*mistral} or matching(names, "pytorch_model*.bin") or matching(names, _ADAPTER))


def has_all_shards(files: Collection[str]) -> bool:
    """Return whether `files` has weights, and as many as names such as model-00001-of-00004.safetensors announce."""
    return len(files) >= max((int(found[1]) for name in files if (found := _SHARD.search(name))), default=1)
