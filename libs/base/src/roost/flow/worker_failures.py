"""Which workers a generation leaves out, what their refusals mean for it, and what is told of them if it fails. Pure."""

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
    """Why a worker did not do it; another one may."""

    BUSY = "busy"  # its queue is full: it may take the request a moment later
    REFUSED = "refused"  # it takes no requests now (draining)
    LOST = "lost"  # it was not reached, or broke
    SILENT = "silent"  # it sent nothing within the silence limit: it is frozen, or only short of CPU
    CANNOT_LOAD = "cannot load"  # its copy of the model does not load: it would fail again
    TOO_SMALL = "too small"  # its copy of the model, or its server, does not hold the request: another may
    CANNOT_GO_ON = "cannot go on"  # it does not continue what another one began, or not as exactly as is wanted


_SETBACKS: Final[Mapping[type[RoostError], FailureKind]] = {
    NoCapacity: FailureKind.BUSY,
    WorkerDraining: FailureKind.REFUSED,
    HandedOver: FailureKind.REFUSED,
    ServerStopping: FailureKind.REFUSED,
    EngineFailed: FailureKind.LOST,
    ModelLoadFailed: FailureKind.CANNOT_LOAD,
    StaleAttempt: FailureKind.LOST,  # a call of ours came late or twice: the next attempt has a higher number
}
_LASTING: Final = frozenset({FailureKind.CANNOT_LOAD, FailureKind.TOO_SMALL, FailureKind.CANNOT_GO_ON})
_TOLD: Final = frozenset({FailureKind.CANNOT_LOAD, FailureKind.TOO_SMALL})  # in the worker's own words, where nobody else is left
_NO_RESPONSE: Final = frozenset({FailureKind.LOST, FailureKind.SILENT})
MOST_TOO_SMALL: Final = 2
_OF_ITS_OWN: Final = frozenset({"input", "max_tokens", "messages", "prompt", "request"})  # fields whose bounds are not the same everywhere


def failure_kind_of(error: RoostError) -> FailureKind | None:
    """What a worker's refusal means for the request; None: no other worker would do better, the caller is told."""
    if isinstance(error, InvalidField) and error.field in _OF_ITS_OWN:
        return FailureKind.TOO_SMALL
    return _SETBACKS.get(type(error))


class WorkerFailures:
    """State: the workers that are left out, why, and each failure so far.

    Invariants: `made`, their number, never passes `most`; whoever is left out has failed since it was last let in.
    """

    __slots__ = ("_busy", "_busy_wish_s", "_last_wish_s", "_latest", "_own_error", "failures", "left_out", "most")

    def __init__(self, most: int) -> None:
        self.most = most
        self.failures: list[Failure] = []
        self.left_out: dict[str, FailureKind] = {}
        self._busy = 0  # failures of workers that only had too much to do
        self._busy_wish_s: float | None = None
        self._last_wish_s = 0.0
        self._own_error: RoostError | None = None
        self._latest: dict[str, FailureKind] = {}  # each worker's latest failure, also after it was let in again

    @property
    def made(self) -> int:
        """Failures so far."""
        return len(self.failures)

    @property
    def is_over(self) -> bool:
        """Whether no other worker is to be asked. Two that cannot hold the request are believed: each may load the model to find out."""
        return self.made >= self.most or self._is_too_large

    @property
    def _is_too_large(self) -> bool:
        return list(self.left_out.values()).count(FailureKind.TOO_SMALL) >= MOST_TOO_SMALL

    @property
    def excluded(self) -> frozenset[str]:
        return frozenset(self.left_out)

    def worker_refused(self, worker_id: str, error: RoostError, setback: FailureKind, wish_s: float) -> None:
        """Leaves it out. Its wish concerns it alone, so it is kept for the case that nobody else is left."""
        if setback in _TOLD:
            self._own_error = error
        if isinstance(error, HandedOver):  # whoever did that before may have long come back: the decider knows
            self.left_out = {each: why for each, why in self.left_out.items() if why is not FailureKind.REFUSED}
        self.worker_failed(Failure(worker_id, str(error)), setback)
        if setback is FailureKind.BUSY:
            self._busy, self._last_wish_s = self._busy + 1, wish_s
            self._busy_wish_s = wish_s if self._busy_wish_s is None else min(wish_s, self._busy_wish_s)

    def worker_failed(self, failure: Failure, setback: FailureKind) -> None:
        """Leaves it out."""
        self.failures.append(failure)
        self._latest[failure.who] = setback
        if len(self.left_out) < MAX_EXCLUDED:
            self.left_out[failure.who] = setback

    @property
    def is_hopeless(self) -> bool:
        """Whether each worker that failed cannot load the model or cannot hold the request, by its latest failure.

        A worker that was lost or silent does not outweigh one that found the request invalid: the caller's mistake stays the caller's.
        """
        ignored = _NO_RESPONSE if isinstance(self._own_error, InvalidField) else frozenset()
        return self._own_error is not None and _TOLD.issuperset(set(self._latest.values()) - ignored)

    def unfit(self, *, with_silent: bool) -> frozenset[str]:
        """Return the workers that would fail the request again, and optionally those that it has left for their silence."""
        return frozenset(name for name, why in self.left_out.items() if why in _LASTING or (with_silent and why is FailureKind.SILENT))

    @property
    def is_stuck(self) -> bool:
        """Whether all that are left out neither continue what was begun nor will."""
        return bool(self.left_out) and _LASTING.issuperset(self.left_out.values())

    def let_in(self) -> float:
        """There is nobody but those left out: whatever may have passed is forgotten. Seconds after which the first of those that were only
        busy wants to be asked again, 0.0 if none was.
        """
        self.left_out = {worker_id: setback for worker_id, setback in self.left_out.items() if setback in _LASTING}
        wish_s, self._busy_wish_s = self._busy_wish_s, None
        return wish_s or 0.0

    def error(self, cause: RoostError | None) -> RoostError:
        """What the caller is told if there is no other try; `cause` is what the deciders said last."""
        if self._own_error is not None and (self.is_hopeless or self._is_too_large):
            return self._own_error
        last = f"gave up after {self.made} attempts" if self.is_over else "there was no time for another attempt"
        error = self.nobody_took_it(last)
        error.__cause__ = cause
        return error

    def nobody_took_it(self, last: str) -> NoWorkerTookIt:
        """All failures so far; `last` says why there is no more to come."""
        return NoWorkerTookIt(self.failures, last, self._last_wish_s if self._busy == self.made else 0.0)

    def __repr__(self) -> str:
        return f"<Setbacks {self.made}/{self.most}, without {', '.join(sorted(self.left_out)) or '-'}>"
