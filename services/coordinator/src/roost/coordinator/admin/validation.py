"""Decide whether a write to the cluster's configuration is valid. No IO."""

import json
import shlex
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Final

from roost.cluster.catalogue import ModelSpec, check_listed
from roost.cluster.config_entries import GROUP, KEY, MODEL, TENANT, ConfigEntry, parse_settings
from roost.cluster.errors import EditConflict, InvalidField, UnknownEntry
from roost.cluster.model_spec import check_secrets
from roost.cluster.models.distribution import NothingToOverride, Overlay, check_is_data, names_sharing, overrides_model
from roost.cluster.models.preset_args import argument_warnings
from roost.cluster.models.toml_entries import normalized_group, normalized_model, size_warnings
from roost.cluster.names import check_model_name, check_worker_name, nearest_names
from roost.coordinator.admin.stored import EntryId, Stored
from roost.infra.auth.api_keys import normalized_key, read_key
from roost.infra.auth.tenants import MAX_TENANTS, OTHERS, normalized_tenant, parse_limits
from roost.infra.times import parse_time

MAX_KEYS: Final = 50_000
MAX_ROLE_BYTES: Final = 14_000_000  # of the entries that a worker or a gateway receives in one message
_ENTRY_BYTES: Final = 40  # beside its name, settings and details


