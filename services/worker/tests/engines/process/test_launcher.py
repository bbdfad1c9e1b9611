"""The spare process that makes a load start faster."""

import asyncio
import os
import signal
from dataclasses import replace

import psutil
import pytest

from roost.cluster.model_spec import GpuSetup
from roost.cluster.models.builtin_models import builtin_catalogue
from roost.worker.engines.process.launcher import ChildLauncher
from roost.worker.engines.process.step_timer import StepTimer

MODULE = "roost.worker.engines.llama_server.child"
SPEC = builtin_catalogue().get("smollm2-135m")


@pytest.fixture
async def launcher():
    launcher = ChildLauncher(MODULE)
    yield launcher
    await launcher.close()


async def spare_of(launcher):
    launcher.has_unloaded = True
    launcher.note_loaded(SPEC)
    return await asyncio.shield(launcher._spare)


async def test_a_worker_that_never_unloads_has_no_spare(launcher):
    launcher.note_loaded(SPEC)
    assert launcher._spare is None


async def test_a_load_takes_the_spare_once(launcher):
    spare = await spare_of(launcher)
    first, second = await launcher.start(SPEC, StepTimer()), await launcher.start(SPEC, StepTimer())
    assert first is spare
    assert second.pid != spare.pid
    await asyncio.gather(first.kill(), second.kill())


async def test_a_dead_spare_is_not_used(launcher):
    spare = await spare_of(launcher)
    os.kill(spare.pid, signal.SIGKILL)
    await spare.kill()
    child = await launcher.start(SPEC, StepTimer())
    assert child.is_running
    await child.kill()


async def test_a_model_on_gpus_starts_with_its_own_variables(launcher):
    spare = await spare_of(launcher)
    child = await launcher.start(replace(SPEC, gpu_setup=GpuSetup(environment=(("CUDA_VISIBLE_DEVICES", "3"),))), StepTimer())
    assert child is not spare
    assert psutil.Process(child.pid).environ()["CUDA_VISIBLE_DEVICES"] == "3"
    await child.kill()


async def test_closing_ends_the_spare(launcher):
    spare = await spare_of(launcher)
    await launcher.close()
    assert not spare.is_running
