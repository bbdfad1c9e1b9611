"""Data types for an experiment's result: hypotheses with verdicts, tables and figures."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from roost.lab.experiments.reporting.statistics import Verdict
from roost.lab.experiments.run_spec import RunSpec
from roost.sim.records import RunRecord

SpecRunner = Callable[[RunSpec], RunRecord]
"""Run a spec, in the simulator or on real processes."""

Progress = Callable[[str], None]


@dataclass(frozen=True, slots=True)
class HypothesisResult:
    """A hypothesis stated before the runs, its verdict, and one sentence of evidence."""

    hypothesis: str
    verdict: Verdict
    evidence: str


@dataclass(frozen=True, slots=True)
class Table:
    """A report table with formatted cells. The raw numbers are in results.json."""

    title: str
    columns: tuple[str, ...]
    rows: tuple[tuple[str, ...], ...]


@dataclass(frozen=True, slots=True)
class Curve:
    """A plotted line, with an optional confidence band from `low` to `high`."""

    label: str
    xs: tuple[float, ...]
    ys: tuple[float, ...]
    low: tuple[float, ...] = ()
    high: tuple[float, ...] = ()


@dataclass(frozen=True, slots=True)
class Chart:
    """One plot panel. Scales are "linear" or "log"; `marks` are labelled vertical lines."""

    title: str
    x_label: str
    y_label: str
    lines: tuple[Curve, ...]
    x_scale: str = "linear"
    y_scale: str = "linear"
    is_stepped: bool = False
    marks: tuple[tuple[float, str], ...] = ()


@dataclass(frozen=True, slots=True)
class Figure:
    """Plot panels side by side, with a caption."""

    name: str
    caption: str
    charts: tuple[Chart, ...]


@dataclass(frozen=True, slots=True)
class ExperimentResult:
    """An experiment's result. `measured` holds the raw numbers for results.json; `limits` lists the caveats.

    `setting` describes the setup of an experiment that does not use the standard cluster.
    """

    number: int
    title: str
    question: str
    findings: tuple[HypothesisResult, ...]
    tables: tuple[Table, ...]
    figures: tuple[Figure, ...]
    limits: tuple[str, ...]
    measured: Mapping[str, object] = field(default_factory=dict)
    setting: str = ""


def distribution(values: Sequence[float], points: int = 200) -> tuple[tuple[float, ...], tuple[float, ...]]:
    """Return the empirical CDF of `values` at `points` evenly spaced quantiles, as (values, quantiles)."""
    ordered = sorted(values)
    if not ordered:
        return (), ()
    shares = [index / (points - 1) for index in range(points)]
    return tuple(ordered[min(len(ordered) - 1, int(share * (len(ordered) - 1)))] for share in shares), tuple(shares)
