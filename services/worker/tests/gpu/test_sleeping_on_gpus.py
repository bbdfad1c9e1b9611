"""Servers that sleep instead of stopping. The servers are stand-ins for vLLM and SGLang, on stand-in GPUs."""

import os
import signal

import psutil
import pytest
from gpu_worker import CARD, gpu_worker, holders, pool, preset, seen_by
from server_worker import eventually, ready
from stand_in_gpus import MB, StandInGpus
from unique_ports import free_port

from roost.cluster.errors import InvalidField
from roost.cluster.model_spec import ModelSpec
from roost.cluster.models.tiers import StorageTier

pytestmark = pytest.mark.slow


@pytest.fixture(params=[False, True, "host"], ids=["with process ids", "without process ids", "with the host's process ids"])
def gpus(request, tmp_path, monkeypatch):
    return StandInGpus(tmp_path / "gpus", [CARD], llama_cpp=False, hides_pids=request.param).install(monkeypatch)


def sleepers(folder, names="ab", kind="vllm", more=""):
    return "".join(preset(name, folder, kind, f'size = "55MB"\noptions.sleep = true\n{more}') for name in names)


def asleep(running):
    return {name: stored for name, stored in running.reporter.state().stored.items() if stored.tier is StorageTier.ASLEEP}


async def pid_of(running, model):
    return (await seen_by(running, model))["pid"]


@pytest.mark.parametrize("kind", ["vllm", "sglang"])
@pytest.mark.sweep(2)
async def test_an_evicted_server_sleeps_and_wakes_with_its_memory_counted(tmp_path, gpus, kind):
    async with gpu_worker(tmp_path, sleepers(tmp_path, kind=kind)) as running:
        a, b = await pid_of(running, "a"), await pid_of(running, "b")
        assert (ready(running), holders(gpus)) == ({"b"}, [{a, b}])
        kept = asleep(running)["a"].footprint
        assert kept.gpu_bytes == pytest.approx(gpus.holders(0)[a], abs=MB)
        assert kept.host_bytes > 30 * MB
        assert pool(running, 0).used_bytes >= gpus.used(0)

        assert [await pid_of(running, model) for model in "aba"] == [a, b, a]
        assert (ready(running), set(asleep(running))) == ({"a"}, {"b"})
        state = running.reporter.state()
        assert state.timings["a"].wake_time_s > 0
        assert state.cache.evictions == 4
        assert pool(running, 0).other_bytes == 0
    assert not gpus.failures()
    assert holders(gpus) == [set()]


@pytest.mark.parametrize("route", ["/sleep", "/wake_up"])
@pytest.mark.sweep(3)
async def test_a_server_that_fails_to_sleep_or_wake_is_replaced_without_a_failed_request(tmp_path, gpus, route):
    async with gpu_worker(tmp_path, sleepers(tmp_path, more=f'args = ["refuse={route}"]')) as running:
        first, _, second = [await pid_of(running, model) for model in "aba"]
        assert second != first
        assert first not in holders(gpus)[0]
    assert not gpus.failures()


async def test_at_the_limit_the_sleeper_that_was_used_longest_ago_is_stopped(tmp_path, gpus):
    async with gpu_worker(tmp_path, sleepers(tmp_path, "abc"), max_sleepers=1) as running:
        _, b, c = [await pid_of(running, model) for model in "abc"]
        await eventually(lambda: holders(gpus) == [{b, c}])
        assert set(asleep(running)) == {"b"}


async def test_a_server_is_stopped_if_the_host_has_no_memory_for_its_weights(tmp_path, gpus):
    catalogue = sleepers(tmp_path).replace("sleep = true", 'sleep = "2GB"')
    async with gpu_worker(tmp_path, catalogue, host_memory="1GB") as running:
        _, b = [await pid_of(running, model) for model in "ab"]
        assert (asleep(running), holders(gpus)) == ({}, [{b}])


@pytest.mark.sweep(1)
async def test_a_sleeper_that_dies_or_is_unloaded_frees_its_memory(tmp_path, gpus):
    async with gpu_worker(tmp_path, sleepers(tmp_path, "abc")) as running:
        a, b, c = [await pid_of(running, model) for model in "abc"]
        os.kill(a, signal.SIGKILL)
        await eventually(lambda: set(asleep(running)) == {"b"})
        assert await running.runtime.unload("b")
        assert (asleep(running), holders(gpus), psutil.pid_exists(b)) == ({}, [{c}], False)
        assert await pid_of(running, "a") != a


@pytest.mark.parametrize(("preset_name", "value"), [("whisper.cpp", True), ("vllm", 3), ("vllm", "soon")])
def test_sleep_needs_a_server_that_has_it_and_a_valid_value(preset_name, value):
    with pytest.raises(InvalidField) as raised:
        ModelSpec("a", "command", "path:/model.bin", preset=preset_name, options={"sleep": value})
    assert raised.value.field == "options.sleep"


async def test_a_sleeper_whose_weights_were_replaced_starts_anew(tmp_path, gpus):
    (weights := tmp_path / "a/model.safetensors").parent.mkdir()
    weights.write_bytes(b"old")
    own = preset("a", tmp_path, "vllm", 'size = "55MB"\noptions.sleep = true', source=f"path:{weights.parent}")
    async with gpu_worker(tmp_path, own + sleepers(tmp_path, "b")) as running:
        first, _ = [await pid_of(running, model) for model in "ab"]
        assert set(asleep(running)) == {"a"}
        weights.write_bytes(b"newer")
        assert await pid_of(running, "a") != first


async def test_a_server_does_not_sleep_on_a_port_that_another_needs(tmp_path, gpus):
    async with gpu_worker(tmp_path, sleepers(tmp_path, more=f"options.port = {free_port()}")) as running:
        _, b = [await pid_of(running, model) for model in "ab"]
        assert holders(gpus) == [{b}]
