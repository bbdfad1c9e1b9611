"""Track one generation's worker failures: which workers to exclude, when to stop retrying, and which error to raise. Pure."""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import Final

from roost.cluster.errors import (
    EngineFailed,
    HandedOver,
    InvalidField,
    ModelLoadFailed,
    NoCapacity,
    RoostError,
    ServerStopping,
    StaleAttempt,
    WorkerDraining,
)
from roost.flow.errors import Failure, NoWorkerTookIt
from roost.placement.request import MAX_EXCLUDED


class FailureKind(enum.Enum):
    """Why a worker failed a request that another worker may be able to serve."""

    BUSY = "busy"  # its queue is full, so a later retry may succeed
    REFUSED = "refused"  # it is draining, stopping, or migrating the request
    LOST = "lost"  # it was unreachable, or its engine failed
    SILENT = "silent"  # it sent nothing within the silence limit: frozen, or short of CPU
    CANNOT_LOAD = "cannot load"  # the model fails to load there, so a retry would fail too
    TOO_SMALL = "too small"  # the request exceeds this worker's limits
    CANNOT_GO_ON = "cannot go on"  # it cannot resume the stream, or not exactly enough


_SETBACKS: Final[Mapping[type[RoostError], FailureKind]] = {
    NoCapacity: FailureKind.BUSY,
    WorkerDraining: FailureKind.REFUSED,
    HandedOver: FailureKind.REFUSED,
    ServerStopping: FailureKind.REFUSED,
    EngineFailed: FailureKind.LOST,
    ModelLoadFailed: FailureKind.CANNOT_LOAD,
    StaleAttempt: FailureKind.LOST,  # our call was late or duplicated; the next attempt has a higher number
}
_LASTING: Final = frozenset({FailureKind.CANNOT_LOAD, FailureKind.TOO_SMALL, FailureKind.CANNOT_GO_ON})
_TOLD: Final = frozenset({FailureKind.CANNOT_LOAD, FailureKind.TOO_SMALL})  # raised as is if no other worker is left
_NO_RESPONSE: Final = frozenset({FailureKind.LOST, FailureKind.SILENT})
MOST_TOO_SMALL: Final = 2
_OF_ITS_OWN: Final = frozenset({"input", "max_tokens", "messages", "prompt", "request"})  # their limits differ between workers


def failure_kind_of(error: RoostError) -> FailureKind | None:
    """Classify a worker's error. Return None if no other worker would do better, so that the caller should get the error."""
    if isinstance(error, InvalidField) and error.field in _OF_ITS_OWN:
        return FailureKind.TOO_SMALL
    return _SETBACKS.get(type(error))


class WorkerFailures:
    """One generation's failed attempts and currently excluded workers. `limit` bounds the number of failures."""

    __slots__ = ("_busy", "_busy_wish_s", "_last_wish_s", "_latest", "_own_error", "failures", "left_out", "most")

    def __init__(self, most: int) -> None:
        self.most = most
        self.failures: list[Failure] = []
        self.left_out: dict[str, FailureKind] = {}
        self._busy = 0  # failures of kind BUSY
        self._busy_wish_s: float | None = None
        self._last_wish_s = 0.0
        self._own_error: RoostError | None = None
        self._latest: dict[str, FailureKind] = {}  # each worker's latest failure, even after it is eligible again

    @property
    def made(self) -> int:
        """The number of failed attempts."""
        return len(self.failures)

    @property
    def is_over(self) -> bool:
        """Whether to stop retrying. 2 TOO_SMALL failures are enough, because each attempt may cost a model load."""
        return self.made >= self.most or self._is_too_large

    @property
    def _is_too_large(self) -> bool:
        return list(self.left_out.values()).count(FailureKind.TOO_SMALL) >= MOST_TOO_SMALL

    @property
    def excluded(self) -> frozenset[str]:
        return frozenset(self.left_out)

    def worker_refused(self, worker_id: str, error: RoostError, setback: FailureKind, wish_s: float) -> None:
        """Record a rejection and exclude the worker. Its retry hint is used only if no other worker is left."""
        if setback in _TOLD:
            self._own_error = error
        if isinstance(error, HandedOver):  # workers that migrated it earlier may be available again
            self.left_out = {each: why for each, why in self.left_out.items() if why is not FailureKind.REFUSED}
        self.worker_failed(Failure(worker_id, str(error)), setback)
        if setback is FailureKind.BUSY:
            self._busy, self._last_wish_s = self._busy + 1, wish_s
            self._busy_wish_s = wish_s if self._busy_wish_s is None else min(wish_s, self._busy_wish_s)

    def worker_failed(self, failure: Failure, setback: FailureKind) -> None:
        """Record a failure and exclude the worker."""
        self.failures.append(failure)
        self._latest[failure.who] = setback
        if len(self.left_out) < MAX_EXCLUDED:
            self.left_out[failure.who] = setback

    @property
    def is_hopeless(self) -> bool:
        """Whether every worker's latest failure was CANNOT_LOAD or TOO_SMALL.

        Lost and silent workers are ignored once one worker has found the request invalid, so that the caller still gets that error.
        """
        ignored = _NO_RESPONSE if isinstance(self._own_error, InvalidField) else frozenset()
        return self._own_error is not None and _TOLD.issuperset(set(self._latest.values()) - ignored)

    def unfit(self, *, with_silent: bool) -> frozenset[str]:
        """Return the workers that would fail the request again, and optionally those excluded for silence."""
        return frozenset(name for name, why in self.left_out.items() if why in _LASTING or (with_silent and why is FailureKind.SILENT))

    @property
    def is_stuck(self) -> bool:
        """Whether there are excluded workers, and all of them would fail again."""
        return bool(self.left_out) and _LASTING.issuperset(self.left_out.values())

    def let_in(self) -> float:
        """Make the workers with transient failures eligible again. Return the shortest retry hint of the busy ones, or 0.0."""
        self.left_out = {worker_id: setback for worker_id, setback in self.left_out.items() if setback in _LASTING}
        wish_s, self._busy_wish_s = self._busy_wish_s, None
        return wish_s or 0.0

    def error(self, cause: RoostError | None) -> RoostError:
        """Build the caller's error once no retry is left. `cause` is the last scheduler error."""
        if self._own_error is not None and (self.is_hopeless or self._is_too_large):
            return self._own_error
        last = f"gave up after {self.made} attempts" if self.is_over else "no time left for another attempt"
        error = self.nobody_took_it(last)
        error.__cause__ = cause
        return error

    def nobody_took_it(self, last: str) -> NoWorkerTookIt:
        """Build an error that lists all failures. `last` explains why there is no further attempt."""
        return NoWorkerTookIt(self.failures, last, self._last_wish_s if self._busy == self.made else 0.0)

    def __repr__(self) -> str:
        return f"<WorkerFailures {self.made}/{self.most}, without {', '.join(sorted(self.left_out)) or '-'}>"
