"""Estimate each model's request rate, and the cost of evicting a model that is in demand.

A rate is the count of arrivals, each weighted by `exp(-age / window)`, divided by the part of the window observed so far. Rates reported by
other schedulers are added. When a model's popularity shifts, its history is rescaled at once.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from math import exp
from typing import NamedTuple

from roost.cluster.catalogue import MAX_MODELS
from roost.placement.cost.demand_shifts import shifted_by

WINDOW_S = 30.0  # long enough to detect 1 request per 10 s, short enough to follow a burst
# Popularity shifts are checked after this many requests (plus 1 per model), and at most once per this many seconds.
LOOK_AFTER, LOOK_AFTER_S = 100, 1.0
_FADED = 1e-3  # the weight of one arrival after 7 windows


Rates = tuple[tuple[str, float], ...]
"""Requests per second, by model."""


class DemandSnapshot(NamedTuple):
    """Saved demand: the start of counting, (model, decayed arrivals, as of) entries, and other schedulers' rates by name."""

    since: float | None
    recent: tuple[tuple[str, float, float], ...]
    told: tuple[tuple[str, Rates], ...] = ()


class Demand:
    """Tracks request rates per second and queue lengths, by model. `follows_shifts=False` disables popularity shift detection."""

    def __init__(self, window_s: float = WINDOW_S, *, follows_shifts: bool = True) -> None:
        self._until_look = LOOK_AFTER if follows_shifts else -1  # in requests
        self._looked_at = -math.inf
        self._seen: dict[str, float] = {}  # decayed arrivals at the last check
        self._window_s = window_s
        self._recent: dict[str, tuple[float, float]] = {}  # model -> (decayed arrivals, as of)
        self._told: dict[str, Mapping[str, float]] = {}  # rates by reporting scheduler
        self._elsewhere: dict[str, float] = {}  # their sums, by model
        self._waiting: dict[str, int] = {}
        self.all_waiting = 0  # the sum of `queued_by_model`; read-only
        self._since: float | None = None
        self._divisor: tuple[float, float] = (-math.inf, 1.0)  # cached (as of, observed part of the window)

    def arrived(self, model: str, now: float) -> None:
        """Count one request for the model."""
        if self._since is None:
            self._since = now
        self._until_look -= 1
        if not self._until_look:
            self._look(now, self._since)
        known = self._recent.get(model)
        if known is not None:
            faded, as_of = known
            self._recent[model] = (faded * exp((as_of - now) / self._window_s) + 1.0, now)
            return
        if len(self._recent) >= MAX_MODELS:
            self._drop_faded(now)
        if len(self._recent) < MAX_MODELS:
            self._recent[model] = (1.0, now)

    def _look(self, now: float, since: float) -> None:
        """Compare the arrivals since the last check with the expected counts, and rescale the models whose rate has shifted."""
        if now < self._looked_at + LOOK_AFTER_S:
            self._until_look = LOOK_AFTER // 10
            return
        window_s, seen = self._window_s, self._seen
        counts = {model: faded * exp((as_of - now) / window_s) for model, (faded, as_of) in self._recent.items()}
        # After more than a third of the window, decay alone has followed the shift.
        if (all_seen := math.fsum(seen.values())) >= 1.0 and self._looked_at >= max(since + LOOK_AFTER_S, now - window_s / 3):
            kept = exp((self._looked_at - now) / window_s)
            # Expected new arrivals per previously counted arrival, by share of traffic and by elapsed time.
            by_share = max(1.0, math.fsum(counts.values()) - kept * all_seen) / all_seen
            by_rate = (1.0 - kept) / (1.0 - exp((since - self._looked_at) / window_s))
            for model, count in counts.items():
                before = max(_FADED, seen.get(model, 0.0))
                came = max(0.0, count - before * kept)
                factor = shifted_by(came, before, by_share, by_rate)
                if factor != 1.0:
                    counts[model] = came + factor * before * kept
                    self._recent[model] = counts[model], now
        self._looked_at, self._seen, self._until_look = now, counts, LOOK_AFTER + len(counts)

    def rate(self, model: str, now: float, *, is_own: bool = False) -> float:
        """Return the model's requests per second; 0.0 if it was never requested. `is_local` leaves out other schedulers' rates."""
        elsewhere = self._elsewhere.get(model, 0.0) if self._elsewhere and not is_own else 0.0
        known = self._recent.get(model)
        if known is None or self._since is None:
            return elsewhere
        if self._divisor[0] != now:
            lived_s = max(1.0, now - self._since)
            self._divisor = (now, self._window_s * (1.0 - exp(-lived_s / self._window_s)))
        return known[0] * exp((known[1] - now) / self._window_s) / self._divisor[1] + elsewhere

    @property
    def lines(self) -> Mapping[str, int]:
        """The number of requests queued in this scheduler, by model."""
        return self._waiting

    def waiting(self, model: str) -> int:
        """Return the number of requests for the model queued in this scheduler."""
        return self._waiting.get(model, 0)

    def waits(self, model: str, by: int = 1) -> None:
        """Change the model's queue length by `by`. Snapshots omit these counts; the dispatcher rebuilds them."""
        self.all_waiting += by
        waiting = self._waiting.get(model, 0) + by
        if waiting:
            self._waiting[model] = waiting
        else:
            del self._waiting[model]

    def asked_since(self, at: float) -> list[str]:
        """Return the models requested from this scheduler at or after time `at`."""
        return [model for model, (_, as_of) in self._recent.items() if as_of >= at]

    def told_rate(self, model: str) -> float:
        """Return the model's request rate as last reported by the other schedulers."""
        return self._elsewhere.get(model, 0.0)

    def told_rates(self) -> Mapping[str, float]:
        """Return every model's request rate as last reported by the other schedulers."""
        return dict(self._elsewhere)

    def own_rates(self, now: float, at_least: float) -> Mapping[str, float]:
        """Return this scheduler's own request rates, for models at or above `at_least`."""
        rates = {model: self.rate(model, now, is_own=True) for model in self._recent}
        return {model: rate for model, rate in rates.items() if rate >= at_least}

    def told(self, who: str, rates: Rates) -> bool:
        """Replace the rates reported by another scheduler. Return whether they changed."""
        before, after = self._told.pop(who, {}), dict(rates[:MAX_MODELS])
        if after:
            self._told[who] = after
        for model in {**before, **after}:
            if before.get(model) != after.get(model):
                self._sum_up(model)
        return before != after

    def _sum_up(self, model: str) -> None:
        rate = math.fsum(rates[model] for rates in self._told.values() if model in rates)  # fsum is independent of report order
        if rate:
            self._elsewhere[model] = rate
        else:
            self._elsewhere.pop(model, None)

    def is_known(self, now: float) -> bool:
        """Return whether demand has been observed for a full window."""
        return self._since is not None and now - self._since >= self._window_s

    def snapshot(self) -> DemandSnapshot:
        recent = tuple((model, faded, as_of) for model, (faded, as_of) in self._recent.items())
        return DemandSnapshot(self._since, recent, tuple((who, tuple(rates.items())) for who, rates in self._told.items()))

    def restore(self, snapshot: DemandSnapshot) -> None:
        """Replace the rates with those of a snapshot."""
        self._since = snapshot.since
        self._recent = {model: (faded, as_of) for model, faded, as_of in snapshot.recent}
        self._told, self._elsewhere = {}, {}
        for who, rates in snapshot.told:
            self.told(who, rates)

    def _drop_faded(self, now: float) -> None:
        self._recent = {
            model: (faded, as_of) for model, (faded, as_of) in self._recent.items() if faded * exp((as_of - now) / self._window_s) >= _FADED
        }

    def __repr__(self) -> str:
        return f"<Demand for {len(self._recent)} models, window {self._window_s:g} s>"


def cost_of_absence_s(rate: float, away_s: float, waiting: float = 0.0) -> float:
    """Return the total delay from evicting a model for `away_s`: queued requests and new arrivals each wait that long."""
    return (waiting + rate * away_s) * away_s
