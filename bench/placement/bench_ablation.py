"""Measure what each placement rule is worth.

    python bench/placement/bench_ablation.py --regimes 200 --seed 1 --keep results.jsonl

Each random cluster and load is simulated with the default scheduler, then once without each rule (`tournament.ablation`). The
table shows how much removing the rule changes the mean TTFT, overall and by kind of regime, then the p95 TTFT and the model loads.
Positive figures mean that the rule helps. The row `noise` changes only the random seed.

A run is skipped if its rules never fired with the default scheduler, because its result would be identical. `--without a+b` removes several
rules together. `--keep FILE` caches results, so that an interrupted benchmark resumes; delete the file when the scheduler changes.
"""

import argparse
import json
import multiprocessing
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

from tournament.ablation import FLOOR_S, KINDS, AblationCase, AblationScore, random_cases, relative_change

from roost.cluster.errors import InvalidField
from roost.scheduler.tuning.rules import RULES
from roost.scheduler.tuning.values import Tuning
from roost.sim.trace_files.table import UnreadableTrace
from roost.sim.traces import read_trace

DEFAULT, NOISE = "default", "noise"
GROUPS = (
    "crowding-cost+backlog-cost+replacement-cost+load-deferral",
    "free-memory-first+prefetch+burst-replica+housing",
    "tenant-replicas+tenant-deadline+tenant-housing",
)
"""Rules that serve one purpose and cover for each other, so that removing only one understates their worth."""
Scores = dict[str, AblationScore]
"""One case's scores by variant: DEFAULT, NOISE, or the names of the removed rules joined by "+"."""


def key_of(case: AblationCase) -> str:
    return f"{case.kind} {case.seed} {len(case.trace)} {case.regime.name}"


def completed(case: AblationCase, known: Scores, variants: Sequence[str]) -> Scores:
    """Return the case's scores for all variants, simulating those that are not `known`."""
    scores = dict(known)
    default = scores[DEFAULT] = scores.get(DEFAULT) or case.score()
    for variant in variants:
        rules = frozenset(variant.split("+"))
        if variant in scores:
            continue
        if variant == NOISE:
            scores[variant] = case.score(reseed=1)._replace(fired=())
        else:
            scores[variant] = (default if rules.isdisjoint(default.fired) else case.score(rules))._replace(fired=())
    return scores


def run_cases(cases: Sequence[AblationCase], variants: Sequence[str], keep: Path | None, jobs: int) -> Iterator[Scores]:
    """Yield each case's scores, in order. New results are appended to the file `keep`."""
    cached: dict[str, Scores] = {}
    for line in keep.read_text().splitlines() if keep is not None and keep.exists() else ():
        key, rows = json.loads(line)
        cached.setdefault(key, {}).update({variant: AblationScore(*row) for variant, row in rows.items()})
    known = [cached.get(key_of(case), {}) for case in cases]
    with ProcessPoolExecutor(jobs, mp_context=multiprocessing.get_context("spawn")) as pool:
        for case, before, scores in zip(cases, known, pool.map(completed, cases, known, [variants] * len(cases)), strict=True):
            if keep is not None and scores != before:
                with keep.open("a") as file:
                    file.write(json.dumps([key_of(case), scores]) + "\n")
            yield scores


def row_of(variant: str, by_kind: Mapping[str, Sequence[Scores]]) -> list[str]:
    """Return the table cells of one variant."""

    def cell(results: Sequence[Scores], measure: str, floor: float) -> str:
        change, margin = relative_change([(getattr(each[DEFAULT], measure), getattr(each[variant], measure)) for each in results], floor)
        return f"{100 * change:+.1f} ± {100 * margin:.1f}" if change or margin else "0"

    everything = [scores for results in by_kind.values() for scores in results]
    changed = sum(scores[variant].mean_s != scores[DEFAULT].mean_s for scores in everything)
    means = [cell(results, "mean_s", FLOOR_S) for results in (everything, *by_kind.values())]
    return [f"`{variant}`", str(changed), *means, cell(everything, "p95_s", FLOOR_S), cell(everything, "loads", 1.0)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--regimes", type=int, default=200, help="number of regimes")
    parser.add_argument("--seed", type=int, default=1, help="seed for the regimes")
    parser.add_argument("--max-requests", type=int, default=10_000, help="skip regimes with more requests")
    parser.add_argument("--trace", type=Path, action="append", default=[], help="a request trace; may be repeated")
    parser.add_argument("--kind", choices=KINDS, action="append", help="run only the regimes of this kind; may be repeated")
    parser.add_argument("--without", action="append", help="rules to remove, joined by +; may be repeated (default: each rule and group)")
    parser.add_argument("--jobs", type=int, default=1, help="processes")
    parser.add_argument("--keep", type=Path, default=None, help="result cache file")
    options = parser.parse_args()
    removals = options.without or [*RULES, *GROUPS]
    try:
        Tuning(disabled_rules=frozenset("+".join(removals).split("+")))
        traces = [read_trace(path) for path in options.trace]
        drawn = random_cases(options.regimes, options.seed, max_requests=options.max_requests, traces=traces)
    except (InvalidField, UnreadableTrace, OSError, ValueError) as error:
        parser.error(str(error))
    cases = [case for case in drawn if case.kind in (options.kind or KINDS)]
    if not cases:
        parser.error("no regime to run: raise --regimes, or give a --trace for the kind traces")
    variants = [NOISE, *removals]
    by_kind: dict[str, list[Scores]] = {}
    for case, scores in zip(cases, run_cases(cases, variants, options.keep, options.jobs), strict=True):
        by_kind.setdefault(case.kind, []).append(scores)
    header = ["Without", "Runs changed", "Mean TTFT", *by_kind, "p95 TTFT", "Loads"]
    print(f"Change in %, with 95% confidence intervals, over {len(cases)} regimes:\n")
    for row in (header, ["---"] * len(header), *(row_of(variant, by_kind) for variant in variants)):
        print(f"| {' | '.join(row)} |")


if __name__ == "__main__":
    main()
