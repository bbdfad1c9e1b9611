"""Find the fewest simulated GPUs on which each system serves many models well, and draw that.

    python bench/placement/bench_fewest.py TRACES --seed 1 --seeds 3 --jobs 2 --keep runs.jsonl --plot gpus.png
    python bench/placement/bench_fewest.py TRACES --agents --seed 1 --seeds 4

See `bench_gpus.py` for TRACES and for what a good request is. TRACES also needs lmsys_arena_vtc/arena27_trace.csv and
chutes/chutes_models.csv. Each system gets the fewest GPUs for 95% of such requests. Where bursts keep LRU below 95% on any number, the
objective is 2 points below its best. `--agents` instead runs the traced agents without a `size` beside 20 quiet models, against whole
GPUs for their model.
"""

import argparse
import json
import multiprocessing
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from functools import partial
from itertools import product
from pathlib import Path
from statistics import fmean, geometric_mean
from typing import Any, Final, NamedTuple

from bench_gpus import BEST_MARGIN, GOOD_PERCENT, MAX_GPUS
from gpus.agents import run_agents
from gpus.lru import Lru, ScaleToZero
from gpus.machines import Machines
from gpus.plot import draw
from gpus.roost_runs import Settings, run_roost
from gpus.sleeping_lru import SleepingLru
from gpus.static import best_static
from gpus.traffic import GB, GOOD_TTFT_S, Score, Traffic, draw_traffic

from roost.sim.workers.physics import MEASURED

TRAFFIC: Final = ("arena", "market", "busy", "heavy", "chutes")
STRICT_PERCENT: Final = 99.0
STRICT_FACTOR: Final = 2  # on LRU's GPUs for the usual objective: the most on which Roost is tried for the strict one
STEPS: Final = (1, 1, 2, 4, 8, 16, 32, 64)  # of a search
EXTRA_GPUS: Final = 12  # beyond one for each model, at which a search gives up
KEEP_S: Final = (600.0, 1800.0)  # that scale to zero may choose from
AGENT_CLUSTERS: Final = ((8, 1, 8), (8, 8, 8), (8, 1, 16), (6, 6, 4))  # GPUs, GPUs in a worker, agents


class System(NamedTuple):
    """A system's name in the plot, and its run of some traffic, GPUs, machines and seed."""

    title: str
    run: Callable[[Traffic, int, Machines, int], Score]


def _roost(title: str, plane: str = "central", **changes: Any) -> System:
    return System(
        title, lambda traffic, gpus, machines, seed: run_roost(traffic, gpus, seed, Settings(machines._replace(**changes), plane=plane))
    )


def _sleeping_lru(title: str, **changes: Any) -> System:
    return System(title, lambda traffic, gpus, machines, _: SleepingLru(traffic, gpus, machines._replace(**changes)).run())


SYSTEMS: Final = {
    "dedicated": System("Dedicated GPUs", lambda traffic, gpus, *_: best_static(traffic, gpus, is_dedicated=True)),
    "scale": System("Scale to zero, whole GPUs", lambda traffic, gpus, *_: max([ScaleToZero(traffic, gpus, s).run() for s in KEEP_S])),
    "lru": System("LRU, sized by hand", lambda traffic, gpus, machines, _: Lru(traffic, gpus, machines.physics).run()),
    "lru-own-sleep": _sleeping_lru("LRU with vLLM's own sleep", writes_weights=False, parks=False),
    "lru-sleep": _sleeping_lru("LRU with Roost's sleep"),
    "roost": _roost("Roost, defaults"),
    "roost-unparked": _roost("Roost without parking", parks=False),
    "roost-moves": _roost("Roost with moves", moves=True),
    "roost-cold": _roost("Roost without sleep", sleeps=False),
    "roost-gossip": _roost("Roost with gossip", plane="gossip"),
    "static": System("Static packing, with hindsight", lambda traffic, gpus, *_: best_static(traffic, gpus)),
}
USUAL_SYSTEMS: Final = tuple(SYSTEMS)[:6]


class Setup(NamedTuple):
    """What all runs share. `strict_seed` also gets the strict objective, and `keep` is a file that holds earlier runs."""

    folder: Path
    systems: Sequence[str]
    machines: Machines
    ttft_s: float
    strict_seed: int | None
    keep: Path | None


class Fewest(NamedTuple):
    """A system's GPUs for each objective, or None if no number is enough. `by_model` is the mean model's percentage at the first."""

    gpus: float | None
    strict_gpus: int | None
    by_model: float


class Runs:
    """Runs one seed's traffic."""

    def __init__(self, setup: Setup, name: str, seed: int) -> None:
        self.traffic = draw_traffic(setup.folder, name, seed)._replace(good_ttft_s=setup.ttft_s)
        machines, keep = setup.machines, setup.keep
        self._label = f"{name} {seed} {setup.ttft_s} {machines.most_gpus} {machines.ram_bytes} {machines.physics.disk_bytes_per_s}"
        self._seed = seed
        self._setup = setup
        self._known = dict(map(json.loads, keep.read_text().splitlines())) if keep and keep.exists() else {}

    def score(self, system: str, gpus: int) -> Score:
        key = f"{self._label} {system} {gpus}"
        if key not in self._known:
            self._known[key] = SYSTEMS[system].run(self.traffic, gpus, self._setup.machines, self._seed)
            if self._setup.keep is not None:
                with self._setup.keep.open("a") as file:
                    print(json.dumps([key, self._known[key]]), file=file)
        return Score(*self._known[key])

    def fewest(self, system: str, percent: float, guess: int, most: int) -> int | None:
        """Step away from a guess, and then bisect. Runs are noisy, so the result can be off by one."""

        def meets(gpus: int) -> bool:
            return gpus > 0 and self.score(system, gpus).good >= percent

        low, high, steps = guess, guess, iter(STEPS)
        while meets(low):
            low, high = max(0, low - next(steps)), low
        while not meets(high):
            if high >= most:
                return None
            low, high = high, min(most, high + next(steps))
        while high - low > 1:
            middle = (low + high) // 2
            low, high = (low, middle) if meets(middle) else (middle, high)
        return high


