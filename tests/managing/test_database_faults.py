"""A database that is old, damaged, frozen or read-only, and backups that are bad, on SQLite and on a real PostgreSQL."""

import asyncio
import gzip
import io
import json
import signal
import threading
import time
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path

import psutil
import psycopg
import pytest
import sqlalchemy
from hang_timeout import HANG_TIMEOUT_S
from postgres import NEEDS_POSTGRES
from unique_ports import free_port

from roost.cluster.config_entries import ConfigEntry
from roost.cluster.errors import DatabaseUnavailable, InvalidField
from roost.coordinator.admin.last_database import write_last
from roost.coordinator.database import backup, entries, migrations, record_writes
from roost.coordinator.database.connection import Database
from roost.coordinator.database.location import network_file_system, parse_location
from roost.coordinator.database.schema import ENTRIES, TABLES
from roost.coordinator.offline import OfflineAdmin
from roost.infra.process.startup import CannotStart
from roost.v1.records_pb2 import RecordBatch, RecordedRequest


@pytest.fixture
def opened(database):
    with closing(Database(database)) as opened:
        yield opened


async def put(database, name, settings="{}", kind="tenant"):
    entry = ConfigEntry(kind, name, settings)
    return await database.run(partial(entries.write, known=None, which=(kind, name), decide=lambda _: entry), writes=True)


async def read(database, **limit):
    return await database.run(partial(entries.read, known=None), **limit)


async def backed_up(database):
    await database.run(partial(backup.back_up, file=(file := io.BytesIO())))
    return file


def backup_of(*rows, **header):
    table = {"table": ENTRIES.name, "columns": ENTRIES.columns.keys(), "rows": rows}
    lines = [{"format": "roost-backup", "version": 1, "revision": 5, **header}, table, {"end": True}]
    return io.BytesIO(gzip.compress("".join(json.dumps(line) + "\n" for line in lines).encode()))


def layout(connection):
    found = sqlalchemy.inspect(connection)
    return {name: [(each["name"], str(each["type"]), each["nullable"]) for each in found.get_columns(name)] for name in TABLES.tables}


async def test_the_migrations_lead_to_the_tables_of_a_new_database_and_older_coordinators_can_go_on(opened):
    def as_first_release(connection):
        for column in ("migration", "identity", "replaces_json", "since"):
            connection.exec_driver_sql(f"ALTER TABLE roost_meta DROP COLUMN {column}")
        for table in ("gateways", "revoked_keys", "running"):
            connection.exec_driver_sql(f"DROP TABLE roost_{table}")
        connection.exec_driver_sql("ALTER TABLE roost_requests DROP COLUMN error")
        for table, column in (("requests", "is_background"), ("usage", "background"), ("usage", "background_tokens")):
            connection.exec_driver_sql(f"ALTER TABLE roost_{table} DROP COLUMN {column}")

    before, new = await put(opened, "shop"), await opened.run(layout)
    await opened.run(as_first_release, writes=True)
    await opened.run(migrations.migrate, writes=True)
    migrated = await read(opened)
    assert (await opened.run(layout), migrated.entries, migrated.revision) == (new, before.entries, before.revision)
    assert migrated.lineage.identity not in ("", before.lineage.identity)
    await opened.run(migrations.migrate, writes=True)
    assert await read(opened) == migrated
    assert await opened.run(lambda connection: connection.exec_driver_sql("SELECT version FROM roost_meta").scalar()) == 1


async def test_a_backup_with_anything_unusable_changes_nothing(opened):
    before, good = await put(opened, "shop"), ["tenant", "a", '{"at_once": "1.000"}', "{}", 1, 1.0, ""]
    bomb = io.BytesIO(gzip.compress(b"[" + b"[]," * backup.MAX_LINE_VALUES + b"[]]", 1))
    for bad in (
        backup_of(good, ["tenant", "b", '{"weight": 0}', "{}", 2, 1.0, ""]),
        backup_of(good, ["model", "b", "{", "{}", 2, 1.0, ""]),
        backup_of(good, ["model", "b", "{}", '{"size_bytes": "big"}', 2, 1.0, ""]),
        backup_of(good, ["group", "b", "{}", "{}", 2, 1.0, ""]),
        backup_of(good, ["key", "b", "{}", "{}", "two", 1.0, ""]),
        backup_of(good, ["key", "b", "{}", "{}", 2**70, 1.0, ""]),
        backup_of(good, ["other", "b", "{}", "{}", 2, 1.0, ""]),
        backup_of(good, revision=2**70),
        backup_of(good, migration=migrations.LATEST + 1),
        bomb,
    ):
        with pytest.raises(InvalidField):
            await opened.rewrite(partial(backup.restore, file=bad))
        assert await read(opened) == before
    assert (await opened.rewrite(partial(backup.restore, file=backup_of(good)))).entries == 1
    assert (await read(opened)).lineage.continues(before.lineage)


