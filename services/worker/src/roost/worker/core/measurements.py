"""How a worker measures speeds, waits, load times and token sizes. All treat outliers and age in one way.

- An outlier counts as at most OUTLIER_RATIO times what was expected. A run of them shows a new level, which replaces the old one.
  Fewer faster ones suffice, since a warm-up or a busy machine only slows.
- A level that is slower than the worker's own long-run level returns to that while nothing is measured. Schedulers avoid a slow worker, so
  it could otherwise never show that it has recovered.
"""

import math
from typing import Final, NamedTuple

from roost.cluster.prefix import NO_TEXT, USUAL_TOKEN_SIZE, TextBytes, TokenSize
from roost.cluster.work import MIN_TOKEN_BYTES

OUTLIER_RATIO: Final = 2.0
FASTER_IN_A_ROW: Final = 2  # outliers that show a new level
SLOWER_IN_A_ROW: Final = 4
HALF_LIFE_S: Final = 300.0  # of a measurement that none follows: longer than a pause in a chat, and shorter than a build
LONG_RUN_SAMPLES: Final = 100
NOISE_RATIO: Final = 1.2  # a level within this of the long-run one does not age
NEW_WEIGHT: Final = 0.2  # of a sample in a moving average: about the last 10 count
MIN_CHECKED_S: Final = 0.05  # a shorter wait is lost in the noise
MIN_CHECKED_SHARE: Final = 0.5  # of the request's own time, likewise
IN_ORDER_SHARE: Final = 0.6  # of the predicted waits; the rest of the difference is the error of the speeds
MIN_LATENCY_S: Final = 0.001
DECAY: Final = 0.9  # of the earlier prompts' weight, with each new one


def capped(seconds: float, expected_s: float) -> float:
    """Return the time that a sample counts as, if it is too slow."""
    return min(seconds, OUTLIER_RATIO * expected_s)


def kept_share(age_s: float) -> float:
    """Return the weight that a measurement of this age has left."""
    return math.pow(0.5, max(0.0, age_s) / HALF_LIFE_S)


class Counted(NamedTuple):
    """The time that a sample counts as. With `is_new_level`, the earlier samples are to be forgotten."""

    seconds: float
    is_new_level: bool = False


class SampleHistory:
    """What is remembered of one duration beside its estimate. `samples` counts those of the present level."""

    def __init__(self) -> None:
        self.samples = 0
        self._outliers: list[float] = []  # the latest samples over their expected times, while they are all too slow or all too fast
        self._long_run_s = 0.0
        self._long_run_samples = 0
        self._measured_at = 0.0

    def count(self, seconds: float, expected_s: float, now: float) -> Counted:
        """Judge a sample by its expected time, which is 0.0 for the first. Follow this with `settle`."""
        counted = self._judge(seconds, expected_s, now)
        self.samples = 1 if counted.is_new_level else self.samples + 1
        return counted

    def _judge(self, seconds: float, expected_s: float, now: float) -> Counted:
        ratio = seconds / expected_s if expected_s else 1.0
        if 1.0 / OUTLIER_RATIO <= ratio <= OUTLIER_RATIO:
            self._outliers = []
            return Counted(seconds)
        is_faster = ratio < 1.0
        self._outliers = [*(each for each in self._outliers if (each < 1.0) == is_faster), ratio]
        if len(self._outliers) < (self._faster_needed(now) if is_faster else SLOWER_IN_A_ROW):
            return Counted(expected_s / OUTLIER_RATIO if is_faster else expected_s * OUTLIER_RATIO)
        mildest = max(self._outliers) if is_faster else min(self._outliers)
        self._outliers = []
        return Counted(mildest * expected_s, is_new_level=True)

    def _faster_needed(self, now: float) -> int:
        is_doubtful = self.samples <= 1 or (self.samples < self._long_run_samples and now - self._measured_at > HALF_LIFE_S)
        return 1 if is_doubtful else FASTER_IN_A_ROW

    def settle(self, level_s: float, now: float) -> None:
        """Record the estimate that a sample has led to."""
        self._measured_at = now
        self._long_run_samples += 1
        if not self._long_run_s or (self.samples == 1 and level_s < self._long_run_s):
            self._long_run_s = level_s
            return
        ratio = capped(level_s, self._long_run_s) / self._long_run_s
        self._long_run_s *= math.pow(ratio, 1.0 / min(self._long_run_samples, LONG_RUN_SAMPLES))

    def age_factor(self, level_s: float, now: float) -> float:
        """Return what the estimate is to be multiplied by for its age. It changes in steps, so that reports seldom do."""
        if not self._long_run_s or level_s <= NOISE_RATIO * self._long_run_s:
            return 1.0
        returned_share = round(1.0 - kept_share(now - self._measured_at), 1)
        return math.pow(self._long_run_s / level_s, returned_share)


