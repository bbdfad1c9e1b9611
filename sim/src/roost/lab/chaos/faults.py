"""Apply scheduled faults to a local cluster's processes, network and files."""

from __future__ import annotations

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
from roost.cli.local.plan import ProcessPlan
from roost.cli.local.processes import Child, Processes
from roost.client.client import RoostClient
from roost.lab.chaos.cluster import HOST, MODEL, Staged, fill, free, spoil_file
from roost.lab.chaos.core.scenario import ETCD_LEADER, LEADER, FaultKind, ScheduledFault
from roost.lab.chaos.leader_watch import coordinators_of, leading_etcd, until_led
from roost.lab.chaos.network import Network, call_oddly, network, send_garbage
from roost.lab.chaos.stand_ins.behaviour import Behaviour

END_S: Final = 45.0  # longer than a worker's 30 s drain timeout
SIGNALS: Final = {
    FaultKind.KILL: signal.SIGKILL,
    FaultKind.END: signal.SIGTERM,
    FaultKind.STOP: signal.SIGSTOP,
    FaultKind.CONTINUE: signal.SIGCONT,
    FaultKind.SPOIL: Behaviour.SPOILT.value,
    FaultKind.BREAK_OFF: Behaviour.BREAKING_OFF.value,
    FaultKind.MEND: Behaviour.WELL.value,
}
DISKS: Final = {FaultKind.FILL: fill, FaultKind.FREE: free}
START_S: Final = 180.0  # allows for 10 Python processes starting on a busy machine
HOUR_S: Final = 3600.0
CLOCK: Final = "roost.lab.chaos.stand_ins.clock"


@dataclass(frozen=True)
class Scene:
    """A running cluster that faults are injected into."""

    staged: Staged
    processes: Processes
    client: RoostClient

    async def until_whole(self) -> None:
        """Wait until all workers are live and, with several coordinators, one is leader. Raises StartFailed or TimeoutError."""
        await wait_registered(self.processes, self.client, bound_s=START_S, on_progress=lambda _: None)
        if self.staged.options.has_etcd:
            async with asyncio.timeout(START_S):
                await leading_etcd(self.staged.plans)
                await until_led(coordinators_of(self.staged.plans))

    async def process(self, name: str) -> ProcessPlan:
        """Return a process plan by name. LEADER and ETCD_LEADER resolve to the current leader."""
        async with asyncio.timeout(START_S):
            if name == LEADER:
                return await until_led(coordinators_of(self.staged.plans))
            if name == ETCD_LEADER:
                return await leading_etcd(self.staged.plans)
        return next(plan for plan in self.staged.plans if plan.name == name)


async def carry_out(faults: Sequence[ScheduledFault], scene: Scene, rng: random.Random, begins: float) -> None:
    """Inject each fault at its time, or once the previous one is done. `begins` is the event loop time of second 0.

    Raises TimeoutError if a terminated process does not exit.
    """
    loop = asyncio.get_running_loop()
    by_name: dict[str, ProcessPlan] = {}
    async with network() as disturbed:
        for fault in faults:
            await asyncio.sleep(begins + fault.at_s - loop.time())
            if fault.process not in by_name:  # resolve "leader" once, so that later faults hit the same process
                by_name[fault.process] = await scene.process(fault.process)
            await _carry_out(fault.act, by_name[fault.process], scene, disturbed, rng)


async def _carry_out(act: FaultKind, plan: ProcessPlan, scene: Scene, disturbed: Network, rng: random.Random) -> None:
    if act is FaultKind.HEAL:
        await disturbed.heal()
    elif act.is_of_network:
        await disturbed.disturb(act, plan)
    elif act is FaultKind.GARBAGE:
        await send_garbage(plan, rng)
    elif act is FaultKind.ODD:
        await call_oddly(plan, MODEL)
    elif act is FaultKind.MOVE:
        await scene.client.drain_worker(plan.name, grace_s=0.0)
    elif act is FaultKind.TAKE:
        await scene.until_whole()
        await scene.client.drain_worker(plan.name, resume=True)
    elif act in DISKS:
        await asyncio.to_thread(DISKS[act], scene.staged.folder)
    elif act in {FaultKind.CORRUPT, FaultKind.REMOVE, FaultKind.RESTORE}:
        await asyncio.to_thread(spoil_file, act, scene.staged, int(plan.name.rpartition("-")[2]))
    else:
        await _signal(act, plan, scene.processes)
    if act is FaultKind.RENEW:
        await wait_listening(scene.processes, (HOST, plan.ports[0].port), bound_s=START_S)
        await scene.until_whole()


async def _signal(act: FaultKind, plan: ProcessPlan, processes: Processes) -> None:
    """Start, stop or signal a process, according to the fault kind."""
    match act:
        case FaultKind.START:
            await processes.start(plan)
        case FaultKind.RESTART | FaultKind.RENEW | FaultKind.AHEAD | FaultKind.BEHIND:
            await _end(_child(processes, plan), signal.SIGTERM, processes)
            await processes.start(_at_another_time(plan, act))
        case FaultKind.KILL | FaultKind.END:
            await _end(_child(processes, plan), SIGNALS[act], processes)
        case FaultKind.STOP_ENGINE:
            for started in await asyncio.to_thread(_started_by, _child(processes, plan).group):
                os.kill(started, signal.SIGSTOP)
        case _:
            signal_group(_child(processes, plan).group, SIGNALS[act])


def _at_another_time(plan: ProcessPlan, act: FaultKind) -> ProcessPlan:
    """Return the plan with its wall clock shifted by 1 hour for a clock fault, otherwise unchanged."""
    if act not in {FaultKind.AHEAD, FaultKind.BEHIND}:
        return plan
    shift_s = HOUR_S if act is FaultKind.AHEAD else -HOUR_S
    return replace(plan, module=CLOCK, arguments=(str(shift_s), plan.module, *plan.arguments))


def _started_by(process: int) -> list[int]:
    """Return the PIDs of a process's children, across all its threads. Blocking."""
    return [int(word) for file in Path(f"/proc/{process}/task").glob("*/children") for word in file.read_text().split()]


def _child(processes: Processes, plan: ProcessPlan) -> Child:
    """Return the most recently started instance of a planned process."""
    return next(child for child in reversed(processes.children) if child.plan.name == plan.name)


async def _end(child: Child, number: int, processes: Processes) -> None:
    signal_group(child.group, number)
    async with asyncio.timeout(END_S):
        await child.wait()
    processes.sweep()
