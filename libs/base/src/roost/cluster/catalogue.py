"""The model catalogue: each model's engine, source, size and limits.

`parse_catalogue` parses the text of a `models.toml`. Every error names the file and line.
"""

import re
import tomllib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import replace
from importlib.resources import files
from typing import Any, Final

from roost.cluster.errors import InvalidField, UnknownModel
from roost.cluster.model_spec import ModelSpec
from roost.cluster.models.groups import GROUP, ModelGroup, check_nesting
from roost.cluster.models.overrides import read_overridden
from roost.cluster.models.replica_bounds import NO_REPLICA_BOUNDS
from roost.cluster.models.toml_entries import (
    base_model_of,
    check_keys,
    check_table,
    is_override,
    normalized_group,
    normalized_model,
    read_adapter,
    read_group,
    read_model,
    read_preset,
    with_preset,
)
from roost.cluster.models.toml_lines import Path, TomlLines
from roost.cluster.names import ModelNames, canonical_name, check_model_name, names_by_alias, nearest_names
from roost.cluster.setting_names import with_setting_names
from roost.cluster.values import Table, table
from roost.cluster.worker_state import CatalogueModel

__all__ = ["Catalogue", "CatalogueError", "CatalogueModel", "LiveCatalogue", "ModelSpec", "default_catalogue_text", "parse_catalogue"]

MAX_MODELS: Final = 10_000  # a longer listing would not fit in one gRPC message
MAX_CATALOGUE_CHARACTERS: Final = 4 * 1024 * 1024  # about 400 characters per model

_TABLES: Final = ("models", "groups", "presets", "folders")
_TOML_LINE: Final = re.compile(r"\s*\(at line (\d+), column \d+\)")


class CatalogueError(ValueError):
    """A models.toml is invalid. The message has the form "ORIGIN line N: KEY: PROBLEM"."""

    def __init__(self, origin: str, line: int, problem: str) -> None:
        super().__init__(f"{origin} line {line}: {problem}")
        self.origin = origin
        self.line = line
        self.problem = problem


