"""Where a worker lets sleepers keep their weights. The servers are stand-ins for vLLM, and their files are only numbers."""

import asyncio
import shutil
import sys
import tempfile
from pathlib import Path

import pytest
from gpu_worker import CARD, gpu_worker, preset, seen_by
from server_worker import eventually
from stand_in_gpus import MB, StandInGpus

from roost.cluster.models.tiers import StorageTier
from roost.cluster.replica import Replica
from roost.worker.core.time_estimates import TimeEstimates
from roost.worker.engines.command.model import CommandModel
from roost.worker.engines.interface import SleepUse
from roost.worker.hosting import model_sleep
from roost.worker.model_files.store.disk_space import MIN_FREE_BYTES
from roost.worker.model_files.store.model_store import ModelStore

pytestmark = pytest.mark.slow
FILE_BYTES, PROCESS_BYTES = 50 * MB, 7 * MB


class Files:
    """Gives every server a file as the plug-in does. `make_space` is what a download calls."""

    def __init__(self, monkeypatch):
        self.written, self.cached_bytes, self.make_space = set(), FILE_BYTES, None
        plain_sleep = CommandModel.sleep

        async def prepare_sleep(model, *, to_file):
            (self.written.add if to_file else self.written.discard)(model)

        async def sleep(model, *, to_file):
            await prepare_sleep(model, to_file=to_file)
            await plain_sleep(model, to_file=False)
            return await sleep_use(model)

        async def sleep_use(model):
            return SleepUse(PROCESS_BYTES, FILE_BYTES, self.cached_bytes) if model in self.written else SleepUse(PROCESS_BYTES)

        for name, value in {"can_write_weights": True, "prepare_sleep": prepare_sleep, "sleep": sleep, "sleep_use": sleep_use}.items():
            monkeypatch.setattr(CommandModel, name, value)
        monkeypatch.setattr(ModelStore, "make_space_with", lambda _, make_space: setattr(self, "make_space", make_space))


@pytest.fixture
def files(tmp_path, monkeypatch):
    StandInGpus(tmp_path / "gpus", [CARD], llama_cpp=False).install(monkeypatch)
    return Files(monkeypatch)


def worker(folder, names, **settings):
    return gpu_worker(folder, "".join(preset(name, folder, "vllm", 'size = "55MB"') for name in names), **settings)


def asleep(running):
    return {name: stored for name, stored in running.reporter.state().stored.items() if stored.tier is StorageTier.ASLEEP}


def file_sizes(running):
    return {each.model: each.file_bytes for each in running.runtime.core.cache.resident}


async def test_files_stay_within_the_disk_budget_and_a_download_takes_those_of_sleepers_first(tmp_path, files):
    async with worker(tmp_path, "abc", disk_budget="120MB") as running:
        pid, *_ = [(await seen_by(running, model))["pid"] for model in "abca"]
        assert file_sizes(running) == {"a": FILE_BYTES, "b": FILE_BYTES, "c": 0}

        assert not await asyncio.to_thread(files.make_space, 20 * MB)
        assert not await asyncio.to_thread(files.make_space, 121 * MB)
        assert await asyncio.to_thread(files.make_space, 70 * MB)
        assert file_sizes(running) == {"a": FILE_BYTES, "c": 0}
        assert await asyncio.to_thread(files.make_space, 120 * MB)
        assert file_sizes(running) == {"a": 0, "c": 0}
        assert (await seen_by(running, "a"))["pid"] == pid


async def test_a_download_on_a_full_disk_stops_only_the_sleeper_that_is_worth_least(tmp_path, files, monkeypatch):
    monkeypatch.setattr(TimeEstimates, "saved_by_sleep_s", lambda _, server: {"a": 600.0}.get(server.model, 1.0))
    async with worker(tmp_path, "abc") as running:
        for model in "abc":
            await seen_by(running, model)
        full = shutil.disk_usage(tmp_path)._replace(free=MIN_FREE_BYTES)
        monkeypatch.setattr(shutil, "disk_usage", lambda _: full)
        assert await asyncio.to_thread(files.make_space, FILE_BYTES)
        assert set(asleep(running)) == {"a"}


async def test_weights_go_to_ram_once_a_wake_from_the_disk_was_slower_than_a_start(tmp_path, files, monkeypatch):
    monkeypatch.setattr(model_sleep, "MEASURE_S", 0.05)
    files.cached_bytes = 0
    async with worker(tmp_path, "ab") as running:
        pid, _ = [(await seen_by(running, model))["pid"] for model in "ab"]
        assert asleep(running)["a"].sleeper.file_bytes == FILE_BYTES
        monkeypatch.setattr(TimeEstimates, "load_s", lambda *_: 1e-6)
        await seen_by(running, "a")
        await eventually(lambda: running.runtime.core.cache.get(Replica("a")).asleep.host_bytes > FILE_BYTES)
        await seen_by(running, "b")
        assert asleep(running)["a"].sleeper.file_bytes == 0
        assert (await seen_by(running, "a"))["pid"] == pid


@pytest.mark.skipif(sys.platform != "linux", reason="needs /dev/shm")
async def test_a_file_on_a_tmpfs_counts_as_ram(tmp_path, files, monkeypatch):
    roomy = shutil.disk_usage(tmp_path)._replace(total=1000 * MB, free=1000 * MB)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: roomy)
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
        async with worker(tmp_path, "ab", roost_models_dir=Path(folder)) as running:
            for model in "ab":
                await seen_by(running, model)
            assert asleep(running)["a"].footprint.host_bytes == PROCESS_BYTES + FILE_BYTES
