"""Read and write the configuration's entries. Each function runs within a transaction."""

from __future__ import annotations

import secrets
from collections.abc import Callable
from dataclasses import replace

from sqlalchemy import Connection, select

from roost.cluster.config_entries import ConfigEntry
from roost.cluster.values import attributes
from roost.coordinator.admin.stored import EntryId, Stored
from roost.coordinator.database.schema import ENTRIES, META, VERSION, NewerSchema


def read(connection: Connection, known: Stored | None) -> Stored:
    """Return the database's entries, or `known` itself if they are unchanged. Raises NewerSchema."""
    version, revision, token = connection.execute(select(META.c.version, META.c.revision, META.c.token)).one()
    if version > VERSION:
        raise NewerSchema(version)
    if known is not None and known.token == token:
        return known
    entries = (ConfigEntry(**row) for row in connection.execute(select(ENTRIES).order_by(ENTRIES.c.revision)).mappings())
    return Stored(revision, token, {(entry.kind, entry.name): entry for entry in entries})


def write(connection: Connection, known: Stored | None, which: EntryId, decide: Callable[[Stored], ConfigEntry | None]) -> Stored:
    """Replace one entry with what `decide` makes of the current ones, or remove it for None. No other write can come between."""
    connection.execute(select(META.c.revision).with_for_update())
    before = read(connection, known)
    entry, revision = decide(before), before.revision + 1
    entries = {other: each for other, each in before.entries.items() if other != which}
    connection.execute(ENTRIES.delete().where(ENTRIES.c.kind == which[0], ENTRIES.c.name == which[1]))
    if entry is not None:
        entries[which] = entry = replace(entry, revision=revision)
        connection.execute(ENTRIES.insert(), attributes(entry, *ENTRIES.columns.keys()))
    return Stored(revision, advance(connection, revision), entries)


def advance(connection: Connection, revision: int) -> str:
    """Record that the entries have changed, and return the new token."""
    token = secrets.token_hex(8)
    connection.execute(META.update().values(revision=revision, token=token))
    return token
