"""Give the GGUF files in the Hugging Face cache, llama.cpp's cache and LM Studio's folder the names that those programs show."""

import json
import posixpath
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path, PurePath
from typing import Final

from roost.cluster.errors import InvalidField
from roost.cluster.model_spec import ModelSpec
from roost.cluster.models.file_roles import FileKind, quantization_of
from roost.cluster.models.gguf_names import FolderModels, complete_files, file_spec, split_stem
from roost.cluster.models.hub_choice import LATEST, PREFERRED, Quantization, find_tag, names_of, quantizations
from roost.cluster.models.request_settings import ModelVariant
from roost.cluster.names import MAX_MODEL_NAME
from roost.infra.model_stores.places import lm_studio_stores

HUB_REPOSITORY: Final = "models--"
LLAMA_MANIFEST: Final = "manifest="

_SNAPSHOT: Final = re.compile(r"(?P<root>.*/models--(?P<owner>[^/]+?)--(?P<name>[^/]+))/snapshots/(?P<commit>[^/]+)/(?P<path>.+)")
_LM_STUDIO: Final = r".*/(?:\.lmstudio|lm-studio)/models"


def hub_models(folder: Path, sizes: Mapping[PurePath, int], kinds: Mapping[PurePath, FileKind], plain: FolderModels) -> FolderModels:
    """Replace the models of `plain` that are in a Hugging Face cache with the newest version of each, named ORG/REPO:QUANT."""
    former = {spec.source: spec.name for spec in plain.specs}
    specs = [spec for spec in plain.specs if not _SNAPSHOT.fullmatch(spec.source)]
    used: set[Path] = set()
    for repository, offered, places in cached_repositories(folder, sizes, kinds):
        for each in offered:
            path, projector = places[each.path], places.get(each.projector)
            used |= {projector} if projector else set()
            name, *spellings = names_of(f"{repository}:{each.tag}")
            tagged = [
                other for tag in _other_tags(each, offered) for other in names_of(f"{repository}:{tag}") if len(other) <= MAX_MODEL_NAME
            ]
            aliases = tuple(dict.fromkeys((*spellings, *tagged, split_stem(path), former.get(f"path:{path}", split_stem(path)))))
            with suppress(InvalidField):  # `plain` has the reason
                spec = file_spec(name, path, each.size_bytes, posixpath.relpath(projector, path.parent) if projector else "")
                specs.append(replace(spec, aliases=aliases))
    return FolderModels(tuple(specs), {path: why for path, why in plain.skipped.items() if folder / path not in used})


def cached_repositories(
    folder: Path, sizes: Mapping[PurePath, int], kinds: Mapping[PurePath, FileKind]
) -> Iterator[tuple[str, list[Quantization], dict[str, Path]]]:
    """Yield each repository of a Hugging Face cache below `folder`, its models, and where each of its files is."""
    repositories: defaultdict[tuple[str, str], defaultdict[str, dict[PurePath, int]]] = defaultdict(lambda: defaultdict(dict))
    for path, size in sizes.items():
        if found := _SNAPSHOT.fullmatch(f"{folder / path}"):
            repositories[found["root"], f"{found['owner']}/{found['name']}"][found["commit"]][PurePath(found["path"])] = size
    by_place = {folder / path: kind for path, kind in kinds.items()}
    for (root, repository), snapshots in repositories.items():
        files = _newest_files(Path(root), snapshots)
        own_kinds = {path: by_place[place] for path, (place, _) in files.items() if place in by_place}
        offered = quantizations({path.as_posix(): size for path, (_, size) in files.items()}, own_kinds)
        yield repository, offered, {path.as_posix(): place for path, (place, _) in files.items()}


def _other_tags(model: Quantization, offered: Sequence[Quantization]) -> list[str]:
    """Return llama.cpp's tag for a file, which is the last word of its name, and its whole name."""
    stem = split_stem(PurePath(model.path))
    last_word = re.split(r"[-.]", stem)[-1].upper()
    tags = [last_word] if last_word and find_tag(last_word, offered) == model else []
    return [tag for tag in (*tags, stem) if tag != model.tag]


def _newest_files(root: Path, snapshots: Mapping[str, Mapping[PurePath, int]]) -> dict[PurePath, tuple[Path, int]]:
    """Return where each file of a repository is, and its size. The parts of a split model come from one snapshot that has them all."""
    main = ""
    with suppress(OSError, ValueError):
        main = (root / "refs" / "main").read_text().strip()
    files: dict[PurePath, tuple[Path, int]] = {}
    for commit in sorted(snapshots, key=lambda commit: (commit == main, (root / "snapshots" / commit).stat().st_mtime_ns), reverse=True):
        sizes = snapshots[commit]
        _, incomplete = complete_files(sizes)
        broken = {path.with_name(split_stem(path)) for path in incomplete}
        taken = {path.with_name(split_stem(path)) for path in files} | broken
        files |= {
            path: (root / "snapshots" / commit / path, size)
            for path, size in sizes.items()
            if path.with_name(split_stem(path)) not in taken
        }
    return files


