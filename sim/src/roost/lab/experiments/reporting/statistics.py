"""Confidence intervals and hypothesis verdicts. No IO.

Intervals are 95% Student's t intervals over seeds; each seed is an independent run. Comparisons are paired: both scheduling modes run the
same seeds, and so the same requests.
"""

import enum
import math
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import fmean, stdev

lazy from scipy.special import stdtrit as student_quantile  # scipy.stats takes 1 s longer to import

CONFIDENCE = 0.95


@dataclass(frozen=True, slots=True)
class Interval:
    """A mean and its confidence interval. The bounds are NaN for fewer than 2 values."""

    mean: float
    low: float
    high: float
    count: int

    def __format__(self, spec: str) -> str:
        """Format as "0.812 [0.801, 0.823]", applying `spec` to each number."""
        if self.count < 2:
            return format(self.mean, spec)
        return f"{self.mean:{spec}} [{self.low:{spec}}, {self.high:{spec}}]"


def interval(values: Sequence[float]) -> Interval:
    """Return the mean of independent values with its confidence interval, ignoring NaNs."""
    known = [value for value in values if not math.isnan(value)]
    if not known:
        return Interval(math.nan, math.nan, math.nan, 0)
    mean = fmean(known)
    if len(known) < 2:
        return Interval(mean, math.nan, math.nan, len(known))
    half_width = float(student_quantile(len(known) - 1, 0.5 + CONFIDENCE / 2)) * stdev(known) / math.sqrt(len(known))
    return Interval(mean, mean - half_width, mean + half_width, len(known))


def paired(ones: Sequence[float], others: Sequence[float]) -> Interval:
    """Return the mean pairwise difference `ones - others` with its interval. Raises ValueError if the lengths differ."""
    return interval([one - other for one, other in zip(ones, others, strict=True)])


class Verdict(enum.Enum):
    """Whether the data support a hypothesis."""

    SUPPORTED = "supported"
    CONTRADICTED = "contradicted"
    OPEN = "not decided"
    EQUAL = "no difference that matters"

    @classmethod
    def of(cls, *, holds: bool) -> Verdict:
        """Convert the result of a yes/no test of a hypothesis to a verdict: SUPPORTED if it holds, otherwise CONTRADICTED."""
        return cls.SUPPORTED if holds else cls.CONTRADICTED


def judge(difference: Interval, *, expected_sign: int, negligible: float = 0.0) -> Verdict:
    """Test whether a measured difference has the expected sign (1 or -1).

    If its confidence interval includes 0, return EQUAL if all of that is within `negligible` of 0, and otherwise OPEN (undecided).
    """
    if difference.count < 2:
        return Verdict.OPEN
    if difference.low <= 0.0 <= difference.high:
        return Verdict.EQUAL if max(-difference.low, difference.high) < negligible else Verdict.OPEN
    sign = 1 if difference.mean > 0 else -1
    return Verdict.SUPPORTED if sign == expected_sign else Verdict.CONTRADICTED


def at_most(measured: Interval, bound: float) -> Verdict:
    """Test whether a measured mean is at most `bound`. Return OPEN (undecided) if its confidence interval includes the bound."""
    if measured.count < 2:
        return Verdict.OPEN
    if measured.high <= bound:
        return Verdict.SUPPORTED
    return Verdict.CONTRADICTED if measured.low > bound else Verdict.OPEN


def column(measured: dict[str, list[dict[str, float]]], group: str, name: str) -> list[float]:
    """Return the values of metric `name` in a group of experiment runs, one value per random seed.

    `group` names a scheduling mode or a fault scenario.
    """
    return [each[name] for each in measured[group]]
