"""A worker whose stand-in GPUs can no longer be opened. The verdicts come from the GPUs' own ledger.

The cases follow reports against other projects. CUDA's messages are those in the reports, and NVML's those of pynvml.
"""

import asyncio
import os

import pytest
from gpu_worker import CARD, SMALL_CARD, gpu_worker, holders, llama, pool, preset, seen_by, server
from one_call import Token, run_on, text_request
from server_worker import complete, eventually
from stand_in_gpus import MB
from structlog.testing import capture_logs
from tiny_gguf import write_tiny_gguf

from roost.cluster.errors import ModelLoadFailed
from roost.cluster.gpu_status import remedy_for
from roost.worker.gpu.discovery import find_gpus

pytestmark = pytest.mark.slow

SUSPEND = {"cuda": "unknown error"}  # ollama/ollama#6647: NVML still works
DAEMON_RELOAD = {"cuda": "no CUDA-capable device is detected", "nvml_init": 999}  # NVIDIA/nvidia-container-toolkit#48
SILENT = {"cuda": ""}  # ggml-org/llama.cpp#5456: only the device is missing
OFF_THE_BUS = {"cuda": "unknown error", "nvml_card": 15}  # NVIDIA/open-gpu-kernel-modules#387, rossumai/nvgpu#6
UPGRADE = {"cuda": "system has unsupported display driver / cuda driver combination", "nvml_init": 18}  # ollama/ollama#5573
NO_CONTEXT = {"cuda": "CUDA-capable device(s) is/are busy or unavailable", "context": 46}  # ggml-org/llama.cpp#11841: it is listed
WITH_MESSAGES = {  # and a word of the remedy
    "no-context": (NO_CONTEXT, "nvidia_uvm"),
    "suspend": (SUSPEND, "unload the models"),  # rmmod refuses a module that their processes use
    "daemon-reload": (DAEMON_RELOAD, "container"),
    "off-the-bus": (OFF_THE_BUS, "reboot"),
    "upgrade": (UPGRADE, "reboot"),
}


@pytest.fixture(autouse=True)
def _check_often(monkeypatch):
    monkeypatch.setattr("roost.worker.gpu.health.MIN_RECHECK_S", 0.05)
    monkeypatch.setattr("roost.worker.gpu.health.RECHECK_MULTIPLE", 1)


async def generate(running, model):
    events = run_on(running.runtime, text_request(model=model, prompt="hello", max_tokens=3))
    assert [event async for event in events if isinstance(event, Token)]


def state_of(running):
    return running.reporter.state().gpu_state


def device_of(running, model):
    observed = running.runtime.host.device_of(model)
    return observed and observed.device


def lost_series(running):
    samples = [sample for metric in running.registry.collect() if metric.name == "roost_gpu_lost" for sample in metric.samples]
    return {sample.labels["problem"]: sample.value for sample in samples}


def lacking(running):
    return {model.name for model in running.runtime.core.catalogue_models() if model.lacks_gpu}


@pytest.mark.parametrize(("loss", "remedy"), [*WITH_MESSAGES.values(), (SILENT, "reboot")], ids=[*WITH_MESSAGES, "silent"])
@pytest.mark.sweep(3)
async def test_a_model_answers_from_ram_after_a_loss_and_returns_with_the_gpu(tmp_path, install_gpus, loss, remedy):
    gpus = install_gpus(SMALL_CARD, context_bytes=2 * MB)
    with capture_logs() as logs:
        async with gpu_worker(tmp_path, llama("a", tmp_path, 18)) as running:
            gpus.lose(**loss)
            await generate(running, "a")
            state = running.reporter.state()
            assert (state.gpu_state, device_of(running, "a"), lacking(running)) == ("lost", "cpu", {"a"})
            assert loss["cuda"] in state.gpu_problem
            assert remedy in remedy_for(state.gpu_problem)
            assert (gpus.used(0), pool(running, 0).used_bytes) == (0, 0)
            assert state.pools[0].used_bytes > (tmp_path / "a.gguf").stat().st_size
            await eventually(lambda: lost_series(running) == {running.reporter.state().gpu_problem: 1})

            gpus.recover()
            await eventually(lambda: device_of(running, "a") == "gpu")
            assert (state_of(running), lacking(running)) == ("ready", set())
            assert 0 < gpus.used(0) <= pool(running, 0).used_bytes
            await eventually(lambda: lost_series(running) == {"": 0})
    assert any(loss["cuda"] in line["why"] for line in logs if line["event"] == "gpu_lost")


