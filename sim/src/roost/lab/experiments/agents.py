"""The part of experiments 1 and 3 that replays traced coding agents on simulated batching servers."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from statistics import fmean
from typing import Final

from roost.lab.experiments import evenness
from roost.lab.experiments.reporting.result import ExperimentResult, HypothesisResult, Table
from roost.lab.experiments.reporting.statistics import Interval, interval, judge, paired
from roost.lab.experiments.run_spec import CENTRAL, GOSSIP
from roost.lab.experiments.runners.simulated import LOOPBACK
from roost.sim.batching.server import BATCHING_SLOTS
from roost.sim.planes.report_links import Reports
from roost.sim.prefix_trace import PrefixTrace
from roost.sim.simulation import Simulation
from roost.sim.summary import quantile
from roost.sim.traces import read_prefix_trace
from roost.sim.workers.models import named_models

PLANES: Final = (CENTRAL, GOSSIP)
AGENTS_PER_WORKER: Final = 4
LOAD_S: Final = 60.0
WARM_UP_S: Final = 5 * LOAD_S
DURATION_S: Final = 900.0
MAX_PROMPT_TOKENS: Final = 128_000
SYSTEM_TOKENS: Final = 8192
SAMPLE_S: Final = 5.0
NEGLIGIBLE_SHARE: Final = 0.05  # of a step's time
# A measure's key, title and format.
SPEED: Final = (
    ("step_s", "mean step, s", ".2f"),
    ("ttft_p95_s", "p95 TTFT, s", ".2f"),
    ("cached_share", "cached share of prompts", ".3f"),
    ("loads", "model loads", ".1f"),
    ("failed", "failed requests", ".1f"),
)
BALANCE: Final = (
    ("deviation_gpu_utilization", "SD over workers of GPU utilisation", ".3f"),
    ("jain_gpu_utilization", "Jain's index of mean GPU utilisation", ".3f"),
)
LIMIT: Final = (
    "The agents run on simulated batching servers (docs/internals/simulator.md), "
    f"{AGENTS_PER_WORKER} to a worker, for {DURATION_S:g} s. The cluster "
    f"starts empty, a worker holds one model, and a load takes {LOAD_S:g} s. Times and shares leave out the first {WARM_UP_S:g} s."
)


@dataclass(frozen=True, slots=True)
class AgentCluster:
    """A cluster's size. With `has_models`, the agents use the models that the trace names, and otherwise one."""

    workers: int
    has_models: bool

    def __str__(self) -> str:
        return f"{self.workers} workers, {'traced models' if self.has_models else '1 model'}"


CLUSTERS: Final = (AgentCluster(8, has_models=False), AgentCluster(8, has_models=True), AgentCluster(24, has_models=True))


@dataclass(frozen=True, slots=True)
class AgentSpec:
    """One run. The seed chooses the conversations."""

    trace: Path
    cluster: AgentCluster
    plane: str
    seed: int
    policy: str
    duration_s: float = DURATION_S


Measured = Mapping[AgentSpec, Mapping[str, float]]


def specs(trace: Path, seeds: Sequence[int], policy: str) -> list[AgentSpec]:
    """Return every run, in the order of the seeds."""
    return [AgentSpec(trace, cluster, plane, seed, policy) for cluster in CLUSTERS for plane in PLANES for seed in seeds]


@cache
def read_agents(path: Path) -> PrefixTrace:
    """Read a trace once per process. Raises UnreadableTrace or OSError."""
    return read_prefix_trace(path)