@dataclass(frozen=True, slots=True)
class WriteRules:
    """What a write is checked against.

    - `overlay`: adds models and groups to the coordinator's own catalogue.
    - `read_only`: the entries of the coordinator's files.
    - `known`: the model names and aliases that the scheduler knows, including those of the workers' own files.
    - `has_trusting_worker`: a connected worker accepts entries that are more than data.
    - `found`: the models of the coordinator's folders, which win over an entry with a source.
    - `path`: of the coordinator's catalogue.
    - `movable`: the entries of that file that may be copied into the database. The copy takes over once they have left the file.
    """

    overlay: Callable[[Sequence[ConfigEntry]], Overlay]
    read_only: Collection[EntryId]
    known: frozenset[str]
    has_trusting_worker: bool
    now: float
    found: Collection[str] = ()
    path: str = "the models file"
    movable: Collection[ConfigEntry] = ()

    def normalized(self, entry: ConfigEntry) -> ConfigEntry:
        """Return an entry with its settings in the one spelling that is stored. Raises InvalidField."""
        if entry.kind == KEY:
            settings = normalized_key(entry.settings, self.now)
        elif entry.kind == TENANT:
            settings = normalized_tenant(entry.name, entry.settings)
        else:
            settings = (normalized_group if entry.kind == GROUP else normalized_model)(entry.settings)
        return replace(entry, settings_json=json.dumps(settings, ensure_ascii=False))

    def warnings(self, stored: Stored, entry: ConfigEntry) -> list[str]:
        """Warn of likely typos in a valid write: in a size, in an argument or in a tenant. `stored` is from before the write."""
        if entry.kind == MODEL:
            return size_warnings(entry.name, entry.settings) + argument_warnings(entry.name, entry.settings)
        if entry.kind == TENANT:
            name = entry.name
        elif entry.kind == KEY:
            name = entry.settings.get("tenant", "")
        else:
            name = ""
        if not name or name in self._tenants(stored):
            return []
        nearest = nearest_names(name, self._tenants(stored, entry) - {OTHERS})
        return [f"The tenant {name!r} is new; did you mean {nearest[0]!r}?"] if nearest else []

    def _tenants(self, stored: Stored, without: ConfigEntry | None = None) -> set[str]:
        """Return the tenants that have settings or a key, apart from the key that `without` replaces."""
        key = without.name if without is not None and without.kind == KEY else ""
        of_keys = {_tenant_of(each.settings_json) for each in stored.of_kind(KEY) if each.name != key} - {""}
        return {name for kind, name in (*stored.entries, *self.read_only) if kind == TENANT} | of_keys

    def _check_tenant_name(self, stored: Stored, entry: ConfigEntry, name: str, field: str) -> None:
        if name not in self._tenants(stored) and (same := [each for each in self._tenants(stored, entry) if each.lower() == name.lower()]):
            raise InvalidField(field, f"{name!r} differs from the tenant {min(same)!r} only in case; write that, or choose another name")

    def check_put(self, stored: Stored, entry: ConfigEntry) -> ModelSpec | None:
        """Check an entry whose `revision` is the one that it replaces. Return a model's spec. Raises InvalidField or EditConflict."""
        which = entry.kind, (check_worker_name if entry.kind == TENANT else check_model_name)(entry.name, "name")
        if any((each.kind, each.name) == which and self.normalized(each).settings == entry.settings for each in self.movable):
            _check_revision(which, stored.entries.get(which), entry.revision)
            return self.overlay(()).catalogue.get(entry.name)
        self._check_writable(which)
        _check_revision(which, current := stored.entries.get(which), entry.revision)
        group = (MODEL, GROUP) if entry.kind in (MODEL, GROUP) else (KEY, TENANT)
        others = [each for each in stored.of_kind(*group) if each is not current]
        if sum(map(_size_bytes, (*others, entry))) > MAX_ROLE_BYTES and (current is None or _size_bytes(entry) > _size_bytes(current)):
            raise InvalidField("settings", f"would make all {group[0]}s and {group[1]}s larger than {MAX_ROLE_BYTES} bytes; remove some")
        if (limit := {KEY: MAX_KEYS, TENANT: MAX_TENANTS}.get(entry.kind)) and sum(each.kind == entry.kind for each in others) >= limit:
            raise InvalidField("name", f"would exceed the limit of {limit} {entry.kind}s; remove some")
        if entry.kind == TENANT:
            parse_limits(entry.name, entry.settings)
            self._check_tenant_name(stored, entry, entry.name, "name")
        elif entry.kind == KEY:
            self._check_key(stored, entry, {} if current is None else current.settings)
        else:
            return self._check_model(stored, entry, others)
        return None

    def check_delete(self, stored: Stored, which: EntryId, revision: int) -> None:
        """Check a removal; `revision` 0 matches any. Raises UnknownEntry, InvalidField or EditConflict."""
        kind, name = which
        if (current := stored.entries.get(which)) is None:
            self._check_writable(which)
            if kind == MODEL and name in self.known:
                why = "it is an alias, a group, built in, in a folder or in a worker's file"
                raise InvalidField("name", f"{name!r} is not a model that was added or pulled: {why}")
            raise UnknownEntry(kind, name, nearest_names(name, [each.name for each in stored.of_kind(kind)]))
        _check_revision(which, current, revision or current.revision)
        if kind in (MODEL, GROUP):
            others = [each for each in stored.of_kind(MODEL, GROUP) if each is not current]
            self._check_dependants(stored, others, self.overlay(others))

    def _check_writable(self, which: EntryId) -> None:
        kinds = (MODEL, GROUP) if which[0] in (MODEL, GROUP) else which[:1]
        if any((kind, which[1]) in self.read_only for kind in kinds):
            file = self.path if kinds[0] == MODEL else f"the coordinator's --{kinds[0]}s file"
            raise InvalidField("name", f"{which[1]!r} is in {file}, so change it there")

    def _check_key(self, stored: Stored, entry: ConfigEntry, before: Mapping[str, object]) -> None:
        settings = entry.settings
        key = read_key(entry.name, settings)
        if key.caller.tenant:
            self._check_tenant_name(stored, entry, key.caller.tenant, "tenant")
        if added := (key.models or frozenset()) - (read_key(entry.name, before).models or frozenset()):
            check_listed(sorted(added), self.known | {each.name for each in stored.of_kind(MODEL, GROUP)}, "models")
        if settings.get("expires") not in (None, before.get("expires")) and parse_time(settings["expires"], "expires") <= self.now:
            raise InvalidField("expires", f"{settings['expires']} has passed; to end a key now, revoke it")

    def _check_model(self, stored: Stored, entry: ConfigEntry, others: list[ConfigEntry]) -> ModelSpec | None:
        if taken := next((each for each in others if each.name == entry.name), None):
            raise InvalidField("name", f"{entry.name!r} is already a {taken.kind}")
        check_secrets(entry.settings)
        after = self.overlay([*others, entry])
        if overrides_model(entry):
            self._check_override(stored, entry, after)
            self._check_dependants(stored, others, after)
            return None
        if entry.name in self.found:
            raise InvalidField("name", f"{entry.name!r} is a model in a folder; choose another name, or give settings without a source")
        names, refusal, base = after.catalogue.all_names, after.refusals.get(entry.name), entry.settings.get("base")
        spec = after.catalogue.get(entry.name) if entry.name in after.catalogue else None
        is_for_workers = isinstance(base, str) and base in self.known - names  # only the workers that have its base can judge it
        if refusal is not None and not (is_for_workers and refusal.field == "base"):
            raise refusal
        if entry.kind == GROUP:
            check_listed(after.catalogue.groups[entry.name].models, names | self.known, "models")
        if spec is not None:
            spec.check_args()
        if spec is not None and not self.has_trusting_worker:
            check_is_data(spec)
        self._check_dependants(stored, others, after)
        return spec

    def _check_override(self, stored: Stored, entry: ConfigEntry, after: Overlay) -> None:
        """Raise InvalidField for settings that cannot lie over a model. The workers judge those for a model that only they have found."""
        refusal = after.refusals.get(entry.name)
        if isinstance(refusal, NothingToOverride) and not self.known.isdisjoint([entry.name, *names_sharing(entry)]):
            if keys := entry.settings.keys() & {"min_copies", "max_copies", "keep_warm"}:
                raise InvalidField(min(keys), "needs the coordinator to know the model: give it the model's folder with --models")
        elif isinstance(refusal, NothingToOverride) and (holder := _restricting_entry(stored, entry.name)):
            fix = f"start one that its `workers` lists, or drop its settings with `roost models remove {shlex.quote(holder)} --cluster`"
            raise InvalidField("source", f"is missing, and no connected worker offers {entry.name!r}; {fix}")
        elif refusal is not None:
            raise refusal

    def _check_dependants(self, stored: Stored, others: Sequence[ConfigEntry], after: Overlay) -> None:
        """Raise InvalidField if the write makes another entry invalid, or takes a model from a group."""
        before = self.overlay(stored.of_kind(MODEL, GROUP))
        lost = before.catalogue.all_names - after.catalogue.all_names
        for other in others:
            if other.name in after.refusals and other.name not in before.refusals:
                raise InvalidField("name", f"{other.name!r} would become invalid, so change it first: {after.refusals[other.name]}")
            if other.kind == GROUP and (members := lost.intersection(other.settings["models"])):
                raise InvalidField("name", f"the group {other.name!r} has {min(members)!r}, so change the group first")


def _restricting_entry(stored: Stored, name: str) -> str:
    """Return the name of the entry that keeps a found model to some workers, or ""."""
    restricting = (each for each in stored.of_kind(MODEL) if overrides_model(each) and "workers" in each.settings)
    return next((each.name for each in restricting if name in (each.name, *names_sharing(each))), "")


def _size_bytes(entry: ConfigEntry) -> int:
    return len(f"{entry.name}{entry.settings_json}{entry.details_json}".encode()) + _ENTRY_BYTES


@lru_cache(maxsize=MAX_KEYS)  # every write of a key reads all keys
def _tenant_of(settings_json: str) -> str:
    try:
        return str(parse_settings(settings_json).get("tenant", ""))
    except InvalidField:
        return ""


def _check_revision(which: EntryId, current: ConfigEntry | None, expected: int) -> None:
    what = f"the {which[0]} {which[1]!r}"
    if current is None and expected:
        raise EditConflict(f"{what} has been removed since it was read", 0)
    if current is not None and not expected:
        raise EditConflict(f"{what} exists already; change it, or choose another name", current.revision)
    if current is not None and current.revision != expected:
        raise EditConflict(f"{current.updated_by or 'an operator'} has changed {what} since it was read; read it again", current.revision)
