"""Derive catalogue entries from the names, sizes and kinds of the files in a folder. No file is opened.

1. The parts of a split model (NAME-00001-of-00003.gguf) count as one file. Empty, unfinished and incomplete files are skipped.
2. A file's role comes from its header, or without one from its name.
3. A multimodal projector is never listed, but attached to the models in the same folder, or else in the same repository: subfolders named
   after a quantization, such as Q4_K_M, belong to the folder above.
4. A model is named after its file. Models with the same file name are named by their paths, such as "unsloth/qwen/model".
"""

import posixpath
import re
from collections import Counter, defaultdict
from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from pathlib import PurePath
from typing import Final

from roost.cluster.errors import InvalidField
from roost.cluster.model_spec import LLAMA_SERVER, MAX_CONTEXT_TOKENS, ModelSpec, engine_kind
from roost.cluster.models.file_roles import FileKind, FileRole, role_by_name

GGUF_SUFFIX: Final = ".gguf"
DOWNLOAD_SUFFIXES: Final = (".gguf.aria2", ".gguf.part")  # downloaders keep such a file beside an unfinished one

_PART: Final = re.compile(r"(?P<stem>.+)-(?P<number>\d{5})-of-(?P<count>\d{5})\.gguf")
_VARIANT: Final = re.compile(
    r"(?<![a-z0-9])(?:mmproj|model|ggml|ud|i1|(?:b?f|fp|mxfp|nvfp)\d+(?:_moe)?|[it]?q\d(?:_[a-z0-9]{1,3})*)(?![a-z0-9])"
)
NO_KINDS: Final[Mapping[PurePath, FileKind]] = frozendict()
UNUSED_PROJECTOR: Final = "it is a projector that matches no model; name it mmproj-MODEL.gguf, beside MODEL.gguf"


@dataclass(frozen=True, slots=True)
class FolderModels:
    """The models found in a folder, and why each other GGUF file was skipped.

    `unapplied` has the store, the setting and the model of each setting that was not taken over from another program.
    """

    specs: tuple[ModelSpec, ...]
    skipped: Mapping[PurePath, str]
    unapplied: Sequence[tuple[PurePath, str, str]] = ()


@dataclass(frozen=True, slots=True)
class WeightsFile:
    """A complete GGUF file. If it is split, `path` is the first part and `size_bytes` the total."""

    path: PurePath
    stem: str
    size_bytes: int
    kind: FileKind

    @property
    def family(self) -> tuple[str, ...]:
        """The file name's words without labels such as Q4_0, F16 or mmproj, to pair a model with its multimodal projector. May be empty."""
        return _family(self.stem)

    @property
    def repository(self) -> PurePath:
        """The file's folder, without trailing subfolders that only name a variant of it, such as Q4_K_M, mmproj or MODEL-Q8_0."""
        folder = self.path.parent
        while _VARIANT.search(folder.name.lower()) and _family(folder.name) in ((), self.family):
            folder = folder.parent
        return folder


def _family(name: str) -> tuple[str, ...]:
    return tuple(re.findall(r"[^\W_]+", _VARIANT.sub("", name.lower())))


def split_stem(path: PurePath) -> str:
    """Return a GGUF file's name without its extension and part number."""
    split = _PART.fullmatch(path.name)
    if split:
        return split["stem"]
    return path.stem if path.suffix.lower() == GGUF_SUFFIX else path.name


def complete_files(
    sizes: Mapping[PurePath, int], others: Container[PurePath] = (), kinds: Mapping[PurePath, FileKind] = NO_KINDS
) -> tuple[list[WeightsFile], dict[PurePath, str]]:
    """Return the complete GGUF files in order of path, and why each other one is not. The arguments are those of `models_of`."""
    files, skipped = [], {}
    for path in sorted(path for path in sizes if path.suffix.lower() == GGUF_SUFFIX or path in others):
        found = _size_with_parts(path, sizes)
        if isinstance(found, str):
            skipped[path] = found
        elif found is not None:
            files.append(WeightsFile(path, split_stem(path), found, kinds.get(path) or FileKind(role_by_name(path.name))))
    return files, skipped


def models_of(
    folder: PurePath, sizes: Mapping[PurePath, int], others: Container[PurePath] = (), kinds: Mapping[PurePath, FileKind] = NO_KINDS
) -> FolderModels:
    """Build a model entry for each GGUF model in `folder` (an absolute path).

    `sizes` maps relative file paths to their bytes. `others` are the GGUF files that lack the extension. `kinds` has those whose header
    could be read.
    """
    files, skipped = complete_files(sizes, others, kinds)
    skipped |= {each.path: each.kind.why for each in files if each.kind.role is FileRole.UNUSABLE}
    beside: defaultdict[PurePath, _Neighbours] = defaultdict(_Neighbours)
    in_repository: defaultdict[PurePath, _Neighbours] = defaultdict(_Neighbours)
    for each in files:
        beside[each.path.parent].add(each)
        in_repository[each.repository].add(each)
    models = [each for each in files if each.kind.role is FileRole.MODEL]
    unused = {each.path for each in files if each.kind.role is FileRole.PROJECTOR}
    specs = []
    for name, model in zip(_unique_names(models), models, strict=True):
        candidates = beside[model.path.parent].projectors_for(model, model.path.parent)
        candidates = candidates or in_repository[model.repository].projectors_for(model, model.repository)
        unused -= {projector.path for projector in candidates}
        try:
            specs.append(_spec(name, folder, model, min(candidates, key=lambda each: each.size_bytes, default=None)))
        except InvalidField as error:
            skipped[model.path] = f"its {error.field} {error.problem}"
    return FolderModels(tuple(specs), skipped | dict.fromkeys(sorted(unused), UNUSED_PROJECTOR))


