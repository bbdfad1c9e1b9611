"""Estimate each model's service time (how long a request occupies a slot), averaged over all workers.

Completion lengths vary far more than worker speeds, so one worker's mean is mostly noise. A model with few samples is pulled toward the
mean of all models.
"""

import math
from collections.abc import Iterable, Mapping

from roost.cluster.catalogue import MAX_MODELS
from roost.cluster.replica import ModelOrReplica
from roost.cluster.worker_state import ENOUGH_SAMPLES, ModelTiming
from roost.scheduler.tuning.values import DEFAULT_TUNING, Tuning

NANOSECONDS = 1_000_000_000
NO_SAMPLES = 0, 0


class ServiceTimes:
    """Estimates each model's request duration in seconds, by averaging the measurements of all workers.

    `by_model` holds the mean for every model ever measured. `undersampled` holds the sample count of each model with fewer than
    ENOUGH_SAMPLES.
    """

    def __init__(self, tuning: Tuning = DEFAULT_TUNING) -> None:
        self._tuning = tuning
        self.by_model: dict[str, float] = {}
        self.mean_s: float | None = None  # over all models; None before the first measurement
        self._sum_ns = 0
        self._measured: dict[str, tuple[int, int]] = {}  # (requests, nanoseconds); integers, so that report order has no effect
        self._all = NO_SAMPLES  # the sum over all models
        self.undersampled: dict[str, int] = {}

    def pooled_s(self, model: str) -> float | None:
        """Return the model's mean service time across workers, in seconds, or None if it was never measured."""
        mean_s = self.by_model.get(model)
        return self._padded_mean(mean_s, self.undersampled[model]) if mean_s and model in self.undersampled else mean_s

    def learn(
        self, models: Iterable[str], before: Mapping[ModelOrReplica, ModelTiming], after: Mapping[ModelOrReplica, ModelTiming]
    ) -> None:
        """Update the mean request duration of each of `models` from a worker's new report.

        The worker's timings in `after` replace those in `before`. `after` is empty if the worker left the cluster.
        """
        for model in models:
            requests, total_ns = self._measured.get(model, NO_SAMPLES)
            old_requests, old_ns = _sample(before.get(model))
            new_requests, new_ns = _sample(after.get(model))
            self._count(model, requests - old_requests + new_requests, total_ns - old_ns + new_ns)

    def restore(self, by_model: Iterable[tuple[str, float]]) -> None:
        """Replace each model's mean service time with the value saved in a snapshot."""
        self.by_model = dict(by_model)
        self._update_mean(sum(round(seconds * NANOSECONDS) for seconds in self.by_model.values()))

    def _padded_mean(self, mean_s: float, requests: int) -> float:
        """Smooth the mean request duration of a model that has few samples, by blending in the mean of all models.

        Return `mean_s` unchanged if the difference between the two means is statistically significant.
        """
        if requests == self._all[0]:
            return mean_s
        all_s = self._all[1] / self._all[0] / NANOSECONDS
        ratio = mean_s / all_s
        if 2 * requests * (ratio - 1.0 - math.log(ratio)) >= self._tuning.service_deviance:
            return mean_s
        return (requests * mean_s + (ENOUGH_SAMPLES - requests) * all_s) / ENOUGH_SAMPLES

    def _count(self, model: str, requests: int, total_ns: int) -> None:
        """Update a model's mean request duration from the totals over all workers: the request count and the summed nanoseconds."""
        was = self._measured.get(model, NO_SAMPLES)
        self._all = self._all[0] + requests - was[0], self._all[1] + total_ns - was[1]
        if 0 < requests < ENOUGH_SAMPLES:
            self.undersampled[model] = requests
        elif model in self.undersampled:
            del self.undersampled[model]
        if requests:
            self._measured[model] = requests, total_ns
            self._keep(model, total_ns / requests / NANOSECONDS)
        else:
            self._measured.pop(model, None)

    def _keep(self, model: str, seconds: float) -> None:
        known_s = self.by_model.get(model)
        if known_s is None and len(self.by_model) >= MAX_MODELS:
            return
        self.by_model[model] = seconds
        self._update_mean(self._sum_ns + round(seconds * NANOSECONDS) - round((known_s or 0.0) * NANOSECONDS))

    def _update_mean(self, sum_ns: int) -> None:
        self._sum_ns = sum_ns
        self.mean_s = sum_ns / NANOSECONDS / len(self.by_model) if self.by_model else None


def _sample(timing: ModelTiming | None) -> tuple[int, int]:
    """Convert a worker's mean request duration to (request count, total nanoseconds), for averaging across workers.

    The count is capped at ENOUGH_SAMPLES, which is also the default if the worker reports no count.
    """
    if timing is None or not timing.service_time_s:
        return NO_SAMPLES
    requests = min(timing.service_samples or ENOUGH_SAMPLES, ENOUGH_SAMPLES)
    return requests, round(requests * timing.service_time_s * NANOSECONDS)
