"""Lay settings over a model that has no entry of its own: one in a folder or another program's store, an adopted or a built-in one.

An override is a model's table without a source. Under a variant's name, `request` and `aliases` are the variant's, and the other settings
belong to the model whose process it shares.
"""

from collections.abc import Container, Iterator
from dataclasses import fields, replace
from typing import Any, Final

from roost.cluster.errors import InvalidField
from roost.cluster.model_spec import MAX_CONTEXT_TOKENS, ModelSpec, engine_kind
from roost.cluster.models.options import unknown_key
from roost.cluster.models.request_settings import ModelVariant
from roost.cluster.models.toml_entries import check_table, normalized_model, read_model
from roost.cluster.values import Table

Key = tuple[str, ...]
IN_FILE, SET, FOUND = "models.toml", "set", "found"  # where a setting comes from
_OF_ONE_NAME: Final = ("request", "aliases", "variants")


def table_of(spec: ModelSpec, name: str) -> dict[str, Any]:
    """Return the table of a model under one of its names, without its variants, its command and the settings that have their default."""
    own = _variant_of(spec, name)
    limits = {
        "context_tokens": 0 if spec.grows_context else spec.context_tokens,
        "parallel": 0 if spec.slot_limit or spec.is_exact else spec.max_parallel,
        "max_tokens": 0 if spec.max_tokens in (spec.context_tokens, MAX_CONTEXT_TOKENS) else spec.max_tokens,
        "default_max_tokens": spec.default_max_tokens,
    }
    request = {
        "system": own.request.system,
        "defaults": dict(own.request.defaults),
        "forced": dict(own.request.forced),
        "removed": list(own.request.removed),
    }
    table = {
        "source": spec.source,
        "engine": spec.engine,
        "exact": spec.is_exact,
        "size": spec.size_bytes,
        "sha256": spec.sha256,
        "aliases": list(own.aliases),
        "workers": list(spec.workers),
        "idle_unload_s": "never" if spec.stays_when_idle else spec.idle_unload_s,
        "cold_start_worth_s": spec.cold_start_worth_s,
        "min_copies": spec.copies.at_least,
        "max_copies": spec.copies.at_most,
        "keep_warm": list(spec.copies.keep_warm),
        "limits": without_empty(limits),
        "options": dict(spec.options),
        "request": without_empty(request),
    }
    return without_empty(table) | ({} if spec.gpus is None or spec.is_exact else {"gpus": spec.gpus})


def with_override(spec: ModelSpec, name: str, override: Table, origin: str) -> ModelSpec:
    """Return a model with the settings that were given for one of its names. Aliases are added. Raises InvalidField."""
    if spec.base:
        raise InvalidField("name", f"{name!r} is an adapter; change its base model, {spec.base}")
    override = normalized_model(override)
    own, table = _variant_of(spec, name), table_of(spec, name)
    before = read_model(spec.name, table)
    after = read_overridden(spec.name, table, override)
    shared = [each.name for each in fields(ModelSpec) if each.name not in _OF_ONE_NAME]
    changed = {each: getattr(after, each) for each in shared if getattr(after, each) != getattr(before, each)}
    origins = {(own.name if key[0] in _OF_ONE_NAME else "", *key): origin for key, _ in flattened(override)}
    chosen = (*spec.chosen_aliases, *(after.aliases if "aliases" in override else ()))
    spec = replace(spec, **changed, origins={**spec.origins, **origins}, chosen_aliases=chosen)

    request = replace(after.request, messages=own.request.messages)
    aliases = tuple(dict.fromkeys((*own.aliases, *after.aliases)))
    if own.name == spec.name:
        spec = replace(spec, request=request, aliases=aliases)
    else:
        spec = replace(spec, variants=tuple(ModelVariant(own.name, request, aliases) if each is own else each for each in spec.variants))
    for variant in after.variants:
        settings = dict(check_table(override["variants"][variant.name], "variants"))
        settings.pop("aliases", None)
        if spec.variant(variant.name) is None:
            spec = replace(spec, variants=(*spec.variants, ModelVariant(variant.name, variant.request)))
        spec = with_override(spec, variant.name, without_empty({"request": settings, "aliases": list(variant.aliases)}), origin)
    return spec