def _size_with_parts(path: PurePath, sizes: Mapping[PurePath, int]) -> int | str | None:
    """Return the size of a file with all its parts, or why it is incomplete. Return None for a later part of a split model."""
    stem, size_bytes = split_stem(path), 0
    names = iter([path.name])
    if split := _PART.fullmatch(path.name):
        count = split["count"]
        names = (f"{stem}-{number:05d}-of-{count}{GGUF_SUFFIX}" for number in range(1, max(1, int(count)) + 1))
        if int(split["number"]) != 1 and path.with_name(f"{stem}-00001-of-{count}{GGUF_SUFFIX}") in sizes:
            return None
    for part in map(path.with_name, names):
        if part not in sizes:
            return f"its part {part.name} is missing"
        if not sizes[part] or any(part.with_suffix(suffix) in sizes for suffix in DOWNLOAD_SUFFIXES):
            return f"{part.name} is empty or still being downloaded"
        size_bytes += sizes[part]
    return size_bytes


def _unique_names(models: Sequence[WeightsFile]) -> list[str]:
    """Name each model after its file, without the extension. If names collide, add the folder path, and then the whole file name."""
    names = [model.stem.strip() for model in models]
    for longer in ([model.path.with_name(model.stem) for model in models], [model.path for model in models]):
        uses = Counter(names)
        names = [name if uses[name] == 1 else path.as_posix() for name, path in zip(names, longer, strict=True)]
    return names


def named_projectors(model: WeightsFile, projectors: Sequence[WeightsFile]) -> list[WeightsFile]:
    """Return the projectors whose names match the start of the model's name best."""
    if not projectors:
        return []
    starts = set(accumulate(model.family))  # publishers write both Step3.7 and Step-3.7
    named = [each for each in projectors if "".join(each.family) in starts]
    longest = max((len(each.family) for each in named), default=0)
    return [each for each in named if len(each.family) == longest]


@dataclass(slots=True)
class _Neighbours:
    """The models and projectors of one folder or repository."""

    models: list[WeightsFile] = field(default_factory=list)
    projectors: list[WeightsFile] = field(default_factory=list)
    unusable: list[WeightsFile] = field(default_factory=list)  # a projector may belong to one of these
    _owners: dict[PurePath, set[PurePath]] = field(default_factory=dict)  # by projector

    def add(self, file: WeightsFile) -> None:
        if file.kind.role is FileRole.MODEL:
            self.models.append(file)
        elif file.kind.role is FileRole.PROJECTOR:
            self.projectors.append(file)
        elif file.kind.role is FileRole.UNUSABLE:
            self.unusable.append(file)

    def projectors_for(self, model: WeightsFile, folder: PurePath) -> list[WeightsFile]:
        """Return the projectors that are named after the model, or else those that can belong to no other model.

        At the top of the scanned folder, where unrelated files meet, the latter need a generic name such as mmproj-F16.
        """
        if named := named_projectors(model, self.projectors):
            return named
        unnamed = [each for each in self.projectors if folder.parts or not each.family]
        return [each for each in unnamed if model.path in self._owners_of(each)]

    def _owners_of(self, projector: WeightsFile) -> set[PurePath]:
        """Return the files of the one model that a projector fits, or none if there are several. Headers count for more than names."""
        if projector.path not in self._owners:
            width, title = projector.kind.width, projector.kind.title
            is_claimed = any(projector in named_projectors(each, self.projectors) for each in (*self.models, *self.unusable))
            models = [] if is_claimed else self.models
            fitting = [each for each in models if width and each.kind.width == width]
            if not (fitting or any(each.kind.width == width > 0 for each in self.unusable)):  # an old projector may state another width
                fitting = [each for each in models if each.kind.shape] or models
            if len({each.kind.shape or each.family for each in fitting}) > 1:
                fitting = [each for each in fitting if title and each.kind.title == title]
            self._owners[projector.path] = {each.path for each in fitting}
        return self._owners[projector.path]


def _spec(name: str, folder: PurePath, model: WeightsFile, projector: WeightsFile | None) -> ModelSpec:
    mmproj = posixpath.relpath(folder / projector.path, folder / model.path.parent) if projector else ""
    return file_spec(name, folder / model.path, model.size_bytes + (projector.size_bytes if projector else 0), mmproj)


def file_spec(name: str, path: PurePath, size_bytes: int, mmproj: str) -> ModelSpec:
    """Return the entry of a GGUF file that no models.toml lists. Raises InvalidField."""
    context_tokens, parallel = engine_kind(LLAMA_SERVER).default_limits("")
    return ModelSpec(
        name,
        LLAMA_SERVER,
        f"path:{path}",
        size_bytes=size_bytes,
        context_tokens=context_tokens,
        grows_context=True,
        max_tokens=MAX_CONTEXT_TOKENS,
        max_parallel=parallel,
        slot_limit=parallel,
        options={"mmproj": mmproj} if mmproj else {},
        is_found=True,
    )
