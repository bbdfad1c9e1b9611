"""Learn each model's idle gaps between requests, to decide how long to keep an idle replica and when to prewarm.

Each model has a decaying histogram with 4 bins per doubling of the gap. A slower-decaying histogram of all models is the prior for rarely
seen ones, because busy and quiet hours affect all models together.
"""

import math
from collections.abc import Iterator
from itertools import accumulate
from typing import Final, NamedTuple

COLD_START_LOADS: Final = 30.0  # one cold start costs as much as keeping an idle replica for this many load times
SHORTEST_S: Final = 0.5  # shorter gaps are ignored
BINS: Final = 80  # the last bin ends at about 5 days
DECAY: Final = 0.9  # per new gap of the model; about the last 10 dominate
GLOBAL_DECAY: Final = 0.97  # the same for the histogram of all models; about the last 30 dominate
PRIOR_GAPS: Final = 8.0  # weight of the histogram of all models, in gaps
MIN_GAPS: Final = 3  # with fewer gaps, keep a replica for the cost of one cold start, which is at most twice the optimum
MAX_TRACKED_MODELS: Final = 10_000  # further models get no histogram of their own
EPSILON: Final = 1e-9  # tolerance for rounding errors in sums of weights
MIN_PREWARM_GAIN: Final = 1 / 3  # minimum gain of a prewarm, as a share of a cold start's cost; below it, half are wasted

_ENDS_S: Final[tuple[float, ...]] = tuple(SHORTEST_S * 2.0 ** (number / 4.0) for number in range(BINS))

_NO_GAPS: Final = (0.0,) * BINS


class KeepAliveCosts(NamedTuple):
    """How much longer to keep an idle replica (`for_s`), and the expected saving over evicting it now (`gain_s`), in seconds."""

    for_s: float = 0.0
    gain_s: float = 0.0


class KeepAliveWindow(NamedTuple):
    """An interval in which keeping a model loaded is expected to pay off, in seconds after the model's last use."""

    from_s: float
    until_s: float


