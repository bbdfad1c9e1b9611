"""Fetches, peer copies and the disk budget, with complete workers, a coordinator and real gRPC. The hub is a stand-in."""

import asyncio
import contextlib
import hashlib
import math
import os
import random
import shutil
import types

import fork_server
import grpc
import pytest
import tiny_gguf
from platform_needs import NEEDS_DEV_FULL
from server_worker import eventually, ready, stand_in, worker_with
from stub_hub import COMMIT, stub_hub

from roost.cluster.catalogue import Catalogue, ModelSpec
from roost.cluster.errors import ModelLoadFailed
from roost.cluster.models.tiers import UNMEASURED_RATES, StorageTier
from roost.coordinator.app import coordinator
from roost.coordinator.settings import CoordinatorSettings
from roost.v1 import scheduler_pb2, scheduler_pb2_grpc, worker_pb2, worker_pb2_grpc
from roost.worker.model_files.peers import receiving
from roost.worker.model_files.peers.sources import SourceRates
from roost.worker.model_files.store import model_store
from roost.worker.model_files.store.disk_space import MIN_FREE_BYTES
from roost.worker.model_files.store.inventory import stored_files
from roost.worker.model_files.store.model_store import ModelStore

pytestmark = pytest.mark.slow

CONTENT = random.Random(0).randbytes(3_000_000)


@pytest.fixture
def hub():
    with stub_hub() as hub:
        hub.files |= {f"/{name}.bin": CONTENT for name in "abc"}
        yield hub


@pytest.fixture
def catalogue(hub, tmp_path):
    return "".join(stand_in(name, tmp_path, "{file}", more=f'source = "{hub.address}/{name}.bin"') for name in "abc")


@contextlib.asynccontextmanager
async def cluster(folder, catalogue, count, **settings):
    """Run workers w0, w1, ..., each with its own models folder. Yield the workers and the coordinator's port."""
    async with contextlib.AsyncExitStack() as stack:
        port = (await stack.enter_async_context(coordinator(CoordinatorSettings(host="127.0.0.1", port=0, metrics_port=0, plans="")))).port
        workers = []
        for name in (f"w{number}" for number in range(count)):
            (folder / name).mkdir()
            joined = {"node_id": name, "coordinator_host": "127.0.0.1", "coordinator_port": port, **settings}
            workers.append(await stack.enter_async_context(worker_with(folder / name, catalogue, **joined)))
        await eventually(lambda: all(each.links[0].can_route_here for each in workers))
        yield workers, port


def file_in(folder, name="a"):
    return next(folder.rglob(f"{name}.bin"), None)


def downloads(hub):
    return [line for line in hub.asked if line.startswith("GET") and "/api/" not in line]


def tier(running, name):
    stored = running.reporter.state().stored.get(name)
    return stored and stored.tier


@contextlib.asynccontextmanager
async def hanging_server():
    """Serve the first 1 MB of a file and then nothing. Yield the server's URL."""
    writers = []

    async def serve(reader, writer):
        writers.append(writer)
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 3000000\r\n\r\n" + CONTENT[:1_000_000])

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    try:
        yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    finally:
        server.close()
        for writer in writers:
            writer.close()


async def test_three_workers_loading_at_once_make_one_download(hub, catalogue, tmp_path):
    async with cluster(tmp_path, catalogue, 3) as (workers, _):
        await asyncio.gather(*(each.runtime.load("a") for each in workers))
        assert [tier(each, "a") for each in workers] == [StorageTier.DISK] * 3
        assert any(each.reporter.state().fetch_rates != UNMEASURED_RATES for each in workers)
    assert len(downloads(hub)) == 1
    assert all(file_in(tmp_path / f"w{number}").read_bytes() == CONTENT for number in range(3))


