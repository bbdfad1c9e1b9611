"""Apply scheduled faults to a local cluster's processes, network and files."""

import asyncio
import os
import random
import signal
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from roost.cli.local.cluster import wait_listening, wait_registered
from roost.cli.local.orphan_guard import signal_group
from roost.cli.local.process_specs import ProcessSpec
from roost.cli.local.processes import Child, Processes
from roost.client.client import RoostClient
from roost.lab.chaos.cluster import MODEL, ChaosSetup, apply_file_fault, fill_disk, free_disk
from roost.lab.chaos.core.scenario import ETCD_LEADER, LEADER, FaultKind, ScheduledFault
from roost.lab.chaos.leader_watch import coordinators_of, wait_for_etcd_leader, wait_for_leader
from roost.lab.chaos.network import HOST, NetworkFaults, run_misbehaving_clients, send_garbage
from roost.lab.chaos.stand_ins.behaviour import Behaviour

EXIT_TIMEOUT_S: Final = 45.0  # longer than a worker's 30 s drain timeout
SIGNALS: Final = {
    FaultKind.KILL: signal.SIGKILL,
    FaultKind.STOP: signal.SIGSTOP,
    FaultKind.CONTINUE: signal.SIGCONT,
    FaultKind.FAIL_REQUESTS: Behaviour.FAILING.value,
    FaultKind.STALL_STREAMS: Behaviour.STALLING.value,
    FaultKind.RECOVER: Behaviour.HEALTHY.value,
}
DISK_ACTIONS: Final = {FaultKind.FILL_DISK: fill_disk, FaultKind.FREE_DISK: free_disk}
START_TIMEOUT_S: Final = 180.0  # allows for 10 Python processes starting on a busy machine
HOUR_S: Final = 3600.0
CLOCK_MODULE: Final = "roost.lab.chaos.stand_ins.clock"


@dataclass(frozen=True)
class FaultTarget:
    """A running cluster that faults are injected into."""

    setup: ChaosSetup
    processes: Processes
    client: RoostClient

    async def wait_until_healthy(self) -> None:
        """Wait until all workers are live and, with several coordinators, one is leader. Raises StartFailed or TimeoutError."""
        await wait_registered(self.processes, self.client, timeout_s=START_TIMEOUT_S, on_progress=lambda _: None)
        if self.setup.options.has_etcd:
            async with asyncio.timeout(START_TIMEOUT_S):
                await wait_for_etcd_leader(self.setup.specs)
                await wait_for_leader(coordinators_of(self.setup.specs))

    async def process(self, name: str) -> ProcessSpec:
        """Return the launch settings of the process that a fault targets.

        `name` is a process name, LEADER for the current leading coordinator, or ETCD_LEADER for the current etcd leader.
        """
        async with asyncio.timeout(START_TIMEOUT_S):
            if name == LEADER:
                return await wait_for_leader(coordinators_of(self.setup.specs))
            if name == ETCD_LEADER:
                return await wait_for_etcd_leader(self.setup.specs)
        return next(spec for spec in self.setup.specs if spec.name == name)


async def inject_faults(faults: Sequence[ScheduledFault], target: FaultTarget, rng: random.Random, begins: float) -> None:
    """Inject the faults in order, each no earlier than its scheduled time. Times count from the event loop time `begins`.

    Raises TimeoutError if a terminated process does not exit.
    """
    loop = asyncio.get_running_loop()
    by_name: dict[str, ProcessSpec] = {}
    network_faults = NetworkFaults()
    try:
        for fault in faults:
            await asyncio.sleep(begins + fault.at_s - loop.time())
            if fault.process not in by_name:  # resolve "leader" once, so that later faults hit the same process
                by_name[fault.process] = await target.process(fault.process)
            await _inject_fault(fault.kind, by_name[fault.process], target, network_faults, rng)
    finally:
        await network_faults.heal()


async def _inject_fault(kind: FaultKind, spec: ProcessSpec, target: FaultTarget, network_faults: NetworkFaults, rng: random.Random) -> None:
    if kind is FaultKind.HEAL:
        await network_faults.heal()
    elif kind.is_network_fault:
        await network_faults.drop_packets(kind, spec)
    elif kind is FaultKind.GARBAGE:
        await send_garbage(spec, rng)
    elif kind is FaultKind.MISBEHAVING_CLIENTS:
        await run_misbehaving_clients(spec, MODEL)
    elif kind is FaultKind.DRAIN:
        await target.client.drain_worker(spec.name, grace_s=0.0)
    elif kind is FaultKind.UNDRAIN:
        await target.wait_until_healthy()
        await target.client.drain_worker(spec.name, resume=True)
    elif kind in DISK_ACTIONS:
        await asyncio.to_thread(DISK_ACTIONS[kind], target.setup.folder)
    elif kind in {FaultKind.CORRUPT, FaultKind.REMOVE, FaultKind.RESTORE}:
        await asyncio.to_thread(apply_file_fault, kind, target.setup, int(spec.name.rpartition("-")[2]))
    else:
        await _signal(kind, spec, target.processes)
    if kind is FaultKind.RESTART_AND_WAIT:
        await wait_listening(target.processes, (HOST, spec.ports[0].port), timeout_s=START_TIMEOUT_S)
        await target.wait_until_healthy()


async def _signal(kind: FaultKind, spec: ProcessSpec, processes: Processes) -> None:
    """Start, stop or signal a process, according to the fault kind."""
    match kind:
        case FaultKind.START:
            await processes.start(spec)
        case FaultKind.RESTART | FaultKind.RESTART_AND_WAIT | FaultKind.CLOCK_AHEAD | FaultKind.CLOCK_BEHIND:
            await _signal_and_wait(_child(processes, spec), signal.SIGTERM, processes)
            await processes.start(_with_clock_shift(spec, kind))
        case FaultKind.KILL:
            await _signal_and_wait(_child(processes, spec), SIGNALS[kind], processes)
        case FaultKind.STOP_ENGINE:
            for started in await asyncio.to_thread(_child_pids, _child(processes, spec).group):
                os.kill(started, signal.SIGSTOP)
        case _:
            signal_group(_child(processes, spec).group, SIGNALS[kind])


def _with_clock_shift(spec: ProcessSpec, kind: FaultKind) -> ProcessSpec:
    """Return a process's launch settings with its wall clock shifted by 1 hour for a clock fault, otherwise unchanged."""
    if kind not in {FaultKind.CLOCK_AHEAD, FaultKind.CLOCK_BEHIND}:
        return spec
    shift_s = HOUR_S if kind is FaultKind.CLOCK_AHEAD else -HOUR_S
    return replace(spec, module=CLOCK_MODULE, arguments=(str(shift_s), spec.module, *spec.arguments))


def _child_pids(process: int) -> list[int]:
    """Return the PIDs of a process's children, across all its threads. Blocking."""
    return [int(pid) for file in Path(f"/proc/{process}/task").glob("*/children") for pid in file.read_text().split()]


def _child(processes: Processes, spec: ProcessSpec) -> Child:
    """Return the most recently started instance of the process that `spec` describes."""
    return next(child for child in reversed(processes.children) if child.spec.name == spec.name)


async def _signal_and_wait(child: Child, number: int, processes: Processes) -> None:
    signal_group(child.group, number)
    async with asyncio.timeout(EXIT_TIMEOUT_S):
        await child.wait()
    processes.reap()
