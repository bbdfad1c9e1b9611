"""Experiment 2, fault tolerance: what do clients see when the coordinator, a worker or a gossip node dies?"""

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import fmean

from roost.lab.experiments.reporting.result import Chart, Curve, ExperimentResult, Figure, HypothesisResult, SpecRunner, Table
from roost.lab.experiments.reporting.statistics import at_most, column, interval, judge, paired
from roost.lab.experiments.run_spec import CENTRAL, GOSSIP, HYBRID, RunSpec, Setup, TimedFault
from roost.sim.records import RunRecord
from roost.sim.summary import quantile, success_rate

NUMBER, TITLE = 2, "Fault tolerance"
QUESTION = "When the coordinator or one gossip node dies, what do clients see, and for how long?"
KILL_AT_S, RESTART_AFTER_S = 20.0, 10.0
COORDINATOR = "coordinator"
BIN_S = 1.0
NEGLIGIBLE_SUCCESS_RATE = 0.005
NEGLIGIBLE_TTFT_S = 0.1


@dataclass(frozen=True, slots=True)
class Scenario:
    """One case of the fault tolerance experiment: the process to kill, and the scheduling mode (`plane`: central, gossip or hybrid)."""

    name: str
    plane: str
    victim: str  # empty: a worker chosen by the seed
    title: str

    def spec(self, setup: Setup, seed: int) -> RunSpec:
        victim = self.victim or setup.worker_names[seed % setup.workers]
        return RunSpec(self.plane, setup, seed, (TimedFault(KILL_AT_S, victim, RESTART_AFTER_S),))


SCENARIOS = (
    Scenario("coordinator", CENTRAL, COORDINATOR, "central, the coordinator dies"),
    Scenario("worker", CENTRAL, "", "central, a worker dies"),
    Scenario("node", GOSSIP, "", "gossip, a worker and its sidecar die"),
    Scenario("hybrid", HYBRID, COORDINATOR, "hybrid, the coordinator dies"),
)


def specs(setup: Setup, seeds: Sequence[int], planes: Sequence[str]) -> tuple[RunSpec, ...]:
    """Return the configuration of every run that this experiment needs, for the scheduling modes listed in `planes`."""
    return tuple(scenario.spec(setup, seed) for seed in seeds for scenario in SCENARIOS if scenario.plane in planes)


def conclude(runner: SpecRunner, setup: Setup, seeds: Sequence[int], planes: Sequence[str]) -> ExperimentResult:
    """Evaluate the runs and return the experiment's hypotheses with verdicts, its tables and its figures."""
    scenarios = tuple(scenario for scenario in SCENARIOS if scenario.plane in planes)
    runs = {scenario.name: [runner(scenario.spec(setup, seed)) for seed in seeds] for scenario in scenarios}
    measured = {name: [measures_of(record) for record in records] for name, records in runs.items()}
    return ExperimentResult(
        NUMBER, TITLE, QUESTION, _findings(measured), (_table(scenarios, measured, runs),), (_figure(scenarios, runs),), LIMITS,
        {"killed_at_s": KILL_AT_S, "back_after_s": RESTART_AFTER_S, "by_seed": measured},
    )  # fmt: skip


LIMITS = (
    "The killed process restarts after 10 s, as under a supervisor. Without a restart, a single-coordinator cluster stays down.",
    "A generation whose worker dies resumes elsewhere from its last token. This adds to end-to-end latency, not to TTFT.",
    "Network partitions are not tested here; see docs/internals/gossip.md.",
)


def measures_of(record: RunRecord) -> dict[str, float]:
    """Compute the success rate, TTFT and recovery time that clients saw in a run in which a process was killed.

    Recovery is the time from the kill to the arrival of the last affected request, or 0.0 without any. A request is affected if it failed
    or its TTFT exceeded twice the p99 before the kill.
    """
    before = [request.ttft_s for request in record.requests if request.is_served and request.arrival_s + request.sojourn_s < KILL_AT_S]
    baseline_s = quantile(before, 0.99) if before else 0.0
    after = [request for request in record.requests if request.arrival_s >= KILL_AT_S]
    affected = [
        request
        for request in record.requests
        if not request.is_served or (request.arrival_s >= KILL_AT_S and request.ttft_s > 2 * baseline_s)
    ]
    during = [request for request in after if request.arrival_s < KILL_AT_S + RESTART_AFTER_S]
    served = [request.ttft_s for request in during if request.is_served]
    return {
        "success_rate": success_rate(record.requests),
        "success_rate_while_down": success_rate(during),
        "failed": float(sum(not request.is_served for request in record.requests)),
        "requests": float(len(record.requests)),
        "ttft_mean_while_down_s": fmean(served) if served else math.nan,
        "recovery_s": max((request.arrival_s - KILL_AT_S for request in affected if request.arrival_s >= KILL_AT_S), default=0.0),
        "ttft_p50_while_down_s": quantile(served, 0.5),
        "ttft_p99_while_down_s": quantile(served, 0.99),
        "retried": float(sum(request.attempts > 1 for request in after)),
    }


