"""Draw clusters of simulated batching servers, and replay a trace on one."""

import math
from collections import Counter
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from random import Random
from statistics import fmean
from typing import Final, NamedTuple
from unittest.mock import patch

from roost.cluster.memory.pools import HOST, Footprint, MemoryPool
from roost.sim import Reports, Simulation
from roost.sim.batching.server import BATCHING_SLOTS, BatchingServer
from roost.sim.load.replay import ReplaySource
from roost.sim.prefix_trace import PrefixTrace, TracedRequest
from roost.sim.run import Run
from roost.sim.traces import read_prefix_trace
from roost.sim.workers.models import MODEL_BYTES, named_models
from roost.sim.workers.worker import SimWorkerConfig
from roost.worker.core.agent_tasks import TaskStep
from roost.worker.core.worker_core import Capacity
from work.lmetric import LMetric

AGENTS: Final = "claude_code_sessions"
CHATS: Final = ("mooncake_conversation", "mooncake_synthetic")
LOAD_S: Final = 60.0
WARM_UP_S: Final = 5 * LOAD_S
MAX_PROMPT_TOKENS: Final = 128_000
SYSTEM_TOKENS: Final = 8192
CHAT_WORKERS: Final = 8  # on which the chat traces run at their recorded speed
WORKER_SECONDS: Final = 7200  # of one run, after its warm-up
MODELS_S: Final = 1800.0  # of a run with several models, in which machines need time to change hands
QUEUE_CAPACITY: Final = 256


@dataclass(frozen=True, slots=True)
class Cluster:
    """A cluster and its traffic. `load` is the number of agents per worker of speed 1, or a chat trace's speed on CHAT_WORKERS of those.

    Every second worker is `inequality` times slower than the rest.
    """

    trace: str = AGENTS
    workers: int = 8
    load: float = 4.0
    slowness: float = 1.0
    inequality: float = 1.0
    cache_tokens: int = 430_000
    seed: int = 1
    token_bytes: float = 4.0
    reports_cached: bool = True

    @property
    def servers(self) -> list[BatchingServer]:
        factors = [self.inequality if number % 2 else 1.0 for number in range(self.workers)]
        server = BatchingServer(cache_tokens=self.cache_tokens, reports_cached=self.reports_cached)
        return [replace(server, slowness=self.slowness * factor) for factor in factors]

    @property
    def duration_s(self) -> float:
        return WARM_UP_S + min(1500.0, max(300.0, WORKER_SECONDS / self.workers))

    def __str__(self) -> str:
        unequal = f"/{self.slowness * self.inequality:g}" if self.inequality != 1 else ""
        return f"{self.workers} workers, load {self.load:g}, slowness {self.slowness:g}{unequal}, {self.cache_tokens // 1000}k cache"


class Setup(NamedTuple):
    """How a cluster is run. `split` gives each worker one of the trace's models for good; None gives all of them to Roost to place."""

    is_lmetric: bool = False
    is_empty: bool = False
    plane: str = "central"
    has_models: bool = False
    shifts: bool = False  # the most and the least requested model change places halfway
    split: tuple[str, ...] | None = None
    gpus_per_worker: int = 0  # the cluster's workers become GPUs, with this many in a worker; 0 for workers without any


class Outcome(NamedTuple):
    """The means over the requests after the warm-up."""

    step_s: float
    ttft_s: float
    prefill_ratio: float  # over a perfect cache's
    failed: int
    loads: int
    busy_s: dict[str, float]  # the total time of each model's requests


def draw_clusters(trace: str, count: int, seed: int) -> Iterator[Cluster]:
    """Draw clusters of 2-50 workers, with light to heavy load."""
    rng = Random(f"{trace} {seed}")
    for number in range(count):
        yield Cluster(
            trace,
            workers=round(math.exp(rng.uniform(math.log(2), math.log(50)))),
            load=rng.choice((1.0, 2.0, 4.0, 6.0) if trace == AGENTS else (0.25, 0.5, 0.75, 1.0)),
            slowness=rng.choice((0.5, 1.0, 1.0, 2.0)),
            inequality=rng.choice((1.0, 1.0, 3.0)),
            cache_tokens=rng.choice((250_000, 430_000, 1_000_000)),
            seed=1000 * seed + number,
        )


@cache
def _read(folder: Path, name: str) -> PrefixTrace:
    return read_prefix_trace(folder / f"{name}.jsonl.gz")


def trace_for(folder: Path, cluster: Cluster) -> PrefixTrace:
    """Return the cluster's trace, at a load that follows its workers' speeds."""
    trace = replace(_read(folder, cluster.trace), max_prompt_tokens=MAX_PROMPT_TOKENS, token_bytes=cluster.token_bytes)
    capacity = sum(1.0 / server.slowness for server in cluster.servers)
    if cluster.trace != AGENTS:
        return replace(trace, speed=cluster.load * capacity / CHAT_WORKERS)
    agents = max(1, round(cluster.load * min(cluster.workers, capacity)))
    return replace(trace, agents=agents, system_tokens=SYSTEM_TOKENS, ramp_s=2 * LOAD_S)


