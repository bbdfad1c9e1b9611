"""List the GGUF files in a folder, so that they can be served without being listed in a models.toml."""

import errno
import os
import re
import stat
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path, PurePath
from typing import Final

from roost.cluster.models.file_roles import FileKind, FileRole
from roost.cluster.models.gguf_names import DOWNLOAD_SUFFIXES, GGUF_SUFFIX, FolderModels, WeightsFile, models_of, split_stem
from roost.infra.gguf.kinds import kind_of
from roost.infra.model_stores.names import HUB_REPOSITORY, LLAMA_MANIFEST, hub_models, named_by_owner, unique
from roost.infra.model_stores.ollama import BLOBS, MANIFEST_DEPTH, MANIFESTS, ollama_models

MAX_DEPTH: Final = 4  # subfolder levels: LM Studio uses 2, and the Hugging Face cache up to 4
MAX_ENTRIES: Final = 10_000  # files and folders of any kind; keeps a scan short if the path is, say, a home folder
_OTHER_REPOSITORIES: Final = ("datasets--", "spaces--")  # in the Hugging Face cache
_OTHER_TYPE: Final = re.compile(r"\.(?!bin$)[a-z]{2,}$|\.gguf\W", re.IGNORECASE)  # "llama-3.1-8b" has no extension


@dataclass(frozen=True, slots=True)
class FolderListing:
    """The result of scanning a models folder: each GGUF file's size by relative path, and how many files and folders (`entries`) it saw.

    `others` are the GGUF files without that extension. `indexes` has a version of each file in which another program names its models,
    and `problems` says what could not be read.
    """

    sizes: Mapping[PurePath, int]
    entries: int = field(compare=False)
    others: AbstractSet[PurePath] = frozenset()
    indexes: Mapping[PurePath, int] = field(default_factory=dict)
    problems: Mapping[PurePath, str] = field(default_factory=dict)


def has_gguf_magic(path: Path) -> bool:
    """Return whether `path` is a regular file that starts as GGUF does."""
    try:
        found = path.stat()
        return stat.S_ISREG(found.st_mode) and _has_magic(path, (found.st_ino, found.st_size, found.st_ctime_ns))
    except OSError:
        return False


@lru_cache(maxsize=MAX_ENTRIES)
def _has_magic(path: Path, _identity: tuple[int, ...]) -> bool:
    with path.open("rb") as file:
        return file.read(4) == b"GGUF"


def is_model_path(path: Path) -> bool:
    """Return whether `path` is a folder of models or a GGUF file, rather than a TOML file that lists models."""
    return path.suffix.lower() == GGUF_SUFFIX or os.path.isdir(path) or (path.suffix != ".toml" and has_gguf_magic(path))  # noqa: PTH112


def list_files(path: Path, *, max_depth: int = MAX_DEPTH) -> FolderListing:
    """List a folder and its subfolders, or the folder of a single file. Raises OSError, also if there are more than MAX_ENTRIES.

    Symlinks are followed, and hidden names are skipped.
    """
    root, depth = (path, max_depth) if stat.S_ISDIR(path.stat().st_mode) else (path.parent, 0)
    scan = _FolderScan(root)
    visited: set[tuple[int, int]] = set()
    pending, entries = deque([(PurePath(), depth)]), 0
    while pending:
        folder, depth = pending.popleft()
        try:
            found = _unvisited_entries(root / folder, visited, MAX_ENTRIES + 1 - entries)
        except OSError as error:
            if not folder.parts:
                raise
            scan.problems[folder] = f"the folder cannot be read: {error.strerror}"
            continue
        if (entries := entries + len(found)) > MAX_ENTRIES:
            raise OSError(errno.E2BIG, f"its folder has more than {MAX_ENTRIES} files and subfolders; use a folder that holds only models")
        subfolders = scan.add_folder(folder, found)
        for each in subfolders if depth > 0 else ():
            pending.append((each, MANIFEST_DEPTH if each in scan.manifest_folders else depth - 1))
    return FolderListing(scan.sizes, entries, scan.others, scan.indexes, scan.problems)


