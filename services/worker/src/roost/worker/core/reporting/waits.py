"""Learn how long requests wait for each other inside a server, by checking each predicted wait against the observed one.

A server is taken to prefill in order until it has shown otherwise. A provider runs any number of requests side by side, and a pool behind
one URL lies in between.
"""

from typing import Final

from roost.worker.core.measurements import NEW_WEIGHT, MovingTime, capped, kept_share

MIN_CHECKED_S: Final = 0.05  # a shorter wait is lost in the noise
MIN_CHECKED_SHARE: Final = 0.5  # of the request's own time, likewise
IN_ORDER_SHARE: Final = 0.6  # of the predicted waits; the rest of the difference is the error of the speeds
MIN_LATENCY_S: Final = 0.001


class ServerWaits:
    """One server's waits, in seconds.

    - `latency_s`: what a lone request's TTFT has beyond its prefill, such as a round trip or reasoning that is not sent.
    - `queued_share`: the part of the work ahead that a request really waits for.
    """

    def __init__(self) -> None:
        self.queued_share = 1.0
        self._latency = MovingTime()
        self._predicted_s = 0.0  # this and the next are sums in which earlier requests fade
        self._observed_s = 0.0
        self._slot_wait_s = 0.0
        self._slot_wait_at = 0.0
        self._confirmed_s = 0.0
        self._confirmed_at = 0.0

    def latency_s(self, now: float) -> float:
        return self._latency.at(now)

    def record_latency(self, seconds: float, now: float) -> None:
        self._latency.add(max(MIN_LATENCY_S, seconds), now)

    def slot_wait_s(self, now: float) -> float:
        """Return the mean time that a request spends at the front of the server's queue before its prefill, as for a slot or KV cache."""
        if self._slot_wait_s <= 0:
            return 0.0
        return self._slot_wait_s * kept_share(now - self._slot_wait_at)

    def record_slot_wait(self, seconds: float, request_s: float, now: float) -> None:
        """Record such a wait, which noise can make negative. A slot is expected to become free within a request's time, `request_s`."""
        before_s = self._slot_wait_s * kept_share(now - self._slot_wait_at)
        self._slot_wait_s = before_s + NEW_WEIGHT * (capped(seconds, max(before_s, request_s)) - before_s)
        self._slot_wait_at = now

    def confirmed_s(self, now: float) -> float:
        """Return the longest recent wait that was both predicted and observed."""
        return self._confirmed_s and self._confirmed_s * kept_share(now - self._confirmed_at)

    def check(self, predicted_s: float, observed_s: float, own_s: float, now: float) -> None:
        """Compare a request's wait with the work that was ahead of it. `own_s` is its expected time without any."""
        if predicted_s < max(MIN_CHECKED_S, MIN_CHECKED_SHARE * own_s):
            return
        self._predicted_s += NEW_WEIGHT * (predicted_s - self._predicted_s)
        self._observed_s += NEW_WEIGHT * (capped(observed_s, predicted_s) - self._observed_s)
        share = self._observed_s / self._predicted_s
        self.queued_share = 1.0 if share >= IN_ORDER_SHARE else max(0.0, round(share, 2))
        self.confirm(predicted_s, observed_s, now)

    def confirm(self, predicted_s: float, observed_s: float, now: float) -> None:
        """Record that a request has waited for at least `observed_s`."""
        confirmed_s = min(self.queued_share * predicted_s, observed_s)
        if confirmed_s > self.confirmed_s(now):
            self._confirmed_s = confirmed_s
            self._confirmed_at = now
