"""The entries of the cluster's configuration, which the coordinator stores and sends to workers and gateways."""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from roost.cluster.errors import InvalidField

MODEL, GROUP, KEY, TENANT = KINDS = ("model", "group", "key", "tenant")
API, FILE, BUILT_IN, WORKER, FOUND = "api", "file", "built-in", "worker", "found"  # where an entry comes from
WAITING, DOWNLOADING, DRAINING, LOADING, FAILED = "waiting", "downloading", "draining", "loading", "failed"  # the stages of a change
PENDING: Final = "is_pending"  # among the details of a model whose pull has not finished
UNDONE: Final = "is_undone"  # among the details of a model whose failed change the coordinator has undone
FORMER: Final = "former_settings"  # among the details of a model that is asked for by name: what its latest changes have replaced
SHARED_WITH: Final = "shared_with"  # among the details of settings over a found model: the other names that its file had then
SERVED_FILE: Final = "served-models.toml"  # the catalogue that `roost serve` writes into its state folder
DEFINED_IN: Final = "defined_in"  # among the details of an entry in a coordinator's file: its path
LISTED_IN: Final = "listed_in"  # among the details of a hub model in that file: its path
QUOTAS: Final = ("tokens_per_day", "tokens_per_month")  # among the settings of a key
EDIT_SPREAD_S: Final = 120.0  # for an edit to reach each worker's copy of a models.toml; Kubernetes takes about a minute
MAX_SETTINGS_CHARACTERS: Final = 100_000  # fits a long chat template
MAX_NESTING: Final = 16  # settings need 3 levels; far more would exhaust the stack of whatever walks them


@dataclass(frozen=True, slots=True)
class ModelChange:
    """How far a worker is with a change that needs a model to restart. The fields are those of `ModelChange` in admin.proto."""

    worker: str
    stage: str
    error: str = ""
    previous: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class ConfigEntry:
    """A model, group, API key or tenant. The fields are those of `ConfigEntry` in admin.proto."""

    kind: str
    name: str
    settings_json: str = "{}"
    details_json: str = "{}"
    revision: int = 0
    origin: str = API
    updated_at: float = 0.0
    updated_by: str = ""
    workers: tuple[str, ...] = ()
    refusals: Mapping[str, str] = field(default_factory=dict, hash=False)
    changes: tuple[ModelChange, ...] = ()
    standby: tuple[str, ...] = ()

    @property
    def settings(self) -> dict[str, Any]:
        """The keys of the entry's table in a file. Raises InvalidField."""
        return parse_settings(self.settings_json)

    @property
    def details(self) -> dict[str, Any]:
        """What Roost found or generated for the entry. Raises InvalidField."""
        return parse_settings(self.details_json, "details")


def parse_settings(text: str | bytes, name: str = "settings") -> dict[str, Any]:
    """Parse a JSON object; an empty text is an empty one. Raises InvalidField for the field `name`."""
    if len(text) > MAX_SETTINGS_CHARACTERS:
        raise InvalidField(name, f"has {len(text)} characters; at most {MAX_SETTINGS_CHARACTERS} are allowed")
    try:
        parsed = json.loads(text or "{}")
        json.dumps(parsed, allow_nan=False, ensure_ascii=False).encode()  # rejects NaN and lone surrogates
    except (ValueError, RecursionError) as error:
        raise InvalidField(name, f"is not valid JSON: {error}") from None
    if not isinstance(parsed, dict):
        raise InvalidField(name, "must be a JSON object")
    level: list[Any] = [parsed]
    for _ in range(MAX_NESTING):
        inner = (value for each in level for value in (each.values() if isinstance(each, dict) else each))
        if not (level := [value for value in inner if isinstance(value, dict | list)]):
            return parsed
    raise InvalidField(name, f"is nested more than {MAX_NESTING} levels deep")


def check_kind(kind: str) -> str:
    """Return `kind` if it is a kind of entry. Raises InvalidField."""
    if kind not in KINDS:
        raise InvalidField("kind", f"must be one of {', '.join(KINDS)} (got {kind[:80]!r})")
    return kind
