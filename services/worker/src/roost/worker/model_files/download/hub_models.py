"""Read what describes a vLLM or SGLang model: from its folder, from the Hugging Face cache, or from the hub."""

import asyncio
import os
from contextlib import suppress
from pathlib import Path

from roost.cluster.model_spec import ModelSpec
from roost.cluster.models.sources import is_hub_repository
from roost.worker.engines.command.families.hub_model import DESCRIBING_FILES, MAX_FILE_BYTES, HubModel, hub_model_of
from roost.worker.engines.server_flags import PRESETS_WITH_FAMILIES
from roost.worker.model_files.download.hub_access import Uninspected
from roost.worker.model_files.download.hub_cache import HubCache
from roost.worker.model_files.download.hub_weights import weight_files
from roost.worker.model_files.download.inspection import ReadStart, stored_weights_bytes


def has_family(entry: ModelSpec) -> bool:
    """Return whether Roost writes the entry's command, and adapts it to the model."""
    return entry.preset in PRESETS_WITH_FAMILIES and not (entry.command or entry.base)


def read_local(entry: ModelSpec, folder: Path | None) -> HubModel | None:
    """Describe a model whose files are on disk, or return None. `folder` is that of a `path:` source. Blocks."""
    if (folder := local_folder(entry, folder)) is None:
        return None
    weights_bytes = _weights_bytes(folder, prefers_mistral=entry.preset == "vllm")
    return hub_model_of(entry.preset, entry.source, describing_files(folder), weights_bytes)


def local_folder(entry: ModelSpec, folder: Path | None) -> Path | None:
    """Return the folder with a model's files, or None if they are not on disk. `folder` is that of a `path:` source. Blocks."""
    if is_hub_repository(entry.source):
        return next((each.parent for each in HubCache(os.environ).files_on_disk(entry)), None)
    return folder


def describing_files(folder: Path) -> dict[str, bytes]:
    """Read those of DESCRIBING_FILES that a folder has. Blocks."""
    files = {}
    for name in DESCRIBING_FILES:
        with suppress(OSError):
            if (folder / name).is_file() and (folder / name).stat().st_size <= MAX_FILE_BYTES:
                files[name] = (folder / name).read_bytes()
    return files


def _weights_bytes(folder: Path, *, prefers_mistral: bool) -> int:
    try:
        names = [each.name for each in folder.iterdir()]
        chosen = weight_files(names, lambda name: (folder / name).read_bytes(), prefers_mistral=prefers_mistral)
        return sum([(folder / name).stat().st_size for name in chosen])
    except OSError, ValueError, RecursionError:
        return 0


async def read_remote(preset: str, source: str, read: ReadStart) -> HubModel | None:
    """Describe a model on the hub. Raises Uninspected if a file cannot be read, although it may exist."""

    async def content_of(name: str) -> bytes | Uninspected:
        try:
            return (await read(f"{source}/{name}", MAX_FILE_BYTES))[0]
        except Uninspected as error:
            return error

    found = dict(zip(DESCRIBING_FILES, await asyncio.gather(*map(content_of, DESCRIBING_FILES)), strict=True))
    files = {name: content for name, content in found.items() if isinstance(content, bytes)}
    for error in found.values():
        if isinstance(error, Uninspected) and not (error.is_invalid and files):
            raise error
    return hub_model_of(preset, source, files, await stored_weights_bytes(source, "model.safetensors", read) or 0)
