"""The database's promises, on SQLite and on a real PostgreSQL."""

import asyncio
import gzip
import json
import random
import shutil
import signal
import sqlite3
import subprocess
from contextlib import ExitStack, closing

import pytest
import sqlalchemy
from foreground import eventually
from fork_server import run
from hang_timeout import HANG_TIMEOUT_S
from local_cluster import LocalCluster, await_port, clean_environment
from managed_cluster import SIMULATED, managed_cluster
from postgres import NEEDS_POSTGRES
from unique_ports import free_port

from roost.cli.exits import ExitCode
from roost.client import ClusterUnreachable, RoostClient
from roost.cluster.errors import DatabaseUnavailable, EditConflict, InvalidField, NotServedHere, RoostError, UnknownEntry
from roost.coordinator.offline import OfflineAdmin

pytestmark = pytest.mark.slow


def contents(cluster):
    entries = (entry for kind in ("model", "group", "key", "tenant") for entry in cluster.admin("entries", kind))
    return {(entry.kind, entry.name): (entry.settings, entry.details, entry.revision) for entry in entries if entry.origin == "api"}


def test_of_concurrent_edits_of_one_entry_exactly_one_is_stored(tmp_path, database):
    async def race(cluster, revision):
        async with RoostClient(cluster.address) as client:
            writes = (client.admin.put("tenant", "shop", {"weight": weight}, revision=revision) for weight in range(1, 9))
            return await asyncio.gather(*writes, return_exceptions=True)

    with managed_cluster(tmp_path, database=database) as cluster:
        revision = 0
        for _ in ("create", "change"):
            results = asyncio.run(race(cluster, revision))
            [stored] = [result.entry for result in results if not isinstance(result, EditConflict)]
            assert cluster.admin("get", "tenant", "shop") == stored
            before, revision = revision, stored.revision
        with pytest.raises(EditConflict):
            cluster.admin("delete", "tenant", "shop", revision=before)
        cluster.admin("delete", "tenant", "shop", revision=revision)
        with pytest.raises(EditConflict):
            cluster.admin("put", "tenant", "shop", {}, revision=revision)
        with pytest.raises(UnknownEntry):
            cluster.admin("delete", "tenant", "shop")


async def write_through_kills(addresses, kill_leader, seed):
    """Keep 4 writers busy while the leader is killed at seeded moments. Return the acknowledged writes and removals."""
    rng, written, removed, is_done = random.Random(seed), {}, set(), False

    async def write(client, writer):
        for number in range(10**6):
            name = f"t{writer}-{number}"
            try:
                entry = (await client.admin.put("tenant", name, {"at_once": number})).entry
                if number % 3:
                    written[name] = entry.revision, number
                else:
                    await client.admin.delete("tenant", name)
                    removed.add(name)
            except RoostError:
                await asyncio.sleep(0.05)
            if is_done:
                return

    async with RoostClient(addresses) as client, asyncio.timeout(HANG_TIMEOUT_S), asyncio.TaskGroup() as tasks:
        for writer in range(4):
            tasks.create_task(write(client, writer))
        for is_last in (False, False, False, True):
            wanted = len(written) + rng.randrange(5, 30)
            while len(written) < wanted:  # noqa: ASYNC110 - a kill must not be tied to the end of a write
                await asyncio.sleep(rng.uniform(0, 0.01))
            if not is_last:
                await asyncio.to_thread(kill_leader)
        is_done = True
    async with RoostClient(addresses) as client:
        found = {entry.name: (entry.revision, entry.settings["at_once"]) for entry in await client.admin.entries("tenant")}
    assert written.items() <= found.items()
    assert removed
    assert removed.isdisjoint(found)
    assert len({revision for revision, _ in found.values()}) == len(found)


def test_no_acknowledged_write_is_lost_when_the_coordinator_is_killed(tmp_path, database):
    with managed_cluster(tmp_path, database=database) as cluster:

        def restart():
            cluster.processes.kill("coordinator")
            cluster.processes.start_coordinator()

        asyncio.run(write_through_kills(cluster.address, restart, seed=1))


