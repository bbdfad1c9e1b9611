"""Stand-ins for vLLM and SGLang that share a stand-in GPU with other servers, or share the host's memory."""

import asyncio
import itertools

import psutil
import pytest
from gpu_worker import CARD, gpu_worker, holders, preset, seen_by, server
from server_worker import complete, eventually, ready, stand_in
from stand_in_gpus import MB

from roost.cluster.errors import ModelLoadFailed, NoCapacity
from roost.cluster.replica import Replica
from roost.worker.core import time_estimates
from roost.worker.core.cache.residency import Cause, Residency
from roost.worker.engines.command import startup
from roost.worker.hosting import start_timeouts

pytestmark = pytest.mark.slow
GB = 1000 * MB
FRACTIONS = {"vllm": "--gpu-memory-utilization", "sglang": "--mem-fraction-static"}


async def flags_of(running, model):
    return dict(itertools.pairwise((await seen_by(running, model))["argv"]))


def gated(name, folder, size="30MB"):
    return preset(name, folder, "vllm", f'size = "{size}"\nargs = ["gate={folder / "gate"}"]')


async def test_servers_start_one_at_a_time_on_a_gpu_and_at_once_on_different_gpus(tmp_path, server_gpus):
    gpus = server_gpus(CARD, CARD)
    async with gpu_worker(tmp_path, "".join(gated(name, tmp_path) for name in "abcd")) as running:
        requests = asyncio.gather(*(complete(running, name) for name in "abcd"))
        await eventually(lambda: all(holders(gpus)))
        await asyncio.wait({requests}, timeout=0.5)
        starting = list(map(len, holders(gpus)))
        (tmp_path / "gate").touch()
        await requests
        assert (starting, gpus.used(0), gpus.used(1)) == ([1, 1], 70 * MB, 70 * MB)


@pytest.mark.parametrize("more", ["", "options.sleep = true"], ids=["stop", "sleep"])
async def test_an_eviction_waits_for_a_start_on_its_gpu(tmp_path, server_gpus, more):
    gpus = server_gpus(80 * GB)
    catalogue = "".join(preset(name, tmp_path, "vllm", f'size = "40GB"\n{more}') for name in "ac").replace("true", '"50MB"')
    async with gpu_worker(tmp_path, catalogue + gated("b", tmp_path, "20GB")) as running:
        await complete(running, "a")
        starting = asyncio.create_task(complete(running, "b"))
        await eventually(lambda: len(holders(gpus)[0]) == 2)
        before, evicting = gpus.holders(0), asyncio.create_task(complete(running, "c"))
        await asyncio.wait({evicting}, timeout=0.5)
        during = gpus.holders(0)
        (tmp_path / "gate").touch()
        await asyncio.gather(starting, evicting)
        assert (during, ready(running)) == (before, {"b", "c"})


async def test_an_overdue_start_lets_a_neighbour_load_and_neither_size_changes(tmp_path, server_gpus, monkeypatch):
    gpus = server_gpus(CARD)
    async with gpu_worker(tmp_path, gated("a", tmp_path) + preset("b", tmp_path, "vllm", 'size = "30MB"')) as running:
        monkeypatch.setattr(running.runtime.core.expected, "overdue_start_s", lambda residency: 0.1 if residency.model == "a" else 600.0)
        overdue = asyncio.create_task(complete(running, "a"))
        await eventually(lambda: gpus.used(0))
        neighbour = (await seen_by(running, "b"))["pid"]
        (tmp_path / "gate").touch()  # its profiling now fails, since the free memory has changed
        await overdue
        assert neighbour in holders(gpus)[0]
        assert gpus.used(0) == 70 * MB


async def test_a_hung_start_ends_only_for_a_load_that_needs_its_memory(tmp_path, server_gpus, monkeypatch):
    gpus = server_gpus(CARD)
    monkeypatch.setattr(start_timeouts, "HANG_CHECK_S", 0.02)
    monkeypatch.setattr(time_estimates, "HUNG_IDLE_S", 0.01)
    monkeypatch.setattr(startup, "STALL_S", 0.2)
    others = preset("small", tmp_path, "vllm", 'size = "20MB"') + preset("large", tmp_path, "vllm", 'size = "60MB"')
    async with gpu_worker(tmp_path, gated("a", tmp_path, "50MB") + others) as running:
        monkeypatch.setattr(running.runtime.core.expected, "overdue_start_s", lambda residency: 0.1 if residency.model == "a" else 600.0)
        hung = asyncio.create_task(complete(running, "a"))
        await eventually(lambda: gpus.used(0))
        await complete(running, "small")
        assert not hung.done()
        await complete(running, "large")
        with pytest.raises(ModelLoadFailed, match="hang"):
            await hung
        assert "large" in ready(running)


