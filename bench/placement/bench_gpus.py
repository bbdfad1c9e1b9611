"""Measure how many requests are served well when many models share simulated GPUs, beside LRU with autoscaling.

    python bench/placement/bench_gpus.py TRACES --seed 1 --seeds 8 --jobs 2

TRACES is a folder with many_models/servegen_clients.jsonl.gz and azure_llm_2023/AzureLLMInferenceTrace_conv.csv.gz. A request is good
if its first token comes within 10 s, and its last within a further 0.1 s for each token. Each seed gets the fewest GPUs on which LRU
has 95% of such requests or, if bursts put that out of its reach, nearly its best. Roost runs with its defaults, once for each number
of GPUs in a worker.
"""

import argparse
import itertools
import multiprocessing
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Final

from gpus.lru import Lru
from gpus.machines import Machines
from gpus.roost_runs import Settings, run_roost
from gpus.traffic import Score, Traffic, draw_traffic

TRAFFIC: Final = ("one", "heavy", "market")
GOOD_PERCENT: Final = 95.0
BEST_MARGIN: Final = 2.0  # points
MAX_GPUS: Final = 32


def fewest_gpus(traffic: Traffic) -> tuple[int, Score]:
    """Return the GPUs that LRU needs, and its score on them."""
    wanted = min(GOOD_PERCENT, Lru(traffic, MAX_GPUS).run().good - BEST_MARGIN)
    runs = ((gpus, Lru(traffic, gpus).run()) for gpus in itertools.count(1))
    return next(run for run in runs if run[1].good >= wanted)


def compare(folder: Path, name: str, per_worker: list[int], seed: int) -> dict[str, Score]:
    """Run one seed's traffic with each system."""
    traffic = draw_traffic(folder, name, seed)
    gpus, rival = fewest_gpus(traffic)
    scores = {"LRU": rival} | {
        f"Roost, {each} to a worker": run_roost(traffic, gpus, seed, Settings(Machines(each, sleeps=False), has_sizes=True))
        for each in per_worker
    }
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
                good, by_model, loads, _ = map(fmean, zip(*[each[system] for each in results], strict=True))
                print(f"{name}, {system}: {good:.1f}% good, {by_model:.1f}% of the mean model's, {loads:.0f} loads", flush=True)


if __name__ == "__main__":
    main()
