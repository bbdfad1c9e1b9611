"""Choose a model's file and projector from the file list of a GGUF repository, as llama.cpp does for `-hf ORG/REPO:QUANT`."""

from __future__ import annotations

import posixpath
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import PurePath, PurePosixPath
from typing import Final, NamedTuple

from roost.cluster.errors import InvalidField
from roost.cluster.models.gguf_names import models_of, quantization_of, split_stem
from roost.cluster.models.sources import HubFile

LATEST: Final = "latest"  # the tag that Ollama adds to a name without one
PREFERRED: Final = ("Q4_K_M", "Q8_0")
_DRAFT: Final = re.compile(r"(?:mtp|eagle3|dflash|dspark)-")  # heads for speculative decoding
_ROOT: Final = PurePosixPath("repository")  # a model that is alone in a subfolder takes a projector of any name


class Quantization(NamedTuple):
    """A model in a GGUF repository. `tag` selects it, the paths start at the repository's root, and the size includes the projector."""

    tag: str
    path: str
    projector: str
    size_bytes: int


def quantizations(sizes: Mapping[str, int]) -> list[Quantization]:
    """List the models among a repository's files, by path. Files of the same quantization have their whole name as the tag."""
    files: dict[PurePath, int] = {
        _ROOT / path: size for path, size in sizes.items() if not (path.startswith("/") or _DRAFT.match(posixpath.basename(path)))
    }
    specs = models_of(PurePosixPath("/"), files).specs
    models = [(spec, PurePosixPath(spec.source.removeprefix(f"path:/{_ROOT}/"))) for spec in specs]
    uses = Counter(quantization_of(split_stem(path)) for _, path in models)
    return [
        Quantization(
            tag if (tag := quantization_of(split_stem(path))) and uses[tag] == 1 else split_stem(path),
            str(path),
            spec.mmproj and posixpath.normpath(path.parent / spec.mmproj),
            spec.size_bytes,
        )
        for spec, path in models
    ]


def choose(file: HubFile, offered: Sequence[Quantization]) -> Quantization:
    """Return the model that a hub name stands for. Raises InvalidField, which lists the quantizations."""
    if not offered:
        raise InvalidField(
            "source", f"{file.repository} has no GGUF model; name a GGUF repository, or write hf:{file.repository} to convert it"
        )
    is_open = file.tag.lower() in ("", LATEST)
    for tag in PREFERRED if is_open else (file.tag,):
        wanted, pattern = tag.lower(), re.compile(rf"(?<![a-z0-9]){re.escape(tag)}[.-]", re.IGNORECASE)
        exact = [each for each in offered if wanted in (each.tag.lower(), posixpath.basename(each.path).lower())]
        if found := exact or [each for each in offered if pattern.search(each.path)]:
            return found[0]
    if is_open:
        return offered[0]
    raise InvalidField("source", f"{file.repository} has no quantization {file.tag}; it has {', '.join(each.tag for each in offered[:50])}")


def source_of(file: HubFile, chosen: Quantization) -> str:
    """Return the source that names the chosen file."""
    return f"hf:{file.repository}{'' if file.revision == 'main' else f'@{file.revision}'}/{chosen.path}"


def names_of(source: str) -> tuple[str, ...]:
    """Return the name and the aliases of a model that a user has asked for by its hub source: llama.cpp's, Ollama's and Roost's."""
    name = source.removeprefix("hf:").removesuffix(f":{LATEST}")
    return name, f"hf.co/{name}", f"hf:{name}"
