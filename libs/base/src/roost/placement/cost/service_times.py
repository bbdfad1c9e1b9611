"""How long a request of a model holds a slot, as all workers together have measured it.

Answers differ in length far more than workers differ in speed: the mean of the last twenty still misses by a quarter. Who believes what
each worker measured alone lets requests wait for the one that had short answers to give, beside idle ones that had long ones, and these
never get the chance to show otherwise. So workers count as alike, until one that has measured enough is far from what the others measured.

The same goes for models. One answer in ten takes less than a tenth of the mean, and who believes that of a model's first answer lets
requests wait behind its next one. So until ENOUGH_SAMPLES of a model were measured, the others count as taking what all requests do, unless
chance does not explain the difference.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping

from roost.cluster.catalogue import MAX_MODELS
from roost.cluster.worker_state import ENOUGH_SAMPLES, SHORTEST_S, ModelTiming

FAR = 1.5  # times as long, or as short: three standard deviations of such a mean where the times are exponential
BY_CHANCE = 6.0  # deviance of a mean of exponential times, which chance exceeds once in fifty or more
NANOSECONDS = 1_000_000_000
NONE = 0, 0
NOTHING: dict[str, float] = {}


class ServiceTimes:
    """State: of each model the requests that were measured by the workers that are there and alike, and their sum; their mean, which stays
    when they have gone; and by how much workers that are unlike the others differ from it.

    `by_model` are seconds, of each model that anybody has ever measured; `longer_by_worker` is empty where all workers are alike.
    `few` are the requests of each model of which too few were measured.
    """

    def __init__(self) -> None:
        self.by_model: dict[str, float] = {}
        self.mean_s: float | None = None  # over all models; None before the first measurement
        self._sum_ns = 0
        self._measured: dict[str, tuple[int, int]] = {}  # requests and nanoseconds: whole numbers, so that no order of reports shows
        self._all = NONE  # their sums
        self.few: dict[str, int] = {}
        self.longer_by_worker: dict[str, dict[str, float]] = {}  # by worker and model, as it was when the worker measured last

    def longer_s(self, node_id: str, model: str) -> float:
        """By how many seconds they take longer on that worker than on the others. Changes with its own reports alone."""
        return self.longer_by_worker.get(node_id, NOTHING).get(model, 0.0)

    def usual_s(self, model: str) -> float | None:
        """Seconds on the workers that are alike; None where nobody has measured."""
        mean_s = self.by_model.get(model)
        return self._filled_up(mean_s, self.few[model]) if mean_s and model in self.few else mean_s

    def of(self, node_id: str, model: str) -> float | None:
        """Seconds on that worker; None where nobody has measured."""
        usual_s = self.usual_s(model)
        return max(SHORTEST_S, usual_s + self.longer_s(node_id, model)) if usual_s and node_id in self.longer_by_worker else usual_s

    def learn(self, node_id: str, models: Iterable[str], before: Mapping[str, ModelTiming], after: Mapping[str, ModelTiming]) -> None:
        """Take over what a worker has measured of these models since `before`. One that has gone has measured nothing."""
        unlike = self.longer_by_worker.get(node_id, NOTHING)
        for model in models:
            requests, total_ns = self._measured.get(model, NONE)
            was, now = NONE if model in unlike else _sample(before.get(model)), _sample(after.get(model))
            others, others_ns = requests - was[0], total_ns - was[1]
            is_unlike = now[0] >= ENOUGH_SAMPLES <= others and not others_ns / FAR < now[1] * others / now[0] < others_ns * FAR
            requests, total_ns = (others, others_ns) if is_unlike else (others + now[0], others_ns + now[1])
            self._count(model, requests, total_ns)
            if is_unlike or model in unlike:
                self._set_longer(node_id, model, now[1] / now[0] / NANOSECONDS - self.by_model.get(model, 0.0) if is_unlike else None)

    def restore(self, by_model: Iterable[tuple[str, float]]) -> None:
        """Go on from what was known."""
        self.by_model = dict(by_model)
        self._sum_up(sum(round(seconds * NANOSECONDS) for seconds in self.by_model.values()))

    def _filled_up(self, mean_s: float, requests: int) -> float:
        """The mean of so few requests and, for those that are missing, that of all requests."""
        if requests == self._all[0]:
            return mean_s
        all_s = self._all[1] / self._all[0] / NANOSECONDS
        ratio = mean_s / all_s
        if 2 * requests * (ratio - 1.0 - math.log(ratio)) >= BY_CHANCE:
            return mean_s
        return (requests * mean_s + (ENOUGH_SAMPLES - requests) * all_s) / ENOUGH_SAMPLES

    def _count(self, model: str, requests: int, total_ns: int) -> None:
        """What the workers that are there and alike have measured of the model by now."""
        was = self._measured.get(model, NONE)
        self._all = self._all[0] + requests - was[0], self._all[1] + total_ns - was[1]
        if 0 < requests < ENOUGH_SAMPLES:
            self.few[model] = requests
        elif model in self.few:
            del self.few[model]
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
        self._sum_up(self._sum_ns + round(seconds * NANOSECONDS) - round((known_s or 0.0) * NANOSECONDS))

    def _sum_up(self, sum_ns: int) -> None:
        self._sum_ns = sum_ns
        self.mean_s = sum_ns / NANOSECONDS / len(self.by_model) if self.by_model else None

    def _set_longer(self, node_id: str, model: str, seconds: float | None) -> None:
        if seconds is not None:
            self.longer_by_worker.setdefault(node_id, {})[model] = seconds
            return
        longer_s = self.longer_by_worker[node_id]
        del longer_s[model]
        if not longer_s:
            del self.longer_by_worker[node_id]

    def __repr__(self) -> str:
        return f"<ServiceTimes {len(self.by_model)} models, {len(self.longer_by_worker)} workers unlike others>"


def _sample(timing: ModelTiming | None) -> tuple[int, int]:
    """How many requests count for a worker's mean, and their nanoseconds. Who does not say how many is believed."""
    if timing is None or not timing.service_time_s:
        return NONE
    requests = min(timing.service_samples or ENOUGH_SAMPLES, ENOUGH_SAMPLES)
    return requests, round(requests * timing.service_time_s * NANOSECONDS)
