"""Recipes for GGUF files on GPUs: they keep to every budget, and read the entry's own flags."""

import json
from functools import cache

import pytest
from gpu_worker import gpu_worker, pool
from hypothesis import given
from hypothesis import settings as hypothesis_settings
from hypothesis import strategies as st
from one_call import Token, run_on, text_request
from stand_in_gpus import MB, StandInGpus
from tiny_gguf import write_tiny_gguf

from roost.cluster.catalogue import parse_catalogue
from roost.cluster.memory.pools import HOST, MemoryPool, too_large
from roost.cluster.replica import Replica
from roost.worker.engines.command.command_line import template_of
from roost.worker.gpu.devices import GpuDevice, setup_on
from roost.worker.recipes.facts import Facts, Machine
from roost.worker.recipes.file_facts import read_gguf
from roost.worker.recipes.fit import fit_of
from roost.worker.recipes.layouts import GpuSpace
from roost.worker.recipes.recipe import recipe_for

HOST_BYTES = 2000 * MB
KINDS = {"dense": {}, "moe": {"experts": 16}, "window": {"window": 128}}
PRESET = 'preset = "llama.cpp"\nlimits = { context_tokens = 2048, parallel = 4 }\n'


@pytest.fixture(scope="module")
def model_file(tmp_path_factory):
    folder = tmp_path_factory.mktemp("models")
    return cache(lambda kind, blocks: write_tiny_gguf(folder / f"{kind}{blocks}.gguf", blocks=blocks, trained=8192, **KINDS[kind]))


def recipe_on(cards_mb, path, keys="", cache_tokens=None, **space):
    entry, capacities = parse_catalogue(f'[models.m]\nsource = "path:{path}"\n{keys}', "").get("m"), [size * MB for size in cards_mb]
    machine = Machine(HOST_BYTES + sum(capacities), HOST_BYTES, GpuSpace(sorted(capacities, reverse=True), 2 * MB, **space))
    return recipe_for(entry, Facts(file=read_gguf(path, entry), cache_tokens=cache_tokens), machine)


