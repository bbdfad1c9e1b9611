"""Starts of the `vllm` preset from a spare process, with a stand-in vLLM. tests/real_servers/test_vllm.py has the real one."""

import asyncio
import json
import os
import signal
import sys
from types import SimpleNamespace

import psutil
import pytest
from gpu_worker import CARD, gpu_worker
from server_worker import complete, eventually, processes_of, ready, stand_in, worker_with
from stand_in_gpus import StandInGpus
from structlog.testing import capture_logs
from vllm_stand_in import SCRIPT, StandInVllm

from roost.cluster.errors import EngineFailed, ModelLoadFailed
from roost.cluster.replica import Replica
from roost.worker.control.model_sizes import ModelSizes
from roost.worker.core import time_estimates
from roost.worker.engines.command import startup
from roost.worker.engines.command.vllm import spare_child, spares


@pytest.fixture(autouse=True)
def stated_sizes(monkeypatch):
    """Count each server with its `size`, which a real vLLM fills and the stand-in does not."""
    monkeypatch.setattr(ModelSizes, "record", lambda *_: False)


@pytest.fixture
def vllm(tmp_path):
    return StandInVllm(tmp_path / "vllm")


def swapping(vllm, more="", *, program=None, **settings):
    """Return a worker with memory for a spare and one of the models a and b."""
    return worker_with(vllm.folder, "".join(vllm.entry(name, more, program=program) for name in "ab"), **{"memory": "3GB", **settings})


async def server_of(running, model):
    return json.loads(await complete(running, model))


async def method_of(running, model):
    return (await server_of(running, model))["env"]["STAND_IN_METHOD"]


def idle_pids(vllm):
    alive = {process.pid for process in processes_of(vllm.folder)}
    return [pid for pid in vllm.pids("import") if pid in alive and pid not in vllm.pids("serve")]


async def idle_spare(vllm):
    await eventually(lambda: idle_pids(vllm))
    [pid] = idle_pids(vllm)
    return pid


def warnings(logs):
    return [entry["event"] for entry in logs if entry["log_level"] == "warning" and entry["event"].startswith(("vllm", "server_starts"))]


async def test_each_swap_takes_the_idle_spare_and_gives_it_the_models_arguments_and_key(vllm):
    async with swapping(vllm) as running:
        for model in "aba":
            pid = await idle_spare(vllm)
            server = await server_of(running, model)
            assert (server["pid"], server["env"]["STAND_IN_METHOD"]) == (pid, "fork")
            assert server["argv"][:2] == ["serve", str(vllm.folder / model)]
            assert server["key"] == f"Bearer {server['env']['VLLM_API_KEY']}"
            assert "stand-in is listening" in running.runtime.host.logs.get(model).of_last_run()
        await idle_spare(vllm)
    assert processes_of(vllm.folder) == []


async def test_models_that_all_fit_keep_no_spare_but_still_fork_their_engines(vllm):
    async with swapping(vllm, memory="9GB") as running:
        assert [await method_of(running, model) for model in "ab"] == ["fork", "fork"]
        assert vllm.pids("import") == vllm.pids("serve")


async def test_a_model_that_another_kind_evicts_gets_a_spare(vllm):
    async with worker_with(vllm.folder, vllm.entry("a") + stand_in("other", vllm.folder, size="1500MB"), memory="3GB") as running:
        await complete(running, "a")
        await complete(running, "other")
        assert await idle_spare(vllm) == (await server_of(running, "a"))["pid"]


async def test_the_option_turns_it_off(vllm):
    async with swapping(vllm, vllm_spare=False) as running:
        assert [await method_of(running, model) for model in "ab"] == ["spawn", "spawn"]
        assert vllm.pids("import") == vllm.pids("serve")


@pytest.mark.slow
async def test_the_spare_goes_before_any_model_when_memory_is_short(vllm):
    catalogue = vllm.entry("a") + vllm.entry("b") + stand_in("other", vllm.folder, size="1GB")
    async with worker_with(vllm.folder, catalogue, memory="3GB") as running:
        await complete(running, "a")
        await idle_spare(vllm)
        await running.runtime.load("other")
        await eventually(lambda: not idle_pids(vllm))
        assert ready(running) == {"a", "other"}
        await running.runtime.unload("other")
        await idle_spare(vllm)


