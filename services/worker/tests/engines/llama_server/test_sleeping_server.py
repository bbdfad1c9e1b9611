"""A server that sleeps through a batch, as with Vulkan and Metal, is no hung server. The sleep is added to the real llama.cpp."""

import subprocess
import sys

import pytest
from installed_servers import SEARCH_PATH, missing
from one_call import run_on, text_request
from server_worker import worker_with
from tiny_gguf import write_tiny_gguf

from roost.cluster.errors import EngineFailed
from roost.worker.engines.process import model_process, stall_detection
from roost.worker.engines.process.stall_detection import idle_limit_s

SLEEPER = """
#include <dlfcn.h>
#include <unistd.h>
void GOMP_parallel(void (*work)(void *), void *data, unsigned threads, unsigned flags) {
    static void (*real)(void (*)(void *), void *, unsigned, unsigned);
    if (!real) real = dlsym(dlopen("libgomp.so.1", RTLD_NOW), "GOMP_parallel");
    if (unlink(FLAG) == 0) sleep(SECONDS);
    real(work, data, threads, flags);
}
"""
ON_LINUX = pytest.mark.skipif(sys.platform != "linux", reason="needs LD_PRELOAD")


def sleeping(folder, monkeypatch, seconds):
    """Make llama.cpp sleep in its next step whenever the returned file exists."""
    pytest.importorskip("xllamacpp")
    flag, library = folder / "flag", folder / "sleeper.so"
    command = ["cc", "-shared", "-fPIC", f'-DFLAG="{flag}"', f"-DSECONDS={seconds}", "-o", library, "-xc", "-", "-ldl"]
    subprocess.run(command, input=SLEEPER, text=True, check=True)
    monkeypatch.setenv("LD_PRELOAD", str(library))
    return flag


async def generate(running):
    return [event async for event in run_on(running.runtime, text_request(model="m", prompt="hello", max_tokens=2))]


def test_the_limit_is_generous_until_a_batch_is_measured_and_then_follows_it():
    assert idle_limit_s(30, 0.1) == 30 < idle_limit_s(30, 20) < idle_limit_s(30, 0) < idle_limit_s(30, 60)


@ON_LINUX
@pytest.mark.slow
@pytest.mark.parametrize("is_preset", [False, True], ids=["built in", "preset"])
@pytest.mark.sweep(1)
async def test_a_server_that_sleeps_beyond_its_timeout_responds(tmp_path, monkeypatch, is_preset):
    if is_preset and missing("llama-server"):
        pytest.skip("llama-server is not installed")
    monkeypatch.setenv("PATH", SEARCH_PATH)
    monkeypatch.setattr(stall_detection, "BATCH_MULTIPLE", 1e9)  # or the limit would depend on this machine's speed
    flag = sleeping(tmp_path, monkeypatch, 8 if is_preset else 3)
    more = 'preset = "llama.cpp"\noptions.check_timeout_s = 2' if is_preset else ""
    catalogue = f'[models.m]\nsource = "path:{write_tiny_gguf(tmp_path / "m.gguf")}"\n{more}'
    async with worker_with(tmp_path, catalogue, engine_silence_s=1, threads=2, memory="1GB") as running:
        await generate(running)
        flag.touch()
        assert await generate(running)
        assert (flag.exists(), running.runtime.core.lifecycle.loads) == (False, 1)


@ON_LINUX
@pytest.mark.slow
async def test_a_server_that_never_wakes_is_killed(tmp_path, monkeypatch):
    monkeypatch.setattr(model_process, "SLEEP_MULTIPLE", 1.0)
    monkeypatch.setattr(stall_detection, "BATCH_MULTIPLE", 2.0)
    flag = sleeping(tmp_path, monkeypatch, 1000)
    async with worker_with(
        tmp_path, f'[models.m]\nsource = "path:{write_tiny_gguf(tmp_path / "m.gguf")}"', engine_silence_s=1, threads=2
    ) as running:
        await generate(running)
        flag.touch()
        with pytest.raises(EngineFailed):
            await generate(running)
