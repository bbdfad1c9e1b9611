"""Check that the files of a confined model are in the worker's model folders, wherever their links lead. Blocks."""

import os
from collections.abc import Iterator, Sequence
from pathlib import Path

from roost.cluster.errors import ModelLoadFailed
from roost.cluster.model_spec import ModelSpec
from roost.cluster.models.sources import hub_file, is_hub_repository
from roost.infra.gguf.header import shards_of


def is_inside(path: Path, folders: Sequence[str]) -> bool:
    """Return whether `path` leads to something in one of `folders` that is not hidden. The folders must be free of links."""
    real = Path(os.path.realpath(path))
    inside = [real.relative_to(folder).parts for folder in folders if real.is_relative_to(folder)]
    return any(parts and not any(part.startswith(".") for part in parts) for parts in inside)


def named_files(spec: ModelSpec, path: Path) -> list[Path]:
    """Return what an entry with the local source `path` names: its file with all shards or its folder, and its projector."""
    return [*shards_of(path), *([path.parent / spec.mmproj] if spec.mmproj else ())]


def check_confined(spec: ModelSpec, path: Path) -> None:
    """Raise ModelLoadFailed if a confined model with the local source `path` could read outside the model folders. Raises OSError."""
    if not spec.is_confined:
        return
    seen: set[Path] = set()
    waiting = named_files(spec, path)
    while waiting:
        if not is_inside(each := waiting.pop(), spec.confined_to):
            why = f"{each} leads out of the worker's model folders, or to a hidden file, which a distributed entry may not read"
            raise ModelLoadFailed(spec.name, f"{why}; replace the link with the file, or add its folder to --model-folders")
        if (real := Path(os.path.realpath(each))).is_dir() and real not in seen:
            seen.add(real)
            waiting += (link for link in _links_in(real) if not Path(os.path.realpath(link)).is_relative_to(real))


def _links_in(folder: Path) -> Iterator[Path]:
    """Yield the links at any depth, without following them. A folder that cannot be listed raises OSError, since it could hide one."""
    waiting = [folder]
    while waiting:
        with os.scandir(waiting.pop()) as entries:
            for entry in entries:
                if entry.is_symlink():
                    yield Path(entry.path)
                elif entry.is_dir():
                    waiting.append(Path(entry.path))


def check_not_local(spec: ModelSpec, base: ModelSpec) -> None:
    """Raise ModelLoadFailed if the server of `base` would take a confined adapter's hub repository for a folder in its working folder."""
    if spec.is_confined and not base.is_confined and is_hub_repository(spec.source) and os.path.lexists(hub_file(spec.source).repository):
        raise ModelLoadFailed(spec.name, f"{spec.source} is also a path in the worker's working folder; start the worker in another one")
