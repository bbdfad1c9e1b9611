"""The database's tables and their version."""

from __future__ import annotations

import secrets
from typing import Final

from sqlalchemy import BigInteger, Column, Connection, Double, Integer, MetaData, Table, Text, inspect, select

from roost.cluster.errors import DatabaseUnavailable

VERSION: Final = 1  # a change of the tables needs a higher one, and a step in `migrate` and in `backup.restore`

TABLES: Final = MetaData()
# One row, which every write of an entry locks. `token` is new after each, so it also tells a replaced database from an unchanged one.
META: Final = Table(
    "roost_meta",
    TABLES,
    Column("version", Integer, nullable=False),
    Column("revision", BigInteger, nullable=False),
    Column("token", Text, nullable=False),
)
ENTRIES: Final = Table(
    "roost_entries",
    TABLES,
    Column("kind", Text, primary_key=True),
    Column("name", Text, primary_key=True),
    Column("settings_json", Text, nullable=False),
    Column("details_json", Text, nullable=False),
    Column("revision", BigInteger, nullable=False),
    Column("updated_at", Double, nullable=False),
    Column("updated_by", Text, nullable=False),
)


class NewerSchema(DatabaseUnavailable):
    """A newer version of Roost has written the database, or a backup."""

    def __init__(self, version: int) -> None:
        super().__init__(
            f"its schema has version {version}, but this Roost reads up to {VERSION}; upgrade Roost, or restore an older backup"
        )


def migrate(connection: Connection) -> None:
    """Create the tables in an empty database. Raises NewerSchema."""
    if not inspect(connection).has_table(META.name):
        TABLES.create_all(connection)
        connection.execute(META.insert().values(version=VERSION, revision=0, token=secrets.token_hex(8)))
    if (version := connection.execute(select(META.c.version)).scalar_one()) > VERSION:
        raise NewerSchema(version)
