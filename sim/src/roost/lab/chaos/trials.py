"""Run a chaos scenario's trials: start a cluster, apply load, inject faults and measure the effect on clients."""

from __future__ import annotations

import asyncio
import random
import tempfile
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from roost.cli.local.cluster import start
from roost.cli.local.processes import local_processes
from roost.client.client import RoostClient
from roost.cluster.errors import RoostError
from roost.lab.chaos.clients import Callers
from roost.lab.chaos.cluster import HOST, MODEL, Lacking, staged
from roost.lab.chaos.core.report import Result, Trial
from roost.lab.chaos.core.scenario import Backdrop, ChaosScenario, schedule
from roost.lab.chaos.faults import Scene, carry_out
from roost.lab.chaos.leader_watch import LeaderWatch, command_on, coordinators_of, stale_commands

QUIET_S: Final = 1.0  # load before the first fault
PEAK_S: Final = 5.0  # load at full capacity before an overload, to measure peak throughput
AFTER_S: Final = 3.0  # load after the last fault


async def run_row(row: ChaosScenario, *, trials: int, seed: int, duration_s: float) -> Result:
    """Run a scenario `trials` times, with faults seeded by (seed, scenario, trial).

    Trials share one cluster, which is replaced if a trial aborts. The scenario is skipped if this machine lacks a prerequisite.
    """
    done: list[Trial] = []
    broken: list[str] = []
    skipped = ""
    while not skipped and len(done) + len(broken) < trials:
        try:
            async with cluster_for(row) as cluster:
                while len(done) + len(broken) < trials:
                    rng = random.Random(f"{seed} {row.name} {len(done) + len(broken)}")  # noqa: S311  # must be reproducible
                    done.append(await cluster.trial(rng, duration_s))
        except* Lacking as group:
            skipped = str(group.exceptions[0])
        except* RoostError as group:
            broken += map(str, group.exceptions)
        except* TimeoutError:
            broken.append("a process did not exit in time")
    return Result(row, seed, tuple(done), skipped=skipped, broken=tuple(broken))


@asynccontextmanager
async def cluster_for(row: ChaosScenario) -> AsyncIterator[DisturbedCluster]:
    """Start a scenario's cluster and record each client's reference output. Raises StartFailed."""
    with tempfile.TemporaryDirectory(prefix="roost-chaos-") as name:
        async with (
            staged(row, Path(name)) as made,
            local_processes(made.folder) as processes,
            RoostClient(made.options.targets) as client,
        ):
            await start(processes, made.plans, HOST)
            scene, callers = Scene(made, processes, client), Callers(client, MODEL, row)
            await scene.until_whole()
            yield DisturbedCluster(row, scene, await asyncio.gather(*map(callers.undisturbed, range(row.callers))))


@dataclass(frozen=True)
class DisturbedCluster:
    """A running cluster for consecutive trials. `expected` holds each client's reference token texts."""

    row: ChaosScenario
    scene: Scene
    expected: Sequence[tuple[str, ...]]

    async def trial(self, rng: random.Random, duration_s: float) -> Trial:
        """Run one trial. Raises StartFailed if the cluster is unhealthy, or TimeoutError if a process does not exit."""
        row, callers, is_over = self.row, Callers(self.scene.client, MODEL, self.row), asyncio.Event()
        await self.scene.until_whole()
        if row.backdrop is Backdrop.REAL:
            await self.scene.client.load_model(MODEL, replicas=row.workers)
        faults = schedule(row, begins_s=PEAK_S if row.crowd else QUIET_S, rng=rng)
        loop = asyncio.get_running_loop()
        begins = loop.time()
        worsens = begins + (faults[0].at_s if faults else PEAK_S)
        ends = max(worsens + duration_s, begins + faults[-1].at_s + AFTER_S if faults else 0.0)
        async with asyncio.TaskGroup() as tasks:
            for number in range(row.callers):
                tasks.create_task(callers.call(number, self.expected[number], is_over))
            loop.call_at(worsens, lambda: callers.pauses.begin(loop.time()))
            watch = LeaderWatch(coordinators_of(self.scene.staged.plans))
            beside = self._beside(watch, tasks)
            await carry_out(faults, self.scene, rng, begins)
            if row.crowd:
                peak = await self._peak(callers, begins + QUIET_S, worsens)
                await self._crowd(callers, tasks, a_second=peak / row.tokens, ends=ends)
            await asyncio.sleep(ends - loop.time())
            is_over.set()
            for task in beside:
                task.cancel()
        trial = callers.measured(goodput=callers.useful.rate(worsens, ends) / peak if row.crowd else None)
        if not beside:
            return trial
        logs = [self.scene.staged.folder / f"{name}.log" for name in self._workers]
        return replace(trial, leaderless_s=watch.longest_s, stale_commands=await asyncio.to_thread(stale_commands, logs))

    @property
    def _workers(self) -> tuple[str, ...]:
        return tuple(plan.name for plan in self.scene.staged.plans if plan.is_worker)

    def _beside(self, watch: LeaderWatch, tasks: asyncio.TaskGroup) -> tuple[asyncio.Task[None], ...]:
        """With several coordinators, start tasks that poll for a leader and send commands through it."""
        if self.row.coordinators == 1:
            return ()
        return tasks.create_task(watch.look()), tasks.create_task(command_on(self.scene.client, self._workers))

    async def _peak(self, callers: Callers, begins: float, ends: float) -> float:
        """Measure the tokens per second between two event loop times."""
        loop = asyncio.get_running_loop()
        await asyncio.sleep(begins - loop.time())
        before = callers.tokens
        await asyncio.sleep(ends - loop.time())
        return (callers.tokens - before) / (ends - begins)

    async def _crowd(self, callers: Callers, tasks: asyncio.TaskGroup, *, a_second: float, ends: float) -> None:
        """Send extra open-loop requests at `rate` per second until `ends`."""
        begins = asyncio.get_running_loop().time()
        for caller in range(self.row.callers, self.row.callers + int((ends - begins) * a_second)):
            await asyncio.sleep(begins + (caller - self.row.callers) / a_second - asyncio.get_running_loop().time())
            number = caller % self.row.callers
            tasks.create_task(callers.ask(caller, number, self.expected[number]))
