"""Add the models and groups that a coordinator distributes to a process's own catalogue, and decide which of them are mere data.

The cluster says what to serve, and each worker says how its machine runs it. An entry that is mere data cannot run a program, read a
secret, or read a file other than the one that its `path:` source names. The worker checks that path against its model folders, and
marks the model as confined, so that its downloads, its server and each load are held to the same limits.
"""

import json
import re
from collections.abc import Callable, Container, Iterable, Iterator
from dataclasses import replace
from functools import lru_cache
from typing import Final, NamedTuple

from roost.cluster import config_entries
from roost.cluster.catalogue import MAX_MODELS, Catalogue
from roost.cluster.config_entries import ConfigEntry
from roost.cluster.errors import InvalidField
from roost.cluster.model_spec import ModelSpec, engine_kind
from roost.cluster.models.builtin_models import EXTENDED, MARKER
from roost.cluster.models.groups import ModelGroup, check_nesting
from roost.cluster.models.hub_pin import COMMIT, pin_in
from roost.cluster.models.overrides import SET, check_override_is_data, split, with_override, without_names
from roost.cluster.models.sources import hub_file, is_hub_repository
from roost.cluster.models.toml_entries import base_model_of, is_override, read_adapter, read_group, read_model, with_preset
from roost.cluster.names import ModelNames, canonical_name, names_by_alias
from roost.cluster.values import Table

_SOURCE_KINDS: Final = ("hf", "https", "upload", "path", "quantize", "published")
_PLAIN_WORD: Final = re.compile(r"\w")  # a server would read a word that starts otherwise as a flag or a local path
_FIX: Final = "put it in a models.toml on the machine that runs it, or set ROOST_WORKER_CLUSTER_MODELS=trusted there"

Check = Callable[[ModelSpec], tuple[str, ...]]
"""Raises InvalidField to leave a distributed model out. Returns the folders that the model is confined to, if it is not trusted."""


class NotData(InvalidField):
    """A distributed entry has a setting that only a worker's own file may have."""

    def __init__(self, field: str, what: str) -> None:
        super().__init__(field, f"{what}, unless the entry is in a file; {'remove that argument, or ' if field == 'args' else ''}{_FIX}")


def check_is_data(spec: ModelSpec) -> None:
    """Raise NotData unless the entry is mere data. `spec` must lack what the worker's own `[presets]` add."""
    if not spec.base:  # an adapter's other settings are its base model's
        _check_launch(spec)
    if spec.source.partition(":")[0] not in _SOURCE_KINDS:
        raise NotData("source", "must be on the hub, at an https URL, uploaded or in a model folder")
    if spec.source.startswith("hf:"):
        file = hub_file(spec.source)
        if not all(map(_PLAIN_WORD.match, (*file.repository.split("/"), file.revision))):
            raise NotData("source", "must have names that start with a letter or digit")
    if spec.preset and spec.name.startswith(("-", "@")):
        raise NotData("name", "must not start with - or @")
    if spec.mmproj.startswith(("/", "~")) or ".." in spec.mmproj.split("/"):
        raise NotData("options.mmproj", "must stay in the model's folder")


def _check_launch(spec: ModelSpec) -> None:
    kind = engine_kind(spec.engine)
    if kind.data_options is None:
        raise NotData("engine", f"{spec.engine!r} is not allowed")
    for key in ("command", "stop_command"):
        if getattr(spec, key):
            raise NotData(key, "is not allowed")
    if options := spec.options.keys() - kind.data_options:
        raise NotData(f"options.{min(options)}", "is not allowed")
    if server := kind.code_from_files(spec):
        raise NotData("preset", f"{server} runs code that comes with a model, so it is not allowed")
    if flag := kind.free_argument(spec):
        raise NotData("args", f"{flag[:80]!r} is not allowed")


class NothingToOverride(InvalidField):
    """An entry has no source, and this process has found no model of its name."""

    def __init__(self, name: str) -> None:
        super().__init__("source", f"is missing, and no model named {name!r} was found")


class Overlay(NamedTuple):
    """A catalogue with distributed entries, and why each entry that it lacks was left out."""

    catalogue: Catalogue
    refusals: dict[str, InvalidField]