@NEEDS_POSTGRES
@pytest.mark.skipif(shutil.which("etcd") is None, reason="etcd is not installed (Debian: apt install etcd-server)")
def test_no_acknowledged_write_is_lost_when_the_leader_changes(tmp_path, postgres):
    client, peer = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
    flags = [
        f"--data-dir={tmp_path / 'etcd'}",
        f"--listen-client-urls={client}",
        f"--advertise-client-urls={client}",
        f"--listen-peer-urls={peer}",
    ]
    with ExitStack() as cleanup:
        etcd = cleanup.enter_context(subprocess.Popen(["etcd", *flags], stderr=subprocess.DEVNULL))
        cleanup.callback(etcd.kill)
        await_port(int(client.rpartition(":")[2]), etcd)
        url, replicas = postgres.new_database(), []
        for name in "ab":
            (tmp_path / name).mkdir()
            replicas.append(
                cleanup.enter_context(managed_cluster(tmp_path / name, f"--etcd={client.removeprefix('http://')}", database=url))
            )
        leaders = []

        def leader():
            for replica in replicas:
                try:
                    replica.admin("status")
                except ClusterUnreachable:
                    continue
                return replica
            return None

        def kill_leader():
            leaders.append(eventually(leader))
            leaders[-1].processes.kill("coordinator")
            eventually(leader)
            leaders[-1].processes.start_coordinator()

        asyncio.run(write_through_kills([replica.address for replica in replicas], kill_leader, seed=2))
        assert set(leaders) == set(replicas)


@pytest.mark.sweep(1)
def test_a_backup_restores_into_any_database_and_reaches_the_gateways(tmp_path, database):
    (tmp_path / "old").mkdir()
    with managed_cluster(tmp_path / "old") as old:
        old.admin("put", "model", "<m>é", SIMULATED)
        old.admin("put", "group", "g", {"models": ["<m>é"]})
        key = old.admin("put", "key", "ada", {"models": ["g"], "tenant": "shop"}).secret
        old.admin("put", "tenant", "shop", {"weight": 2})
        old.roost("database", "backup", backup := tmp_path / "backup")
        saved = contents(old)
    assert key.encode() not in gzip.decompress(backup.read_bytes())
    assert backup.stat().st_mode & 0o077 == 0
    with managed_cluster(tmp_path, database=database) as cluster:
        cluster.start_worker("w")
        gateway = cluster.start_gateway()
        cluster.await_subscribers(2)
        later = [cluster.admin("put", "key", f"later-{number}", {}).secret for number in range(6)]
        before, whole = contents(cluster), backup.read_bytes()
        lines = gzip.decompress(whole).splitlines(keepends=True)
        newer = json.dumps(json.loads(lines[0]) | {"version": 99}).encode() + b"\n"
        damaged = [
            b"",
            b"text",
            whole[:-6],
            *(gzip.compress(b"".join(each)) for each in (lines[:-1], [newer, *lines[1:]], [*lines[:2], *lines[1:]])),
        ]
        for content in damaged:
            (tmp_path / "bad").write_bytes(content)
            with pytest.raises(InvalidField):
                cluster.admin("restore", tmp_path / "bad")
        cluster.roost("database", "restore", backup, code=2)
        assert contents(cluster) == before

        cluster.roost("database", "restore", backup, "--yes")
        assert contents(cluster) == saved
        eventually(lambda: gateway.chat("g", key).status_code == 200)
        assert gateway.chat("g", later[0]).status_code == 401
        cluster.roost("database", "backup", tmp_path / "again")
        assert cluster.admin("restore", tmp_path / "again") == len(saved)


@pytest.mark.parametrize("witness", ["the database", "a database of 0.6.0", "a gateway", "a gateway that was away"])
def test_a_restore_keeps_the_revocations_that_anyone_knows(tmp_path, witness):
    def statuses(gateway):
        return [gateway.request("GET", "/v1/models", each).status_code for each in keys]

    def names():
        return [each.name for each in cluster.admin("entries", "key")]

    with managed_cluster(tmp_path) as cluster:
        keys = [cluster.admin("put", "key", name, {}).secret for name in ("kept", "leaver")]
        if "gateway" in witness:
            gateway = cluster.start_gateway("--require-keys")
            eventually(lambda: statuses(gateway) == [200, 200])
        cluster.roost("database", "backup", "b")
        cluster.admin("delete", "key", "leaver")
        cluster.admin("put", "key", "leaver", {})
        if "gateway" in witness:
            eventually(lambda: statuses(gateway) == [200, 401])
            cluster.await_subscribers(1)
        if witness == "a gateway that was away":
            gateway.process.terminate()
            gateway.process.wait(HANG_TIMEOUT_S)
        cluster.processes.kill("coordinator")
        if "gateway" in witness:
            shutil.rmtree(tmp_path / "state")
        elif witness == "a database of 0.6.0":
            with closing(sqlite3.connect(tmp_path / "state/roost.db")) as database, database:
                database.execute("DELETE FROM roost_revoked_keys")
        cluster.processes.start_coordinator()
        if witness == "a gateway":
            eventually(lambda: cluster.admin("status").subscribers)

        for _ in range(2):  # the second replaces a database that has another identity than the backup
            cluster.admin("restore", tmp_path / "b", (warnings := []).append)
            if witness != "a gateway that was away":
                assert any("leaver" in each for each in warnings)
                assert names() == ["kept"]
        if witness == "a gateway that was away":
            gateway.start()
            eventually(lambda: names() == ["kept"])
        if "gateway" in witness:
            assert statuses(gateway) == [200, 401]