class IdleGaps:
    """Histograms of the idle time between requests, in seconds, per model and for all models together."""

    def __init__(self) -> None:
        self._own: dict[str, list[float]] = {}
        self._counts: dict[str, int] = {}
        self._all = [0.0] * BINS

    def record_gap(self, model: str, gap_s: float) -> None:
        """Record that the model was idle for `gap_s` seconds before its latest request."""
        if gap_s <= SHORTEST_S:
            return
        bin_index = _bin(gap_s)
        self._all[:] = [count * GLOBAL_DECAY for count in self._all]
        self._all[bin_index] += 1.0
        own = self._own.get(model)
        if own is None:
            if len(self._own) >= MAX_TRACKED_MODELS:
                return
            own = self._own[model] = [0.0] * BINS
        own[:] = [count * DECAY for count in own]
        own[bin_index] += 1.0
        self._counts[model] = self._counts.get(model, 0) + 1

    def request_probability(self, model: str, idle_s: float, within_s: float) -> float:
        """Return the probability that a model idle for `idle_s` seconds is requested within `within_s` more; 1.0 without any history."""
        if not any(self._all):
            return 1.0
        weights = self._weights(model)
        still_idle = _weight_above(weights, idle_s)
        return 1.0 - _weight_above(weights, idle_s + within_s) / still_idle if still_idle > EPSILON else 0.0

    def keep_alive(self, model: str, idle_s: float, cold_start_s: float) -> KeepAliveCosts:
        """Return how much longer to keep a model loaded after `idle_s` seconds without a request, and the expected saving.

        The result minimizes expected idle time plus cold starts, counting each cold start as `cold_start_s` seconds. It is found by trying
        each bin boundary in the histogram of gaps between the model's requests (Karlin et al., Algorithmica 1994, section 4).
        """
        if self._counts.get(model, 0) < MIN_GAPS:
            left_s = max(0.0, cold_start_s - idle_s)
            return KeepAliveCosts(left_s, left_s)
        begins = _bin(idle_s)
        weights = self._weights(model)[begins:]
        begins_s = _ENDS_S[begins - 1] if begins else 0.0
        weights[0] *= max(0.0, (_ENDS_S[begins] - idle_s) / (_ENDS_S[begins] - begins_s))  # the part of the bin that is still ahead
        left = total = math.fsum(weights)
        if total <= EPSILON:  # no recorded gap is this long
            return KeepAliveCosts()
        best, held_s, avoided, begins_s = KeepAliveCosts(), 0.0, 0.0, idle_s
        for weight, ends_s in zip(weights, _ENDS_S[begins:], strict=True):
            left = max(0.0, left - weight)
            avoided += weight
            held_s += weight * ((begins_s + ends_s) / 2.0 - idle_s)
            gain_s = (avoided * cold_start_s - held_s - left * (ends_s - idle_s)) / total
            if gain_s > best.gain_s:
                best = KeepAliveCosts(ends_s - idle_s, gain_s)
            if left <= EPSILON:  # no longer gaps remain
                break
            begins_s = ends_s
        return best

    def windows(self, model: str, cold_start_s: float) -> Iterator[KeepAliveWindow]:
        """Yield the periods during which an idle model is worth having in memory, measured from its last request.

        The first period is the keep-alive time. Later ones cover the times at which requests are likely to return.
        """
        until_s = self.keep_alive(model, 0.0, cold_start_s).for_s
        yield KeepAliveWindow(0.0, until_s)
        if self._counts.get(model, 0) < MIN_GAPS:
            return
        longer = list(accumulate(reversed(self._weights(model)), initial=0.0))  # from the last bin to the first
        best, most = None, 0.0
        for number, from_s in enumerate(_ENDS_S):
            if from_s <= until_s:
                continue
            still_idle, idle_too_long, gain_s = longer[BINS - 1 - number], longer[BINS - 1 - _bin(from_s + cold_start_s)], 0.0
            if still_idle - idle_too_long > MIN_PREWARM_GAIN * still_idle:  # else too few gaps end soon enough for a prewarm to pay off
                ahead = self.keep_alive(model, from_s, cold_start_s)
                gain_s = still_idle * ahead.gain_s if is_worth_loading(ahead, cold_start_s) else 0.0
            if gain_s > most:  # start later while the gain keeps growing
                best, most = KeepAliveWindow(from_s, from_s + ahead.for_s), gain_s
            elif best is not None:
                yield best
                until_s, best, most = best.until_s, None, 0.0
        if best is not None:
            yield best

    def _weights(self, model: str) -> list[float]:
        share = PRIOR_GAPS / math.fsum(self._all)
        return [own + share * every for own, every in zip(self._own.get(model, _NO_GAPS), self._all, strict=True)]


def _weight_above(weights: list[float], gap_s: float) -> float:
    """Sum the histogram bins for idle periods longer than `gap_s` seconds. The bin that contains `gap_s` counts proportionally."""
    bin_index = _bin(gap_s)
    begins_s = _ENDS_S[bin_index - 1] if bin_index else 0.0
    left = max(0.0, (_ENDS_S[bin_index] - gap_s) / (_ENDS_S[bin_index] - begins_s))
    return left * weights[bin_index] + math.fsum(weights[bin_index + 1 :])


def is_worth_loading(ahead: KeepAliveCosts, cold_start_s: float) -> bool:
    """Return whether the expected saving from preloading a model is large enough, relative to the cost of a cold start."""
    return ahead.gain_s > MIN_PREWARM_GAIN * cold_start_s


def _bin(gap_s: float) -> int:
    """Return the index of the histogram bin that counts a gap of `gap_s` seconds between requests. Upper bounds are inclusive."""
    return 0 if gap_s <= SHORTEST_S else min(BINS - 1, math.ceil(4.0 * math.log2(gap_s / SHORTEST_S)))