def overlay(own: Catalogue, entries: Iterable[ConfigEntry], *, is_builtin: bool, check: Check | None = None) -> Overlay:
    """Add `entries` to `own`. Its names win, unless it is the built-in catalogue. An entry without a source lies over a found model."""
    merge = _Merge(own, is_builtin=is_builtin, check=check)
    entries = list(entries)
    overrides = [entry for entry in entries if overrides_model(entry)]
    ranked = sorted((_rank(entry.kind, entry.settings_json), at, entry) for at, entry in enumerate(entries) if not overrides_model(entry))
    merge.add(entry for rank, _, entry in ranked if rank == 0)
    if is_builtin:
        merge.add_builtin(own, {entry.name for _, _, entry in ranked})
    merge.override(overrides)
    merge.add(entry for rank, _, entry in ranked if rank > 0)
    return Overlay(Catalogue(merge.specs.values(), merge.groups) if entries else own, merge.refusals)


def overrides_model(entry: ConfigEntry) -> bool:
    """Return whether an entry only has settings for a model that is defined elsewhere."""
    return entry.kind == config_entries.MODEL and _is_override(entry.name, entry.settings_json)


def names_sharing(entry: ConfigEntry) -> list[str]:
    """Return the other names of the model that an entry's settings lie over, as they were when it was written."""
    names = entry.details.get(config_entries.SHARED_WITH) if config_entries.SHARED_WITH in entry.details_json else None
    return list(map(str, names)) if isinstance(names, list) else []


@lru_cache(maxsize=2 * MAX_MODELS)
def _is_override(name: str, settings_json: str) -> bool:
    return is_override(name, json.loads(settings_json))


@lru_cache(maxsize=2 * MAX_MODELS)
def _rank(kind: str, settings_json: str) -> int:
    """Order the entries so that each follows those that it names: models, quantized models, adapters, groups."""
    settings = json.loads(settings_json)
    if kind == config_entries.GROUP:
        return 3
    if "base" in settings:
        return 2
    return 1 if str(settings.get("source")).startswith("quantize:") else 0


@lru_cache(maxsize=2 * MAX_MODELS)  # every change merges all entries again
def _read(name: str, settings_json: str, size_bytes: int, presets_json: str) -> tuple[ModelSpec, ModelSpec]:
    """Parse a model as it was distributed, and as this process runs it. `size_bytes` is that of its source, or 0."""
    settings: Table = json.loads(settings_json)
    spec = distributed = read_model(name, settings)
    if (local := with_preset(settings, json.loads(presets_json))) is not settings:
        spec = read_model(name, local)
    is_exact = spec.has_file and not is_hub_repository(spec.source)
    return distributed, replace(spec, size_bytes=spec.size_bytes or size_bytes) if is_exact else spec


@lru_cache(maxsize=2 * MAX_MODELS)
def _read_confined(name: str, settings_json: str, size_bytes: int, presets_json: str, folders: tuple[str, ...]) -> ModelSpec:
    return replace(_read(name, settings_json, size_bytes, presets_json)[1], confined_to=folders)


def _with_pin(spec: ModelSpec, details_json: str) -> ModelSpec:
    return replace(spec, hub_pin=pin_in(json.loads(details_json)))


def builtin_beside(builtin: Catalogue, claimed: set[str]) -> Iterator[ModelSpec]:
    """Yield the default models whose names are free, and the marker of such a list. A replaced model takes its quantizations along."""
    marker = () if EXTENDED in builtin else (MARKER,)
    for spec in (*builtin, *marker):
        if claimed.isdisjoint((spec.name, *(spec.quantized_from or ())[:1])):
            variants = tuple(each for each in spec.variants if claimed.isdisjoint((each.name, *each.aliases)))
            yield replace(spec, aliases=tuple(alias for alias in spec.aliases if alias not in claimed), variants=variants)