async def test_a_spare_serves_only_a_start_with_its_environment(vllm):
    catalogue = vllm.entry("a") + vllm.entry("b", 'options.env.HF_HOME = "/elsewhere"')
    async with worker_with(vllm.folder, catalogue, memory="3GB") as running:
        for_a = await idle_spare(vllm)
        server = await server_of(running, "b")
        assert server["pid"] != for_a
        assert server["env"]["HF_HOME"] == "/elsewhere"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("more", "method"),
    [
        ('options.env.VLLM_CPU_OMP_THREADS_BIND = "auto"', "spawn"),
        ('options.env.VLLM_WORKER_MULTIPROC_METHOD = "spawn"', "spawn"),
        ('args = ["--mm-tensor-ipc", "torch_shm"]', "spawn"),
        ('options.env.CUDA_VISIBLE_DEVICES = "0"', "fork"),
    ],
)
async def test_the_engine_is_forked_only_where_that_is_safe(vllm, more, method):
    async with swapping(vllm, more) as running:
        pid, server = await idle_spare(vllm), await server_of(running, "a")
        assert (server["pid"], server["env"]["STAND_IN_METHOD"]) == (pid, method)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "method"),
    [
        ('#!/usr/bin/env bash\nexport FROM_WRAPPER=1\nexec "$(dirname "$(readlink -f "$0")")/../bin/vllm" "$@"\n', "fork"),
        ('#!/bin/sh\nexport FROM_WRAPPER=1 PATH="${0%/*}/../bin:$PATH"\nexec vllm "$@"', "fork"),
        (f"""#!/bin/sh\n'''exec' env FROM_WRAPPER=1 "{sys.executable}" -S "$0" "$@"\n' '''\n{SCRIPT}""", "fork"),
        ('#!/bin/sh\nexport FROM_WRAPPER=1\nexec nice "${0%/*}/../bin/vllm" "$@"\n', "spawn"),
        ('#!/bin/sh\n[ "$1" = serve ] && export FROM_WRAPPER=1\nexec "${0%/*}/../bin/vllm" "$@"\n', "spawn"),
        ('#!/bin/sh\nexport FROM_WRAPPER=1\nexec "${0%/*}/../bin/vllm" "$@" --more\n', "spawn"),
    ],
    ids=["exports", "on the path", "long shebang", "another program", "reads its arguments", "adds arguments"],
)
async def test_a_wrapper_has_its_effect_with_a_spare_or_else_is_run_as_it_is(vllm, text, method):
    program = vllm.write_program(vllm.folder / "a b" / "vllm", text)
    with capture_logs() as logs:
        async with swapping(vllm, program=program) as running:
            for model in "ab":
                env = (await server_of(running, model))["env"]
                assert (env["FROM_WRAPPER"], env["STAND_IN_METHOD"]) == ("1", method)
    assert len(warnings(logs)) == (method == "spawn")


async def test_a_program_without_a_spare_does_not_keep_another_from_one(vllm):
    hidden = vllm.write_program(vllm.folder / "wrapper", f'#!/bin/sh\nexec env {vllm.program} "$@"\n')
    async with worker_with(vllm.folder, vllm.entry("a", program=hidden) + vllm.entry("b"), memory="3GB") as running:
        assert await idle_spare(vllm) == (await server_of(running, "b"))["pid"]


async def test_a_later_vllm_with_other_modules_gets_a_spare(tmp_path):
    vllm = StandInVllm(tmp_path, "0.99.0")
    vllm.fault("module_has_moved")
    async with swapping(vllm) as running:
        assert await method_of(running, "a") == "fork"


async def test_a_key_that_a_wrapper_sets_stays(vllm):
    program = vllm.write_program(vllm.folder / "wrapper", f'#!/bin/sh\nexport VLLM_API_KEY=own\nexec {vllm.program} "$@"\n')
    async with swapping(vllm, program=program) as running:
        env = (await server_of(running, "a"))["env"]
        assert (env["VLLM_API_KEY"], env["STAND_IN_METHOD"]) == ("own", "fork")


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["import_fails", "import_initialises_cuda", "import_hangs"])
async def test_a_vllm_that_cannot_have_a_spare_starts_plainly_and_is_reported_once(tmp_path, fault, monkeypatch):
    monkeypatch.setattr(startup, "STALL_S", 1.0 if fault == "import_hangs" else startup.STALL_S)
    vllm = StandInVllm(tmp_path)
    vllm.fault(fault)
    with capture_logs() as logs:
        async with swapping(vllm) as running:
            assert [await method_of(running, model) for model in "aba"] == ["spawn"] * 3
    assert warnings(logs) == ["vllm_spare_unavailable"]
    assert len(vllm.pids("import")) <= 4
    assert processes_of(vllm.folder) == []


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["fork_fails", "fork_hangs", "fork_spins"])
@pytest.mark.sweep(1)
async def test_a_model_that_cannot_fork_fails_no_request_and_is_remembered_until_a_reload(vllm, fault, monkeypatch):
    with capture_logs() as logs:
        async with swapping(vllm) as running:
            assert await running.spare_keeper.prepare("a") == ""
            vllm.fault(fault)
            with monkeypatch.context() as patch:
                patch.setattr(startup, "STALL_S", 1.0)
                patch.setattr(startup, "PROGRESS_CPU_S", 0.02)
                patch.setattr(time_estimates, "TRIAL_SHARE", 0.001 if fault == "fork_spins" else 0.5)
                assert await method_of(running, "a") == "spawn"
            (vllm.folder / "faults" / fault).unlink()
            assert [await method_of(running, model) for model in "ba"] == ["fork", "spawn"]
            await running.reload()
            assert [await method_of(running, model) for model in "ba"] == ["fork", "fork"]
    assert warnings(logs) == ["server_starts_without"]