async def test_a_pinned_models_restart_hangs_and_nobody_waits_for_it(tmp_path, server_gpus, monkeypatch):
    gpus = server_gpus(CARD)
    monkeypatch.setattr(startup, "STALL_S", 0.2)
    others = preset("small", tmp_path, "vllm", 'size = "20MB"') + preset("large", tmp_path, "vllm", 'size = "60MB"')
    async with gpu_worker(tmp_path, gated("a", tmp_path, "50MB") + others, vllm_spare=False) as running:
        monkeypatch.setattr(running.runtime.core.expected, "overdue_start_s", lambda _: 86_400.0)
        (tmp_path / "gate").touch()
        await running.runtime.load("a", is_pinned=True)
        (tmp_path / "gate").unlink()
        before = holders(gpus)[0]
        restart = asyncio.create_task(running.runtime.reload("a", Cause("changed")))
        await eventually(lambda: holders(gpus)[0] - before)
        await complete(running, "small")
        with pytest.raises(NoCapacity):  # at once, so that another worker can answer
            await complete(running, "large")
        assert not restart.done()
        (tmp_path / "gate").touch()
        await restart


async def test_a_slow_start_is_given_time_while_it_works_and_more_after_each_failure(tmp_path, server_gpus, monkeypatch):
    server_gpus(CARD)
    async with gpu_worker(tmp_path, gated("a", tmp_path)) as running:
        expected, start = running.runtime.core.expected, Residency(1, Replica("a"), MB)
        monkeypatch.setattr(expected, "start_s", lambda residency: 50.0)
        assert not expected.is_hung(start, 100.0, idle_s=100.0, strikes=0)
        assert expected.is_hung(start, 200.0, idle_s=100.0, strikes=0)
        assert not expected.is_hung(start, 100_000.0, idle_s=0.0, strikes=0)
        assert not expected.is_hung(start, 1000.0, idle_s=100.0, strikes=1)


async def test_a_load_waits_for_memory_that_another_program_took_while_it_waited_for_its_turn(tmp_path, server_gpus):
    gpus, gate = server_gpus(CARD), tmp_path / "gate"
    first = preset("a", tmp_path, "sglang", f'size = "30MB"\nargs = ["gate={gate}"]')
    async with gpu_worker(tmp_path, first + server("b", tmp_path, 40)) as running:
        starting = asyncio.create_task(complete(running, "a"))
        await eventually(lambda: gpus.used(0))
        waiting = asyncio.create_task(complete(running, "b"))
        await eventually(lambda: len(list(running.runtime.core.cache.resident)) == 2)
        gpus.take(0, 35 * MB)
        gate.touch()
        await asyncio.gather(starting, waiting)
        assert (ready(running), gpus.failures()) == ({"b"}, [])


async def test_the_wait_for_a_gpu_is_neither_load_time_nor_limited_by_the_load_timeout(tmp_path, server_gpus, monkeypatch):
    gpus = server_gpus(CARD)
    async with gpu_worker(tmp_path, gated("a", tmp_path) + server("b", tmp_path, 20), load_timeout_s=777) as running:
        first = asyncio.create_task(complete(running, "a"))
        await eventually(lambda: gpus.used(0))
        loop, timeout, limits = asyncio.get_running_loop(), asyncio.timeout, []
        monkeypatch.setattr(asyncio, "timeout", lambda seconds: limits.append(seconds) or timeout(seconds))
        second = asyncio.create_task(complete(running, "b"))
        await asyncio.wait({second}, timeout=1)
        is_timed, opened_at = 777 in limits, loop.time()
        (tmp_path / "gate").touch()
        await asyncio.gather(first, second)
        assert (is_timed, 777 in limits) == (False, True)
        assert running.reporter.state().timings["b"].load_time_s <= loop.time() - opened_at


@pytest.mark.parametrize("kind", FRACTIONS)
async def test_each_server_on_a_gpu_gets_its_size(tmp_path, server_gpus, kind):
    gpus = server_gpus(80 * GB, context_bytes=450 * MB)
    async with gpu_worker(tmp_path, "".join(preset(name, tmp_path, kind, 'size = "28GB"') for name in "ab")) as running:
        await asyncio.gather(complete(running, "a"), complete(running, "b"))
        assert list(gpus.holders(0).values()) == pytest.approx([28_450 * MB] * 2, rel=0.005)


