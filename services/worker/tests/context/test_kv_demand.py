"""The KV cache of a real llama.cpp model follows its requests, and spare memory is given back before a model is evicted."""

import asyncio

import pytest
from engine_subjects import needs_xllamacpp
from planning import planned_spec
from server_worker import eventually, ready, worker_with
from structlog.testing import capture_logs
from tiny_gguf import write_tiny_gguf

from roost.cluster.catalogue import parse_catalogue
from roost.worker.requests.generation import GenerationRequest, NumberedToken

pytestmark = [pytest.mark.slow, needs_xllamacpp]
TOKEN_BYTES = 2 * 256  # of KV cache


@pytest.fixture(scope="module")
def file(tmp_path_factory):
    return write_tiny_gguf(tmp_path_factory.mktemp("models") / "m.gguf", trained=8192)


def entries(file, names, keys=""):
    return "".join(f'[models.{name}]\nsource = "path:{file}"\n{keys}\n' for name in names)


def memory_for(file, models, more_tokens):
    return str(models * planned_spec(parse_catalogue(entries(file, "m"), "").get("m"), file).memory_bytes + more_tokens * TOKEN_BYTES)


async def generate(running, model, prompt="hello", max_tokens=3):
    """A high `max_tokens` asks for space for a long answer, which ends at its first vowel."""
    request = GenerationRequest(model=model, prompt=prompt, max_tokens=max_tokens, stop=tuple("aeiou") if max_tokens > 1000 else ())
    return [event.text async for event in running.runtime.generate(request) if isinstance(event, NumberedToken)]


def shape(running, model):
    spec = running.runtime.preparation.plans.running[model].spec
    return spec.context_tokens, spec.max_parallel


def set_load_s(running, model, seconds):
    running.runtime.core.times.set_load_s(model, seconds)


@pytest.mark.e2e
async def test_one_caller_gets_one_slot_and_callers_who_have_waited_as_long_as_a_restart_get_more(file, tmp_path):
    async with worker_with(tmp_path, entries(file, "m")) as running:
        alone = await generate(running, "m")
        assert shape(running, "m") == (8192, 1)
        assert running.reporter.state().models["m"].max_parallel == 4
        set_load_s(running, "m", 1e6)
        assert await asyncio.gather(*(generate(running, "m") for _ in range(3))) == [alone] * 3
        assert (shape(running, "m"), running.runtime.core.loads) == ((8192, 1), 1)
        set_load_s(running, "m", 1e-9)
        assert await asyncio.gather(*(generate(running, "m") for _ in range(3))) == [alone] * 3
        assert (shape(running, "m"), running.runtime.core.loads) == ((8192, 4), 2)
        await running.runtime.unload("m")
        await generate(running, "m")
        assert shape(running, "m") == (8192, 1)


@pytest.mark.parametrize(
    ("keys", "callers", "expected"), [("", 2, (8192, 2)), ("", 9, (8192, 4)), ("limits.context_tokens = 512", 3, (512, 4))]
)
async def test_callers_who_arrive_during_a_load_get_their_slots_from_that_load(file, tmp_path, keys, callers, expected):
    async with worker_with(tmp_path, entries(file, "m", keys)) as running:
        set_load_s(running, "m", 1e6)
        assert all(await asyncio.gather(*(generate(running, "m") for _ in range(callers))))
        assert (shape(running, "m"), running.runtime.core.loads) == (expected, 1)


async def test_a_model_whose_first_context_fills_the_budget_still_gets_slots(file, tmp_path):
    async with worker_with(tmp_path, entries(file, "m"), memory=memory_for(file, 1, 7500)) as running:
        await generate(running, "m")
        assert shape(running, "m") == (8192, 1)
        set_load_s(running, "m", 1e-9)
        await asyncio.gather(*(generate(running, "m") for _ in range(4)))
        assert shape(running, "m")[1] > 1


