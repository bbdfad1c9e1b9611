"""What a worker learns of its models: smoothed service and load times. Pure."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping
from dataclasses import replace

from roost.cluster.tracking.change_log import ChangeLog
from roost.cluster.tracking.table_versions import SMALL, edited
from roost.cluster.worker_state import ENOUGH_SAMPLES, SHORTEST_S, ModelTiming

MAX_TIMED_MODELS = 256  # what one report carries; the least recently measured ones go first
NEWEST_SHARE = 0.2  # weight of a new load or prompt: about the last ten count
# A mean of twenty answers misses by a sixth, and deciders take that for slow workers and busy models. Of short ones more count: as many as
# take that long together, so that a real change shows as soon as one of the demand does.
SMOOTHED_S, MOST_SAMPLES = 10.0, 200.0
UNMEASURED = ModelTiming()
UNMEASURED_SERVICE_S = 1.0  # a short answer of a small model on one core


class LearnedTimes:
    """State: one ModelTiming a model, at most 256, which of them were measured last, and when each has changed."""

    def __init__(self) -> None:
        self.log = ChangeLog()
        self._timings: dict[str, ModelTiming] = {}
        self._recent: OrderedDict[str, int] = OrderedDict()  # with the requests that count for its mean
        self._shown: Mapping[str, ModelTiming] = {}
        self._shown_version = 0

    @property
    def timings(self) -> Mapping[str, ModelTiming]:
        """What is known now, as a value that does not change; the same one while nothing was measured."""
        if self._shown_version != self.log.version:
            self._shown = self._timings.copy() if len(self._timings) <= SMALL else self._edited()
            self._shown_version = self.log.version
        return self._shown

    def _edited(self) -> Mapping[str, ModelTiming]:
        changed, timings = self.log.since(self._shown_version), self._timings
        if changed is None:
            return timings.copy()
        measured = {name: timings[name] for name in changed if name in timings}
        return edited(self._shown, measured, [name for name in changed if name not in timings])

    def served(self, name: str, service_time_s: float) -> None:
        """A completed request of `name` held a slot for so long."""
        known = self._timings.get(name, UNMEASURED)
        counted = self._recent.get(name, 0) + 1
        if counted > ENOUGH_SAMPLES:
            counted = max(ENOUGH_SAMPLES, min(counted, int(min(MOST_SAMPLES, SMOOTHED_S / known.service_time_s))))
        mean_s = known.service_time_s + (max(service_time_s, SHORTEST_S) - known.service_time_s) / counted
        self._recent[name] = counted
        # `replace` takes three times as long.
        self._keep(name, ModelTiming(mean_s, known.load_time_s, known.prompt_token_s, min(counted, ENOUGH_SAMPLES)))

    def loaded(self, name: str, load_time_s: float) -> None:
        """A load of `name` took so long."""
        known = self._timings.get(name, UNMEASURED)
        self._keep(name, replace(known, load_time_s=_smooth(known.load_time_s, load_time_s)))

    def prompt_read(self, name: str, token_s: float) -> None:
        """Reading a prompt for `name` took so long for each token that its engine had not kept."""
        known = self._timings.get(name, UNMEASURED)
        self._keep(name, replace(known, prompt_token_s=_smooth(known.prompt_token_s, token_s)))

    def measured_load_s(self, name: str) -> float:
        """Smoothed seconds of its loads, 0.0 before the first."""
        known = self._timings.get(name)
        return 0.0 if known is None else known.load_time_s

    def expected_service_s(self, name: str) -> float:
        """Measured, else the mean of the other models, else one second."""
        known = self._timings.get(name)
        if known is not None and known.service_time_s > 0:
            return known.service_time_s
        return self.mean_service_s()

    def mean_service_s(self) -> float:
        """Mean over the measured models, one second before any measurement."""
        measured = [timing.service_time_s for timing in self._timings.values() if timing.service_time_s > 0]
        return sum(measured) / len(measured) if measured else UNMEASURED_SERVICE_S

    def _keep(self, name: str, timing: ModelTiming) -> None:
        self._timings[name] = timing
        self._recent.setdefault(name, 0)
        self._recent.move_to_end(name)
        self.log.changed(name)
        if len(self._timings) > MAX_TIMED_MODELS:
            oldest, _ = self._recent.popitem(last=False)
            del self._timings[oldest]
            self.log.changed(oldest)


def _smooth(known_s: float, measured_s: float) -> float:
    """The first measurement counts in full."""
    measured_s = max(measured_s, SHORTEST_S)
    return measured_s if known_s <= 0 else known_s + NEWEST_SHARE * (measured_s - known_s)
