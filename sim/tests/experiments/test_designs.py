"""The experiment designs: their runs, conclusions and reports."""

import json
import re
from collections import Counter
from dataclasses import replace
from pathlib import Path

import pytest

from roost.lab.experiments import agents, evenness, faults, performance, reality
from roost.lab.experiments.reporting.report import write
from roost.lab.experiments.reporting.result import ExperimentResult, distribution
from roost.lab.experiments.reporting.statistics import Verdict
from roost.lab.experiments.run_spec import CENTRAL, GOSSIP, HYBRID, RunSpec, Setup
from roost.lab.experiments.runners import simulated
from roost.lab.experiments.runners.simulated import simulate_all
from roost.sim.load.clients import Delays
from roost.sim.records import FAILED, HIT, RequestRecord, RunRecord, WorkerSample

SETUP = Setup(workers=3, models=6, rate=4.0, duration_s=8.0, slots=2)
PLANES = (CENTRAL, GOSSIP, HYBRID)


def synthetic_run(spec: RunSpec) -> RunRecord:
    """Build a synthetic run in which gossip is slightly worse in every measure and requests to a dead coordinator fail."""
    worse = 0.3 if spec.plane == GOSSIP else 0.0
    down = [fault for fault in spec.faults if fault.victim == faults.COORDINATOR and spec.plane == CENTRAL]
    requests, samples = [], []
    for number in range(600):
        at_s = number / 10
        is_lost = any(fault.at_s <= at_s < fault.at_s + fault.restart_after_s for fault in down)
        ttft_s = 0.0 if is_lost else 0.2 + worse + (number * spec.seed % 7) / 100
        result = FAILED if is_lost else HIT if number % 10 > 3 * worse * 10 else "cold_start"
        requests.append(RequestRecord(number, at_s, "sim-01", "worker-1", "SERVE", result, ttft_s / 2, ttft_s, 2 * ttft_s, 1, 0.0, 0.0))
    for number in range(120):
        for worker in range(3):
            busy = (number + worker) % 3 * (1 + worse)
            samples.append(WorkerSample(number / 2, f"worker-{worker + 1}", int(busy * 2), int(busy), 4, busy / 4))
    return RunRecord(spec.plane, "made-up", spec.seed, 60.0, SETUP.worker_names, tuple(requests), tuple(samples))


def outcomes() -> list[ExperimentResult]:
    seeds = (1, 2, 3)
    return [
        performance.conclude(synthetic_run, SETUP, seeds),
        faults.conclude(synthetic_run, SETUP, seeds, PLANES),
        evenness.conclude(synthetic_run, SETUP, seeds),
    ]


def test_a_live_run_matches_the_simulation_only_if_hits_and_times_are_close_and_spec_differences_are_reported() -> None:
    def live(spec: RunSpec) -> tuple[RunRecord, Delays]:
        return synthetic_run(spec), Delays()

    def worse(spec: RunSpec, _delays: Delays, _variant: int) -> RunRecord:
        return synthetic_run(replace(spec, plane=GOSSIP))

    progress: list[str] = []
    outcome = reality.run(live, worse, SETUP, (1, 2, 3), progress.append)
    central, gossip = outcome.findings
    assert (central.verdict, gossip.verdict) == (Verdict.CONTRADICTED, Verdict.SUPPORTED)
    assert all(value in gossip.evidence for value in ("0.0 points", "0.0 [0.0, 0.0]"))
    assert len(progress) == 12
    assert len(outcome.tables[0].rows) == 2 * 3 * (1 + reality.VARIANTS)


def test_equal_seeds_give_equal_requests_in_every_mode() -> None:
    one, other = RunSpec(CENTRAL, SETUP, 7), RunSpec(GOSSIP, SETUP, 7)
    assert one.requests() == other.requests()
    assert one.requests() != replace(one, seed=8).requests()
    counts = Counter(request.model for request in RunSpec(CENTRAL, replace(SETUP, rate=200.0), 7).requests())
    assert counts["sim-01"] > counts["sim-06"] > 0
    assert all(0 < request.arrival_s < SETUP.duration_s for request in one.requests())


def test_the_planned_runs_cover_everything_that_the_conclusions_use() -> None:
    seeds = (1, 2)
    executed: set[RunSpec] = set()

    def runner(spec: RunSpec) -> RunRecord:
        executed.add(spec)
        return synthetic_run(spec)

    performance.conclude(runner, SETUP, seeds)
    assert executed == set(performance.specs(SETUP, seeds))
    executed.clear()
    faults.conclude(runner, SETUP, seeds, PLANES)
    assert executed == set(faults.specs(SETUP, seeds, PLANES))
    executed.clear()
    evenness.conclude(runner, SETUP, seeds)
    assert executed == set(evenness.specs(SETUP, seeds))


def test_verdicts_follow_from_the_runs() -> None:
    findings = [finding for outcome in outcomes() for finding in outcome.findings]
    for topic in ("higher hit rate", "Fallback sidecars", "Instantaneous load"):
        assert [finding.verdict for finding in findings if topic in finding.hypothesis] == [Verdict.SUPPORTED], topic
    worse = {
        spec: synthetic_run(replace(spec, plane=GOSSIP if spec.plane == CENTRAL else CENTRAL))
        for spec in performance.specs(SETUP, (1, 2, 3))
    }
    turned = performance.conclude(worse.__getitem__, SETUP, (1, 2, 3))
    assert turned.findings[0].verdict.value == "contradicted", "the modes' roles were exchanged"


