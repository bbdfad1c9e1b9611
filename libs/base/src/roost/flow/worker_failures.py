"""Track one generation's worker failures: which workers to exclude, when to stop retrying, and which error to raise."""

import enum
import re
from collections.abc import Mapping
from typing import Final

from roost.cluster.decision import MAX_EXCLUDED
from roost.cluster.errors import (
    EngineFailed,
    HandedOver,
    InvalidField,
    ModelLoadFailed,
    NoCapacity,
    Preempted,
    RoostError,
    ServerStopping,
    StaleAttempt,
    UnknownModel,
    WorkerDraining,
)
from roost.flow.errors import Failure, NoWorkerTookIt
from roost.relay.routes import TRANSLATED_PATHS, HttpChunk


class FailureKind(enum.Enum):
    """Why a worker failed a request that another worker may be able to serve."""

    BUSY = "busy"  # its queue is full, so a later retry may succeed
    REFUSED = "refused"  # it is draining, stopping, or migrating the request
    LOST = "lost"  # it was unreachable, or its engine failed
    SILENT = "silent"  # it sent nothing within the silence limit: frozen, or short of CPU
    CANNOT_LOAD = "cannot load"  # the model fails to load there, so a retry would fail too
    OUTDATED = "outdated"  # likewise until its upgrade: it runs the model without an HTTP server, and so with another RPC
    TOO_SMALL = "too small"  # the request exceeds this worker's limits
    SHORT_CONTEXT = "short context"  # likewise, and the scheduler knows of a worker with a longer context
    CANNOT_RESUME = "cannot resume"  # it cannot resume the stream, or not exactly enough
    MODEL_FAILED = "model failed"  # its model failed before the first token, and the request's group has another


_KIND_BY_ERROR: Final[Mapping[type[RoostError], FailureKind]] = {
    NoCapacity: FailureKind.BUSY,
    WorkerDraining: FailureKind.REFUSED,
    HandedOver: FailureKind.REFUSED,
    Preempted: FailureKind.REFUSED,
    ServerStopping: FailureKind.REFUSED,
    EngineFailed: FailureKind.LOST,
    ModelLoadFailed: FailureKind.CANNOT_LOAD,
    UnknownModel: FailureKind.CANNOT_LOAD,  # a change of the catalogue reaches workers and schedulers at different times
    StaleAttempt: FailureKind.LOST,  # our call was late or duplicated; the next attempt has a higher number
}
_PERMANENT: Final = frozenset({FailureKind.CANNOT_LOAD, FailureKind.OUTDATED, FailureKind.TOO_SMALL, FailureKind.CANNOT_RESUME})
_RAISED_AS_IS: Final = frozenset({FailureKind.CANNOT_LOAD, FailureKind.OUTDATED, FailureKind.TOO_SMALL})  # if no other worker is left
_NO_RESPONSE: Final = frozenset({FailureKind.LOST, FailureKind.SILENT})
_MODEL_FAILURES: Final = frozenset({FailureKind.BUSY, FailureKind.LOST, *_RAISED_AS_IS})
MAX_TOO_SMALL: Final = 2  # workers to try with an oversized request; each try may cost a model load
MAX_SAME_ENGINE_FAILURES: Final = 3  # at one point of a stream, such as a tool call that the server cannot parse
_WORKER_SPECIFIC_FIELDS: Final = frozenset({"input", "max_tokens", "messages", "prompt", "request"})  # their limits differ between workers
_ERROR_BYTES: Final = 600  # hold a server's message; what follows may quote the request
_ABILITY: Final = re.compile(r"tool|function.?call|image|vision|audio|video|multi.?modal|suffix|support insert", re.IGNORECASE)
_LACK: Final = re.compile(
    r"(not|n't|un|no endpoints found that) ?(currently )?support|only support|supports only|not enabled|not a multi.?modal"
    r"|requires --|at most 0 |missing data required",
    re.IGNORECASE,
)


def failure_kind_of(error: RoostError) -> FailureKind | None:
    """Classify a worker's error. Return None if no other worker would do better, so that the caller should get the error."""
    if isinstance(error, InvalidField) and error.field in _WORKER_SPECIFIC_FIELDS:
        return FailureKind.TOO_SMALL
    return _KIND_BY_ERROR.get(type(error))


