"""Learn a server's speeds from its requests. The time of a token is a line over the tokens of context that it reads."""

from typing import Final

from roost.cluster.work import DECODE_DOUBLING_TOKENS, PREFILL_DOUBLING_TOKENS, UNMEASURED_SPEEDS, ServerSpeeds, read_tokens
from roost.worker.core.measurements import SampleHistory

DECAY: Final = 0.95  # of the earlier samples' weight, with each new one
PRIOR_SPREAD_TOKENS: Final = 8000.0  # contexts must differ by about this much before they outweigh the assumed slope
MAX_CONTEXT_SHARE: Final = 0.9  # of the mean time, so that a short context is never free
MIN_TOKEN_S: Final = 1e-9


class ContextFit:
    """A weighted least-squares fit of `base_s + context_s * context`, which forgets old samples. Both are 0.0 before the first."""

    def __init__(self, doubling_tokens: int) -> None:
        self.base_s = 0.0
        self.context_s = 0.0
        self._doubling_tokens = doubling_tokens
        self._weight = 0.0
        self._mean_context = 0.0
        self._mean_s = 0.0
        self._variance = 0.0
        self._covariance = 0.0
        self._history = SampleHistory()

    def token_s(self, context: float) -> float:
        return self.base_s + self.context_s * context

    def add(self, context: float, token_s: float, tokens: float, now: float) -> None:
        """Add the mean time of `tokens` at this mean context."""
        token_s, is_new_level = self._history.count(max(MIN_TOKEN_S, token_s), self.token_s(context), now)
        if is_new_level:
            self._weight = 0.0
        self._weight = self._weight * DECAY + tokens
        share = tokens / self._weight
        context_gap = context - self._mean_context
        time_gap = token_s - self._mean_s
        self._mean_context += share * context_gap
        self._mean_s += share * time_gap
        self._variance = (1.0 - share) * (self._variance + share * context_gap * context_gap)
        self._covariance = (1.0 - share) * (self._covariance + share * context_gap * time_gap)
        self._solve()
        self._history.settle(self._level_s, now)

    @property
    def _level_s(self) -> float:
        """The mean time without the assumed effect of the context, so that longer prompts do not look like a slower server."""
        return self._mean_s / (1.0 + self._mean_context / self._doubling_tokens)

    def at(self, now: float) -> tuple[float, float]:
        """Return the `base_s` and `context_s` to expect, given their age."""
        factor = self._history.age_factor(self._level_s, now)
        return factor * self.base_s, factor * self.context_s

    def _solve(self) -> None:
        assumed_s = self._mean_s / (self._doubling_tokens + self._mean_context)
        prior = PRIOR_SPREAD_TOKENS * PRIOR_SPREAD_TOKENS
        slope_s = (self._covariance + prior * assumed_s) / (self._variance + prior)
        steepest_s = MAX_CONTEXT_SHARE * self._mean_s / max(1.0, self._mean_context)
        self.context_s = max(0.0, min(slope_s, steepest_s))
        self.base_s = self._mean_s - self.context_s * self._mean_context


class SpeedMeter:
    """One model's measured `speeds` on this worker."""

    def __init__(self) -> None:
        self.speeds = UNMEASURED_SPEEDS
        self._now = 0.0
        self._prefill = ContextFit(PREFILL_DOUBLING_TOKENS)
        self._decode = ContextFit(DECODE_DOUBLING_TOKENS)

    def age(self, now: float) -> None:
        """Advance the meter's clock, by which it dates the next samples."""
        self._now = now
        self._update()

    def record_prefill(self, start: int, end: int, seconds: float) -> None:
        """Record the prefill of a prompt from token `start` to token `end`."""
        self._prefill.add((start + end) / 2, seconds / (end - start), end - start, self._now)
        self._update()

    def restart_prefill(self, start: int, end: int, seconds: float) -> None:
        """Record a prefill in place of all earlier ones."""
        self._prefill = ContextFit(PREFILL_DOUBLING_TOKENS)
        self.record_prefill(start, end, seconds)

    def record_decode(self, steps: int, step_s: float, requests: float, batch_tokens: float) -> None:
        """Record decode steps, with the mean size of their batch."""
        others_s = min(step_s / 2, self.speeds.token_s * max(0.0, requests - 1))
        self._decode.add(read_tokens(requests, batch_tokens), step_s - others_s, steps, self._now)
        self._update()

    def _update(self) -> None:
        self.speeds = ServerSpeeds(*self._prefill.at(self._now), *self._decode.at(self._now))
