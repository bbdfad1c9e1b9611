"""Observed residency, against stand-ins for vLLM and SGLang. `tests/real_servers` covers Ollama, llama.cpp's router and MLServer."""

import asyncio

import pytest
from server_worker import complete, eventually, ready, worker_with
from sleeping_servers import SleepingServer
from unique_ports import free_port

from roost.cluster.errors import EngineFailed, ModelLoadFailed, NoCapacity
from roost.worker.control.servers import adoption, server_sync
from roost.worker.hosting import model_host


@pytest.fixture(autouse=True)
def _quick_rounds(monkeypatch, tmp_path):
    monkeypatch.setattr(server_sync, "SYNC_S", 0.05)
    monkeypatch.setattr(server_sync, "FIRST_ROUND_S", 500.0)
    monkeypatch.setattr(adoption, "LIST_S", 0.05)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))


@pytest.fixture
def servers():
    """Two servers, both awake, on a GPU that lets only one wake."""
    gpu = set()
    started = [SleepingServer(gpu), SleepingServer(gpu)]
    yield started
    for server in started:
        server.stop()


def offered(running):
    return {model.name for model in running.runtime.core.catalogue_models()}


@pytest.mark.slow
@pytest.mark.parametrize("residency", ["vllm-sleep", "sglang"])
@pytest.mark.parametrize("size", ["60MB", ""])
async def test_fresh_servers_are_adopted_or_put_to_sleep_and_then_swap(tmp_path, servers, residency, size):
    a, b = servers
    catalogue = a.entry("a", residency, size) + b.entry("b", residency, size)
    for _ in range(2):  # the second worker finds what the first has left
        async with worker_with(tmp_path, catalogue) as running:
            assert ready(running) == {name for name, server in zip("ab", servers, strict=True) if server.is_awake}
            assert len(a.gpu) <= 1
            for name, server in ("a", a), ("b", b), ("a", a):
                assert await complete(running, name) == "awake"
                assert (ready(running), a.gpu) == ({name}, {server})
            b.max_awake = a.max_awake = 2
        assert a.gpu == {a, b}
        b.max_awake = a.max_awake = 1
    assert a.faults + b.faults == []


async def test_adopting_a_model_teaches_no_load_time(tmp_path, servers):
    async with worker_with(tmp_path, servers[0].entry("a")) as running:
        assert ready(running) == {"a"}
        assert not running.runtime.core.times.measured_load_s("a")


async def test_a_failed_sleep_frees_no_memory_and_is_no_eviction(tmp_path, servers, monkeypatch):
    a, b = servers
    b.gpu.discard(b)
    a.rejected.add("/sleep?level=1")
    monkeypatch.setattr(model_host, "UNLOAD_RETRY_S", 3600.0)
    async with worker_with(tmp_path, a.entry("a") + b.entry("b")) as running:
        with pytest.raises(NoCapacity):
            await complete(running, "b")
        state = running.reporter.state()
        assert (state.cache.evictions, state.memory_used_bytes, state.ready_models, b.faults) == (0, 60_000_000, ("a",), [])
        assert await complete(running, "a") == "awake"
        monkeypatch.setattr(model_host, "UNLOAD_RETRY_S", 0.05)
        with pytest.raises(EngineFailed):
            await running.runtime.unload("a")
        a.rejected.clear()
        await eventually(lambda: not running.reporter.state().pinned_bytes)
        assert await complete(running, "b") == "awake"
        assert running.reporter.state().cache.evictions == 1


async def test_a_model_that_the_server_drops_or_loads_by_itself_changes_the_report(tmp_path, servers):
    a, b = servers
    b.gpu.discard(b)
    async with worker_with(tmp_path, a.entry("a")) as running:
        a.gpu.discard(a)
        await eventually(lambda: running.reporter.state().memory_used_bytes == 0)
        a.gpu.add(a)
        await eventually(lambda: ready(running) == {"a"})


async def test_a_request_that_finds_its_model_dropped_may_be_retried(tmp_path, servers, monkeypatch):
    monkeypatch.setattr(server_sync, "SYNC_S", 3600.0)
    a, b = servers
    b.gpu.discard(b)
    async with worker_with(tmp_path, a.entry("a")) as running:
        a.gpu.discard(a)
        with pytest.raises(EngineFailed) as caught:
            await complete(running, "a")
        assert caught.value.is_model_lost
        assert await complete(running, "a") == "awake"


@pytest.mark.parametrize("residency", ["vllm-sleep", "sglang"])
async def test_a_restarted_server_is_awake_again(tmp_path, residency):
    server = SleepingServer(set(), port=free_port())
    async with worker_with(tmp_path, server.entry("a", residency)) as running:
        await running.runtime.unload("a")
        server.stop()
        with pytest.raises(ModelLoadFailed):
            await complete(running, "a")
        server = SleepingServer(set(), port=server.server_port)
        await eventually(lambda: ready(running) == {"a"})
    server.stop()
    assert server.faults == []


