"""Measured gossip delays, from which simulations of large clusters sample.

The tables hold quantiles of 2 delays: until a sidecar's update reaches another sidecar, and until a crashed member is suspected. They come
from the real protocol in virtual time (`python -m roost.sim.measure_ageing`), with rounds every 200 ms and fan-out 2. Each update is also
pushed at once to 6 members. Clusters below 67 members push to more members, so they are faster than modelled. Other sizes are interpolated
or extrapolated in the logarithm of the size.

The model leaves out correlation between receivers' delays, and the bandwidth budget, which slows rounds at many hundreds of members.
"""

import math
from collections.abc import Sequence

from roost.cluster.rng import Rng

SHARES = (0.0, 0.05, 0.25, 0.5, 0.75, 0.95, 1.0)
PROPAGATION_S: dict[int, tuple[float, ...]] = {
    5: (0.0002, 0.0003, 0.0007, 0.0010, 0.0015, 0.0019, 0.0020),
    10: (0.0002, 0.0003, 0.0008, 0.0014, 0.0171, 0.0943, 0.2019),
    25: (0.0002, 0.0006, 0.0019, 0.0592, 0.1194, 0.1976, 0.3918),
    50: (0.0002, 0.0009, 0.0476, 0.1098, 0.1736, 0.2622, 0.4867),
    100: (0.0002, 0.0017, 0.0954, 0.1631, 0.2281, 0.3162, 0.5381),
    200: (0.0002, 0.0339, 0.1672, 0.2515, 0.3315, 0.4511, 0.9993),
}
DETECTION_S: dict[int, tuple[float, ...]] = {
    5: (1.0082, 1.0176, 1.0352, 1.0536, 1.0857, 1.0976, 1.0978),
    10: (1.0497, 1.0512, 1.1911, 1.1987, 1.2547, 1.5580, 1.6631),
    25: (1.1757, 1.2357, 1.2675, 1.4824, 1.5698, 1.6468, 1.6992),
    50: (1.1050, 1.1311, 1.1656, 1.2006, 1.2370, 1.2900, 1.3763),
    100: (1.1222, 1.1655, 1.2238, 1.2643, 1.3159, 1.3855, 1.4444),
    200: (1.0859, 1.1711, 1.2406, 1.3063, 1.7231, 1.8567, 1.9885),
}


class Staleness:
    """Samples gossip delays for a cluster of `nodes` members."""

    def __init__(self, nodes: int) -> None:
        self._propagation = quantiles_for_size(PROPAGATION_S, nodes)
        self._detection = quantiles_for_size(DETECTION_S, nodes)

    def propagation_delay_s(self, rng: Rng) -> float:
        """Sample the seconds from one sidecar publishing an update until another sidecar has it."""
        return sample_from_quantiles(self._propagation, rng)

    def detection_delay_s(self, rng: Rng) -> float:
        """Sample the time from a crash until another sidecar suspects the member."""
        return sample_from_quantiles(self._detection, rng)


def quantiles_for_size(table: dict[int, tuple[float, ...]], nodes: int) -> tuple[float, ...]:
    """Return the gossip delay quantiles for a cluster of `nodes` members, from a `table` keyed by cluster size.

    Other sizes are interpolated or extrapolated in log(size). A cluster smaller than all in the table uses the smallest one's row.
    """
    sizes = sorted(table)
    if nodes <= sizes[0]:
        return table[sizes[0]]
    above = next((size for size in sizes if size >= nodes), sizes[-1])
    low = sizes[sizes.index(above) - 1]
    place = (math.log(nodes) - math.log(low)) / (math.log(above) - math.log(low))
    return tuple(max(0.0, a + place * (b - a)) for a, b in zip(table[low], table[above], strict=True))


def sample_from_quantiles(quantiles: Sequence[float], rng: Rng) -> float:
    """Draw a random value from a distribution given by its `quantiles` at the probabilities in SHARES, interpolating linearly."""
    share = rng.random()
    for left in range(len(SHARES) - 1):
        if share <= SHARES[left + 1]:
            low, high = quantiles[left], quantiles[left + 1]
            return low + (high - low) * (share - SHARES[left]) / (SHARES[left + 1] - SHARES[left])
    return quantiles[-1]
