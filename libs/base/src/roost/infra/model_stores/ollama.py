"""Read the models in Ollama's store: a manifest for each name, which lists files in `blobs` by their checksum.

Since Ollama 0.40, a name is a link in `manifests-v2`, and may lead to a list with one manifest for each of its runners. Pulls also leave a
manifest in `manifests`, for older versions.
"""

import json
import re
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path, PurePath
from typing import Any, Final, NamedTuple

from roost.cluster.errors import InvalidField
from roost.cluster.model_spec import ModelSpec
from roost.cluster.models.gguf_names import FolderModels, file_spec
from roost.cluster.models.ollama_options import option_fields
from roost.cluster.models.request_settings import MAX_CHARACTERS, ModelVariant, RequestSettings
from roost.infra.gguf.header import find_template
from roost.infra.model_stores.creation_time import created_ns
from roost.infra.model_stores.ollama_files import why_unusable
from roost.infra.model_stores.ollama_templates import has_other_format, has_own_words

BLOBS: Final = "blobs"
MANIFESTS: Final = ("manifests", "manifests-v2")  # the later one wins
MANIFEST_DEPTH: Final = 3  # HOST/NAMESPACE/MODEL/TAG
MAX_TEXT_BYTES: Final = 1_000_000
WAY_FORWARD: Final = "get its GGUF file with `roost pull hf:ORG/REPO:QUANT`, or let Ollama run it: --adopt http://127.0.0.1:11434"

_LAYER: Final = "application/vnd.ollama.image."
_DIGEST: Final = re.compile(r"sha256[:-]([0-9a-f]{64})")
_OWN_HOSTS: Final = ("registry.ollama.ai", "ollama.com")
_RUNNERS_COPY: Final = re.compile(r"\w+:[0-9a-f]{64}")  # only keeps an older Ollama from deleting the files
_OWN_TEMPLATE: Final = "its TEMPLATE differs from the chat template in its file, and only Ollama can apply it"
_UNAPPLIED_LAYERS: Final = {"template": "TEMPLATE", "draft": "DRAFT"}


class _UnusableManifest(Exception):
    pass


class _Named(NamedTuple):
    """A name's entry, what its Modelfile has that is not applied, and its rank among the names of the same files.

    `template` names the file of its TEMPLATE, or is empty.
    """

    spec: ModelSpec
    unapplied: list[str]
    rank: tuple[bool, int]
    template: str
    is_template_new: bool  # `ollama create` has written it, and has not taken it from another model
    is_created: bool  # by `ollama create`, as opposed to pulled
    has_own_words: bool  # its TEMPLATE adds words to a chat


def ollama_models(folder: Path, indexes: Iterable[PurePath]) -> FolderModels:
    """Return the models of the manifests among `indexes`.

    Names with the same files become variants of one model. That has the original name, so `ollama cp` and `ollama create` leave it alone.
    """
    found: dict[tuple[PurePath, PurePath], _Named] = {}  # by store and manifest
    skipped: dict[PurePath, str] = {}
    unapplied: list[tuple[PurePath, str, str]] = []
    for (store, name), path in _manifests(indexes).items():
        try:
            found[store, path] = _read(name, folder / path, folder / store / BLOBS)
        except _UnusableManifest as error:
            skipped[path] = f"Ollama's {name}: {error}; {WAY_FORWARD}"
        except InvalidField as error:
            skipped[path] = f"Ollama's {name}: {error}"
        except OSError as error:
            skipped[path] = f"Ollama's {name}: {error.filename}: {error.strerror}"
        except ValueError, LookupError, TypeError, AttributeError, RecursionError:
            skipped[path] = f"Ollama's {name}: its manifest or parameters are damaged; run `ollama pull {name}`"
    by_files: dict[tuple[str, str], ModelSpec] = {}
    changed = _changed_templates(found.values())
    for (store, path), named in sorted(found.items(), key=lambda each: each[1].rank):
        spec = named.spec
        if (spec.source, named.template) in changed:
            skipped[path] = f"Ollama's {spec.name}: {_OWN_TEMPLATE}; {WAY_FORWARD}"
            continue
        unapplied += [(store, setting, spec.name) for setting in named.unapplied]
        first = by_files.setdefault(files := (spec.source, spec.mmproj), spec)
        if first is not spec:
            by_files[files] = replace(first, variants=(*first.variants, ModelVariant(spec.name, spec.request, spec.aliases)))
    return FolderModels(tuple(by_files.values()), skipped, unapplied)


def _changed_templates(found: Collection[_Named]) -> set[tuple[str, str]]:
    """Return each pair of weights and TEMPLATE in which the TEMPLATE is a user's: it replaces another model's, or has its own words."""
    pulled = {(named.spec.source, named.template) for named in found if not named.is_created}
    originals: dict[str, str] = {}
    changed = {(named.spec.source, named.template) for named in found if named.has_own_words} - pulled
    for named in sorted(found, key=lambda each: each.rank):
        original = originals.setdefault(named.spec.source, named.template)
        if named.is_template_new and named.template != original:
            changed.add((named.spec.source, named.template))
    return changed


def _manifests(indexes: Iterable[PurePath]) -> dict[tuple[PurePath, str], PurePath]:
    """Return the manifest of each store's each name."""
    paths = sorted(path for path in indexes if len(path.parts) > MANIFEST_DEPTH + 1)
    found = {}
    for layout in MANIFESTS:
        for path in (path for path in paths if path.parents[MANIFEST_DEPTH].name == layout):
            name = _name_of(*path.parts[-MANIFEST_DEPTH - 1 :])
            if not _RUNNERS_COPY.fullmatch(name):
                found[path.parents[MANIFEST_DEPTH + 1], name] = path
    return found


