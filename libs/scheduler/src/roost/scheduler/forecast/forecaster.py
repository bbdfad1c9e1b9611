"""Forecast each model's use by sampling the workers periodically, off the request path.

It tracks each model's last use, idle gaps, peak concurrency and prewarm results. Samples are at least SAMPLE_INTERVAL_S apart. At most
MAX_TRACKED_MODELS models are kept, in LRU order. Forecasts do not affect request placement, so replay logs omit them.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from roost.scheduler.cost.costs import CostModel
from roost.scheduler.cost.peaks import SlidingPeak
from roost.scheduler.forecast.idle_gaps import COLD_START_LOADS, MAX_TRACKED_MODELS, IdleGaps
from roost.scheduler.state.fleet import Fleet

SAMPLE_INTERVAL_S: Final = 0.5


class Forecast(NamedTuple):
    """The forecast for one model. `rate` is in requests per second; `copies_held` counts ready and loading replicas.

    - `idle_s`: time since the model was last used.
    - `held_for_s`: how much longer its last replica is worth keeping; infinite while it is in use.
    - `loads_in_s`: time until prewarming pays off; infinite if it never does.
    - `min_copies`, `max_copies`: the catalogue's bounds on `copies_wanted` (0: no bound).
    - `prewarmed_used`, `prewarmed_wasted`: prewarm loads that did, or did not, get a request before eviction.
    """

    model: str
    rate: float
    copies_wanted: int
    copies_held: int
    idle_s: float
    held_for_s: float
    loads_in_s: float
    prewarmed_used: int
    prewarmed_wasted: int
    min_copies: int = 0
    max_copies: int = 0


@dataclass(slots=True)
class _ModelHistory:
    """One model's usage history, and the times derived from it: how long to keep the idle model loaded, and when to preload it."""

    used_at: float
    peak: SlidingPeak = field(default_factory=SlidingPeak)
    keep_until: float = math.inf
    prewarm_from: float = math.nan  # NaN after each use, until the 3 times are computed again
    prewarm_until: float = math.nan
    prewarmed_used: int = 0
    prewarmed_wasted: int = 0


