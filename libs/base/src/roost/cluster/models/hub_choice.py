"""Choose a model's file and projector from the file list of a GGUF repository, as llama.cpp does for `-hf ORG/REPO:QUANT`."""

import posixpath
import re
from collections import defaultdict
from collections.abc import Container, Mapping, Sequence
from pathlib import PurePath, PurePosixPath
from typing import Final, NamedTuple

from roost.cluster.errors import InvalidField
from roost.cluster.models.file_roles import SMALL_SHARE, FileKind, FileRole, companions_by_size, may_be_companion, quantization_of
from roost.cluster.models.gguf_names import NO_KINDS, WeightsFile, complete_files, named_projectors
from roost.cluster.models.sources import HubFile

LATEST: Final = "latest"  # the tag that Ollama adds to a name without one
PREFERRED: Final = ("Q4_K_M", "Q8_0")


class Quantization(NamedTuple):
    """A model in a GGUF repository. `tag` selects it, the paths start at the repository's root, and the size includes the projector."""

    tag: str
    path: str
    projector: str
    size_bytes: int


def quantizations(sizes: Mapping[str, int], kinds: Mapping[PurePath, FileKind] = NO_KINDS) -> list[Quantization]:
    """List the models among a repository's files, by path. `kinds` has the files whose headers are known.

    Of several files with one quantization, the likeliest has that as its tag, and the others their whole name.
    """
    files, _ = complete_files({PurePosixPath(path): size for path, size in sizes.items() if not path.startswith("/")}, kinds=kinds)
    models = [each for each in files if each.kind.role is FileRole.MODEL]
    companions = companions_by_size({each.path: each.size_bytes for each in models}) - kinds.keys()
    models = [each for each in models if each.path not in companions]
    projectors = [each for each in files if each.kind.role is FileRole.PROJECTOR]
    unmarked = [each for each in models if not may_be_companion(str(each.path))]
    claimed = {projector.path for model in unmarked or models for projector in named_projectors(model, projectors)}
    model_folders = {folder for each in unmarked or models for folder in each.path.parents}
    unclaimed = [each for each in projectors if each.path not in claimed]

    offered = []
    by_quantization: defaultdict[str, list[Quantization]] = defaultdict(list)
    for model in models:
        projector = _nearest(model, named_projectors(model, projectors) or unclaimed, model_folders)
        if projector is None:
            offered.append(Quantization(model.stem, str(model.path), "", model.size_bytes))
        else:
            offered.append(Quantization(model.stem, str(model.path), str(projector.path), model.size_bytes + projector.size_bytes))
        by_quantization[quantization_of(model.stem)].append(offered[-1])
    tags = {_likeliest(alike): tag for tag, alike in by_quantization.items() if tag}
    return [each._replace(tag=tags.get(each, each.tag)) for each in offered]


def _nearest(model: WeightsFile, projectors: Sequence[WeightsFile], model_folders: Container[PurePath]) -> WeightsFile | None:
    """Return the smallest of the nearest projectors. One in another model's folder does not count."""

    def rank(each: WeightsFile) -> tuple[int, int]:
        folder = each.path.parent
        return -len(folder.parts) if folder in model.path.parents else 1, each.size_bytes

    usable = [each for each in projectors if each.repository in model.path.parents or each.path.parent not in model_folders]
    return min(usable, key=rank, default=None)


def _likeliest(matches: Sequence[Quantization]) -> Quantization:
    """Return the file that a user most likely means: not a small fraction of another, not marked as a companion, and plainly named."""
    least_bytes = SMALL_SHARE * max(each.size_bytes for each in matches)

    def rank(each: Quantization) -> tuple[bool, bool, int]:
        words = re.findall(r"[^\W_]+", posixpath.basename(each.path))
        return each.size_bytes < least_bytes, may_be_companion(each.path), len(words)

    return min(matches, key=rank)


def is_companion_of(file: Quantization, model: Quantization) -> bool:
    """Return whether a file that passes for a model is rather a draft head of `model`, by its name and its size."""
    return may_be_companion(file.path) and not may_be_companion(model.path) and file.size_bytes < SMALL_SHARE * model.size_bytes


def find_tag(tag: str, offered: Sequence[Quantization]) -> Quantization | None:
    """Return the model with this tag or file name, or else the likeliest whose path has the tag."""
    wanted, pattern = tag.lower(), re.compile(rf"(?<![a-z0-9]){re.escape(tag)}[.-]", re.IGNORECASE)
    exact = [each for each in offered if wanted in (each.tag.lower(), posixpath.basename(each.path).lower())]
    matches = exact or [each for each in offered if pattern.search(each.path)]
    return _likeliest(matches) if matches else None


def choose(file: HubFile, offered: Sequence[Quantization]) -> Quantization:
    """Return the model that a hub name stands for. Raises InvalidField, which lists the quantizations."""
    if not offered:
        raise InvalidField(
            "source", f"{file.repository} has no GGUF model; name a GGUF repository, or write hf:{file.repository} to convert it"
        )
    for tag in (file.tag,) if has_tag(file) else PREFERRED:
        if found := find_tag(tag, offered):
            return found
    if not has_tag(file):
        return min(offered, key=lambda each: may_be_companion(each.path))
    raise InvalidField("source", f"{file.repository} has no quantization {file.tag}; it has {', '.join(each.tag for each in offered[:50])}")


def has_tag(file: HubFile) -> bool:
    """Return whether a hub name asks for a certain quantization."""
    return file.tag.lower() not in ("", LATEST)


def source_of(file: HubFile, chosen: Quantization) -> str:
    """Return the source that names the chosen file."""
    return f"hf:{file.repository}{'' if file.revision == 'main' else f'@{file.revision}'}/{chosen.path}"


def names_of(source: str) -> tuple[str, ...]:
    """Return the name and the aliases of a model that a user has asked for by its hub source: llama.cpp's, Ollama's and Roost's."""
    name = source.removeprefix("hf:").removesuffix(f":{LATEST}")
    return name, f"hf.co/{name}", f"hf:{name}"
