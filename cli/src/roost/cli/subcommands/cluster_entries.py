"""What the subcommands that manage models, keys and tenants share: editing an entry, and printing the result."""

import datetime as dt
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Annotated, Any

import typer

from roost.cli.catalogue_text import apply_settings
from roost.cli.runner import print_json, print_stderr
from roost.client.admin import WriteResult
from roost.cluster.config_entries import API, DEFINED_IN, FILE, MODEL, TENANT, WORKER, ConfigEntry
from roost.cluster.errors import InvalidField
from roost.cluster.models.hub_choice import names_of
from roost.cluster.models.toml_entries import listed_names
from roost.cluster.names import printable
from roost.cluster.redaction import without_secrets
from roost.infra.config.codec import entry_json

Assignments = Annotated[
    list[str] | None, typer.Argument(metavar="[KEY=VALUE]...", help="Settings to change; KEY= removes one.", show_default=False)
]


def assigned(entry: ConfigEntry, assignments: Sequence[str] | None) -> dict[str, Any]:
    """Return an entry's settings with KEY=VALUE arguments applied. Raises InvalidField, also for a read-only entry."""
    if entry.origin in (FILE, WORKER):
        if base := entry.details.get("variant_of"):
            raise InvalidField("name", f"{entry.name!r} is a variant of {base}; set that model's variants.{entry.name}.KEY, such as system")
        raise InvalidField("name", f"{entry.name!r} is defined in {_file_of(entry)}, so change it there; Roost reads the file again")
    if (entry.revision or entry.origin != API) and not assignments:
        raise InvalidField("settings", "are missing; give at least one KEY=VALUE")
    apply_settings(settings := entry.settings, assignments or (), removes_empty=True)
    if entry.kind == MODEL and (spellings := _hub_spellings(entry.settings.get("aliases", ()))):
        aliases = listed_names(settings.get("aliases", []))
        settings["aliases"] = list(dict.fromkeys((*spellings, *map(str, aliases)))) if isinstance(aliases, list) else aliases
    return settings


def _file_of(entry: ConfigEntry) -> str:
    if entry.kind == TENANT:
        return "the tenants' file"
    if entry.origin == WORKER and entry.workers:
        return f"the models.toml of {entry.workers[0]}"
    return str(entry.details.get(DEFINED_IN, "a models.toml"))


def _hub_spellings(aliases: Sequence[str]) -> list[str]:
    """Return the aliases that a pull has given a model. Clients ask for those, so new aliases do not replace them."""
    pulled = {name for alias in aliases if alias.startswith("hf:") for name in names_of(alias)}
    return [alias for alias in aliases if alias in pulled]


def show_written(result: WriteResult, lines: Iterable[str], *, as_json: bool) -> None:
    """Print the result of a write, and its warnings on stderr."""
    if as_json:
        entry = replace(result.entry, settings_json=without_secrets(result.entry.settings_json))
        print_json({**entry_json(entry), "warnings": list(result.warnings), **({"secret": result.secret} if result.secret else {})})
    else:
        print(printable("\n".join(lines)))
    show_warnings(result.warnings)


def show_warnings(warnings: Iterable[str]) -> None:
    """Print a write's warnings on stderr."""
    for warning in warnings:
        print_stderr(f"warning: {warning}")


def time_text(unix_s: float) -> str:
    """Format a time in UTC, to the minute, or "-" for 0."""
    return dt.datetime.fromtimestamp(unix_s, dt.UTC).strftime("%Y-%m-%d %H:%M") if unix_s else "-"
