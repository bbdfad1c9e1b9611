"""Keep gossip about worker state within a node's bandwidth budget.

The smoothed send rate sets the peers per round (1 to `StateParameters.fanout`) and the time between rounds (`interval_s` to
`max_interval_s`). A token bucket is the hard limit. Membership messages, such as pings, count against the budget but are never delayed.
"""

import math

from roost.gossip.protocol.config import StateParameters

_SMOOTHING_S = 2.0  # 10 rounds: reacts within seconds but ignores single bursts
_HIGH = 0.9  # fraction of the budget; below 1 because the smoothed rate lags
_LOW = 0.7
_STRETCH = 1.15
_BURST_S = 1.0  # token bucket size, in seconds of budget


class RateLimiter:
    """Limits the bandwidth that one node spends on gossiping worker state."""

    def __init__(self, parameters: StateParameters, now: float) -> None:
        self._parameters = parameters
        self.fanout = parameters.fanout
        self.interval_s = parameters.interval_s
        self.rate_bytes_per_s = 0.0
        self._spent = 0
        self._tokens = parameters.bytes_per_s * _BURST_S
        self._filled_at = now
        self._adjusted_at = now

    def spend(self, size_bytes: int) -> None:
        """Count sent bytes of any kind against the budget."""
        self._spent += size_bytes
        self._tokens -= size_bytes

    def has_budget(self, now: float) -> bool:
        """Return whether the bandwidth budget allows sending worker state now."""
        budget = self._parameters.bytes_per_s
        self._tokens = min(budget * _BURST_S, self._tokens + budget * (now - self._filled_at))
        self._filled_at = now
        return self._tokens > 0

    def has_budget_left(self, now: float) -> bool:
        """Return whether enough bandwidth is left to gossip an update now, without slowing the regular periodic gossip."""
        budget = self._parameters.bytes_per_s
        return self.rate_bytes_per_s < _LOW * budget and self.has_budget(now) and self._tokens > _LOW * budget * _BURST_S

    def adjust(self, now: float) -> None:
        """Update the smoothed send rate, and adapt the gossip interval and fan-out to the bandwidth budget. Call once per gossip round."""
        elapsed = now - self._adjusted_at
        if elapsed <= 0:
            return
        weight = 1.0 - math.exp(-elapsed / _SMOOTHING_S)
        self.rate_bytes_per_s += weight * (self._spent / elapsed - self.rate_bytes_per_s)
        self._spent, self._adjusted_at = 0, now
        if self.rate_bytes_per_s > _HIGH * self._parameters.bytes_per_s:
            self._slow_down()
        elif self.rate_bytes_per_s < _LOW * self._parameters.bytes_per_s:
            self._speed_up()

    def _slow_down(self) -> None:
        if self.interval_s < 1.5 * self._parameters.interval_s or self.fanout == 1:
            self.interval_s = min(self._parameters.max_interval_s, self.interval_s * _STRETCH)
        else:
            self.fanout -= 1

    def _speed_up(self) -> None:
        if self.interval_s > self._parameters.interval_s:
            self.interval_s = max(self._parameters.interval_s, self.interval_s / _STRETCH)
        elif self.fanout < self._parameters.fanout:
            self.fanout += 1

    def __repr__(self) -> str:
        return f"<RateLimiter {self.rate_bytes_per_s / 1000:.1f} KB/s, {self.fanout} every {self.interval_s:.2f} s>"
