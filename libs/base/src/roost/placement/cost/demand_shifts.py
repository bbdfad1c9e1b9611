"""Detect a shift in a model's popularity well before the decaying rate shows it.

A model has shifted if its recent request count is far from both its expected share of traffic and its expected rate. Requiring both ignores
cluster-wide bursts, and bursts for other models. Short per-model bursts are mistaken for shifts.
"""

from __future__ import annotations

import math

MIN_DEVIATIONS = 3.5  # standard deviations: 1 false positive in 2,000 checks of a model
MIN_FACTOR = 1.5  # the decaying rate follows smaller changes fast enough


def shift_factor(arrivals: float, before: float, by_share: float, by_rate: float) -> float:
    """Return a conservative factor by which a model's rate has changed, or 1.0 if the change may be noise.

    `arrivals` is the new request count. The expected count is `before` times `by_share` (same share of traffic) or `by_rate` (same rate).
    Those three must be positive.
    """
    # the nearest value between the two expectations
    expected = min(max(arrivals, before * min(by_share, by_rate)), before * max(by_share, by_rate))
    deviations = 2.0 * abs(
        math.sqrt(arrivals + 0.375) - math.sqrt(expected + 0.375)
    )  # also valid for small counts (Anscombe, Biometrika 1948)
    deviations /= math.sqrt(1.0 + expected / before)  # the earlier count is noisy too
    if deviations < MIN_DEVIATIONS or expected / MIN_FACTOR < arrivals < expected * MIN_FACTOR:
        return 1.0
    return max(1.0, arrivals) / expected