def test_recovery_ends_with_the_last_affected_request() -> None:
    spec = faults.SCENARIOS[0].spec(SETUP, 1)
    measured = faults.measures_of(synthetic_run(spec))
    assert measured["recovery_s"] == pytest.approx(faults.RESTART_AFTER_S, abs=0.11)
    assert measured["success_rate_while_down"] == 0.0
    assert measured["failed"] == 100
    assert faults.measures_of(synthetic_run(replace(spec, faults=())))["recovery_s"] == 0.0


@pytest.mark.slow
@pytest.mark.sweep(0)
def test_a_report_has_every_finding_table_and_plot_and_the_same_bytes_each_time(tmp_path: Path) -> None:
    for outcome in outcomes():
        reports = [write(outcome, SETUP, (1, 2, 3), "roost experiment all", "the simulator", tmp_path / name) for name in ("a", "b")]
        text = reports[0].read_text()
        assert all(finding.hypothesis in text and finding.evidence in text for finding in outcome.findings)
        for linked in re.findall(r"\]\(([^)]+)\)", text):
            assert (reports[0].parent / linked).stat().st_size > 0, linked
        first, second = ({path.name: path.read_bytes() for path in report.parent.iterdir()} for report in reports)
        assert first == second
        assert len(first) == 2 + len(outcome.tables) + len(outcome.figures)
        assert json.loads((reports[0].parent / "results.json").read_text())["seeds"] == [1, 2, 3]


def test_a_distribution_rises_from_the_smallest_to_the_largest() -> None:
    values, shares = distribution([3.0, 1.0, 2.0], points=5)
    assert (values[0], values[-1]) == (1.0, 3.0)
    assert (shares[0], shares[-1]) == (0.0, 1.0)
    assert list(values) == sorted(values)
    assert distribution([]) == ((), ())


@pytest.mark.parametrize("plane", [CENTRAL, GOSSIP])
def test_the_same_spec_gives_the_same_record(plane: str) -> None:
    spec = RunSpec(plane, SETUP, 3)
    one, other = simulated.simulate_spec(spec), simulated.simulate_spec(spec)
    assert one.requests == other.requests
    assert one.samples == other.samples
    assert len(one.requests) == len(spec.requests())
    assert all(request.is_served for request in one.requests)


@pytest.mark.slow
def test_parallel_runs_equal_sequential_runs() -> None:
    specs = [RunSpec(CENTRAL, SETUP, seed) for seed in (1, 2, 3)]
    counts: list[int] = []
    assert simulate_all(specs, 2, lambda count, _: counts.append(count)) == simulate_all(specs, 1, lambda *_: None)
    assert counts == [1, 2, 3]


@pytest.mark.slow
def test_a_dead_coordinator_costs_time_and_no_requests_and_sidecars_behind_it_save_the_time() -> None:
    """Only requests that need a load lose time, so there are more models than places. A single run can be in either order."""
    setup = replace(SETUP, duration_s=40.0, models=9)
    tails_s = {}
    for plane in (CENTRAL, HYBRID):
        scenario = faults.Scenario("x", plane, faults.COORDINATOR, "x")
        runs = [faults.measures_of(simulated.simulate_spec(scenario.spec(setup, seed))) for seed in (1, 2, 3)]
        assert all(run["success_rate_while_down"] == 1.0 for run in runs), "clients retry"
        tails_s[plane] = sum(run["ttft_p99_while_down_s"] for run in runs)
    assert tails_s[HYBRID] < tails_s[CENTRAL]


def test_a_difference_within_its_bound_is_not_left_undecided() -> None:
    def lossless(spec: RunSpec) -> RunRecord:
        return synthetic_run(replace(spec, plane=CENTRAL, faults=()))

    verdicts = [finding.verdict for finding in faults.conclude(lossless, SETUP, (1, 2, 3), PLANES).findings]
    assert verdicts == [Verdict.EQUAL, Verdict.SUPPORTED, Verdict.EQUAL, Verdict.EQUAL, Verdict.EQUAL]


@pytest.mark.slow
def test_traced_agents_run_in_both_modes_and_join_the_reports(tmp_path: Path) -> None:
    steps = [{"t": at, "type": "s", "model": "m", "in": 640 * (at + 20), "out": 50, "hash_runs": [[0, 10 * (at + 20)]]} for at in range(9)]
    conversation = {"id": "a", "block_size": 64, "requests": [{**step, "think_time": 20} for step in steps]}
    (tmp_path / "agents.jsonl").write_text(json.dumps(conversation) + "\n")
    specs = agents.specs(tmp_path / "agents.jsonl", (1, 2), SETUP.policy)
    small = agents.AgentCluster(2, has_models=True)
    runs = {plane: agents.measure(replace(specs[0], cluster=small, plane=plane, duration_s=400.0)) for plane in agents.PLANES}
    assert all(run["failed"] == 0 and run["cached_share"] > 0.5 and run["step_s"] > 0 for run in runs.values()), runs

    measured = {spec: runs[CENTRAL] | ({"step_s": 1000.0} if spec.plane == GOSSIP else {}) for spec in specs}
    speed, _, balance = outcomes()
    assert agents.with_speed(speed, measured).findings[-1].verdict is Verdict.SUPPORTED
    assert agents.with_balance(balance, measured).findings[-1].verdict is Verdict.EQUAL