def is_model_failure(error: RoostError, kind: FailureKind | None) -> bool:
    """Return whether a worker's error is a reason to try another model of a group. A drain or a migration is not."""
    if isinstance(error, InvalidField):
        is_unapplied = error.field in ("tools", "tool_choice") or "not supported by" in error.problem
        if is_unapplied or _names_missing_ability(str(error)):
            return True
    return kind in _MODEL_FAILURES and not isinstance(error, StaleAttempt)


def overflow_in(chunk: HttpChunk) -> InvalidField | None:
    """Return the error of a relayed response to a prompt that exceeds the context, or None for any other response."""
    if chunk.status == 413 or (chunk.status >= 400 and b"context_length_exceeded" in chunk.body):
        return InvalidField("messages", "is too long for the model's context")
    return None


def model_failure_in(chunk: HttpChunk, path: str) -> InvalidField | None:
    """Return the error of a relayed response that another model of a group may not give, or None for any other response."""
    if chunk.status < 400:
        return None
    if (overflow := overflow_in(chunk)) is not None:
        return overflow
    if chunk.status == 410 or (chunk.status == 404 and path not in TRANSLATED_PATHS):
        return InvalidField("model", f"is gone: its server returned {chunk.status}")
    if _names_missing_ability(chunk.body[:_ERROR_BYTES].decode("utf-8", "replace")):
        return InvalidField("model", "cannot take the request's tools, media or suffix")
    return None


def _names_missing_ability(message: str) -> bool:
    """Return whether an error says that the model takes no tools, media or suffix. Servers have no code for that."""
    return _ABILITY.search(message) is not None and _LACK.search(message) is not None


