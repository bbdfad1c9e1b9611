"""Client retry delays: bounded exponential backoff with full jitter, honoring the server's retry hint. Pure."""

from __future__ import annotations

from dataclasses import dataclass

from roost.placement.rng import Rng


@dataclass(frozen=True, slots=True)
class Backoff:
    """Delays double from `first_s` up to `max_s`. A server's retry hint is honored up to `max_hint_s`.

    During the first `early_s` of an outage the cap is `early_max_s`, because most outages are restarts that take about 1 s.
    """

    first_s: float = 0.05
    max_s: float = 2.0
    early_s: float = 10.0
    early_max_s: float = 0.5
    max_hint_s: float = 10.0  # a longer hint is cut short, in case the server recovers sooner

    def wait_s(self, retry: int, rng: Rng, *, age_s: float = 0.0, retry_after_s: float = 0.0) -> float:
        """Return the delay before retry number `retry` (from 0), `age_s` into the outage. A server's hint gets up to 25% jitter added."""
        max_s = self.early_max_s if age_s < self.early_s else self.max_s
        jittered = min(max_s, self.first_s * 2.0 ** min(retry, 30)) * rng.random()
        hint_s = min(self.max_hint_s, retry_after_s)
        return max(jittered, hint_s * (1.0 + rng.random() / 4)) if hint_s > 0 else jittered
