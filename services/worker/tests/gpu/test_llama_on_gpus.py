"""The real llama.cpp on stand-in GPUs, with default settings. The verdicts come from the GPUs' own ledger."""

import json
import os

import pytest
from gpu_worker import SMALL_CARD, footprint, gpu_worker, holders, llama, pool
from one_call import Token, run_on, text_request
from server_worker import complete, eventually, ready
from stand_in_gpus import MB, gpu_uuid
from structlog.testing import capture_logs
from stub_hub import stub_hub
from tiny_gguf import write_tiny_gguf

from roost.cluster.errors import ModelLoadFailed, ModelTooLarge
from roost.worker.gpu.discovery import OTHER_BUILD, find_gpus

pytestmark = pytest.mark.slow


async def generate(running, model):
    events = run_on(running.runtime, text_request(model=model, prompt="hello", max_tokens=3))
    assert [event async for event in events if isinstance(event, Token)]


@pytest.mark.e2e
async def test_two_models_that_do_not_fit_together_swap(tmp_path, install_gpus):
    gpus = install_gpus(SMALL_CARD, context_bytes=2 * MB)
    async with gpu_worker(tmp_path, llama("a", tmp_path, 18) + llama("b", tmp_path, 18)) as running:
        processes = set()
        for model in "aba":
            await generate(running, model)
            assert ready(running) == {model}
            assert len(holders(gpus)[0]) == 1
            assert SMALL_CARD / 2 < gpus.used(0) <= pool(running, 0).used_bytes < 1.1 * gpus.used(0)
            processes |= holders(gpus)[0]
    assert (len(processes), gpus.failures(), gpus.used(0)) == (3, [], 0)


async def test_four_gpus_hold_one_model_each_and_a_two_gpu_model_evicts_from_exactly_two(tmp_path, install_gpus):
    gpus = install_gpus(*[SMALL_CARD] * 4, context_bytes=2 * MB)
    async with gpu_worker(tmp_path, "".join(llama(name, tmp_path, 18) for name in "abcd") + llama("wide", tmp_path, 44)) as running:
        for model in "abcd":
            await generate(running, model)
        before = holders(gpus)
        assert [len(each) for each in before] == [1, 1, 1, 1]
        assert len(set.union(*before)) == 4
        await generate(running, "wide")
        after = holders(gpus)
        first, second = [card for card in range(4) if after[card] != before[card]]
        assert after[first] == after[second]
        assert len(after[first] - set.union(*before)) == len(after[first]) == 1
        assert gpus.used(first) + gpus.used(second) > 44 * 680_000  # every block is on a GPU
        assert ready(running) == {"c", "d", "wide"}
    assert not gpus.failures()


async def test_the_log_counts_the_layers_of_a_model_that_is_wholly_on_a_gpu(tmp_path, install_gpus):
    install_gpus(SMALL_CARD, context_bytes=2 * MB)
    with capture_logs() as logs:
        async with gpu_worker(tmp_path, llama("a", tmp_path, 18)) as running:
            await generate(running, "a")
    assert [line["layers"] for line in logs if line["event"] == "model_on_gpus"] == [19]


@pytest.mark.parametrize("cards", [1, 2])
async def test_a_model_larger_than_all_gpus_fills_them_and_spills_to_the_host(tmp_path, install_gpus, cards):
    gpus = install_gpus(*[SMALL_CARD] * cards, context_bytes=2 * MB)
    async with gpu_worker(tmp_path, llama("large", tmp_path, 80)) as running:
        await generate(running, "large")
        used = [gpus.used(card) for card in range(cards)]
        assert min(used) > 0.75 * SMALL_CARD
        assert running.reporter.state().pools[0].used_bytes > 80 * 680_000 - sum(used)
    assert not gpus.failures()


@pytest.mark.parametrize("is_before_start", [True, False])
async def test_memory_of_another_program_is_respected_and_used_once_it_is_free(tmp_path, install_gpus, monkeypatch, is_before_start):
    gpus = install_gpus(SMALL_CARD, context_bytes=2 * MB)
    monkeypatch.setattr("roost.worker.gpu.monitor.SAMPLE_S", 1e6)  # so the load itself must notice
    gpus.take(0, 12 * MB if is_before_start else 0)
    async with gpu_worker(tmp_path, llama("a", tmp_path, 24)) as running:
        assert footprint(running, "a").gpus == 1
        gpus.take(0, 12 * MB)
        await generate(running, "a")
        assert gpus.used(0) > 12 * MB + 7 * MB
        gpus.take(0, 0)
        await running.runtime.unload("a")
        await generate(running, "a")
        assert gpus.used(0) > 24 * 680_000
    assert not gpus.failures()


