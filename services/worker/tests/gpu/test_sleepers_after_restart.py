"""A restarted worker brings back its sleepers. The servers are stand-ins for vLLM, on a stand-in GPU that holds one at a time."""

import asyncio
import json

import psutil
import pytest
from gpu_worker import CARD, gpu_worker, holders, preset, seen_by
from server_worker import eventually, ready
from stand_in_gpus import StandInGpus

from roost.cluster.models.tiers import StorageTier, WeightsPlace
from roost.cluster.replica import Replica
from roost.worker.control.restarts.former_sleepers import FormerSleepers
from roost.worker.core.cache.residency import Cause, Stage

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def gpus(tmp_path, monkeypatch):
    return StandInGpus(tmp_path / "gpus", [CARD], llama_cpp=False).install(monkeypatch)


def worker(folder, names, **more):
    entries = [preset(name, folder, "vllm", f'size = "55MB"\noptions.sleep = true\n{more.get(name, "")}') for name in names]
    return gpu_worker(folder, "".join(entries), state_dir=folder / "state")


def record(folder):
    return FormerSleepers(folder / "state", "w1")


def asleep(running):
    return {name for name, stored in running.reporter.state().stored.items() if stored.tier is StorageTier.ASLEEP}


async def test_sleepers_come_back_and_the_awake_model_ends_up_awake_but_not_those_unloaded_or_removed(tmp_path, gpus):
    async with worker(tmp_path, "abcde") as running:
        for model in "abcde":
            await seen_by(running, model)
        await running.runtime.unload("c")
        await eventually(lambda: len(record(tmp_path).read()) == 4 and Replica("c") not in record(tmp_path).read())  # as after a crash
    assert list(record(tmp_path).read().items()) == [(Replica(name), name == "e") for name in "edba"]

    async with worker(tmp_path, "abce") as running:
        await eventually(lambda: asleep(running) == {"a", "b"} and ready(running) == {"e"})
        assert running.reporter.state().cache.evictions == 0
        started = {child.pid for child in psutil.Process().children(recursive=True)}  # a parked one is not on the GPU
        assert {(await seen_by(running, model))["pid"] for model in "abe"} <= started
        sleeper = running.reporter.state().stored["a"].sleeper
        assert (sleeper.weights_in, sleeper.wake_s > 0) == (WeightsPlace.RAM, True)
        samples = [sample for metric in running.registry.collect() for sample in metric.samples]
        assert sum(each.value for each in samples if each.name == "roost_wake_seconds_count") == 4
    assert not gpus.failures()


async def test_a_request_cancels_such_a_start_which_then_evicts_nothing(tmp_path):
    record(tmp_path).write({Replica("slow"): False})
    async with worker(tmp_path, ["slow", "a"], slow='args = ["never_ready"]') as running:
        cache = running.runtime.core.cache
        await eventually(lambda: "slow" in running.reporter.state().models)
        assert running.reporter.state().models["slow"].gives_way
        await seen_by(running, "a")
        assert running.runtime.start_unasked(Replica("slow")) is None
        assert [(each.model, each.stage) for each in cache.resident] == [("a", Stage.READY)]
    assert record(tmp_path).read() == {Replica("a"): True, Replica("slow"): False}


async def test_a_plans_unload_leaves_the_server_asleep_and_an_operators_stops_it(tmp_path, gpus):
    async with worker(tmp_path, "a") as running:
        pid = (await seen_by(running, "a"))["pid"]
        for _ in range(2):
            await asyncio.wait_for(running.runtime.unload("a", migrates=True, cause=Cause("scheduler")), 100)
            assert (asleep(running), holders(gpus)) == ({"a"}, [{pid}])
        await running.runtime.unload("a")
        assert (asleep(running), holders(gpus)) == (set(), [set()])


@pytest.mark.parametrize(
    "content", ["{", json.dumps({"version": 2, "awake": [], "asleep": ["a"]}), '{"version": 1, "awake": [3], "asleep": []}']
)
def test_a_record_that_cannot_be_read_counts_as_empty(tmp_path, content):
    (tmp_path / "sleepers.json").write_text(content)
    assert FormerSleepers(tmp_path, "").read() == {}
