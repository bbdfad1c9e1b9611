"""Count a model's resting conversations by how likely each is to return soon. Every operation takes constant time."""

import math
from typing import Final

from roost.cluster.conversations import MAX_REPORTED

UNMEASURED_PAUSE_S: Final = 10.0  # the median pause of traced coding agents
MIN_PAUSE_S: Final = 5.0  # scripts return at once, but other users' pauses are longer
MAX_PAUSE_S: Final = 30.0  # conversations with longer pauses seldom meet in a batch
FADE_PAUSES: Final = 3.0  # a conversation's weight falls to 1/e in this many mean pauses
PAUSE_WEIGHT: Final = 0.05


class RestingConversations:
    """`count` and `tokens` are sums over the resting conversations, each with a weight that fades from 1."""

    def __init__(self) -> None:
        self.count = 0.0
        self.tokens = 0.0
        self.fade_s = FADE_PAUSES * UNMEASURED_PAUSE_S
        self._pause_s = UNMEASURED_PAUSE_S
        self._faded = 0.0  # the time so far, in units of `fade_s`, which changes
        self._as_of = -math.inf
        self._resting: dict[int, tuple[float, float, int]] = {}  # by id: since when, `_faded` then, and its tokens

    def advance(self, now: float) -> None:
        """Fade the weights."""
        if self._resting:
            faded = max(0.0, now - self._as_of) / self.fade_s
            self._faded += faded
            self.count *= math.exp(-faded)
            self.tokens *= math.exp(-faded)
        self._as_of = now

    def add(self, held_id: int, tokens: int, now: float) -> None:
        """Record that a conversation's turn has ended."""
        self.advance(now)
        self._remove(held_id)
        self._resting[held_id] = now, self._faded, tokens
        self.count += 1.0
        self.tokens += tokens
        if len(self._resting) > MAX_REPORTED:
            self._remove(next(iter(self._resting)))

    def wake(self, held_id: int, now: float) -> None:
        """Record that a conversation's next turn has begun."""
        self.advance(now)
        if held_id in self._resting:
            pause_s = min(now - self._resting[held_id][0], 2.0 * self.fade_s)
            self._pause_s += PAUSE_WEIGHT * (pause_s - self._pause_s)
            self.fade_s = FADE_PAUSES * min(MAX_PAUSE_S, max(MIN_PAUSE_S, self._pause_s))
            self._remove(held_id)

    def _remove(self, held_id: int) -> None:
        if held_id not in self._resting:
            return
        _, faded, tokens = self._resting.pop(held_id)
        weight = math.exp(faded - self._faded)
        self.count = max(0.0, self.count - weight) if self._resting else 0.0
        self.tokens = max(0.0, self.tokens - weight * tokens) if self._resting else 0.0
