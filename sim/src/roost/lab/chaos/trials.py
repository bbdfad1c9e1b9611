"""Run a chaos scenario's trials: start a cluster, apply load, inject faults and measure the effect on clients."""

import asyncio
import random
import shutil
import tempfile
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from roost.cli.local.cluster import StartFailed, start, wait_listening
from roost.cli.local.processes import local_processes
from roost.cluster.errors import RoostError
from roost.gateway.text_client import TextClient
from roost.infra.http.client import HttpClient
from roost.lab.chaos.clients import ChaosClients
from roost.lab.chaos.cluster import MODEL, MissingPrerequisite, prepare_cluster
from roost.lab.chaos.core.report import ScenarioResult, Trial
from roost.lab.chaos.core.scenario import ChaosBackend, ChaosScenario, schedule
from roost.lab.chaos.faults import START_TIMEOUT_S, FaultTarget, inject_faults
from roost.lab.chaos.http_client import CompletionsClient
from roost.lab.chaos.leader_watch import LeaderWatch, coordinators_of, send_noop_commands, stale_commands
from roost.lab.chaos.network import HOST

QUIET_S: Final = 1.0  # load before the first fault
PEAK_S: Final = 5.0  # load at full capacity before an overload, to measure peak throughput
AFTER_S: Final = 3.0  # load after the last fault


async def run_scenario(scenario: ChaosScenario, *, trials: int, seed: int, duration_s: float) -> ScenarioResult:
    """Run a scenario `trials` times, with faults seeded by (seed, scenario, trial).

    Trials share one cluster, which is replaced if a trial aborts. The scenario is skipped if this machine lacks a prerequisite.
    """
    done: list[Trial] = []
    broken: list[str] = []
    skipped = ""
    while not skipped and len(done) + len(broken) < trials:
        try:
            async with cluster_for(scenario) as cluster:
                while len(done) + len(broken) < trials:
                    rng = random.Random(f"{seed} {scenario.name} {len(done) + len(broken)}")  # noqa: S311  # must be reproducible
                    done.append(await cluster.trial(rng, duration_s))
        except* MissingPrerequisite as group:
            skipped = str(group.exceptions[0])
        except* RoostError as group:
            broken += map(str, group.exceptions)
        except* TimeoutError:
            broken.append("a process did not exit in time")
    return ScenarioResult(scenario, seed, tuple(done), skipped=skipped, broken=tuple(broken))


@contextmanager
def _cluster_folder() -> Iterator[Path]:
    """Yield a temporary folder for a cluster's files. Keep the folder if the cluster fails to start, so that its logs can be read."""
    folder, is_kept = Path(tempfile.mkdtemp(prefix="roost-chaos-")), False
    try:
        yield folder
    except Exception as error:
        is_kept = ExceptionGroup("", [error]).subgroup(StartFailed) is not None  # task groups may have wrapped it
        raise
    finally:
        if not is_kept:
            shutil.rmtree(folder, ignore_errors=True)


@asynccontextmanager
async def cluster_for(scenario: ChaosScenario) -> AsyncIterator[ChaosCluster]:
    """Start a scenario's cluster and record each client's expected output, before any fault. Raises StartFailed."""
    with _cluster_folder() as folder:
        async with (
            prepare_cluster(scenario, folder) as setup,
            local_processes(setup.folder) as processes,
            TextClient(setup.options.targets) as client,
            HttpClient() as http,
        ):
            await start(processes, setup.specs, HOST)
            url = f"http://{HOST}:{setup.options.gateway_port}"
            target, caller = FaultTarget(setup, processes, client), CompletionsClient(http, url) if scenario.is_http else client
            await target.wait_until_healthy()
            if scenario.is_http:
                await wait_listening(processes, (HOST, setup.options.gateway_port), timeout_s=START_TIMEOUT_S)
            callers = ChaosClients(caller, MODEL, scenario)
            yield ChaosCluster(scenario, target, caller, await asyncio.gather(*map(callers.reference_tokens, range(scenario.callers))))


