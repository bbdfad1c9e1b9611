"""Open the database, and run its transactions in threads, so that no request or scheduling decision waits for it."""

from __future__ import annotations

import asyncio
import os
import sqlite3
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final, TypeVar

from sqlalchemy import URL, Connection, Engine, create_engine, event, func, make_url, select
from sqlalchemy.exc import ArgumentError, DBAPIError, SQLAlchemyError

from roost.cluster.errors import DatabaseUnavailable
from roost.coordinator.database.schema import NewerSchema, migrate
from roost.service.files import PRIVATE_FOLDER, make_folder, open_file
from roost.service.process.startup import CannotStart

THREADS: Final = 4
LOCK_TIMEOUT_S: Final = 10
_SETTING: Final = "database (--database, ROOST_COORDINATOR_DATABASE)"
_MIGRATION_LOCK: Final = 0x526F6F7374  # any number that all coordinators share
# Without these, a server that vanishes or a coordinator that freezes in a transaction would block writes for hours.
_POSTGRESQL: Final = {
    "connect_timeout": 5,
    "keepalives_idle": 5,
    "keepalives_interval": 2,
    "keepalives_count": 3,
    "tcp_user_timeout": 10_000,
}
_LIMIT_LOCKS: Final = select(
    func.set_config("lock_timeout", f"{LOCK_TIMEOUT_S}s", True), func.set_config("idle_in_transaction_session_timeout", "60s", True)
)

T = TypeVar("T")


class Database:
    """A SQLite file or a PostgreSQL database. `kind` is "sqlite" or "postgresql", and `path` is SQLite's file."""

    def __init__(self, location: str) -> None:
        """Prepare to connect to a path or URL. Raises CannotStart."""
        url = _url_of(location)
        self.kind = url.get_backend_name()
        self.path = Path(url.database or "").expanduser().absolute() if self.kind == "sqlite" else None
        self._engine = _postgresql(url) if self.path is None else _sqlite(self.path)
        self._threads = ThreadPoolExecutor(THREADS, "database")
        self._migrating = threading.Lock()
        self._is_migrated = False

    async def check(self) -> None:
        """Raise CannotStart for a newer schema or an unusable SQLite file. A PostgreSQL server may still come up later."""
        try:
            await self.run(lambda _: None)
        except DatabaseUnavailable as error:
            if self.path is not None or isinstance(error, NewerSchema):
                raise CannotStart(f"{_SETTING}: {self.path or 'PostgreSQL'}: {error}") from error

    async def run(self, work: Callable[[Connection], T], *, writes: bool = False) -> T:
        """Run `work` in one transaction, which an exception rolls back. Raises DatabaseUnavailable."""
        return await asyncio.get_running_loop().run_in_executor(self._threads, self._run, work, writes)

    def _run(self, work: Callable[[Connection], T], writes: bool) -> T:  # noqa: FBT001
        try:
            with self._migrating:
                if not self._is_migrated:
                    self._transact(self._migrate, writes=True)
                    self._is_migrated = True
            return self._transact(work, writes=writes)
        except SQLAlchemyError as error:
            self._is_migrated = False  # an empty database may have replaced it
            why = " ".join(str(error.orig if isinstance(error, DBAPIError) else error).split())
            raise DatabaseUnavailable(f"the database cannot be used: {why[:300]}") from error

    def _transact(self, work: Callable[[Connection], T], *, writes: bool) -> T:
        with self._engine.begin() as connection:
            if self.path is not None:
                connection.exec_driver_sql("BEGIN IMMEDIATE" if writes else "BEGIN")
            elif writes:
                connection.execute(_LIMIT_LOCKS)
            return work(connection)

    def _migrate(self, connection: Connection) -> None:
        if self.path is None:
            connection.execute(select(func.pg_advisory_xact_lock(_MIGRATION_LOCK)))
        migrate(connection)

    def close(self) -> None:
        """Wait for the running transactions, and close the connections. Blocks."""
        self._threads.shutdown(cancel_futures=True)
        self._engine.dispose()


def _url_of(location: str) -> URL:
    if "://" not in location:
        return URL.create("sqlite", database=location)
    try:
        url = make_url(location)
    except (ArgumentError, ValueError):
        url = URL.create("")  # the message must not quote a password
    if url.drivername == "sqlite" and url.database not in (None, "", ":memory:"):
        return url
    if url.drivername not in ("postgres", "postgresql", "postgresql+psycopg"):
        raise CannotStart(f"{_SETTING}: must be the path of a SQLite file, or postgresql://USER:PASSWORD@HOST:PORT/NAME")
    return url.set(drivername="postgresql+psycopg")


def _postgresql(url: URL) -> Engine:
    unset = {name: value for name, value in _POSTGRESQL.items() if name not in url.query}
    return create_engine(
        url, connect_args={**unset, "prepare_threshold": None}, pool_pre_ping=True
    )  # PgBouncer may lack prepared statements


def _sqlite(path: Path) -> Engine:
    try:
        make_folder(path.parent, PRIVATE_FOLDER)
        if not path.exists():  # closing a descriptor would drop this process's locks on the file
            os.close(open_file(path, os.O_RDWR, 0o600))
    except OSError as error:
        raise CannotStart(f"{_SETTING}: {path} cannot be created: {error.strerror}") from error
    engine = create_engine(URL.create("sqlite", database=str(path)), connect_args={"timeout": LOCK_TIMEOUT_S, "isolation_level": None})

    @event.listens_for(engine, "connect")
    def configure(connection: sqlite3.Connection, _: object) -> None:
        connection.executescript("PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL; PRAGMA journal_size_limit = 67108864")

    return engine