def _name_of(host: str, namespace: str, model: str, tag: str) -> str:
    if host not in _OWN_HOSTS:
        return f"{host}/{namespace}/{model}:{tag}"
    return f"{model}:{tag}" if namespace == "library" else f"{namespace}/{model}:{tag}"


def _read(name: str, path: Path, blobs: Path) -> _Named:
    listed = _manifest_for_llama_cpp(json.loads(_text(path)), blobs)["layers"] or ()
    layers: dict[str, Path] = {}
    for layer in listed:
        layers.setdefault(layer["mediaType"].partition(";")[0].removeprefix(_LAYER), _blob(layer, blobs))
    if "model" not in layers or "adapter" in layers:
        raise _UnusableManifest(f"it has {'a LoRA adapter' if 'adapter' in layers else 'no GGUF file'}")
    projector = layers.get("projector")
    if problem := why_unusable(layers["model"], projector):
        raise _UnusableManifest(problem)
    template = layers["template"].name if "template" in layers else ""
    # A layer that `ollama create` takes from a file or another model says `from` where.
    inherited = {layer["mediaType"].removeprefix(_LAYER) for layer in listed if layer.get("from")}
    is_template_new = bool(template and inherited) and "template" not in inherited
    if template and not _is_chat_template(_text(layers["template"])):
        del layers["template"]
    adds_words = "template" in layers and _check_template(_text(layers["template"]), layers["model"])

    size_bytes = layers["model"].stat().st_size + (projector.stat().st_size if projector else 0)
    request, unapplied = _request_settings(layers)
    aliases = (name.removesuffix(":latest"),) if name.endswith(":latest") else ()
    spec = replace(file_spec(name, layers["model"], size_bytes, projector.name if projector else ""), request=request, aliases=aliases)
    # Ollama rewrites a manifest in place, which leaves its creation time, and its folder's time, alone.
    older = blobs.with_name(MANIFESTS[0]).joinpath(*path.parts[-MANIFEST_DEPTH - 1 :])
    named_at = min(path.lstat().st_ctime_ns, path.parent.stat().st_ctime_ns, *filter(None, map(created_ns, (path, older))))
    is_derived = path.parts[-MANIFEST_DEPTH - 1] in _OWN_HOSTS and any(layer.get("from") for layer in listed)
    return _Named(spec, unapplied, (is_derived, named_at), template, is_template_new, bool(inherited), adds_words)


def _manifest_for_llama_cpp(manifest: dict[str, Any], blobs: Path) -> dict[str, Any]:
    """Return the manifest itself, or from a list the one for llama.cpp, or else another for a GGUF file. Only pulled ones are on disk."""
    if "manifests" not in manifest:
        return manifest
    usable = [each for each in manifest["manifests"] if each.get("runner") != "mlx" and each.get("format") != "safetensors"]
    for each in sorted(usable, key=lambda each: each.get("runner") != "llamacpp"):
        with suppress(FileNotFoundError):
            return dict(each if each.get("layers") else json.loads(_text(_blob(each, blobs))))
    raise _UnusableManifest("it has no GGUF file")


def _check_template(template: str, model: Path) -> bool:
    """Return whether a TEMPLATE adds words to the template in the model's file. Raises _UnusableManifest if it has another format.

    Without a template in its file, the model takes no chats.
    """
    file_template = find_template(model).decode(errors="replace")
    if file_template and has_other_format(template, file_template):
        raise _UnusableManifest(_OWN_TEMPLATE)
    return bool(file_template) and has_own_words(template, file_template)


def _is_chat_template(template: str) -> bool:
    """Return whether a template does more than pass a prompt on, or fill in its middle."""
    is_plain = re.fullmatch(r"\s*(\{\{-?\s*\.Prompt\s*-?\}\}\s*)?", template) is not None
    return ".Messages" in template or not (is_plain or ".Suffix" in template)


def _request_settings(layers: Mapping[str, Path]) -> tuple[RequestSettings, list[str]]:
    """Return what a Modelfile's SYSTEM, MESSAGE and PARAMETER lines mean, and the names of the lines that are not applied."""
    unapplied = [setting for layer, setting in _UNAPPLIED_LAYERS.items() if layer in layers]
    defaults: dict[str, object] = {}
    parameters: dict[str, Any] = json.loads(_text(layers["params"])) if "params" in layers else {}
    for name, value in parameters.items():
        try:
            fields = option_fields(name, value)
            defaults |= RequestSettings(fields or {}).defaults
        except InvalidField:
            fields = None
        if fields is None:
            unapplied.append(name[:40])
    system = [_text(layers["system"])] if "system" in layers else []
    messages = json.loads(_text(layers["messages"])) if "messages" in layers else []
    system += [each["content"] for each in messages if each["role"] == "system"]  # templates want it first
    turns = tuple((str(each["role"]), str(each["content"])) for each in messages if each["role"] != "system")
    try:
        return RequestSettings(defaults, system="\n\n".join(system), messages=turns), unapplied
    except InvalidField:
        if not messages:
            raise InvalidField("SYSTEM", f"is longer than {MAX_CHARACTERS} characters") from None
    request, unapplied = _request_settings({layer: path for layer, path in layers.items() if layer != "messages"})
    return request, [*unapplied, f"MESSAGE beyond {MAX_CHARACTERS} characters"]


def _blob(listed: Mapping[str, Any], blobs: Path) -> Path:
    if (digest := _DIGEST.fullmatch(listed["digest"])) is None:
        raise ValueError
    return blobs / f"sha256-{digest[1]}"


def _text(path: Path) -> str:
    if not path.is_file():  # reading a pipe would block
        path.stat()
        raise ValueError
    with path.open("rb") as file:
        return file.read(MAX_TEXT_BYTES).decode()
