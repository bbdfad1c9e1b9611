"""Convert the `filters` of a llama-swap model into request settings and variants. No IO."""

import re
from typing import Any

from roost.cli.llama_swap.document import as_section
from roost.cli.llama_swap.macros import MacroScope
from roost.cluster.errors import InvalidField
from roost.cluster.models.request_settings import RequestSettings

Table = dict[str, Any]


class FilterConversion:
    """`request` is for the model's own name, `variants` has its other names, and `notes` says what was left out. Raises InvalidField."""

    def __init__(self, name: str, given: object, scope: MacroScope) -> None:
        self._scope = scope
        self.notes: list[str] = []
        filters = as_section(given, "filters")
        stripped = scope.expand(filters.get("stripParams", filters.get("strip_params")), "filters.stripParams")
        self._removed = [each for each in re.split(r"\s*,\s*", stripped.strip()) if each and self._is_allowed(removed=(each,))]
        common = self._parameters(filters.get("setParams"), "filters.setParams")
        by_name = {
            scope.expand(key, "filters.setParamsByID"): self._parameters(value, "filters.setParamsByID")
            for key, value in as_section(filters.get("setParamsByID"), "filters.setParamsByID").items()
        }
        self.common = self._settings(common)  # for an alias without parameters of its own
        self.request = self._settings(common, by_name.pop(name, {}))
        self.variants = {key: self._settings(common, own) for key, own in by_name.items()}
        known = ("stripParams", "strip_params", "setParams", "setParamsByID")
        self.notes += [f"filters.{key}: not carried over" for key in filters if key not in known]

    def _parameters(self, given: object, key: str) -> Table:
        return dict(as_section(self._scope.expand_value(given, key), key))

    def _settings(self, *layers: Table) -> Table:
        """Merge parameters, of which the later win. A name that ends in "?" is a default, and one with dots leads into an object."""
        tables: dict[str, Table] = {"defaults": {}, "forced": {}}
        for key, value in (item for layer in layers for item in layer.items()):
            *outer, last = key.removesuffix("?").split(".")
            nested = {last: value}
            for each in reversed(outer):
                nested = {each: nested}
            if value is None or _has_null(value):
                self.notes.append(f"filters: {key} is not carried over; TOML has no null")
            elif self._is_allowed(forced=nested):
                table = tables["defaults" if key.endswith("?") else "forced"]
                for each in outer:
                    table = table.setdefault(each, {}) if isinstance(table.get(each, {}), dict) else {}
                table[last] = dict(value) if isinstance(value, dict) else value
                note = f"filters: {key} is merged with a client's object, whose other keys stay; llama-swap replaces that object"
                if isinstance(value, dict) and not key.endswith("?") and note not in self.notes:
                    self.notes.append(note)
        return {key: value for key, value in {**tables, "removed": list(self._removed)}.items() if value}

    def _is_allowed(self, **settings: Any) -> bool:
        try:
            RequestSettings(**settings)
        except InvalidField as error:
            self.notes.append(f"filters: not carried over: {error.field} {error.problem}")
            return False
        return True


def _has_null(value: object) -> bool:
    inner = list(value.values()) if isinstance(value, dict) else value
    if not isinstance(inner, list):
        inner = []
    return any(each is None or _has_null(each) for each in inner)