class MovingTime:
    """The moving average of a duration. It is 0.0 before the first sample."""

    def __init__(self, seconds: float = 0.0) -> None:
        """Start from a time that an earlier run has measured, if there is one."""
        self._level_s = seconds
        self._history = SampleHistory()
        if seconds:
            self._history.count(seconds, 0.0, 0.0)

    @property
    def samples(self) -> int:
        """How many samples the present level rests on."""
        return self._history.samples

    def add(self, seconds: float, now: float) -> None:
        counted = self._history.count(seconds, self._level_s, now)
        if counted.is_new_level or not self._level_s:
            self._level_s = counted.seconds
        else:
            self._level_s += NEW_WEIGHT * (counted.seconds - self._level_s)
        self._history.settle(self._level_s, now)

    def at(self, now: float) -> float:
        """Return the time to expect."""
        return self._level_s * self._history.age_factor(self._level_s, now)


class ServerWaits:
    """One server's waits, in seconds.

    - `latency_s`: what a lone request's TTFT has beyond its prefill, such as a round trip or reasoning that is not sent.
    - `queued_share`: the part of the work ahead that a request really waits for.

    Each predicted wait is checked against the observed one. A server is taken to prefill in order until it has shown otherwise. A provider
    runs any number of requests side by side, and a pool behind one URL lies in between.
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


class KnownPrompt(NamedTuple):
    """A prompt of `length`, of which the server should have the start, `cached`.

    If it continues a conversation, the server has counted `cached_tokens` in that start, or else 0. Others share `shared_tokens` of it.
    The server has evicted `lost` more of it. A cache of `depth_tokens` would have kept all.
    """

    length: TextBytes
    cached: TextBytes = NO_TEXT
    cached_tokens: int = 0
    shared_tokens: int = 0
    is_next_turn: bool = False
    lost: TextBytes = NO_TEXT
    depth_tokens: int = 0


class ExpectedPrompt(NamedTuple):
    """A prompt's `tokens`, of which the server should have `cached_tokens`. Other conversations have `shared_tokens` too."""

    tokens: int = 0
    cached_tokens: int = 0
    shared_tokens: int = 0


def estimated(prompt: KnownPrompt, size: TokenSize) -> ExpectedPrompt:
    """Return a prompt's tokens before the server has counted them."""
    cached_tokens = prompt.cached_tokens or size.tokens(prompt.cached)
    return _expected(prompt, cached_tokens + size.tokens(TextBytes(prompt.length - prompt.cached)), cached_tokens)


def counted(prompt: KnownPrompt, tokens: int) -> ExpectedPrompt:
    """Return the parts of a prompt in which the server has counted `tokens`."""
    cached_tokens = prompt.cached_tokens or tokens * prompt.cached // max(1, prompt.length)
    return _expected(prompt, tokens, min(tokens, cached_tokens))


def _expected(prompt: KnownPrompt, tokens: int, cached_tokens: int) -> ExpectedPrompt:
    shared_tokens = min(cached_tokens, prompt.shared_tokens) if prompt.is_next_turn else cached_tokens
    return ExpectedPrompt(tokens, cached_tokens, shared_tokens)


class TokenSizeMeter:
    """Learns one model's `size`. Long prompts count for more, as they do in its work."""

    def __init__(self) -> None:
        self.size = USUAL_TOKEN_SIZE
        self._bytes = 0.0
        self._tokens = 0.0

    @property
    def reported_bytes(self) -> float:
        """The bytes per token, or 0.0 before any prompt."""
        return self.size.token_bytes if self._tokens else 0.0

    def record(self, length: TextBytes, tokens: int) -> None:
        if length and tokens:
            self._bytes = DECAY * self._bytes + length
            self._tokens = DECAY * self._tokens + tokens
            self.size = TokenSize(max(MIN_TOKEN_BYTES, round(self._bytes / self._tokens, 2)))
