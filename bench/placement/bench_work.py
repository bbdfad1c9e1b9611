"""Measure the scheduler on simulated batching servers, with traced agents and chats, beside LMetric's rule.

    python bench/placement/bench_work.py TRACES --clusters 12 --seed 1 --jobs 2
    python bench/placement/bench_work.py TRACES --parts agents,empty

TRACES is a folder with claude_code_sessions.jsonl.gz, mooncake_conversation.jsonl.gz and mooncake_synthetic.jsonl.gz; see
docs/internals/simulator.md. Each part draws its clusters from the seed, and prints the geometric mean and the worst of their ratios:

- `agents`: the mean step against LMetric's rule, with the model loaded everywhere.
- `table`: 32 agents on 8 workers; the prefill over a perfect cache's.
- `text`: the same prefill with 2 to 4 bytes a token, on servers that report `cached_tokens` and on those that do not.
- `empty`: the mean step from an empty cluster, after 5 load times, against loaded everywhere.
- `gossip`: the mean step with sidecars against a coordinator.
- `box`: the mean step from empty, on one worker with 4 or 8 GPUs, against a worker for each GPU.
- `chats`: the mean TTFT on each Mooncake trace against LMetric's rule.
- `models`: the agents' 6 models, one to a worker; the mean step against the best fixed split. `shift` swaps two models' demand halfway.
"""

import argparse
import multiprocessing
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ProcessPoolExecutor
from dataclasses import replace
from functools import cache
from itertools import cycle, product
from operator import attrgetter
from pathlib import Path
from statistics import geometric_mean
from typing import Final, NamedTuple

from work.clusters import AGENTS, CHATS, Cluster, Outcome, Setup, best_split, draw_clusters, simulate

PARTS: Final = ("agents", "table", "text", "empty", "gossip", "box", "chats", "models", "shift")
TABLE_SEEDS: Final = 4
TOKEN_BYTES: Final = (2.0, 3.0, 4.0)
BOX_GPUS: Final = (4, 8)
MODEL_WORKERS: Final = (8, 12, 16)


class Comparison(NamedTuple):
    """One cluster's run, and the run that its `measure` is divided by, if any."""

    part: str
    cluster: Cluster
    measure: str
    ours: Future[Outcome]
    peer: Future[Outcome] | None


def comparisons(
    part: str, options: argparse.Namespace, pool: ProcessPoolExecutor, run: Callable[..., Future[Outcome]]
) -> Iterator[Comparison]:
    """Start the runs of one part."""
    agents = list(draw_clusters(AGENTS, options.clusters, options.seed))
    table = [Cluster(seed=1000 * options.seed + number) for number in range(TABLE_SEEDS)]
    if part == "table":
        for cluster in table:
            yield Comparison("table", cluster, "prefill_ratio", run(cluster, Setup()), None)
            yield Comparison("table, step", cluster, "step_s", run(cluster, Setup()), run(cluster, Setup(is_lmetric=True)))
            yield Comparison("table, from empty", cluster, "step_s", run(cluster, Setup(is_empty=True)), run(cluster, Setup()))
    elif part == "text":
        yield from text_comparisons(table, run)
    elif part == "box":
        yield from box_comparisons(agents, run)
    elif part == "chats":
        for cluster in [each for trace in CHATS for each in draw_clusters(trace, options.clusters // 2, options.seed)]:
            yield Comparison(cluster.trace, cluster, "ttft_s", run(cluster, Setup()), run(cluster, Setup(is_lmetric=True)))
    elif part in ("models", "shift"):
        setup = Setup(is_empty=True, has_models=True, shifts=part == "shift")
        for drawn, workers in zip(agents, MODEL_WORKERS, strict=False):
            cluster = replace(drawn, workers=workers, inequality=1.0, load=min(drawn.load, 4.0))
            split = pool.submit(best_split, options.traces, cluster, shifts=setup.shifts)
            yield Comparison(part, cluster, "step_s", run(cluster, setup), split)
    else:
        ours = {"agents": Setup(), "empty": Setup(is_empty=True), "gossip": Setup(plane="gossip")}[part]
        peer = Setup(is_lmetric=part == "agents")
        for cluster in agents:
            yield Comparison(part, cluster, "step_s", run(cluster, ours), run(cluster, peer))


def box_comparisons(agents: list[Cluster], run: Callable[..., Future[Outcome]]) -> Iterator[Comparison]:
    """Start the runs of equal GPUs, as one worker and as a worker for each."""
    for drawn, gpus in zip(agents, cycle(BOX_GPUS)):
        cluster = replace(drawn, workers=gpus, inequality=1.0)
        box, workers = (run(cluster, Setup(is_empty=True, gpus_per_worker=each)) for each in (gpus, 1))
        yield Comparison("box", cluster, "step_s", box, workers)


def text_comparisons(table: list[Cluster], run: Callable[..., Future[Outcome]]) -> Iterator[Comparison]:
    """Start a run for each kind of text and of server."""
    for drawn, (token_bytes, reports_cached) in zip(cycle(table), product(TOKEN_BYTES, (True, False))):
        cluster = replace(drawn, token_bytes=token_bytes, reports_cached=reports_cached)
        name = f"text, {token_bytes:g} bytes a token, {'with' if reports_cached else 'without'} cached_tokens"
        yield Comparison(name, cluster, "prefill_ratio", run(cluster, Setup()), None)


def ratio_of(comparison: Comparison) -> float:
    """Wait for a comparison's runs, print them and return their ratio."""
    measure: Callable[[Outcome], float] = attrgetter(comparison.measure)
    ours = comparison.ours.result()
    peers = 1.0 if comparison.peer is None else measure(comparison.peer.result())
    figures = f"{measure(ours):.2f} / {peers:.2f} = {measure(ours) / peers:.2f}"
    print(f"  {comparison.part}: {comparison.cluster}: {figures}; {ours.loads} loads, {ours.failed} failed", flush=True)
    return measure(ours) / peers


def main() -> None:
    parser = argparse.ArgumentParser(description="Measure the scheduler on simulated batching servers, beside LMetric's rule.")
    parser.add_argument("traces", type=Path, help="folder of the traces")
    parser.add_argument("--parts", default=",".join(PARTS), help="comma-separated parts")
    parser.add_argument("--clusters", type=int, default=12, help="drawn for each part")
    parser.add_argument("--seed", type=int, default=1, help="seed for the clusters")
    parser.add_argument("--jobs", type=int, default=1, help="processes")
    options = parser.parse_args()
    if unknown := set(options.parts.split(",")) - set(PARTS):
        parser.error(f"--parts has {min(unknown)!r}; choose from {', '.join(PARTS)}")
    ratios: dict[str, list[float]] = {}
    with ProcessPoolExecutor(options.jobs, mp_context=multiprocessing.get_context("spawn")) as pool:

        @cache
        def run(cluster: Cluster, setup: Setup) -> Future[Outcome]:
            return pool.submit(simulate, options.traces, cluster, setup)

        started = [each for part in options.parts.split(",") for each in comparisons(part, options, pool, run)]
        for comparison in started:
            ratios.setdefault(comparison.part, []).append(ratio_of(comparison))
    for part, each in ratios.items():
        print(f"{part}: × {geometric_mean(each):.2f}, at worst × {max(each):.2f}, in {len(each)} clusters")


if __name__ == "__main__":
    main()
