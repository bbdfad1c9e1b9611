"""Experiment 4, reality: run the same workload in the simulator and on real local processes, and compare the results.

RPC delays are measured during the real run and passed to the simulator. Nothing is fitted to the results.
"""

from collections.abc import Callable, Sequence
from dataclasses import asdict

from roost.lab.experiments.reporting.result import Chart, Curve, ExperimentResult, Figure, HypothesisResult, Progress, Table, distribution
from roost.lab.experiments.reporting.statistics import Verdict, paired
from roost.lab.experiments.run_spec import CENTRAL, GOSSIP, RunSpec, Setup, counted_hit_rate, summarized
from roost.sim.load.clients import Delays
from roost.sim.records import RunRecord
from roost.sim.summary import Summary, quantile

NUMBER, TITLE = 4, "Reality"
QUESTION = "Does the simulator match real processes?"
PLANES = (CENTRAL, GOSSIP)
HIT_POINTS = 0.02
TTFT_SHARE = 0.15
VARIANTS = 5  # simulated runs per spec; the order of simultaneous events varies, as in real runs

Live = Callable[[RunSpec], tuple[RunRecord, Delays]]
Simulate = Callable[[RunSpec, Delays, int], RunRecord]  # the int selects a random variant of the spec
Pair = tuple[RunRecord, list[RunRecord]]  # a real run and the simulated runs of the same spec


def run(
    live: Live, simulate: Simulate, setup: Setup, seeds: Sequence[int], progress: Progress, *, planes: Sequence[str] = PLANES
) -> ExperimentResult:
    pairs: dict[str, list[Pair]] = {plane: [] for plane in planes}
    measured: dict[str, object] = {}
    for plane in planes:
        for seed in seeds:
            progress(f"reality: {plane}, seed {seed}, on real processes")
            spec = RunSpec(plane, setup, seed)
            real, delays = live(spec)
            progress(f"reality: {plane}, seed {seed}, simulated")
            pairs[plane].append((real, [simulate(spec, delays, variant) for variant in range(VARIANTS)]))
            measured[f"{plane} {seed}"] = {
                "delays": asdict(delays), "real": summarized(real), "simulated": [summarized(run) for run in pairs[plane][-1][1]]
            }  # fmt: skip
    return ExperimentResult(
        NUMBER, TITLE, QUESTION, tuple(_finding(plane, pairs[plane]) for plane in planes), (_table(pairs),),
        (_figure(pairs),), LIMITS, measured,
    )  # fmt: skip


LIMITS = (
    "All processes and the client share this machine. Other CPU load increases the real times but not the simulated ones.",
    "Both sides use the simulated engine, which sleeps instead of computing. The comparison covers scheduling, caches and queues.",
    "Event order varies between runs, which moves gossip's hit rate by several points. Each seed is simulated 5 times and run live once.",
)


def _ttfts(runs: Sequence[RunRecord]) -> list[float]:
    return [request.ttft_s for run in runs for request in run.requests if request.is_served]


def _pooled(runs: Sequence[RunRecord]) -> tuple[float, float, float]:
    """Return the hit rate, median TTFT and p95 TTFT over all requests of the runs."""
    ttfts = _ttfts(runs)
    return counted_hit_rate(runs), quantile(ttfts, 0.5), quantile(ttfts, 0.95)


def _finding(plane: str, pairs: Sequence[Pair]) -> HypothesisResult:
    real, simulated = _pooled([one for one, _ in pairs]), _pooled([run for _, others in pairs for run in others])
    points = abs(real[0] - simulated[0])
    shares = [simulated[number] / real[number] - 1.0 for number in (1, 2)]
    is_close = points <= HIT_POINTS and all(abs(share) <= TTFT_SHARE for share in shares)
    by_spec = paired([100 * counted_hit_rate([one]) for one, _ in pairs], [100 * counted_hit_rate(others) for _, others in pairs])
    evidence = (
        f"Hit rate {real[0]:.3f} real and {simulated[0]:.3f} simulated ({100 * points:.1f} points apart; "
        f"real minus simulated, paired by seed: {by_spec:.1f}); "
        f"median {real[1]:.3f} s and {simulated[1]:.3f} s ({shares[0]:+.1%}); "
        f"p95 {real[2]:.3f} s and {simulated[2]:.3f} s ({shares[1]:+.1%})."
    )
    hypothesis = f"{plane.capitalize()}: the hit rate is within 2 points, median and p95 time to first token within 15 %."
    return HypothesisResult(hypothesis, Verdict.of(holds=is_close), evidence)


def _table(pairs: dict[str, list[Pair]]) -> Table:
    rows = []
    for plane, runs in pairs.items():
        for one, other in runs:
            for name, run in (("real", one), *(("simulated", each) for each in other)):
                found: Summary = summarized(run)
                numbers = (found.hit_rate, found.ttft_p50_s, found.ttft_p95_s, found.sojourn_p50_s, found.evenness_of_requests)
                rows.append((plane, str(run.seed), name, f"{found.served}/{found.requests}", *(f"{number:.3f}" for number in numbers)))
    columns = ("plane", "seed", "runner", "served", "hit rate", "median TTFT, s", "p95 TTFT, s", "median latency, s", "Jain, requests")
    return Table("Each run", columns, tuple(rows))


def _figure(pairs: dict[str, list[Pair]]) -> Figure:
    charts = []
    for plane, runs in pairs.items():
        sides = {"real processes": [real for real, _ in runs], "simulated": [run for _, others in runs for run in others]}
        lines = tuple(Curve(name, *distribution(_ttfts(side))) for name, side in sides.items())
        title = f"{plane.capitalize()}: time to first token"
        charts.append(Chart(title, "seconds", "share of requests at or below", lines, "log", is_stepped=True))
    return Figure("reality", "All requests of all seeds.", tuple(charts))
