"""Measure decision latency per policy, for 10 to 10,000 workers and 200 models.

    python bench/scheduler/bench_decisions.py [--workers 10 100]

Each worker has 8 resident models, 4 slots, and a queue depth and utilisation that change with each report. After each decision, a
previously chosen worker reports its outcome, so reservations turn over as in production. Times cover the pure core in one thread, without
gRPC; decisions/s is the inverse of the median. "Cold" decisions are for non-resident models while memory is full. Growth is the time at the
largest size divided by the time at 100 workers.

`--pools` instead compares workers with 8 GPUs to workers with a single pool of the same total, under the default policy. Memory is full,
and each worker holds 6 one-GPU models and a two-GPU model. The two clusters decide in turns, and the exit code is 1 if a ratio exceeds 1.5.
"""

import argparse
import gc
import json
import random
import statistics
import sys
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from itertools import product
from time import perf_counter_ns

from rich.console import Console
from rich.table import Table

from roost.cluster.decision import Decision, PlacementRequest
from roost.cluster.memory.pools import HOST, Footprint, MemoryPool
from roost.cluster.view import ClusterView
from roost.cluster.worker_state import CacheResult, CatalogueModel, DecisionOutcome, ModelPhase, ModelStatus, ModelTiming, WorkerState
from roost.scheduler.placer import Placer
from roost.scheduler.registry import DEFAULT_POLICY, policy_names

SIZES = (10, 100, 1_000, 10_000)
MODELS = 200
READY_EACH = 8
DECISIONS = 2_000  # per policy and size; the first 10% are warm-up
MAX_UNCONFIRMED = 200  # decisions not yet confirmed by a report
COLD_DECISIONS = 200
MEMORY_BYTES = READY_EACH * 13_480_000_000
GROWS_FROM = 100
GPUS = 8
GPU_BYTES = MEMORY_BYTES // GPUS
POOL_ROUNDS = 5
MAX_POOL_RATIO = 1.5
NAMES = tuple(f"model-{number:03}" for number in range(MODELS))
ABSENT = tuple(f"absent-{number:03}" for number in range(COLD_DECISIONS))
CATALOGUE = tuple(CatalogueModel(name, "simulated", 13_480_000_000, is_simulated=True) for name in (*NAMES, *ABSENT))


@dataclass(frozen=True, slots=True)
class Result:
    policy: str
    workers: int
    decisions_per_s: float
    median_us: float
    p99_us: float
    cold_us: float
    report_us: float


@dataclass(frozen=True, slots=True)
class PoolResult:
    workers: int
    decision: str
    single_us: float
    pooled_us: float
    ratio: float


def first_reports(workers: int) -> dict[str, WorkerState]:
    rng = random.Random(workers)
    states = {}
    for number in range(workers):
        name = f"worker-{number}"
        ready = rng.sample(NAMES, READY_EACH)
        states[name] = WorkerState(
            name,
            models={model: ModelStatus(model, ModelPhase.READY, 13_480_000_000) for model in ready},
            timings={model: ModelTiming(0.8, 5.0) for model in ready},
            address=f"{name}:8001",
            epoch=1,
            sequence=1,
            slots=4,
            memory_capacity_bytes=MEMORY_BYTES,
            memory_used_bytes=READY_EACH * 13_480_000_000,
            catalogue=CATALOGUE,
        )
    return states


class Cluster:
    """A placer with fake workers that report decision outcomes."""

    def __init__(self, policy: str, states: dict[str, WorkerState]) -> None:
        self.rng = random.Random(len(states))
        self.view = ClusterView(catalogue=CATALOGUE)
        self.placer = Placer(self.view, policy, rng=self.rng, scheduler_id="bench")
        self.states = dict(states)
        for state in states.values():
            self.view.apply(state, 0.0, is_streamed=True)

    def next_report(self, name: str, outcomes: tuple[DecisionOutcome, ...]) -> WorkerState:
        before = self.states[name]
        busy = self.rng.randrange(5)
        state = WorkerState(
            name,
            models=dict(before.models),
            timings=dict(before.timings),
            address=before.address,
            epoch=1,
            sequence=before.sequence + 1,
            queue_depth=self.rng.randrange(6),
            busy_slots=busy,
            gpu_utilization=round(self.rng.random(), 3),
            slots=4,
            memory_capacity_bytes=MEMORY_BYTES,
            memory_used_bytes=before.memory_used_bytes,
            outcomes=outcomes,
            pools=before.pools,
        )
        self.states[name] = state
        return state


