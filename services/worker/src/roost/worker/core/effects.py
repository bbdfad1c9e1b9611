"""The actions, such as "run this request", that the worker's state machine returns for its caller to execute in order."""

from dataclasses import dataclass

from roost.cluster.errors import RoostError
from roost.cluster.values import value
from roost.worker.core.cache.residency import Close, Park, StartFetch, StartLoad, StopFetch
from roost.worker.core.jobs import Holder, Job, Preload


@value
class Grant:
    """An action of the worker's state machine: run this queued request now. Call `WorkerCore.release` when the request ends."""

    job: Job


@dataclass(frozen=True, slots=True)
class Preempt:
    """An action of the worker's state machine: stop this running background request, then call `WorkerCore.release`."""

    job: Job


@dataclass(frozen=True, slots=True)
class Ready:
    """An explicit load command (preload) has finished and its model is ready."""

    preload: Preload


@dataclass(frozen=True, slots=True)
class Reject:
    """An instruction from the worker's state machine to fail a waiting request or model load command with `error`.

    The caller does not have to release anything afterwards.
    """

    holder: Holder
    error: RoostError


@dataclass(frozen=True, slots=True)
class ExpectLoad:
    """An action of the worker's state machine: prepare to load this model, whose requests still wait in a scheduler."""

    model: str


@dataclass(frozen=True, slots=True)
class ReportChange:
    """An action of the worker's state machine: send the schedulers a new state report."""

    is_load_only: bool  # the only change is a new request for a model that is already loaded


STATE_CHANGED, LOAD_CHANGED = ReportChange(is_load_only=False), ReportChange(is_load_only=True)

Effect = Grant | Preempt | StartFetch | StopFetch | StartLoad | Close | Park | Ready | Reject | ExpectLoad | ReportChange
