"""The database's entries at one revision."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from roost.cluster.config_entries import ConfigEntry

EntryId = tuple[str, str]  # kind and name


class Stored(NamedTuple):
    """The entries by kind and name, least recently changed first. `token` differs between any 2 states of any database."""

    revision: int
    token: str
    entries: Mapping[EntryId, ConfigEntry]

    def of_kind(self, *kinds: str) -> list[ConfigEntry]:
        """Return the entries of these kinds."""
        return [entry for entry in self.entries.values() if entry.kind in kinds]