def test_a_restore_that_knows_no_revocations_names_the_keys_that_it_brings_back(tmp_path):
    with managed_cluster(tmp_path) as cluster:
        cluster.admin("put", "key", "leaver", {})
        cluster.admin("back_up", tmp_path / "b")
        cluster.admin("restore", tmp_path / "b", (warnings := []).append)
        assert warnings == []
    asyncio.run(OfflineAdmin(str(tmp_path / "other.db"), None).restore(tmp_path / "b", warnings.append, print))
    shutil.rmtree(tmp_path / "state")
    with managed_cluster(tmp_path) as cluster:
        cluster.admin("restore", tmp_path / "b", warnings.append)
    assert ["leaver" in each for each in warnings] == [True, True]


def test_a_key_that_only_an_older_restore_dropped_comes_back(tmp_path):
    with managed_cluster(tmp_path) as cluster:
        cluster.admin("put", "key", "first", {})
        cluster.admin("back_up", tmp_path / "older")
        cluster.admin("put", "key", "second", {})
        cluster.admin("back_up", tmp_path / "newer")
        assert [cluster.admin("restore", tmp_path / each) for each in ("older", "newer")] == [1, 2]


def test_a_new_database_is_followed_only_with_the_operators_consent(tmp_path):
    with managed_cluster(tmp_path) as cluster:
        gateway = cluster.start_gateway()
        cluster.await_subscribers(1)
        key = cluster.admin("put", "key", "ada", {}).secret
        cluster.processes.kill("coordinator")
        shutil.rmtree(tmp_path / "state")  # a lost volume: only the gateway knows of the old database
        cluster.processes.start_coordinator()
        eventually(lambda: "database_refused" in gateway.log.read_text())
        assert [each.is_refusing for each in cluster.admin("status").subscribers] == [True]
        with pytest.raises(DatabaseUnavailable, match="roost database accept"):
            cluster.admin("put", "key", "new", {})
        assert gateway.request("GET", "/v1/models", key).status_code == 200
        doctor = run("roost.cli", "doctor", "--json", f"--coordinator={cluster.address}", environment=clean_environment())
        assert any(str(gateway.metrics_port) in each["what"] for each in json.loads(doctor.stdout)["findings"])

        cluster.roost("database", "accept", code=2)
        cluster.roost("database", "accept", "--yes")
        new = cluster.admin("put", "key", "new", {}).secret
        cluster.await_subscribers(1)
        assert [gateway.request("GET", "/v1/models", each).status_code for each in (key, new)] == [401, 200]


@NEEDS_POSTGRES
def test_moving_to_postgresql_locks_nobody_out_and_the_old_file_revives_no_key(tmp_path, postgres):
    def start_on(location):
        cluster.processes.coordinator_args = (f"--database={location}", f"--state-dir={state}")
        cluster.processes.start_coordinator()

    def statuses():
        return [gateway.request("GET", "/v1/models", each).status_code for each in keys]

    state, url = tmp_path / "state", postgres.new_database()
    with managed_cluster(tmp_path) as cluster:
        gateway = cluster.start_gateway("--require-keys")
        cluster.await_subscribers(1)
        keys = [cluster.admin("put", "key", name, {}).secret for name in ("ada", "bob")]
        cluster.processes.kill("coordinator")
        cluster.roost("database", "backup", "b", "--state-dir", state)
        cluster.roost("database", "restore", "b", "--database", url, "--state-dir", state, "--yes")
        start_on(url)
        cluster.await_subscribers(1)
        assert statuses() == [200, 200]
        cluster.admin("delete", "key", "bob")

        cluster.processes.kill("coordinator")
        start_on(state / "roost.db")
        assert "roost database accept" in cluster.roost("database", "status")
        cluster.roost("database", "backup", "b", code=ExitCode.UNREACHABLE)
        assert statuses() == [200, 401]