def compare(setup: Setup, case: tuple[str, int]) -> dict[str, Fewest]:
    """Find each system's GPUs for one seed of one traffic."""
    runs = Runs(setup, *case)
    models = len(runs.traffic.models)
    percent = min(GOOD_PERCENT, runs.score("lru", MAX_GPUS).good - BEST_MARGIN)
    cold = runs.fewest("lru", percent, 8, MAX_GPUS) or MAX_GPUS
    results = {}
    for system in dict.fromkeys(("lru", *setup.systems)):
        guess = models if system == "dedicated" else cold
        if system.startswith("roost") and system != "roost-cold":  # its runs take longest
            guess = (runs.fewest("lru-sleep", percent, cold, MAX_GPUS) or cold) - (system != "roost-unparked")
        gpus = runs.fewest(system, percent, guess, models + EXTRA_GPUS)
        most = STRICT_FACTOR * cold if system.startswith("roost") else models + EXTRA_GPUS
        strict_gpus = runs.fewest(system, STRICT_PERCENT, gpus, most) if gpus and case[1] == setup.strict_seed else None
        results[system] = Fewest(gpus, strict_gpus, runs.score(system, gpus).by_model if gpus else 0.0)
        print(f"  {case[0]}, seed {case[1]}, {percent:.1f}%, {system}: {results[system]}", flush=True)
    return results


def summarize(systems: Sequence[str], cases: list[tuple[str, int]], results: list[dict[str, Fewest]]) -> dict[str, dict[str, Fewest]]:
    """Print each system's means over the seeds, and its ratio to LRU. Return those by traffic and title."""
    means: dict[str, dict[str, Fewest]] = {}
    for name, system in product(dict.fromkeys([name for name, _ in cases]), systems):
        own = [each[system] for case, each in zip(cases, results, strict=True) if case[0] == name]
        counts = [each.gpus for each in own if each.gpus]
        gpus = round(fmean(counts), 1) if len(counts) == len(own) else None
        mean = Fewest(gpus, own[0].strict_gpus, round(fmean([each.by_model for each in own])))
        means.setdefault(name, {})[SYSTEMS[system].title] = mean
        print(f"{name}, {system}: {mean}")
    for system in systems:
        found = [(gpus / peers, each[system].by_model) for each in results if (gpus := each[system].gpus) and (peers := each["lru"].gpus)]
        if found:
            ratio, by_model = map(geometric_mean, zip(*found, strict=True))
            print(f"{system}: × {ratio:.3f} of LRU's GPUs, {by_model:.1f}% of the mean model's, in {len(found)} of {len(results)} cases")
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
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=USUAL_SYSTEMS)
    parser.add_argument("--per-machine", type=int, default=Machines().most_gpus, help="the most GPUs in a machine")
    parser.add_argument("--ram", type=float, default=0.0, help="GB of RAM for each GPU; by default 1.9 times its memory")
    parser.add_argument("--disk", type=float, default=MEASURED.disk_bytes_per_s / GB, help="GB that a machine's disk reads in a second")
    parser.add_argument("--ttft", type=float, default=GOOD_TTFT_S, help="seconds within which a good request has its first token")
    parser.add_argument("--agents", action="store_true", help="run the traced agents instead")
    parser.add_argument("--seed", type=int, default=1, help="the first seed")
    parser.add_argument("--seeds", type=int, default=3, help="how many")
    parser.add_argument("--jobs", type=int, default=1, help="processes")
    parser.add_argument("--keep", type=Path, help="file in which runs are kept, so that a search can go on")
    parser.add_argument("--plot", type=Path, help="picture to write")
    parser.add_argument("--strict", action="store_true", help="also find the GPUs for 99%% on the first seed")
    options = parser.parse_args()
    seeds = range(options.seed, options.seed + options.seeds)
    with ProcessPoolExecutor(options.jobs, mp_context=multiprocessing.get_context("spawn")) as pool:
        if options.agents:
            ratios = list(pool.map(partial(compare_agents, options.traces), seeds))
            print(f"agents: × {geometric_mean(ratios):.2f}, at worst × {max(ratios):.2f}")
            return
        cases = list(product(options.traffic, seeds))
        machines = Machines(options.per_machine, round(options.ram * GB), replace(MEASURED, disk_bytes_per_s=options.disk * GB))
        setup = Setup(options.traces, options.systems, machines, options.ttft, options.seed if options.strict else None, options.keep)
        means = summarize(options.systems, cases, list(pool.map(partial(compare, setup), cases)))
    if options.plot:
        draw(means, options.plot)


if __name__ == "__main__":
    main()
