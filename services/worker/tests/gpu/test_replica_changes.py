"""Replicas on one worker when their model needs more GPUs, can have only one, or waits for an adapter."""

import asyncio

import pytest
from gpu_worker import CARD, SMALL_CARD, gpu_worker, holders, server
from one_call import Token, run_on, text_request
from server_worker import eventually
from stand_in_gpus import MB, StandInGpus
from stub_hub import stub_hub
from tiny_adapters import write_adapters
from tiny_gguf import write_tiny_gguf
from unique_ports import free_port

from roost.cluster.replica import Replica


async def generate(running, model="m", prompt="hello", **fields):
    events = run_on(running.runtime, text_request(model=model, prompt=prompt, max_tokens=3, **fields))
    return "".join([event.text async for event in events if isinstance(event, Token)])


async def load_both(running, **options):
    for number in (1, 2):
        await running.runtime.load(Replica("m", number), **options)


def resident(running):
    return [each.replica.key for each in running.runtime.core.cache.resident]


@pytest.mark.parametrize("replica", [1, 2])
async def test_a_prompt_that_needs_both_gpus_displaces_the_sibling(tmp_path, monkeypatch, replica):
    gpus = StandInGpus(tmp_path / "gpus", [SMALL_CARD] * 2, context_bytes=2 * MB).install(monkeypatch)
    file = write_tiny_gguf(tmp_path / "long.gguf", blocks=4, trained=16384)
    async with gpu_worker(tmp_path, f'[models.m]\nsource = "path:{file}"\n') as running:
        sizes = running.runtime.preparation.recipes.options_of(Replica("m")).sizes
        tokens = next(each for each in range(4096, 16385, 512) if sizes.covering(each).gpus == 2)
        await load_both(running)
        await generate(running, prompt="b" * (tokens + 100), replica=replica)
        first, second = holders(gpus)
        assert len(first) == 1
        assert first == second
    assert not gpus.failures()


@pytest.mark.parametrize("more", ["gpus = 2", "gpus = 0", "options.port = {port}", 'stop_command = ["true"]'])
async def test_an_entry_without_room_for_both_replicas_leaves_one(tmp_path, monkeypatch, more):
    StandInGpus(tmp_path / "gpus", [CARD] * 2, llama_cpp=False).install(monkeypatch)
    async with gpu_worker(tmp_path, server("m", tmp_path, 20)) as running:
        await load_both(running)
        (tmp_path / "models.toml").write_text(server("m", tmp_path, 20, "changed", more=more.format(port=free_port())))
        await running.reload()
        await eventually(lambda: resident(running) == ["m"] and not running.runtime.host._changes.pending)
        assert not running.reporter.state().failing


async def test_the_pin_of_a_second_replica_passes_to_the_only_one(tmp_path, monkeypatch):
    StandInGpus(tmp_path / "gpus", [CARD] * 2, llama_cpp=False).install(monkeypatch)
    async with gpu_worker(tmp_path, server("m", tmp_path, 20), state_dir=tmp_path / "state") as running:
        await running.runtime.load(Replica("m", 2), is_pinned=True)
    async with gpu_worker(tmp_path, server("m", tmp_path, 20, more='stop_command = ["true"]'), state_dir=tmp_path / "state") as running:
        await eventually(lambda: [each.is_pinned for each in running.runtime.core.cache.resident] == [True])


@pytest.fixture
def adapter_hub(tmp_path, monkeypatch):
    """A hub with an adapter, and the catalogue that names it."""
    StandInGpus(tmp_path / "gpus", [CARD] * 2, context_bytes=2 * MB).install(monkeypatch)
    base = write_tiny_gguf(tmp_path / "base.gguf")
    write_adapters(base, [tmp_path / "a.gguf"])
    with stub_hub() as hub:
        hub.files["/a.gguf"] = (tmp_path / "a.gguf").read_bytes()
        yield f'[models.m]\nsource = "{base}"\n[models.a]\nbase = "m"\nsource = "{hub.address}/a.gguf"'


async def test_a_downloaded_adapter_runs_on_the_replica_that_is_there(tmp_path, adapter_hub):
    async with gpu_worker(tmp_path, adapter_hub) as running:
        await running.runtime.load(Replica("m", 2))
        await generate(running, "a")
        assert resident(running) == [Replica("m", 2)]


async def test_an_idle_base_model_can_leave_while_its_adapter_downloads(tmp_path, adapter_hub):
    async with gpu_worker(tmp_path, adapter_hub) as running:
        await running.runtime.load("m")
        core = running.runtime.core
        request = asyncio.create_task(generate(running, "a"))
        while "a" not in core.tiers.fetches:  # noqa: ASYNC110 - the download must not get a turn first
            await asyncio.sleep(0)
        assert await running.runtime.unload(Replica("m", 1))
        await request
