"""Open the database, and run its transactions in threads, so that no request or scheduling decision waits for it."""

import asyncio
import tempfile
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from sqlalchemy import Connection, func, select
from sqlalchemy.exc import DBAPIError, SQLAlchemyError

from roost.cluster.errors import DatabaseUnavailable
from roost.coordinator.database.location import SETTING, parse_location
from roost.coordinator.database.migrations import migrate
from roost.coordinator.database.postgresql import PostgresServer
from roost.coordinator.database.schema import NewerSchema
from roost.coordinator.database.sqlite_file import SqliteFile, is_damage
from roost.infra.files import PRIVATE_FOLDER, make_folder
from roost.infra.process.startup import CannotStart

THREADS: Final = 4
LOCK_TIMEOUT_S: Final = 10
TIMEOUT_S: Final = LOCK_TIMEOUT_S + 5.0  # for a transaction on PostgreSQL
_MIGRATION_LOCK: Final = 0x526F6F7374  # any number that all coordinators share
# Without these, a coordinator that freezes in a transaction would block the others' writes.
_LIMIT_LOCKS: Final = select(
    func.set_config("lock_timeout", f"{LOCK_TIMEOUT_S}s", True), func.set_config("idle_in_transaction_session_timeout", "60s", True)
)


class DamagedDatabase(DatabaseUnavailable):
    """The SQLite file is corrupt or gone, so only a restore can help."""


@dataclass(eq=False, slots=True)
class _Job:
    writes: bool
    thread: int | None = None
    is_abandoned: bool = False


