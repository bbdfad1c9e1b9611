"""Read the facts about a model's files. All functions block."""

import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Final

from roost.cluster.model_spec import COMMAND, ModelSpec
from roost.infra.gguf.header import THINKING, TOOL_USE_TEMPLATE, TOOLS, BadGguf, find_template, read_header, read_shape, shards_of
from roost.worker.engines.command.command_line import preset_of
from roost.worker.engines.gguf.cache_layout import MAX_LAYERS
from roost.worker.engines.gguf.companions import draft_of, projector_of
from roost.worker.engines.gguf.memory import projector_compute_bytes
from roost.worker.engines.gguf.pooling import is_reranker
from roost.worker.model_files.store.model_store import ModelStore
from roost.worker.recipes.facts import GgufFile, Versions
from roost.worker.weights_sample import content_version

_WEIGHTS: Final = (".bin", ".gguf", ".joblib", ".onnx", ".pt", ".pth", ".safetensors")  # in a model's folder
_GGUF_IN_TEXT: Final = re.compile(r"""[^\s"'=,]+\.gguf""")
_BLOCK: Final = re.compile(r"blk\.(\d+)\.")


def read_versions(entry: ModelSpec, store: ModelStore) -> Versions:
    """Return the versions of the model's own files, and of the GGUF files that its command names, such as a projector or a draft model."""
    return {path: content_version(path) for path in _paths_of(entry, store, store.origins_of(entry))}


def weight_files_of(entry: ModelSpec, store: ModelStore) -> Iterator[Path]:
    """Yield the files that a load reads. For a quantized model, those are its own and not its base model's."""
    return _paths_of(entry, store, [part for path in store.files_of(entry) for part in shards_of(path)])


def _paths_of(entry: ModelSpec, store: ModelStore, own: Iterable[Path]) -> Iterator[Path]:
    for path in own:
        with suppress(OSError):
            yield from [each for each in path.iterdir() if each.suffix in _WEIGHTS] if path.is_dir() else [path]
    if "draft" in entry.options and (files := store.files_of(entry)):
        yield from shards_of(draft_of(entry, files[0]) or files[0])
    for word in (*entry.command, *entry.args):
        for name in {*_GGUF_IN_TEXT.findall(word), *([word] if word.endswith(".gguf") else ())}:
            yield from shards_of(Path(name))


def have_changed(versions: Versions) -> bool:
    """Return whether a file has been replaced or has appeared. One that has gone does not count."""
    return any((now := content_version(path)) != before and now is not None for path, before in versions.items())


def overwritten(versions: Versions) -> Path | None:
    """Return a GGUF file that was written to, as opposed to replaced by another file."""
    for path, before in versions.items():
        now = content_version(path) if path.suffix == ".gguf" else None
        if before is not None and now is not None and before.inode == now.inode and before.modified_ns != now.modified_ns:
            return path
    return None


def find_gguf(entry: ModelSpec, store: ModelStore) -> GgufFile | None:
    """Read the file of a model that runs on llama.cpp. Return None for another model, or a file that its load will report."""
    if entry.has_file or (entry.engine == COMMAND and entry.source and not entry.base and preset_of(entry).needs_gguf):
        with suppress(BadGguf, OSError):
            if (path := store.existing_file(entry)) is not None:
                return read_gguf(path, entry, is_unquantized=bool(entry.quantized_from) and path != store.files_of(entry)[0])
    return None


def read_gguf(path: Path, entry: ModelSpec, *, is_unquantized: bool = False) -> GgufFile:
    """Read a model's GGUF file. A projector or draft model that is missing counts as none. Raises BadGguf, OSError."""
    file = _read_weights(path)
    template = str(entry.options.get("chat_template", "")).encode() or find_template(path)
    lacks_tools = _lacks_tools(template, path, entry)
    file = replace(file, is_unquantized=is_unquantized, can_think=bool(THINKING.search(template)), template_lacks_tools=lacks_tools)
    file = replace(file, template_has_tools=bool(template) and not (lacks_tools or has_unknown_template(entry)))
    with suppress(BadGguf, OSError):
        if (projector := projector_of(entry, path)) is not None:
            compute_bytes = projector_compute_bytes(read_shape(projector))
            file = replace(file, projector_bytes=projector.stat().st_size, projector_compute_bytes=compute_bytes)
    with suppress(BadGguf, OSError):
        if (draft := draft_of(entry, path)) is not None:
            file = replace(file, draft=_read_weights(draft))
    return file


def _lacks_tools(template: bytes, path: Path, entry: ModelSpec) -> bool:
    """Return whether the model's server is known to use this chat template, and that has no tools."""
    if not template or TOOLS.search(template) or has_unknown_template(entry):
        return False
    return bool(entry.options.get("chat_template")) or not find_template(path, TOOL_USE_TEMPLATE)


def has_unknown_template(entry: ModelSpec) -> bool:
    """Return whether an entry's command may give its server a chat template of its own."""
    is_replaced = any("chat-template" in word.lower().replace("_", "-") for word in (*entry.command, *entry.args, *entry.options))
    return entry.engine == COMMAND and (is_replaced or bool(entry.command))


def _read_weights(path: Path) -> GgufFile:
    header, weights_bytes = read_shape(path), sum(part.stat().st_size for part in shards_of(path))
    layers = cache(lambda: _layer_tensors(path, header.get_int("block_count")))
    return GgufFile(header, weights_bytes, is_reranker(path, header), False, 0, 0, layers)


def _layer_tensors(path: Path, count: int) -> list[dict[str, int]]:
    tensors = {name: size for part in shards_of(path) for name, size in read_header(part).tensor_bytes.items()}
    blocks: list[dict[str, int]] = [{} for _ in range(min(count, MAX_LAYERS))]
    for name, size in tensors.items():
        if (found := _BLOCK.match(name)) and int(found[1]) < len(blocks):
            blocks[int(found[1])][name] = size
    output = "output.weight" if "output.weight" in tensors else "token_embd.weight"  # many models use the same weights for both
    return [{"token_embd.weight": tensors.get("token_embd.weight", 0)}, *blocks, {output: tensors.get(output, 0)}]