async def test_a_corrupt_copy_is_replaced_by_a_download(hub, catalogue, tmp_path):
    async with cluster(tmp_path, catalogue, 2) as ((source, target), _):
        await source.runtime.load("a")
        path = file_in(tmp_path / "w0")
        before = path.stat()
        path.write_bytes(CONTENT[::-1])
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
        await target.runtime.load("a")
    assert file_in(tmp_path / "w1").read_bytes() == CONTENT
    assert len(downloads(hub)) == 2


async def test_a_new_checksum_gets_the_replaced_file_and_not_a_peers_old_copy(hub, catalogue, tmp_path):
    async with cluster(tmp_path, catalogue, 2) as (workers, _):
        for each in workers:
            await each.runtime.load("a")
        content = hub.files["/a.bin"] = CONTENT[::-1]
        (tmp_path / "w1/models.toml").write_text(catalogue.replace('a.bin"', f'a.bin"\nsha256 = "{hashlib.sha256(content).hexdigest()}"'))
        await workers[1].reload()
        await workers[1].runtime.load("a")  # the old file serves during the download
        await eventually(lambda: workers[1].runtime.core.lifecycle.loads == 2)
    assert file_in(tmp_path / "w1").read_bytes() == content


@pytest.mark.parametrize("on_hub", ["same", "newer", "gone"])
@pytest.mark.sweep(1)
async def test_a_slow_peer_is_left_for_a_faster_hub_if_that_has_the_same_file(hub, catalogue, tmp_path, monkeypatch, on_hub):
    monkeypatch.setattr(receiving, "MEASURE_S", math.inf)
    monkeypatch.setattr(SourceRates, "is_measured", lambda *_: True)
    monkeypatch.setattr(SourceRates, "rate", lambda *_: 1000.0)
    async with cluster(tmp_path, catalogue, 2) as ((source, target), _):
        await source.runtime.load("a")
        target.runtime.core.tiers.learn(10**9, 1.0, is_from_peer=False)
        if on_hub == "gone":
            del hub.files["/a.bin"]
        elif on_hub == "newer":
            hub.files["/a.bin"] = CONTENT[::-1]
        await target.runtime.load("a")
    assert file_in(tmp_path / "w1").read_bytes() == CONTENT
    assert len(downloads(hub)) == 2 or on_hub == "gone"


async def test_a_source_killed_during_the_copy_is_replaced_by_a_download(hub, catalogue, tmp_path):
    content = hub.files["/a.bin"] = CONTENT * 20
    async with cluster(tmp_path, catalogue, 1) as ((target,), port):
        flags = ["--models", tmp_path / "w0/models.toml", "--models-dir", tmp_path / "source"]
        prepared = await asyncio.to_thread(fork_server.run, "roost.worker", "prepare", "a", *map(str, flags), environment=os.environ)
        prepared.check_returncode()
        flags += ["--node-id", "source", "--host", "127.0.0.1", "--port", 0, "--metrics-port", 0, "--coordinator-port", port]
        with (tmp_path / "source.log").open("wb") as log:
            source = fork_server.start("roost.worker", *map(str, flags), log=log, environment=os.environ)
        try:
            async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
                while (
                    len((await scheduler_pb2_grpc.SchedulerStub(channel).GetClusterState(scheduler_pb2.GetClusterStateRequest())).workers)
                    < 2
                ):
                    assert source.poll() is None
                    await asyncio.sleep(0.05)
            load = asyncio.ensure_future(target.runtime.load("a"))
            while not load.done() and not any(path.stat().st_size for path in (tmp_path / "w0").rglob("copy-*")):  # noqa: ASYNC110
                await asyncio.sleep(0)  # the copy shares this event loop, so it cannot finish in between
        finally:
            source.kill()
            await asyncio.to_thread(source.wait)
        await load
    assert file_in(tmp_path / "w0").read_bytes() == content
    assert len(downloads(hub)) == 2
    assert not list((tmp_path / "w0").rglob("copy-*"))


