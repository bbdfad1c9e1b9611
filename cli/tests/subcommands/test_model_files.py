"""`roost models files` and `roost models prune` on a models folder, and download progress from a worker. The hub is a stand-in."""

import asyncio
import json
import re
import shutil
import sys
import tomllib

import pytest
from hang_timeout import HANG_TIMEOUT_S
from server_worker import eventually, stand_in, worker_with
from stub_hub import stub_hub
from table_checks import assert_command_whole

from roost.cluster.catalogue import parse_catalogue
from roost.coordinator.app import coordinator
from roost.coordinator.settings import CoordinatorSettings
from roost.infra.config.follower import HEADER
from roost.v1 import admin_pb2
from roost.worker.model_files.store.model_store import ModelStore

SIZE = 100_000


@pytest.fixture(scope="module")
def downloads(tmp_path_factory):
    """Download the models a, b and c once, in that order. Return the folder with their catalogue and files."""
    folder = tmp_path_factory.mktemp("downloads")
    with stub_hub() as hub:
        hub.files |= {f"/{name}.bin": bytes(SIZE) for name in "abc"}
        text = "".join(stand_in(name, folder, "{file}", more=f'source = "{hub.address}/{name}.bin"') for name in "abc")
        (folder / "models.toml").write_text(text)
        catalogue = parse_catalogue(text, "")
        store = ModelStore(catalogue, folder / "files")
        for spec in catalogue:
            store.prepare(spec, print)
    return folder


@pytest.fixture
def fetched(downloads, tmp_path):
    """Copy the downloads. Return their store and catalogue, and the flags that name both."""
    shutil.copytree(downloads, tmp_path, symlinks=True, dirs_exist_ok=True)
    catalogue = parse_catalogue((tmp_path / "models.toml").read_text(), "")
    store = ModelStore(catalogue, tmp_path / "files")
    return store, catalogue, ("--models", str(tmp_path / "models.toml"), "--models-dir", str(tmp_path / "files"))


def test_the_table_of_files_is_whole_in_a_narrow_terminal(fetched, tmp_path):
    catalogue = tmp_path / "models.toml"
    catalogue.write_text(catalogue.read_text().replace("[models.a", "[models.an-organisations-Model-235B-A22B-Instruct-2507-UD-Q4_K_XL-a"))
    assert_command_whole("models", "files", *fetched[2])


def left_in(folder):
    return sorted(path.stem for path in folder.rglob("*.bin"))


async def test_the_files_of_the_clusters_models_are_named_and_can_be_kept(roost, fetched, tmp_path):
    tables = tomllib.loads((tmp_path / "models.toml").read_text())["models"]
    entries = [{"kind": "model", "name": name, "settings_json": json.dumps(tables[name]), "details_json": "{}"} for name in "ab"]
    (tmp_path / "state/worker").mkdir(parents=True)
    (tmp_path / "state/worker/snapshot").write_bytes(HEADER + admin_pb2.ConfigSnapshot(entries=entries).SerializeToString())
    flags = ("--models-dir", str(tmp_path / "files"), "--state-dir", str(tmp_path / "state"))
    for words, left in ((["--unlisted"], "ab"), (["b"], "a")):
        assert (await roost("models", "prune", *words, *flags)).code == 0
        assert left_in(tmp_path) == [*left]


async def test_prune_removes_idle_fetched_files_and_leaves_the_users_own(roost, fetched, tmp_path):
    store, catalogue, flags = fetched
    (tmp_path / "files/own.bin").write_bytes(bytes(SIZE))
    lease = store.lease([catalogue.get("a")])
    assert lease.try_acquire()
    listed = json.loads((await roost("models", "files", "--json", *flags)).out)["files"]
    assert [(file["models"], file["size_bytes"], file["in_use"]) for file in listed] == [([name], SIZE, name == "a") for name in "bca"]
    for words, left in ((["--dry-run"], "abc"), (["--keep", str(2 * SIZE)], "ac"), ([], "a")):
        assert (await roost("models", "prune", *words, *flags)).code == 0
        assert left_in(tmp_path) == [*left, "own"]
    lease.release()


async def test_prune_takes_model_names_and_removes_nothing_on_bad_input(roost, fetched, tmp_path):
    flags = fetched[2]
    for words in (["a", "unknown"], ["--keep", "plenty"], ["--keep", "50"], ["--keep", "0.5"]):
        assert (await roost("models", "prune", *words, *flags)).code == 2
    assert (await roost("models", "prune", "b", *flags)).code == 0
    assert left_in(tmp_path) == ["a", "c"]


@pytest.mark.parametrize("words", [("load", "m"), ("generate", "m", "hello")])
@pytest.mark.slow
async def test_a_command_that_waits_for_a_download_shows_its_bytes_and_unload_ends_it(roost, words, tmp_path):
    writers = []

    async def serve_a_third(reader, writer):
        writers.append(writer)
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 3000000\r\n\r\n" + bytes(1_000_000))

    async def start(*words):
        command = (sys.executable, "-m", "roost.cli", *words, "--coordinator", f"127.0.0.1:{scheduler.port}")
        return await asyncio.create_subprocess_exec(*command, stderr=asyncio.subprocess.PIPE)

    server = await asyncio.start_server(serve_a_third, "127.0.0.1", 0)
    entry = stand_in("m", tmp_path, "{file}", more=f'source = "http://127.0.0.1:{server.sockets[0].getsockname()[1]}/m.bin"')
    async with (
        coordinator(CoordinatorSettings(host="127.0.0.1", port=0, metrics_port=0, plans="")) as scheduler,
        worker_with(tmp_path, entry, coordinator_host="127.0.0.1", coordinator_port=scheduler.port) as running,
    ):
        await eventually(lambda: running.links[0].can_route_here)
        waiting = await start(*words)
        try:
            async with asyncio.timeout(HANG_TIMEOUT_S):
                assert re.search(r"\d [kKM]B of 3\.0+ MB", (await waiting.stderr.readline()).decode())
                if words[0] == "generate":  # a model with a waiting request cannot be unloaded
                    waiting.terminate()
                    await eventually(lambda: not running.runtime.core.tiers.fetches["m"].residency.leases)
                assert (await roost("unload", "m", "--coordinator", f"127.0.0.1:{scheduler.port}")).code == 0
                assert await waiting.wait() != 0
            assert not running.runtime.core.tiers.fetches
        finally:
            if waiting.returncode is None:
                waiting.kill()
                await waiting.wait()
            server.close()
            for writer in writers:
                writer.close()