def named_by_owner(folder: Path, specs: Sequence[ModelSpec], indexes: Iterable[PurePath]) -> list[ModelSpec]:
    """Rename the models that llama.cpp or LM Studio has downloaded."""
    names = _lm_studio_names([spec.source for spec in specs])
    projectors: dict[str, str] = {}
    for manifest in (folder / path for path in indexes if path.name.startswith(LLAMA_MANIFEST)):
        with suppress(OSError, ValueError, LookupError, TypeError, AttributeError):  # the model keeps its file's name
            _, owner, repository, tag = manifest.name.removesuffix(".json").split("=")
            listed = json.loads(manifest.read_bytes())
            files = {
                key: f"{owner}_{repository}_{listed[key]['rfilename']}".replace("/", "_")
                for key in listed.keys() & {"ggufFile", "mmprojFile"}
            }
            source = f"path:{manifest.parent / files['ggufFile']}"
            names[source] = [*names.get(source, ()), f"{owner}/{repository}:{tag}".removesuffix(f":{LATEST}")]
            if "mmprojFile" in files and (manifest.parent / files["mmprojFile"]).is_file():
                projectors[source] = files["mmprojFile"]
    return [_renamed(spec, names.get(spec.source, ()), projectors.get(spec.source, "")) for spec in specs]


def _lm_studio_names(sources: Sequence[str]) -> dict[str, list[str]]:
    """Name each model after its repository. Where that has several, "@QUANT" tells them apart, and the plain name is the usual one's."""
    by_key: defaultdict[str, list[tuple[str, str]]] = defaultdict(list)
    roots = [_LM_STUDIO, *(re.escape(f"path:{store.folder}") for store in lm_studio_stores())]
    pattern = re.compile(rf"(?:{'|'.join(roots)})/[^/]+/(?P<repository>[^/]+)/.+")
    for source in sources:
        if found := pattern.fullmatch(source):
            by_key[re.sub(r"[-_.]gguf$", "", found["repository"].lower())].append((quantization_of(split_stem(PurePath(source))), source))
    names: dict[str, list[str]] = {}
    for key, models in by_key.items():
        usual = min(models, key=lambda each: (*PREFERRED, each[0]).index(each[0]))[1]
        uses = Counter(tag for tag, _ in models)
        for tag, source in models:
            full = [f"{key}@{tag.lower()}"] if tag and uses[tag] == 1 else []
            if len(models) == 1:
                names[source] = [key, *full]
            elif source == usual:
                names[source] = [*full, key]
            else:
                names[source] = full
    return names


def _renamed(spec: ModelSpec, names: Sequence[str], projector: str) -> ModelSpec:
    if names:
        with suppress(InvalidField):
            aliases = tuple(name for name in dict.fromkeys((*names, spec.name)) if name != names[0])
            return replace(spec, name=names[0], aliases=aliases, options={"mmproj": projector} if projector else spec.options)
    return spec


def unique(specs: Sequence[ModelSpec], taken: Iterable[str] = ()) -> FolderModels:
    """Make the names unique. Of two models with one name, the later takes its first free alias or variant, or is skipped.

    An alias that models of different names have is dropped.
    """
    used, kept, skipped = set(taken), [], {}
    owners: defaultdict[str, set[str]] = defaultdict(set)
    for each in (one for spec in specs for one in _all_names(spec)):
        for name in (each.name, *each.aliases):
            owners[name].add(each.name)
    for spec in specs:
        free = []
        for each in _all_names(spec):
            aliases = [alias for alias in each.aliases if len(owners[alias]) == 1 and alias != each.name]
            if names := [name for name in (each.name, *aliases) if name not in used]:
                free.append(ModelVariant(names[0], each.request, tuple(names[1:])))
                used.update(names)
        if not free:
            skipped[PurePath(spec.source.removeprefix("path:"))] = f"another model has the name {spec.name}"
        elif (free[0].name, free[0].aliases, tuple(free[1:])) == (spec.name, spec.aliases, spec.variants):
            kept.append(spec)
        else:
            kept.append(replace(spec, name=free[0].name, aliases=free[0].aliases, request=free[0].request, variants=tuple(free[1:])))
    return FolderModels(tuple(kept), skipped)


def _all_names(spec: ModelSpec) -> tuple[ModelVariant, ...]:
    return ModelVariant(spec.name, spec.request, spec.aliases), *spec.variants