async def test_a_forked_server_that_crashes_at_its_first_request_is_started_plainly(vllm):
    vllm.fault("fork_crashes_later")
    async with swapping(vllm) as running:
        with pytest.raises(EngineFailed) as crash:
            await complete(running, "a")
        assert crash.value.is_model_lost  # so a gateway sends the request again
        assert await method_of(running, "a") == "spawn"


async def test_a_model_that_fails_without_a_spare_too_shows_its_own_error_and_does_not_lose_the_spare(vllm):
    async with swapping(vllm, 'args = ["exit"]') as running:
        with pytest.raises(ModelLoadFailed, match="unknown flag"):
            await complete(running, "a")
        (vllm.folder / "models.toml").write_text(vllm.entry("a") + vllm.entry("b"))
        await running.reload()
        assert await method_of(running, "a") == "fork"


async def test_a_mistyped_argument_is_not_tried_again_without_the_spare(vllm):
    async with swapping(vllm, 'args = ["--enforce-eagre"]') as running:
        with pytest.raises(ModelLoadFailed, match="--enforce-eagre"):
            await complete(running, "a")
        assert len(vllm.pids("serve")) == 1


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
async def test_a_lost_spare_is_replaced(vllm, number):
    async with swapping(vllm) as running:
        assert await running.spare_keeper.prepare("a") == ""
        lost = psutil.Process(await idle_spare(vllm))
        lost.send_signal(number)
        await eventually(lambda: lost.pid not in idle_pids(vllm) or lost.status() == psutil.STATUS_STOPPED)
        server = await server_of(running, "a")
        assert server["env"]["STAND_IN_METHOD"] == "fork"
        assert lost.pid not in {process.pid for process in processes_of(vllm.folder)}


async def test_a_spare_that_keeps_being_killed_is_given_up(vllm):
    with capture_logs() as logs:
        async with swapping(vllm) as running:
            for _ in range(spares.MAX_KILLS):
                os.kill(pid := await idle_spare(vllm), signal.SIGKILL)
                await eventually(lambda pid=pid: pid not in idle_pids(vllm))
            await eventually(lambda: warnings(logs))
            assert await method_of(running, "a") == "spawn"


async def test_a_spare_imports_again_after_a_change_of_the_installed_packages(vllm):
    async with swapping(vllm) as running:
        assert await running.spare_keeper.prepare("a") == ""
        pid = await idle_spare(vllm)
        os.utime(vllm.site, (0, 0))
        assert (await server_of(running, "a"))["pid"] == pid
        assert vllm.pids("import").count(pid) == 2


@pytest.mark.slow
async def test_schedulers_get_the_shorter_load_time_only_while_a_spare_is_ready(vllm):
    catalogue = vllm.entry("a") + vllm.entry("b") + stand_in("other", vllm.folder, size="1GB")
    async with worker_with(vllm.folder, catalogue, memory="3GB") as running:
        await complete(running, "a")
        await complete(running, "b")
        plain_s = running.runtime.core.times.plain_load_s("a")
        await eventually(lambda: running.reporter.state().timings["a"].load_time_s < plain_s)
        await running.runtime.load("other")
        await eventually(lambda: running.reporter.state().timings["a"].load_time_s == plain_s)


@pytest.mark.slow
async def test_on_several_gpus_the_spare_is_prepared_for_the_gpu_of_the_model_that_drains(vllm, tmp_path, monkeypatch):
    monkeypatch.setattr(spares, "SPARE_BYTES", 1)
    gpus = StandInGpus(tmp_path / "gpus", [CARD, CARD], llama_cpp=False)
    gpus.install(monkeypatch)
    async with gpu_worker(vllm.folder, "".join(vllm.entry(name, size="80MB") for name in "abc")) as running:
        first = [(await server_of(running, model))["env"]["CUDA_VISIBLE_DEVICES"] for model in "ab"]
        await running.runtime.load("b", is_pinned=True)
        busy = asyncio.create_task(complete(running, "a", "after prefill"))
        await eventually(lambda: running.runtime.core.cache.get(Replica("a")).running)
        loading = asyncio.create_task(server_of(running, "c"))
        await eventually(lambda: [psutil.Process(pid).environ()["CUDA_VISIBLE_DEVICES"] for pid in idle_pids(vllm)] == first[:1])
        pid = await idle_spare(vllm)
        busy.cancel()
        server = await loading
        assert (server["pid"], server["env"]["STAND_IN_IMPORTED_FOR"]) == (pid, first[0])


@pytest.mark.parametrize(("status", "is_initialised"), [(0, True), (3, False)])
def test_a_spare_asks_a_loaded_driver_whether_the_imports_have_initialised_it(monkeypatch, status, is_initialised):
    monkeypatch.setattr(spare_child.ctypes, "CDLL", lambda *_: SimpleNamespace(cuDeviceGetCount=lambda _: status))
    assert spare_child.has_initialised_cuda() == is_initialised
