"""Measure how many requests are served well when many models share simulated GPUs, beside LRU with autoscaling.

    python bench/placement/bench_gpus.py TRACES --seed 1 --seeds 8 --jobs 2

TRACES is a folder with many_models/servegen_clients.jsonl.gz and azure_llm_2023/AzureLLMInferenceTrace_conv.csv.gz. A request is good
if its first token comes within 10 s, and its last within a further 0.1 s for each token. Each seed gets the fewest GPUs on which LRU
has 95% of such requests or, if bursts put that out of its reach, nearly its best. Roost runs with its defaults, once for each number
of GPUs in a worker.
"""

from __future__ import annotations

import argparse
import itertools
import multiprocessing
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Final

from gpus.lru import Lru
from gpus.traffic import CARD_BYTES, SLOTS, Score, Traffic, draw_traffic, score

from roost.cluster.catalogue import ModelSpec
from roost.cluster.memory.pools import HOST, Footprint, MemoryPool
from roost.sim import Reports, Simulation
from roost.sim.workers.worker import SimWorkerConfig
from roost.worker.core.worker_core import Capacity

TRAFFIC: Final = ("one", "heavy", "market")
GOOD_PERCENT: Final = 95.0
BEST_MARGIN: Final = 2.0  # points
MAX_GPUS: Final = 32
QUEUE_CAPACITY: Final = 256


def worker_with(gpus: int) -> SimWorkerConfig:
    cards = [MemoryPool(f"gpu{number}", CARD_BYTES, total_bytes=CARD_BYTES) for number in range(gpus)]
    pools = MemoryPool(HOST, gpus * CARD_BYTES), *cards
    return SimWorkerConfig(Capacity(2 * gpus * CARD_BYTES, 0, QUEUE_CAPACITY, pools=pools))


def run_roost(traffic: Traffic, gpus: int, per_worker: int, seed: int) -> Score:
    models = {f"m{number}": model for number, model in enumerate(traffic.models)}
    spec = partial(ModelSpec, engine="command", source="", max_parallel=SLOTS, command=("server", "{port}"))
    configs = [worker_with(min(per_worker, gpus - first)) for first in range(0, gpus, per_worker)]
    run = Simulation(
        workers=len(configs),
        configs=configs,
        models=[spec(name, size_bytes=each.size_bytes, footprint=Footprint(1, each.size_bytes, 0)) for name, each in models.items()],
        server={name: each.server for name, each in models.items()},
        load={name: each.load_s for name, each in models.items()},
        trace=traffic.asks,
        warm=False,
        may_queue=True,
        reports=Reports(),
        seed=seed,
    ).run(duration_s=traffic.asks[-1].at_s + 1.0)
    log = run.ledger
    return score(traffic, {number: (log.ttft_s[number], log.sojourn_s[number]) for number in log.served()}, round(run.totals["loads"]))


def fewest_gpus(traffic: Traffic) -> tuple[int, Score]:
    """Return the GPUs that LRU needs, and its score on them."""
    wanted = min(GOOD_PERCENT, Lru(traffic, MAX_GPUS).run().good - BEST_MARGIN)
    runs = ((gpus, Lru(traffic, gpus).run()) for gpus in itertools.count(1))
    return next(run for run in runs if run[1].good >= wanted)


def compare(folder: Path, name: str, per_worker: list[int], seed: int) -> dict[str, Score]:
    """Run one seed's traffic with each system."""
    traffic = draw_traffic(folder, name, seed)
    gpus, rival = fewest_gpus(traffic)
    scores = {"LRU": rival} | {f"Roost, {each} to a worker": run_roost(traffic, gpus, each, seed) for each in per_worker}
    print(f"  {name}, seed {seed}, {gpus} GPUs:", "; ".join(f"{system} {each.good:.1f}%" for system, each in scores.items()), flush=True)
    return scores


def main() -> None:
    parser = argparse.ArgumentParser(description="Measure the scheduler on many models that share simulated GPUs, beside LRU.")
    parser.add_argument("traces", type=Path, help="folder of the traces")
    parser.add_argument("--traffic", nargs="+", choices=TRAFFIC, default=TRAFFIC[:2])
    parser.add_argument("--per-worker", nargs="+", type=int, default=[1, 8], help="GPUs in a worker")
    parser.add_argument("--seed", type=int, default=1, help="the first seed")
    parser.add_argument("--seeds", type=int, default=8, help="how many")
    parser.add_argument("--jobs", type=int, default=1, help="processes")
    options = parser.parse_args()
    seeds = range(options.seed, options.seed + options.seeds)
    with ProcessPoolExecutor(options.jobs, mp_context=multiprocessing.get_context("spawn")) as pool:
        for name in options.traffic:
            results = list(pool.map(partial(compare, options.traces, name, options.per_worker), seeds))
            for system in results[0]:
                good, by_model, loads = map(fmean, zip(*[each[system] for each in results], strict=True))
                print(f"{name}, {system}: {good:.1f}% good, {by_model:.1f}% of the mean model's, {loads:.0f} loads", flush=True)


if __name__ == "__main__":
    main()