class _FolderScan:
    def __init__(self, root: Path) -> None:
        self._root = root
        self.sizes: dict[PurePath, int] = {}
        self.others: set[PurePath] = set()
        self.indexes: dict[PurePath, int] = {}
        self.problems: dict[PurePath, str] = {}
        self.manifest_folders: set[PurePath] = set()  # of Ollama

    def add_folder(self, folder: PurePath, entries: Sequence[os.DirEntry[str]]) -> list[PurePath]:
        """Record a folder's files. Return its subfolders that are to be scanned."""
        names, own_name = {entry.name for entry in entries}, (self._root / folder).name
        has_manifests = any(folder.is_relative_to(each) for each in self.manifest_folders)
        if BLOBS in names:
            self.manifest_folders |= {folder / name for name in names.intersection(MANIFESTS)}
        # The files in a Hugging Face cache's `blobs`, be it a repository's or the shared one, have their names under snapshots/.
        is_hub = any(name.startswith(HUB_REPOSITORY) for name in (own_name, *names))
        subfolders = []
        for entry in entries:
            if entry.name.startswith((".", *_OTHER_REPOSITORIES)) or (is_hub and entry.name == BLOBS):
                continue
            try:
                if entry.is_dir():
                    subfolders.append(folder / entry.name)
                else:
                    self._add_file(folder, own_name, entry, is_manifest=has_manifests)
            except OSError as error:
                if entry.is_symlink():  # otherwise it was removed meanwhile
                    self.problems[folder / entry.name] = f"it is a link that leads nowhere: {error.strerror}"
        return subfolders

    def _add_file(self, folder: PurePath, folder_name: str, entry: os.DirEntry[str], *, is_manifest: bool) -> None:
        name = entry.name
        if folder_name == BLOBS and name.startswith("sha256-"):
            self.indexes[folder / name] = 0  # a blob never changes, once it has its name
        elif is_manifest or name.startswith(LLAMA_MANIFEST) or (folder_name, name) == ("refs", "main"):
            found = entry.stat()
            self.indexes[folder / name] = found.st_mtime_ns ^ found.st_ino  # a link may come to lead to another file
        elif name.lower().endswith((GGUF_SUFFIX, *DOWNLOAD_SUFFIXES)):
            if stat.S_ISREG((found := entry.stat()).st_mode):
                self.sizes[folder / name] = 0 if name.endswith(DOWNLOAD_SUFFIXES) else found.st_size  # its growth must not delay a reload
        elif not _OTHER_TYPE.search(name) and has_gguf_magic(self._root / folder / name):
            self.sizes[folder / name] = entry.stat().st_size
            self.others.add(folder / name)


def _unvisited_entries(folder: Path, visited: set[tuple[int, int]], limit: int) -> list[os.DirEntry[str]]:
    """List up to `limit` of the folder's entries, sorted by name. Return [] if it was already scanned, for example through a symlink."""
    found = folder.stat()
    if (found.st_dev, found.st_ino) in visited:
        return []
    visited.add((found.st_dev, found.st_ino))
    with os.scandir(folder) as entries:
        return sorted((entry for _, entry in zip(range(limit), entries, strict=False)), key=lambda entry: entry.name)


def files_too_deep(folder: Path) -> list[Path]:
    """Return the GGUF files that a scan of `folder` misses because they lie more than MAX_DEPTH subfolders deep. Raises OSError."""
    served, deeper = list_files(folder).sizes, list_files(folder, max_depth=4 * MAX_DEPTH).sizes
    return [folder / name for name in deeper if name not in served and name.suffix.lower() == GGUF_SUFFIX]


def find_models(path: Path) -> FolderModels:
    """Return the models in a folder, or the one model of a GGUF file. Raises OSError."""
    path = path.absolute()
    listing = list_files(path)
    if path.is_dir():
        return _models_in(path, listing)
    named = PurePath(path.name)
    sizes = {named: path.stat().st_size, **listing.sizes} if has_gguf_magic(path) else listing.sizes
    found = models_of(path.parent, sizes, {*listing.others, named}, read_kinds(path.parent, sizes))
    specs = tuple(spec for spec in found.specs if spec.source == f"path:{path}")
    why = found.skipped.get(named, "it is hidden, a projector or draft head, or a later part of a split model; give the model's own file")
    return FolderModels(specs, {} if specs else {named: why})


def paired_projector(model: Path) -> Path | None:
    """Return the multimodal projector that a GGUF file gets when a folder above it is served, or None."""
    model = model.absolute()
    repository = Path(WeightsFile(model, split_stem(model), 0, FileKind(FileRole.MODEL)).repository)
    above = [] if repository == model.parent else [repository]  # it has the projector of a model in a subfolder such as Q4_K_M
    for path in (model, *above):
        with suppress(OSError):
            for spec in find_models(path).specs:
                if spec.source == f"path:{model}" and spec.mmproj:
                    return Path(os.path.normpath(model.parent / spec.mmproj))
    return None


def read_kinds(folder: Path, files: Iterable[PurePath]) -> dict[PurePath, FileKind]:
    """Return what each of a folder's files is, as far as their headers tell."""
    return {path: kind for path in files if (kind := kind_of(folder / path)) is not None}


def _models_in(folder: Path, listing: FolderListing) -> FolderModels:
    """Name the models as the program that owns their files does. Their file names remain as aliases."""
    kinds = read_kinds(folder, listing.sizes)
    plain = models_of(folder, listing.sizes, listing.others, kinds)
    cached, ollama = hub_models(folder, listing.sizes, kinds, plain), ollama_models(folder, listing.indexes)
    specs = unique([*ollama.specs, *named_by_owner(folder, cached.specs, listing.indexes)])
    return FolderModels(specs.specs, {**listing.problems, **cached.skipped, **ollama.skipped, **specs.skipped}, ollama.unapplied)
