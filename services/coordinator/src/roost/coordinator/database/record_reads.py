"""Read records and totals. Each function runs within a transaction, and raises InvalidField for an invalid request."""

import math
from typing import Any, Final

from sqlalchemy import BigInteger, ColumnElement, Connection, Table, bindparam, cast, func, select

from roost.cluster.errors import InvalidField
from roost.coordinator.database.schema import COUNTS, HAS_WAITED, IS_NOT_OK, KEY_TOKENS, MODEL_EVENTS, REQUESTS, USAGE
from roost.infra.records.queries import GROUPS, NOT_FAILED, periods_of
from roost.v1 import records_pb2 as wire

PAGE_RECORDS: Final = 2000
PAGE_TOTALS: Final = 8000  # with the longest names, a page still fits one message
COMMIT_S: Final = 30.0  # a total may become visible this long after the time that it carries

Terms = list[ColumnElement[bool]]


def key_tokens(connection: Connection, since: float, now: float) -> list[wire.KeyTokens]:
    """Return the keys' totals of the current day and month that have changed since a time."""
    totals = KEY_TOKENS.c
    query = select(totals.key, totals.period, totals.tokens).where(
        totals.period.in_(periods_of(now)), totals.changed_at >= since - COMMIT_S
    )
    return [wire.KeyTokens(**row) for row in connection.execute(query).mappings()]


def usage(connection: Connection, request: wire.GetUsageRequest) -> wire.GetUsageResponse:
    """Return a page of totals."""
    if unknown := [name for name in request.by if name not in GROUPS]:
        raise InvalidField("by", f"must be any of {', '.join(GROUPS)} (got {unknown[0][:80]!r})")
    chosen, groups = request.filter, [USAGE.c[name] for name in dict.fromkeys(request.by)]
    terms, offset = _named(USAGE, chosen), int(_position(request.page, 1)[0]) if request.page else 0
    terms += [USAGE.c.day >= periods_of(chosen.since)[0]] if chosen.since else []
    terms += [USAGE.c.day <= periods_of(math.nextafter(chosen.until, 0))[0]] if chosen.until else []
    sums = [*(cast(func.sum(USAGE.c[name]), BigInteger).label(name) for name in COUNTS), func.sum(USAGE.c.busy_s).label("busy_s")]
    query = select(*groups, *sums).where(*terms).group_by(*groups).order_by(*groups).offset(offset).limit(PAGE_TOTALS + 1)
    rows = connection.execute(query).mappings().all()
    totals = [wire.UsageTotal(**row) for row in rows[:PAGE_TOTALS]]
    return wire.GetUsageResponse(totals=totals, next=str(offset + PAGE_TOTALS) if len(rows) > PAGE_TOTALS else "")


def requests(connection: Connection, request: wire.ListRequestsRequest) -> wire.ListRequestsResponse:
    """Return a page of requests."""
    terms, records = _named(REQUESTS, request.filter), REQUESTS.c
    if request.outcome:
        terms.append(records.outcome.not_in(NOT_FAILED) if request.outcome == "failed" else records.outcome == request.outcome)
        terms += [] if request.outcome == "ok" else [IS_NOT_OK]
    if request.min_wait_s:
        terms.append(records.queued_s + records.load_s >= request.min_wait_s)
        terms += [HAS_WAITED] if request.min_wait_s >= 1 else []
    rows, more = _page(connection, REQUESTS, terms, request)
    return wire.ListRequestsResponse(requests=[wire.RecordedRequest(**row) for row in rows], next=more)


def last_use(connection: Connection, request: wire.GetLastUseRequest) -> wire.GetLastUseResponse:
    """Return the time of each key's newest request. One query for each key reads only the end of its part of the index."""
    newest = select(func.max(REQUESTS.c.at)).where(REQUESTS.c.key == bindparam("name"))
    return wire.GetLastUseResponse(at={key: at for key in request.keys if (at := connection.scalar(newest, {"name": key}))})


def model_events(connection: Connection, request: wire.ListModelEventsRequest) -> wire.ListModelEventsResponse:
    """Return a page of loads and unloads."""
    rows, more = _page(connection, MODEL_EVENTS, _named(MODEL_EVENTS, request.filter), request)
    return wire.ListModelEventsResponse(events=[wire.ModelEvent(**row) for row in rows], next=more)


def _named(table: Table, chosen: wire.RecordFilter) -> Terms:
    names = [name for name in ("key", "tenant", "model") if getattr(chosen, name) or (name == "tenant" and chosen.without_tenant)]
    return [table.c[name] == getattr(chosen, name) for name in names if name in table.c]


def _page(
    connection: Connection, table: Table, terms: Terms, request: wire.ListRequestsRequest | wire.ListModelEventsRequest
) -> tuple[list[dict[str, Any]], str]:
    at, serial, limit = table.c.at, table.c.serial, min(request.limit or PAGE_RECORDS, PAGE_RECORDS)
    terms += [at >= request.filter.since] if request.filter.since else []
    terms += [at < request.filter.until] if request.filter.until else []
    if request.page:
        last_at, last_serial = _position(request.page, 2)
        terms += [at <= last_at, (at < last_at) | (serial < last_serial)]
    # SQLite filters within an index only if that holds all selected columns, so the records are read in a second step.
    keys = select(at, serial).where(*terms).order_by(at.desc(), serial.desc()).limit(limit + 1).subquery()
    found = connection.execute(select(table).join(keys, (at == keys.c.at) & (serial == keys.c.serial)).order_by(at.desc(), serial.desc()))
    rows = [dict(row) for row in found.mappings()]
    more = f"{rows[limit - 1]['at']!r}_{rows[limit - 1]['serial']}" if len(rows) > limit else ""
    for row in rows:
        del row["serial"]
    return rows[:limit], more


def _position(page: str, count: int) -> list[float]:
    try:
        numbers = [int(part) if part.isdecimal() else float(part) for part in page.split("_")]
    except ValueError:
        numbers = []
    if len(numbers) != count or not all(0 <= number < 2**63 for number in numbers):
        raise InvalidField("page", f"must be the `next` of the previous page (got {page[:80]!r})")
    return numbers
