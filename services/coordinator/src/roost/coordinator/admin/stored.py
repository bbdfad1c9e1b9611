"""The database's entries at one revision."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from roost.cluster.config_entries import GROUP, TENANT, ConfigEntry, check_kind
from roost.cluster.errors import InvalidField
from roost.cluster.lineage import Lineage
from roost.infra.auth.tenants import Tenants
from roost.infra.catalogue_file import truncate_names

EntryId = tuple[str, str]  # kind and name


class Stored(NamedTuple):
    """The entries by kind and name, least recently changed first. `token` differs between any 2 states of any database.

    `unreadable` says what is wrong with some entries. They can be replaced or removed, but are not used.
    """

    lineage: Lineage
    token: str
    entries: Mapping[EntryId, ConfigEntry]
    unreadable: Mapping[EntryId, str] = frozendict()
    has_had_keys: bool = False  # revoked ones count

    @property
    def revision(self) -> int:
        return self.lineage.revision

    def of_kind(self, *kinds: str) -> list[ConfigEntry]:
        """Return the readable entries of these kinds."""
        return [entry for which, entry in self.entries.items() if entry.kind in kinds and which not in self.unreadable]


def check_readable(entry: ConfigEntry) -> None:
    """Raise InvalidField for an entry that no release could have stored, and that would make its readers fail."""
    check_kind(entry.kind)
    settings, details = entry.settings, entry.details
    if not all(type(details.get(key, 0)) is int for key in ("size_bytes", "context_tokens")):
        raise InvalidField("details", "must have whole numbers as size_bytes and context_tokens")
    if entry.kind == GROUP and not (isinstance(models := settings.get("models"), list) and all(isinstance(each, str) for each in models)):
        raise InvalidField("models", "must be a list of names")
    if entry.kind == TENANT:
        Tenants(None).distribute({entry.name: settings})


def kept_revocations(names: Sequence[str]) -> list[str]:
    """Return the sentence for the keys that a restored database had, but that stay revoked; none without such keys."""
    return [f"These keys were revoked later, and stay revoked: {', '.join(truncate_names(sorted(names)))}."] if names else []


def unchecked_keys(names: Sequence[str]) -> list[str]:
    """Return the warning for the keys of a backup whose later history the replaced database did not know; none without such keys."""
    problem = "This database does not know which keys were revoked after the backup, so all of these work now"
    return [f"{problem}: {', '.join(truncate_names(sorted(names)))}. Revoke again any that should not."] if names else []