class Timings:
    """Times one cluster's decisions and reports, in nanoseconds."""

    def __init__(self, policy: str, states: dict[str, WorkerState]) -> None:
        self.cluster = Cluster(policy, states)
        self.unconfirmed: deque[tuple[str, str]] = deque()
        self.decide_ns: list[int] = []
        self.cold_ns: list[int] = []
        self.report_ns: list[int] = []
        self.now = 0.0

    def warm(self, request: PlacementRequest) -> None:
        cluster = self.cluster
        now = self.now = self.now + 1e-4
        started = perf_counter_ns()
        decision = cluster.placer.decide(request, now)
        self.decide_ns.append(perf_counter_ns() - started)
        self.unconfirmed.append((decision.worker_id, decision.decision_id))
        if len(self.unconfirmed) > MAX_UNCONFIRMED:
            name, decision_id = self.unconfirmed.popleft()
            self.report(name, (DecisionOutcome(decision_id, CacheResult.HIT),))

    def report(self, name: str, outcomes: tuple[DecisionOutcome, ...]) -> None:
        cluster = self.cluster
        state = cluster.next_report(name, outcomes)
        started = perf_counter_ns()
        cluster.view.apply(state, self.now, is_streamed=True)
        cluster.placer.settle(name, outcomes, self.now)
        self.report_ns.append(perf_counter_ns() - started)

    def cold(self, name: str) -> Decision:
        request = PlacementRequest(name, name)
        now = self.now = self.now + 1e-4
        started = perf_counter_ns()
        decision = self.cluster.placer.decide(request, now)
        self.cold_ns.append(perf_counter_ns() - started)
        return decision


def zipf_requests(rng: random.Random, names: Sequence[str]) -> list[PlacementRequest]:
    weights = [1 / rank for rank in range(1, len(names) + 1)]
    return [PlacementRequest(f"r{n}", model) for n, model in enumerate(rng.choices(names, weights, k=DECISIONS))]


