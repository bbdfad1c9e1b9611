"""Bring a database up to the current tables, in numbered steps that run on SQLite and PostgreSQL.

To change the tables, edit `schema.py` and append a step. A step only adds tables, or columns with a default. Coordinators of the previous
release then keep working on the migrated database, and older backups restore without a step of their own.
"""

import secrets
from collections.abc import Callable
from typing import Any, Final

from sqlalchemy import Column, Connection, inspect, select
from sqlalchemy.schema import CreateColumn

from roost.coordinator.database.schema import (
    BACKGROUND_COUNTS,
    GATEWAYS,
    META,
    REQUESTS,
    REVOKED_KEYS,
    RUNNING,
    TABLES,
    USAGE,
    VERSION,
    NewerSchema,
)


def new_identity() -> str:
    """Return a name that no other database has."""
    return secrets.token_hex(6)


def _add_column(connection: Connection, column: Column[Any]) -> None:
    connection.exec_driver_sql(f"ALTER TABLE {column.table.name} ADD COLUMN {CreateColumn(column).compile(connection)}")


def _add_identity(connection: Connection) -> None:
    for column in (META.c.migration, META.c.identity, META.c.replaces_json, META.c.since):
        _add_column(connection, column)
    connection.execute(META.update().values(identity=new_identity()))


def _add_background(connection: Connection) -> None:
    for column in (REQUESTS.c.is_background, *(USAGE.c[name] for name in BACKGROUND_COUNTS)):
        _add_column(connection, column)


def _add_error(connection: Connection) -> None:
    _add_column(connection, REQUESTS.c.error)


# 1 is the tables of release 0.2.0.
STEPS: Final[dict[int, Callable[[Connection], None]]] = {
    2: _add_identity,
    3: GATEWAYS.create,
    4: _add_background,
    5: _add_error,
    6: REVOKED_KEYS.create,
    7: RUNNING.create,
}
LATEST: Final = max(STEPS)


def migrate(connection: Connection) -> None:
    """Create the tables in an empty database, or run the steps that it lacks. Raises NewerSchema."""
    found = inspect(connection)
    if not found.has_table(META.name):
        TABLES.create_all(connection)
        first = {"version": VERSION, "revision": 0, "token": secrets.token_hex(8), "migration": LATEST, "identity": new_identity()}
        connection.execute(META.insert().values(first))
        return
    if (version := connection.execute(select(META.c.version)).scalar_one()) > VERSION:
        raise NewerSchema(version)
    is_numbered = any(column["name"] == META.c.migration.name for column in found.get_columns(META.name))
    done = connection.execute(select(META.c.migration)).scalar_one() if is_numbered else 1
    for number in range(done + 1, LATEST + 1):
        STEPS[number](connection)
        connection.execute(META.update().values(migration=number))