@NEEDS_DEV_FULL
async def test_a_disk_that_fills_during_a_copy_fails_the_load_and_a_retry_succeeds(hub, catalogue, tmp_path, monkeypatch):
    async with cluster(tmp_path, catalogue, 2) as ((source, target), _):
        await source.runtime.load("a")
        staging = tmp_path / "w1/files" / file_in(tmp_path / "w0").parent.name / "a.fetching"

        def disk_usage(_):  # called just before the copy is written
            if not staging.exists():
                staging.mkdir()
                (staging / f"copy-{hashlib.sha256(CONTENT).hexdigest()}").symlink_to("/dev/full")
            return types.SimpleNamespace(free=10**12)

        with monkeypatch.context() as patch:
            patch.setattr(shutil, "disk_usage", disk_usage)
            with pytest.raises(ModelLoadFailed, match="is full"):
                await target.runtime.load("a")
        assert not staging.exists()
        await target.runtime.load("a")
    assert len(downloads(hub)) == 1


async def test_a_worker_serves_only_the_files_that_it_fetched(catalogue, tmp_path):
    async with worker_with(tmp_path, catalogue) as running, grpc.aio.insecure_channel(running.address) as channel:
        await running.runtime.load("a")
        stub, folder = worker_pb2_grpc.WorkerStub(channel), file_in(tmp_path).parent
        (folder / "b.bin").write_bytes(b"put here by the user")
        request = worker_pb2.CopyFileRequest(key=f"{folder.name}/a.bin", offset=1000, sha256=hashlib.sha256(CONTENT).hexdigest())
        assert b"".join([part.piece async for part in stub.CopyFile(request)]) == CONTENT[1000:]
        for key in (f"{folder.name}/b.bin", f"{folder.name}/a.bin.ok", "../models.toml", str(tmp_path / "models.toml"), ""):
            assert (await stub.FindFile(worker_pb2.FindFileRequest(key=key))).state == worker_pb2.FILE_STATE_ABSENT
            assert await stub.CopyFile(worker_pb2.CopyFileRequest(key=key)).code() is grpc.StatusCode.INVALID_ARGUMENT


async def test_a_fetch_reports_progress_evicts_nothing_and_stops_on_unload(catalogue, tmp_path):
    async with hanging_server() as url:
        slow = stand_in("slow", tmp_path, "{file}", size="90MB", more=f'source = "{url}/slow.bin"')
        async with worker_with(tmp_path, catalogue + slow) as running:
            await running.runtime.load("a")
            load = asyncio.ensure_future(running.runtime.load("slow"))
            await eventually(lambda: tier(running, "slow") and running.reporter.state().stored["slow"].done_bytes > 900_000)
            assert running.reporter.state().stored["slow"][:2] == (StorageTier.FETCHING, len(CONTENT))
            assert ready(running) == {"a"}
            await running.runtime.unload("slow")
            with pytest.raises(ModelLoadFailed):
                await load
            await eventually(lambda: [file.is_in_use for file in stored_files(tmp_path / "files") if not file.is_complete] == [False])


async def test_a_fetch_may_outlast_the_load_timeout(hub, tmp_path):
    hub.files["/m.bin"], hub.refusals = CONTENT, [503] * 3  # the pauses before the retries add up to over 2 s
    entry = stand_in("m", tmp_path, "{file}", more=f'source = "{hub.address}/m.bin"')
    async with worker_with(tmp_path, entry, load_timeout_s=1) as running:
        with contextlib.suppress(ModelLoadFailed):  # a busy machine may take over 1 s to start the server
            await running.runtime.load("m")
        assert tier(running, "m") is StorageTier.DISK
    assert file_in(tmp_path, "m").read_bytes() == CONTENT


async def test_a_fetch_without_progress_fails(tmp_path):
    async with hanging_server() as url:
        slow = stand_in("slow", tmp_path, "{file}", more=f'source = "{url}/slow.bin"')
        async with worker_with(tmp_path, slow, fetch_stall_s=1) as running:
            with pytest.raises(ModelLoadFailed, match="--fetch-stall"):
                await running.runtime.load("slow")