async def test_an_unreadable_entry_is_left_out_until_it_is_replaced(opened):
    await put(opened, "good")
    await put(opened, "bad", '{"weight": 0}')
    stored = await read(opened)
    assert ([each.name for each in stored.of_kind("tenant")], list(stored.unreadable)) == (["good"], [("tenant", "bad")])
    assert len((await put(opened, "bad")).of_kind("tenant")) == 2


async def test_a_deleted_file_takes_no_write_but_can_be_backed_up_and_restored(tmp_path):
    with closing(Database(str(tmp_path / "roost.db"))) as database:
        before = await put(database, "shop")
        for file in tmp_path.iterdir():
            file.unlink()
        assert await database.write_problem()
        with pytest.raises(DatabaseUnavailable):
            await put(database, "lost")
        await database.rewrite(partial(backup.restore, file=await backed_up(database)))
        assert not await database.write_problem()
        await put(database, "later")
    with closing(Database(str(tmp_path / "roost.db"))) as database:
        assert (await read(database)).entries.keys() == {*before.entries, ("tenant", "later")}


async def test_a_corrupt_file_lets_the_coordinator_start_and_only_a_good_backup_replaces_it(tmp_path):
    with closing(Database(str(path := tmp_path / "roost.db"))) as database:
        before = await put(database, "shop")
        good = await backed_up(database)
    path.write_bytes(corrupt := path.read_bytes()[:4096].ljust(path.stat().st_size, b"\xff"))
    with closing(Database(str(path))) as database:
        await database.check()
        assert await database.write_problem()
        with pytest.raises(InvalidField):
            await database.rewrite(partial(backup.restore, file=io.BytesIO(b"text")))
        assert path.read_bytes() == corrupt
        await database.rewrite(partial(backup.restore, file=good))
        assert (await read(database)).entries == before.entries
    assert corrupt in [each.read_bytes() for each in tmp_path.glob("roost.db.damaged-*")]


async def test_an_offline_backup_of_the_wrong_database_does_not_replace_a_good_one(tmp_path):
    admin = OfflineAdmin(location := str(tmp_path / "roost.db"), None)
    with closing(Database(location)) as database:
        write_last(tmp_path, (await put(database, "shop")).lineage)
    await admin.back_up(file := tmp_path / "nightly")
    await admin.back_up(file)
    with pytest.raises(InvalidField):
        await admin.back_up(Path(location))
    good = file.read_bytes()
    (tmp_path / "roost.db").write_bytes(b"")  # what a coordinator creates in place of a deleted file
    with pytest.raises(DatabaseUnavailable, match=r"new and empty.*roost database accept"):
        await admin.back_up(file)
    assert file.read_bytes() == good
    await admin.back_up(tmp_path / "other")


async def test_a_failed_write_stays_a_problem_although_reads_work(opened):
    with pytest.raises(DatabaseUnavailable):
        await opened.run(lambda connection: connection.exec_driver_sql("INSERT INTO missing VALUES (1)"), writes=True)
    await read(opened)
    assert await opened.write_problem()
    await put(opened, "shop")
    assert not await opened.write_problem()


@contextmanager
def frozen(database_url):
    with psycopg.connect(database_url) as connection:
        backends = psutil.Process(connection.info.backend_pid).parent().children()

    def send(number):
        for each in backends:
            with suppress(psutil.NoSuchProcess):
                each.send_signal(number)

    send(signal.SIGSTOP)
    try:
        yield
    finally:
        send(signal.SIGCONT)


@NEEDS_POSTGRES
async def test_a_frozen_server_holds_neither_a_caller_nor_a_thread(postgres):
    url = postgres.new_database()
    database = Database(url)
    before = await put(database, "shop")
    with frozen(url):
        with pytest.raises(DatabaseUnavailable):
            await database.run(lambda connection: connection.execute(ENTRIES.delete()), writes=True, timeout_s=0.2)
        database.close()  # waits for the threads
    with closing(Database(url)) as database:
        assert await read(database) == before


