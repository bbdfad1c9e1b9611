"""Count the requests that a gateway was running when it was lost. Each function runs within a transaction.

A gateway reports what each running request has used so far, and the last report waits in RUNNING. It becomes a record if the gateway falls
silent. The gateway may only have been cut off, so a later report or the request's own record takes that one back.
"""

from collections.abc import Sequence
from itertools import batched
from typing import Final

from sqlalchemy import Connection, select

from roost.coordinator.database.schema import REQUESTS, RUNNING
from roost.coordinator.database.totals import Row, add_totals

IDS_AT_ONCE: Final = 500  # old versions of SQLite take 999 parameters


def forget(connection: Connection, run_ids: Sequence[int], now: float) -> None:
    """Remove the last reports of these requests, and the records that they have become."""
    for part in batched(run_ids, IDS_AT_ONCE, strict=False):
        is_chosen = RUNNING.c.run_id.in_(part)
        counted = [dict(row) for row in connection.execute(select(RUNNING).where(is_chosen, RUNNING.c.is_counted)).mappings()]
        for row in counted:
            connection.execute(REQUESTS.delete().where(REQUESTS.c.at == row["at"], REQUESTS.c.serial == row["serial"]))
        add_totals(connection, counted, now, sign=-1)
        connection.execute(RUNNING.delete().where(is_chosen))


def silent_since(connection: Connection, before: float) -> list[Row]:
    """Return the reports that are not counted, and that nothing has followed since a time."""
    return [dict(row) for row in connection.execute(select(RUNNING).where(~RUNNING.c.is_counted, RUNNING.c.seen_at < before)).mappings()]


def count_silent(connection: Connection, before: float, now: float) -> None:
    """Make records of the reports that nothing has followed since a time."""
    lost = []
    for row in silent_since(connection, before):
        is_this = RUNNING.c.run_id == row["run_id"]
        # A coordinator of 0.6.0 stores a request's record without removing its report.
        recorded = select(REQUESTS.c.at).where(REQUESTS.c.at == row["at"], REQUESTS.c.key == row["key"])
        if connection.execute(recorded).first() is not None:
            connection.execute(RUNNING.delete().where(is_this))
        else:
            connection.execute(RUNNING.update().where(is_this).values(is_counted=True))
            lost.append({column.name: row[column.name] for column in REQUESTS.columns})
    if lost:
        connection.execute(REQUESTS.insert(), lost)
        add_totals(connection, lost, now)
