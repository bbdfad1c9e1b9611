"""Find the fewest simulated GPUs on which each system serves many models well, and draw that.

    python bench/placement/bench_fewest.py TRACES --seed 1 --seeds 3 --jobs 2 --keep runs.jsonl --plot gpus.png
    python bench/placement/bench_fewest.py TRACES --agents --seed 1 --seeds 4

See `bench_gpus.py` for TRACES and for what a good request is. Each system gets the fewest GPUs for 95% of such requests, and on the
first seed for 99%. Where bursts keep LRU below 95% on any number, the objective is 2 points below its best. `--agents` instead runs
the traced agents without a `size` beside 20 quiet models, against whole GPUs for their model.
"""

import argparse
import json
import multiprocessing
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from itertools import product
from pathlib import Path
from statistics import fmean, geometric_mean
from typing import Final, NamedTuple

from bench_gpus import BEST_MARGIN, GOOD_PERCENT, MAX_GPUS
from gpus.agents import run_agents
from gpus.lru import Lru, ScaleToZero
from gpus.plot import draw
from gpus.roost_runs import Settings, run_roost
from gpus.static import best_static
from gpus.traffic import Score, Traffic, draw_traffic

TRAFFIC: Final = ("arena", "market", "busy", "heavy")
STRICT_PERCENT: Final = 99.0
KEEP_S: Final = (600.0, 1800.0)  # that scale to zero may choose from
AGENT_CLUSTERS: Final = ((8, 1, 8), (8, 8, 8), (8, 1, 16), (6, 6, 4))  # GPUs, GPUs in a worker, agents
LRU: Final = "LRU, sized by hand"
SYSTEMS: Final[dict[str, Callable[[Traffic, int, int], Score]]] = {
    "Dedicated GPUs": lambda traffic, gpus, _: best_static(traffic, gpus, is_dedicated=True),
    "Static packing, with hindsight": lambda traffic, gpus, _: best_static(traffic, gpus),
    "Scale to zero, sized by hand": lambda traffic, gpus, _: max([ScaleToZero(traffic, gpus, each).run() for each in KEEP_S]),
    LRU: lambda traffic, gpus, _: Lru(traffic, gpus).run(),
    "Roost, defaults": partial(run_roost, settings=Settings()),
    "Roost, with sleep": partial(run_roost, settings=Settings(sleeps=True)),
}


class Fewest(NamedTuple):
    """A system's GPUs for each objective, or None if no number is enough. `by_model` is the mean model's percentage at the first."""

    gpus: float | None
    strict_gpus: int | None
    by_model: float


class Runs:
    """Runs one seed's traffic. `keep` is a file that holds earlier runs."""

    def __init__(self, folder: Path, name: str, seed: int, keep: Path | None) -> None:
        self.traffic = draw_traffic(folder, name, seed)
        self._label = f"{name}, seed {seed}"
        self._seed = seed
        self._keep = keep
        self._known = dict(map(json.loads, keep.read_text().splitlines())) if keep and keep.exists() else {}

    def score(self, system: str, gpus: int) -> Score:
        key = f"{self._label}, {system}, {gpus} GPUs"
        if key not in self._known:
            self._known[key] = SYSTEMS[system](self.traffic, gpus, self._seed)
            if self._keep is not None:
                with self._keep.open("a") as file:
                    print(json.dumps([key, self._known[key]]), file=file)
        return Score(*self._known[key])

    def fewest(self, system: str, percent: float, guess: int) -> int | None:
        """Step away from a guess, and then bisect. Runs are noisy, so the result can be off by one."""
        most = len(self.traffic.models) + 12

        def meets(gpus: int) -> bool:
            return gpus > 0 and self.score(system, gpus).good >= percent

        low, high, step = guess, guess, 1
        while meets(low):
            low, high, step = max(0, low - step), low, 2 * step
        while not meets(high):
            if high == most:
                return None
            low, high, step = high, min(most, high + step), 2 * step
        while high - low > 1:
            middle = (low + high) // 2
            low, high = (low, middle) if meets(middle) else (middle, high)
        return high