class Database:
    """A SQLite file or a PostgreSQL database. `kind` is "sqlite" or "postgresql", and `path` is SQLite's file."""

    def __init__(self, location: str) -> None:
        """Prepare to connect to a path or URL. Raises CannotStart."""
        where = parse_location(location)
        try:
            self._store = SqliteFile(where, LOCK_TIMEOUT_S) if isinstance(where, Path) else PostgresServer(where)
        except OSError as error:
            raise CannotStart(f"{SETTING}: {where} cannot be created: {error.strerror}") from error
        self._file = self._store if isinstance(self._store, SqliteFile) else None
        self.kind = "postgresql" if self._file is None else "sqlite"
        self.path = None if self._file is None else self._file.path
        self.warning = "" if self._file is None else self._file.warning()
        self._threads = ThreadPoolExecutor(THREADS, "database")
        self._permits = threading.Semaphore(THREADS)  # whoever replaces the file takes them all
        self._jobs: set[_Job] = set()
        self._migrating, self._replacing = threading.Lock(), threading.Lock()
        self._is_migrated = False
        self._failed_write = ""

    async def check(self) -> None:
        """Raise CannotStart for a newer schema, or a file that is no SQLite database. Other failures can be repaired while Roost runs."""
        try:
            await self.run(lambda _: None)
        except DatabaseUnavailable as error:
            if isinstance(error, NewerSchema) or (self.path is not None and not isinstance(error, DamagedDatabase)):
                raise CannotStart(f"{SETTING}: {self.path or 'PostgreSQL'}: {error}") from error
            if getattr(getattr(error.__cause__, "orig", None), "sqlite_errorname", "") == "SQLITE_NOTADB":
                raise CannotStart(f"{SETTING}: {self.path}: {error} with --database") from error

    async def write_problem(self) -> str:
        """Return why the last write failed or the next one will, or ""."""
        found = "" if self._file is None else await asyncio.to_thread(self._file.problem)
        return found or self._failed_write

    async def run[T](self, work: Callable[[Connection], T], *, writes: bool = False, timeout_s: float | None = TIMEOUT_S) -> T:
        """Run `work` in one transaction, which an exception rolls back. Raises DatabaseUnavailable."""
        job, limit = _Job(writes), asyncio.timeout(timeout_s if self._file is None else None)
        try:
            async with limit:
                result = await asyncio.get_running_loop().run_in_executor(self._threads, self._run, work, job)
        except TimeoutError as error:
            if not limit.expired():
                raise
            self._abandon(job)
            raise DatabaseUnavailable(f"the database did not answer within {timeout_s:g} s") from error
        except DatabaseUnavailable as error:
            if isinstance(error, DamagedDatabase) or (writes and isinstance(error.__cause__, SQLAlchemyError)):
                self._failed_write = str(error)
            raise
        if writes:
            self._failed_write = ""
        return result

    async def rewrite[T](self, work: Callable[[Connection], T]) -> T:
        """Run a write that needs none of the present content, without a timeout. A damaged file is moved aside once it has succeeded."""
        try:
            return await self.run(work, writes=True, timeout_s=None)
        except DamagedDatabase:
            if self._file is None:
                raise
            try:
                result = await asyncio.to_thread(self._rewrite_beside, self._file, work)
            except OSError as error:
                raise DatabaseUnavailable(f"the damaged {self.path} cannot be replaced: {error.strerror}") from error
        self._failed_write = ""
        return result

    def _rewrite_beside[T](self, file: SqliteFile, work: Callable[[Connection], T]) -> T:
        make_folder(file.path.parent, PRIVATE_FOLDER)
        with self._replacing, tempfile.TemporaryDirectory(dir=file.path.parent, prefix=".restore-") as folder, ExitStack() as alone:
            with closing(Database(str(whole := Path(folder, file.path.name)))) as fresh:
                result = fresh._run(work, _Job(writes=True))  # noqa: SLF001
            for _ in range(THREADS):
                alone.enter_context(self._permits)
            file.replace_with(whole)
            return result

    def _run[T](self, work: Callable[[Connection], T], job: _Job) -> T:
        job.thread = threading.get_ident()
        self._jobs.add(job)
        try:
            with self._permits:
                self._prepare(job)
                return self._transact(work, job, writes=job.writes)
        except SQLAlchemyError as error:
            cause = error.orig if isinstance(error, DBAPIError) else error
            why = f"the database cannot be used: {' '.join(str(cause).split())[:300]}"
            if self._file is None:
                self._is_migrated = False  # an empty database may have replaced it
            elif lost := self._file.why_lost():
                raise DamagedDatabase(lost) from error
            elif is_damage(cause):
                raise DamagedDatabase(f"{why}; run `roost database restore FILE`") from error
            raise DatabaseUnavailable(why) from error
        finally:
            job.thread = None
            self._jobs.discard(job)

    def _prepare(self, job: _Job) -> None:
        with self._migrating:
            if not self._is_migrated:
                self._transact(self._migrate, job, writes=True)
                self._on_file(SqliteFile.migrated)
                self._is_migrated = True
                self._flush_soon()
        if job.writes:
            self._on_file(SqliteFile.flush)

    def _flush_soon(self) -> None:
        with suppress(RuntimeError):  # it is closing, which flushes too
            self._threads.submit(self._on_file, SqliteFile.flush)

    def _on_file(self, step: Callable[[SqliteFile], None]) -> None:
        try:
            if self._file is not None:
                step(self._file)
        except OSError as error:
            raise DatabaseUnavailable(f"the database cannot be used: {error.strerror}") from error

    def _transact[T](self, work: Callable[[Connection], T], job: _Job, *, writes: bool) -> T:
        self._check_wanted(job, writes=writes)
        with self._store.engine.begin() as connection:
            if self._file is not None:
                connection.exec_driver_sql("BEGIN IMMEDIATE" if writes else "BEGIN")
            elif writes:
                connection.execute(_LIMIT_LOCKS)
            result = work(connection)
            self._check_wanted(job, writes=writes)
            return result

    def _check_wanted(self, job: _Job, *, writes: bool) -> None:
        if job.is_abandoned:
            raise DatabaseUnavailable("the database did not answer in time")
        if writes and self._file is not None and (lost := self._file.why_lost()):
            raise DamagedDatabase(lost)

    def _migrate(self, connection: Connection) -> None:
        if self._file is None:
            connection.execute(select(func.pg_advisory_xact_lock(_MIGRATION_LOCK)))
        migrate(connection)

    def _abandon(self, job: _Job) -> None:
        job.is_abandoned = True
        if isinstance(self._store, PostgresServer) and (thread := job.thread) is not None:
            self._store.interrupt(thread)

    def close(self) -> None:
        """Roll the running transactions back, and close the connections. Blocks."""
        self._threads.shutdown(wait=False, cancel_futures=True)
        for job in tuple(self._jobs):
            self._abandon(job)
        self._threads.shutdown()
        self._store.engine.dispose()
        self._on_file(SqliteFile.close)
