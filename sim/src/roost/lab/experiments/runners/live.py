"""Execute an experiment run on a local cluster of real processes, and record what clients see.

Clients are coroutines in this process. In gossip mode, requests rotate over the sidecars, as those of many clients would.
"""

import asyncio
import itertools
import tempfile
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from roost.cli.local.cluster import start, state_or_none, wait_registered
from roost.cli.local.gateway_ports import free_ports
from roost.cli.local.process_specs import ClusterOptions, Mode, ProcessSpec, cluster_processes
from roost.cli.local.processes import Child, Processes, local_processes
from roost.cluster.errors import NoCapacity, RoostError
from roost.cluster.values import copy_as
from roost.cluster.worker_state import CacheResult
from roost.flow.stream_events import Accepted, Completed
from roost.gateway.router.messages import Event, Scheduled
from roost.gateway.text_client import TextClient, Token
from roost.lab.experiments.run_spec import (
    CENTRAL,
    DECISIONS,
    GOSSIP,
    HITS,
    MODEL_BYTES,
    PROFILE,
    SAMPLE_S,
    TIER,
    RunSpec,
    Setup,
    TimedFault,
    TimedRequest,
)
from roost.sim.load.clients import Delays
from roost.sim.records import COLD_START, FAILED, HIT, JOIN, REFUSED, RequestRecord, RunRecord, WorkerSample

START_TIMEOUT_S = 180.0  # allows for many Python processes starting on a busy machine
REQUEST_TIMEOUT_S = 60.0  # client timeout
SETTLE_S = 2.0  # lets the initial state propagate after startup
HOST = "127.0.0.1"
_RESULTS = {CacheResult.HIT: HIT, CacheResult.COLD_START: COLD_START, CacheResult.JOIN: JOIN}


class CannotRun(RoostError):
    """The experiment run cannot be executed on real processes: its mode is unsupported, or no ports are free."""

    reason = "CANNOT_RUN"


def catalogue_file(setup: Setup, folder: Path) -> Path:
    """Write a models.toml with the setup's simulated models and return its path."""
    entry = (
        '[models.{name}]\nengine = "simulated"\nsource = "published"\nsize = "{size}"\nlimits = {{ parallel = {parallel} }}\n'
        'options = {{ tier = "{tier}", profile = "{profile}", time_scale = {scale} }}\n'
    )
    text = "".join(
        entry.format(name=name, size=MODEL_BYTES, parallel=setup.slots, tier=TIER, profile=PROFILE, scale=setup.time_scale)
        for name in setup.model_names
    )
    path = folder / "models.toml"
    path.write_text(text, encoding="utf-8")
    return path


class Cluster:
    """The processes of a live run, with methods to kill and restart them."""

    def __init__(self, processes: Processes, specs: tuple[ProcessSpec, ...], targets: tuple[str, ...]) -> None:
        self.targets = targets
        self._processes = processes
        self._specs = specs

    def _specs_of(self, victim: str) -> list[ProcessSpec]:
        """Return the launch settings of the processes to kill or restart: the coordinator, or the worker `victim` and its sidecar."""
        names = {victim, victim.replace("worker", "sidecar")}
        return [spec for spec in self._specs if spec.name in names]

    def kill(self, victim: str) -> None:
        specs = self._specs_of(victim)
        for child in self._processes.children:
            if child.spec in specs and child.is_running:
                child.kill()

    async def restart(self, victim: str) -> list[Child]:
        return [await self._processes.start(spec) for spec in self._specs_of(victim)]


@asynccontextmanager
async def cluster(spec: RunSpec, folder: Path) -> AsyncIterator[Cluster]:
    """Run an experiment's local cluster for the duration of the block. Raises StartFailed or CannotRun."""
    if spec.plane not in (CENTRAL, GOSSIP):
        raise CannotRun(f"only {CENTRAL} and {GOSSIP} can be started as processes (got {spec.plane})")
    setup = spec.setup
    base = free_ports(3 * setup.workers + 5)
    options = ClusterOptions(
        workers=setup.workers,
        host=HOST,
        coordinator_port=base,
        base_worker_port=base,
        metrics_port=None,
        models=str(catalogue_file(setup, folder)),
        policy=setup.policy,
        memory=str(setup.memory_bytes),
        slots=setup.slots,
        mode=Mode(spec.plane),
        base_gossip_port=base + setup.workers,
        base_sidecar_port=base + 2 * setup.workers,
    )
    specs = cluster_processes(options)
    async with local_processes(folder) as processes:
        await start(processes, specs, HOST)
        async with TextClient(options.targets) as client:
            await wait_registered(processes, client, timeout_s=START_TIMEOUT_S, on_progress=lambda _: None)
        yield Cluster(processes, specs, options.targets)


