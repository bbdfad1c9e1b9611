"""Models share stand-in GPUs with other programs, and small encoders share them with chat models."""

import asyncio

import gguf
import pytest
from gpu_worker import CARD, SMALL_CARD, footprint, gpu_worker, holders, llama, pool, server
from one_call import embedding_request, run_on, text_request
from server_worker import complete, eventually, ready
from stand_in_gpus import MB
from tiny_encoders import write_tiny_bert
from tiny_gguf import write_tiny_gguf

from roost.cluster.errors import EngineFailed
from roost.cluster.replica import Replica

pytestmark = pytest.mark.slow


async def generate(running, model):
    assert [event async for event in run_on(running.runtime, text_request(model=model, prompt="hello", max_tokens=2))]


async def embed(running):
    assert [event async for event in run_on(running.runtime, text_request(model="embed", http=embedding_request("abc")))]


def embedder(folder):
    return f'[models.embed]\nsource = "path:{write_tiny_bert(folder / "embed.gguf", pooling=gguf.PoolingType.MEAN)}"\n'


def is_on_gpu(running, model):
    held = running.runtime.core.cache.get(Replica(model))
    return held is not None and held.footprint is not None and bool(held.footprint.cards) and model in ready(running)


def set_load_s(running, seconds, *models):
    for model in models:
        running.runtime.core.times.set_load_s(model, seconds)


@pytest.mark.sweep(0)
async def test_idle_models_leave_a_gpu_that_another_program_fills_one_at_a_time_but_a_pinned_one_stays(tmp_path, server_gpus):
    gpus = server_gpus(CARD)
    async with gpu_worker(tmp_path, "".join(server(name, tmp_path, 15) for name in ("pinned", "old", "new"))) as running:
        await running.runtime.load("pinned", is_pinned=True)
        for model in ("old", "new"):
            await complete(running, model)
        gpus.take(0, 30 * MB)
        await eventually(lambda: pool(running, 0).other_bytes == 30 * MB)
        assert ready(running) == {"pinned", "old", "new"}
        for other_mb, left in ((40, {"pinned", "new"}), (60, {"pinned"}), (80, {"pinned"})):
            gpus.take(0, other_mb * MB)
            await eventually(lambda: pool(running, 0).other_bytes == other_mb * MB and len(holders(gpus)[0]) == len(left))  # noqa: B023
            assert ready(running) == left


@pytest.mark.parametrize("other_mb", [14, 23])
async def test_a_squeezed_model_returns_to_the_gpu_when_it_is_idle_and_there_is_space(tmp_path, install_gpus, other_mb):
    gpus = install_gpus(SMALL_CARD, context_bytes=2 * MB)
    gpus.take(0, other_mb * MB)
    async with gpu_worker(tmp_path, llama("a", tmp_path, 30)) as running:
        await running.runtime.load("a", is_pinned=True)
        set_load_s(running, 0.01, "a")
        gpus.take(0, 0)
        await eventually(lambda: running.runtime.core.lifecycle.loads == 2)
        await generate(running, "a")
        assert gpus.used(0) > 30 * 680_000
        assert running.runtime.core.cache.get(Replica("a")).is_pinned
    assert not gpus.failures()


async def test_a_server_that_runs_out_of_memory_while_it_runs_gets_more_at_its_next_start(tmp_path, server_gpus):
    server_gpus(CARD)
    async with gpu_worker(tmp_path, server("a", tmp_path, 40) + server("b", tmp_path, 30)) as running:
        for model in "ba":
            await generate(running, model)
        with pytest.raises(EngineFailed):
            await complete(running, "a", "vram=25")
        await eventually(lambda: running.runtime.core.cache.get(Replica("a")) is None)
        assert footprint(running, "a").gpu_bytes > 55 * MB


@pytest.mark.e2e
@pytest.mark.parametrize(("blocks", "shares_gpu"), [(4, True), (100, False)])
async def test_an_embedder_runs_beside_a_chat_model_on_the_gpu_if_both_fit_and_else_on_the_cpu(tmp_path, install_gpus, blocks, shares_gpu):
    gpus = install_gpus(SMALL_CARD, context_bytes=2 * MB)
    async with gpu_worker(tmp_path, embedder(tmp_path) + llama("chat", tmp_path, blocks)) as running:
        for _ in range(3):
            set_load_s(running, 1e6, "chat")
            await embed(running)
            await generate(running, "chat")
        assert (running.runtime.core.lifecycle.loads, is_on_gpu(running, "chat"), is_on_gpu(running, "embed")) == (2, True, shares_gpu)
    assert not gpus.failures()


