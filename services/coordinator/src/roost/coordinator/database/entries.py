"""Read and write the configuration's entries, and the database's lineage. Each function runs within a transaction."""

import json
import secrets
from collections.abc import Callable, Iterable
from dataclasses import replace

from sqlalchemy import Connection, select

from roost.cluster.config_entries import KEY, ConfigEntry
from roost.cluster.errors import InvalidField
from roost.cluster.lineage import Lineage
from roost.cluster.values import attributes
from roost.coordinator.admin.stored import EntryId, Stored, check_readable
from roost.coordinator.database import revocations
from roost.coordinator.database.migrations import new_identity
from roost.coordinator.database.schema import ENTRIES, META, VERSION, NewerSchema


def read_lineage(connection: Connection, *, locks: bool = False) -> tuple[Lineage, str]:
    """Return the database's lineage and token. With `locks`, no other write can come between. Raises NewerSchema."""
    meta = connection.execute(select(META).with_for_update() if locks else select(META)).one()
    if meta.version > VERSION:
        raise NewerSchema(meta.version)
    return Lineage(meta.identity, meta.revision, tuple(json.loads(meta.replaces_json)), meta.since), meta.token


def read(connection: Connection, known: Stored | None, *, locks: bool = False) -> Stored:
    """Return the database's entries, or `known` itself if they are unchanged. Raises NewerSchema."""
    lineage, token = read_lineage(connection, locks=locks)
    if known is not None and (known.token, known.lineage) == (token, lineage):
        return known
    rows = connection.execute(select(ENTRIES).order_by(ENTRIES.c.revision)).mappings()
    entries, unreadable = {(row["kind"], row["name"]): ConfigEntry(**row) for row in rows}, {}
    for which, entry in entries.items():
        try:
            if known is None or known.entries.get(which) != entry or which in known.unreadable:
                check_readable(entry)
        except InvalidField as error:
            entries[which], unreadable[which] = replace(entry, settings_json="{}", details_json="{}"), str(error)
    has_had_keys = any(kind == KEY for kind, _ in entries) or bool(revocations.revoked_digests(connection))
    return Stored(lineage, token, entries, unreadable, has_had_keys)


def write(connection: Connection, known: Stored | None, which: EntryId, decide: Callable[[Stored], ConfigEntry | None]) -> Stored:
    """Replace one entry with what `decide` makes of the current ones, or remove it for None. No other write can come between."""
    before = read(connection, known, locks=True)
    entry, lineage = decide(before), before.lineage._replace(revision=before.revision + 1)
    entries = {other: each for other, each in before.entries.items() if other != which}
    connection.execute(ENTRIES.delete().where(ENTRIES.c.kind == which[0], ENTRIES.c.name == which[1]))
    if entry is None and which[0] == KEY and which in before.entries:
        revocations.remember(connection, before.entries[which])
    if entry is not None:
        entries[which] = entry = replace(entry, revision=lineage.revision)
        connection.execute(ENTRIES.insert(), attributes(entry, *ENTRIES.columns.keys()))
    unreadable = {other: why for other, why in before.unreadable.items() if other != which}
    return Stored(lineage, _advance(connection, lineage), entries, unreadable, before.has_had_keys or which[0] == KEY)


def take_place_of(connection: Connection, others: Iterable[Lineage]) -> None:
    """Give the database a new identity, so that whoever has followed it or `others` follows it."""
    own = read_lineage(connection, locks=True)[0]
    _advance(connection, own.succeeded_by(new_identity(), others))


def _advance(connection: Connection, lineage: Lineage) -> str:
    token, replaces_json = secrets.token_hex(8), json.dumps(lineage.replaces)
    values = {"revision": lineage.revision, "identity": lineage.identity, "replaces_json": replaces_json, "since": lineage.since}
    connection.execute(META.update().values(token=token, **values))
    return token
