"""The KV cache of a real llama.cpp model follows its requests, and spare memory is given back before a model is evicted."""

import asyncio
import math

import pytest
from engine_subjects import needs_xllamacpp
from one_call import Token, run_on, text_request
from recipe_makers import fitted_spec
from server_worker import eventually, ready, worker_with
from structlog.testing import capture_logs
from tiny_gguf import TINY_KINDS, write_tiny_gguf

from roost.cluster.catalogue import parse_catalogue
from roost.cluster.errors import InvalidField, UnknownModel
from roost.cluster.replica import Replica

pytestmark = [pytest.mark.slow, needs_xllamacpp]
TOKEN_BYTES = 2 * 256  # of KV cache


@pytest.fixture(scope="module")
def file(tmp_path_factory):
    return write_tiny_gguf(tmp_path_factory.mktemp("models") / "m.gguf", trained=8192, only_words=True)


def entries(file, names, keys=""):
    return "".join(f'[models.{name}]\nsource = "path:{file}"\n{keys}\n' for name in names)


def memory_for(file, models, more_tokens):
    return str(models * fitted_spec(parse_catalogue(entries(file, "m"), "").get("m"), file).memory_bytes + more_tokens * TOKEN_BYTES)


async def generate(running, model, prompt_tokens=2, max_tokens=3, **fields):
    request = text_request(model=model, prompt=" ".join(["ba"] * prompt_tokens), max_tokens=max_tokens, **fields)
    return [event.text async for event in run_on(running.runtime, request) if isinstance(event, Token)]


async def begin_answer(running, model, prompt_tokens, max_tokens, **fields):
    """Return the events that follow a response's first token."""
    request = text_request(model=model, prompt=" ".join(["ba"] * prompt_tokens), max_tokens=max_tokens, **fields)
    events = run_on(running.runtime, request)
    while not isinstance(await anext(events), Token):
        pass
    return events


async def token_indexes(events):
    return [event.index async for event in events if isinstance(event, Token)]


def cache(running, model):
    spec = running.runtime.preparation.recipes.running[Replica(model)].spec
    return spec.total_context_tokens, spec.max_parallel


@pytest.mark.e2e
async def test_a_model_has_4_slots_from_its_first_load_and_callers_cause_no_restart(file, tmp_path):
    async with worker_with(tmp_path, entries(file, "m")) as running:
        alone = await generate(running, "m")
        assert cache(running, "m") == (8192, 4)
        assert running.reporter.state().models["m"].max_parallel == 4
        running.runtime.core.times.set_load_s("m", 1e-9)
        assert await asyncio.gather(*(generate(running, "m") for _ in range(9))) == [alone] * 9
        assert running.runtime.core.lifecycle.loads == 1


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ("limits.parallel = 6", (6 * 2048, 6)),
        ("limits.context_tokens = 512", (512, 4)),
        ("limits = { parallel = 3, context_tokens = 512 }", (3 * 512, 3)),
    ],
)
async def test_stated_limits_are_there_from_the_start(file, tmp_path, keys, expected):
    async with worker_with(tmp_path, entries(file, "m", keys)) as running:
        await generate(running, "m")
        assert cache(running, "m") == expected


async def test_a_stated_context_limits_each_request_although_overlap_has_grown_the_cache(file, tmp_path):
    async with worker_with(tmp_path, entries(file, "m", "limits.context_tokens = 512")) as running:
        await generate(running, "m")
        while cache(running, "m")[0] == 512:
            running.runtime.core.times.set_load_s("m", 1e-9)
            answers = await asyncio.gather(*(generate(running, "m", 300, 512) for _ in range(4)))
            assert [len(answer) for answer in answers] == [512 - 301] * 4
            await eventually(lambda: ready(running))
        with pytest.raises(InvalidField):
            await generate(running, "m", 600)
        assert len(await generate(running, "m", 300, 512)) == 512 - 301


async def test_a_high_limit_costs_no_memory_up_front(file, tmp_path):
    async with worker_with(tmp_path, entries(file, "ab"), memory=memory_for(file, 2, 0)) as running:
        for model in "ab":
            await generate(running, model, max_tokens=32_000, stop=tuple("aeiou"))
        assert (ready(running), running.runtime.core.lifecycle.loads) == ({"a", "b"}, 2)


@pytest.mark.parametrize("keys", ["", "exact = true"])
@pytest.mark.sweep(1)
async def test_an_answer_that_outgrows_the_cache_goes_on_after_a_restart_that_evicts(file, tmp_path, keys):
    catalogue = entries(file, "a", keys) + entries(file, "b")
    specs = parse_catalogue(catalogue, "")
    memory = sum(fitted_spec(spec, file).memory_bytes for spec in specs)
    async with worker_with(tmp_path, catalogue, memory=str(memory), threads=1) as running:
        await generate(running, "b")
        assert len(await generate(running, "a", 1500, 1200)) == 1200
        assert ready(running) == {"a"}


async def test_an_answer_ends_at_the_context_if_a_pinned_model_has_the_memory(file, tmp_path):
    async with worker_with(tmp_path, entries(file, "ab"), memory=memory_for(file, 2, 0)) as running:
        await running.runtime.load("b", is_pinned=True)
        assert len(await generate(running, "a", 1000, 3000)) == 2048 - 1001
        assert (ready(running), running.runtime.core.lifecycle.loads) == ({"a", "b"}, 2)