@NEEDS_POSTGRES
async def test_connections_to_a_server_that_has_become_read_only_are_replaced(postgres):
    with closing(Database(postgres.new_database())) as database:
        await database.run(lambda connection: connection.exec_driver_sql("SET default_transaction_read_only = on"))
        with pytest.raises(DatabaseUnavailable):
            await put(database, "shop")
        assert (await put(database, "shop")).revision == 1


@NEEDS_POSTGRES
async def test_a_read_only_server_can_be_read_and_backed_up(postgres):
    with closing(Database(url := postgres.new_database())) as database:
        before = await put(database, "shop")
    with psycopg.connect(url) as connection:
        connection.execute(f"ALTER DATABASE {connection.info.dbname} SET default_transaction_read_only = on")
    with closing(Database(url)) as database:
        assert await read(database) == before
        await backed_up(database)


@NEEDS_POSTGRES
async def test_records_that_arrive_during_a_restore_wait_for_it(postgres):
    def add(connection, sequence):
        batch = RecordBatch(source="g", sequence=sequence, requests=[RecordedRequest(at=now, key="ada", model="m", output_tokens=1)])
        record_writes.store(connection, [batch], now, lambda model, _: model)

    def restore_slowly(connection, file):
        @sqlalchemy.event.listens_for(connection, "after_cursor_execute", named=True)
        def pause(statement, **_):
            if statement == "DELETE FROM roost_requests":
                is_halfway.set()
                time.sleep(1.3)  # longer than deadlock_timeout, so that a deadlock would cost the restore

        backup.restore(connection, file)

    now, is_halfway = time.time(), threading.Event()
    with closing(Database(postgres.new_database())) as database:
        await database.run(partial(add, sequence=1), writes=True)
        restoring = asyncio.create_task(database.rewrite(partial(restore_slowly, file=await backed_up(database))))
        assert await asyncio.to_thread(is_halfway.wait, HANG_TIMEOUT_S)
        await database.run(partial(add, sequence=2), writes=True)
        await restoring
        assert await database.run(lambda connection: connection.exec_driver_sql("SELECT requests FROM roost_usage").scalar_one()) == 2


@NEEDS_POSTGRES
async def test_every_form_of_libpq_names_the_same_database(postgres):
    url = postgres.new_database()
    name, port = url.rpartition("/")[2], postgres.port
    forms = (
        f"{url}\n",
        f"postgres://roost@127.0.0.1:{free_port()},127.0.0.1:{port}/{name}",
        f"postgresql://roost:p%40ss@127%2E0.0.1:{port}/{name}",
        f"postgresql://roost:100%/@127.0.0.1:{port}/{name}",
        f"host=127.0.0.1,127.0.0.1 port={port} user=roost password='a b' dbname={name}",
    )
    for number, form in enumerate(forms, 1):
        with closing(Database(form)) as database:
            assert (await put(database, "shop")).revision == number


@pytest.mark.parametrize(
    "location", ["hots=db password=hunter2", "postgresql:/ada:hunter2@db/x", "ada:hunter2@db/x", "host=db port=hunter2"]
)
def test_a_mistyped_server_is_not_taken_for_a_file(location):
    with pytest.raises(CannotStart) as raised:
        parse_location(location)
    assert "hunter2" not in str(raised.value)


def test_the_innermost_mount_decides_whether_a_file_is_on_a_network():
    mounts = "/dev/a / ext4 rw 0 0\nnas:/x /my\\040home nfs4 rw 0 0\n/dev/b /my\\040home/local xfs rw 0 0\n"
    paths = ("/var/roost.db", "/my home/a/roost.db", "/my home/local/roost.db")
    assert [network_file_system(Path(each), mounts) for each in paths] == ["", "nfs4", ""]


async def test_writes_to_a_new_file_are_durable_from_the_first(tmp_path):
    def sync_mode(connection):
        return connection.exec_driver_sql("PRAGMA synchronous").scalar()

    with closing(Database(str(tmp_path / "roost.db"))) as database:
        modes = await asyncio.gather(*(database.run(sync_mode, writes=True) for _ in range(8)))
    assert set(modes) == {2}  # FULL