@hypothesis_settings(max_examples=150)
@given(
    kind=st.sampled_from(list(KINDS)),
    blocks=st.sampled_from([2, 7, 16]),
    cards_mb=st.lists(st.integers(0, 60), min_size=1, max_size=4),
    keys=st.sampled_from(["", 'preset = "llama.cpp"', 'preset = "llama.cpp"\nargs = ["-ncmoe", "3"]', 'options.cache_type_k = "q8_0"']),
    cache_tokens=st.none() | st.sampled_from([2304, 8192, 32_768]),
)
def test_a_recipe_never_exceeds_a_budget_and_reserves_all_that_it_places(model_file, kind, blocks, cards_mb, keys, cache_tokens):
    recipe = recipe_on(cards_mb, path := model_file(kind, blocks), keys, cache_tokens)
    pools = [MemoryPool(HOST, HOST_BYTES), *(MemoryPool("gpu", size * MB) for size in cards_mb)]
    assert too_large("m", recipe.holding, HOST_BYTES + sum(cards_mb) * MB, pools) is None
    devices = fit_of(recipe).devices
    assert [use.total for use in devices] == [*recipe.spec.footprint.gpu_sizes, recipe.spec.footprint.host_bytes]
    assert sum(use.weights for use in devices) > 0.85 * path.stat().st_size


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "blocks", "cards_mb", "keys"),
    [
        pytest.param("moe", 16, [33], "", marks=pytest.mark.e2e),
        ("moe", 16, [12, 30], ""),
        ("moe", 16, [60], 'options.flash_attn = "off"'),
        ("dense", 16, [15, 11], ""),
        ("dense", 16, [28, 30, 26], "limits = { parallel = 4, context_tokens = 2048 }"),
        ("window", 16, [14], ""),
    ],
)
async def test_the_real_llama_cpp_loads_within_the_recipe_and_uses_most_of_it(  # noqa: PLR0917
    tmp_path, monkeypatch, model_file, kind, blocks, cards_mb, keys
):
    gpus = StandInGpus(tmp_path / "gpus", [size * MB for size in cards_mb], context_bytes=max(cards_mb) * MB // 10).install(monkeypatch)
    async with gpu_worker(tmp_path, f'[models.m]\nsource = "path:{model_file(kind, blocks)}"\n{keys}') as running:
        intended = []
        running.runtime.subscribe(lambda: intended.append(running.runtime.preparation.recipes.running.get(Replica("m"))))
        events = run_on(running.runtime, text_request(model="m", prompt="b" * 700, max_tokens=3))
        assert [event async for event in events if isinstance(event, Token)]
        recipe, cards = intended[-1], running.runtime.core.cache.get(Replica("m")).footprint.cards
        assert len(cards) == len(cards_mb)
        for card, size_bytes in zip(cards, recipe.spec.footprint.gpu_sizes, strict=True):
            assert 0.8 * size_bytes < gpus.used(card) <= size_bytes <= pool(running, card).capacity_bytes
    assert not gpus.failures()


def test_stated_gpus_and_layers_are_kept_or_rejected_rather_than_changed(model_file):
    path = model_file("dense", 16)
    assert recipe_on([60] * 4, path, "gpus = 3").spec.footprint.gpus == 3
    assert recipe_on([60], path, "gpus = 2").spec.footprint.gpus == 2
    assert recipe_on([60], path, "options.n_gpu_layers = 4").spec.gpu_setup.layers == 4
    assert recipe_on([8], path, "options.n_gpu_layers = 99").spec.footprint.gpu_bytes > 8 * MB
    assert recipe_on([10, 10], path, can_split=False).spec.footprint.gpus == 1


def test_stated_layers_are_tried_if_only_the_guessed_context_does_not_fit(model_file):
    path, keys = model_file("dense", 16), "options.n_gpu_layers = 99"
    card_mb = recipe_on([60], path, keys).spec.footprint.gpu_bytes // MB
    assert recipe_on([card_mb], path, keys).spec.footprint.gpu_bytes == card_mb * MB


def test_the_preset_gets_the_built_in_engines_placement_on_its_command_line(model_file):
    own, preset = (recipe_on([30, 12], model_file("moe", 16), keys).spec for keys in ("", 'preset = "llama.cpp"'))
    assert preset.gpu_setup.layers_per_gpu == own.gpu_setup.layers_per_gpu
    assert 0 < len(own.gpu_setup.host_experts) <= len(preset.gpu_setup.host_experts)
    setup = setup_on((1, 0), preset.gpu_setup, [GpuDevice(name, name, "", 1) for name in "01"], "CUDA_VISIBLE_DEVICES")
    assert (setup.devices, setup.split) == (("1", "0"), own.gpu_setup.layers_per_gpu)
    assert "--override-tensor" in template_of(preset).command


@pytest.mark.parametrize(
    ("args", "kv_share", "expert_share"),
    [
        (["--cache-type-k", "q8_0", "--cache-type-v=q8_0"], 34 / 64, 0),
        (["-ctk", "f32", "-ctk", "q4_0", "-ctv", "q4_0"], 18 / 64, 0),
        (["--cpu-moe"], 1, 1),
        (["--n-cpu-moe", "4"], 1, 1 / 4),
        (["-ot", r"blk\.[0-7]\.ffn_.*_exps=CPU,(=CPU"], 1, 1 / 2),
        (["--no-kv-offload"], 0, 0),
        (["--cache-type-k", "nonsense", "-ub"], 1, 0),
    ],
)
def test_the_presets_estimate_reads_the_entrys_cache_and_expert_flags(model_file, args, kv_share, expert_share):
    plain, flagged = (fit_of(recipe_on([200], model_file("moe", 16), f"{PRESET}args = {json.dumps(each)}")) for each in ([], args))
    assert flagged.devices[0].kv_cache == kv_share * plain.devices[0].kv_cache
    assert flagged.host_expert_bytes == expert_share * 16 * 3 * 16 * 128 * 64 * 4
    assert flagged.devices[1].weights == plain.devices[1].weights + flagged.host_expert_bytes


def test_a_draft_model_counts_with_its_weights_and_kv_cache(model_file):
    path, draft = model_file("dense", 16), model_file("dense", 2)
    for keys in ("", "gpus = 0\n"):
        plain, drafted = (fit_of(recipe_on([200], path, keys + more)).devices[0] for more in ("", f'options.draft = "{draft.name}"'))
        assert (drafted.weights - plain.weights, drafted.kv_cache) == (draft.stat().st_size, plain.kv_cache * 18 // 16)
