"""Experiment 3, evenness: how evenly do a central coordinator and gossip sidecars each balance load across workers?"""

from collections.abc import Sequence
from statistics import fmean, pstdev, pvariance

from roost.lab.experiments.reporting.result import Chart, Curve, ExperimentResult, Figure, HypothesisResult, SpecRunner, Table, distribution
from roost.lab.experiments.reporting.statistics import Interval, column, interval, judge, paired
from roost.lab.experiments.run_spec import CENTRAL, GOSSIP, RunSpec, Setup
from roost.sim.records import RunRecord, WorkerSample
from roost.sim.summary import jains_index, mean_by_worker, requests_by_worker

NUMBER, TITLE = 3, "Evenness"
QUESTION = "How evenly do the two scheduling modes balance load across workers?"
PLANES = (CENTRAL, GOSSIP)
WARM_UP_S = 10.0
NEGLIGIBLE_UTILIZATION = 0.05
FIELDS = (("queue_depth", "queue depth"), ("gpu_utilization", "GPU utilisation"))
MEASURES = (
    ("deviation_queue_depth", "SD over workers of queue depth", ".3f"),
    ("deviation_gpu_utilization", "SD over workers of GPU utilisation", ".3f"),
    ("variance_queue_depth", "variance of queue depth, all samples", ".3f"),
    ("variance_gpu_utilization", "variance of GPU utilisation, all samples", ".4f"),
    ("jain_gpu_utilization", "Jain's index of mean GPU utilisation", ".3f"),
    ("jain_requests", "Jain's index of requests served", ".3f"),
)


def specs(setup: Setup, seeds: Sequence[int]) -> tuple[RunSpec, ...]:
    """Return the configuration of each run: every seed once with a central coordinator, and once with gossip sidecars scheduling."""
    return tuple(RunSpec(plane, setup, seed) for seed in seeds for plane in PLANES)


def conclude(runner: SpecRunner, setup: Setup, seeds: Sequence[int]) -> ExperimentResult:
    """Evaluate the runs and return the experiment's hypotheses with verdicts, its tables and its figures."""
    runs: dict[str, list[RunRecord]] = {plane: [runner(RunSpec(plane, setup, seed)) for seed in seeds] for plane in PLANES}
    measured = {plane: [measures_of(record) for record in records] for plane, records in runs.items()}
    return ExperimentResult(
        NUMBER, TITLE, QUESTION, _findings(measured), (_table(measured),), _figures(runs), LIMITS, {"by_seed": measured}
    )


LIMITS = (
    "Workers are identical and the load is steady. Heterogeneous workers and bursts are not tested.",
    "A worker without the popular models should be idle. Loading every model everywhere scores better here, but worse in experiment 1.",
)


def measures_of(record: RunRecord) -> dict[str, float]:
    """Compute a run's balance metrics, excluding the warm-up."""
    samples = [sample for sample in record.samples if sample.at_s >= WARM_UP_S]
    measures: dict[str, float] = {}
    for name, _ in FIELDS:
        measures[f"deviation_{name}"] = fmean(_deviations(samples, name)) if samples else float("nan")
        values = [float(getattr(sample, name)) for sample in samples]
        measures[f"variance_{name}"] = pvariance(values) if values else float("nan")
    measures["jain_gpu_utilization"] = jains_index(list(mean_by_worker(samples, "gpu_utilization").values()))
    measures["jain_requests"] = jains_index(list(requests_by_worker(record).values()))
    return measures


def _deviations(samples: Sequence[WorkerSample], name: str) -> list[float]:
    """Return the standard deviation of a field across workers at each sample time."""
    moments: dict[float, list[float]] = {}
    for sample in samples:
        moments.setdefault(sample.at_s, []).append(float(getattr(sample, name)))
    return [pstdev(values) for values in moments.values()]


def _findings(measured: dict[str, list[dict[str, float]]]) -> tuple[HypothesisResult, ...]:
    def finding(hypothesis: str, name: str, what: str, spec: str, sign: int) -> HypothesisResult:
        central, gossip = (interval(column(measured, plane, name)) for plane in PLANES)
        difference = paired(column(measured, GOSSIP, name), column(measured, CENTRAL, name))
        evidence = f"{what}: {central:{spec}} with a coordinator and {gossip:{spec}} with gossip; difference {difference:{spec}}."
        return HypothesisResult(hypothesis, judge(difference, expected_sign=sign), evidence)

    return (
        finding(
            "Instantaneous load is less balanced when sidecars schedule from views that are seconds old.",
            "deviation_gpu_utilization", "Standard deviation over workers of the GPU utilisation", ".3f", 1,
        ),
        finding(
            "Queue depths differ more between workers when sidecars schedule.",
            "deviation_queue_depth", "Standard deviation over workers of the queue depth", ".3f", 1,
        ),
    )  # fmt: skip


def _table(measured: dict[str, list[dict[str, float]]]) -> Table:
    rows = []
    for name, title, spec in MEASURES:
        columns: list[Interval] = [interval(column(measured, plane, name)) for plane in PLANES]
        columns.append(paired(column(measured, GOSSIP, name), column(measured, CENTRAL, name)))
        rows.append((title, *(format(each, spec) for each in columns)))
    return Table("Means, and 95 % intervals for several seeds", ("measure", "central", "gossip", "gossip - central"), tuple(rows))


def _figures(runs: dict[str, list[RunRecord]]) -> tuple[Figure, ...]:
    spread, sums = [], []
    for name, title in FIELDS:
        lines, bars = [], []
        for plane in PLANES:
            first = [sample for sample in runs[plane][0].samples if sample.at_s >= WARM_UP_S]
            moments = sorted({sample.at_s for sample in first})
            lines.append(Curve(plane, tuple(moments), tuple(_deviations(first, name))))
            pooled = [float(getattr(s, name)) for record in runs[plane] for s in record.samples if s.at_s >= WARM_UP_S]
            values, shares = distribution(pooled)
            bars.append(Curve(plane, values, shares))
        spread.append(Chart(f"{title}: spread over workers", "seconds of the run", "standard deviation over workers", tuple(lines)))
        sums.append(Chart(f"{title}: distribution", title, "share of samples at or below", tuple(bars), is_stepped=True))
    return (
        Figure("evenness-over-time", "Standard deviation over the workers at each moment of one run (the first seed).", tuple(spread)),
        Figure("evenness-distribution", "All workers, all moments, all seeds.", tuple(sums)),
    )
