"""Derive catalogue entries from the names and sizes of the files in a folder. No file is opened.

1. The parts of a split model (NAME-00001-of-00003.gguf) count as one file. Empty, unfinished and incomplete files are skipped.
2. A file with "mmproj" in its name is a multimodal projector. It is never listed, but attached to a model in the same folder, or else
   in the same repository: subfolders named after a quantization, such as Q4_K_M, belong to the folder above.
3. A model is named after its file. Models with the same file name are named by their paths, such as "unsloth/qwen/model".
"""

from __future__ import annotations

import posixpath
import re
from collections import Counter, defaultdict
from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass
from pathlib import PurePath
from typing import Final

from roost.cluster.errors import InvalidField
from roost.cluster.model_spec import LLAMA_SERVER, MAX_CONTEXT_TOKENS, ModelSpec, engine_kind

GGUF_SUFFIX: Final = ".gguf"
DOWNLOAD_SUFFIXES: Final = (".gguf.aria2", ".gguf.part")  # downloaders keep such a file beside an unfinished one

_PART: Final = re.compile(r"(?P<stem>.+)-(?P<number>\d{5})-of-(?P<count>\d{5})\.gguf")
_NOT_A_MODEL: Final = re.compile(r"^ggml-vocab-|(?:^|[._-])imatrix\.gguf$", re.IGNORECASE)
_QUANTIZATION: Final = re.compile(
    r"(?<![a-z0-9])(?:ud-)?(?:[it]?q\d(?:_[a-z0-9]{1,3})*|(?:b?f|fp)(?:16|32)|mxfp\d+(?:_moe)?)(?![a-z0-9])", re.IGNORECASE
)
_VARIANT: Final = re.compile(r"(?<![a-z0-9])(?:mmproj|model|ggml|ud|i1|(?:b?f|fp|mxfp)\d+|[it]?q\d(?:_[a-z0-9]{1,3})*)(?![a-z0-9])")


@dataclass(frozen=True, slots=True)
class FolderModels:
    """The result of scanning a folder for GGUF files: the models found, and the reason why each other GGUF file was skipped."""

    specs: tuple[ModelSpec, ...]
    skipped: Mapping[PurePath, str]


@dataclass(frozen=True, slots=True)
class _Weights:
    """The GGUF weights of a model or multimodal projector. If split into files, `path` is the first and `size_bytes` the total."""

    path: PurePath
    stem: str
    size_bytes: int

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


def quantization_of(stem: str) -> str:
    """Return the quantization in a file's name, such as "Q4_K_M" or "UD-IQ2_XXS", or ""."""
    found = _QUANTIZATION.findall(stem)
    return found[-1].upper() if found else ""


def split_stem(path: PurePath) -> str:
    """Return a GGUF file's name without its extension and part number."""
    split = _PART.fullmatch(path.name)
    return split["stem"] if split else path.stem if path.suffix.lower() == GGUF_SUFFIX else path.name


def models_of(folder: PurePath, sizes: Mapping[PurePath, int], others: Container[PurePath] = ()) -> FolderModels:
    """Build a model entry for each GGUF model in `folder` (an absolute path).

    `sizes` maps relative file paths to their bytes. `others` are the GGUF files that lack the extension.
    """
    skipped: dict[PurePath, str] = {}
    models: list[_Weights] = []
    projectors: defaultdict[PurePath, list[_Weights]] = defaultdict(list)
    families: defaultdict[PurePath, set[tuple[str, ...]]] = defaultdict(set)
    shared: defaultdict[PurePath, list[_Weights]] = defaultdict(list)  # the projectors, by repository
    relatives: defaultdict[PurePath, set[tuple[str, ...]]] = defaultdict(set)  # the families, by repository
    for path in sorted(path for path in sizes if path.suffix.lower() == GGUF_SUFFIX or path in others):
        found = _weights_at(path, sizes)
        if isinstance(found, str):
            skipped[path] = found
        elif found is not None and "mmproj" in found.stem.lower():
            projectors[path.parent].append(found)
            shared[found.repository].append(found)
        elif found is not None:
            models.append(found)
            families[path.parent].add(found.family)
            relatives[found.repository].add(found.family)
    specs = []
    unused = {projector.path for found_here in projectors.values() for projector in found_here}
    for name, model in zip(_unique_names(models), models, strict=True):
        beside, repository = model.path.parent, model.repository
        candidates = _projectors_for(model, beside, projectors[beside], is_alone=len(families[beside]) == 1)
        candidates = candidates or _projectors_for(model, repository, shared[repository], is_alone=len(relatives[repository]) == 1)
        unused -= {projector.path for projector in candidates}
        try:
            specs.append(_spec(name, folder, model, min(candidates, key=lambda each: each.size_bytes, default=None)))
        except InvalidField as error:
            skipped[model.path] = f"its {error.field} {error.problem}"
    skipped |= dict.fromkeys(sorted(unused), "it is a projector that matches no model; name it mmproj-MODEL.gguf, beside MODEL.gguf")
    return FolderModels(tuple(specs), skipped)


def _weights_at(path: PurePath, sizes: Mapping[PurePath, int]) -> _Weights | str | None:
    """Describe the GGUF weights at `path`, adding up the parts of a split model. If they are incomplete, return the reason as a string.

    Return None for a file that holds no weights, or that is a later part of a split model.
    """
    if _NOT_A_MODEL.search(path.name):
        return None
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
    return _Weights(path, stem, size_bytes)


def _unique_names(models: Sequence[_Weights]) -> list[str]:
    """Name each model after its file, without the extension. If names collide, add the folder path, and then the whole file name."""
    names = [model.stem.strip() for model in models]
    for longer in ([model.path.with_name(model.stem) for model in models], [model.path for model in models]):
        uses = Counter(names)
        names = [name if uses[name] == 1 else path.as_posix() for name, path in zip(names, longer, strict=True)]
    return names


def _projectors_for(model: _Weights, folder: PurePath, projectors: Sequence[_Weights], *, is_alone: bool) -> list[_Weights]:
    """Find the multimodal projector (mmproj) files that belong to a GGUF model, by the best match of file names.

    If no name matches and the model is alone in its folder (`is_alone`), accept projectors with generic names such as mmproj-F16. A model
    alone in a subfolder accepts projectors of any name.
    """
    family = model.family
    if named := [each for each in projectors if each.family and family[: len(each.family)] == each.family]:
        longest = max(len(each.family) for each in named)
        return [each for each in named if len(each.family) == longest]
    return [each for each in projectors if is_alone and (bool(folder.parts) or not each.family)]


def _spec(name: str, folder: PurePath, model: _Weights, projector: _Weights | None) -> ModelSpec:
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
    )
