"""The trials of a row: a cluster for all of them, load on it, each time the faults, and what callers had of it."""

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

QUIET_S: Final = 1.0  # of load before anything happens
PEAK_S: Final = 5.0  # of as many callers as there is room for, before a crowd comes
AFTER_S: Final = 3.0  # of load when the last fault is over


async def run_row(row: ChaosScenario, *, trials: int, seed: int, duration_s: float) -> Result:
    """The row, `trials` times, each with faults drawn from (seed, row, trial), on one cluster, or on another one after a trial that came
    to no end. Skipped by name where this machine lacks what the row needs.
    """
    done: list[Trial] = []
    broken: list[str] = []
    skipped = ""
    while not skipped and len(done) + len(broken) < trials:
        try:
            async with cluster_for(row) as cluster:
                while len(done) + len(broken) < trials:
                    rng = random.Random(f"{seed} {row.name} {len(done) + len(broken)}")  # noqa: S311 - repeatable, keeps no secret
                    done.append(await cluster.trial(rng, duration_s))
        except* Lacking as group:
            skipped = str(group.exceptions[0])
        except* RoostError as group:
            broken += map(str, group.exceptions)
        except* TimeoutError:
            broken.append("a process did not end in time")
    return Result(row, seed, tuple(done), skipped=skipped, broken=tuple(broken))


@asynccontextmanager
async def cluster_for(row: ChaosScenario) -> AsyncIterator[DisturbedCluster]:
    """A cluster that serves, and what each caller gets of it while nothing is wrong. Raises StartFailed where it does not come up."""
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
    """A cluster on which one trial follows the other. `expected`: for each caller the texts of its tokens."""

    row: ChaosScenario
    scene: Scene
    expected: Sequence[tuple[str, ...]]

    async def trial(self, rng: random.Random, duration_s: float) -> Trial:
        """Raises StartFailed where the cluster is not whole any more, TimeoutError where a process does not end."""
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
        """Where several coordinators might decide: somebody who looks whether one does, and somebody who has it command."""
        if self.row.coordinators == 1:
            return ()
        return tasks.create_task(watch.look()), tasks.create_task(command_on(self.scene.client, self._workers))

    async def _peak(self, callers: Callers, begins: float, ends: float) -> float:
        """Tokens a second meanwhile."""
        loop = asyncio.get_running_loop()
        await asyncio.sleep(begins - loop.time())
        before = callers.tokens
        await asyncio.sleep(ends - loop.time())
        return (callers.tokens - before) / (ends - begins)

    async def _crowd(self, callers: Callers, tasks: asyncio.TaskGroup, *, a_second: float, ends: float) -> None:
        """Requests that come whether or not there is room, until `ends`."""
        begins = asyncio.get_running_loop().time()
        for caller in range(self.row.callers, self.row.callers + int((ends - begins) * a_second)):
            await asyncio.sleep(begins + (caller - self.row.callers) / a_second - asyncio.get_running_loop().time())
            number = caller % self.row.callers
            tasks.create_task(callers.ask(caller, number, self.expected[number]))