class _Merge:
    def __init__(self, own: Catalogue, *, is_builtin: bool, check: Check | None) -> None:
        self.specs = {} if is_builtin else {spec.name: spec for spec in own}
        self.groups: dict[str, ModelGroup] = dict(own.groups)
        self.refusals: dict[str, InvalidField] = {}
        self._aliases = names_by_alias(ModelNames(spec.name, spec.other_names) for spec in self.specs.values())
        self._variants = sum(len(spec.variants) for spec in self.specs.values())
        self._own = {*self.specs, *self.groups}
        self._presets_json = json.dumps(dict(own.presets))
        self._check: Check = check or (lambda _: ())

    def add(self, entries: Iterable[ConfigEntry]) -> None:
        for entry in entries:
            if entry.name not in self._own:
                try:
                    self._add(entry)
                except InvalidField as error:
                    self.refusals[entry.name] = error

    def override(self, entries: Iterable[ConfigEntry]) -> None:
        """Lay entries without a source over the found and built-in models. A variant's come last, since its model's may define it."""
        for entry in sorted(entries, key=lambda each: each.name not in self.specs):
            try:
                if heir := self._heir_of(entry):
                    self._override(heir, split(entry.settings)[1])
                else:
                    self._override(entry.name, entry.settings)
            except InvalidField as error:
                self.refusals[entry.name] = error

    def _heir_of(self, entry: ConfigEntry) -> str:
        """Return a remaining name of the file that an entry's settings were for, if the entry's own name has gone. Else return ""."""
        if not self._is_free(entry.name):
            return ""
        return next((name for name in names_sharing(entry) if name in self.specs and self.specs[name].is_found), "")

    def _override(self, name: str, settings: Table) -> None:
        found = self.specs.get(canonical_name(name, self.specs, self._aliases))
        if found is None:
            raise NothingToOverride(name)
        if not (found.is_found or found.is_builtin):
            raise InvalidField("name", f"{name!r} is a name of {found.name}, which has an entry of its own; change that")
        check_override_is_data(found, settings)
        spec = with_override(found, name, settings, SET)
        taken = {each for each in spec.other_names if each not in found.other_names and not self._is_free(each)}
        usable = without_names(spec, taken)
        self._check_other_names(usable, found.other_names)
        self._variants -= len(found.variants)
        self._put(usable)
        for other in sorted(taken):  # a model of this name may have appeared since, which must not cost the other settings
            self._check_free(other, "aliases")

    def add_builtin(self, builtin: Catalogue, claimed: set[str]) -> None:
        """Add the built-in models whose names are free."""
        for spec in builtin_beside(builtin, claimed | self.specs.keys() | self._aliases.keys()):
            self._put(spec)

    def _add(self, entry: ConfigEntry) -> None:
        if len(self.specs) + len(self.groups) + self._variants >= MAX_MODELS:
            raise InvalidField("name", f"would exceed the limit of {MAX_MODELS} models")
        self._check_free(entry.name, "name")
        if entry.kind == config_entries.GROUP:
            groups = {**self.groups, entry.name: read_group(entry.name, entry.settings)}
            for name, group in groups.items():  # it may also enlarge a group that names it
                if name == entry.name or entry.name in group.models:
                    check_nesting(name, groups, "models")
            self.groups = groups
        else:
            self._add_model(entry)

    def _add_model(self, entry: ConfigEntry) -> None:
        if _rank(entry.kind, entry.settings_json) == 2:
            base = base_model_of(entry.settings, self.specs, self._aliases, [each.name for each in self.specs.values() if each.base])
            spec = read_adapter(entry.name, entry.settings, base)
            spec = replace(spec, confined_to=self._check(spec))
        else:
            size_bytes = 0 if entry.details_json == "{}" else entry.details.get("size_bytes", 0)
            distributed, spec = _read(entry.name, entry.settings_json, size_bytes, self._presets_json)
            if folders := self._check(distributed):
                spec = _read_confined(entry.name, entry.settings_json, size_bytes, self._presets_json, folders)
        if COMMIT in entry.details_json and spec.source.startswith("hf:") and not (spec.sha256 or spec.base):
            spec = _with_pin(spec, entry.details_json)
        self._check_other_names(spec)
        if len(self.specs) + len(self.groups) + self._variants + len(spec.variants) >= MAX_MODELS:
            raise InvalidField("variants", f"would exceed the limit of {MAX_MODELS} models")
        if spec.quantized_from:
            origin = self.specs.get(spec.quantized_from[0])
            if origin is None or not origin.has_file or origin.quantized_from:
                raise InvalidField("source", f"quantizes {spec.quantized_from[0]!r}, which is not a model with a GGUF file of its own")
        if spec.base:
            self.specs[spec.base] = replace(self.specs[spec.base], has_adapters=True)
        self._put(spec)

    def _check_other_names(self, spec: ModelSpec, held: Container[str] = ()) -> None:
        for at, alias in enumerate(spec.other_names):
            if alias not in held:
                self._check_free(alias, "aliases")
            if alias in (spec.name, *spec.other_names[:at]):
                raise InvalidField("aliases", f"has {alias!r} twice, or it is already one of the model's names")

    def _is_free(self, name: str) -> bool:
        return not (name in self.specs or name in self.groups or name in self._aliases)

    def _check_free(self, name: str, field: str) -> None:
        if not self._is_free(name):
            raise InvalidField(field, f"{name!r} is already a name of {self._aliases.get(name, name)}")

    def _put(self, spec: ModelSpec) -> None:
        self.specs[spec.name] = spec
        self._variants += len(spec.variants)
        self._aliases.update(names_by_alias([ModelNames(spec.name, spec.other_names)]))