def measure(spec: AgentSpec) -> dict[str, float]:
    """Simulate one run, and return the measures of both experiments."""
    agents = AGENTS_PER_WORKER * spec.cluster.workers
    trace = replace(
        read_agents(spec.trace), agents=agents, max_prompt_tokens=MAX_PROMPT_TOKENS, system_tokens=SYSTEM_TOKENS, ramp_s=2 * LOAD_S
    )
    run = Simulation(
        workers=spec.cluster.workers,
        trace=trace,
        models=named_models(trace.models if spec.cluster.has_models else ("model",), BATCHING_SLOTS),
        cache_models=1,
        warm=False,
        load=LOAD_S,
        plane=spec.plane,
        policy=spec.policy,
        may_queue=True,
        reports=Reports(delay_s=LOOPBACK.send_s),
        delays=LOOPBACK,
        sample_s=SAMPLE_S,
        seed=spec.seed,
    ).run(duration_s=spec.duration_s)
    record, log = run.record(), run.ledger
    served = [number for number in log.served() if log.arrival_s[number] >= WARM_UP_S]
    prefills = [run.prefills[number] for number in served]
    samples = tuple(sample for sample in record.samples if WARM_UP_S <= sample.at_s <= spec.duration_s)
    return {
        "step_s": fmean([log.sojourn_s[number] for number in served] or [float("nan")]),
        "ttft_p95_s": quantile([log.ttft_s[number] for number in served], 0.95),
        "cached_share": sum(each.cached_tokens for each in prefills) / max(1, sum(each.prompt_tokens for each in prefills)),
        "loads": record.totals["loads"],
        "failed": sum(not request.is_served for request in record.requests),
        **evenness.measures_of(replace(record, samples=samples)),
    }


def with_speed(result: ExperimentResult, measured: Measured) -> ExperimentResult:
    """Add the agents to the result of experiment 1."""
    findings = []
    for cluster in CLUSTERS:
        central, gossip = (_values(measured, cluster, plane, "step_s") for plane in PLANES)
        longer = interval([one / other - 1 for one, other in zip(gossip, central, strict=True)])
        verdict = judge(longer, expected_sign=1, negligible=NEGLIGIBLE_SHARE)
        evidence = f"Mean step with gossip against a coordinator: {longer:+.1%}."
        findings.append(HypothesisResult(f"Agents' steps take longer with gossip ({cluster}).", verdict, evidence))
    return _extended(result, findings, measured, SPEED)


def with_balance(result: ExperimentResult, measured: Measured) -> ExperimentResult:
    """Add the agents to the result of experiment 3."""
    findings = []
    for cluster in CLUSTERS:
        difference = _difference(measured, cluster, "deviation_gpu_utilization")
        verdict = judge(difference, expected_sign=1, negligible=evenness.NEGLIGIBLE_UTILIZATION)
        evidence = f"Standard deviation over workers of the GPU utilisation, gossip minus central: {difference:+.3f}."
        findings.append(HypothesisResult(f"Agents are spread less evenly with gossip ({cluster}).", verdict, evidence))
    return _extended(result, findings, measured, BALANCE)


def _values(measured: Measured, cluster: AgentCluster, plane: str, name: str) -> list[float]:
    runs = sorted((spec for spec in measured if (spec.cluster, spec.plane) == (cluster, plane)), key=lambda spec: spec.seed)
    return [measured[spec][name] for spec in runs]


def _difference(measured: Measured, cluster: AgentCluster, name: str) -> Interval:
    return paired(_values(measured, cluster, GOSSIP, name), _values(measured, cluster, CENTRAL, name))


def _extended(
    result: ExperimentResult, findings: Sequence[HypothesisResult], measured: Measured, measures: Sequence[tuple[str, str, str]]
) -> ExperimentResult:
    rows = []
    for cluster in CLUSTERS:
        for name, title, form in measures:
            means = [interval(_values(measured, cluster, plane, name)) for plane in PLANES]
            rows.append((str(cluster), title, *(format(each, form) for each in (*means, _difference(measured, cluster, name)))))
    table = Table("Traced agents", ("cluster", "measure", "central", "gossip", "gossip - central"), tuple(rows))
    by_seed = {
        f"{cluster}, {plane}": {name: _values(measured, cluster, plane, name) for name, _, _ in measures}
        for cluster in CLUSTERS
        for plane in PLANES
    }
    return replace(
        result,
        findings=(*result.findings, *findings),
        tables=(*result.tables, table),
        limits=(*result.limits, LIMIT),
        measured={**result.measured, "agents": by_seed},
    )
