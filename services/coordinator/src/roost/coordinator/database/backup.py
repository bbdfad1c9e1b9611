"""Write and restore backups, which are the same for SQLite and PostgreSQL.

A backup is gzipped JSON Lines: a header with the schema's version and the database's lineage, objects with up to ROWS rows of a table, and
an end mark. A column that an older backup lacks gets its default.
"""

import gzip
import json
import zlib
from collections.abc import Iterator, Sequence
from typing import IO, Any, Final, NamedTuple

from sqlalchemy import Connection, Table, func, select
from sqlalchemy.exc import DataError, IntegrityError

from roost.cluster.config_entries import KEY, ConfigEntry
from roost.cluster.errors import InvalidField
from roost.cluster.lineage import Lineage
from roost.coordinator.admin.stored import Stored, check_readable
from roost.coordinator.admin.validation import MAX_ROLE_BYTES
from roost.coordinator.database.entries import read, read_lineage, take_place_of
from roost.coordinator.database.migrations import LATEST
from roost.coordinator.database.revocations import revoke_again, revoked_digests
from roost.coordinator.database.schema import ENTRIES, GATEWAYS, META, SOURCES, TABLES, VERSION, NewerSchema

FORMAT: Final = "roost-backup"
ROWS: Final = 2000
# A small file can inflate to gigabytes. The largest real line has all models, with every character escaped.
MAX_LINE_BYTES: Final = 7 * MAX_ROLE_BYTES
MAX_LINE_VALUES: Final = 5_000_000
MAX_REVISION: Final = 2**53
_DATA: Final = {table.name: table for table in TABLES.sorted_tables if table not in (META, GATEWAYS)}
_NOT_WHOLE: Final = (OSError, EOFError, zlib.error, ValueError, LookupError, TypeError, OverflowError, RecursionError, StopIteration)


class Restored(NamedTuple):
    """The number of entries after a restore, the backup's keys that were left out, and those that may have been revoked elsewhere."""

    entries: int
    revoked_keys: list[str]
    unchecked_keys: list[str]


def back_up(connection: Connection, file: IO[bytes]) -> None:
    """Write all tables as they are at one moment."""
    if connection.dialect.name == "postgresql":
        connection.exec_driver_sql("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
    header = {"format": FORMAT, "version": VERSION, "migration": LATEST, **read_lineage(connection)[0]._asdict()}
    if (migration := connection.execute(select(META.c.migration)).scalar_one()) > LATEST:  # the backup would lack what that has added
        raise NewerSchema(migration, LATEST)
    with gzip.open(file, "wt", compresslevel=1, encoding="utf-8") as lines:
        lines.write(json.dumps(header) + "\n")
        for name, table in _DATA.items():
            for rows in connection.execute(select(table).execution_options(yield_per=ROWS)).partitions():
                lines.write(json.dumps({"table": name, "columns": table.columns.keys(), "rows": list(map(tuple, rows))}) + "\n")
        lines.write(json.dumps({"end": True}) + "\n")


def restore(connection: Connection, file: IO[bytes], in_place_of: Sequence[Lineage] = (), known: Stored | None = None) -> Restored:
    """Replace all tables with a backup's, except for the keys that have been revoked since. Raises InvalidField.

    The result replaces the present database, the backup's and those `in_place_of`. `known` is the last that was read of the present one,
    which may be damaged or gone by now.
    """
    try:
        file.seek(0)
        parts = _parts(file)
        source = _read_header(next(parts))
        others = (source, *in_place_of)
        earlier = [read(connection, known, locks=True), *([] if known is None else [known])]
        revoked = revoked_digests(connection)
        take_place_of(connection, others)
        if connection.dialect.name == "postgresql":  # every write of records starts there, and would else deadlock with the restore
            connection.exec_driver_sql(f"LOCK TABLE {SOURCES.name} IN EXCLUSIVE MODE")
        for table in _DATA.values():
            connection.execute(table.delete())
        entry_characters = 0
        while "end" not in (part := next(parts)):
            table = _DATA[part["table"]]
            rows = _read_rows(table, part["columns"], part["rows"])
            if table is ENTRIES and (entry_characters := entry_characters + sum(map(_check_entry, rows))) > 2 * MAX_ROLE_BYTES:
                raise ValueError("its entries are larger than a cluster can hold")
            if rows:
                connection.execute(table.insert(), rows)
        if next(parts, None) is not None:  # reading to the end verifies the checksum
            raise ValueError("it goes on after its end")
    except InvalidField:
        raise
    except (*_NOT_WHOLE, DataError, IntegrityError) as error:
        raise InvalidField(
            "backup", f"is not a whole backup of `roost database backup`, so nothing was changed ({error!s:.100})"
        ) from error
    names = revoke_again(connection, revoked, source.identity, earlier)
    is_known = any(source.identity in (each.lineage.identity, *each.lineage.replaces) for each in earlier)
    unchecked = [] if is_known else list(connection.scalars(select(ENTRIES.c.name).where(ENTRIES.c.kind == KEY)))
    return Restored(connection.execute(select(func.count()).select_from(ENTRIES)).scalar_one(), names, unchecked)


def _parts(file: IO[bytes]) -> Iterator[Any]:
    with gzip.open(file, "rb") as lines:
        while line := lines.readline(MAX_LINE_BYTES):
            if len(line) == MAX_LINE_BYTES or sum(line.count(mark) for mark in b",[{") > MAX_LINE_VALUES:
                raise ValueError("a line is too long")
            yield json.loads(line)


def _read_header(header: Any) -> Lineage:
    if header["format"] != FORMAT:
        raise ValueError("it has another format")
    for found, known in ((header["version"], VERSION), (header.get("migration", 1), LATEST)):
        if found > known:
            raise InvalidField("backup", str(NewerSchema(found, known)))
    lineage = Lineage(header.get("identity", ""), header["revision"], tuple(header.get("replaces", ())))
    are_names = all(isinstance(each, str) and len(each) <= 64 for each in (lineage.identity, *lineage.replaces))
    if not (are_names and type(lineage.revision) is int and 0 <= lineage.revision < MAX_REVISION):
        raise ValueError("its header is damaged")
    return lineage


def _read_rows(table: Table, columns: Sequence[str], rows: Sequence[Sequence[Any]]) -> list[dict[str, Any]]:
    """Check the values' types, because SQLite would store anything."""
    for name, values in zip(columns, zip(*rows, strict=True), strict=bool(rows)):
        wanted = table.c[name].type.python_type
        if not set(map(type, values)) <= ({int, float} if wanted is float else {wanted}):
            raise ValueError(f"{table.name}.{name} has a value of the wrong type")
    return [dict(zip(columns, row, strict=True)) for row in rows]


def _check_entry(row: dict[str, Any]) -> int:
    """Raise InvalidField unless the cluster can use an entry. Return its size in characters."""
    entry = ConfigEntry(**row)
    try:
        check_readable(entry)
        if not 0 < entry.revision < MAX_REVISION:
            raise InvalidField("revision", "is out of range")  # noqa: TRY301
    except InvalidField as error:
        raise InvalidField("backup", f"has the unusable {entry.kind:.20} {entry.name!r:.130}, so nothing was changed: {error}") from error
    return len(entry.name) + len(entry.settings_json) + len(entry.details_json)