async def test_the_disk_budget_removes_only_fetched_files_that_no_worker_uses(catalogue, tmp_path):
    async with worker_with(tmp_path, catalogue, node_id="other") as other, worker_with(tmp_path, catalogue, disk_budget="7MB") as running:
        await other.runtime.load("a")
        own = file_in(tmp_path).with_name("own.bin")
        own.write_bytes(CONTENT)
        await running.runtime.load("b")
        with pytest.raises(ModelLoadFailed, match="--disk-budget"):
            await running.runtime.load("c")
        await running.runtime.unload("b")
        await running.runtime.load("c")
        await eventually(lambda: tier(running, "b") is None)
        assert [name for name in ("a", "b", "c", "own") if file_in(tmp_path, name)] == ["a", "c", "own"]


def test_the_hubs_rate_limit_is_waited_out(hub, tmp_path):
    content = tiny_gguf.write_tiny_gguf(tmp_path / "made.gguf").read_bytes()
    hub.publish("o/r", "m.gguf", content)
    hub.refusals = [429]
    store = ModelStore(Catalogue(), tmp_path / "models", environment=hub.environment(tmp_path))
    assert store.prepare(ModelSpec("m", "llama-server", "hf:o/r/m.gguf"), print).read_bytes() == content


def test_a_file_in_the_hugging_face_cache_is_reused_and_left_unchanged(hub, tmp_path):
    content = tiny_gguf.write_tiny_gguf(tmp_path / "made.gguf").read_bytes()
    hub.publish("o/r", "m.gguf", content)
    cached = tmp_path / "hf/hub/models--o--r/snapshots" / COMMIT / "m.gguf"
    cached.parent.mkdir(parents=True)
    cached.write_bytes(content)
    cached.chmod(0o600)
    store = ModelStore(Catalogue(), tmp_path / "models", environment=hub.environment(tmp_path))
    assert store.prepare(ModelSpec("m", "llama-server", "hf:o/r/m.gguf"), print).read_bytes() == content
    assert (downloads(hub), cached.stat().st_mode & 0o777) == ([], 0o600)


def test_a_split_file_needs_disk_space_only_for_its_missing_parts(hub, tmp_path, monkeypatch):
    part = tiny_gguf.write_tiny_gguf(tmp_path / "made").read_bytes()
    hub.files |= {f"/m-0000{number}-of-00003.gguf": part for number in (1, 2, 3)}
    disk = MIN_FREE_BYTES + 7 * len(part) // 2
    monkeypatch.setattr(shutil, "disk_usage", lambda _: types.SimpleNamespace(free=disk - len(part) * len(list(tmp_path.rglob("*.gguf")))))
    output, spec = [], ModelSpec("m", "llama-server", f"{hub.address}/m-00001-of-00003.gguf", 3 * len(part))
    model_store.prepare_models(Catalogue([spec]), ["m"], tmp_path / "models", output.append)
    assert [(file.size_bytes, file.is_complete) for file in stored_files(tmp_path / "models")] == [(3 * len(part), True)]


def test_a_resumed_download_needs_disk_space_only_for_its_rest(hub, tmp_path, monkeypatch):
    content = hub.files["/m.gguf"] = tiny_gguf.write_tiny_gguf(tmp_path / "made").read_bytes()
    half, spec = len(content) // 2, ModelSpec("m", "llama-server", f"{hub.address}/m.gguf", len(content))
    store = ModelStore(Catalogue(), tmp_path / "models")
    hub.breaks, hub.refusals = [half], [0, 403]
    with pytest.raises(ModelLoadFailed):
        store.prepare(spec, print)
    assert [(file.size_bytes, file.is_complete) for file in stored_files(tmp_path / "models")] == [(half, False)]
    monkeypatch.setattr(shutil, "disk_usage", lambda _: types.SimpleNamespace(free=MIN_FREE_BYTES + len(content) - half))
    assert store.prepare(spec, print).read_bytes() == content
    assert hub.sent_bytes == len(content)