@pytest.mark.parametrize(("loss", "remedy"), WITH_MESSAGES.values(), ids=WITH_MESSAGES)
@pytest.mark.sweep(2)
async def test_a_worker_that_starts_after_the_loss_says_so_and_notices_its_end(tmp_path, install_gpus, loss, remedy):
    gpus = install_gpus(SMALL_CARD, context_bytes=2 * MB)
    gpus.lose(**loss)
    async with gpu_worker(tmp_path, llama("a", tmp_path, 2)) as running:
        state = running.reporter.state()
        assert (state.gpu_state, lacking(running)) == ("lost", {"a"})
        assert loss["cuda"] in state.gpu_problem
        assert remedy in remedy_for(state.gpu_problem)
        await generate(running, "a")
        gpus.recover()
        if state.pools:
            await eventually(lambda: device_of(running, "a") == "gpu")
        else:  # NVML has named no GPU
            await running.runtime.restart.wait_until_due(running.runtime.wait_idle)


@pytest.mark.parametrize(
    ("loss", "has_gpu_build", "variables", "expected"),
    [
        (DAEMON_RELOAD, False, {}, "lost"),
        ({"cuda": "no CUDA-capable device is detected", "nvml_init": 9}, False, {}, "none"),  # only the libraries are installed
        ({"cuda": "no CUDA-capable device is detected", "nvml_init": 9}, True, {}, "lost"),
        ({"cuda": "no CUDA-capable device is detected", "nvml_init": 17}, False, {}, "none"),  # microsoft/WSL#12859: it never had one
        ({"cuda": "no CUDA-capable device is detected", "nvml_init": 4}, False, {}, "none"),  # they are another user's
        ({"cuda": "", "cards": [], "nvml_init": 999}, True, {}, "ready"),  # CUDA works without NVML
        (DAEMON_RELOAD, True, {"CUDA_VISIBLE_DEVICES": "-1"}, "off"),
    ],
)
async def test_a_failing_nvml_is_reported_and_is_a_loss_only_if_a_gpu_is_gone(install_gpus, loss, has_gpu_build, variables, expected):
    install_gpus(SMALL_CARD, llama_cpp=has_gpu_build).lose(**loss)
    found = await find_gpus(os.environ | variables)
    if found.reader is not None:
        await found.reader.close()
    assert found.status.state == expected
    assert ("NVML" in found.problem) == (expected != "off")


async def test_a_model_on_the_card_keeps_its_process_and_its_memory_through_the_loss(tmp_path, install_gpus):
    gpus = install_gpus(SMALL_CARD, context_bytes=2 * MB)
    async with gpu_worker(tmp_path, llama("old", tmp_path, 8) + llama("new", tmp_path, 8)) as running:
        await generate(running, "old")
        before = holders(gpus)
        gpus.lose(**DAEMON_RELOAD)
        await generate(running, "new")
        await generate(running, "old")
        assert (holders(gpus), lacking(running)) == (before, {"new"})
        assert (device_of(running, "old"), device_of(running, "new")) == ("gpu", "cpu")
        assert gpus.used(0) <= pool(running, 0).used_bytes
        await running.runtime.unload("old")
        assert lacking(running) == {"old", "new"}


@pytest.mark.parametrize("is_lost_at_start", [False, True])
@pytest.mark.parametrize("loss", [SUSPEND, OFF_THE_BUS, NO_CONTEXT], ids=["unopenable", "off-the-bus", "no-context"])
@pytest.mark.sweep(3)
async def test_the_card_that_is_left_gets_the_models(tmp_path, install_gpus, loss, is_lost_at_start):
    gpus = install_gpus(SMALL_CARD, SMALL_CARD, context_bytes=2 * MB)
    if is_lost_at_start:
        gpus.lose(**loss, cards=[0])
    catalogue = llama("wide", tmp_path, 44) + llama("both", tmp_path, 4, "gpus = 2")
    async with gpu_worker(tmp_path, catalogue) as running:
        gpus.lose(**loss, cards=[0])
        await generate(running, "wide")
        state = running.reporter.state()
        assert (state.gpu_state, state.gpu_names, lacking(running)) == ("lost", "Stand-in GPU", set())
        assert state.gpu_problem.startswith("gpu0:")
        assert gpus.used(0) == 0 < gpus.used(1) <= state.pools[-1].used_bytes
        with pytest.raises(ModelLoadFailed, match="gpu0"):
            await generate(running, "both")
    assert not gpus.failures()