class Catalogue:
    """The configured models: an immutable set of model specs with unique names and aliases, and its `groups`.

    One that was parsed from a file also has the file's `presets` and `folders`, and its `tables` by kind ("model" or "group") and name.
    `overrides` are its tables without a source, which lie over the models of those folders.
    """

    presets: Mapping[str, Table] = frozendict()
    tables: Mapping[tuple[str, str], Table] = frozendict()
    overrides: Mapping[str, Table] = frozendict()
    folders: tuple[str, ...] = ()  # whose GGUF files are served too
    retired: AbstractSet[str] = frozenset()  # removed models that only finish their requests

    def __init__(self, specs: Iterable[ModelSpec] = (), groups: Mapping[str, ModelGroup] = frozendict()) -> None:
        """Validate and index the model specs. Raises InvalidField, whose field names the model and its bad key as "NAME.KEY"."""
        self._specs: dict[str, ModelSpec] = {}
        for spec in specs:
            if spec.name in self._specs:
                raise InvalidField(f"{spec.name}.name", "is listed twice")
            self._specs[spec.name] = spec
        self._aliases = names_by_alias(ModelNames(spec.name, spec.other_names) for spec in self._specs.values())
        self._reported: dict[str, tuple[ModelSpec, tuple[CatalogueModel, ...]]] = {}
        for spec in self._specs.values():
            self._check_base(spec)
            self._check_aliases(spec)
        if (count := sum(1 + len(spec.variants) for spec in self._specs.values()) + len(groups)) > MAX_MODELS:
            raise InvalidField("models", f"lists {count} models; at most {MAX_MODELS} are allowed")
        self.groups = groups
        for name in groups:  # their models may be on other workers
            if check_model_name(name, name) in self._specs or name in self._aliases:
                raise InvalidField(name, f"is already a name of the model {self.resolve_alias(name)}; give the group another name")

    @property
    def all_names(self) -> frozenset[str]:
        """The names of the models and groups, and the aliases."""
        return frozenset((*self._specs, *self._aliases, *self.groups))

    def _check_base(self, spec: ModelSpec) -> None:
        if spec.quantized_from is None:
            return
        base = self._specs.get(spec.quantized_from[0])
        if base is None:
            nearest = nearest_names(spec.quantized_from[0], self._specs)
            hint = f"; did you mean {', '.join(nearest)}?" if nearest else ""
            raise InvalidField(f"{spec.name}.source", f"quantizes {spec.quantized_from[0]!r}, which is not listed{hint}")
        if not base.has_file or base.quantized_from is not None:
            raise InvalidField(f"{spec.name}.source", f"quantizes {base.name!r}, which has no GGUF file of its own")

    def _check_aliases(self, spec: ModelSpec) -> None:
        for alias in spec.other_names:
            other, key = self._aliases[alias], "aliases" if alias in spec.aliases else "variants"
            if alias in self._specs:
                raise InvalidField(f"{spec.name}.{key}", f"has {alias!r}, which is the name of a model")
            if other != spec.name or spec.other_names.count(alias) > 1:
                raise InvalidField(f"{spec.name}.{key}", f"has {alias!r}, which is already an alias of {other}")

    def get(self, name: str) -> ModelSpec:
        """Return the spec for a model name or alias. Raises UnknownModel, with similar names."""
        spec = self._specs.get(name) or self._specs.get(self.resolve_alias(name))
        if spec is None:
            shown = [each for each in self._specs.values() if not (each.is_builtin and each.is_simulated)]
            names = [one for each in shown for one in (each.name, *each.other_names)]
            raise UnknownModel(name, self.groups[name].models if name in self.groups else nearest_names(name, names))
        return spec

    def changed(self, change: Callable[[ModelSpec], ModelSpec]) -> Catalogue:
        """Return a catalogue with `change` applied to each model, or this one if that changes none."""
        specs = [change(spec) for spec in self._specs.values()]
        return self if all(spec is self._specs[spec.name] for spec in specs) else Catalogue(specs, self.groups)

    def resolve_alias(self, name: str) -> str:
        """Return the canonical name for an alias. Any other name is returned unchanged."""
        return canonical_name(name, self._specs, self._aliases)

    def adapters_of(self, base: str) -> list[ModelSpec]:
        """Return the catalogue entries of the LoRA adapters whose base model is named `base`."""
        return [spec for spec in self._specs.values() if spec.base == base]

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(sorted(self._specs))

    def __iter__(self) -> Iterator[ModelSpec]:
        return iter(self._specs[name] for name in self.names)

    def __len__(self) -> int:
        return len(self._specs)

    def __contains__(self, name: object) -> bool:
        return name in self._specs

    def catalogue_models(self, wall_s: float = 0.0) -> tuple[CatalogueModel, ...]:
        """Return the models' settings in the form that schedulers use, sorted by name.

        A minimum replica count that follows a cron schedule takes its value at Unix time `wall_s`. A GGUF model with no configured size or
        replica limits is left out, because schedulers learn of it from the workers.
        """
        known = (spec for spec in self if spec.size_bytes or not spec.has_file or spec.copies != NO_REPLICA_BOUNDS)
        models = (model for spec in known for model in spec.with_variants(spec.to_catalogue_model(wall_s)))
        return self.with_groups(tuple(sorted(models, key=lambda model: model.name)))

    def with_groups(self, models: tuple[CatalogueModel, ...]) -> tuple[CatalogueModel, ...]:
        """Add the groups to a list of models that is sorted by name."""
        names = {model.name for model in models} if self.groups else ()  # a group may have replaced a model since the list was begun
        entries = [CatalogueModel(name, GROUP, 0, group=group) for name, group in self.groups.items() if name not in names]
        return tuple(sorted((*models, *entries), key=lambda model: model.name)) if entries else models

    def as_reported(self, load_s: Callable[[str], float]) -> Iterator[CatalogueModel]:
        """Yield the model list for a worker's state report, sorted by name. `load_s` maps each model to its expected load seconds.

        Entries are cached, so that 1,000 simulated workers share them; building 2 million separate entries took 30 s and gigabytes.
        """
        rows = [(name, name, 0) for name in self._specs]
        rows += [(each.name, spec.name, at) for spec in self._specs.values() for at, each in enumerate(spec.variants, 1)]
        for name, model, at in sorted(rows):
            if (spec := self._specs.get(model)) is not None and self._offers(model):
                yield from (entry for entry in self._reported_entries(spec, load_s(model))[at : at + 1] if entry.name == name)

    def _offers(self, _: str) -> bool:
        return True

    def _findings(self, _: ModelSpec) -> Mapping[str, Any]:
        return {}

    def _reported_entries(self, spec: ModelSpec, load_time_s: float) -> tuple[CatalogueModel, ...]:
        cached_spec, entries = self._reported.get(spec.name, (None, ()))
        tokens = self._reported_context(spec)
        if cached_spec is not spec or entries[0].load_time_s != load_time_s or entries[0].context_tokens != tokens:
            entry = replace(spec.to_catalogue_model(), load_time_s=load_time_s, context_tokens=tokens, **self._findings(spec))
            self._reported[spec.name] = spec, (entries := tuple(spec.with_variants(entry)))
        return entries

    def _reported_context(self, spec: ModelSpec) -> int:
        return spec.context_limit

    def __repr__(self) -> str:
        return f"<Catalogue {len(self)} models, {sum(spec.is_simulated for spec in self)} simulated>"


