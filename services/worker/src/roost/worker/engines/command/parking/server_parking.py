"""Park a sleeping server: NVIDIA's driver moves what it keeps on its GPU to RAM, and later restores it, perhaps on another GPU."""

import asyncio
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import psutil

from roost.cluster.errors import EngineFailed
from roost.cluster.model_spec import ModelSpec
from roost.infra.telemetry.logs import get_logger
from roost.worker.engines.command.parking.calls import CheckpointCalls, CheckpointFailed
from roost.worker.engines.command.parking.gpus import MIN_CUDA_TO_PARK, GpuOccupancy, driver_of, may_move, occupancy_of
from roost.worker.engines.command.server_process import ServerProcess
from roost.worker.engines.command.sleep.failed_steps import ModelSteps, SwapStep
from roost.worker.timeouts import scaled_timeout

NVML_TIMEOUT_S: Final = 10.0
_CUDA_DEVICE: Final = "nvidia-uvm"  # CUDA keeps it open, and NVML does not
_MPS_PIPES: Final = "/tmp/nvidia-mps"  # noqa: S108  # the default of CUDA_MPS_PIPE_DIRECTORY

log = get_logger()


@dataclass(frozen=True, slots=True)
class ParkingSupport:
    """What the driver can do for one server. `why_not` is "" if it can be parked."""

    why_not: str = ""
    may_move: bool = False


def parking_support(spec: ModelSpec, environment: Mapping[str, str]) -> ParkingSupport:  # noqa: PLR0911
    """Find out whether the driver can park a server that has these variables. Blocks."""
    setup = spec.gpu_setup
    if setup is None or len(setup.devices) != 1 or setup.is_unified:
        return ParkingSupport("it is not on exactly one GPU")  # restores with NCCL have hung
    if spec.stop_command:
        return ParkingSupport("it runs in a container")
    if any(word.replace("_", "-").startswith("--kv-transfer-config") for word in (*spec.command, *spec.args)):
        return ParkingSupport("it shares GPU memory with a KV connector")
    if Path(environment.get("CUDA_MPS_PIPE_DIRECTORY") or _MPS_PIPES, "control").exists():
        return ParkingSupport("it runs under MPS")
    is_nvidia = sys.platform == "linux" and "CUDA_DEVICE_ORDER" in dict(setup.environment)
    if not is_nvidia or (driver := driver_of(setup.devices[0])) is None:
        return ParkingSupport("it is not on a whole NVIDIA GPU")
    if driver.cuda < MIN_CUDA_TO_PARK:
        return ParkingSupport("that needs NVIDIA's driver 570")
    return ParkingSupport(may_move=may_move(driver))


class ServerParking:
    """Parks and restores one server, which is on the GPU `device`. The driver's failures are recorded in `failed`."""

    def __init__(
        self, spec: ModelSpec, process: ServerProcess, calls: CheckpointCalls, support: ParkingSupport, failed: ModelSteps
    ) -> None:
        self.device = spec.gpu_setup.devices[0] if spec.gpu_setup and spec.gpu_setup.devices else ""
        self._model = spec.name
        self._process = process
        self._calls = calls
        self._support = support
        self._failed = failed
        self._locked: Sequence[psutil.Process] = ()  # from the first call into the driver until a restore has succeeded

    @property
    def why_not(self) -> str:
        """Why the server cannot be parked, or ""."""
        return self._support.why_not or self._calls.why_unsupported or self._failed.why_failed(SwapStep.PARK)

    @property
    def can_move(self) -> bool:
        return self._support.may_move and not (self.why_not or self._failed.why_failed(SwapStep.MOVE))

    async def park(self) -> None:
        """Checkpoint every process of the server that uses CUDA. Raises EngineFailed."""
        if why := self.why_not:
            raise EngineFailed(self._model, f"its server cannot be parked: {why}")
        if self._locked:
            return
        began_at = time.monotonic()
        self._locked = await asyncio.to_thread(self._cuda_processes)
        try:
            if not self._locked:
                raise CheckpointFailed("none of its processes uses CUDA")  # noqa: TRY301
            pids = await self._calls.checkpoint([each.pid for each in self._locked])
        except CheckpointFailed as error:
            raise self._failure(SwapStep.PARK, f"its server could not be parked: {error}") from error
        self._locked = [each for each in self._locked if each.pid in pids]
        log.info("server_parked", model=self._model, processes=len(pids), elapsed_s=round(time.monotonic() - began_at, 3))

    async def unpark(self, device: str) -> None:
        """Restore the server on the GPU `device`. Raises EngineFailed."""
        is_move, began_at = device != self.device, time.monotonic()
        if not self._locked:
            if is_move:
                raise EngineFailed(self._model, "its server must be parked before it moves")
            return
        if self._has_died():  # its process id may be another program's by now
            raise EngineFailed(self._model, "its server has exited while it was parked")
        try:
            before = await _occupancy(device) if is_move else None
            await self._calls.restore([each.pid for each in self._locked], self.device, device)
            if before is not None and not (await _occupancy(device)).has_grown_since(before):
                raise CheckpointFailed(f"the driver did not put it on GPU {device}")  # noqa: TRY301
        except CheckpointFailed as error:
            why = f"its parked server could not be restored: {error}"
            if error.is_out_of_memory:  # another program has taken the room, which says nothing about the next time
                raise EngineFailed(self._model, why) from error
            raise self._failure(SwapStep.MOVE if is_move else SwapStep.PARK, why) from error
        self._locked, self.device = (), device
        log.info("server_unparked", model=self._model, device=device, has_moved=is_move, elapsed_s=round(time.monotonic() - began_at, 3))

    def kill_locked(self) -> None:
        """Kill the processes that may be locked. They would not end at SIGTERM, since their clean-up waits for CUDA."""
        for process in self._locked:
            with suppress(psutil.Error):
                process.kill()

    def _has_died(self) -> bool:
        try:
            return self._process.ended.done() or any(
                not each.is_running() or each.status() == psutil.STATUS_ZOMBIE for each in self._locked
            )
        except psutil.Error:
            return True

    def _failure(self, step: SwapStep, why: str) -> EngineFailed:
        if not self._has_died():
            self._failed.record(step, why)
        return EngineFailed(self._model, why)

    def _cuda_processes(self) -> list[psutil.Process]:
        """Return the server's processes that have opened CUDA's device. NVML's list would not do: a container sees other ids there."""
        return [process for process in self._process.tree() if _has_open(process.pid, _CUDA_DEVICE)]


def _has_open(pid: int, name: str) -> bool:
    with suppress(OSError):
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(OSError):
                if descriptor.readlink().name == name:
                    return True
    return False


async def _occupancy(device: str) -> GpuOccupancy:
    with suppress(TimeoutError):
        async with scaled_timeout(NVML_TIMEOUT_S):
            if (occupancy := await asyncio.to_thread(occupancy_of, device)) is not None:
                return occupancy
    raise CheckpointFailed(f"NVML cannot read GPU {device}")