@pytest.mark.parametrize("is_named", [True, False])
@pytest.mark.parametrize("more", ["gpus = 1", "options.n_gpu_layers = 99"])
async def test_a_model_that_asks_for_the_gpu_runs_on_the_cpu_as_on_a_worker_without_one(tmp_path, install_gpus, more, is_named):
    gpus = install_gpus(CARD)
    gpus.lose(**(SUSPEND if is_named else DAEMON_RELOAD))
    async with gpu_worker(tmp_path, llama("a", tmp_path, 2, more)) as running:
        await generate(running, "a")
        assert (device_of(running, "a"), lacking(running)) == ("cpu", {"a"})
        assert running.reporter.state().memory_used_bytes > (tmp_path / "a.gguf").stat().st_size
        if is_named:
            gpus.recover()
            await eventually(lambda: device_of(running, "a") == "gpu")


async def test_a_model_that_exceeds_the_ram_fails_with_the_message_and_the_remedy(tmp_path, install_gpus):
    gpus = install_gpus(3 * CARD)
    async with gpu_worker(tmp_path, llama("a", tmp_path, 250), host_memory="60MB") as running:
        gpus.lose(**SUSPEND)
        for _ in range(2):  # the first finds the loss, and the second knows of it
            with pytest.raises(ModelLoadFailed, match=r"gpu0.*unknown error.*nvidia_uvm"):
                await generate(running, "a")
        gpus.recover()
        await eventually(lambda: state_of(running) == "ready")
        assert not running.reporter.state().failing
        await generate(running, "a")
        assert gpus.used(0)


async def test_a_pinned_model_returns_pinned_and_others_evict_nothing_until_they_are_called(tmp_path, install_gpus):
    gpus = install_gpus(SMALL_CARD, context_bytes=2 * MB)
    catalogue = llama("pinned", tmp_path, 4) + llama("a", tmp_path, 12) + llama("b", tmp_path, 12)
    async with gpu_worker(tmp_path, catalogue) as running:
        gpus.lose(**SUSPEND)
        await running.runtime.load("pinned", is_pinned=True)
        await generate(running, "a")
        await generate(running, "b")
        gpus.recover()
        await eventually(lambda: device_of(running, "pinned") == device_of(running, "b") == "gpu")
        assert running.reporter.state().models["pinned"].is_pinned
        assert device_of(running, "a") == "cpu"
        await generate(running, "a")
        assert device_of(running, "a") == device_of(running, "pinned") == "gpu"


async def test_a_gpu_with_unified_memory_is_observed_lost_and_found_again(tmp_path, install_gpus):
    gpus = install_gpus(0)
    async with gpu_worker(tmp_path, llama("a", tmp_path, 2) + llama("b", tmp_path, 2)) as running:
        await generate(running, "a")
        gpus.lose(**SUSPEND)
        await generate(running, "b")
        assert (state_of(running), lacking(running)) == ("lost", {"b"})
        assert (device_of(running, "a"), device_of(running, "b")) == ("gpu", "cpu")
        gpus.recover()
        await eventually(lambda: device_of(running, "b") == "gpu")
        assert len(holders(gpus)[0]) == 2


async def test_a_server_that_falls_back_silently_is_started_again_as_a_cpu_server(tmp_path, server_gpus):
    gpus = server_gpus(CARD)
    file = write_tiny_gguf(tmp_path / "a.gguf")
    async with gpu_worker(tmp_path, preset("a", tmp_path, "llama.cpp", source=f"path:{file}")) as running:
        gpus.lose(**SUSPEND)
        seen = await seen_by(running, "a")
        assert "--n-gpu-layers" not in str(seen)
        assert (state_of(running), device_of(running, "a"), pool(running, 0).used_bytes) == ("lost", "cpu", 0)


async def test_a_server_is_on_the_gpu_only_once_it_has_memory_there(tmp_path, server_gpus):
    server_gpus(CARD)
    async with gpu_worker(tmp_path, server("lazy", tmp_path, 0, stated_mb=30).replace(', "vram=0"', "")) as running:
        await running.runtime.load("lazy")
        assert (state_of(running), running.runtime.host.device_of("lazy")) == ("ready", ("unknown", 0))
        await complete(running, "lazy", "vram=20")
        await eventually(lambda: device_of(running, "lazy") == "gpu")


