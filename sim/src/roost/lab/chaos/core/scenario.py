"""Define chaos test scenarios, and choose the time and target process of each fault reproducibly from a random seed."""

import enum
from dataclasses import dataclass
from typing import Final

from roost.cluster.rng import Rng


class FaultKind(enum.Enum):
    """A fault applied to a process, or to its network or files."""

    KILL = "kill -9"
    STOP = "SIGSTOP"
    CONTINUE = "SIGCONT"
    START = "start"
    RESTART = "SIGTERM and start"
    RESTART_AND_WAIT = "restart, and wait until the cluster is healthy"
    CLOCK_AHEAD = "SIGTERM and start, its clock an hour ahead"
    CLOCK_BEHIND = "SIGTERM and start, its clock an hour behind"
    FAIL_REQUESTS = "stop responding (proxy) or return HTTP 500 (model server)"
    STALL_STREAMS = "stall each stream after 3 tokens"
    RECOVER = "respond normally again"
    DRAIN = "drain, migrating streams at once"
    UNDRAIN = "accept requests again"
    STOP_ENGINE = "SIGSTOP to the worker's engine process"
    DROP_RESPONSES = "drop responses, but not state reports"
    PACKET_LOSS = "drop 25% of inbound datagrams"
    DROP_INBOUND_GOSSIP = "drop inbound gossip only"
    DROP_UDP = "drop datagrams in both directions"
    DROP_TCP = "drop inbound gossip over TCP"
    DROP_ETCD = "drop packets to etcd"
    HEAL = "stop dropping packets"
    GARBAGE = "random bytes to each of its ports"
    MISBEHAVING_CLIENTS = "clients that disconnect, stop reading or read slowly"
    CORRUPT = "corrupt the model file"
    REMOVE = "remove the model file"
    RESTORE = "restore the model file"
    FILL_DISK = "fill the disk that holds logs and recordings"
    FREE_DISK = "free the disk again"

    @property
    def is_network_fault(self) -> bool:
        return self in {
            FaultKind.DROP_RESPONSES,
            FaultKind.PACKET_LOSS,
            FaultKind.DROP_INBOUND_GOSSIP,
            FaultKind.DROP_UDP,
            FaultKind.DROP_TCP,
            FaultKind.DROP_ETCD,
        }


class ChaosBackend(enum.Enum):
    """The model backend that a chaos test runs against: a simulated model, a fake model server, or llama.cpp.

    Some variants add a component that can fail, such as a proxy or a small disk.
    """

    SIMULATED = "simulated tokens"
    PROXIES = "simulated tokens, with a proxy that can stall in front of each worker"
    SERVERS = "a fake model server for each worker"
    REAL = "llama.cpp and a real model"
    SMALL_DISK = "simulated tokens; logs and recorded decisions are on a small disk"


NONDETERMINISTIC_ENGINE: Final = "llama-server"  # its output depends on what else is in the batch
CALLERS: Final = 6  # half the slots of 2 workers, so capacity suffices after a fault
CALL_S: Final = 60.0  # long enough that clients wait instead of failing
TOKENS: Final = 120  # per response; about 1 s of generation, so that faults hit running streams
WORKERS: Final = 3


@dataclass(frozen=True, slots=True)
class Step:
    """One fault in a chaos scenario, injected `after_s` seconds after the scenario's first fault.

    The fault hits one random process of type `role`, such as a worker. With `is_on_every`, it hits every process of that type.
    """

    after_s: float
    kind: FaultKind
    role: str
    is_on_every: bool = False


@dataclass(frozen=True, slots=True)
class ChaosScenario:
    """A named sequence of faults, in time order, with the cluster and workload to run it on.

    - `callers` closed-loop clients each request `tokens` tokens with a timeout of `call_s` seconds.
    - `is_overload`: the clients fill all slots, and extra requests then double the load. These may be rejected.
    - `engine` is the inference engine to use if `backend` is REAL (a real model). `worker_flags` are passed to every worker.
    - `is_http`: the clients call a gateway's HTTP API, instead of the schedulers and workers over gRPC.
    - Several `coordinators` elect a leader through etcd.
    - Steps after time 0 are delayed at random by up to `jitter_s`, so that trials hit different phases of the first fault.
    """

    name: str
    description: str
    mode: str
    steps: tuple[Step, ...]
    callers: int = CALLERS
    call_s: float = CALL_S
    tokens: int = TOKENS
    is_overload: bool = False
    workers: int = WORKERS
    backend: ChaosBackend = ChaosBackend.SIMULATED
    engine: str = ""
    worker_flags: tuple[str, ...] = ()
    coordinators: int = 1
    jitter_s: float = 0.0
    is_http: bool = False


@dataclass(frozen=True, slots=True)
class ScheduledFault:
    """A fault to inject into a named process, `at_s` seconds after the clients start sending requests."""

    at_s: float
    kind: FaultKind
    process: str


WORKER, SIDECAR, COORDINATOR, PROXY, SERVER = "worker", "sidecar", "coordinator", "proxy", "server"
LEADER, ETCD_LEADER, ETCD = "leader", "etcd-leader", "etcd"  # the first two resolve to the leader at the first fault
NEXT_WORKER: Final = "next worker"  # the worker after the randomly chosen one


def schedule(scenario: ChaosScenario, *, begins_s: float, rng: Rng) -> tuple[ScheduledFault, ...]:
    """Choose the time and the target process of each fault in a chaos scenario. Return the faults in time order.

    All single-process faults hit the same random worker or its helper processes. The first fault comes up to 0.5 s after `begins_s`, so
    that trials interrupt streams at different tokens.
    """
    victim = int(rng.random() * scenario.workers) + 1
    begins_s += rng.random() * 0.5
    later_s = rng.random() * scenario.jitter_s if scenario.jitter_s else 0.0
    return tuple(
        ScheduledFault(begins_s + step.after_s + (later_s if step.after_s else 0.0), step.kind, process)
        for step in scenario.steps
        for process in _processes(step, scenario, victim=victim)
    )


def _processes(step: Step, scenario: ChaosScenario, *, victim: int) -> tuple[str, ...]:
    if step.role in {COORDINATOR, LEADER, ETCD_LEADER}:
        return (step.role,)
    if step.role == NEXT_WORKER:
        return (f"{WORKER}-{victim % scenario.workers + 1}",)
    numbers = range(1, (scenario.coordinators if step.role == ETCD else scenario.workers) + 1) if step.is_on_every else (victim,)
    return tuple(f"{step.role}-{number}" for number in numbers)