async def test_entries_that_share_a_model_do_not_unload_it_under_each_other(tmp_path, servers):
    a = servers[0]
    async with worker_with(tmp_path, a.entry("one", size="10MB") + a.entry("two", size="10MB")) as running:
        await running.runtime.load("two")
        await running.runtime.unload("one")
        assert a.is_awake
        await running.runtime.unload("two")
        assert not a.is_awake


async def test_a_second_worker_is_rejected_until_the_first_has_stopped(tmp_path, servers):
    a, b = servers
    b.gpu.discard(b)
    first = worker_with(tmp_path, a.entry("a"), node_id="first")
    owner = await first.__aenter__()
    async with worker_with(tmp_path, a.entry("a").replace("127.0.0.1", "localhost"), node_id="second") as second:
        assert (offered(owner), offered(second)) == ({"a"}, set())
        with pytest.raises(ModelLoadFailed, match="first"):
            await complete(second, "a")
        assert await complete(owner, "a") == "awake"
        await first.__aexit__(None, None, None)
        await eventually(lambda: offered(second))
        await second.reload()
        await eventually(lambda: not second.runtime.core.failures.snapshot)
        a.gpu.add(a)
        await eventually(lambda: ready(second) == {"a"})


async def test_a_server_without_the_control_routes_names_what_it_needs(tmp_path, servers):
    servers[0].rejected.add("/is_sleeping")
    async with worker_with(tmp_path, servers[0].entry("a")) as running:
        with pytest.raises(ModelLoadFailed, match="--enable-sleep-mode"):
            await complete(running, "a")


@pytest.mark.parametrize("can_sleep", [True, False])
async def test_a_server_is_adopted_without_a_catalogue(tmp_path, servers, can_sleep):
    a = servers[0]
    a.rejected |= set() if can_sleep else {"/is_sleeping"}
    async with worker_with(tmp_path, None, adopt=f"127.0.0.1:{a.server_port}") as running:
        assert offered(running) == {"m"}
        assert await complete(running, "m") == "awake"
    assert (a.is_awake, a.sleeps) == (True, 0)


@pytest.mark.parametrize("was_awake", [True, False])
@pytest.mark.parametrize("is_evicted", [True, False])
async def test_an_adopted_server_is_left_as_it_was_found(tmp_path, servers, was_awake, is_evicted):
    a = servers[0]
    a.gpu.intersection_update({a} if was_awake else ())
    async with worker_with(tmp_path, None, adopt=f"127.0.0.1:{a.server_port}") as running:
        assert await complete(running, "m") == "awake"
        if is_evicted:
            await running.runtime.unload("m")
    assert a.is_awake == was_awake


async def test_the_names_and_adapters_of_an_adopted_server_are_one_resident_model(tmp_path, servers):
    a, b = servers
    b.gpu.discard(b)
    a.listed = [{"id": "m", "parent": None}, {"id": "also-m"}, {"id": "a-tuned", "parent": "m"}]
    async with worker_with(tmp_path, None, adopt=f"127.0.0.1:{a.server_port}") as running:
        for name in ("a-tuned", "m", "also-m", "a-tuned"):
            assert await complete(running, name) == "awake"
        a.listed.append({"id": "later", "parent": "m"})
        while not await running.reload.is_due():  # noqa: ASYNC110
            await asyncio.sleep(0.02)
        await running.reload()
        assert await complete(running, "later") == "awake"
        assert (a.asked, a.sleeps, ready(running)) == (["a-tuned", "m", "m", "a-tuned", "later"], 0, {"m"})
        await running.runtime.unload("m")
        assert await complete(running, "a-tuned") == "awake"


async def test_an_adopted_adapter_is_not_attached_to_another_model_of_its_bases_name(tmp_path, servers):
    a = servers[0]
    a.listed.append({"id": "tuned", "parent": "m"})
    catalogue = '[models.m]\nengine = "simulated"\nsource = "published"\nsize = "1MB"\n'
    async with worker_with(tmp_path, catalogue, adopt=f"127.0.0.1:{a.server_port}") as running:
        assert offered(running) == {"m"}


async def test_a_server_that_starts_after_the_worker_is_adopted_beside_the_catalogue(tmp_path):
    port = free_port()
    catalogue = '[models.own]\nengine = "simulated"\nsource = "published"\nsize = "1MB"\n'
    async with worker_with(tmp_path, catalogue, adopt=f"http://127.0.0.1:{port}/v1/") as running:
        assert offered(running) == {"own"}
        server = SleepingServer(set(), port=port)
        while not await running.reload.is_due():  # noqa: ASYNC110
            await asyncio.sleep(0.02)
        await running.reload()
        assert offered(running) == {"own", "m"}
    server.stop()