async def test_a_chat_model_takes_the_gpu_memory_for_embeddings_only_once_it_gets_one(tmp_path, install_gpus):
    gpus = install_gpus(SMALL_CARD, context_bytes=2 * MB)
    async with gpu_worker(tmp_path, llama("embed", tmp_path, 2)) as running:
        await generate(running, "embed")
        before = footprint(running, "embed").gpu_bytes
        await embed(running)
        await generate(running, "embed")
        assert (running.runtime.core.lifecycle.loads, footprint(running, "embed").gpu_bytes > before) == (2, True)
    assert not gpus.failures()


@pytest.mark.parametrize("is_pinned", [False, True])
async def test_an_embedder_whose_work_costs_more_than_a_swap_takes_the_gpu_unless_it_is_pinned(tmp_path, install_gpus, is_pinned):
    install_gpus(SMALL_CARD, context_bytes=2 * MB)
    async with gpu_worker(tmp_path, embedder(tmp_path) + llama("chat", tmp_path, 100)) as running:
        await running.runtime.load("chat", is_pinned=is_pinned)
        await embed(running)
        assert not is_on_gpu(running, "embed")
        set_load_s(running, 1e-9, "chat", "embed")
        await embed(running)
        assert (is_on_gpu(running, "embed"), is_on_gpu(running, "chat")) == (not is_pinned, is_pinned)


async def test_an_embedder_returns_to_the_cpu_when_its_batches_are_followed_by_short_queries(tmp_path, install_gpus):
    install_gpus(SMALL_CARD, context_bytes=2 * MB)
    async with gpu_worker(tmp_path, embedder(tmp_path) + llama("chat", tmp_path, 100)) as running:
        encoders = running.runtime.core.sizer.encoders
        count = encoders.record
        await generate(running, "chat")
        for tokens, rounds in ((10**8, 2), (1, 4)):
            encoders.record = lambda name, *_, tokens=tokens, **device: count(name, tokens * 1e-4, tokens, **device)
            for _ in range(rounds):
                await embed(running)
                await embed(running)
                await generate(running, "chat")
        await embed(running)
        assert (is_on_gpu(running, "embed"), is_on_gpu(running, "chat")) == (False, True)


async def test_a_long_prompt_pushes_layers_off_the_gpu_until_it_has_faded(tmp_path, install_gpus, monkeypatch):
    gpus = install_gpus(SMALL_CARD, context_bytes=2 * MB)
    file = write_tiny_gguf(tmp_path / "m.gguf", trained=16_384, blocks=8)
    async with gpu_worker(tmp_path, f'[models.m]\nsource = "path:{file}"\n', threads=1) as running:
        await generate(running, "m")
        first = running.runtime.core.cache.get(Replica("m")).option
        assert (first.tokens > 4096, first.offloaded_bytes) == (True, 0)
        request = text_request(model="m", prompt="b" * (first.tokens + 100), max_tokens=1)
        assert [event async for event in run_on(running.runtime, request)]
        assert running.runtime.core.cache.get(Replica("m")).option.offloaded_bytes
        monkeypatch.setattr("roost.worker.core.memory.demand.MIN_FADE_S", 0.0)
        await generate(running, "m")
        set_load_s(running, 0.01, "m")
        await eventually(lambda: running.runtime.core.lifecycle.loads == 3)
        assert not running.runtime.core.cache.get(Replica("m")).option.offloaded_bytes
    assert not gpus.failures()


async def test_in_a_container_a_models_own_growth_is_not_taken_for_another_program(tmp_path, server_gpus, monkeypatch):
    monkeypatch.setattr("roost.worker.control.resources.memory_review.GROWTH_SAMPLES", 10**6)
    server_gpus(CARD, hides_pids=True)
    async with gpu_worker(tmp_path, server("a", tmp_path, 85)) as running:
        await complete(running, "a")
        await eventually(lambda: running.runtime.preparation.recipes["a"].facts.gpu.measured)
        await asyncio.sleep(0.3)
        await complete(running, "a", "vram=9")
        await asyncio.sleep(0.5)
        assert ready(running) == {"a"}
