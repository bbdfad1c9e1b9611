"""Keep the daily totals, and each key's tokens. Each function runs within a transaction."""

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from typing import Any, Final

from sqlalchemy import Connection, Table
from sqlalchemy.dialects import postgresql, sqlite

from roost.coordinator.database.schema import COUNTS, KEY_TOKENS, USAGE
from roost.infra.records.queries import GROUPS, NOT_FAILED, periods_of_start

_SUMMED: Final = (*COUNTS, "busy_s")

Row = dict[str, Any]


def add_totals(connection: Connection, requests: Iterable[Row], now: float, sign: int = 1) -> None:
    """Add requests to the totals or, with a `sign` of -1, take them back."""
    groups: defaultdict[tuple[str, ...], list[Row]] = defaultdict(list)
    for row in requests:
        day, _ = periods_of_start(row["at"], row["queued_s"], row["load_s"])
        groups[day, row["key"], row["tenant"], row["model"]].append(row)
    totals, tokens = [], Counter[tuple[str, str]]()
    for group, rows in sorted(groups.items()):  # one order of locks for all coordinators
        total: Row = dict(zip(GROUPS, group, strict=True), requests=len(rows), estimated=sum([row["is_estimate"] for row in rows]))
        total["failed"] = sum([row["outcome"] not in NOT_FAILED for row in rows])
        total["busy_s"] = math.fsum([row["prefill_s"] + row["decode_s"] for row in rows])
        total |= {name: sum([row[name] for row in rows]) for name in ("prompt_tokens", "cached_tokens", "output_tokens")}
        background = [row["prompt_tokens"] + row["output_tokens"] for row in rows if row["is_background"]]
        total["background"], total["background_tokens"] = len(background), sum(background)
        total |= {name: sign * total[name] for name in _SUMMED}
        totals.append(total)
        for period in (total["day"], total["day"][:7]) if total["key"] else ():
            tokens[period, total["key"]] += total["prompt_tokens"] + total["output_tokens"]
    _add(connection, USAGE, totals, _SUMMED)
    for group in groups if sign < 0 else ():
        connection.execute(USAGE.delete().filter_by(**dict(zip(GROUPS, group, strict=True)), requests=0))
    by_key = [{"period": period, "key": key, "tokens": count, "changed_at": now} for (period, key), count in sorted(tokens.items())]
    _add(connection, KEY_TOKENS, by_key, ("tokens",), changed_at=now)


def _add(connection: Connection, table: Table, rows: Sequence[Row], summed: Iterable[str], **replaced: float) -> None:
    if rows:
        insert = insert_into(connection, table)
        sums = {name: table.c[name] + insert.excluded[name] for name in summed}
        connection.execute(insert.on_conflict_do_update(index_elements=list(table.primary_key), set_={**sums, **replaced}), rows)


def insert_into(connection: Connection, table: Table) -> postgresql.Insert | sqlite.Insert:
    """Begin an insert that can handle a conflict, in the database's own dialect."""
    return sqlite.insert(table) if connection.dialect.name == "sqlite" else postgresql.insert(table)