@dataclass(slots=True)
class _RequestProgress:
    """What a client has observed of one request so far: its worker, result and timings in seconds."""

    worker: str = ""
    action: str = ""
    result: str = ""
    attempts: int = 0
    scheduled_s: float = 0.0
    ttft_s: float = 0.0
    queue_s: float = 0.0
    load_s: float = 0.0
    prefill_s: float = 0.0


class LiveClients:
    """Sends an experiment's requests to a real cluster, using the clients round-robin, and records each result.

    `round_trips_s` collects estimates of the network round trip to a worker. Each is the time from routing decision to first token, minus
    the worker's queue, load and prefill time. Retries and cold starts are not sampled.
    """

    def __init__(self, clients: list[TextClient], clock: Callable[[], float]) -> None:
        self.records: list[RequestRecord] = []
        self.round_trips_s: list[float] = []
        self._rotation = itertools.cycle(clients)
        self._clock = clock

    async def send(self, timed: tuple[TimedRequest, ...], began_at: float) -> None:
        """Send each request at its arrival time and wait for all to finish."""
        async with asyncio.TaskGroup() as requests:
            for number, request in enumerate(timed):
                await asyncio.sleep(max(0.0, began_at + request.arrival_s - self._clock()))
                requests.create_task(self._request(number, request, next(self._rotation)))
        self.records.sort(key=lambda record: record.request_id)

    async def _request(self, number: int, request: TimedRequest, client: TextClient) -> None:
        observed, sent_at = _RequestProgress(), self._clock()
        prompt = "x" * (4 * request.prompt_tokens)
        try:
            generation = client.generate(request.model, prompt, max_tokens=request.output_tokens, timeout_s=REQUEST_TIMEOUT_S)
            async with asyncio.timeout(REQUEST_TIMEOUT_S), aclosing(generation) as events:
                async for event in events:
                    self._record_event(observed, event, self._clock() - sent_at)
        except NoCapacity:
            observed.result = REFUSED
        except RoostError, TimeoutError:
            observed.result = FAILED
        sojourn_s = self._clock() - sent_at
        if observed.result == HIT and observed.attempts == 1 and observed.ttft_s:
            self.round_trips_s.append(
                max(0.0, observed.ttft_s - observed.scheduled_s - observed.queue_s - observed.load_s - observed.prefill_s)
            )
        wait_s = max(0.0, observed.ttft_s - observed.prefill_s) if observed.result in _RESULTS.values() else 0.0
        at_worker = (observed.attempts, observed.queue_s, observed.load_s)
        result = observed.result or FAILED
        waits = (wait_s, observed.ttft_s, sojourn_s)
        self.records.append(
            RequestRecord(number, request.arrival_s, request.model, observed.worker, observed.action, result, *waits, *at_worker)
        )

    @staticmethod
    def _record_event(observed: _RequestProgress, event: Event | Token, after_s: float) -> None:
        match event:
            case Scheduled(decision, attempt):
                observed.worker, observed.action = decision.worker_id, decision.action.name
                observed.attempts, observed.scheduled_s = attempt, after_s
            case Accepted(cache=cache):
                observed.result = _RESULTS.get(cache, FAILED) if cache is not None else FAILED
            case Token(index=0):
                observed.ttft_s = after_s
            case Completed(timings=timings):
                observed.queue_s, observed.load_s, observed.prefill_s = timings.queued_s, timings.load_s, timings.prefill_s


