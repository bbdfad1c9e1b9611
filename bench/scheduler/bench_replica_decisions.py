"""Measure a decision among 1,000 GPUs as 125 workers of 8, against a checkout's among 1,000 workers of one.

    python bench/scheduler/bench_replica_decisions.py [--baseline CHECKOUT]

Each GPU holds one replica. The 200 models have replicas and requests by Zipf's law, so a worker often has several of one model. Every
replica reports work, and its requests change as decisions are confirmed. The two clusters run in turns, each in its own process. Without
a checkout, the baseline is this one.
"""

import argparse
import gc
import os
import random
import statistics
import subprocess
import sys
from collections import deque
from dataclasses import replace
from pathlib import Path
from time import perf_counter_ns
from typing import Final

from roost.cluster.decision import Decision, PlacementRequest
from roost.cluster.memory.pools import HOST, Footprint, MemoryPool
from roost.cluster.view import ClusterView
from roost.cluster.work import ModelWork, ServerSpeeds, TypicalRequest
from roost.cluster.worker_state import CacheResult, CatalogueModel, DecisionOutcome, ModelPhase, ModelStatus, ModelTiming, WorkerState
from roost.scheduler.placer import Placer

GPUS: Final = 1_000
PER_WORKER: Final = 8
SLOTS: Final = 64
CARD_BYTES: Final = 80 * 10**9
MODEL_BYTES: Final = 70 * 10**9
NAMES: Final = tuple(f"model-{number:03}" for number in range(200))
WEIGHTS: Final = tuple(1 / rank for rank in range(1, len(NAMES) + 1))
DECISIONS: Final = 3_000
MAX_UNCONFIRMED: Final = 100
ROUNDS: Final = 5
TIMING: Final = ModelTiming(
    4.0, 40.0, 1e-4, 20, speeds=ServerSpeeds(1e-4, 2e-9, 0.01, 8e-8), typical=TypicalRequest(20, 2000, 1000, 200, 0.5, 500)
)


class FakeWorker:
    """Builds the reports of a worker that has one of `models` on each GPU."""

    def __init__(self, name: str, models: list[str], rng: random.Random) -> None:
        self._name = name
        self._rng = rng
        self._sequence = 0
        self._replicas: dict[tuple[str, int], ModelStatus] = {}
        for card, model in enumerate(models):
            number = models[: card + 1].count(model)
            status = ModelStatus(model, ModelPhase.READY, MODEL_BYTES, max_parallel=SLOTS, footprint=Footprint(1, MODEL_BYTES, 0, (card,)))
            self._replicas[model, number] = self._with_requests(status)

    def _with_requests(self, status: ModelStatus) -> ModelStatus:
        count = self._rng.randrange(12)
        return replace(status, in_flight=count, work=ModelWork(self._rng.random() / 5, 2000 * count, 400_000, count, 2000 * count))

    def _models(self) -> dict[str, ModelStatus]:
        if len(self._replicas) == 1:
            return {status.name: status for status in self._replicas.values()}
        from roost.cluster.models.replicas import by_model  # noqa: PLC0415

        named = [replace(status, name=model, number=number) for (model, number), status in self._replicas.items()]
        return by_model(named)

    def report(self, catalogue: tuple[CatalogueModel, ...] | None, arrived: tuple[str, Decision] | None = None) -> WorkerState:
        outcomes: tuple[DecisionOutcome, ...] = ()
        if arrived is not None:
            model, decision = arrived
            key = model, getattr(decision, "replica", 0) or 1
            self._replicas[key] = self._with_requests(self._replicas[key])
            outcomes = (DecisionOutcome(decision.decision_id, CacheResult.HIT),)
        self._sequence += 1
        gpus, models = len(self._replicas), self._models()
        return WorkerState(
            self._name,
            models,
            epoch=1,
            sequence=self._sequence,
            memory_capacity_bytes=gpus * CARD_BYTES,
            memory_used_bytes=gpus * MODEL_BYTES,
            slots=gpus * SLOTS,
            busy_slots=sum(each.in_flight for each in models.values()),
            timings=dict.fromkeys(models, TIMING),
            catalogue=catalogue,
            outcomes=outcomes,
            pools=(MemoryPool(HOST, CARD_BYTES), *[MemoryPool(f"gpu{card}", CARD_BYTES, MODEL_BYTES) for card in range(gpus)]),
        )


def measure(per_worker: int) -> tuple[float, float]:
    """Return the mean microseconds of a decision and of a report."""
    rng = random.Random(1)
    placed = [*NAMES, *rng.choices(NAMES, WEIGHTS, k=GPUS - len(NAMES))]
    rng.shuffle(placed)
    catalogue = tuple(CatalogueModel(name, "command", MODEL_BYTES, footprint=Footprint(1, MODEL_BYTES, 0)) for name in NAMES)
    if per_worker > 1:
        catalogue = tuple(replace(each, can_replicate=True) for each in catalogue)
    workers = {f"w{at}": FakeWorker(f"w{at}", placed[at : at + per_worker], rng) for at in range(0, GPUS, per_worker)}
    view = ClusterView()
    placer = Placer(view, rng=rng, scheduler_id="bench")
    for worker in workers.values():
        view.apply(worker.report(catalogue), 0.0, is_streamed=True)
    gc.freeze()
    unconfirmed: deque[tuple[str, Decision]] = deque()
    decide_ns, report_ns = [], []
    for number, model in enumerate(rng.choices(NAMES, WEIGHTS, k=DECISIONS)):
        request, now = PlacementRequest(f"r{number}", model, prompt_tokens=2000), number * 1e-4
        started = perf_counter_ns()
        unconfirmed.append((model, placer.decide(request, now)))
        decide_ns.append(perf_counter_ns() - started)
        if len(unconfirmed) > MAX_UNCONFIRMED:
            arrived = unconfirmed.popleft()
            state = workers[arrived[1].worker_id].report(None, arrived)
            started = perf_counter_ns()
            view.apply(state, now, is_streamed=True)
            placer.settle(state.node_id, state.outcomes, now)
            report_ns.append(perf_counter_ns() - started)
    return statistics.fmean(decide_ns) / 1000, statistics.fmean(report_ns) / 1000


def measure_in(checkout: Path, per_worker: int) -> list[float]:
    sources = [*checkout.glob("*/src"), *checkout.glob("*/*/src")]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(map(str, sources))}
    command = [sys.executable, __file__, "--per-worker", str(per_worker)]
    return list(map(float, subprocess.run(command, env=environment, check=True, capture_output=True, text=True).stdout.split()))


def main() -> None:
    own = Path(__file__).resolve().parents[2]
    parser = argparse.ArgumentParser(description="Measure a decision among workers of 8 GPUs, against workers of one.")
    parser.add_argument("--baseline", type=Path, default=own, help="the checkout that decides among workers of one GPU")
    parser.add_argument("--per-worker", type=int, help="only print the times for workers with this many GPUs")
    options = parser.parse_args()
    if options.per_worker:
        print(*measure(options.per_worker))
        return
    rounds = [(*measure_in(own, PER_WORKER), *measure_in(options.baseline.resolve(), 1)) for _ in range(ROUNDS)]
    decision_us, report_us, base_decision_us, base_report_us = map(statistics.median, zip(*rounds, strict=True))
    print(f"decision: {decision_us:.0f} us against {base_decision_us:.0f} us, {decision_us / base_decision_us:.2f} times")
    print(f"report: {report_us:.0f} us against {base_report_us:.0f} us, {report_us / base_report_us:.2f} times")


if __name__ == "__main__":
    main()
