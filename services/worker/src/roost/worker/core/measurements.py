"""The one way in which a worker's measured speeds, waits and load times treat outliers and age.

- An outlier counts as at most OUTLIER_RATIO times what was expected. A run of them shows a new level, which replaces the old one.
  Fewer faster ones suffice, since a warm-up or a busy machine only slows.
- A level that is slower than the worker's own long-run level returns to that while nothing is measured. Schedulers avoid a slow worker, so
  it could otherwise never show that it has recovered.
"""

import math
from typing import Final, NamedTuple

OUTLIER_RATIO: Final = 2.0
FASTER_IN_A_ROW: Final = 2  # outliers that show a new level
SLOWER_IN_A_ROW: Final = 4
HALF_LIFE_S: Final = 300.0  # of a measurement that none follows: longer than a pause in a chat, and shorter than a build
LONG_RUN_SAMPLES: Final = 100
NOISE_RATIO: Final = 1.2  # a level within this of the long-run one does not age
NEW_WEIGHT: Final = 0.2  # of a sample in a moving average: about the last 10 count


def capped(seconds: float, expected_s: float) -> float:
    """Return the time that a sample counts as, if it is too slow."""
    return min(seconds, OUTLIER_RATIO * expected_s)


def kept_share(age_s: float) -> float:
    """Return the weight that a measurement of this age has left."""
    return math.pow(0.5, max(0.0, age_s) / HALF_LIFE_S)


class Counted(NamedTuple):
    """The time that a sample counts as. With `is_new_level`, the earlier samples are to be forgotten."""

    seconds: float
    is_new_level: bool = False


class SampleHistory:
    """What is remembered of one duration beside its estimate. `samples` counts those of the present level."""

    def __init__(self) -> None:
        self.samples = 0
        self._outliers: list[float] = []  # the latest samples over their expected times, while they are all too slow or all too fast
        self._long_run_s = 0.0
        self._long_run_samples = 0
        self._measured_at = 0.0

    def count(self, seconds: float, expected_s: float, now: float) -> Counted:
        """Judge a sample by its expected time, which is 0.0 for the first. Follow this with `settle`."""
        counted = self._judge(seconds, expected_s, now)
        self.samples = 1 if counted.is_new_level else self.samples + 1
        return counted

    def _judge(self, seconds: float, expected_s: float, now: float) -> Counted:
        ratio = seconds / expected_s if expected_s else 1.0
        if 1.0 / OUTLIER_RATIO <= ratio <= OUTLIER_RATIO:
            self._outliers = []
            return Counted(seconds)
        is_faster = ratio < 1.0
        self._outliers = [*(each for each in self._outliers if (each < 1.0) == is_faster), ratio]
        if len(self._outliers) < (self._faster_needed(now) if is_faster else SLOWER_IN_A_ROW):
            return Counted(expected_s / OUTLIER_RATIO if is_faster else expected_s * OUTLIER_RATIO)
        mildest = max(self._outliers) if is_faster else min(self._outliers)
        self._outliers = []
        return Counted(mildest * expected_s, is_new_level=True)

    def _faster_needed(self, now: float) -> int:
        is_doubtful = self.samples <= 1 or (self.samples < self._long_run_samples and now - self._measured_at > HALF_LIFE_S)
        return 1 if is_doubtful else FASTER_IN_A_ROW

    def settle(self, level_s: float, now: float) -> None:
        """Record the estimate that a sample has led to."""
        self._measured_at = now
        self._long_run_samples += 1
        if not self._long_run_s or (self.samples == 1 and level_s < self._long_run_s):
            self._long_run_s = level_s
            return
        ratio = capped(level_s, self._long_run_s) / self._long_run_s
        self._long_run_s *= math.pow(ratio, 1.0 / min(self._long_run_samples, LONG_RUN_SAMPLES))

    def age_factor(self, level_s: float, now: float) -> float:
        """Return what the estimate is to be multiplied by for its age. It changes in steps, so that reports seldom do."""
        if not self._long_run_s or level_s <= NOISE_RATIO * self._long_run_s:
            return 1.0
        returned_share = round(1.0 - kept_share(now - self._measured_at), 1)
        return math.pow(self._long_run_s / level_s, returned_share)


class MovingTime:
    """The moving average of a duration. It is 0.0 before the first sample."""

    def __init__(self, seconds: float = 0.0) -> None:
        """Start from a time that an earlier run has measured, if there is one."""
        self._level_s = seconds
        self._history = SampleHistory()
        if seconds:
            self._history.count(seconds, 0.0, 0.0)

    @property
    def samples(self) -> int:
        """How many samples the present level rests on."""
        return self._history.samples

    def add(self, seconds: float, now: float) -> None:
        counted = self._history.count(seconds, self._level_s, now)
        if counted.is_new_level or not self._level_s:
            self._level_s = counted.seconds
        else:
            self._level_s += NEW_WEIGHT * (counted.seconds - self._level_s)
        self._history.settle(self._level_s, now)

    def at(self, now: float) -> float:
        """Return the time to expect."""
        return self._level_s * self._history.age_factor(self._level_s, now)