async def test_a_model_runs_on_the_cpu_with_a_warning_while_another_program_fills_the_gpu(tmp_path, install_gpus):
    gpus = install_gpus(SMALL_CARD, context_bytes=MB)
    gpus.take(0, 23 * MB)
    with capture_logs() as logs:
        async with gpu_worker(tmp_path, llama("a", tmp_path, 2)) as running:
            await generate(running, "a")
            assert holders(gpus) == [set()]
    assert [line["model"] for line in logs if line["event"] == "model_on_cpu"] == ["a"]


@pytest.mark.parametrize("setting", ["2,1", f"{gpu_uuid(2)},{gpu_uuid(1)[:8]}"])
async def test_models_stay_on_the_visible_gpus(tmp_path, install_gpus, monkeypatch, setting):
    gpus = install_gpus(*[SMALL_CARD] * 3, context_bytes=2 * MB)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", setting)
    async with gpu_worker(tmp_path, llama("a", tmp_path, 18) + llama("b", tmp_path, 18)) as running:
        await generate(running, "a")
        assert [len(each) for each in holders(gpus)] == [0, 0, 1]
        await generate(running, "b")
        assert [len(each) for each in holders(gpus)] == [0, 1, 1]


@pytest.mark.parametrize(("vendor", "variable"), [("ROCm", "HIP_VISIBLE_DEVICES"), ("Vulkan", "GGML_VK_VISIBLE_DEVICES"), ("SYCL", "")])
async def test_gpus_of_a_vendor_without_nvml_are_found_filled_and_swapped(tmp_path, install_gpus, monkeypatch, vendor, variable):
    gpus = install_gpus(*[SMALL_CARD] * (3 if variable else 2), vendor=vendor, context_bytes=MB)
    if variable:
        monkeypatch.setenv(variable, "1,2")
    async with gpu_worker(tmp_path, "".join(llama(name, tmp_path, 18) for name in "abc")) as running:
        for model in "abc":
            await generate(running, model)
        assert ready(running) == {"b", "c"}
        assert [gpus.used(card) > 18 * 680_000 for card in range(len(gpus.cards))] == [False] * bool(variable) + [True, True]
    assert (gpus.failures(), set.union(*holders(gpus))) == ([], set())


async def test_a_load_that_runs_out_of_memory_is_retried_with_fewer_layers(tmp_path, install_gpus):
    gpus = install_gpus(SMALL_CARD, context_bytes=7 * MB)  # almost 3 times what the worker assumes
    async with gpu_worker(tmp_path, llama("a", tmp_path, 40)) as running:
        await generate(running, "a")
        assert gpus.used(0) > SMALL_CARD / 2
        failures = gpus.failures()
        await running.runtime.unload("a")
        await generate(running, "a")
    assert failures
    assert gpus.failures() == failures


async def test_stated_layers_that_cannot_fit_are_rejected_without_a_load(tmp_path, install_gpus):
    gpus = install_gpus(SMALL_CARD, context_bytes=2 * MB)
    async with gpu_worker(tmp_path, llama("a", tmp_path, 60, "options.n_gpu_layers = 99")) as running:
        with pytest.raises(ModelTooLarge) as caught:
            await generate(running, "a")
    assert caught.value.size_bytes > 60 * 680_000
    assert (caught.value.budget_bytes, gpus.failures()) == (0.97 * SMALL_CARD, [])


async def test_a_file_that_is_downloaded_during_the_load_gets_its_memory_first(tmp_path, install_gpus, monkeypatch):
    gpus = install_gpus(SMALL_CARD, context_bytes=2 * MB)
    with stub_hub() as hub:
        hub.publish("some/model", "b.gguf", write_tiny_gguf(tmp_path / "b.gguf", blocks=18).read_bytes())
        for name in ("HF_ENDPOINT", "HF_HOME"):
            monkeypatch.setenv(name, hub.environment(tmp_path)[name])
        async with gpu_worker(
            tmp_path, llama("a", tmp_path, 18) + '[models.b]\nsource = "hf:some/model/b.gguf"\nlimits.parallel = 4'
        ) as running:
            await generate(running, "a")
            await generate(running, "b")
            assert ready(running) == {"b"}
            assert gpus.used(0) > 18 * 680_000
    assert not gpus.failures()


@pytest.mark.parametrize("size", ["", 'size = "1MB"'])
async def test_a_model_that_is_quantized_during_the_load_is_counted_by_its_own_file(tmp_path, install_gpus, size):
    gpus = install_gpus(SMALL_CARD, context_bytes=2 * MB)
    small = (
        f'[models.small]\nengine = "llama-server"\nsource = "quantize:base:Q8_0"\nlimits = {{ context_tokens = 512, parallel = 4 }}\n{size}'
    )
    async with gpu_worker(tmp_path, llama("base", tmp_path, 33) + small) as running:
        await generate(running, "small")
        assert 33 * 560_000 + 2 * MB < gpus.used(0) <= pool(running, 0).used_bytes < 1.1 * gpus.used(0)
    assert not gpus.failures()


