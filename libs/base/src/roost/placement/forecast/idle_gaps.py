"""How long models are not asked for, and what that says of a copy that nobody uses: whether it pays to hold it, and until when.

State: for each model a histogram of its gaps between requests, which fades with each new one, and one of all models together, which fades
more slowly. A bin is a quarter of an octave wide, so that seconds and days fit into BINS of them. A model that was seldom seen is expected
to behave as all do of late: busy and quiet hours come to all at once.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Final, NamedTuple

COLD_START_LOADS: Final = 30.0  # a cold start is worth holding an idle copy for as long as so many loads take
SHORTEST_S: Final = 0.5  # gaps up to here are none: nobody lets a model go for them
BINS: Final = 80  # the last one ends after five days
FADES: Final = 0.9  # a gap counts so much less with each later one of its model: some ten decide
ALL_FADE: Final = 0.97  # the same for all models together: some thirty decide
PRIOR_GAPS: Final = 8.0  # what all models together say counts as so many gaps of the model itself
KNOWN_GAPS: Final = 3  # of fewer nothing is said: a copy is held for as long as a cold start is worth, which never costs twice too much
MAX_KNOWN: Final = 10_000  # models; with more, nothing is learned of further ones alone
NONE: Final = 1e-9  # gaps: what is left of a sum when all were taken off
AHEAD_SHARE: Final = 1 / 3  # what a load ahead of its request must gain, of what a cold start is worth: below, it is as often in vain

_ENDS_S: Final[tuple[float, ...]] = tuple(SHORTEST_S * 2.0 ** (number / 4.0) for number in range(BINS))

_NO_GAPS: Final = (0.0,) * BINS


class KeepAliveCosts(NamedTuple):
    """What holding a copy from now on is worth: seconds until it should go, and what is gained by then, in idle model-seconds.

    Both are 0.0 where it should go now.
    """

    for_s: float = 0.0
    gain_s: float = 0.0


class KeepAliveWindow(NamedTuple):
    """A copy pays between these, in seconds after its model was last in use."""

    from_s: float
    until_s: float


class IdleGaps:
    """Mutable, one owner. Gaps are in seconds."""

    def __init__(self) -> None:
        self._own: dict[str, list[float]] = {}
        self._counts: dict[str, int] = {}
        self._all = [0.0] * BINS

    def ended(self, model: str, gap_s: float) -> None:
        """The model was asked for again after so long."""
        if gap_s <= SHORTEST_S:
            return
        place = _bin(gap_s)
        _fade(self._all, ALL_FADE)
        self._all[place] += 1.0
        own = self._own.get(model)
        if own is None:
            if len(self._own) >= MAX_KNOWN:
                return
            own = self._own[model] = [0.0] * BINS
        _fade(own, FADES)
        own[place] += 1.0
        self._counts[model] = self._counts.get(model, 0) + 1

    def chance(self, model: str, idle_s: float, within_s: float) -> float:
        """That the model is asked for again within so long, after `idle_s`; 1.0 while nothing is known of any."""
        if not any(self._all):
            return 1.0
        weights = self._weights(model)
        away = _longer(weights, idle_s)
        return 1.0 - _longer(weights, idle_s + within_s) / away if away > NONE else 0.0

    def holding(self, model: str, idle_s: float, cold_start_s: float) -> KeepAliveCosts:
        """Of a copy that nobody has used for `idle_s`, where a cold start is worth holding one for `cold_start_s`.

        The best time is found among the ends of bins, by the cost that is expected for each (Karlin et al., Algorithmica 1994, section 4).
        """
        if self._counts.get(model, 0) < KNOWN_GAPS:
            left_s = max(0.0, cold_start_s - idle_s)
            return KeepAliveCosts(left_s, left_s)
        begins = _bin(idle_s)
        weights = self._weights(model)[begins:]
        begins_s = _ENDS_S[begins - 1] if begins else 0.0
        weights[0] *= max(0.0, (_ENDS_S[begins] - idle_s) / (_ENDS_S[begins] - begins_s))  # what has not passed yet of its bin
        left = total = math.fsum(weights)
        if total <= NONE:  # it was never away for that long
            return KeepAliveCosts()
        best, held_s, spared, begins_s = KeepAliveCosts(), 0.0, 0.0, idle_s
        for weight, ends_s in zip(weights, _ENDS_S[begins:], strict=True):
            left = max(0.0, left - weight)
            spared += weight
            held_s += weight * ((begins_s + ends_s) / 2.0 - idle_s)
            gain_s = (spared * cold_start_s - held_s - left * (ends_s - idle_s)) / total
            if gain_s > best.gain_s:
                best = KeepAliveCosts(ends_s - idle_s, gain_s)
            if left <= NONE:  # nobody was away for longer
                break
            begins_s = ends_s
        return best

    def windows(self, model: str, cold_start_s: float) -> Iterator[KeepAliveWindow]:
        """When a copy pays: at first for as long as holding it does, and then whenever a load ahead does."""
        until_s = self.holding(model, 0.0, cold_start_s).for_s
        yield KeepAliveWindow(0.0, until_s)
        if self._counts.get(model, 0) < KNOWN_GAPS:
            return
        longer = [0.0]  # gaps that end after each bin, from the last to the first
        for weight in reversed(self._weights(model)):
            longer.append(longer[-1] + weight)
        best, most = None, 0.0
        for number, from_s in enumerate(_ENDS_S):
            if from_s <= until_s:
                continue
            away, back_too_late, gain_s = longer[BINS - 1 - number], longer[BINS - 1 - _bin(from_s + cold_start_s)], 0.0
            if away - back_too_late > AHEAD_SHARE * away:  # else so few come back in time that no load gains enough
                ahead = self.holding(model, from_s, cold_start_s)
                gain_s = away * ahead.gain_s if is_worth_loading(ahead, cold_start_s) else 0.0
            if gain_s > most:  # the later the better, as long as nobody has come back
                best, most = KeepAliveWindow(from_s, from_s + ahead.for_s), gain_s
            elif best is not None:
                yield best
                until_s, best, most = best.until_s, None, 0.0
        if best is not None:
            yield best

    def _weights(self, model: str) -> list[float]:
        share = PRIOR_GAPS / math.fsum(self._all)
        return [own + share * every for own, every in zip(self._own.get(model, _NO_GAPS), self._all, strict=True)]

    def __repr__(self) -> str:
        return f"<Gaps of {len(self._own)} models, {math.fsum(self._all):g} in all>"


def _fade(counts: list[float], by: float) -> None:
    for number, count in enumerate(counts):
        if count:
            counts[number] = count * by


def _longer(weights: list[float], gap_s: float) -> float:
    """How many gaps are longer, if those of a bin are spread evenly over it."""
    place = _bin(gap_s)
    begins_s = _ENDS_S[place - 1] if place else 0.0
    left = max(0.0, (_ENDS_S[place] - gap_s) / (_ENDS_S[place] - begins_s))
    return left * weights[place] + math.fsum(weights[place + 1 :])


def is_worth_loading(ahead: KeepAliveCosts, cold_start_s: float) -> bool:
    """Whether a copy that is not there should be loaded before anybody asks for it."""
    return ahead.gain_s > AHEAD_SHARE * cold_start_s


def _bin(gap_s: float) -> int:
    """The first whose end is no less."""
    return 0 if gap_s <= SHORTEST_S else min(BINS - 1, math.ceil(4.0 * math.log2(gap_s / SHORTEST_S)))
