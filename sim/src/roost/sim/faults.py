"""Faults to inject into a simulation."""

import enum
import math
from dataclasses import dataclass


class SimFaultKind(enum.Enum):
    """The type of a fault. Its value is the text that appears in the run's events."""

    KILL_COORDINATOR = "coordinator killed"
    RESTART_COORDINATOR = "coordinator restarted"
    KILL_WORKER = "killed"
    RESTART_WORKER = "restarted"
    PART = "cut off"
    HEAL = "reached again"


@dataclass(frozen=True, slots=True)
class Fault:
    """One fault at time `at_s`. `workers` are indexes from 0. A fault on a worker also affects its sidecar."""

    at_s: float
    kind: SimFaultKind
    workers: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class FailingLoads:
    """A simulated fault: model loads that start on one worker between `from_s` and `until_s` fail, each after `after_s` seconds.

    `models` are the indexes of the affected models, or None for all. Raises ValueError for invalid times.
    """

    worker: int
    models: tuple[int, ...] | None = None
    from_s: float = 0.0
    until_s: float = math.inf
    after_s: float = 0.01

    def __post_init__(self) -> None:
        if not (0.0 <= self.after_s < math.inf and self.from_s <= self.until_s):
            raise ValueError("failing_loads must have after_s of 0 or more and finite, and until_s not before from_s")

    def hits(self, worker: int, model: int, now: float) -> bool:
        return worker == self.worker and self.from_s <= now < self.until_s and (self.models is None or model in self.models)


def kill_coordinator(at_s: float) -> tuple[Fault, ...]:
    """Crash the coordinator at time `at_s`."""
    return (Fault(at_s, SimFaultKind.KILL_COORDINATOR),)


def restart_coordinator(at_s: float) -> tuple[Fault, ...]:
    """Restart the coordinator with empty state at time `at_s`."""
    return (Fault(at_s, SimFaultKind.RESTART_COORDINATOR),)


def kill_worker(at_s: float, worker: int) -> tuple[Fault, ...]:
    """Crash a worker and its sidecar at time `at_s`."""
    return (Fault(at_s, SimFaultKind.KILL_WORKER, (worker,)),)


def restart_worker(at_s: float, worker: int) -> tuple[Fault, ...]:
    """Restart a worker and its sidecar with empty memory at time `at_s`."""
    return (Fault(at_s, SimFaultKind.RESTART_WORKER, (worker,)),)


def partition(at_s: float, until_s: float, workers: tuple[int, ...]) -> tuple[Fault, ...]:
    """Cut these workers and their sidecars off from the rest of the cluster and from clients, from `at_s` to `until_s`."""
    return (Fault(at_s, SimFaultKind.PART, workers), Fault(until_s, SimFaultKind.HEAL, workers))