def _findings(measured: dict[str, list[dict[str, float]]]) -> tuple[HypothesisResult, ...]:
    central, gossip = (column(measured, name, "success_rate_while_down") for name in ("coordinator", "node"))
    difference = paired(gossip, central)
    recovery = interval(column(measured, "node", "recovery_s"))
    findings = [
        HypothesisResult(
            "During the outage, more requests succeed with gossip (one node is down) than in central mode (the coordinator is down).",
            judge(difference, expected_sign=1, negligible=NEGLIGIBLE_SUCCESS_RATE),
            f"Success rate during those {RESTART_AFTER_S:g} s: {interval(central):.3f} with a coordinator, "
            f"{interval(gossip):.3f} with gossip; difference {difference:.3f}. {_failures(measured, 'coordinator', 'node')}",
        ),
        HypothesisResult(
            "With gossip, latency returns to normal within 6 s of a node's death, the time that failure detection takes.",
            at_most(recovery, 6.0),
            f"Recovery took {recovery:.1f} s.",
        ),
    ]
    if "hybrid" in measured:
        hybrid = column(measured, "hybrid", "success_rate_while_down")
        gain = paired(hybrid, central)
        findings.append(
            HypothesisResult(
                "Fallback sidecars save the requests that a coordinator outage would fail.",
                judge(gain, expected_sign=1, negligible=NEGLIGIBLE_SUCCESS_RATE),
                f"Success rate during the outage: {interval(hybrid):.3f} with fallback sidecars, {interval(central):.3f} without; "
                f"difference {gain:.3f}. {_failures(measured, 'coordinator', 'hybrid')}",
            )
        )
        findings.append(_wait_finding(measured, "hybrid", "fallback sidecars"))
    return (*findings, _wait_finding(measured, "node", "gossip (one node is down)"))


def _failures(measured: dict[str, list[dict[str, float]]], *names: str) -> str:
    runs = [run for name in names for run in measured[name]]
    failed, requests = (sum(run[key] for run in runs) for key in ("failed", "requests"))
    return f"In these {len(runs)} runs, {failed:,.0f} of {requests:,.0f} requests failed."


def _wait_finding(measured: dict[str, list[dict[str, float]]], name: str, what: str) -> HypothesisResult:
    central, other = (column(measured, each, "ttft_mean_while_down_s") for each in ("coordinator", name))
    difference = paired(other, central)
    return HypothesisResult(
        f"During the outage, requests wait less with {what} than with a dead coordinator alone.",
        judge(difference, expected_sign=-1, negligible=NEGLIGIBLE_TTFT_S),
        f"Mean TTFT in seconds: {interval(other):.2f} against {interval(central):.2f}; difference {difference:.2f}.",
    )


def _table(scenarios: Sequence[Scenario], measured: dict[str, list[dict[str, float]]], runs: dict[str, list[RunRecord]]) -> Table:
    rows = []
    for scenario in scenarios:
        name = scenario.name
        results = Counter(request.result for record in runs[name] for request in record.requests)
        rows.append(
            (
                scenario.title,
                f"{interval(column(measured, name, 'success_rate')):.4f}",
                f"{interval(column(measured, name, 'success_rate_while_down')):.3f}",
                f"{interval(column(measured, name, 'recovery_s')):.1f}",
                f"{interval(column(measured, name, 'ttft_p99_while_down_s')):.2f}",
                f"{interval(column(measured, name, 'retried')):.1f}",
                " ".join(f"{result} {count}" for result, count in sorted(results.items())),
            )
        )
    columns = ("scenario", "served", "served while down", "recovery, s", "p99 TTFT while down, s", "retried", "all seeds")
    return Table(
        f"Killed at {KILL_AT_S:g} s, restarted {RESTART_AFTER_S:g} s later; means, and 95 % intervals for several seeds",
        columns,
        tuple(rows),
    )


def _figure(scenarios: Sequence[Scenario], runs: dict[str, list[RunRecord]]) -> Figure:
    served, waits = [], []
    for scenario in scenarios:
        bins: dict[int, list[tuple[bool, float]]] = {}
        for record in runs[scenario.name]:
            for request in record.requests:
                bins.setdefault(int(request.arrival_s / BIN_S), []).append((request.is_served, request.ttft_s))
        xs = tuple((number + 0.5) * BIN_S for number in sorted(bins))
        shares = tuple(sum(is_served for is_served, _ in bins[number]) / len(bins[number]) for number in sorted(bins))
        medians = tuple(quantile([ttft for is_served, ttft in bins[number] if is_served], 0.5) for number in sorted(bins))
        served.append(Curve(scenario.title, xs, shares))
        waits.append(Curve(scenario.title, xs, medians))
    marks = ((KILL_AT_S, "killed"), (KILL_AT_S + RESTART_AFTER_S, "back"))
    return Figure(
        "faults",
        "By second of arrival, all seeds together.",
        (
            Chart("Success rate", "arrival, seconds of the run", "share", tuple(served), marks=marks),
            Chart("TTFT of served requests", "arrival, seconds of the run", "median, seconds", tuple(waits), y_scale="log", marks=marks),
        ),
    )
