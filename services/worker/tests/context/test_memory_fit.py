"""How much of the memory budget a model uses."""

import contextlib
import re
from contextlib import aclosing
from pathlib import Path

import pytest
import tiny_gguf
from engine_subjects import llama_server_spec, needs_xllamacpp
from hypothesis import given
from hypothesis import strategies as st
from one_call import generate_on
from recipe_makers import estimate_file_memory, fitted_spec

from roost.cluster.catalogue import Catalogue, LiveCatalogue, ModelSpec, parse_catalogue
from roost.infra.gguf.header import Array, BadGguf, Header, read_header, read_shape, shards_of
from roost.worker.control.model_sizes import ModelSizes
from roost.worker.engines.context import EngineContext
from roost.worker.engines.gguf.memory import kv_cache_bytes
from roost.worker.engines.interface import Sampling
from roost.worker.engines.registry import build_engines
from roost.worker.model_files.store.model_store import ModelStore
from roost.worker.recipes.facts import Machine
from roost.worker.recipes.model_recipes import ModelRecipes

MB = 1_000_000


def spec(**changes: object) -> ModelSpec:
    return llama_server_spec(Path("/m.gguf"), **{"size_bytes": 0, "max_parallel": 8, **changes})


def recipes_of(entries, folder):
    catalogue, machine = LiveCatalogue(), Machine(10**9, 10**9)
    recipes = ModelRecipes(catalogue, ModelStore(catalogue, folder), ModelSizes(folder, machine, lambda _: None), machine)
    for entry in entries:
        recipes.set_entry(entry)
    return recipes


def shape(**values: Array | int) -> Header:
    return Header({"general.architecture": "x", **{f"x.{key.replace('__', '.')}": value for key, value in values.items()}})