class WorkerFailures:
    """One request's failed attempts, and the workers that its retries must avoid. `limit` is the most failed attempts allowed."""

    __slots__ = (
        "_busy",
        "_busy_retry_after_s",
        "_engine_failed_at",
        "_engine_failures",
        "_last_retry_after_s",
        "_latest",
        "_names_workers",
        "_rejections",
        "_worker_error",
        "exceeded_tokens",
        "exclusions",
        "failed_models",
        "failures",
        "limit",
    )

    def __init__(self, limit: int, *, names_workers: bool = True) -> None:
        self._names_workers = names_workers
        self.limit = limit
        self.failures: list[Failure] = []
        self.exclusions: dict[str, FailureKind] = {}
        self.failed_models: tuple[str, ...] = ()
        self.exceeded_tokens = 0  # the longest context that was too short
        self._busy = 0  # failures of kind BUSY
        self._busy_retry_after_s: float | None = None
        self._engine_failed_at = -1  # the tokens that the stream had then
        self._engine_failures = 0  # at that point
        self._last_retry_after_s = 0.0
        self._rejections: set[Failure] = set()  # the failures that a worker reported itself
        self._worker_error: RoostError | None = None
        self._latest: dict[str, FailureKind] = {}  # each worker's latest failure, even after it is eligible again

    @property
    def count(self) -> int:
        """The number of failed attempts."""
        return len(self.failures)

    @property
    def is_over(self) -> bool:
        """Whether to stop retrying: the attempts are used up, the request is too large for 2 workers, or its stream fails repeatably."""
        return self.count >= self.limit or self._is_too_large or self._fails_repeatably

    @property
    def _fails_repeatably(self) -> bool:
        return self._engine_failures >= MAX_SAME_ENGINE_FAILURES

    @property
    def _is_too_large(self) -> bool:
        return list(self.exclusions.values()).count(FailureKind.TOO_SMALL) >= MAX_TOO_SMALL

    @property
    def excluded(self) -> frozenset[str]:
        return frozenset(self.exclusions)

    @property
    def was_worker_lost(self) -> bool:
        """Whether the last failure was the worker's own, and not one that it reported, such as its model's crash."""
        return not self.failures or self.failures[-1] not in self._rejections

    def record_rejection(self, worker_id: str, error: RoostError, kind: FailureKind, retry_after_s: float) -> None:
        """Record a worker's rejection of the request, and exclude it. `retry_after_s` is the wait to use if no other worker is left."""
        if kind in _RAISED_AS_IS:
            self._worker_error = error
        if isinstance(error, HandedOver):  # workers that migrated it earlier may be available again
            self.exclusions = {each: why for each, why in self.exclusions.items() if why is not FailureKind.REFUSED}
        failure = Failure(worker_id, str(error))
        self._rejections.add(failure)
        self.record_failure(failure, kind)
        if isinstance(error, EngineFailed) and error.has_other_replica:
            self.exclusions.pop(worker_id, None)
        if kind is FailureKind.BUSY:
            self._busy, self._last_retry_after_s = self._busy + 1, retry_after_s
            self._busy_retry_after_s = retry_after_s if self._busy_retry_after_s is None else min(retry_after_s, self._busy_retry_after_s)

    def record_broken_stream(self, tokens: int) -> None:
        """Record that an engine has failed in a stream that it was generating, of which the caller had this many tokens."""
        self._engine_failures = 1 if tokens > self._engine_failed_at else self._engine_failures + 1
        self._engine_failed_at = tokens

    def record_model_failure(self, model: str, failure: Failure) -> None:
        """Record that a group's model failed the request. That uses up no attempt, and the worker may serve another model."""
        self.failures.append(failure)
        self._rejections.add(failure)
        self.failed_models += (model,)
        self.limit += 1

    def record_short_context(self, context_tokens: int, failure: Failure) -> None:
        """Record that the request exceeds a context. That uses up no attempt, and schedulers then pass over all that are no longer."""
        self.failures.append(failure)
        self._rejections.add(failure)
        self.exceeded_tokens = context_tokens
        self.limit += 1

    def record_failure(self, failure: Failure, kind: FailureKind) -> None:
        """Record that a worker failed the request, and exclude that worker from the next attempts."""
        self.failures.append(failure)
        self._latest[failure.who] = kind
        if len(self.exclusions) < MAX_EXCLUDED:
            self.exclusions[failure.who] = kind

    @property
    def is_unservable(self) -> bool:
        """Whether retrying is pointless, because the workers cannot load the model or have rejected the request as too large."""
        # Once a worker has found the request invalid, the caller gets that error rather than a retry on unresponsive workers.
        ignored = _NO_RESPONSE if isinstance(self._worker_error, InvalidField) else frozenset()
        return self._worker_error is not None and _RAISED_AS_IS.issuperset(set(self._latest.values()) - ignored)

    def unfit(self, *, with_silent: bool) -> frozenset[str]:
        """Return the workers that would fail this request again. `with_silent` adds those that stopped responding."""
        return frozenset(name for name, why in self.exclusions.items() if why in _PERMANENT or (with_silent and why is FailureKind.SILENT))

    @property
    def are_all_permanent(self) -> bool:
        """Whether at least one worker is excluded from retries, and each for a permanent reason, such as failing to load the model."""
        return bool(self.exclusions) and _PERMANENT.issuperset(self.exclusions.values())

    def readmit(self) -> float:
        """Let the request be retried on workers that failed it only temporarily, for example because they were busy.

        Return the shortest retry-after time that the busy workers sent, in seconds, or 0.0 if there is none.
        """
        self.exclusions = {worker_id: kind for worker_id, kind in self.exclusions.items() if kind in _PERMANENT}
        retry_after_s, self._busy_retry_after_s = self._busy_retry_after_s, None
        return retry_after_s or 0.0

    def error(self, cause: RoostError | None) -> RoostError:
        """Build the caller's error once no retry is left. `cause` is the last scheduler error."""
        if self._worker_error is not None and (self.is_unservable or self._is_too_large):
            return self._worker_error
        last = f"gave up after {self.count} attempts" if self.is_over else "no time left for another attempt"
        error = self.no_worker_error(last)
        error.__cause__ = cause
        return error

    def no_worker_error(self, last: str) -> NoWorkerTookIt:
        """Build the error that lists every failed attempt at the request. `last` explains why there is no further attempt."""
        retry_after_s = self._last_retry_after_s if self._busy == self.count else 0.0
        return NoWorkerTookIt(self.failures, last, retry_after_s, names_workers=self._names_workers)