class Forecaster:
    """Predicts when each model will next be used, from periodic samples of the workers, to decide when to preload or unload it."""

    def __init__(self) -> None:
        self.prewarmed: Counter[str] = Counter()  # counts by result: "used" or "wasted"
        self._gaps = IdleGaps()
        self._histories: dict[str, _ModelHistory] = {}  # least recently used first
        self._sampled_at = -math.inf
        self._remote_rates: Mapping[str, float] = {}
        self._ready: frozenset[str] = frozenset()
        self._unused_prewarms: set[str] = set()  # ready models that were prewarmed and not requested since

    def sample(self, fleet: Fleet, costs: CostModel, now: float, queued_models: Callable[[], Iterable[str]] = tuple) -> None:
        """Record which models are ready and in use, for forecasts. `queued_models` returns those with requests in scheduler queues."""
        if now < self._sampled_at + SAMPLE_INTERVAL_S:
            return
        running, before = _running(fleet), self._sampled_at
        self._sampled_at = now
        for model in (*running, *queued_models(), *self._requested_since(costs, before)):
            history = self._histories.pop(model, None)
            if history is None:
                if len(self._histories) >= MAX_TRACKED_MODELS:
                    del self._histories[next(iter(self._histories))]
                history = _ModelHistory(now)
            elif history.used_at < before:
                self._gaps.record_gap(model, now - history.used_at)
            self._histories[model] = history
            history.used_at, history.prewarm_from = now, math.nan
        for model, history in self._histories.items():
            if history.peak.maximum or model in running:
                history.peak.add(running.get(model, 0), now, for_s=self.cold_start_s(fleet, costs, model))
        self._track_prewarms(frozenset(fleet.ready_models()), before)

    def _requested_since(self, costs: CostModel, since: float) -> set[str]:
        """Return the models requested from this scheduler after `since`, and those whose request rate at other schedulers has risen."""
        remote, before = costs.demand.remote_rates(), self._remote_rates
        self._remote_rates = remote
        return {*costs.demand.requested_since(since), *(model for model, rate in remote.items() if rate > before.get(model, 0.0))}

    def _track_prewarms(self, ready: frozenset[str], before: float) -> None:
        """Count prewarmed models (loaded ahead of any request) as used once requested, or as wasted if they are evicted first."""
        if before > -math.inf:
            self._unused_prewarms |= {model for model in ready - self._ready if not self._is_used_since(model, before)}
        self._ready = ready
        for model in sorted(self._unused_prewarms):
            if self._is_used_since(model, before):
                self._unused_prewarms.discard(model)
                self.prewarmed["used"] += 1
                self._histories[model].prewarmed_used += 1
            elif model not in ready:
                self._unused_prewarms.discard(model)
                self.prewarmed["wasted"] += 1
                if model in self._histories:
                    self._histories[model].prewarmed_wasted += 1

    def _is_used_since(self, model: str, since: float) -> bool:
        history = self._histories.get(model)
        return history is not None and history.used_at > since

    def cold_start_s(self, fleet: Fleet, costs: CostModel, model: str) -> float:
        """Return the break-even idle time: keeping an idle replica of the model for this many seconds costs as much as one cold start."""
        if worth_s := fleet.cold_start_worth_s(model):
            return worth_s
        for group in fleet.groups_for(model):
            return COLD_START_LOADS * costs.estimates.loads.disk_load_s(group.members[0], model)
        return 0.0

    def prewarm_candidates(self, fleet: Fleet, costs: CostModel, now: float) -> Iterator[tuple[str, float]]:
        """Yield each unloaded model that should be preloaded now, with the time by which its next request is expected."""
        for model, history in self._histories.items():
            if history.used_at < now and not fleet.has_ready(model) and not fleet.loading_on(model):
                self._compute_windows(model, history, self.cold_start_s(fleet, costs, model))
                if history.prewarm_from <= now < history.prewarm_until:
                    yield model, history.prewarm_until

    def _compute_windows(self, model: str, history: _ModelHistory, cold_start_s: float) -> None:
        if math.isnan(history.prewarm_from):
            first, *later = self._gaps.windows(model, cold_start_s)
            history.keep_until = history.used_at + first.until_s
            history.prewarm_from = history.used_at + later[0].from_s if later else math.inf
            history.prewarm_until = history.used_at + later[0].until_s if later else math.inf

    def past_keep_alive(self, fleet: Fleet, costs: CostModel, now: float) -> Iterator[tuple[str, float]]:
        """Yield (model, idle seconds) for each model that has been idle beyond its keep-alive time and is not expected back soon."""
        for model, history in self._histories.items():
            if history.used_at >= self._sampled_at or not fleet.has_ready(model):
                continue
            cold_start_s = self.cold_start_s(fleet, costs, model)
            self._compute_windows(model, history, cold_start_s)
            is_awaited = history.prewarm_from - cold_start_s <= now < history.prewarm_until
            if now >= history.keep_until and not is_awaited:
                yield model, now - history.used_at

    def request_probability(self, model: str, now: float, until: float) -> float:
        """Return the probability that an idle model is requested before `until`; 1.0 if it has no history."""
        history = self._histories.get(model)
        return 1.0 if history is None else self._gaps.request_probability(model, now - history.used_at, until - now)

    def forecasts(self, fleet: Fleet, costs: CostModel, now: float) -> list[Forecast]:
        """Return a forecast for each model that was used or has a minimum or maximum replica count, highest request rate first."""
        bounds = {model.name: (model.min_copies, model.max_copies) for model in fleet.bounded_models()}
        found = [self._forecast(model, history, fleet, costs, now) for model, history in self._histories.items()]
        found += [
            Forecast(model, 0.0, 0, fleet.replica_count(model), 0.0, 0.0, math.inf, 0, 0)
            for model in bounds.keys() - self._histories.keys()
        ]
        found = [_apply_bounds(each, *bounds[each.model]) if each.model in bounds else each for each in found]
        return sorted(found, key=lambda each: (-each.rate, each.model))

    def _forecast(self, model: str, history: _ModelHistory, fleet: Fleet, costs: CostModel, now: float) -> Forecast:
        ready, loading = fleet.ready_on(model), fleet.loading_on(model)
        cold_start_s, idle_s = self.cold_start_s(fleet, costs, model), max(0.0, now - history.used_at)
        is_in_use = history.used_at >= self._sampled_at
        held_for_s = math.inf if is_in_use else self._gaps.keep_alive(model, idle_s, cold_start_s).for_s
        self._compute_windows(model, history, cold_start_s)
        slots = min((each.state.slots for each in (*ready.values(), *loading.values())), default=1)
        return Forecast(
            model,
            costs.demand.rate(model, now),
            max(math.ceil(history.peak.maximum / slots), int(held_for_s > 0)),
            len(ready) + len(loading),
            0.0 if is_in_use else idle_s,
            held_for_s,
            max(0.0, history.prewarm_from - now) if now < history.prewarm_until else math.inf,
            history.prewarmed_used,
            history.prewarmed_wasted,
        )


def _apply_bounds(forecast: Forecast, least: int, most: int) -> Forecast:
    """Clamp a forecast's recommended replica count to the model's configured minimum and maximum. A maximum of 0 means no limit."""
    wanted = max(forecast.copies_wanted, least)
    is_kept = 0 < forecast.copies_held <= least
    return forecast._replace(
        copies_wanted=min(wanted, most) if most else wanted,
        held_for_s=math.inf if is_kept else forecast.held_for_s,
        min_copies=least,
        max_copies=most,
    )


def _running(fleet: Fleet) -> dict[str, int]:
    """Count the requests running or queued on workers, by model."""
    running: dict[str, int] = {}
    for candidate in fleet.candidates():
        state = candidate.entry.state
        if state.busy_slots or state.queue_depth:
            for name, status in state.models.items():
                if status.in_flight or status.queued:
                    running[name] = running.get(name, 0) + status.in_flight + status.queued
    return running
