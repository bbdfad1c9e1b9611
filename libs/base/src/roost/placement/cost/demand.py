"""How often each model is asked for, and what it costs to have put one out that is asked for again.

State: for each model a rate that fades, and when it was last brought up to date; what other deciders last told that they are asked; and how
many requests wait in this decider for each.
Time is the caller's. A rate is the number of recent arrivals, each weighted by `exp(-age / window)`, divided by the window as far as this
decider has lived through it, and what the others have told. Where popularity has shifted, the past is scaled to the present at once.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from math import exp
from typing import NamedTuple

from roost.cluster.catalogue import MAX_MODELS
from roost.placement.cost.demand_shifts import shifted_by

WINDOW_S = 30.0  # long enough to tell a model that is asked for every ten seconds from one that is not, short enough to follow a crowd
# Between two looks whether popularity has shifted: so many requests, and one more for each model, in so many seconds at least.
LOOK_AFTER, LOOK_AFTER_S = 100, 1.0
_FADED = 1e-3  # arrivals: what one is worth after seven windows


Rates = tuple[tuple[str, float], ...]
"""Requests a second, by model."""


class DemandSnapshot(NamedTuple):
    """A demand written down: since when it was counted, (model, faded arrivals, as of), and what others told, by their names."""

    since: float | None
    recent: tuple[tuple[str, float, float], ...]
    told: tuple[tuple[str, Rates], ...] = ()


class Demand:
    """Arrival rates of models, in requests a second. `follows_shifts` False: the past counts for its whole window, whatever comes."""

    def __init__(self, window_s: float = WINDOW_S, *, follows_shifts: bool = True) -> None:
        self._until_look = LOOK_AFTER if follows_shifts else -1  # requests
        self._looked_at = -math.inf
        self._seen: dict[str, float] = {}  # the faded arrivals of then
        self._window_s = window_s
        self._recent: dict[str, tuple[float, float]] = {}  # model -> (faded arrivals, as of)
        self._told: dict[str, Mapping[str, float]] = {}  # by other deciders
        self._elsewhere: dict[str, float] = {}  # their sums
        self._waiting: dict[str, int] = {}
        self.all_waiting = 0  # the sum of `lines`; not to be written
        self._since: float | None = None
        self._divisor: tuple[float, float] = (-math.inf, 1.0)  # as of then: the window, as far as it was lived through

    def arrived(self, model: str, now: float) -> None:
        """One more request asks for the model."""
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
        """What has come since the last look is what the counts have gained, beside fading."""
        if now < self._looked_at + LOOK_AFTER_S:
            self._until_look = LOOK_AFTER // 10
            return
        window_s, seen = self._window_s, self._seen
        counts = {model: faded * exp((as_of - now) / window_s) for model, (faded, as_of) in self._recent.items()}
        # Of what took longer than a third of the window, fading has shown enough.
        if (all_seen := math.fsum(seen.values())) >= 1.0 and self._looked_at >= max(since + LOOK_AFTER_S, now - window_s / 3):
            kept = exp((self._looked_at - now) / window_s)
            # What each that was counted then lets expect.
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
        """Requests a second, 0.0 for a model that was never asked for. What came before this decider lived is not held against it.

        `is_own`: without what other deciders are asked.
        """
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
        """Requests that wait in this decider, by model."""
        return self._waiting

    def waiting(self, model: str) -> int:
        """Requests that wait for it in this decider."""
        return self._waiting.get(model, 0)

    def waits(self, model: str, by: int = 1) -> None:
        """So many more wait for it, or fewer. The dispatcher says so; no snapshot keeps it, for lines are kept themselves."""
        self.all_waiting += by
        waiting = self._waiting.get(model, 0) + by
        if waiting:
            self._waiting[model] = waiting
        else:
            del self._waiting[model]

    def asked_since(self, at: float) -> list[str]:
        """Models that this decider was asked for then or later."""
        return [model for model, (_, as_of) in self._recent.items() if as_of >= at]

    def told_rate(self, model: str) -> float:
        """How often other deciders are asked for it, by what they told last."""
        return self._elsewhere.get(model, 0.0)

    def told_rates(self) -> Mapping[str, float]:
        """How often others are asked for each model, by what they told last."""
        return dict(self._elsewhere)

    def own_rates(self, now: float, at_least: float) -> Mapping[str, float]:
        """What this decider itself is asked for: of the models that are asked for that often."""
        rates = {model: self.rate(model, now, is_own=True) for model in self._recent}
        return {model: rate for model, rate in rates.items() if rate >= at_least}

    def told(self, who: str, rates: Rates) -> bool:
        """What another decider of the same workers is asked for, in place of what it told before. False if that is the same."""
        before, after = self._told.pop(who, {}), dict(rates[:MAX_MODELS])
        if after:
            self._told[who] = after
        for model in {**before, **after}:
            if before.get(model) != after.get(model):
                self._sum_up(model)
        return before != after

    def _sum_up(self, model: str) -> None:
        rate = math.fsum(rates[model] for rates in self._told.values() if model in rates)  # exact: in whatever order they were told
        if rate:
            self._elsewhere[model] = rate
        else:
            self._elsewhere.pop(model, None)

    def is_known(self, now: float) -> bool:
        """Whether it has been counted for a whole window."""
        return self._since is not None and now - self._since >= self._window_s

    def snapshot(self) -> DemandSnapshot:
        """All of it."""
        recent = tuple((model, faded, as_of) for model, (faded, as_of) in self._recent.items())
        return DemandSnapshot(self._since, recent, tuple((who, tuple(rates.items())) for who, rates in self._told.items()))

    def restore(self, snapshot: DemandSnapshot) -> None:
        """Go on as the one that was written down."""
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
    """Seconds that others are expected to wait because a model was put out: those who are `waiting` for it and those who ask while it is
    away, each for as long as it is.
    """
    return (waiting + rate * away_s) * away_s