def rotations_of(targets: tuple[str, ...]) -> list[tuple[str, ...]]:
    """Return every rotation of `targets`, so that each target comes first once."""
    return [targets[turn:] + targets[:turn] for turn in range(len(targets))]


async def run_measured(spec: RunSpec) -> tuple[RunRecord, Delays]:
    """Execute an experiment run on real local processes, and also return the measured RPC delays. Raises StartFailed or CannotRun."""
    with tempfile.TemporaryDirectory(prefix="roost-experiment-") as folder:
        async with cluster(spec, Path(folder)) as running, AsyncExitStack() as stack:
            clients = [await stack.enter_async_context(TextClient(targets)) for targets in rotations_of(running.targets)]
            await asyncio.sleep(SETTLE_S)
            return await _execute(spec, running, clients)


async def _execute(spec: RunSpec, running: Cluster, clients: list[TextClient]) -> tuple[RunRecord, Delays]:
    clock = asyncio.get_running_loop().time
    began_at = clock()
    senders = LiveClients(clients, clock)
    samples: list[WorkerSample] = []
    call_times_s: list[float] = []
    events: list[tuple[float, str]] = []
    background = [asyncio.create_task(_sample(clients[-1], samples, call_times_s, clock, began_at))]
    background += [asyncio.create_task(_inject_fault(running, fault, events, clock, began_at)) for fault in spec.faults]
    try:
        await senders.send(spec.requests(), began_at)
    finally:
        for task in background:
            task.cancel()
        await asyncio.gather(*background, return_exceptions=True)
    totals = await _scheduler_totals(clients) if spec.plane == CENTRAL else {}
    setup, requests = spec.setup, tuple(senders.records)
    kept = tuple(sample for sample in samples if sample.at_s <= setup.duration_s)
    record = RunRecord(spec.plane, setup.policy, spec.seed, setup.duration_s, setup.worker_names, requests, kept, tuple(events), totals)
    return record, _delays(call_times_s, senders.round_trips_s)


async def _scheduler_totals(clients: list[TextClient]) -> dict[str, float]:
    """Fetch the coordinator's counts of routing decisions and of model cache hits.

    Workers overcount hits: a request that waited at the coordinator for its model to load looks like a hit to the worker.
    """
    totals = {HITS: 0.0, DECISIONS: 0.0}
    for client in clients:  # each client prefers a different scheduler
        state = await state_or_none(client)
        if state is not None:
            totals[HITS] += state.cache_hits
            totals[DECISIONS] += state.cache_hits + state.cold_starts + state.joins
    return totals


def _delays(call_times_s: list[float], round_trips_s: list[float]) -> Delays:
    """Return network delays for the simulator: the median scheduler and worker round trips of a real run, or 0 if none was measured."""
    round_trip_s = median(round_trips_s or [0.0])
    return Delays(ask_s=median(call_times_s or [0.0]), send_s=round_trip_s / 2, reply_s=round_trip_s / 2)


async def _sample(
    client: TextClient, samples: list[WorkerSample], call_times_s: list[float], clock: Callable[[], float], began_at: float
) -> None:
    """Sample the scheduler's view of each worker every SAMPLE_S seconds, and record the latency of those calls."""
    for number in itertools.count():
        await asyncio.sleep(max(0.0, began_at + number * SAMPLE_S - clock()))
        called_at = clock()
        try:
            state = await state_or_none(client)
        except RoostError:
            continue
        if state is not None:
            call_times_s.append(clock() - called_at)
        at_s = round(number * SAMPLE_S, 3)
        workers = () if state is None else state.workers
        samples.extend(copy_as(WorkerSample, each.state, at_s=at_s, worker=each.state.node_id) for each in workers)


async def _inject_fault(
    running: Cluster, fault: TimedFault, events: list[tuple[float, str]], clock: Callable[[], float], began_at: float
) -> None:
    await asyncio.sleep(max(0.0, began_at + fault.at_s - clock()))
    running.kill(fault.victim)
    events.append((round(clock() - began_at, 3), f"{fault.victim} killed"))
    await asyncio.sleep(fault.restart_after_s)
    await running.restart(fault.victim)
    events.append((round(clock() - began_at, 3), f"{fault.victim} restarted"))
