"""Compare the default policy with all baselines on random clusters and workloads.

    python bench/placement/bench_tournament.py --regimes 200 --seed 1 --jobs 2
    python bench/placement/bench_tournament.py --loads long --regimes 40 --policies affinity --again 0 --faster 30
    python bench/placement/bench_tournament.py --few-users --regimes 100 --policies affinity --again 0
    python bench/placement/bench_tournament.py --agents --regimes 32 --policies without:agent-turn,affinity --again 0

A regime is a cluster and a workload (`tournament.regimes`), simulated with the same requests for every policy. The report lists
regimes in which the best baseline beats the default by over 10% in mean, p50, p95 or p99 TTFT, and counts the reverse case. A baseline with
more failed requests than the default cannot win.

The best of 5 baselines benefits from noise: the p99 of 300 requests rests on 3 of them. So each lost regime is rerun with `--again` new
seeds, and only those runs count. The number of initial losses is reported too. Initial wins are not rerun.

`--loads long` draws overcommitted clusters with loads of 15-120 s and 16-64 slots. `--faster N` also runs the default policy with every
time divided by N. A scheduler without a time scale of its own then waits 1/N as long, apart from network delays and report intervals.

`--few-users` draws small clusters with 1 to 5 users, who wait for each response, think, and sometimes switch models.

`--agents` draws clusters whose coding agents use more models than fit, and also reports the mean time of their tasks.

`--keep FILE` caches results. Baseline results stay valid when the default policy changes; `--label` names the default policy's version.
"""

import argparse
import json
import multiprocessing
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor, as_completed
from dataclasses import asdict, replace
from itertools import chain
from pathlib import Path

from rich.console import Console
from rich.table import Table
from tournament.regimes import ALIKE, LONG, SHORT, UNLIKE, Regime, agent_regimes, few_user_regimes, long_load_regimes, random_regimes
from tournament.scoring import (
    Comparison,
    PolicyRun,
    PolicyScore,
    compared,
    failed_more,
    lost_in_any,
    mean_of,
    ratio_of,
    simulate_policy,
    tallied,
)

from roost.scheduler.registry import DEFAULT_POLICY

BASELINES = ("weighted-score", "affinity", "least-loaded", "power-of-two", "consistent-hash")
Outcomes = dict[Regime, dict[str, PolicyScore]]
"""Results by regime and policy."""


class ResultCache:
    """Cache of simulation results, in memory and optionally appended to a file."""

    def __init__(self, path: Path | None, label: str) -> None:
        self._path = path
        self._label = label
        self._outcomes: dict[str, PolicyScore] = {}
        if path is not None and path.exists():
            for line in path.read_text().splitlines():
                cache = json.loads(line)
                self._outcomes[cache["key"]] = PolicyScore(**cache["outcome"])

    def get(self, policy_run: PolicyRun) -> PolicyScore | None:
        return self._outcomes.get(self._key(policy_run))

    def add(self, policy_run: PolicyRun, outcome: PolicyScore) -> None:
        self._outcomes[self._key(policy_run)] = outcome
        if self._path is not None:
            with self._path.open("a") as file:
                file.write(json.dumps({"key": self._key(policy_run), "outcome": asdict(outcome)}) + "\n")

    def _key(self, policy_run: PolicyRun) -> str:
        return policy_run.key if policy_run.policy in BASELINES else f"{self._label} {policy_run.key}"


def simulate_all(policy_runs: list[PolicyRun], cache: ResultCache, jobs: int) -> Iterator[tuple[PolicyRun, PolicyScore]]:
    """Yield each run with its result: cached ones first, then the others as they finish."""
    pending: list[PolicyRun] = []
    for policy_run in policy_runs:
        outcome = cache.get(policy_run)
        if outcome is None:
            pending.append(policy_run)
        else:
            yield policy_run, outcome
    with ProcessPoolExecutor(jobs, mp_context=multiprocessing.get_context("spawn")) as pool:
        running = {pool.submit(simulate_policy, policy_run): policy_run for policy_run in pending}
        for done in as_completed(running):
            policy_run, outcome = running[done], done.result()
            cache.add(policy_run, outcome)
            yield policy_run, outcome