@pytest.mark.parametrize(
    ("kind", "more", "taken_gb"), [("vllm", 'size = "78GB"', 78), ("sglang", 'size = "78GB"', 78), ("vllm", "", 73.6), ("sglang", "", 72)]
)
async def test_a_stated_size_may_fill_a_gpu_and_the_default_leaves_a_margin(tmp_path, server_gpus, kind, more, taken_gb):
    gpus = server_gpus(80 * GB)
    async with gpu_worker(tmp_path, preset("a", tmp_path, kind, more)) as running:
        await complete(running, "a")
        assert gpus.used(0) == pytest.approx(taken_gb * GB, rel=0.01)


async def test_sglang_spans_gpus_that_are_unevenly_used(tmp_path, server_gpus):
    gpus = server_gpus(80 * GB, 80 * GB, context_bytes=450 * MB)
    gpus.take(0, 16 * GB)
    async with gpu_worker(tmp_path, preset("a", tmp_path, "sglang", 'size = "60GB"\ngpus = 2')) as running:
        pid = (await seen_by(running, "a"))["pid"]
        assert [gpus.holders(card)[pid] for card in (0, 1)] == pytest.approx([30_450 * MB] * 2, rel=0.005)


@pytest.mark.parametrize(
    ("message", "is_retried"),
    [
        ("ValueError: No available memory for the cache blocks.", True),
        ("AssertionError: Error in memory profiling.", True),
        ("ValueError: Loaded weights leave no GPU memory for the KV cache", True),
        ("RuntimeError: Not enough memory.", True),
        ("RuntimeError: The memory capacity is unbalanced.", True),
        ("[TP1] The memory capacity is unbalanced.\nKeyError: 'architectures'", False),
    ],
)
async def test_a_start_that_lacked_gpu_memory_is_retried(tmp_path, server_gpus, message, is_retried):
    server_gpus(CARD)
    (tmp_path / "cause").write_text(message)
    async with gpu_worker(tmp_path, server("a", tmp_path, 20, f"fail_once={tmp_path / 'cause'}")) as running:
        (result,) = await asyncio.gather(complete(running, "a"), return_exceptions=True)
        assert isinstance(result, str if is_retried else ModelLoadFailed)


@pytest.mark.parametrize("more", ["", 'options.env.HIP_VISIBLE_DEVICES = "1"', 'options.env.CUDA_VISIBLE_DEVICES = "1"'])
async def test_on_amd_both_device_variables_agree(tmp_path, install_gpus, monkeypatch, more):
    gpus = install_gpus(CARD, CARD, vendor="ROCm")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,1")
    entry = preset("a", tmp_path, "vllm", f'size = "30MB"\nargs = ["--gpu-memory-utilization", "0.3"]\n{more}')
    async with gpu_worker(tmp_path, entry) as running:
        pid = (await seen_by(running, "a"))["pid"]
        assert [pid in each for each in holders(gpus)] == [not more, bool(more)]


# --- unified memory ---


@pytest.mark.parametrize("kind", FRACTIONS)
async def test_on_unified_memory_the_size_limits_a_server_and_stays_reserved(tmp_path, server_gpus, monkeypatch, kind):
    server_gpus(0)
    memory = psutil.virtual_memory()._replace(total=128 * GB, available=64 * GB)
    monkeypatch.setattr(psutil, "virtual_memory", lambda: memory)
    catalogue = "".join(preset(name, tmp_path, kind, 'size = "40GB"\noptions.sleep = true') for name in "ab")
    for _ in range(2):  # the second worker finds the first one's measurements
        async with gpu_worker(tmp_path, catalogue, memory="60GB") as running:
            flags = await flags_of(running, "a")
            assert 32 * GB < float(flags[FRACTIONS[kind]]) * (memory.total if kind == "vllm" else memory.available) < 39 * GB
            assert not {"--enable-sleep-mode", "--enable-memory-saver"} & {*flags, *flags.values()}
            await eventually(lambda: any(b"true" in file.read_bytes() for file in tmp_path.glob("files/measured/*.json")))
            await complete(running, "b")
            assert ready(running) == {"b"}


async def test_on_unified_memory_a_command_gets_one_gpu_and_only_a_cpu_server_shrinks_to_its_measurement(tmp_path, server_gpus):
    server_gpus(0)
    catalogue = stand_in("a", tmp_path, "{gpus}", "{gpu_fraction}", "{gpu_layers}", size="1GB")
    async with gpu_worker(tmp_path, catalogue + stand_in("cpu", tmp_path, size="1GB", more="gpus = 0"), memory="3GB") as running:
        count, fraction, layers = (await seen_by(running, "a"))["argv"]
        assert (count, float(fraction) > 0, int(layers) > 100) == ("1", True, True)
        assert (await seen_by(running, "cpu"))["env"]["CUDA_VISIBLE_DEVICES"] == "-1"
        sizes = running.runtime.core.catalogue
        await eventually(lambda: sizes.get("cpu").memory_bytes < GB)
        assert sizes.get("a").memory_bytes == GB