def compare(folder: Path, keep: Path | None, first_seed: int, case: tuple[str, int]) -> dict[str, Fewest]:
    """Find each system's GPUs for one seed of one traffic."""
    runs = Runs(folder, *case, keep)
    best = runs.score(LRU, MAX_GPUS).good
    percent = min(GOOD_PERCENT, best - BEST_MARGIN)
    guess = runs.fewest(LRU, percent, 8) or MAX_GPUS
    results = {}
    for system in SYSTEMS:
        gpus = runs.fewest(system, percent, guess)
        is_reachable = case[1] == first_seed and runs.score(system, len(runs.traffic.models) + 12).good >= STRICT_PERCENT
        strict_gpus = runs.fewest(system, STRICT_PERCENT, gpus or guess) if is_reachable else None
        results[system] = Fewest(gpus, strict_gpus, runs.score(system, gpus).by_model if gpus else 0.0)
        print(f"  {case[0]}, seed {case[1]}, {percent:.1f}%, {system}: {results[system]}", flush=True)
    return results


def summarize(cases: list[tuple[str, int]], results: list[dict[str, Fewest]]) -> dict[str, dict[str, Fewest]]:
    """Print each system's means over the seeds, and its ratio to LRU. Return those by traffic."""
    means: dict[str, dict[str, Fewest]] = {}
    for name, system in product(dict.fromkeys([name for name, _ in cases]), SYSTEMS):
        own = [each[system] for case, each in zip(cases, results, strict=True) if case[0] == name]
        counts = [each.gpus for each in own if each.gpus]
        gpus = round(fmean(counts), 1) if len(counts) == len(own) else None
        mean = means.setdefault(name, {})[system] = Fewest(gpus, own[0].strict_gpus, round(fmean([each.by_model for each in own])))
        print(f"{name}, {system}: {mean}")
    for system in SYSTEMS:
        pairs = [(each[system].gpus, each[LRU].gpus) for each in results]
        ratios = [ours / peers for ours, peers in pairs if ours and peers]
        print(f"{system}: × {geometric_mean(ratios):.2f} of LRU's GPUs, in {len(ratios)} of {len(pairs)} cases")
    return means


def compare_agents(folder: Path, seed: int) -> float:
    """Return the agents' mean step without a `size`, over that with whole GPUs."""
    cluster = AGENT_CLUSTERS[seed % len(AGENT_CLUSTERS)]
    ours, whole = [run_agents(folder, seed, *cluster, has_whole_cards=each) for each in (False, True)]
    print(f"  seed {seed}, {cluster}: {ours} against {whole}", flush=True)
    return ours.step_s / whole.step_s


def main() -> None:
    parser = argparse.ArgumentParser(description="Find the fewest simulated GPUs on which each system serves many models well.")
    parser.add_argument("traces", type=Path, help="folder of the traces")
    parser.add_argument("--traffic", nargs="+", choices=TRAFFIC, default=TRAFFIC)
    parser.add_argument("--agents", action="store_true", help="run the traced agents instead")
    parser.add_argument("--seed", type=int, default=1, help="the first seed")
    parser.add_argument("--seeds", type=int, default=3, help="how many")
    parser.add_argument("--jobs", type=int, default=1, help="processes")
    parser.add_argument("--keep", type=Path, help="file in which runs are kept, so that a search can go on")
    parser.add_argument("--plot", type=Path, help="picture to write")
    options = parser.parse_args()
    seeds = range(options.seed, options.seed + options.seeds)
    with ProcessPoolExecutor(options.jobs, mp_context=multiprocessing.get_context("spawn")) as pool:
        if options.agents:
            ratios = list(pool.map(partial(compare_agents, options.traces), seeds))
            print(f"agents: × {geometric_mean(ratios):.2f}, at worst × {max(ratios):.2f}")
            return
        cases = list(product(options.traffic, seeds))
        means = summarize(cases, list(pool.map(partial(compare, options.traces, options.keep, options.seed), cases)))
    if options.plot:
        draw(means, options.plot)


if __name__ == "__main__":
    main()
