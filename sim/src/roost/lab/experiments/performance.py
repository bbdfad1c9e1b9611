"""Experiment 1, performance: compare the model cache hit rate and latency of central and gossip-based scheduling.

The experiment varies the cluster size, and how often workers report their state.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace

from roost.lab.experiments.reporting.result import Chart, Curve, ExperimentResult, Figure, HypothesisResult, SpecRunner, Table, distribution
from roost.lab.experiments.reporting.statistics import Interval, Verdict, interval, judge, paired
from roost.lab.experiments.run_spec import CENTRAL, GOSSIP, RunSpec, Setup, summarized
from roost.sim.records import RunRecord
from roost.sim.summary import Summary

NUMBER, TITLE = 1, "Performance"
QUESTION = "Which scheduling mode has the higher hit rate and lower latency? When does a global view stop helping?"
PLANES = (CENTRAL, GOSSIP)
REPORT_INTERVALS_S = (0.0, 0.5, 1.0, 2.0, 5.0, 10.0)
SHORT_S = 30.0  # run length in the staleness sweep
SIZE_RUN_S = {5: 60.0, 10: 60.0, 30: 30.0, 100: 15.0, 300: 8.0, 1000: 5.0}  # keeps request counts similar, as far as run time allows
MEASURES = (
    ("hit_rate", "model cache hit rate", ".3f"),
    ("ttft_p50_s", "time to first token, median, s", ".3f"),
    ("ttft_p95_s", "time to first token, p95, s", ".3f"),
    ("ttft_p99_s", "time to first token, p99, s", ".3f"),
    ("sojourn_p50_s", "end-to-end latency, median, s", ".3f"),
    ("throughput_per_s", "requests served, 1/s", ".2f"),
)
Sweep = dict[str, dict[float, list[Summary]]]  # plane -> swept value -> one summary per seed


def specs(setup: Setup, seeds: Sequence[int], *, has_sweeps: bool = True) -> tuple[RunSpec, ...]:
    """Return the configuration of every run that this experiment needs. `has_sweeps` also varies report interval and cluster size."""
    wanted = [RunSpec(plane, setup, seed) for seed in seeds for plane in PLANES]
    if has_sweeps:
        wanted += [_staleness_spec(setup, plane, every_s, seed) for plane in PLANES for every_s in REPORT_INTERVALS_S for seed in seeds]
        wanted += [
            RunSpec(plane, scaled(setup, size), seed) for size in SIZE_RUN_S for plane in PLANES for seed in _seeds_for_size(seeds, size)
        ]
    return tuple(wanted)


def conclude(runner: SpecRunner, setup: Setup, seeds: Sequence[int], *, has_sweeps: bool = True) -> ExperimentResult:
    """Compare the hit rate and latency of central and gossip scheduling, and return the report's content. `runner` executes one run."""
    found: dict[str, list[RunRecord]] = {plane: [runner(RunSpec(plane, setup, seed)) for seed in seeds] for plane in PLANES}
    base = {plane: [summarized(record) for record in records] for plane, records in found.items()}
    findings, tables, figures = list(_base_findings(base)), [_base_table(base)], [_base_figure(found)]
    measured: dict[str, object] = {"base": base}
    if has_sweeps:
        ages, sizes = _sweep_staleness(runner, setup, seeds), _sweep_sizes(runner, setup, seeds)
        measured |= {"told_every_s": ages, "workers": sizes}
        tables += [_sweep_table(ages, "report interval, s", _interval_label), _sweep_table(sizes, "workers", lambda _, size: f"{size:g}")]
        figures += [_sweep_figure("staleness", "Effect of the report interval", ages, "report interval, s", is_age=True)]
        figures += [
            _sweep_figure("sizes", "Effect of the cluster size, with load and model count scaled along", sizes, "workers", is_age=False)
        ]
        findings += [_staleness_finding(ages, "hit_rate", "hit rate", -1), _staleness_finding(ages, "ttft_p95_s", "tail latency", 1)]
        findings += [_size_finding(sizes)]
    return ExperimentResult(NUMBER, TITLE, QUESTION, tuple(findings), tuple(tables), tuple(figures), LIMITS, measured)