async def test_stated_slots_are_there_from_the_start(file, tmp_path):
    async with worker_with(tmp_path, entries(file, "m", "limits.parallel = 3")) as running:
        await generate(running, "m")
        assert shape(running, "m") == (8192, 3)


async def test_slots_take_the_space_for_long_answers_but_evict_no_model_that_is_in_use(file, tmp_path):
    async with worker_with(tmp_path, entries(file, "ab"), memory=memory_for(file, 2, 2048)) as running:
        await generate(running, "a")
        await generate(running, "b")
        assert (shape(running, "a"), shape(running, "b")) == ((4096, 1), (2048, 1))
        set_load_s(running, "a", 1e-9)
        set_load_s(running, "b", 1e6)
        await asyncio.gather(*(generate(running, "a") for _ in range(6)))
        assert (shape(running, "a"), ready(running)) == ((2048, 2), {"a", "b"})
        for name in "ab":
            set_load_s(running, name, 1e-9)
        await asyncio.gather(*(generate(running, "a") for _ in range(6)))
        assert (shape(running, "a")[1], ready(running)) == (4, {"a"})


@pytest.mark.parametrize(("prompt_tokens", "kept"), [(5, {"a", "b", "c"}), (5000, {"b", "c"})])
async def test_spare_memory_is_given_back_before_a_model_is_evicted_but_not_what_prompts_need(file, tmp_path, prompt_tokens, kept):
    size_bytes = int(memory_for(file, 1, 0))
    async with worker_with(tmp_path, entries(file, "abcd"), memory=str(3 * size_bytes + 1000)) as running:
        await generate(running, "a", "b" * prompt_tokens, max_tokens=5000)
        await generate(running, "b")
        assert shape(running, "a") == (8192, 1)
        with capture_logs() as logs:
            await generate(running, "c")
            await eventually(lambda: ready(running) == kept)
        assert running.runtime.core.evictions == 3 - len(kept)
        assert [line["model"] for line in logs if line["event"] == "spare_memory_returned"] == sorted(kept & {"a"})
        assert running.runtime.core.cache.used_bytes <= running.runtime.core.cache.budget_bytes


async def test_a_load_uses_the_memory_that_its_eviction_frees(file, tmp_path):
    async with worker_with(tmp_path, entries(file, "ab"), memory=memory_for(file, 1, 6144)) as running:
        for model in "ab":
            await generate(running, model, max_tokens=4000)
            assert (shape(running, model), ready(running)) == ((4096, 1), {model})
        assert running.runtime.core.loads == 2


async def test_a_model_that_gave_back_memory_keeps_its_place_in_the_eviction_order_and_can_grow_again(file, tmp_path):
    async with worker_with(tmp_path, entries(file, "abcd"), memory=memory_for(file, 3, 2)) as running:
        await generate(running, "a", max_tokens=5000)
        for model in "bc":
            await generate(running, model)
        await eventually(lambda: ready(running) == set("abc") and not running.runtime.core.cache.get("a").is_in_use)
        assert min(running.runtime.core.cache.resident, key=lambda each: each.last_use).name == "a"
        for model in "bc":
            await running.runtime.unload(model)
        await generate(running, "a", max_tokens=5000)
        assert shape(running, "a") == (8192, 1)


async def test_a_model_whose_file_has_gone_restarts_neither_for_slots_nor_to_give_back_memory(file, tmp_path):
    gone = write_tiny_gguf(tmp_path / "gone.gguf", trained=8192)
    async with worker_with(tmp_path, entries(gone, "a") + entries(file, "bcd"), memory=memory_for(file, 3, 2)) as running:
        alone = await generate(running, "a")
        await generate(running, "a", max_tokens=5000)
        await running.runtime.load("a", is_pinned=True)
        gone.unlink()
        set_load_s(running, "a", 1e-9)
        assert await asyncio.gather(*(generate(running, "a") for _ in range(3))) == [alone] * 3
        for model in "bc":
            await generate(running, model)
        assert await generate(running, "a") == alone
