"""Telling a change of popularity from chance, long before a rate that fades shows it.

The last requests are held against what the rates had let expect. A model has shifted if its number among them is far from that, both as a
share of all and by the clock: a burst of everything changes no share, and a crowd for one model takes nothing from the others.
Behaves badly where each model's requests come in crowds of their own that are over at once, for it takes each of them for a change.
"""

from __future__ import annotations

import math

BEYOND_CHANCE = 3.5  # standard deviations of a count: by chance once in 2,000 looks at a model
LEAST_FACTOR = 1.5  # smaller changes are followed soon enough


def shifted_by(came: float, before: float, by_share: float, by_rate: float) -> float:
    """The factor by which a model's rate has changed at least, 1.0 if that may be chance. So many requests `came` for it; each of those
    counted `before` let expect `by_share` of all that came, and `by_rate` in that time. These three are above 0.
    """
    expected = min(max(came, before * min(by_share, by_rate)), before * max(by_share, by_rate))  # what is nearest, between the two
    deviations = 2.0 * abs(math.sqrt(came + 0.375) - math.sqrt(expected + 0.375))  # also of small counts (Anscombe, Biometrika 1948)
    deviations /= math.sqrt(1.0 + expected / before)  # what came before was chance, too
    if deviations < BEYOND_CHANCE or expected / LEAST_FACTOR < came < expected * LEAST_FACTOR:
        return 1.0
    return max(1.0, came) / expected
