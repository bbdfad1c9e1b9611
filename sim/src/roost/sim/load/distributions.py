"""Random distributions: of service, load and think times, of gaps between arrivals, and of the model that a request is for."""

import math
from bisect import bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import accumulate
from random import Random

Draw = Callable[[Random], float]


@dataclass(frozen=True, slots=True)
class Distribution:
    """A distribution of non-negative values. `cv` (coefficient of variation) is the standard deviation divided by the mean."""

    name: str
    mean: float
    cv: float
    sample: Draw

    def __repr__(self) -> str:
        return f"<{self.name} mean={self.mean:g} cv={self.cv:g}>"


def checked_number(name: str, value: float, *, lowest: float = 0.0, is_open: bool = True) -> float:
    if not math.isfinite(value) or value < lowest or (is_open and value == lowest):
        raise ValueError(f"{name} must be {'more than' if is_open else 'at least'} {lowest:g} (got {value})")
    return value


def deterministic(value_s: float) -> Distribution:
    """Return a distribution that always gives `value_s`, which may be 0."""
    value = float(checked_number("value_s", value_s, is_open=False))
    return Distribution("deterministic", value, 0.0, lambda _rng: value)


def exponential(mean_s: float) -> Distribution:
    """Return an exponential distribution with mean `mean_s`."""
    rate = 1.0 / checked_number("mean_s", mean_s)
    return Distribution("exponential", mean_s, 1.0, lambda rng: -math.log(1.0 - rng.random()) / rate)


def gamma_time(mean_s: float, cv: float) -> Distribution:
    """Return a gamma distribution with this mean and coefficient of variation. It is burstier than exponential if `cv` is above 1."""
    shape = 1.0 / checked_number("cv", cv) ** 2
    scale = checked_number("mean_s", mean_s) / shape
    return Distribution("gamma", mean_s, cv, lambda rng: rng.gammavariate(shape, scale))


def lognormal(mean_s: float, cv: float) -> Distribution:
    """Return a log-normal distribution with this mean and coefficient of variation. It fits the token counts of chats well."""
    variance = math.log(1.0 + checked_number("cv", cv) ** 2)
    mu, sigma = math.log(checked_number("mean_s", mean_s)) - variance / 2, math.sqrt(variance)
    return Distribution("lognormal", mean_s, cv, lambda rng: rng.lognormvariate(mu, sigma))


def uniform_between(low_s: float, high_s: float) -> Distribution:
    """Return a uniform distribution from `low_s` to `high_s`."""
    checked_number("low_s", low_s, is_open=False)
    checked_number("high_s", high_s, lowest=low_s, is_open=False)
    mean = (low_s + high_s) / 2
    cv = (high_s - low_s) / math.sqrt(12.0) / mean if mean else 0.0
    return Distribution("uniform", mean, cv, lambda rng: low_s + (high_s - low_s) * rng.random())


def as_distribution(value: Distribution | float) -> Distribution:
    """Convert a plain number to a constant distribution. Return a distribution unchanged."""
    return value if isinstance(value, Distribution) else deterministic(value)


@dataclass(frozen=True, slots=True)
class Popularity:
    """The models' shares of requests, most popular first. They sum to 1.

    Every `drifts_every_s` seconds (0: never), the least popular model becomes the most popular, and the others drop one rank.
    """

    shares: tuple[float, ...]
    drifts_every_s: float = 0.0

    def at(self, place: int, now: float) -> int:
        """Return the index of the model whose popularity rank is `place` at time `now`."""
        return (place - int(now / self.drifts_every_s)) % len(self.shares) if self.drifts_every_s else place

    def picker(self, rng: Random) -> Callable[[], int]:
        """Return a function that randomly picks the model for a request, weighted by popularity.

        The function returns the model's rank, where 0 is the most popular.
        """
        if len(self.shares) == 1:
            return lambda: 0
        bounds, draw = list(accumulate(self.shares)), rng.random
        last = len(bounds) - 1
        return lambda: min(bisect_right(bounds, draw()), last)


def zipf(models: int, alpha: float = 1.0) -> Popularity:
    """Return Zipf popularity: the k-th model's share is proportional to 1 / k^alpha. With alpha 0, all shares are equal."""
    if models < 1 or alpha < 0:
        raise ValueError(f"models must be 1 or more and alpha 0 or more (got {models} and {alpha})")
    return shares([k**-alpha for k in range(1, models + 1)])


def drifting(popularity: Popularity, every_s: float) -> Popularity:
    """Return a copy of `popularity` in which the popular models change over time: the ranking rotates every `every_s` seconds."""
    if not every_s > 0:
        raise ValueError(f"every_s must be more than 0 (got {every_s})")
    return Popularity(popularity.shares, every_s)


def uniform(models: int) -> Popularity:
    """Return equal popularity for all models."""
    return zipf(models, 0.0)


def shares(weights: Sequence[float]) -> Popularity:
    """Return a model popularity in which each model's share of requests is proportional to its entry in `weights`."""
    total = math.fsum(weights)
    if not weights or min(weights) < 0 or total <= 0:
        raise ValueError("weights must be 0 or more, and one of them above 0")
    return Popularity(tuple(weight / total for weight in weights))
