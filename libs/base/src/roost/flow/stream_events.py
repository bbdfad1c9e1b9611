"""The events that a worker sends beside an HTTP response, the last of which is `Completed`. Times are in seconds.

`Resumed` is added by the router after a failover.
"""

import enum
from dataclasses import dataclass, field

from roost.cluster.worker_state import CacheResult


class FinishReason(enum.Enum):
    """Why a generation ended."""

    UNKNOWN = "unknown"
    STOP = "stop"
    LENGTH = "length"
    TOOL_CALLS = "tool_calls"
    CONTENT_FILTER = "content_filter"


class ResumePolicy(enum.Enum):
    """What to do if a generation's worker is lost after the first token."""

    EXACT = "exact"  # resume only where the text is the same as without the failure
    FAST = "fast"  # resume exactly if the model can, else approximately
    NEVER = "never"  # fail instead of resuming


class Exactness(enum.Enum):
    """Whether a resumed generation has the same text as an uninterrupted one."""

    UNKNOWN = "unknown"
    EXACT = "exact"
    APPROXIMATE = "approximate"


class Phase(enum.Enum):
    """A request's current phase on its worker."""

    UNKNOWN = "unknown"
    QUEUED = "queued"
    LOADING = "loading"
    PREFILL = "prefill"
    DECODE = "decode"


@dataclass(frozen=True, slots=True)
class Accepted:
    """The worker has queued the request behind `queue_position` others.

    `fingerprint` identifies the worker's model weights and engine settings, or is empty if not known yet. `model` has any alias resolved.
    `is_waiting` is known only with the option `reports_start`.
    """

    request_id: str
    worker_id: str
    cache: CacheResult | None
    queue_position: int
    fingerprint: str = ""
    model: str = field(default="", compare=False)
    is_waiting: bool = False


@dataclass(frozen=True, slots=True)
class Started:
    """The engine has started on the request. After a failover, `approximate_because` says why the text may differ, or is empty."""

    fingerprint: str
    exactness: Exactness
    approximate_because: str = ""


@dataclass(frozen=True, slots=True)
class Progress:
    """A status update while no token is available.

    `ahead` is the number of requests queued before this one. `fraction` (0.0-1.0) and `eta_s` describe the current phase. Each is 0 if
    unknown. While the worker downloads or copies the model's files, `fetched_bytes` of `fetch_total_bytes` (0: unknown) have arrived.
    """

    phase: Phase
    ahead: int = 0
    fraction: float = 0.0
    eta_s: float = 0.0
    fetched_bytes: int = 0
    fetch_total_bytes: int = 0


@dataclass(frozen=True, slots=True)
class Resumed:
    """The generation has resumed on `to_worker`, which may be the same worker. `index` is the index of the next token.

    `was_handed_over` is True for a planned migration, such as a drain, and False if `from_worker` was lost.
    """

    from_worker: str
    to_worker: str
    index: int
    exactness: Exactness
    approximate_because: str = ""
    was_handed_over: bool = False


@dataclass(frozen=True, slots=True)
class Usage:
    """The prompt and completion token counts.

    `cached_tokens` of the prompt came from the server's cache. `is_estimate`: the server gave no counts, and `prompt_tokens` may be 0.
    """

    prompt_tokens: int = 0
    completion_tokens: int = 0
    cached_tokens: int = field(default=0, compare=False)
    is_estimate: bool = field(default=False, compare=False)


@dataclass(frozen=True, slots=True)
class Timings:
    """The time that a request spent in each phase on its worker."""

    queued_s: float = 0.0
    load_s: float = 0.0
    prefill_s: float = 0.0
    decode_s: float = 0.0

    @property
    def time_to_first_token_s(self) -> float:
        """Seconds from acceptance to the first token."""
        return self.queued_s + self.load_s + self.prefill_s

    @property
    def served_s(self) -> float:
        """Seconds for which the request ran on the worker: prefill plus decode."""
        return self.prefill_s + self.decode_s


@dataclass(frozen=True, slots=True)
class Completed:
    """The final event of a successful generation. `usage` covers all workers, counting each token once; `timings` cover the last one.

    `resumes` counts failovers and migrations. `exactness` and `approximate_because` state whether they may have changed the text, and why.
    """

    finish_reason: FinishReason
    usage: Usage
    timings: Timings
    cache: CacheResult | None
    resumes: int = 0
    exactness: Exactness = Exactness.UNKNOWN
    approximate_because: str = ""