def main() -> None:
    parser = argparse.ArgumentParser(description="Compare the default policy with all baselines on random clusters and workloads.")
    parser.add_argument("--regimes", type=int, default=60, help="number of regimes")
    parser.add_argument("--seed", type=int, default=1, help="seed for the regimes")
    parser.add_argument("--loads", choices=(SHORT, LONG), default=SHORT, help="short: 0.3-10 s, 1-8 slots; long: 15-120 s, 16-64 slots")
    parser.add_argument("--few-users", action="store_true", help="1-5 users who wait for each response; loads of 0.3-60 s")
    parser.add_argument("--agents", action="store_true", help="coding agents on 1-4 workers; loads of 3-60 s")
    parser.add_argument("--faster", type=float, default=0.0, help="also compare with a run that is this many times faster; 0: none")
    parser.add_argument("--repeats", type=int, default=1, help="runs to average per regime")
    parser.add_argument("--again", type=int, default=3, help="reruns that decide an initially lost regime; 0: none")
    parser.add_argument("--answers", choices=(ALIKE, UNLIKE), default=ALIKE, help="unlike: some models' responses are 5 or 25 times longer")
    parser.add_argument("--planes", default="central", help="central, gossip, or both with a comma")
    parser.add_argument("--policies", default=",".join(BASELINES), help="comma-separated baselines, or without:RULE")
    parser.add_argument("--jobs", type=int, default=1, help="processes")
    parser.add_argument("--keep", type=Path, default=None, help="result cache file")
    parser.add_argument("--label", default="", help="the default policy's label in the cache file")
    parser.add_argument("--json", action="store_true", help="one JSON object for each regime")
    options = parser.parse_args()
    if options.few_users and (options.loads, options.answers) != (SHORT, ALIKE):
        parser.error("--few-users cannot be combined with --loads or --answers")
    if options.agents and (options.few_users or options.faster or (options.loads, options.answers) != (SHORT, ALIKE)):
        parser.error("--agents cannot be combined with --few-users, --faster, --loads or --answers")
    draw = long_load_regimes if options.loads == LONG else random_regimes
    if options.few_users:
        draw = few_user_regimes
    elif options.agents:
        draw = agent_regimes
    regimes = [replace(regime, answers=options.answers) for regime in draw(options.regimes, options.seed)]
    cache = ResultCache(options.keep, options.label)
    for plane in options.planes.split(","):
        run_tournament(plane, regimes, cache, options)


def run_tournament(plane: str, regimes: list[Regime], cache: ResultCache, options: argparse.Namespace) -> None:
    """Run all regimes in one scheduling mode and print the results."""
    policies = (DEFAULT_POLICY, *options.policies.split(","))
    first = outcomes_of(plane, regimes, range(1, options.repeats + 1), policies, cache, options.jobs)
    seeds = range(options.repeats + 1, options.repeats + 1 + options.again)
    again = lost_in_any(first, DEFAULT_POLICY) if seeds else []
    results = first | outcomes_of(plane, again, seeds, policies, cache, options.jobs)
    if options.json:
        for regime in regimes:
            by_policy = {policy: asdict(outcome) for policy, outcome in results[regime].items()}
            print(json.dumps({"plane": plane, "regime": asdict(regime), "outcomes": by_policy}), flush=True)
        return
    judged = {regime: compared(outcomes, DEFAULT_POLICY) for regime, outcomes in results.items()}
    Console(width=180).print(losses(plane, judged, results))
    for regime, outcomes in results.items():
        if fewest := failed_more(outcomes, DEFAULT_POLICY):
            print(f"failed more: {regime.name}: {outcomes[DEFAULT_POLICY].failed} failed, with {fewest} {outcomes[fewest].failed}")
    at_first = chain.from_iterable(compared(outcomes, DEFAULT_POLICY) for outcomes in first.values())
    lost_at_first = {tally.measure: tally.lost for tally in tallied(at_first, len(first))}
    for tally in tallied(chain.from_iterable(judged.values()), len(judged)):
        print(
            f"{plane} {tally.measure}: beaten by over 10% in {tally.lost} of {tally.regimes} regimes ({tally.lost_share:.1%}; "
            f"{lost_at_first[tally.measure]} at first), at worst × {tally.worst_ratio:.2f}; beats all by over 10% in {tally.won}"
        )
    print_ratios(plane, first, cache, options)