@pytest.mark.parametrize(("prompt_tokens", "kept"), [(5, {"a", "b", "c"}), (5000, {"b", "c"})])
async def test_spare_memory_is_given_back_before_a_model_is_evicted_but_not_what_prompts_need(file, tmp_path, prompt_tokens, kept):
    async with worker_with(tmp_path, entries(file, "a"), memory=memory_for(file, 3, 2)) as running:
        await generate(running, "a", prompt_tokens)
        assert cache(running, "a")[0] == 8192
        await set_models(running, tmp_path, entries(file, "abc"))
        await generate(running, "b")
        with capture_logs() as logs:
            await generate(running, "c")
            await eventually(lambda: ready(running) == kept)
        assert running.runtime.core.lifecycle.evictions == 3 - len(kept)
        if "a" in kept:
            assert "a" in [line["model"] for line in logs if line["event"] == "spare_memory_returned"]
        assert running.runtime.core.cache.used_bytes <= running.runtime.core.cache.budget_bytes


async def set_models(running, folder, catalogue):
    (folder / "models.toml").write_text(catalogue)
    await running.reload()


async def test_a_load_uses_the_memory_that_its_eviction_frees(file, tmp_path):
    async with worker_with(tmp_path, entries(file, "ab"), memory=memory_for(file, 1, 3072)) as running:
        for model in "ab":
            await generate(running, model)
            assert (cache(running, model), ready(running)) == ((5120, 4), {model})
        assert running.runtime.core.lifecycle.loads == 2


async def test_a_model_whose_file_has_gone_restarts_neither_to_grow_nor_to_give_back_memory(file, tmp_path):
    gone = write_tiny_gguf(tmp_path / "gone.gguf", trained=8192)
    async with worker_with(tmp_path, entries(gone, "a"), memory=memory_for(file, 3, 2)) as running:
        alone = await generate(running, "a")
        await running.runtime.load("a", is_pinned=True)
        await set_models(running, tmp_path, entries(gone, "a") + entries(file, "bc"))
        gone.unlink()
        for model in "bc":
            await generate(running, model)
        assert await generate(running, "a") == alone


@pytest.mark.parametrize("kind", ["dense", "sliding-window", "hybrid"])
@pytest.mark.sweep(1)
async def test_a_removed_model_restarts_to_finish_an_answer_and_is_then_unloaded(tmp_path, kind):
    file = TINY_KINDS[kind](tmp_path / "m.gguf", trained=8192, only_words=True)
    async with worker_with(tmp_path, entries(file, "ab"), memory=memory_for(file, 2, 0), threads=1) as running:
        await generate(running, "b")
        events = await begin_answer(running, "a", 1500, 900)
        assert cache(running, "a")[0] < 1500 + 900
        await set_models(running, tmp_path, entries(file, "b"))
        with pytest.raises(UnknownModel):
            await generate(running, "a")
        assert await token_indexes(events) == list(range(1, 900))
        await eventually(lambda: "a" not in running.runtime.core.catalogue)
        assert running.runtime.core.cache.get(Replica("a")) is None


async def test_a_model_that_is_removed_after_a_bad_edit_finishes_an_answer_on_its_working_entry(file, tmp_path):
    async with worker_with(tmp_path, entries(file, "ab"), memory=memory_for(file, 2, 0), threads=1) as running:
        await generate(running, "b")
        events = await begin_answer(running, "a", 1500, 600)
        await set_models(running, tmp_path, entries(file, "a", f'sha256 = "{"0" * 64}"') + entries(file, "b"))
        await set_models(running, tmp_path, entries(file, "b"))
        assert await token_indexes(events) == list(range(1, 600))


async def test_a_removed_models_background_answer_waits_for_its_larger_cache(file, tmp_path):
    async with worker_with(tmp_path, entries(file, "ab"), memory=memory_for(file, 2, 0), threads=1) as running:
        core = running.runtime.core
        for model in "ab":
            await generate(running, model)
            core.cache.get(Replica(model)).recent_until = math.inf
        rest = asyncio.create_task(token_indexes(await begin_answer(running, "a", 1500, 600, is_background=True)))
        await eventually(lambda: core.slots.waits.parked)
        await set_models(running, tmp_path, entries(file, "b"))
        await generate(running, "b")
        for residency in core.cache.resident:
            residency.recent_until = 0.0
        assert await rest == list(range(1, 600))
        await eventually(lambda: "a" not in core.catalogue)


async def test_a_removed_model_does_not_restart_to_give_back_memory(file, tmp_path):
    async with worker_with(tmp_path, entries(file, "a"), memory=memory_for(file, 2, 2)) as running:
        events = await begin_answer(running, "a", 1, 3)
        await set_models(running, tmp_path, entries(file, "b"))
        waiting = asyncio.create_task(generate(running, "b"))
        await eventually(lambda: running.runtime.core.cache.has_waiting)
        await token_indexes(events)
        await waiting
        assert running.runtime.core.lifecycle.evictions == 1


async def test_background_work_waits_rather_than_restart_a_model_that_was_used_lately(file, tmp_path):
    async with worker_with(tmp_path, entries(file, "ab"), memory=memory_for(file, 2, 0)) as running:
        for model in "ab":
            await generate(running, model)
        sweep = asyncio.create_task(generate(running, "a", 5000, is_background=True))
        await eventually(lambda: running.runtime.core.slots.waits.parked)
        await generate(running, "b")
        assert (running.runtime.core.lifecycle.loads, sweep.done()) == (2, False)
        for residency in running.runtime.core.cache.resident:
            residency.recent_until = 0.0
        assert len(await sweep) == 3
        assert running.runtime.core.lifecycle.loads == 3
