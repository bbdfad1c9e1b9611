"""The database's tables, as the last of its migrations leaves them."""

from typing import Any, Final

from sqlalchemy import BigInteger, Boolean, Column, Double, Index, Integer, MetaData, Table, Text, false, literal_column
from sqlalchemy.types import TypeEngine

from roost.cluster.errors import DatabaseUnavailable

VERSION: Final = 1  # a coordinator refuses a higher one; raise it only for a migration that older coordinators cannot work with

TABLES: Final = MetaData()
# One row, which every write of an entry locks. `token` is new after each, so it also tells a replaced database from an unchanged one.
META: Final = Table(
    "roost_meta",
    TABLES,
    Column("version", Integer, nullable=False),
    Column("revision", BigInteger, nullable=False),
    Column("token", Text, nullable=False),
    Column("migration", Integer, nullable=False, server_default="1"),  # the last one that has run
    Column("identity", Text, nullable=False, server_default=""),  # this and the next 2 are the fields of a Lineage
    Column("replaces_json", Text, nullable=False, server_default="[]"),
    Column("since", BigInteger, nullable=False, server_default="0"),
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
REVOKED_KEYS: Final = Table("roost_revoked_keys", TABLES, Column("digest", Text, primary_key=True))

_FIRST_COUNTS: Final = ("requests", "failed", "estimated", "prompt_tokens", "cached_tokens", "output_tokens")
BACKGROUND_COUNTS: Final = ("background", "background_tokens")
COUNTS: Final = (*_FIRST_COUNTS, *BACKGROUND_COUNTS)
_FILTERED: Final = ("outcome", "queued_s", "load_s")


def _columns(kind: type[TypeEngine[Any]], *names: str, primary_key: bool = False) -> list[Column[Any]]:
    return [Column(name, kind, nullable=False, primary_key=primary_key, autoincrement=False) for name in names]


def _log(name: str, *parts: Column[Any] | Index) -> Table:
    """Declare a table that is sorted by time. `serial` is a random number, which keeps records of one instant apart."""
    order = (*_columns(Double, "at", primary_key=True), *_columns(BigInteger, "serial", primary_key=True))
    return Table(name, TABLES, *order, *parts, sqlite_with_rowid=False)


def _request_columns() -> list[Column[Any]]:
    return [
        *_columns(Text, "request_id", "key", "tenant", "route", "asked_model", "model", "worker", "outcome"),
        *_columns(BigInteger, "prompt_tokens", "cached_tokens", "output_tokens"),
        *_columns(Boolean, "is_estimate"),
        *_columns(Double, "queued_s", "load_s", "prefill_s", "decode_s"),
        Column("is_background", Boolean, nullable=False, server_default=false()),
        Column("error", Text, nullable=False, server_default=""),
    ]


# These two have the fields of RecordedRequest and ModelEvent.
REQUESTS: Final = _log(
    "roost_requests",
    *_request_columns(),
    # The last columns answer a further filter without reading the records, which lie scattered.
    Index("roost_requests_by_key", "key", "at", "serial", "model", "tenant", *_FILTERED),
    Index("roost_requests_by_tenant", "tenant", "at", "serial", "model", "key", *_FILTERED),
    Index("roost_requests_by_model", "model", "at", "serial", "key", "tenant", *_FILTERED),
)
IS_NOT_OK: Final = REQUESTS.c.outcome != literal_column("'ok'")  # a query must have this very term to use the next index
HAS_WAITED: Final = REQUESTS.c.queued_s + REQUESTS.c.load_s >= literal_column("1")
Index("roost_requests_not_ok", REQUESTS.c.at, REQUESTS.c.outcome, sqlite_where=IS_NOT_OK, postgresql_where=IS_NOT_OK)
Index("roost_requests_waited", REQUESTS.c.at, REQUESTS.c.queued_s, REQUESTS.c.load_s, sqlite_where=HAS_WAITED, postgresql_where=HAS_WAITED)
MODEL_EVENTS: Final = _log(
    "roost_model_events",
    *_columns(Text, "worker", "model", "event", "reason", "detail"),
    *_columns(Double, "seconds"),
    *_columns(BigInteger, "size_bytes", "max_parallel", "worker_slots"),
    Index("roost_model_events_by_model", "model", "at"),
    Index("roost_model_events_by_worker", "worker", "model", "at"),
)
# The last report of each request that has no record of its own yet. With `is_counted`, it is in REQUESTS and the totals.
RUNNING: Final = Table(
    "roost_running",
    TABLES,
    *_columns(BigInteger, "run_id", primary_key=True),
    *_columns(Double, "seen_at", "at"),
    *_columns(BigInteger, "serial"),
    *_columns(Boolean, "is_counted"),
    *_request_columns(),
    Index("roost_running_by_age", "is_counted", "seen_at"),
)
# The daily totals, which are never removed.
USAGE: Final = Table(
    "roost_usage",
    TABLES,
    *_columns(Text, "day", "key", "tenant", "model", primary_key=True),
    *_columns(BigInteger, *_FIRST_COUNTS),
    *_columns(Double, "busy_s"),
    *[Column(name, BigInteger, nullable=False, server_default="0") for name in BACKGROUND_COUNTS],
    sqlite_with_rowid=False,
)
KEY_TOKENS: Final = Table(
    "roost_key_tokens",
    TABLES,
    *_columns(Text, "period", "key", primary_key=True),
    *_columns(BigInteger, "tokens"),
    *_columns(Double, "changed_at"),
    Index("roost_key_tokens_by_change", "period", "changed_at"),
)
# The last stored batch of each run of a gateway or worker.
SOURCES: Final = Table(
    "roost_sources", TABLES, *_columns(Text, "source", primary_key=True), *_columns(BigInteger, "sequence"), *_columns(Double, "seen_at")
)
# When each gateway was last connected, so that a new leader can name those that a revocation has not reached. Not in backups.
GATEWAYS: Final = Table(
    "roost_gateways", TABLES, *_columns(Text, "name", primary_key=True), *_columns(BigInteger, "revision"), *_columns(Double, "seen_at")
)


class NewerSchema(DatabaseUnavailable):
    """A newer version of Roost has written the database, or a backup."""

    def __init__(self, version: int, known: int = VERSION) -> None:
        super().__init__(f"its schema has version {version}, but this Roost reads up to {known}; upgrade Roost, or restore an older backup")