async def test_vllm_is_not_started_on_the_cpu(tmp_path, server_gpus):
    gpus = server_gpus(CARD)
    async with gpu_worker(tmp_path, preset("a", tmp_path, "vllm")) as running:
        gpus.lose(**UPGRADE)
        with pytest.raises(ModelLoadFailed, match="driver combination"):
            await complete(running, "a")
        assert lacking(running) == {"a"}


@pytest.mark.parametrize("is_exclusive", [False, True], ids=["full", "exclusive"])
async def test_a_gpu_that_another_program_occupies_is_not_lost_and_needs_no_other_build(tmp_path, install_gpus, is_exclusive):
    gpus = install_gpus(SMALL_CARD, context_bytes=2 * MB)
    gpus.lose(**(NO_CONTEXT if is_exclusive else {"cuda": "out of memory", "context": 2}))
    if is_exclusive:
        (gpus.folder / "exclusive").touch()
    async with gpu_worker(tmp_path, llama("a", tmp_path, 2) + llama("b", tmp_path, 2)) as running:
        assert state_of(running) == "ready"
        with pytest.raises(ModelLoadFailed):
            await generate(running, "a")
        assert state_of(running) == "ready"
        gpus.recover()
        await generate(running, "b")
        assert device_of(running, "b") == "gpu"


async def test_a_probe_that_does_not_answer_is_no_loss_while_the_driver_works(tmp_path, install_gpus, monkeypatch):
    install_gpus(CARD)
    async with gpu_worker(tmp_path, server("lazy", tmp_path, 0, stated_mb=30).replace(', "vram=0"', "")) as running:
        monkeypatch.setattr("roost.worker.gpu.ggml.TIMEOUT_S", 0.0)
        await running.runtime.load("lazy")
        assert (state_of(running), lacking(running)) == ("ready", set())


async def test_a_worker_does_not_restart_for_its_gpu_while_its_models_file_is_broken(tmp_path, install_gpus):
    gpus = install_gpus(SMALL_CARD)
    gpus.lose(**DAEMON_RELOAD)
    with capture_logs() as logs:
        async with gpu_worker(tmp_path, llama("a", tmp_path, 2)) as running:
            file = tmp_path / "models.toml"
            text = file.read_text()
            file.write_text("[models")
            gpus.recover()
            due = asyncio.ensure_future(running.runtime.restart.wait_until_due(running.runtime.wait_idle))
            await eventually(lambda: any(line["event"] == "gpu_found" for line in logs))
            await generate(running, "a")
            assert not due.done()
            file.write_text(text)
            await due
    assert sum(line["event"] == "gpu_found" for line in logs) == 1


async def test_timings_from_the_cpu_do_not_describe_the_gpu(tmp_path, install_gpus):
    gpus = install_gpus(SMALL_CARD, context_bytes=2 * MB)
    async with gpu_worker(tmp_path, llama("a", tmp_path, 2)) as running:
        gpus.lose(**SUSPEND)
        await generate(running, "a")
        await eventually(lambda: running.reporter.state().timings["a"].service_time_s)
        assert not running.reporter.state().timings["a"].load_time_s  # it would be saved for the next start
        gpus.recover()
        await eventually(lambda: device_of(running, "a") == "gpu")
        timing = running.reporter.state().timings["a"]
        assert (timing.service_time_s, timing.prompt_token_s, timing.speeds) == (0, 0, None)
        await generate(running, "a")
        await eventually(lambda: running.reporter.state().timings["a"].service_samples == 1)


async def test_a_model_that_falls_back_takes_shared_ram_from_a_sibling(tmp_path, install_gpus):
    gpus = install_gpus(3 * CARD)
    folders = [tmp_path / "first", tmp_path / "second"]
    for folder in folders:
        folder.mkdir()
    budget = f"shared:400MB@{tmp_path / 'ledger'}"
    async with (
        gpu_worker(folders[0], llama("a", folders[0], 250), node_id="first", memory=budget) as first,
        gpu_worker(folders[1], llama("b", folders[1], 250), node_id="second", memory=budget, gpu_share=0) as second,
    ):
        await generate(second, "b")
        gpus.lose(**SUSPEND)
        await generate(first, "a")
        assert (device_of(first, "a"), device_of(second, "b")) == ("cpu", None)
        gpus.recover()
        await eventually(lambda: device_of(first, "a") == "gpu")
