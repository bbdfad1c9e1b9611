"""What a row of the table is made of: acts, on whom and when; and how a seed makes faults of them."""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import Final

from roost.placement.rng import Rng


class FaultKind(enum.Enum):
    """What is done to a process, or to what it depends on."""

    KILL = "kill -9"
    END = "SIGTERM"
    STOP = "SIGSTOP"
    CONTINUE = "SIGCONT"
    START = "start"
    RESTART = "SIGTERM and start"
    RENEW = "SIGTERM and start, and it is back before anything else happens"
    AHEAD = "SIGTERM and start, its clock an hour ahead"
    BEHIND = "SIGTERM and start, its clock an hour behind"
    SPOIL = "from now on it says nothing, or answers 500"  # a front, or a model server
    BREAK_OFF = "from now on it says three tokens and then nothing"
    MEND = "it behaves well again"
    MOVE = "it drains, and its streams go on elsewhere at once"
    TAKE = "it takes requests again"
    STOP_ENGINE = "SIGSTOP to the engine's process that it started"
    MUTE = "nothing that it answers arrives"  # what it reports does
    LOSE = "a quarter of the datagrams to it are lost"
    DEAFEN = "nothing that is gossiped to it arrives"  # what it gossips does
    PART = "no datagram to it or from it arrives"
    CUT_STREAMS = "no stream of gossip reaches it"
    CUT_OFF = "nothing that it sends to etcd arrives"
    HEAL = "everything arrives again"
    GARBAGE = "random bytes to each of its ports"
    ODD = "callers that vanish, that do not read, and that read slowly"
    CORRUPT = "its model's file is overwritten with nonsense"
    REMOVE = "its model's file is gone"
    RESTORE = "its model's file is there and whole again"
    FILL = "the disk on which everybody logs and records is full"
    FREE = "that disk has room again"

    @property
    def is_of_network(self) -> bool:
        return self in {FaultKind.MUTE, FaultKind.LOSE, FaultKind.DEAFEN, FaultKind.PART, FaultKind.CUT_STREAMS, FaultKind.CUT_OFF}


class Backdrop(enum.Enum):
    """What stands behind the workers' model."""

    SIMULATED = "simulated tokens"
    FRONTS = "simulated tokens; callers reach each worker through a front that can fall silent while the worker reports on"
    SERVERS = "a model server of its own beside each worker"
    REAL = "llama.cpp and a real model"
    SMALL_DISK = "simulated tokens; logs and recorded decisions are on a small disk"


INEXACT: Final = "llama-server"  # what else it computes at the time may change a text
CALLERS: Final = 6  # half of what two workers serve at once: a fault leaves room for all
CALL_S: Final = 60.0  # a caller that would rather wait than fail
TOKENS: Final = 120  # of one answer: about a second at the catalogue's pace, so that faults meet streams under way
WORKERS: Final = 3


@dataclass(frozen=True, slots=True)
class Step:
    """One act, `after_s` seconds after the row's first fault, on the drawn process of `role` or on every one."""

    after_s: float
    act: FaultKind
    role: str
    is_on_every: bool = False


@dataclass(frozen=True, slots=True)
class ChaosScenario:
    """A name, a sentence for people, the mode it needs and its steps in the order of their times.

    `callers` ask one thing after the other, want `tokens` of each answer and give it `call_s` seconds. `crowd`: these callers take
    all the room there is, and from the first fault on as many requests again come as are served, so that more and more would have to wait;
    they may be refused. `engine`: what runs a REAL model. `worker_flags` are added to those of each worker. Several `coordinators` agree
    through etcd on who decides. All steps but those at 0 come up to `apart_s` later, so that trials meet what the first one began at
    different moments.
    """

    name: str
    says: str
    mode: str
    steps: tuple[Step, ...]
    callers: int = CALLERS
    call_s: float = CALL_S
    tokens: int = TOKENS
    crowd: bool = False
    workers: int = WORKERS
    backdrop: Backdrop = Backdrop.SIMULATED
    engine: str = ""
    worker_flags: tuple[str, ...] = ()
    coordinators: int = 1
    apart_s: float = 0.0


@dataclass(frozen=True, slots=True)
class ScheduledFault:
    """One act on one named process, `at_s` seconds after the load began."""

    at_s: float
    act: FaultKind
    process: str


WORKER, SIDECAR, COORDINATOR, FRONT, SERVER = "worker", "sidecar", "coordinator", "front", "server"
LEADER, ETCD_LEADER, ETCD = "leader", "etcd-leader", "etcd"  # the first two are whoever leads when the first fault comes
NEXT_WORKER: Final = "next worker"  # than the drawn one


def schedule(row: ChaosScenario, *, begins_s: float, rng: Rng) -> tuple[ScheduledFault, ...]:
    """The row's faults in the order they happen. One number of its workers is drawn: a worker falls with what stands beside it.

    The first fault comes up to 0.5 s after `begins_s`, so that trials meet streams at different tokens.
    """
    victim = int(rng.random() * row.workers) + 1
    begins_s += rng.random() * 0.5
    later_s = rng.random() * row.apart_s if row.apart_s else 0.0
    return tuple(
        ScheduledFault(begins_s + step.after_s + (later_s if step.after_s else 0.0), step.act, process)
        for step in row.steps
        for process in _processes(step, row, victim=victim)
    )


def _processes(step: Step, row: ChaosScenario, *, victim: int) -> tuple[str, ...]:
    if step.role in {COORDINATOR, LEADER, ETCD_LEADER}:
        return (step.role,)
    if step.role == NEXT_WORKER:
        return (f"{WORKER}-{victim % row.workers + 1}",)
    numbers = range(1, (row.coordinators if step.role == ETCD else row.workers) + 1) if step.is_on_every else (victim,)
    return tuple(f"{step.role}-{number}" for number in numbers)