def test_uploads_travel_with_a_backup_and_a_restore_names_missing_ones(tmp_path):
    (file := tmp_path / "mine.gguf").write_bytes(random.Random(1).randbytes(1_200_000))
    (tmp_path / "old").mkdir()
    with managed_cluster(tmp_path / "old") as old:
        old.admin("put", "model", "mine", {"source": old.admin("upload", [file])})
        old.roost("database", "backup", tmp_path / "bare", "--no-uploads")
        old.roost("database", "backup", tmp_path / "full")
    with managed_cluster(tmp_path) as cluster:
        cluster.admin("restore", tmp_path / "bare", (warnings := []).append)
        assert ["mine" in each for each in warnings] == [True]
        assert list(cluster.admin("status").warnings) == warnings
        shown = run("roost.cli", "models", "show", "mine", f"--coordinator={cluster.address}", environment=clean_environment())
        assert warnings[0].partition(".")[0] in shown.stderr
        with pytest.raises(InvalidField):
            cluster.admin("back_up", tmp_path / "state/roost.db")
        cluster.admin("restore", tmp_path / "full", (warnings := []).append)
        assert not warnings
        cluster.roost("database", "backup", "again", "--state-dir", "state")
        cluster.roost("database", "restore", "again", "--database", "offline/roost.db", "--yes")
        cluster.roost("database", "restore", "again", "--state-dir", "new", "--yes")
    for folder in ("state", "offline", "new"):
        assert [each.read_bytes() == file.read_bytes() for each in (tmp_path / folder).glob("uploads/*/mine.gguf")] == [True]


def test_a_key_takes_a_list_of_models_and_is_named_when_one_is_removed(tmp_path):
    with managed_cluster(tmp_path) as cluster:
        for name in ("a", "b", "a,c"):
            cluster.admin("put", "model", name, SIMULATED | {"aliases": [f"{name}-alias"]})
        cluster.roost("api-keys", "create", "ada", "--model", "a,b-alias", "--model", "a,c", "--tenant", "Sales")
        cluster.roost("api-keys", "create", "bob", "--model", ",", code=2)
        key = cluster.admin("get", "key", "ada")
        assert key.settings["models"] == ["a", "b-alias", "a,c"]
        assert not cluster.admin("put", "key", "ada", key.settings | {"tenant": "sales"}, revision=key.revision).warnings
        with pytest.raises(InvalidField):
            cluster.admin("put", "key", "bob", {"tenant": "Sales"})
        for name in ("a", "b"):
            assert ["ada" in each for each in cluster.admin("delete", "model", name)] == [True]


def test_a_restarted_coordinator_names_the_gateway_that_a_revocation_has_not_reached(tmp_path):
    with managed_cluster(tmp_path) as cluster:
        gateway = cluster.start_gateway("--require-keys")
        cluster.await_subscribers(1)
        cluster.admin("put", "key", "ada", {})
        with closing(sqlite3.connect(tmp_path / "state/roost.db")) as database:
            eventually(lambda: database.execute("SELECT name FROM roost_gateways").fetchall())
        gateway.process.send_signal(signal.SIGSTOP)
        cluster.processes.kill("coordinator")
        cluster.processes.start_coordinator()
        [warning] = cluster.admin("delete", "key", "ada")
        assert str(gateway.metrics_port) in warning


def start_fails(*flags):
    done = run("roost.coordinator", "--port=0", "--metrics-port=0", *flags, environment=clean_environment())
    assert (done.returncode, "--database" in done.stderr) == (2, True), done.stderr
    return done.stderr


def test_a_newer_schema_is_refused(tmp_path, database):
    with managed_cluster(tmp_path, database=database) as cluster:
        cluster.admin("put", "tenant", "shop", {})
        url = database.replace("postgresql", "postgresql+psycopg") if "://" in database else f"sqlite:///{database}"
        with sqlalchemy.create_engine(url, poolclass=sqlalchemy.NullPool).begin() as connection:
            connection.exec_driver_sql("UPDATE roost_meta SET version = version + 1")
        with pytest.raises(DatabaseUnavailable):
            cluster.admin("delete", "tenant", "shop")
    start_fails(f"--database={database}")


def test_an_unusable_location_stops_the_start_and_shows_no_password(tmp_path):
    (tmp_path / "text").write_text("not a database, and it stays as it is" * 100)
    for location in (tmp_path, tmp_path / "text", "mysql://ada:hunter2@127.0.0.1/roost", "postgresql://ada:hunter2@127.0.0.1:port/x"):
        assert "hunter2" not in start_fails(f"--database={location}")
    assert (tmp_path / "text").read_text().startswith("not a database")
    start_fails(f"--database={tmp_path / 'roost.db'}", "--kubernetes-lease=roost")


async def test_without_a_database_a_write_is_rejected_and_the_flag_is_named(tmp_path):
    cluster = LocalCluster(tmp_path)
    cluster.start_coordinator()
    try:
        async with RoostClient(cluster.address) as client:
            with pytest.raises(NotServedHere, match="--database"):
                await client.admin.put("key", "ada", {})
            assert await client.admin.entries("key") == ()
    finally:
        cluster.stop()
