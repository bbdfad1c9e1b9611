"""Model popularity distributions, which decide the model of each request."""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import accumulate
from random import Random


@dataclass(frozen=True, slots=True)
class Popularity:
    """The models' shares of requests, most popular first. They sum to 1.

    Every `drifts_every_s` seconds (0: never), the least popular model becomes the most popular, and the others drop one rank.
    """

    shares: tuple[float, ...]
    drifts_every_s: float = 0.0

    def at(self, place: int, now: float) -> int:
        """Return the index of the model that has this popularity rank at time `now`."""
        return (place - int(now / self.drifts_every_s)) % len(self.shares) if self.drifts_every_s else place

    def picker(self, rng: Random) -> Callable[[], int]:
        """Return a function that samples a popularity rank."""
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
    """Return the same shares, rotated among the models every `every_s` seconds."""
    if not every_s > 0:
        raise ValueError(f"every_s must be more than 0 (got {every_s})")
    return Popularity(popularity.shares, every_s)


def uniform(models: int) -> Popularity:
    """Return equal popularity for all models."""
    return zipf(models, 0.0)


def shares(weights: Sequence[float]) -> Popularity:
    """Return popularity proportional to `weights`."""
    total = math.fsum(weights)
    if not weights or min(weights) < 0 or total <= 0:
        raise ValueError("weights must be 0 or more, and one of them above 0")
    return Popularity(tuple(weight / total for weight in weights))