LIMITS = (
    "All requests have the same length and a steady mean rate. Use `roost simulate --trace` to replay real traces.",
    "Overhead is not included: a coordinator needs a CPU core (make bench), and sidecars send gossip traffic (docs/internals/gossip.md).",
    "Larger clusters have shorter runs, so initial cold starts weigh more. Compare the modes at one size, not across sizes.",
)


def scaled(setup: Setup, workers: int) -> Setup:
    """Resize the experiment's cluster to `workers`, scaling the request rate and the number of models in proportion."""
    share = workers / setup.workers
    models = max(2, round(setup.models * share))
    return replace(setup, workers=workers, models=models, rate=setup.rate * share, duration_s=SIZE_RUN_S[workers])


def _staleness_spec(setup: Setup, plane: str, every_s: float, seed: int) -> RunSpec:
    return RunSpec(plane, replace(setup, duration_s=SHORT_S), seed, report_interval_s=every_s)


def _seeds_for_size(seeds: Sequence[int], size: int) -> Sequence[int]:
    return seeds if size <= 100 else seeds[:3]


def _sweep_staleness(runner: SpecRunner, setup: Setup, seeds: Sequence[int]) -> Sweep:
    return {
        plane: {
            every_s: [summarized(runner(_staleness_spec(setup, plane, every_s, seed))) for seed in seeds] for every_s in REPORT_INTERVALS_S
        }
        for plane in PLANES
    }


def _sweep_sizes(runner: SpecRunner, setup: Setup, seeds: Sequence[int]) -> Sweep:
    def at(plane: str, size: int) -> list[Summary]:
        return [summarized(runner(RunSpec(plane, scaled(setup, size), seed))) for seed in _seeds_for_size(seeds, size)]

    return {plane: {float(size): at(plane, size) for size in SIZE_RUN_S} for plane in PLANES}


def _values(summaries: Sequence[Summary], name: str) -> list[float]:
    return [float(getattr(summary, name)) for summary in summaries]


def _base_findings(base: dict[str, list[Summary]]) -> tuple[HypothesisResult, ...]:
    def finding(hypothesis: str, name: str, what: str, spec: str, sign: int) -> HypothesisResult:
        central, gossip = (_values(base[plane], name) for plane in PLANES)
        difference = paired(central, gossip)
        evidence = (
            f"{what}: {interval(central):{spec}} with a coordinator, {interval(gossip):{spec}} with gossip; difference {difference:{spec}}."
        )
        return HypothesisResult(hypothesis, judge(difference, expected_sign=sign), evidence)

    return (
        finding("A global view gives a higher hit rate than local views.", "hit_rate", "Hit rate", ".3f", 1),
        finding("A global view gives a lower tail latency.", "ttft_p95_s", "p95 time to first token in seconds", ".3f", -1),
        finding("The mode barely affects median latency; any difference favours the global view.", "ttft_p50_s",
              "Median time to first token in seconds", ".3f", -1),
    )  # fmt: skip


def _base_table(base: dict[str, list[Summary]]) -> Table:
    rows = []
    for name, title, spec in MEASURES:
        central, gossip = (_values(base[plane], name) for plane in PLANES)
        shown: list[Interval] = [interval(central), interval(gossip), paired(gossip, central)]
        rows.append((title, *(format(each, spec) for each in shown)))
    return Table(
        "Both modes, same requests; means, and 95 % intervals for several seeds",
        ("measure", "central", "gossip", "gossip - central"),
        tuple(rows),
    )


def _base_figure(found: dict[str, list[RunRecord]]) -> Figure:
    ttfts, latencies = [], []
    for plane in PLANES:
        served = [request for record in found[plane] for request in record.requests if request.is_served]
        ttfts.append(Curve(plane, *distribution([request.ttft_s for request in served])))
        latencies.append(Curve(plane, *distribution([request.sojourn_s for request in served])))
    return Figure(
        "latency",
        "All requests of all seeds.",
        (
            Chart("Time to first token", "seconds", "share of requests at or below", tuple(ttfts), x_scale="log", is_stepped=True),
            Chart("End-to-end latency", "seconds", "share of requests at or below", tuple(latencies), x_scale="log", is_stepped=True),
        ),
    )


