"""Tell from its time how much of a prompt was prefilled, on a server that counts no cached tokens.

Such a server may miss a conversation's last turn. It may also have a conversation that the worker has never seen, as after the worker's
restart. Either would make its prefill speed wrong by the ratio of a conversation's length to a turn's, which is often 50.
"""

import math
from typing import Final, NamedTuple

from roost.worker.core.reporting.speeds import SpeedMeter

HIT_RATIO: Final = 8.0  # of two prefill times, beyond which a cache is a likelier cause than noise
AGREEING_RATIO: Final = 3.0
FASTEST_TOKEN_S: Final = 1e-5  # of a real prefill: a model of 3B parameters on the largest GPUs
MAX_HIDDEN_HITS: Final = 64  # new conversations in a row; more show that the server is that fast


class TimedPrefill(NamedTuple):
    """A prompt of `end` tokens, of which the worker expected `start` in the cache, and the bounds on the time of its prefill."""

    start: int
    end: int
    is_next_turn: bool
    at_least_s: float
    at_most_s: float


class HiddenCache:
    """Interprets one server's prefills by its speed so far, and replaces that speed if it has come from a wrong guess."""

    def __init__(self, meter: SpeedMeter) -> None:
        self._meter = meter
        self._is_speed_trusted = False  # it does not rest on new conversations alone
        self._hits_left = MAX_HIDDEN_HITS
        self._missed_token_s = 0.0  # the time per new token of the last turn that counted as a miss

    def assume(self, start: int, end: int, seconds: float) -> None:
        """Start from a prefill time that is known by other means."""
        self._meter.restart_prefill(start, end, seconds)
        self._is_speed_trusted = True
        self._hits_left = MAX_HIDDEN_HITS
        self._missed_token_s = 0.0

    def start_of(self, prefill: TimedPrefill) -> int | None:
        """Return the token at which the prefill has probably begun, or None if its time is not to be recorded."""
        if not self._meter.speeds.token_s:
            return prefill.start
        return self._of_next_turn(prefill) if prefill.is_next_turn else self._of_first_turn(prefill)

    def _of_next_turn(self, prefill: TimedPrefill) -> int | None:
        start, end = prefill.start, prefill.end
        hit_s = self._meter.speeds.prefill_s(start, end)
        miss_s = self._meter.speeds.prefill_s(0, end)
        if prefill.at_least_s <= math.sqrt(hit_s * miss_s):
            self._is_speed_trusted |= HIT_RATIO * prefill.at_most_s < miss_s
            return start
        if prefill.at_least_s <= miss_s / 2:  # a part was cached, or the speed so far is too low
            return None
        if prefill.at_most_s < FASTEST_TOKEN_S * end and not self._is_speed_trusted:  # so the speed has come from a hidden hit
            self.assume(start, end, prefill.at_least_s)
            return None
        self._missed_token_s = prefill.at_least_s / (end - start)
        return 0

    def _of_first_turn(self, prefill: TimedPrefill) -> int | None:
        start, end = prefill.start, prefill.end
        expected_s = self._meter.speeds.prefill_s(start, end)
        like_turns_s = self._missed_token_s * (end - start)
        is_like_turns = like_turns_s / AGREEING_RATIO < prefill.at_least_s < like_turns_s * AGREEING_RATIO
        if is_like_turns and prefill.at_least_s > HIT_RATIO * expected_s:  # so those turns were hits, like the prompts before them
            self.assume(start, end, prefill.at_least_s)
            return None
        if not self._is_speed_trusted or HIT_RATIO * prefill.at_most_s >= expected_s:
            self._hits_left = MAX_HIDDEN_HITS
            return start
        self._hits_left -= 1
        if not self._hits_left:
            self._meter.restart_prefill(start, end, prefill.at_most_s)
            self._is_speed_trusted = False
        return None