async def test_a_damaged_file_fails_its_load_and_evicts_nothing(tmp_path, install_gpus):
    install_gpus(SMALL_CARD, context_bytes=2 * MB)
    catalogue = llama("a", tmp_path, 18) + llama("damaged", tmp_path, 1)
    (tmp_path / "damaged.gguf").write_bytes(b"GGUF, but not really")
    async with gpu_worker(tmp_path, catalogue) as running:
        await generate(running, "a")
        with pytest.raises(ModelLoadFailed):
            await complete(running, "damaged")
        assert ready(running) == {"a"}


@pytest.mark.parametrize(
    ("more", "settings"), [("gpus = 0", {}), ("options.n_gpu_layers = 0", {}), ("", {"gpu_share": 0})], ids=["gpus", "layers", "share"]
)
async def test_a_model_that_is_kept_off_the_gpus_takes_no_memory_there(tmp_path, install_gpus, more, settings):
    gpus = install_gpus(SMALL_CARD)
    async with gpu_worker(tmp_path, llama("a", tmp_path, 2, more), **settings) as running:
        await generate(running, "a")
        assert gpus.used(0) == 0


@pytest.mark.parametrize("is_cpu_build", [True, False])
async def test_only_a_cpu_build_beside_a_gpu_is_warned_of(tmp_path, install_gpus, is_cpu_build):
    pytest.importorskip("xllamacpp")
    gpus = install_gpus(SMALL_CARD, llama_cpp=not is_cpu_build)
    with capture_logs() as logs:
        async with gpu_worker(tmp_path, llama("a", tmp_path, 2)) as running:
            await generate(running, "a")
            assert (gpus.used(0) == 0, pool(running, 0).used_bytes == 0) == (is_cpu_build, is_cpu_build)
    assert [line["log_level"] for line in logs if line["event"] == "gpu_not_used"] == ["warning"] * is_cpu_build


async def test_a_vulkan_build_beside_several_nvidia_gpus_is_warned_of_and_not_used(install_gpus):
    gpus = install_gpus(SMALL_CARD, SMALL_CARD)
    (gpus.folder / "settings.json").write_text(json.dumps(gpus.settings | {"vendor": "Vulkan"}))  # NVML has read it already
    found = await find_gpus(os.environ)
    await found.reader.close()
    assert (len(found.reader.cards), found.is_builtin_on_gpu, found.problem) == (2, False, OTHER_BUILD)


async def test_a_reload_keeps_a_loaded_model_counted_as_it_was_started(tmp_path, install_gpus):
    gpus = install_gpus(SMALL_CARD, context_bytes=2 * MB)
    gpus.take(0, 12 * MB)
    catalogue = llama("a", tmp_path, 24)
    async with gpu_worker(tmp_path, catalogue) as running:
        await generate(running, "a")
        running.runtime.core.times.set_load_s("a", 1e6)  # or it would return to the GPU
        gpus.take(0, 0)
        await eventually(lambda: pool(running, 0).other_bytes == 0)
        before = footprint(running, "a"), holders(gpus)
        (tmp_path / "models.toml").write_text(catalogue + llama("b", tmp_path, 8))
        await running.reload()
        await generate(running, "b")
        assert footprint(running, "a") == before[0]
        assert holders(gpus)[0] > before[1][0]
        (tmp_path / "models.toml").write_text(llama("a", tmp_path, 24, "limits.parallel = 1"))
        await running.reload()
        await generate(running, "a")
        assert 24 * 290_000 < gpus.used(0) <= pool(running, 0).used_bytes < 1.2 * gpus.used(0)
    assert not gpus.failures()


async def test_a_long_prompt_grows_the_context_without_running_out_of_gpu_memory(tmp_path, install_gpus):
    gpus = install_gpus(SMALL_CARD, context_bytes=2 * MB)
    file = write_tiny_gguf(tmp_path / "long.gguf", blocks=1, trained=65_536)
    async with gpu_worker(tmp_path, f'[models.long]\nsource = "path:{file}"\n' + llama("other", tmp_path, 16)) as running:
        for model in ("long", "other"):
            await generate(running, model)
        events = run_on(running.runtime, text_request(model="long", prompt="b" * 4200, max_tokens=3))
        assert [event async for event in events if isinstance(event, Token)]
        assert ready(running) == {"long"}
        assert len(holders(gpus)[0]) == 1
        assert gpus.used(0) <= pool(running, 0).used_bytes
    assert not gpus.failures()
