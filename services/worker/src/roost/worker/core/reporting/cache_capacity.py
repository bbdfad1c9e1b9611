"""Estimate how many tokens a server's own prefix cache holds, from what it states and from its hits and misses.

A conversation's depth is its own length plus all that was cached after it. An LRU cache has it while that is within its capacity.

The estimate errs upwards. A conversation that is wrongly reported costs a little queueing, but one that is wrongly left out costs its
prefill. And a miss may have other causes, such as a chat template that drops earlier reasoning.
"""

import math
from typing import Final

MISSES_TO_SHRINK: Final = 3
HEADROOM: Final = 1.1  # beyond the deepest hit, in case the server has more than it states
REGROWTH: Final = 1.01  # with each request; unreported conversations seldom return to show that the estimate is too low


class CacheCapacity:
    """The capacity of one server's cache, in `tokens`. It is infinite while nothing is known."""

    def __init__(self, stated_tokens: float = math.inf) -> None:
        self.tokens = stated_tokens
        self._stated_tokens = stated_tokens
        self._is_confirmed = False  # a conversation has lost tokens where the stated capacity ends
        self._deepest_hit = 0
        self._misses: list[int] = []  # depths beyond the deepest hit

    def record_request(self) -> None:
        explored_tokens = 0.0 if self._is_confirmed else HEADROOM * self._deepest_hit
        self.tokens = min(self.tokens * REGROWTH, max(self._stated_tokens, explored_tokens))

    def record_cut(self, depth: int) -> None:
        """Record that a conversation has kept its start, up to this depth, and lost the rest."""
        if self._stated_tokens / HEADROOM <= depth <= self._stated_tokens * HEADROOM:
            self._is_confirmed = True

    def record_hit(self, depth: int) -> None:
        if depth > self._stated_tokens * HEADROOM:
            self._is_confirmed = False
        self._deepest_hit = max(self._deepest_hit, depth)
        self._misses = [missed for missed in self._misses if missed > depth]
        self.tokens = max(self.tokens, depth)

    def record_miss(self, depth: int) -> None:
        if not 0 < self._deepest_hit < depth:  # some servers always say that nothing was cached
            return
        self._misses.append(depth)
        if len(self._misses) >= MISSES_TO_SHRINK:
            self.tokens = min(self.tokens, sorted(self._misses)[MISSES_TO_SHRINK // 2])
            self._misses.clear()
