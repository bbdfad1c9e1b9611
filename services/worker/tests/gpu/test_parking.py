"""Parking a sleeping server: real processes, on stand-ins for vLLM, NVML and the checkpoint functions of NVIDIA's driver."""

import asyncio
import json
import subprocess
import sys
from dataclasses import replace

import psutil
import pytest
from hang_timeout import HANG_TIMEOUT_S
from server_calls import forward, text_of
from stand_in_gpus import MB, StandInGpus
from vllm_stand_in import StandInVllm

from roost.cluster.catalogue import Catalogue, parse_catalogue
from roost.cluster.errors import EngineFailed
from roost.cluster.model_spec import GpuSetup
from roost.infra.files import state_home
from roost.worker.engines.command.engine import CommandEngine
from roost.worker.engines.command.parking import calls
from roost.worker.engines.command.parking.gpus import RECORD_NAME, record_move
from roost.worker.engines.command.parking.server_parking import parking_support
from roost.worker.engines.context import EngineContext
from roost.worker.engines.interface import Parkable
from roost.worker.gpu.devices import CUDA_VARIABLE, GpuDevice, setup_on
from roost.worker.model_files.store.model_store import ModelStore

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="the driver checkpoints only on Linux")]
SIZES = [400 * MB, 400 * MB, 400 * MB]
# Two processes with a CUDA context each, and a forked one that has only inherited the device. None ends at SIGTERM.
SERVER_OF_THREE = """
import os, runpy, signal, sys, time
signal.signal(signal.SIGTERM, signal.SIG_IGN)
is_first = os.fork()
runpy.run_path(sys.argv[1])["Ledger"]().allocate(0, 1000)
if is_first:
    os.fork()
time.sleep(900)
"""
# Parks that server, and then hangs in its restore.
WORKER = """
import asyncio, os, sys
from stand_in_gpus import ledger
from roost.cluster.catalogue import parse_catalogue
from roost.worker.engines.command.command_line import CommandLine
from roost.worker.engines.command.parking.calls import CheckpointCalls
from roost.worker.engines.command.parking.server_parking import ParkingSupport, ServerParking
from roost.worker.engines.command.server_process import ServerProcess
from roost.worker.engines.command.sleep.failed_steps import FailedSteps

async def main():
    spec = parse_catalogue('[models.a]\\ncommand = ["server", "{port}"]', "models.toml").get("a")
    line = CommandLine((sys.executable, "-S", "-c", sys.argv[1], ledger.__file__), (), {}, "", "")
    process = ServerProcess(line, os.environ, 600, sys.stderr.buffer, None)
    while len(ledger.Ledger().holders(0)) < 2 or len(process.tree()) < 4:
        await asyncio.sleep(0.01)
    parking = ServerParking(spec, process, CheckpointCalls(os.environ), ParkingSupport(), FailedSteps(None).of(spec, ""))
    parking.device = "0"
    await parking.park()
    await parking.unpark("0")

asyncio.run(main())
"""
CARDS = [GpuDevice(f"gpu{at}", str(at), "Stand-in GPU", size) for at, size in enumerate(SIZES)]


class Machine:
    def __init__(self, folder, monkeypatch, hides_pids):
        monkeypatch.setenv("XDG_STATE_HOME", str(folder / "state"))
        self.gpus = StandInGpus(folder / "gpus", SIZES, llama_cpp=False, hides_pids=hides_pids).set_driver(13000).install(monkeypatch)
        self.vllm = StandInVllm(folder / "vllm")
        self.engine = CommandEngine(EngineContext(files=ModelStore(Catalogue(), folder / "models")))

    def spec(self, name="a", cards=(0,), more=""):
        entry = self.vllm.entry(name, more, size="200MB").replace("stop_timeout_s = 0.5", "stop_timeout_s = 600")
        setup = setup_on(cards, GpuSetup(reserved_bytes=100 * MB), CARDS, CUDA_VARIABLE)
        return replace(parse_catalogue(entry, "models.toml").get(name), gpu_setup=setup)

    async def sleeper(self, name="a", more=""):
        model = await self.engine.load(self.spec(name, more=more))
        await model.sleep(to_file=False)
        return model

    def used(self):
        return [self.gpus.used(card) for card in range(len(SIZES))]


@pytest.fixture
async def machine(tmp_path, monkeypatch, request):
    machine = Machine(tmp_path, monkeypatch, getattr(request, "param", False))
    yield machine
    await machine.engine.close()
    assert machine.used() == [0, 0, 0]
    assert not any(psutil.pid_exists(caller) for caller, _, _ in machine.gpus.checkpoint_calls())


async def pid_of(model):
    return json.loads(await text_of(forward(model)))["pid"]


async def test_a_parked_server_holds_no_gpu_memory_and_serves_again_and_its_neighbour_is_untouched(machine):
    neighbour, model = await machine.engine.load(machine.spec("b", cards=(1,))), await machine.engine.load(machine.spec())
    pid, awake = await pid_of(model), machine.used()
    assert isinstance(model, Parkable)
    assert (model.can_park, model.can_move) == (True, False)
    for _ in range(2):
        await model.sleep(to_file=False)
        assert machine.gpus.used(0)
        await model.park()
        assert (machine.used(), machine.gpus.parked()) == ([0, awake[1], 0], {pid})
        assert await pid_of(neighbour) != pid
        await model.unpark("0")
        await model.wake()
        assert (await pid_of(model), machine.used()) == (pid, awake)
    callers, _, targets = zip(*machine.gpus.checkpoint_calls(), strict=True)
    assert (len(set(callers)), set(targets)) == (1, {pid})  # no wake has waited for a new child