def simulate(folder: Path, cluster: Cluster, setup: Setup) -> Outcome:
    """Run a cluster with Roost's default settings and no hints."""
    trace = trace_for(folder, cluster)
    duration_s = WARM_UP_S + MODELS_S if setup.has_models else cluster.duration_s
    if trace.requests:
        duration_s = min(duration_s, trace.requests[-1].arrival_s / trace.speed)
    names = trace.models if setup.has_models else ("model",)
    capacity = Capacity(MODEL_BYTES, BATCHING_SLOTS, QUEUE_CAPACITY)
    configs = [SimWorkerConfig(capacity, () if setup.is_empty else names[:1])] * cluster.workers
    if setup.split is not None:
        configs = [SimWorkerConfig(capacity, (name,), pinned=frozenset({name})) for name in setup.split]
    models = named_models(names, BATCHING_SLOTS)
    if gpus := setup.gpus_per_worker:
        pools = MemoryPool(HOST, 0), *[MemoryPool(f"gpu{number}", MODEL_BYTES) for number in range(gpus)]
        configs = [SimWorkerConfig(Capacity(gpus * MODEL_BYTES, 0, QUEUE_CAPACITY, pools=pools))] * (cluster.workers // gpus)
        models = tuple(replace(each, footprint=Footprint(1, MODEL_BYTES, 0)) for each in models)
    simulation = Simulation(
        workers=len(configs),
        trace=trace,
        models=models,
        configs=configs,
        server=cluster.servers[: len(configs)],
        load=LOAD_S,
        plane=setup.plane,
        policy="least-loaded" if setup.is_lmetric else "expected-wait",
        may_queue=not setup.is_lmetric,
        reports=Reports(),
        seed=cluster.seed,
    )
    peer = LMetric(simulation.machines, cluster.servers[: len(configs)], Random(cluster.seed))
    with ExitStack() as patches:
        if setup.is_lmetric:
            patches.enter_context(peer.routing())
        if setup.shifts:
            patches.enter_context(_swapping(names[0], names[-1], (WARM_UP_S + duration_s) / 2))
        run = simulation.run(duration_s=duration_s)
    return _outcome(run, min(WARM_UP_S, duration_s / 3))


def _swapping(one: str, other: str, from_s: float) -> AbstractContextManager[object]:
    """Have a replay send two models' requests to each other from a time on."""
    send = ReplaySource._send  # noqa: SLF001

    def send_swapped(source: ReplaySource, request: TracedRequest, client: int, step: TaskStep) -> None:
        if source._event_queue.now >= from_s:  # noqa: SLF001
            request = request._replace(model={one: other, other: one}.get(request.model, request.model))
        send(source, request, client, step)

    return patch.object(ReplaySource, "_send", send_swapped)


def best_split(folder: Path, cluster: Cluster, *, shifts: bool) -> Outcome:
    """Search for the fixed split of the workers among the trace's models that has the lowest mean step.

    It starts from the models' shares of the time under Roost. It then moves workers to the busiest model for as long as that helps.
    """
    setup = Setup(has_models=True, shifts=shifts)
    shares = simulate(folder, cluster, setup._replace(is_empty=True)).busy_s
    counts = Counter(dict.fromkeys(trace_for(folder, cluster).models, 1))
    for _ in range(cluster.workers - len(counts)):
        counts[max(counts, key=lambda name: shares[name] / counts[name])] += 1
    best = simulate(folder, cluster, setup._replace(split=tuple(counts.elements())))
    tried = [counts]
    while True:
        by_load = sorted(counts, key=lambda name: best.busy_s[name] / counts[name])
        givers = [name for name in by_load if counts[name] > 1]
        splits = [counts + Counter([taker]) - Counter([giver]) for taker in by_load[:-3:-1] for giver in givers[:2] if giver != taker]
        for split in [each for each in splits if each not in tried]:
            tried.append(split)
            outcome = simulate(folder, cluster, setup._replace(split=tuple(split.elements())))
            if outcome.step_s < best.step_s:
                best, counts = outcome, split
                break
        else:
            return best


def _outcome(run: Run, warm_up_s: float) -> Outcome:
    log = run.ledger
    served = [number for number in log.served() if log.arrival_s[number] >= warm_up_s]
    prefills = [run.prefills[number] for number in served]
    busy_s = dict.fromkeys(log.models, 0.0)
    for number in served:
        busy_s[log.models[log.model[number]]] += log.sojourn_s[number]
    return Outcome(
        step_s=fmean(log.sojourn_s[number] for number in served),
        ttft_s=fmean(log.ttft_s[number] for number in served),
        prefill_ratio=sum(each.computed_tokens for each in prefills) / sum(each.perfect_tokens for each in prefills),
        failed=len(log) - len(list(log.served())),
        loads=round(run.totals["loads"]),
        busy_s=busy_s,
    )
