"""Predict how long a request will run, from recent requests for the same model. Clients and workers use this to check deadlines.

Each recent run time is scaled to the new request's `max_tokens`. Deadline checks normally use the 75th percentile of the results. Under
sustained overload they use a higher one, so that slots go to requests that are almost sure to finish.
"""

from collections import OrderedDict, deque
from typing import Final, NamedTuple

MAX_MODELS: Final = 256  # the least recently measured model is dropped first
WINDOW: Final = 64  # recent requests kept per model
MIN_SAMPLES: Final = 8  # with fewer, the fastest request is no lower bound
NORMAL_QUANTILE, OVERLOAD_QUANTILE = 0.75, 0.95
SUSTAINED_AFTER_S: Final = 1.0  # missed deadlines for longer than this are an overload, not a burst
OVERLOAD_ENDS_S: Final = 30.0  # an overload is over this long after the last missed deadline
PREFILL_TOKENS: Final = 2  # even a short prompt takes about as long to prefill as this many output tokens
HEADROOM: Final = 1.1  # under overload every request starts at the last moment, so any jitter would make it late
NORMAL_SHARE, OVERLOAD_SHARE = 0.5, 0.7  # of the timeout, at most; a few long responses must not deny every request time to queue
MAX_SHARE: Final = 0.9  # of the timeout; a request that can start at once is always tried


class RunEstimate(NamedTuple):
    """A request's predicted run time in seconds: the shortest plausible, the mean, and a high estimate. 0.0 means unknown."""

    low_s: float = 0.0
    mean_s: float = 0.0
    high_s: float = 0.0
    is_overloaded: bool = False

    def reserve_s(self, timeout_s: float) -> float:
        """Return how much of a request's `timeout_s` to set aside for running it. The request may spend the rest waiting."""
        share = OVERLOAD_SHARE if self.is_overloaded else NORMAL_SHARE
        return max(min(self.high_s, share * timeout_s), min(HEADROOM * self.low_s, MAX_SHARE * timeout_s))


UNKNOWN_RUN: Final = RunEstimate()


class RunTimes:
    """Keeps the run times of each model's last 64 completed requests, and predicts a new request's run time from its `max_tokens`."""

    def __init__(self) -> None:
        self._recent: OrderedDict[str, deque[tuple[int, float, bool]]] = OrderedDict()  # tokens, seconds, cut short by max_tokens
        self._misses: dict[str, tuple[float, float]] = {}  # by measured model: the first and last time of the latest series

    def record(self, model: str, run_s: float, tokens: int, max_tokens: int) -> None:
        """Record that a request generated `tokens` tokens in `run_s` seconds. Pass 0 for an unknown `tokens` or `max_tokens`."""
        recent = self._recent.get(model)
        if recent is None:
            recent = self._recent[model] = deque(maxlen=WINDOW)
            if len(self._recent) > MAX_MODELS:
                self._misses.pop(self._recent.popitem(last=False)[0], None)
        self._recent.move_to_end(model)
        recent.append((tokens or max_tokens, run_s, 0 < max_tokens <= (tokens or max_tokens)))

    def record_miss(self, model: str, now: float) -> None:
        """Record that a request for the model missed its deadline, or was rejected because it would have."""
        if model in self._recent:
            first, last = self._misses.get(model, (now, now))
            self._misses[model] = (first if now - last < OVERLOAD_ENDS_S else now, now)

    def _is_overloaded(self, model: str, now: float) -> bool:
        """Return whether requests for the model have been missing their deadlines for more than 1 s."""
        first, last = self._misses.get(model, (now, now))
        return last - first > SUSTAINED_AFTER_S and now - last < OVERLOAD_ENDS_S

    def estimate(self, model: str, max_tokens: int, now: float) -> RunEstimate:
        """Predict the run time of a request with this `max_tokens` (0: no limit). Return UNKNOWN_RUN if the model was never measured."""
        recent = self._recent.get(model)
        if recent is None:
            return UNKNOWN_RUN
        longest_tokens, longest_s, _ = max(recent)
        predictions = sorted(
            [
                _scaled_s(longest_s, longest_tokens, max_tokens)
                if is_cut and tokens < min(max_tokens or longest_tokens, longest_tokens)
                else _scaled_s(run_s, tokens, max_tokens)
                for tokens, run_s, is_cut in recent
            ]
        )
        count = len(predictions)
        mean_s, high_s = sum(predictions) / count, predictions[int(NORMAL_QUANTILE * count)]
        is_overloaded = self._is_overloaded(model, now)
        if is_overloaded:  # the longest requests are cut by their deadlines and never measured, so extrapolate
            high_s = max(high_s, 2 * predictions[int(OVERLOAD_QUANTILE * count)] - mean_s)
        return RunEstimate(predictions[0] if count >= MIN_SAMPLES else 0.0, mean_s, HEADROOM * high_s, is_overloaded)


def _scaled_s(run_s: float, tokens: int, max_tokens: int) -> float:
    """Return how long a response of `tokens` tokens that took `run_s` would have taken if it had stopped at `max_tokens`."""
    if not max_tokens:
        return run_s
    # A response of unknown length may have been far longer.
    return run_s * min(1.0, (max_tokens + PREFILL_TOKENS) / (tokens + PREFILL_TOKENS)) if tokens else 0.0