def measure(policy: str, states: dict[str, WorkerState]) -> Result:
    timings = Timings(policy, states)
    requests = zipf_requests(timings.cluster.rng, NAMES)
    gc.collect()
    gc.freeze()  # as the services do after startup
    for request in requests:
        timings.warm(request)
    for name in ABSENT:
        timings.cold(name)
    gc.unfreeze()
    decide_ns, cold_ns, report_ns = timings.decide_ns, timings.cold_ns, timings.report_ns
    counted = decide_ns[DECISIONS // 10 :]
    return Result(
        policy,
        len(states),
        decisions_per_s=1e9 / statistics.median(counted),
        median_us=statistics.median(counted) / 1e3,
        p99_us=statistics.quantiles(counted, n=100)[98] / 1e3,
        cold_us=statistics.median(cold_ns) / 1e3,
        report_us=statistics.median(report_ns) / 1e3,
    )


def results(sizes: Sequence[int]) -> Iterator[Result]:
    states = [first_reports(workers) for workers in sizes]
    for policy in policy_names():
        for of_size in states:
            yield measure(policy, of_size)


def growth(measured: list[Result]) -> Table:
    """Build a table of how times grow with the worker count."""
    most = measured[-1].workers
    table = Table(title=f"Slowdown from {GROWS_FROM} to {most:,} workers")
    for column in ("policy", "median decision", "cold decision", "report"):
        table.add_column(column, justify="left" if column == "policy" else "right")
    for small in (each for each in measured if each.workers == GROWS_FROM):
        large = next(each for each in measured if each.policy == small.policy and each.workers == most)
        pairs = ((large.median_us, small.median_us), (large.cold_us, small.cold_us), (large.report_us, small.report_us))
        table.add_row(small.policy, *(f"{after / before:.2f}" for after, before in pairs))
    return table


def gpu_reports(workers: int) -> dict[str, WorkerState]:
    """Build full workers with 8 GPUs each. Every seventh model takes 2 GPUs."""
    names = (*NAMES, *ABSENT)
    footprints = {name: Footprint(2 if number % 7 == 6 else 1, GPU_BYTES, 0) for number, name in enumerate(names)}
    catalogue = tuple(CatalogueModel(name, "simulated", each.gpus * GPU_BYTES, footprint=each) for name, each in footprints.items())
    small, large = ([name for name in NAMES if footprints[name].gpus == gpus] for gpus in (1, 2))
    pools = (MemoryPool(HOST, 0), *(MemoryPool(f"gpu{number}", GPU_BYTES, GPU_BYTES) for number in range(GPUS)))
    rng, states = random.Random(workers), {}
    for node_id, state in first_reports(workers).items():
        cards = {name: (card,) for card, name in enumerate(rng.sample(small, GPUS - 2))} | {rng.choice(large): (GPUS - 2, GPUS - 1)}
        models = {
            name: ModelStatus(name, ModelPhase.READY, len(on) * GPU_BYTES, footprint=footprints[name]._replace(cards=on))
            for name, on in cards.items()
        }
        states[node_id] = replace(
            state, models=models, timings=dict.fromkeys(models, ModelTiming(0.8, 5.0)), catalogue=catalogue, pools=pools
        )
    return states


def without_pools(states: dict[str, WorkerState]) -> dict[str, WorkerState]:
    """Return the same workers and models with a single pool each."""
    catalogue = tuple(replace(model, footprint=None) for model in next(iter(states.values())).catalogue or ())
    return {
        name: replace(
            state, models={model: replace(each, footprint=None) for model, each in state.models.items()}, catalogue=catalogue, pools=()
        )
        for name, state in states.items()
    }


def compare_pools(workers: int) -> Iterator[PoolResult]:
    """Time both clusters in turns, so that a change in the machine's speed affects both alike.

    A cold decision follows reports that confirm every earlier one. In a burst, nothing is confirmed, so pending loads pile up.
    """
    pooled = gpu_reports(workers)
    single = without_pools(pooled)
    resident = sorted({model for state in pooled.values() for model in state.models})
    samples: dict[str, tuple[list[int], list[int]]] = {kind: ([], []) for kind in ("warm", "cold", "cold burst")}
    for number in range(POOL_ROUNDS):
        pair = Timings(DEFAULT_POLICY, single), Timings(DEFAULT_POLICY, pooled)
        gc.collect()
        gc.freeze()
        for request, timings in product(zipf_requests(random.Random(number), resident), pair):
            timings.warm(request)
        for timings in pair:
            for name, decision_id in timings.unconfirmed:
                timings.report(name, (DecisionOutcome(decision_id, CacheResult.HIT),))
        for name, timings in product(ABSENT, pair):
            decision = timings.cold(name)
            timings.report(decision.worker_id, (DecisionOutcome(decision.decision_id, CacheResult.COLD_START),))
        for name, timings in product(ABSENT, pair):
            timings.cold(name)
        gc.unfreeze()
        for side, timings in enumerate(pair):
            samples["warm"][side].extend(timings.decide_ns[DECISIONS // 10 :])
            samples["cold"][side].extend(timings.cold_ns[:COLD_DECISIONS])
            samples["cold burst"][side].extend(timings.cold_ns[COLD_DECISIONS:])
    for kind, both in samples.items():
        single_us, pooled_us = (statistics.median(each) / 1e3 for each in both)
        yield PoolResult(workers, kind, single_us, pooled_us, pooled_us / single_us)


def print_pools(sizes: Sequence[int], *, as_json: bool) -> bool:
    """Print the comparison of 8 GPUs with a single pool, and return whether every ratio is within MAX_POOL_RATIO."""
    measured = [result for workers in sizes for result in compare_pools(workers)]
    table = Table(title=f"Median decision, {DEFAULT_POLICY}, Python {sys.version.split()[0]}")
    for column in ("workers", "decision", "single pool µs", f"{GPUS} GPUs µs", "ratio"):
        table.add_column(column, justify="left" if column == "decision" else "right")
    for each in measured:
        table.add_row(f"{each.workers:,}", each.decision, f"{each.single_us:.1f}", f"{each.pooled_us:.1f}", f"{each.ratio:.2f}")
    if as_json:
        print("\n".join(json.dumps(asdict(each)) for each in measured))
    else:
        Console().print(table)
    return all(each.ratio <= MAX_POOL_RATIO for each in measured)


def main() -> None:
    parser = argparse.ArgumentParser(description="Measure placement decision latency.")
    parser.add_argument("--json", action="store_true", help="one JSON object per table row")
    parser.add_argument("--workers", type=int, nargs="+", default=SIZES, help="cluster sizes (default 10 100 1000 10000)")
    parser.add_argument("--pools", action="store_true", help=f"compare workers with {GPUS} GPUs to workers with a single pool")
    options = parser.parse_args()
    sizes = sorted(options.workers)
    if options.pools:
        sys.exit(0 if print_pools(sizes, as_json=options.json) else 1)
    measured: list[Result] = []
    table = Table(title=f"Placement decisions, {MODELS} models, Python {sys.version.split()[0]}")
    for column in ("policy", "workers", "decisions/s", "median µs", "p99 µs", "cold µs", "µs per report"):
        table.add_column(column, justify="left" if column == "policy" else "right")
    for result in results(sizes):
        measured.append(result)
        table.add_row(
            result.policy if result.workers == sizes[0] else "",
            f"{result.workers:,}",
            f"{result.decisions_per_s:,.0f}",
            f"{result.median_us:.1f}",
            f"{result.p99_us:.1f}",
            f"{result.cold_us:.1f}",
            f"{result.report_us:.1f}",
            end_section=result.workers == sizes[-1],
        )
    if options.json:
        for result in measured:
            print(json.dumps({"models": MODELS, **asdict(result)}))
    else:
        Console().print(table)
        if GROWS_FROM in sizes[:-1]:
            Console().print(growth(measured))


if __name__ == "__main__":
    main()
