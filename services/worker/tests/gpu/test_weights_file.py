"""The sleep plug-in, with vLLM's own allocator and back end over a stand-in for CUDA. A response depends on every byte of the weights."""

import asyncio
import os
import subprocess
import sys
from dataclasses import replace

import pytest
from server_calls import forward, text_of
from stand_in_gpus import MB, StandInGpus
from vllm_classes import IS_INSTALLED, NEWEST_SITE, OLDER_SITE, PYTHON, SUPPORT, WeightsServer

from roost.cluster.catalogue import Catalogue, parse_catalogue
from roost.cluster.errors import EngineFailed
from roost.cluster.model_spec import GpuSetup
from roost.worker.engines.command.engine import CommandEngine
from roost.worker.engines.command.launch import VLLM_PLUGIN
from roost.worker.engines.context import EngineContext
from roost.worker.gpu.devices import CUDA_VARIABLE, GpuDevice, setup_on
from roost.worker.model_files.store.model_store import ModelStore

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not IS_INSTALLED or sys.platform != "linux", reason="needs Linux, and PyTorch and vLLM as .ci/run installs them"),
]
WEIGHTS_BYTES = 44 * 2**20


@pytest.fixture
def gpus(tmp_path, monkeypatch):
    return StandInGpus(tmp_path / "gpus", [100 * MB], llama_cpp=False).install(monkeypatch)


@pytest.fixture
async def load(tmp_path, gpus):
    """Load a server in a new engine, as after a restart of the worker."""
    engines = []

    async def load(server, more=""):
        if engines:
            await engines[-1].close()
        engines.append(CommandEngine(EngineContext(files=ModelStore(Catalogue(), tmp_path), sleep_folder=tmp_path / "sleep")))
        setup = setup_on((0,), GpuSetup(reserved_bytes=60 * MB), [GpuDevice("gpu0", "0", "Stand-in GPU", 100 * MB)], CUDA_VARIABLE)
        return await engines[-1].load(replace(parse_catalogue(server.entry(more), "models.toml").get(server.name), gpu_setup=setup))

    yield load
    await engines[-1].close()


async def ask(model):
    return await text_of(forward(model, prompt="a private prompt"))


def test_the_plugin_notices_every_change_and_restores_every_byte(tmp_path):
    command = [PYTHON, SUPPORT / "plugin_checks.py", NEWEST_SITE, tmp_path]
    subprocess.run(command, env={"PYTHONPATH": VLLM_PLUGIN}, check=True)


@pytest.mark.parametrize("site", [NEWEST_SITE, OLDER_SITE], ids=["newest", "older"])
@pytest.mark.sweep(1)
async def test_weights_are_written_once_without_prompts_and_every_kind_of_wake_gives_the_same_text(tmp_path, gpus, load, site):
    server = WeightsServer(tmp_path, "a", site)
    model = await load(server, 'options.env.VLLM_PLUGINS = "another"')
    expected, _ = await asyncio.gather(ask(model), model.prepare_sleep(to_file=True))
    assert (await model.sleep(to_file=True)).file_bytes == WEIGHTS_BYTES
    assert gpus.used(0) == gpus.settings["context_bytes"]
    file, written_ns = server.file(), server.file().stat().st_mtime_ns
    assert b"private" not in file.read_bytes()
    assert (file.stat().st_nlink, list((tmp_path / "sleep/weights").iterdir())) == (0, [])
    assert (await model.sleep_use()).cached_bytes > 0.9 * WEIGHTS_BYTES

    await model.park()
    assert (gpus.used(0), (await model.sleep_use()).file_bytes) == (0, WEIGHTS_BYTES)
    await model.unpark("0")
    await model.wake()
    assert await ask(model) == expected

    await model.sleep(to_file=True)
    with file.open("rb") as opened:
        os.fsync(opened.fileno())
        os.posix_fadvise(opened.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    await model.wake()
    assert (await ask(model), file.stat().st_mtime_ns) == (expected, written_ns)

    for to_file in (False, True):
        assert bool((await model.sleep(to_file=to_file)).file_bytes) == bool(server.file()) == to_file
        await model.wake()
        assert await ask(model) == expected


async def test_a_step_that_gave_another_text_is_not_used_again_until_the_server_is_upgraded(tmp_path, load):
    server = WeightsServer(tmp_path, "a")
    server.fault("wrong_wake")
    for to_file in (True, False):
        model = await load(server)
        assert (model.can_sleep, model.can_write_weights) == (True, to_file)
        await model.sleep(to_file=to_file)
        with pytest.raises(EngineFailed):
            await model.wake()
    assert not model.can_sleep
    (server.folder / "version").write_text("2")
    assert (await load(server)).can_write_weights


@pytest.mark.parametrize("has_worked", [False, True])
async def test_a_wake_fails_once_its_engine_has_died_which_rules_out_only_a_step_that_never_worked(tmp_path, load, has_worked):
    server = WeightsServer(tmp_path, "a")
    model = await load(server)
    if has_worked:
        await model.sleep(to_file=True)
        await model.wake()
    await model.sleep(to_file=True)
    server.fault("dead_engine")
    with pytest.raises(EngineFailed):
        await model.wake()
    assert model.can_write_weights == has_worked


async def test_a_file_that_was_deleted_for_a_download_is_written_again_by_the_next_sleep(tmp_path, load):
    server = WeightsServer(tmp_path, "a")
    model = await load(server)
    expected = await ask(model)
    await model.prepare_sleep(to_file=True)
    await model.prepare_sleep(to_file=False)
    assert (await model.sleep_use()).file_bytes == 0
    assert server.file() is None or server.file().stat().st_size == 0
    assert (await model.sleep(to_file=True)).file_bytes == WEIGHTS_BYTES
    await model.wake()
    assert await ask(model) == expected
