"""Compare two entries of one model, in the keys of models.toml."""

import json
from dataclasses import fields, replace
from typing import Final, NamedTuple

from roost.cluster.model_spec import MAX_CONTEXT_TOKENS, ModelSpec
from roost.cluster.redaction import value_without_secrets

# These need no restart.
LIVE_SETTINGS: Final = (
    "aliases",
    "copies",
    "idle_unload_s",
    "cold_start_worth_s",
    "workers",
    "has_adapters",
    "request",
    "variants",
    "is_builtin",
    "stays_when_idle",
    "is_found",
    "origins",
    "chosen_aliases",
)
_KEYS: Final = {
    "size_bytes": "size",
    "context_tokens": "limits.context_tokens",
    "grows_context": "limits.context_tokens",
    "default_max_tokens": "limits.default_max_tokens",
    "max_tokens": "limits.max_tokens",
    "max_parallel": "limits.parallel",
    "slot_limit": "limits.parallel",
    "is_exact": "exact",
    "confined_to": "the folders that it may use",
}
_NOT_COMPARED: Final = (*LIVE_SETTINGS, "options", "can_think", "template_lacks_tools", "spare_tokens", "hub_pin", "hub_name")
_COMPARED: Final = tuple(each.name for each in fields(ModelSpec) if each.name not in _NOT_COMPARED)
MAX_VALUE_CHARACTERS: Final = 200


class SettingChange(NamedTuple):
    """A setting with its old and new value. None is not set."""

    key: str
    old: object
    new: object


def differences(old: ModelSpec, new: ModelSpec) -> list[SettingChange]:
    """Return the differences that a running server cannot take on."""
    if old is new:
        return []
    found = {
        _KEYS.get(name, name): (_value(old, name), _value(new, name)) for name in _COMPARED if getattr(old, name) != getattr(new, name)
    }
    for name in sorted({*old.options, *new.options}):
        if old.options.get(name) != new.options.get(name):
            found[f"options.{name}"] = old.options.get(name), new.options.get(name)
    if "limits.context_tokens" in found and all(each.max_tokens in (each.context_tokens, MAX_CONTEXT_TOKENS) for each in (old, new)):
        found.pop("limits.max_tokens", None)  # it has only followed the context
    if _has_size_of_file(old) and _has_size_of_file(new):
        found.pop("size", None)  # the file's version says whether the server has its content
    return [SettingChange(key, *values) for key, values in found.items()]


def _has_size_of_file(spec: ModelSpec) -> bool:
    return spec.is_found and spec.has_file and ("", "size") not in spec.origins


def _value(spec: ModelSpec, name: str) -> object:
    if name in ("context_tokens", "grows_context"):
        return None if spec.grows_context else spec.context_tokens
    if name in ("max_parallel", "slot_limit"):
        return None if spec.slot_limit else spec.max_parallel
    value = getattr(spec, name)
    return value if name == "gpus" else value or None


def with_live_settings(spec: ModelSpec, source: ModelSpec) -> ModelSpec:
    """Return `spec` with those settings of `source` that need no restart."""
    return replace(spec, **{name: getattr(source, name) for name in LIVE_SETTINGS})


def describe(difference: SettingChange) -> str:
    """Describe a difference for the history. Only numbers are quoted, since a command or a variable may have a secret."""
    key, old, new = difference
    if all(isinstance(each, int | float | None) for each in (old, new)):
        return f"{key} from {_text(old)} to {_text(new)}"
    return key


def previous_value(difference: SettingChange) -> str:
    """Say what a setting was, for the operator who has changed it."""
    return f"{difference.key} was {_text(value_without_secrets(difference.old, difference.key))}"


def _text(value: object) -> str:
    text = "unset" if value is None else json.dumps(value, ensure_ascii=False)
    return text if len(text) <= MAX_VALUE_CHARACTERS else f"{text[:MAX_VALUE_CHARACTERS]}..."