@pytest.fixture(scope="module")
def tiny(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tiny_gguf.write_tiny_gguf(tmp_path_factory.mktemp("models") / "tiny.gguf")


def intended(path: Path, budget_bytes: int, **changes: object) -> ModelSpec:
    return fitted_spec(spec(context_tokens=512, max_tokens=512, **changes), path, budget_bytes)


def test_weights_contexts_and_process_count(tiny: Path) -> None:
    recipe = intended(tiny, 10_000 * MB, max_parallel=2)
    needs = estimate_file_memory(tiny, recipe)
    assert (recipe.size_bytes, recipe.max_parallel) == (tiny.stat().st_size, 2)
    assert recipe.memory_bytes == needs.weights + 2 * needs.context + needs.process


@pytest.mark.parametrize(("contexts", "parallel"), [(100, 8), (8, 8), (7.9, 7), (2, 2), (1.5, 1), (0.9, 1)])
def test_as_many_contexts_are_made_as_the_budget_holds(tiny: Path, contexts: float, parallel: int) -> None:
    needs = estimate_file_memory(tiny, intended(tiny, 10_000 * MB))
    budget_bytes = needs.total(0) + round(contexts * needs.context)
    recipe = intended(tiny, budget_bytes)
    assert (recipe.max_parallel, recipe.memory_bytes) == (parallel, min(needs.total(parallel), budget_bytes))


@given(st.integers(1, 64), st.integers(1, 100 * MB))
def test_a_model_is_charged_its_full_need_or_the_whole_budget(tiny: Path, parallel: int, budget: int) -> None:
    recipe = intended(tiny, budget, max_parallel=parallel)
    needs = estimate_file_memory(tiny, recipe)
    assert 1 <= recipe.max_parallel <= parallel
    assert recipe.memory_bytes in (needs.total(recipe.max_parallel), max(budget, needs.total(1) - needs.process))
    assert (recipe.memory_bytes <= budget) == (needs.weights + needs.context <= budget)


def test_a_model_that_is_too_large_states_the_least_budget_that_holds_it(tiny: Path) -> None:
    stated = intended(tiny, 1000).memory_bytes
    assert intended(tiny, stated).memory_bytes == stated
    assert intended(tiny, stated - 1).memory_bytes > stated - 1


def test_the_catalogue_size_is_used_if_it_exceeds_the_file_size(tiny: Path) -> None:
    assert intended(tiny, 24_000 * MB, size_bytes=20_000 * MB).size_bytes == 20_000 * MB
    assert intended(tiny, 24_000 * MB, size_bytes=1).size_bytes == tiny.stat().st_size


@pytest.mark.parametrize(
    ("keys", "slots", "cache_tokens"),
    [
        ("", 4, 2048),
        ("limits.parallel = 8", 8, 8 * 2048),
        ("limits.context_tokens = 4096", 4, 4096),
        ("limits = { context_tokens = 4096, parallel = 3 }", 3, 3 * 4096),
    ],
)
def test_the_least_cache_is_one_context_unless_the_entry_names_its_slots(tmp_path: Path, keys: str, slots: int, cache_tokens: int) -> None:
    path = tiny_gguf.write_tiny_gguf(tmp_path / "m.gguf", trained=8192)
    recipe = fitted_spec(parse_catalogue(f'[models.m]\nsource = "path:{path}"\n{keys}', "").get("m"), path)
    assert (recipe.max_parallel, recipe.total_context_tokens) == (slots, cache_tokens)


@pytest.mark.parametrize(("kind", "costs_more"), [("dense", False), ("sliding-window", True), ("hybrid", True)])
def test_slots_cost_memory_only_for_their_windows_and_recurrent_states(tmp_path: Path, kind: str, *, costs_more: bool) -> None:
    path = tiny_gguf.TINY_KINDS[kind](tmp_path / "m.gguf")
    entries = parse_catalogue(f'[models.four]\nsource = "path:{path}"\n[models.one]\nsource = "path:{path}"\nlimits.parallel = 1', "")
    four, one = (fitted_spec(entries.get(name), path).memory_bytes for name in ("four", "one"))
    assert (four > one) if costs_more else (four == one)


def test_the_cache_is_layers_times_heads_times_tokens() -> None:
    model = shape(block_count=18, embedding_length=640, attention__head_count=4, attention__head_count_kv=1)
    assert kv_cache_bytes(model, 2048) == 2048 * 18 * (160 + 160) * 2
    wide = shape(
        block_count=18, attention__head_count=4, attention__head_count_kv=1, attention__key_length=256, attention__value_length=128
    )
    assert kv_cache_bytes(wide, 2048) == 2048 * 18 * (256 + 128) * 2
    assert kv_cache_bytes(wide, 1) == 256 * 18 * (256 + 128) * 2
    by_layer = shape(block_count=3, embedding_length=64, attention__head_count=8, attention__head_count_kv=Array(3, (2, 0, 1)))
    assert kv_cache_bytes(by_layer, 256) == 256 * 3 * 16 * 2


def test_the_file_header_gives_the_models_shape_and_context_length(tiny: Path) -> None:
    header = read_header(tiny)
    assert header.get_int("block_count") == 2
    assert header.needed_bytes == tiny.stat().st_size
    assert header.vocabulary == read_shape(tiny).vocabulary > 256
    assert read_shape(tiny).get_int("context_length") == header.get_int("context_length") == 512


@given(st.binary(max_size=200), st.integers(0, 4000))
def test_no_file_breaks_the_reader(tiny: Path, tail: bytes, kept: int) -> None:
    path = tiny.with_name("odd.gguf")
    path.write_bytes(tiny.read_bytes()[:kept] + tail)
    for read in (read_shape, read_header):
        with contextlib.suppress(BadGguf):
            read(path)


def test_a_sharded_model_counts_all_its_shards(tmp_path: Path) -> None:
    first = tmp_path / "m-00001-of-00003.gguf"
    assert [path.name for path in shards_of(first)] == ["m-00001-of-00003.gguf", "m-00002-of-00003.gguf", "m-00003-of-00003.gguf"]
    assert shards_of(tmp_path / "m.gguf") == (tmp_path / "m.gguf",)


def test_a_catalogue_without_sizes_is_completed_by_its_files(tiny: Path, tmp_path: Path) -> None:
    text = f"""
[models.here]
source = "path:{tiny}"
limits = {{ context_tokens = 256, parallel = 2 }}
[models.later]
source = "path:later.gguf"
limits = {{ context_tokens = 256 }}
"""
    recipes = recipes_of(parse_catalogue(text, "models.toml"), tmp_path)
    catalogue = recipes.catalogue
    here = catalogue.get("here")
    assert here.size_bytes == tiny.stat().st_size
    assert here.memory_bytes == estimate_file_memory(tiny, here).total(2)
    assert [model.size_bytes for model in catalogue.catalogue_models()] == [here.memory_bytes]
    assert catalogue.get("later").memory_bytes == 0
    (tmp_path / "later.gguf").write_bytes(tiny.read_bytes())
    recipes.check_files("later")
    assert catalogue.get("later").size_bytes == tiny.stat().st_size
    assert [spec.name for spec in catalogue] == ["here", "later"]


def test_the_default_context_is_the_training_context(tiny: Path) -> None:
    stated = [ModelSpec("m", "llama-server", f"path:{tiny}"), llama_server_spec(tiny, context_tokens=4096)]
    assert [fitted_spec(entry, tiny).context_tokens for entry in stated] == [tiny_gguf.CONTEXT_TOKENS, 4096]


def test_a_context_is_shortened_to_leave_memory_for_its_process(tiny: Path) -> None:
    entry = llama_server_spec(tiny, context_tokens=8192, max_parallel=1)
    whole = estimate_file_memory(tiny, entry).total(1)
    for share in (0.85, 0.90, 0.95, 0.99):
        budget = int(share * whole)
        intended = fitted_spec(entry, tiny, budget)
        assert estimate_file_memory(tiny, intended).total(1) <= 1.08 * budget
        assert (intended.context_tokens < 8192) == (whole > 1.08 * budget)
    assert fitted_spec(entry, tiny, whole).context_tokens == 8192


def test_an_invalid_file_leaves_the_entry_unchanged(tmp_path: Path) -> None:
    (tmp_path / "m.gguf").write_bytes(b"GGUF")
    entry = llama_server_spec(tmp_path / "m.gguf")
    assert recipes_of([entry], tmp_path)[entry.name].spec == entry


@needs_xllamacpp
@pytest.mark.slow
@pytest.mark.parametrize(
    ("context_tokens", "parallel"),
    [pytest.param(512, 1, marks=pytest.mark.theory), (2048, 4), pytest.param(16_384, 2, marks=pytest.mark.theory)],
)
@pytest.mark.sweep(1)
async def test_a_real_model_uses_the_memory_it_is_charged(context_tokens: int, parallel: int) -> None:
    path = Path("~/.cache/roost/models/gemma3-270m-q4-k-m.gguf").expanduser()  # noqa: ASYNC240 - one call
    if not path.is_file():
        pytest.skip("the demonstration model has not been prepared")
    entry = llama_server_spec(path, context_tokens=context_tokens, max_parallel=parallel)
    engine = build_engines(EngineContext(files=ModelStore(Catalogue(), path.parent)))["llama-server"]
    model = await engine.load(entry)
    async with aclosing(generate_on(model, "the quick brown fox " * 60, Sampling(max_tokens=2))) as events:
        async for _ in events:
            pass
    status = Path(f"/proc/{model.pid}/status").read_text()  # noqa: ASYNC240 - one call
    await engine.close()
    found = re.search(r"VmRSS:\s+(\d+)", status)
    assert found
    needs = estimate_file_memory(path, entry)
    unused = parallel * needs.checkpoints  # one short prompt makes almost none
    assert int(found[1]) * 1024 == pytest.approx(needs.total(parallel) - unused, rel=0.1)