def read_overridden(name: str, table: Table, override: Table) -> ModelSpec:
    """Parse a model's table with settings over it. An empty `options.mmproj` removes its projector. Raises InvalidField."""
    merged = _merged(table, override)
    options = check_table(merged.get("options", {}), "options")
    return read_model(name, merged | {"options": {key: value for key, value in options.items() if (key, value) != ("mmproj", "")}})


def split(override: Table) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the settings that belong to one name, and those that all names of a model share."""
    own = {key: value for key, value in override.items() if key in ("request", "aliases")}
    return own, {key: value for key, value in override.items() if key not in own}


def pruned(table: Table) -> dict[str, Any]:
    """Return a table without the empty tables in it, except a variant's."""
    inner = {key: pruned(value) if isinstance(value, dict) and key != "variants" else value for key, value in table.items()}
    return {key: value for key, value in inner.items() if value != {}}


def without_names(spec: ModelSpec, taken: Container[str]) -> ModelSpec:
    """Return a model without those of its aliases and variants whose names are taken."""

    def free(aliases: tuple[str, ...]) -> tuple[str, ...]:
        return tuple(alias for alias in aliases if alias not in taken)

    variants = tuple(replace(each, aliases=free(each.aliases)) for each in spec.variants if each.name not in taken)
    return replace(spec, aliases=free(spec.aliases), variants=variants)


def check_override_is_data(spec: ModelSpec, override: Table) -> None:
    """Raise InvalidField for an option that could run a program, or read a secret or a file outside the model's folder."""
    kind = engine_kind(spec.engine)
    allowed = kind.data_options or frozenset()
    for key, value in check_table(normalized_model(override).get("options", {}), "options").items():
        if kind.options.keys().isdisjoint((key, f"{key.partition('.')[0]}.*")):  # a models.toml could not have it either
            raise InvalidField(f"options.{key}", unknown_key(f"an option of the {spec.engine} engine", key, kind.options))
        leaves_folder = key == "mmproj" and (str(value).startswith(("/", "~")) or ".." in str(value).split("/"))
        if key not in allowed or leaves_folder:
            raise InvalidField(f"options.{key}", "can have this value only in a models.toml")


def settings_of(spec: ModelSpec, name: str, origin: str) -> Iterator[tuple[str, object, str]]:
    """Yield the key, value and origin of each setting that can hold no secret. `origin` is that of the model itself."""
    allowed, own_name = engine_kind(spec.engine).data_options or frozenset(), _variant_of(spec, name).name
    for key, value in flattened(table_of(spec, name)):
        is_private = key[0] == "options" and key[1] not in (*allowed, "draft")
        if key[0] not in ("source", "engine", "size") and not is_private:
            yield ".".join(key), value, spec.origins.get((own_name if key[0] in _OF_ONE_NAME else "", *key), origin)


def flattened(table: Table, outer: Key = ()) -> Iterator[tuple[Key, object]]:
    """Yield each value of nested tables with its path."""
    for key, value in table.items():
        if isinstance(value, dict):
            yield from flattened(value, (*outer, key))
        else:
            yield (*outer, key), value


def _variant_of(spec: ModelSpec, name: str) -> ModelVariant:
    return spec.variant(name) or ModelVariant(spec.name, spec.request, spec.aliases)


def without_empty(table: Table) -> dict[str, Any]:
    return {key: value for key, value in table.items() if value}


def _merged(lower: Table, upper: Table) -> dict[str, Any]:
    merged = dict(lower)
    for key, value in upper.items():
        below = merged.get(key)
        merged[key] = _merged(below, value) if isinstance(below, dict) and isinstance(value, dict) else value
    return merged
