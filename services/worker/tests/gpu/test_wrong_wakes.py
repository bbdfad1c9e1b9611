"""A wrong wake costs only time. A whole worker swaps the stand-in of test_weights_file.py, whose responses depend on every byte."""

import json
import os
import signal
import subprocess
import sys
from itertools import pairwise
from pathlib import Path

import psutil
import pytest
from gpu_worker import gpu_worker, preset
from hang_timeout import HANG_TIMEOUT_S
from installed_servers import is_alive
from server_worker import complete, eventually, ready
from stand_in_gpus import MB, StandInGpus
from vllm_classes import IS_INSTALLED, WeightsServer

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not IS_INSTALLED or sys.platform != "linux", reason="needs Linux, and PyTorch and vLLM as .ci/run installs them"),
]
WORKER = """
import asyncio, pathlib, sys
sys.path += sys.argv[3:]
from gpu_worker import gpu_worker
from server_worker import complete
async def main():
    async with gpu_worker(pathlib.Path(sys.argv[1]), sys.argv[2]) as running:
        for model in "ab":
            await complete(running, model)
        pathlib.Path(sys.argv[1], "swapped").touch()
        await asyncio.Event().wait()
asyncio.run(main())
"""


@pytest.fixture
def server(tmp_path, monkeypatch):
    StandInGpus(tmp_path / "gpus", [100 * MB], llama_cpp=False).install(monkeypatch)
    return WeightsServer(tmp_path, "a")


def catalogue(folder, server):
    """Return the server, and a model that does not fit beside it."""
    return server.entry() + preset("b", folder, "vllm", 'size = "55MB"\noptions.sleep = false')


async def evict(running):
    await complete(running, "b")
    assert ready(running) == {"b"}


def flip_a_bit(server):
    with server.file().open("r+b") as file:
        os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, 20 * MB)[0] ^ 4]), 20 * MB)


@pytest.mark.parametrize("fault", ["flipped_bit", "killed", "hung_wake"])
async def test_a_sleeper_that_goes_wrong_is_started_again_and_no_response_changes(tmp_path, monkeypatch, server, fault):
    async with gpu_worker(tmp_path, catalogue(tmp_path, server)) as running:
        expected = await complete(running, "a")
        await evict(running)
        assert server.file()
        if fault == "flipped_bit":
            flip_a_bit(server)
        elif fault == "killed":
            os.kill(server.starts[0], signal.SIGKILL)
        else:
            server.fault(fault)
        with monkeypatch.context() as patch:
            patch.setattr("roost.worker.hosting.model_sleep.MIN_STEP_S", 0.0 if fault == "hung_wake" else HANG_TIMEOUT_S)
            assert await complete(running, "a") == expected
        assert (len(server.starts), psutil.pid_exists(server.starts[0])) == (2, False)

        (server.folder / fault).unlink(missing_ok=True)
        await evict(running)
        assert bool(server.file()) == (fault == "killed")  # the others have ruled out the file
        assert (await complete(running, "a"), len(server.starts)) == (expected, 2)

        if fault == "hung_wake":
            await running.reload()
            await running.runtime.unload("a")
            await complete(running, "a")
            await evict(running)
            assert server.file()


async def test_a_disk_that_fills_during_the_write_costs_at_most_a_start(tmp_path, server):
    server.fault("full_disk")
    async with gpu_worker(tmp_path, catalogue(tmp_path, server)) as running:
        expected = await complete(running, "a")
        await evict(running)
        assert server.file() is None
        assert await complete(running, "a") == expected


async def test_adapters_that_are_loaded_between_sleeps_survive_them(tmp_path, server):
    entries = catalogue(tmp_path, server)
    for name in "xy":
        (tmp_path / name).mkdir()
        (tmp_path / name / "adapter_config.json").write_text(json.dumps({"peft_type": "LORA", "r": 8}))
        (tmp_path / name / "adapter_model.safetensors").write_text(name)
        entries += f'[models.{name}]\nbase = "a"\nsource = "path:{tmp_path / name}"\n'
    async with gpu_worker(tmp_path, entries) as running:
        texts = set()
        for model in "axy":
            texts.add(expected := await complete(running, model))
            await evict(running)
            assert server.file()
            assert await complete(running, model) == expected
        assert (len(texts), len(server.starts)) == (3, 1)


async def test_a_killed_worker_leaves_no_sleeper_and_no_file(tmp_path, server):
    command = [sys.executable, "-c", WORKER, tmp_path, catalogue(tmp_path, server), *sys.path]
    with subprocess.Popen(command) as worker:  # noqa: ASYNC220
        try:
            await eventually(lambda: (tmp_path / "swapped").exists() or worker.poll() is not None)
            processes = psutil.Process(worker.pid).children(recursive=True)
            assert server.file()
            sockets = [Path(value) for each in processes for flag, value in pairwise(each.cmdline()) if flag == "--uds"]
            assert [socket.exists() for socket in sockets] == [True, True]
        finally:
            worker.kill()
    await eventually(lambda: not any(map(is_alive, processes)))
    assert not [path for path in (tmp_path / "files/sleep").rglob("*") if path.is_file()]
    assert not any(socket.parent.exists() for socket in sockets)
