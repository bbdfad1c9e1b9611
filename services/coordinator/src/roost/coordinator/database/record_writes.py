"""Store records and their totals, and remove old ones. Each function runs within a transaction."""

import random
from collections.abc import Callable, Iterable, Mapping
from operator import attrgetter
from typing import Final

from google.protobuf.message import Message
from sqlalchemy import Connection, Table, Text, select

from roost.coordinator.database.running_records import forget
from roost.coordinator.database.schema import KEY_TOKENS, MODEL_EVENTS, REQUESTS, RUNNING, SOURCES
from roost.coordinator.database.totals import Row, add_totals, insert_into
from roost.infra.errors import MAX_TEXT_BYTES
from roost.infra.records.queries import periods_of
from roost.infra.times import DAY_S
from roost.v1.records_pb2 import ModelEvent, RecordBatch

MAX_TEXT: Final = 300
MAX_NUMBER: Final = 2**40  # sums of millions still fit a column
REMOVED_AT_ONCE: Final = 5000  # keeps a transaction short
SOURCES_KEPT_S: Final = 400 * DAY_S  # a spool that is older may count twice


def store(connection: Connection, batches: Iterable[RecordBatch], now: float, model_of: Callable[[str, str], str]) -> None:
    """Store the batches that are new. `model_of` gets a request's model and worker, and returns the model to count it for."""
    requests: list[Row] = []
    events: list[Row] = []
    running: dict[int, Row | None] = {}  # the last report of each request, or None once it has ended
    for batch in batches:
        if _is_new(connection, batch, now):
            requests += _rows(REQUESTS, batch.requests, now)
            events += _rows(MODEL_EVENTS, batch.events, now)
            running.update(zip([each.run_id for each in batch.running], _rows(REQUESTS, batch.running, now), strict=True))
            running.update((each.run_id, None) for each in batch.requests if each.run_id)
    reports = [{**row, "run_id": run_id, "seen_at": now, "is_counted": False} for run_id, row in running.items() if row is not None]
    for request in (*requests, *reports):
        request["model"] = model_of(request["model"], request["worker"])
    forget(connection, list(running), now)
    if reports:
        connection.execute(RUNNING.insert(), reports)
    if requests:
        connection.execute(REQUESTS.insert(), requests)
        add_totals(connection, requests, now)
    if events:
        connection.execute(MODEL_EVENTS.insert(), events)


def _is_new(connection: Connection, batch: RecordBatch, now: float) -> bool:
    seen = {"sequence": batch.sequence, "seen_at": now}
    insert = insert_into(connection, SOURCES).values(source=batch.source, **seen)
    advance = insert.on_conflict_do_update(index_elements=["source"], set_=seen, where=SOURCES.c.sequence < batch.sequence)
    return connection.execute(advance, execution_options={"preserve_rowcount": True}).rowcount > 0  # RETURNING needs SQLite 3.35


def _rows(table: Table, records: Iterable[Message], now: float) -> list[Row]:
    """Convert records to rows. Values that a database would reject are replaced, so that one record cannot block a spool."""
    names = [column.name for column in table.columns if column.name != "serial"]
    texts = [column.name for column in table.columns if isinstance(column.type, Text)]
    numbers, values_of, rows = [name for name in names if name not in texts], attrgetter(*names), []
    for record in records:
        row: Row = dict(zip(names, values_of(record), strict=True), serial=random.getrandbits(63))
        for name in texts:
            limit = MAX_TEXT_BYTES if name == "error" else MAX_TEXT
            if len(text := row[name]) > limit or "\0" in text:
                row[name] = text[:limit].replace("\0", "\ufffd")
        for name in numbers:
            if not 0 <= row[name] <= MAX_NUMBER:
                row[name] = 0
        if not 0 < row["at"] <= now + DAY_S:  # the sender's clock is wrong
            row["at"] = now
        rows.append(row)
    return rows


def record_lost(connection: Connection, lost_at: Mapping[str, float]) -> None:
    """Record an unload for each replica that a worker still had when it was lost. `lost_at` has that time, by worker."""
    lost = [
        ModelEvent(at=at, worker=worker, model=model, event="unloaded", reason="worker_lost", seconds=at - loaded_at)
        for worker, at in lost_at.items()
        for model, times in _open_loads(connection, worker, at).items()
        for loaded_at in times
    ]
    if lost:
        connection.execute(MODEL_EVENTS.insert(), _rows(MODEL_EVENTS, lost, max(lost_at.values())))


def _open_loads(connection: Connection, worker: str, until: float) -> dict[str, list[float]]:
    """Return when each replica that a worker still had was loaded, by model. An unload's `seconds` lead back to its load."""
    events = MODEL_EVENTS.c
    rows = select(events.model, events.event, events.at, events.seconds).where(events.worker == worker, events.at <= until)
    loads: dict[str, list[float]] = {}
    for model, event, at, seconds in connection.execute(rows.order_by(events.at)):
        times = loads.setdefault(model, [])
        if event in ("loaded", "woke"):
            times.append(at)
        elif times and event != "load_failed" and (seconds or len(times) == 1):
            times.remove(min([(abs(at - seconds - each), each) for each in times])[1])
    return loads


def record_returned(connection: Connection, started_at: Mapping[str, float]) -> None:
    """Withdraw the unloads of `record_lost` for workers that were only cut off. `started_at` has each one's start, by name."""
    events = MODEL_EVENTS.c
    for worker, at in started_at.items():
        connection.execute(MODEL_EVENTS.delete().where(events.worker == worker, events.reason == "worker_lost", events.at > at))


def remove_old(connection: Connection, before: float, now: float) -> bool:
    """Remove some of the single records from before a time, and return whether there are more. The daily totals stay."""
    has_more = False
    for table in (REQUESTS, MODEL_EVENTS):
        last = connection.scalar(select(table.c.at).where(table.c.at < before).order_by(table.c.at).offset(REMOVED_AT_ONCE).limit(1))
        connection.execute(table.delete().where(table.c.at < before if last is None else table.c.at <= last))
        has_more |= last is not None
    if not has_more:
        connection.execute(KEY_TOKENS.delete().where(KEY_TOKENS.c.period < periods_of(now - DAY_S)[1]))
        connection.execute(RUNNING.delete().where(RUNNING.c.is_counted, RUNNING.c.seen_at < now - SOURCES_KEPT_S))
        connection.execute(SOURCES.delete().where(SOURCES.c.seen_at < now - SOURCES_KEPT_S))
    return has_more