@pytest.mark.parametrize("machine", [False, True, "host"], indirect=True)
async def test_a_parked_server_moves_between_gpus_and_a_move_that_the_driver_ignores_is_noticed(machine):
    model = await machine.sleeper()
    for card in (2, 1, 1):
        await model.park()
        await model.unpark(str(card))
        await model.wake()
        assert [size > 50 * MB for size in machine.used()] == [at == card for at in range(3)]
        await model.sleep(to_file=False)
    machine.gpus.checkpoint_fault("Restore", "stay")
    await model.park()
    with pytest.raises(EngineFailed):
        await model.unpark("0")


@pytest.mark.parametrize(("step", "fault"), [("Lock", 600), ("Checkpoint", "crash"), ("Checkpoint", "hang"), ("Restore", 999)])
async def test_a_failure_of_the_driver_stops_the_server_at_once_and_is_not_repeated(machine, monkeypatch, step, fault):
    if fault == "hang":
        monkeypatch.setattr(calls, "TIMEOUT_S", 1.0)
    model, sibling = [await machine.sleeper(more='args = ["ignore_term"]') for _ in range(2)]
    machine.gpus.checkpoint_fault(step, fault)
    with pytest.raises(EngineFailed):  # noqa: PT012
        await model.park()
        await model.unpark("0")
    await asyncio.wait_for(model.close(), HANG_TIMEOUT_S)
    sibling_pid = machine.vllm.pids("serve")[-1]
    holders, parked = machine.gpus.holders(0), machine.gpus.parked()
    psutil.Process(sibling_pid).kill()
    assert (set(holders), parked, sibling.can_park) == ({sibling_pid}, set(), False)


async def until(condition):
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.02)


def has_ended(process):
    try:
        return not process.is_running() or process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


async def test_every_process_with_a_context_is_parked_and_a_killed_worker_leaves_none_behind(machine):
    machine.gpus.checkpoint_fault("Restore", "hang")
    code = f"import sys; sys.path += {sys.path!r}\n{WORKER}"
    with subprocess.Popen([sys.executable, "-c", code, SERVER_OF_THREE]) as worker:  # noqa: ASYNC220
        try:
            await until(lambda: worker.poll() is not None or any(step == "Restore" for _, step, _ in machine.gpus.checkpoint_calls()))
            family = psutil.Process(worker.pid).children(recursive=True)
            assert (len(machine.gpus.parked()), machine.gpus.used(0)) == (2, 0)
        finally:
            worker.kill()
    await until(lambda: all(map(has_ended, family)))
    (machine.gpus.folder / "checkpoint_calls").unlink()  # nobody may have reaped the caller yet


async def test_a_driver_that_refuses_every_process_costs_one_failure(machine):
    first, second = await machine.sleeper("a"), await machine.sleeper("b")
    machine.gpus.checkpoint_fault("GetState", 801)
    with pytest.raises(EngineFailed):
        await first.park()
    assert not second.can_park


@pytest.mark.parametrize("mishap", ["full", "killed"])
async def test_a_mishap_that_is_not_the_drivers_fault_leaves_parking_on(machine, mishap):
    model = await machine.sleeper()
    await model.park()
    if mishap == "full":
        machine.gpus.take(0, SIZES[0])
    else:
        psutil.Process(*machine.gpus.parked()).kill()
        await model.wait_lost()
    with pytest.raises(EngineFailed):
        await model.unpark("0")
    await model.close()
    machine.gpus.take(0, 0)
    assert (await machine.engine.load(machine.spec())).can_park


async def test_only_a_server_alone_on_a_whole_nvidia_gpu_with_a_recent_driver_can_be_parked(machine, tmp_path, monkeypatch):
    spec = machine.spec()
    (tmp_path / "control").touch()
    others = [
        machine.spec(cards=(0, 1)),
        machine.spec(cards=()),
        replace(spec, args=("--kv-transfer-config", "{}")),
        replace(spec, gpu_setup=replace(spec.gpu_setup, devices=("MIG-0",))),
        replace(spec, gpu_setup=setup_on([0], GpuSetup(), CARDS, "HIP_VISIBLE_DEVICES")),
    ]
    assert not parking_support(spec, {}).why_not
    assert all(parking_support(other, {}).why_not for other in others)
    assert parking_support(spec, {"CUDA_MPS_PIPE_DIRECTORY": str(tmp_path)}).why_not
    machine.gpus.set_driver(12040).install(monkeypatch)
    assert parking_support(spec, {}).why_not


async def test_a_move_is_allowed_only_for_the_gpus_and_the_driver_that_have_passed(machine, monkeypatch):
    def allowed():
        return [parking_support(machine.spec(cards=(card,)), {}).may_move for card in range(3)]

    record_move(["0", "1"], has_passed=True)
    assert allowed() == [True, True, False]
    record_move(["1"], has_passed=False)
    assert allowed() == [True, False, False]
    machine.gpus.set_driver(13010).install(monkeypatch)
    assert not any(allowed())
    for damaged in ("", "[]", '{"version": 2}', '{"version": 1, "passed": 3}'):
        (state_home() / RECORD_NAME).write_text(damaged)
        assert not any(allowed())
