"""Spare processes for GGUF models: the real llama.cpp on stand-in GPUs."""

import asyncio
import os
import signal
from contextlib import suppress

import psutil
import pytest
from gpu_worker import SMALL_CARD, gpu_worker, holders, llama
from one_call import Token, run_on, text_request
from server_worker import eventually
from stand_in_gpus import MB
from structlog.testing import capture_logs

from roost.cluster.model_spec import GpuSetup
from roost.worker.engines.process.launcher import ChildLauncher
from roost.worker.engines.process.step_timer import StepTimer

pytestmark = pytest.mark.slow

CHILD = "roost.worker.engines.llama_server.child"
VARIABLE = "CUDA_VISIBLE_DEVICES"


async def generate(running, model):
    events = run_on(running.runtime, text_request(model=model, prompt="hello", max_tokens=3))
    assert [event async for event in events if isinstance(event, Token)]


def spares(gpus):
    """Return the GPUs of each llama.cpp process that was started for some, and holds no memory on any."""
    found, holding = {}, set.union(*holders(gpus))
    for child in psutil.Process().children():
        with suppress(psutil.Error):
            if CHILD in child.cmdline() and child.pid not in holding and (visible := child.environ().get(VARIABLE)):
                found[child.pid] = visible
    return found


def worker(folder, names, **settings):
    return gpu_worker(folder, "".join(llama(name, folder, 18) for name in names), **{"host_memory": "4GB", **settings})


async def test_each_swap_takes_a_process_that_was_started_before_its_request(tmp_path, install_gpus):
    gpus = install_gpus(SMALL_CARD, context_bytes=2 * MB)
    with capture_logs() as logs:
        async with worker(tmp_path, "ab") as running:
            await generate(running, "a")
            for model in "ba":
                await eventually(lambda: spares(gpus))
                before = set(spares(gpus))
                await generate(running, model)
                assert holders(gpus) == [before]
    assert (spares(gpus), gpus.failures()) == ({}, [])
    steps = [line for line in logs if line["event"] == "gguf_load_steps"][-1]
    assert {"spare_wait_s", "gpu_context_s", "llama_cpp_s"} <= steps.keys()


async def test_the_process_of_a_load_starts_while_its_victim_still_holds_the_gpu(tmp_path, install_gpus, monkeypatch):
    monkeypatch.setattr("roost.worker.core.memory.spare_process.SpareProcessPolicy.do_models_swap", lambda _: False)  # an unforeseen swap
    monkeypatch.setattr("roost.worker.gpu.monitor.RELEASE_TIMEOUT_S", 600.0)
    gpus = install_gpus(SMALL_CARD, context_bytes=2 * MB)
    async with worker(tmp_path, "ab") as running:
        await generate(running, "a")
        victim = holders(gpus)
        gpus.delay_release()
        swap = asyncio.create_task(generate(running, "b"))
        try:
            await eventually(lambda: spares(gpus))
            started = set(spares(gpus))
            assert holders(gpus) == victim
        finally:
            gpus.release()
        await swap
        assert holders(gpus) == [started]


async def test_a_load_finds_a_spare_on_whichever_gpu_it_gets(tmp_path, install_gpus):
    gpus = install_gpus(SMALL_CARD, SMALL_CARD, context_bytes=2 * MB)
    async with worker(tmp_path, "abc") as running:
        for model in "ab":
            await generate(running, model)
        await eventually(lambda: sorted(spares(gpus).values()) == ["0", "1"])
        before, loaded = spares(gpus), set.union(*holders(gpus))
        await generate(running, "c")
        taken = {pid: str(card) for card, pids in enumerate(holders(gpus)) for pid in pids - loaded}
        assert len(taken) == 1
        assert taken.items() <= before.items()


async def test_spares_go_when_the_ram_no_longer_holds_them(tmp_path, install_gpus, monkeypatch):
    gpus = install_gpus(SMALL_CARD, context_bytes=2 * MB)
    async with worker(tmp_path, "ab") as running:
        await generate(running, "a")
        await eventually(lambda: spares(gpus))
        monkeypatch.setattr("roost.worker.engines.process.gpu_spares.GpuSpares.size_bytes", 4000 * MB)
        await eventually(lambda: not spares(gpus))
        await generate(running, "b")


@pytest.mark.parametrize("fault", ["killed", "stopped", "stale driver"])
async def test_a_spare_that_cannot_open_its_gpu_is_not_used(install_gpus, fault):
    gpus = install_gpus(SMALL_CARD, context_bytes=2 * MB)
    setup = GpuSetup(devices=("0",), environment=((VARIABLE, "0"),))
    pool = ChildLauncher(CHILD).gpu_spares
    if fault == "stale driver":
        gpus.lose("unknown error")
    await pool.keep([setup.environment], 1)
    await eventually(lambda: spares(gpus))
    (pid,) = spares(gpus)
    if fault == "killed":
        os.kill(pid, signal.SIGKILL)
    elif fault == "stopped":
        os.kill(pid, signal.SIGSTOP)
        await eventually(lambda: psutil.Process(pid).status() == psutil.STATUS_STOPPED)
    assert await pool.take(setup, StepTimer()) is None
    assert not psutil.pid_exists(pid)
