"""Read the models in Ollama's store: a manifest for each name, which lists files in `blobs` by their checksum."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path, PurePath
from typing import Any, Final

from roost.cluster.errors import InvalidField
from roost.cluster.model_spec import ModelSpec
from roost.cluster.models.gguf_names import FolderModels, file_spec
from roost.cluster.models.request_settings import ModelVariant, RequestSettings

BLOBS: Final = "blobs"
MANIFESTS: Final = "manifests"
MANIFEST_DEPTH: Final = 3  # HOST/NAMESPACE/MODEL/TAG
MAX_TEXT_BYTES: Final = 1_000_000
ADOPT: Final = "to use it, let Ollama run it: --adopt http://127.0.0.1:11434"

_LAYER: Final = "application/vnd.ollama.image."
_DIGEST: Final = re.compile(r"sha256[:-]([0-9a-f]{64})")
_PARAMETERS: Final = {  # the others are about loading, which Roost plans itself
    **{name: name for name in ("temperature", "top_k", "top_p", "min_p", "typical_p", "seed", "stop")},
    **{name: name for name in ("repeat_penalty", "repeat_last_n", "presence_penalty", "frequency_penalty")},
    "num_predict": "max_tokens",
}


class _UnusableManifest(Exception):
    pass


def ollama_models(folder: Path, indexes: Iterable[PurePath]) -> FolderModels:
    """Return the models of the manifests among `indexes`. Names with the same files become variants of one model."""
    paths = [path for path in indexes if path.parts[-MANIFEST_DEPTH - 2 :][0] == MANIFESTS and len(path.parts) > MANIFEST_DEPTH + 1]
    by_files: dict[tuple[str, str], ModelSpec] = {}
    skipped: dict[PurePath, str] = {}
    for path in sorted(paths, key=lambda path: (path.parts[-4] == "registry.ollama.ai" and _is_derived(folder / path), path)):
        name = _name_of(*path.parts[-MANIFEST_DEPTH - 1 :])
        try:
            spec = _read(name, folder / path, folder / path.parents[MANIFEST_DEPTH + 1] / BLOBS)
        except (_UnusableManifest, InvalidField) as error:
            skipped[path] = f"Ollama's {name}: {error}"
        except OSError as error:
            skipped[path] = f"Ollama's {name}: {error.filename}: {error.strerror}"
        except (ValueError, LookupError, TypeError, AttributeError, RecursionError):
            skipped[path] = f"Ollama's {name}: its manifest or parameters are damaged; run `ollama pull {name}`"
        else:
            first = by_files.setdefault(files := (spec.source, spec.mmproj), spec)
            if first is not spec:
                by_files[files] = replace(first, variants=(*first.variants, ModelVariant(name, spec.request, spec.aliases)))
    return FolderModels(tuple(by_files.values()), skipped)


def _is_derived(manifest: Path) -> bool:
    """Return whether `ollama create` made the model from another one."""
    try:
        return '"from"' in _text(manifest)
    except (OSError, ValueError):
        return True


def _name_of(host: str, namespace: str, model: str, tag: str) -> str:
    prefix = f"{host}/{namespace}/" if host != "registry.ollama.ai" else "" if namespace == "library" else f"{namespace}/"
    return f"{prefix}{model}:{tag}"


def _read(name: str, manifest: Path, blobs: Path) -> ModelSpec:
    layers: dict[str, Path] = {}
    for layer in json.loads(_text(manifest))["layers"] or ():
        if (digest := _DIGEST.fullmatch(layer["digest"])) is None:
            raise ValueError
        layers.setdefault(layer["mediaType"].partition(";")[0].removeprefix(_LAYER), blobs / f"sha256-{digest[1]}")
    if "model" not in layers or "adapter" in layers:
        raise _UnusableManifest(f"it has {'a LoRA adapter' if 'adapter' in layers else 'no GGUF file'}; {ADOPT}")
    projector = layers.get("projector")
    size_bytes = layers["model"].stat().st_size + (projector.stat().st_size if projector else 0)
    parameters: dict[str, Any] = json.loads(_text(layers["params"])) if "params" in layers else {}
    defaults = {_PARAMETERS[key]: value for key, value in parameters.items() if key in _PARAMETERS}
    request = RequestSettings(defaults, system=_text(layers["system"]) if "system" in layers else "")
    aliases = (name.removesuffix(":latest"),) if name.endswith(":latest") else ()
    return replace(file_spec(name, layers["model"], size_bytes, projector.name if projector else ""), request=request, aliases=aliases)


def _text(path: Path) -> str:
    if not path.is_file():  # reading a pipe would block
        path.stat()
        raise ValueError
    with path.open("rb") as file:
        return file.read(MAX_TEXT_BYTES).decode()