class LiveCatalogue(Catalogue):
    """A worker's models as they would run now. Unlike a Catalogue, it changes, one model at a time."""

    def __init__(self, catalogue: Iterable[ModelSpec] = ()) -> None:
        super().__init__(catalogue, catalogue.groups if isinstance(catalogue, Catalogue) else {})
        self._server_contexts: dict[str, tuple[str, int]] = {}  # by name: the source, and the length that its server advertises
        self.retired: set[str] = set()
        self.cannot_run: Callable[[ModelSpec], bool] = lambda _: False
        self.why_too_large: Callable[[ModelSpec], str] = lambda _: ""
        self.file_findings: Callable[[ModelSpec], Mapping[str, Any]] = lambda _: {}  # fields of CatalogueModel
        self.withheld: frozenset[str] = frozenset()  # models that this worker does not offer, because another worker owns their server

    def put(self, spec: ModelSpec) -> None:
        """Add or replace a model."""
        self._specs[spec.name] = spec
        self._reported.pop(spec.name, None)

    def remove(self, name: str) -> None:
        """Drop a model."""
        del self._specs[name]
        self._server_contexts.pop(name, None)
        self._reported.pop(name, None)
        self.retired.discard(name)

    def set_names(self, entries: Catalogue) -> None:
        """Take the aliases and groups of `entries`. The models that it lacks become `retired`."""
        self.retired = self._specs.keys() - entries._specs.keys()  # noqa: SLF001
        self._aliases = entries._aliases  # noqa: SLF001
        self.groups = {name: group for name, group in entries.groups.items() if name not in self.retired}

    def _offers(self, name: str) -> bool:
        return name not in self.withheld and name not in self.retired

    def _findings(self, spec: ModelSpec) -> Mapping[str, Any]:
        return {"cannot_run": self.cannot_run(spec), "why_too_large": self.why_too_large(spec), **self.file_findings(spec)}

    def set_server_context(self, spec: ModelSpec, tokens: int) -> bool:
        """Record the context length that a model's external server advertises. Return whether the worker's model list changed.

        The length is for display only: the spec keeps no limit, because the server enforces its own.
        """
        if spec.auto_size is not None and spec.auto_size.size_bytes:  # it can grow
            return False
        if spec.context_tokens or spec.name not in self or self._server_context(spec) == tokens:
            return False
        self._server_contexts[spec.name] = spec.source, tokens
        return True

    def _server_context(self, spec: ModelSpec) -> int:
        source, tokens = self._server_contexts.get(spec.name, ("", 0))
        return tokens if source == spec.source else 0

    def _reported_context(self, spec: ModelSpec) -> int:
        base = self._specs.get(spec.base, spec)
        if base.auto_size is not None:
            return base.auto_size.reachable_tokens
        return spec.context_limit or base.context_limit or self._server_context(base)


def check_listed(names: Iterable[str], known: Collection[str], field: str) -> None:
    """Raise InvalidField for `field` if one of the model names is not among the `known` ones."""
    for name in names:
        if name not in known:
            nearest = nearest_names(name, known)
            raise InvalidField(field, f"has {name!r}, which is not listed; {f'did you mean {nearest[0]}?' if nearest else 'add its entry'}")