def _interval_label(plane: str, every_s: float) -> str:
    usual = "on change, ≤ 20/s" if plane == CENTRAL else "every 0.2 s"
    return f"default ({usual})" if every_s == 0 else f"{every_s:g}"


def _sweep_table(sweep: Sweep, what: str, name_of: Callable[[str, float], str]) -> Table:
    rows = [
        (plane, name_of(plane, value), f"{interval(_values(summaries, 'hit_rate')):.3f}",
         f"{interval(_values(summaries, 'ttft_p50_s')):.3f}",
         f"{interval(_values(summaries, 'ttft_p95_s')):.3f}")
        for plane in PLANES
        for value, summaries in sweep[plane].items()
    ]  # fmt: skip
    return Table(f"By {what}", ("plane", what, "hit rate", "median TTFT, s", "p95 TTFT, s"), tuple(rows))


def _sweep_figure(name: str, caption: str, sweep: Sweep, x_label: str, *, is_age: bool) -> Figure:
    charts = []
    for measure, title, label in (("hit_rate", "Model cache hit rate", "share"), ("ttft_p95_s", "Time to first token, p95", "seconds")):
        lines = []
        for plane in PLANES:
            usual_s = 0.05 if plane == CENTRAL else 0.2
            xs = tuple((value or usual_s) if is_age else value for value in sweep[plane])
            intervals = [interval(_values(summaries, measure)) for summaries in sweep[plane].values()]
            lines.append(Curve(plane, xs, tuple(each.mean for each in intervals), tuple(each.low for each in intervals),
                              tuple(each.high for each in intervals)))  # fmt: skip
        charts.append(Chart(title, x_label, label, tuple(lines), x_scale="log"))
    return Figure(name, f"{caption}. Bands are 95 % intervals over seeds.", tuple(charts))


def _staleness_finding(ages: Sweep, name: str, what: str, worse_sign: int) -> HypothesisResult:
    """Test the hypothesis that a central scheduler with stale worker state does worse than gossip-based scheduling.

    `name` is the metric to compare. `worse_sign` is 1 if higher values are worse, and -1 otherwise.
    """
    fresh = _values(ages[GOSSIP][0.0], name)
    leads = {every_s: paired(_values(summaries, name), fresh) for every_s, summaries in ages[CENTRAL].items()}
    lost_at = [every_s for every_s, lead in leads.items() if judge(lead, expected_sign=worse_sign) is Verdict.SUPPORTED]
    if not lost_at:
        found, verdict = "at none of the tested intervals", Verdict.OPEN
    elif min(lost_at) > 0:
        found, verdict = f"when workers report every {min(lost_at):g} s or less often", Verdict.SUPPORTED
    else:
        found, verdict = "even with fresh state, so staleness is not the cause", Verdict.CONTRADICTED
    shown = "; ".join(f"{f'{every_s:g} s' if every_s else 'fresh'}: {lead:+.3f}" for every_s, lead in leads.items())
    evidence = f"A coordinator does worse than default gossip {found} (central minus gossip, by interval: {shown})."
    return HypothesisResult(f"The global view loses its advantage in {what} when its state is stale enough.", verdict, evidence)


def _size_finding(sizes: Sweep) -> HypothesisResult:
    leads = {size: paired(_values(sizes[CENTRAL][size], "hit_rate"), _values(sizes[GOSSIP][size], "hit_rate")) for size in sizes[CENTRAL]}
    small, large = leads[min(leads)], leads[max(leads)]
    grows = large.count > 1 and small.count > 1 and large.low > small.high
    shrinks = large.count > 1 and small.count > 1 and large.high < small.low
    if grows:
        verdict = Verdict.SUPPORTED
    elif shrinks:
        verdict = Verdict.CONTRADICTED
    else:
        verdict = Verdict.OPEN
    shown = "; ".join(f"{size:g}: {lead:+.3f}" for size, lead in leads.items())
    return HypothesisResult(
        "The global view's lead in hit rate grows with the cluster size.", verdict, f"Hit rate, central minus gossip, by workers: {shown}."
    )