@dataclass(frozen=True)
class ChaosCluster:
    """A running cluster for consecutive chaos trials. `expected` holds the tokens that each client received before any fault."""

    scenario: ChaosScenario
    target: FaultTarget
    caller: TextClient | CompletionsClient
    expected: Sequence[tuple[str, ...]]

    async def trial(self, rng: random.Random, duration_s: float) -> Trial:
        """Run one trial. Raises StartFailed if the cluster is unhealthy, or TimeoutError if a process does not exit."""
        scenario, callers, is_over = self.scenario, ChaosClients(self.caller, MODEL, self.scenario), asyncio.Event()
        await self.target.wait_until_healthy()
        if scenario.backend is ChaosBackend.REAL:
            await self.target.client.load_model(MODEL, replicas=scenario.workers)
        faults = schedule(scenario, begins_s=PEAK_S if scenario.is_overload else QUIET_S, rng=rng)
        loop = asyncio.get_running_loop()
        begins = loop.time()
        fault_at = begins + (faults[0].at_s if faults else PEAK_S)
        ends = max(fault_at + duration_s, begins + faults[-1].at_s + AFTER_S if faults else 0.0)
        async with asyncio.TaskGroup() as tasks:
            for number in range(scenario.callers):
                tasks.create_task(callers.run_client(number, self.expected[number], is_over))
            loop.call_at(fault_at, lambda: callers.stalls.begin(loop.time()))
            watch = LeaderWatch(coordinators_of(self.target.setup.specs))
            background = self._start_leader_checks(watch, tasks)
            await inject_faults(faults, self.target, rng, begins)
            if scenario.is_overload:
                peak = await self._measure_peak(callers, begins + QUIET_S, fault_at)
                await self._send_overload(callers, tasks, rate=peak / scenario.tokens, ends=ends)
            await asyncio.sleep(ends - loop.time())
            is_over.set()
            for task in background:
                task.cancel()
        trial = callers.to_trial(goodput=callers.completed.rate(fault_at, ends) / peak if scenario.is_overload else None)
        if not background:
            return trial
        logs = [self.target.setup.folder / f"{name}.log" for name in self._workers]
        return replace(trial, leaderless_s=watch.longest_s, stale_commands=await asyncio.to_thread(stale_commands, logs))

    @property
    def _workers(self) -> tuple[str, ...]:
        return tuple(spec.name for spec in self.target.setup.specs if spec.is_worker)

    def _start_leader_checks(self, watch: LeaderWatch, tasks: asyncio.TaskGroup) -> tuple[asyncio.Task[None], ...]:
        """Start the background tasks that check leader election during a chaos trial. Start none if there is only 1 coordinator."""
        if self.scenario.coordinators == 1:
            return ()
        return tasks.create_task(watch.poll()), tasks.create_task(send_noop_commands(self.target.client, self._workers))

    async def _measure_peak(self, callers: ChaosClients, begins: float, ends: float) -> float:
        """Measure the baseline throughput in tokens per second, to compare with the throughput under overload.

        `begins` and `ends` bound the measurement, on the event loop's clock.
        """
        loop = asyncio.get_running_loop()
        await asyncio.sleep(begins - loop.time())
        before = callers.tokens
        await asyncio.sleep(ends - loop.time())
        return (callers.tokens - before) / (ends - begins)

    async def _send_overload(self, callers: ChaosClients, tasks: asyncio.TaskGroup, *, rate: float, ends: float) -> None:
        """Send extra open-loop requests at `rate` per second until `ends`."""
        begins = asyncio.get_running_loop().time()
        for caller in range(self.scenario.callers, self.scenario.callers + int((ends - begins) * rate)):
            await asyncio.sleep(begins + (caller - self.scenario.callers) / rate - asyncio.get_running_loop().time())
            number = caller % self.scenario.callers
            tasks.create_task(callers.send_request(caller, number, self.expected[number]))
