"""Write and restore backups, which are the same for SQLite and PostgreSQL.

A backup is gzipped JSON Lines: a header with the schema's version, objects with up to ROWS rows of a table, and an end mark.
"""

from __future__ import annotations

import gzip
import json
import zlib
from typing import IO, Final

from sqlalchemy import Connection, func, select
from sqlalchemy.exc import DataError, IntegrityError

from roost.cluster.errors import InvalidField
from roost.coordinator.database.entries import advance
from roost.coordinator.database.schema import ENTRIES, META, TABLES, VERSION, NewerSchema

FORMAT: Final = "roost-backup"
ROWS: Final = 2000
_DATA: Final = {table.name: table for table in TABLES.sorted_tables if table is not META}


def back_up(connection: Connection, file: IO[bytes]) -> None:
    """Write all tables as they are at one moment."""
    if connection.dialect.name == "postgresql":
        connection.exec_driver_sql("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
    with gzip.open(file, "wt", compresslevel=1, encoding="utf-8") as lines:
        lines.write(json.dumps({"format": FORMAT, "version": VERSION, "revision": connection.scalar(select(META.c.revision))}) + "\n")
        for name, table in _DATA.items():
            for rows in connection.execute(select(table).execution_options(yield_per=ROWS)).partitions():
                lines.write(json.dumps({"table": name, "columns": table.columns.keys(), "rows": list(map(tuple, rows))}) + "\n")
        lines.write(json.dumps({"end": True}) + "\n")


def restore(connection: Connection, file: IO[bytes]) -> int:
    """Replace all tables with a backup's, and return the number of entries. Raises InvalidField."""
    revision = connection.execute(select(META.c.revision).with_for_update()).scalar_one()
    try:
        with gzip.open(file, "rt", encoding="utf-8") as lines:
            parts = map(json.loads, lines)
            header = next(parts)
            if header["format"] != FORMAT:
                raise ValueError("it has another format")  # noqa: TRY301
            if header["version"] > VERSION:
                raise InvalidField("backup", str(NewerSchema(header["version"])))
            for table in _DATA.values():
                connection.execute(table.delete())
            while "end" not in (part := next(parts)):
                connection.execute(_DATA[part["table"]].insert(), [dict(zip(part["columns"], row, strict=True)) for row in part["rows"]])
            lines.read()  # verifies the checksum
        advance(connection, max(revision, header["revision"]) + 1)  # a revision is never used twice
    except (OSError, EOFError, zlib.error, ValueError, LookupError, TypeError, StopIteration, DataError, IntegrityError) as error:
        raise InvalidField(
            "backup", f"is not a whole backup of `roost database backup`, so nothing was changed ({error!s:.100})"
        ) from error
    return connection.execute(select(func.count()).select_from(ENTRIES)).scalar_one()