def parse_catalogue(text: str, origin: str) -> Catalogue:
    """Parse the text of a models.toml. `origin` names the file in errors. Raises CatalogueError for the first mistake."""
    document = _parse_toml(text, origin)
    lines = TomlLines(text)
    specs: list[ModelSpec] = []
    groups: dict[str, ModelGroup] = {}
    path: Path = ()
    try:
        document = with_setting_names(document, _TABLES)
        check_keys(document, _TABLES, "a table of a model catalogue")
        folders = _folders(document.get("folders", []))
        path, presets = ("presets",), {}
        for name, entry in check_table(document.get("presets", {}), "").items():
            path = ("presets", name)
            presets[name] = read_preset(name, check_table(entry, ""))
        path = ("models",)
        entries = dict(check_table(document.get("models", {}), ""))
        models: dict[str, ModelSpec] = {}
        adapters: dict[str, Table] = {}
        overrides: dict[str, Table] = {}
        for name, entry in list(entries.items()):
            path = ("models", name)
            entries[name] = normal = normalized_model(check_table(entry, ""))
            if is_override(name, normal):
                overrides[name] = _checked_override(name, table(entries.pop(name)), has_folders=bool(folders))
            elif isinstance(normal.get("base", {}), dict):  # a table is part of an unquoted name such as "llama.base"
                models[name] = read_model(name, with_preset(normal, presets))
            else:
                adapters[name] = normal
        by_alias = names_by_alias(models.values())
        for name, adapter in adapters.items():
            path = ("models", name)
            base = base_model_of(adapter, models, by_alias, adapters)
            specs.append(read_adapter(name, adapter, base))
            models[base.name] = base if base.has_adapters else replace(base, has_adapters=True)
        path, specs = ("models",), [*models.values(), *specs]
        catalogue = Catalogue(specs)
        path = ("groups",)
        group_tables = dict(check_table(document.get("groups", {}), ""))
        for name, entry in group_tables.items():
            path = ("groups", name)
            groups[name] = read_group(name, check_table(entry, ""))
            group_tables[name] = normalized_group(table(entry))
        path = ("groups",)
        catalogue = Catalogue(specs, groups) if groups else catalogue
        for name, group in groups.items():
            check_listed(() if folders else group.models, catalogue.all_names, f"{name}.models")  # a folder's models come and go
            check_nesting(name, groups, f"{name}.models")
    except InvalidField as error:
        names: dict[tuple[str, ...], list[str]] = {("models",): [spec.name for spec in specs], ("groups",): list(groups)}
        at = (*path, *_key_path(error.field, names.get(path, [])))
        raise CatalogueError(origin, lines.line_of(at), f"{'.'.join(at)}: {error.problem}") from error
    tables = (("model", entries), ("group", group_tables))
    catalogue.presets, catalogue.tables = presets, {(kind, name): table(each[name]) for kind, each in tables for name in each}
    catalogue.folders, catalogue.overrides = folders, overrides
    return catalogue


def _checked_override(name: str, override: Table, *, has_folders: bool) -> Table:
    """Return the settings for a model in a folder, after trying them on a GGUF file. Raises InvalidField."""
    read_overridden(name, {"source": "path:model.gguf"}, override)
    if not has_folders:
        raise InvalidField("source", 'is missing; to change a model that is in a folder, list that folder first: folders = ["PATH"]')
    return override


def _folders(given: object) -> tuple[str, ...]:
    folders = [given] if isinstance(given, str) else given
    if not isinstance(folders, list) or not all(isinstance(each, str) and each.strip() and each.isprintable() for each in folders):
        raise InvalidField("folders", f'must be a list of paths, such as ["~/.ollama/models"] (got {given!r:.80})')
    return tuple(folders)


def _key_path(key: str, names: Iterable[str]) -> Path:
    """Split a key such as "limits.parallel" or "NAME.source" into its path. A model name may itself contain dots."""
    for name in names:
        if key == name or key.startswith(f"{name}."):
            return (name, *key[len(name) :].split(".")[1:])
    return tuple(part for part in key.split(".") if part)


def _parse_toml(text: str, origin: str) -> Table:
    if len(text) > MAX_CATALOGUE_CHARACTERS:
        raise CatalogueError(origin, 1, f"has {len(text)} characters; at most {MAX_CATALOGUE_CHARACTERS} are allowed")
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        found = _TOML_LINE.search(str(error))
        line = int(found[1]) if found else max(1, len(text.splitlines()))
        problem = _TOML_LINE.sub("", str(error))
        raise CatalogueError(origin, line, f"is not valid TOML: {problem}") from error
    except (ValueError, RecursionError) as error:
        raise CatalogueError(origin, 1, "has a number with thousands of digits, or values that are nested too deeply") from error


def default_catalogue_text() -> str:
    """Return the text of the built-in models.toml, which lists real (not simulated) models."""
    return files("roost.cluster").joinpath("models.toml").read_text(encoding="utf-8")
