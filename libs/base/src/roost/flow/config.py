"""The client's timeouts and retry limits for one inference request."""

import math
from dataclasses import dataclass
from typing import Final

from roost.cluster.errors import InvalidField
from roost.cluster.rng import Rng
from roost.cluster.values import value
from roost.flow.stream_events import ResumePolicy
from roost.relay.stream_rules import Mobility

MAX_ATTEMPTS: Final = 4
DEFAULT_TIMEOUT_S: Final = 3600.0  # for a generation or load whose caller sets none; includes queueing, a cold start and the response
BACKGROUND_WAIT_S: Final = 43_200.0  # lets a background request wait out a working day
MAX_ADMISSION_S: Final = 600.0  # a timeout this long is a safety net, such as an SDK's default, and not a deadline to plan for
MAX_FETCH_S: Final = 86_400.0  # the longest that a call without an explicit timeout waits while its model is being downloaded
REACH_TIMEOUT_S: Final = 4.5  # connect timeout; below the channel's own 5 s, so that it is recognized as a timeout
SILENCE_S: Final = 3.0  # a worker responds at once and then sends a heartbeat every second
MIN_SILENCE_S: Final = 1.5  # a lower limit would mistake healthy workers for lost ones
SCHEDULER_FAILOVER_S: Final = 0.25  # a scheduler responds in milliseconds; after this, try the next one
WAITING_SILENCE_S: Final = 2.5  # a scheduler sends a heartbeat every second for a queued request
BACKGROUND_SILENCE_S: Final = 50.0  # and every 20 s for a background request
RESUME_WAIT_S: Final = 10.0  # how long a stream waits for a worker that can resume it, if the available ones cannot
MAX_TIMEOUT_S: Final = 1e9  # 31 years; gRPC treats a timeout of 300 years as already expired
MAX_RESUMES: Final = 16  # extra attempts allowed after the first token
MAX_SCALE: Final = 4.0  # of the configured limit, so that failover from a frozen worker stays bounded
HEADROOM: Final = 2.0  # the next delay may be this many times the longest one so far
DEAD_SILENCE_S: Final = 10.0  # schedulers declare a worker dead after this long, by default
LAST_WORKER_SILENCE_S: Final = 30.0  # with no other worker to go to; above the 25 s in which keepalive detects a dead connection


@dataclass(frozen=True, slots=True)
class Backoff:
    """Client retry delays: bounded exponential backoff with full jitter, honoring the server's retry hint.

    Delays double from `first_s` up to `max_s`. A server's retry hint is honored up to `max_hint_s`.

    During the first `early_s` of an outage the cap is `early_max_s`, because most outages are restarts that take about 1 s.
    """

    first_s: float = 0.05
    max_s: float = 2.0
    early_s: float = 10.0
    early_max_s: float = 0.5
    max_hint_s: float = 10.0  # a longer hint is cut short, in case the server recovers sooner

    def wait_s(self, retry: int, rng: Rng, *, age_s: float = 0.0, retry_after_s: float = 0.0) -> float:
        """Return the seconds to wait before a retry, using exponential backoff with jitter.

        `retry` counts earlier retries, and `age_s` is how long the outage has lasted. `retry_after_s` is the wait that the server asked
        for, to which up to 25% jitter is added.
        """
        max_s = self.early_max_s if age_s < self.early_s else self.max_s
        jittered = min(max_s, self.first_s * 2.0 ** min(retry, 30)) * rng.random()
        hint_s = min(self.max_hint_s, retry_after_s)
        return max(jittered, hint_s * (1.0 + rng.random() / 4)) if hint_s > 0 else jittered


DEFAULT_BACKOFF: Final = Backoff()


@value
class FlowConfig:
    """The client's timeout, retry and failover settings for one inference request. Raises InvalidField if a value is out of range.

    - `timeout_s`: the overall timeout, including all attempts and pauses.
    - `is_timeout_explicit`: the caller set the timeout, so the remaining time is sent to schedulers as a deadline. Otherwise
      the timeout starts again while a worker reports that it is downloading the model.
    - `max_attempts`: the most worker calls before the first token.
    - `may_wait`: the request may queue in a scheduler.
    - `scheduler_timeout_s`: the response timeout if there is only 1 scheduler.
    - `scheduler_failover_s`: the timeout per scheduler if there are several. It doubles after each round without a response.
    - `resume`: what to do if the worker is lost after the first token.
    - `silence_s`: how long a worker may send nothing before it counts as lost.
    - `path`: the URL path of a forwarded request.
    - `unfit_models`: if the request names a group, its models that cannot serve it.
    - `background_wait_s`: above 0 for a background request: how long after its arrival it may still queue.
    - `names_workers`: an error says which worker failed. That says nothing on one machine.
    - `mobility`: how the response could move, as far as the request shows. Its worker may know better.
    """

    timeout_s: float
    is_timeout_explicit: bool = False
    max_attempts: int = MAX_ATTEMPTS
    may_wait: bool = True
    scheduler_timeout_s: float = 10.0
    scheduler_failover_s: float = SCHEDULER_FAILOVER_S
    resume: ResumePolicy = ResumePolicy.FAST
    silence_s: float = SILENCE_S
    backoff: Backoff = DEFAULT_BACKOFF
    path: str = ""
    unfit_models: tuple[str, ...] = ()
    background_wait_s: float = 0.0
    names_workers: bool = True
    mobility: Mobility = Mobility.CONTINUE

    def __post_init__(self) -> None:
        if not 0 < self.timeout_s <= MAX_TIMEOUT_S:
            raise InvalidField("timeout_s", f"must be a number of seconds above 0, at most {MAX_TIMEOUT_S:g} (got {self.timeout_s:g})")
        if self.max_attempts < 1:
            raise InvalidField("max_attempts", f"must be 1 or more (got {self.max_attempts})")
        if not MIN_SILENCE_S <= self.silence_s < math.inf:
            raise InvalidField("silence_s", f"must be {MIN_SILENCE_S:g} seconds or more (got {self.silence_s:g})")

    @property
    def has_deadline(self) -> bool:
        """Whether the caller set a timeout under 10 minutes. Such a request is rejected early if it is unlikely to finish in time."""
        return self.is_timeout_explicit and not self.background_wait_s and self.timeout_s < MAX_ADMISSION_S


class SilenceLimit:
    """How long a request's worker may send nothing before it counts as lost. Starts at `configured_s` and grows with observed delays."""

    __slots__ = ("_configured_s", "seconds")

    def __init__(self, configured_s: float) -> None:
        self._configured_s = configured_s
        self.seconds = configured_s

    def observe(self, gap_s: float) -> None:
        """Raise the stream's idle timeout after a long gap between messages, so that a slow worker is not mistaken for a dead one.

        Gaps of up to MIN_SILENCE_S are normal and change nothing.
        """
        scaled_s = self._configured_s + HEADROOM * (gap_s - MIN_SILENCE_S)
        self.seconds = max(self.seconds, min(scaled_s, MAX_SCALE * self._configured_s))

    @property
    def last_worker_s(self) -> float:
        """How many seconds the request's worker may send nothing before the client gives up, if there is no worker to fail over to."""
        return max(self.seconds, LAST_WORKER_SILENCE_S)