def print_ratios(plane: str, results: Outcomes, cache: ResultCache, options: argparse.Namespace) -> None:
    """Print the default policy's TTFT over each baseline's and over its own faster run, as geometric means, and count the rejections."""
    ours = [outcomes[DEFAULT_POLICY] for outcomes in results.values()]
    for policy in options.policies.split(","):
        theirs = [outcomes[policy] for outcomes in results.values()]
        print(
            f"{plane} against {policy}: mean × {ratio_of(ours, theirs, 'mean'):.2f}, p95 × {ratio_of(ours, theirs, 'p95'):.2f}; "
            f"rejected or unfinished: {sum(each.failed for each in ours)} against {sum(each.failed for each in theirs)} "
            f"of {sum(each.served + each.failed for each in ours)} requests"
        )
        if options.agents:
            loads = sum(each.loads for each in ours), sum(each.loads for each in theirs)
            print(f"  task time × {ratio_of(ours, theirs, 'task'):.2f}; {loads[0]} loads against {loads[1]}")
        for users in sorted({regime.users for regime in results} - {0}):
            alike = [outcomes for regime, outcomes in results.items() if regime.users == users]
            ratio = ratio_of([each[DEFAULT_POLICY] for each in alike], [each[policy] for each in alike], "mean")
            print(f"  {users} users, {len(alike)} regimes: mean × {ratio:.2f}")
    if options.faster > 0:
        regimes = [replace(regime, speedup=options.faster) for regime in results]
        faster = outcomes_of(plane, regimes, range(1, options.repeats + 1), (DEFAULT_POLICY,), cache, options.jobs)
        ratio = ratio_of(ours, [faster[regime][DEFAULT_POLICY] for regime in regimes], "mean")
        print(f"{plane} real time over {options.faster:g} × faster: mean × {ratio:.2f}")


def outcomes_of(plane: str, regimes: list[Regime], seeds: range, policies: tuple[str, ...], cache: ResultCache, jobs: int) -> Outcomes:
    """Return each regime's results by policy, averaged over seeds."""
    policy_runs = [PolicyRun(regime, policy, seed, plane) for regime in dict.fromkeys(regimes) for seed in seeds for policy in policies]
    found = dict(simulate_all(policy_runs, cache, jobs))

    def mean(regime: Regime, policy: str) -> PolicyScore:
        return mean_of([found[PolicyRun(regime, policy, seed, plane)] for seed in seeds])

    return {regime: {policy: mean(regime, policy) for policy in policies} for regime in regimes}


def losses(plane: str, judged: dict[Regime, list[Comparison]], results: Outcomes) -> Table:
    """Build a table of the regimes that are lost in any metric."""
    table = Table(title=f"{plane}: beaten by over 10%")
    for column in ("regime", "metrics", "loads", "best baseline's loads"):
        table.add_column(column, justify="left")
    for regime, own in judged.items():
        if lost := [comparison for comparison in own if comparison.is_loss]:
            worst = max(lost, key=lambda comparison: comparison.ratio)
            outcomes = results[regime]
            loads = outcomes[DEFAULT_POLICY].loads, outcomes[worst.best_policy].loads
            table.add_row(regime.name, "\n".join(map(str, lost)), str(loads[0]), str(loads[1]))
    return table


if __name__ == "__main__":
    main()
