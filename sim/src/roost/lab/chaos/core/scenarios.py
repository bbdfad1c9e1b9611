"""The catalogue of chaos scenarios."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from roost.lab.chaos.core.scenario import (
    COORDINATOR,
    ETCD,
    ETCD_LEADER,
    FRONT,
    INEXACT,
    LEADER,
    NEXT_WORKER,
    SERVER,
    SIDECAR,
    WORKER,
    Backdrop,
    ChaosScenario,
    FaultKind,
    Step,
)

MEANWHILE_S: Final = 0.001
ROOM: Final = 12  # total slots: 3 workers with 4 each
ENGINES: Final = ("llamacpp", INEXACT)  # engines for a real model; the first is the default
REAL_CALLERS: Final = 4  # fewer, because a real model needs CPU
REAL_TOKENS: Final = 24


def _for(seconds: float, does: FaultKind, ends: FaultKind, role: str) -> tuple[Step, Step]:
    """Return the steps for a fault that is undone after `seconds`."""
    return Step(0, does, role), Step(seconds, ends, role)


def _real(name: str, says: str, *steps: Step) -> ChaosScenario:
    return with_model(ChaosScenario(name, says, "central", steps, workers=2), ENGINES[0])


def has_model(row: ChaosScenario) -> bool:
    """Return whether a scenario can run with a real model."""
    return row.backdrop in {Backdrop.SIMULATED, Backdrop.REAL} and not row.crowd


def with_model(row: ChaosScenario, engine: str) -> ChaosScenario:
    """Return the scenario changed to run a real model on `engine`."""
    return replace(row, callers=REAL_CALLERS, tokens=REAL_TOKENS, backdrop=Backdrop.REAL, engine=engine)


def _served(name: str, says: str, steps: tuple[Step, Step]) -> ChaosScenario:
    return ChaosScenario(name, says, "central", steps, workers=2, backdrop=Backdrop.SERVERS)


def _led(name: str, says: str, *steps: Step) -> ChaosScenario:
    """Build a scenario with 3 coordinators."""
    return ChaosScenario(name, says, "hybrid", steps, coordinators=3)


def _moving(whom: str, role: str) -> ChaosScenario:
    """Build a scenario that kills a process during the 0.5 s in which streams migrate."""
    steps = (
        Step(0, FaultKind.MOVE, WORKER),
        Step(MEANWHILE_S, FaultKind.KILL, role),
        Step(2, FaultKind.START, role),
        Step(4, FaultKind.TAKE, WORKER),
    )
    return ChaosScenario(f"move-{whom}-killed", f"{whom} kill -9 during migration", "central", steps, apart_s=0.5)


ROWS: Final = (
    ChaosScenario("worker-killed", "worker kill -9 under load", "central", _for(2, FaultKind.KILL, FaultKind.START, WORKER)),
    ChaosScenario(
        "worker-ended",
        "worker SIGTERM, requests longer than its drain timeout",
        "central",
        (Step(0, FaultKind.RESTART, WORKER),),
        worker_flags=("--drain-timeout", "0.2"),
    ),
    _moving("source", WORKER),
    _moving("target", NEXT_WORKER),
    _moving("coordinator", COORDINATOR),
    ChaosScenario("worker-stopped", "worker stopped 10 s", "central", _for(10, FaultKind.STOP, FaultKind.CONTINUE, WORKER)),
    _real("engine-stopped", "engine process stopped permanently", Step(0, FaultKind.STOP_ENGINE, WORKER)),
    ChaosScenario(
        "coordinator-killed", "coordinator kill -9 and restart", "central", _for(0.5, FaultKind.KILL, FaultKind.START, COORDINATOR)
    ),
    ChaosScenario(
        "coordinator-lost", "coordinator kill -9, back after 5 s", "hybrid", _for(5, FaultKind.KILL, FaultKind.START, COORDINATOR)
    ),
    ChaosScenario("coordinator-stopped", "coordinator stopped 10 s", "hybrid", _for(10, FaultKind.STOP, FaultKind.CONTINUE, COORDINATOR)),
    _led("leader-killed", "leader of three coordinators kill -9", *_for(4, FaultKind.KILL, FaultKind.START, LEADER)),
    _led("leader-stopped", "leader of three coordinators stopped 10 s", *_for(10, FaultKind.STOP, FaultKind.CONTINUE, LEADER)),
    _led("leader-cut-off", "leader of three coordinators partitioned from etcd 8 s", *_for(8, FaultKind.CUT_OFF, FaultKind.HEAL, LEADER)),
    _led("etcd-leader-killed", "etcd leader kill -9", *_for(4, FaultKind.KILL, FaultKind.START, ETCD_LEADER)),
    _led(
        "etcd-lost",
        "all etcd members down 30 s",
        Step(0, FaultKind.KILL, ETCD, is_on_every=True),
        Step(30, FaultKind.START, ETCD, is_on_every=True),
    ),
    ChaosScenario("sidecar-killed", "sidecar kill -9", "gossip", _for(2, FaultKind.KILL, FaultKind.START, SIDECAR)),
    ChaosScenario("sidecar-stopped", "sidecar stopped 10 s", "gossip", _for(10, FaultKind.STOP, FaultKind.CONTINUE, SIDECAR)),
    ChaosScenario(
        "pair-killed",
        "worker and its sidecar kill -9",
        "gossip",
        (
            Step(0, FaultKind.KILL, WORKER),
            Step(0, FaultKind.KILL, SIDECAR),
            Step(2, FaultKind.START, SIDECAR),
            Step(2, FaultKind.START, WORKER),
        ),
    ),
    ChaosScenario("sidecars-restarted", "all sidecars restarted", "gossip", (Step(0, FaultKind.RESTART, SIDECAR, is_on_every=True),)),
    ChaosScenario(
        "rolling-restart",
        "rolling restart of everything",
        "hybrid",
        (
            Step(0, FaultKind.RENEW, COORDINATOR),
            Step(0, FaultKind.RENEW, SIDECAR, is_on_every=True),
            Step(0, FaultKind.RENEW, WORKER, is_on_every=True),
        ),
    ),
    ChaosScenario(
        "worker-silent",
        "worker accepts requests but sends no tokens for 8 s, still reporting",
        "central",
        _for(8, FaultKind.SPOIL, FaultKind.MEND, FRONT),
        backdrop=Backdrop.FRONTS,
    ),
    ChaosScenario(
        "worker-breaks-off",
        "worker stalls streams after 3 tokens for 8 s, still reporting",
        "central",
        _for(8, FaultKind.BREAK_OFF, FaultKind.MEND, FRONT),
        backdrop=Backdrop.FRONTS,
    ),
    ChaosScenario(
        "worker-mute", "worker responses dropped 10 s, still reporting", "central", _for(10, FaultKind.MUTE, FaultKind.HEAL, WORKER)
    ),
    ChaosScenario(
        "datagrams-lost",
        "25 % of all gossip lost 8 s",
        "gossip",
        (Step(0, FaultKind.LOSE, SIDECAR, is_on_every=True), Step(8, FaultKind.HEAL, SIDECAR)),
    ),
    ChaosScenario("sidecar-deaf", "one-way partition of a sidecar 8 s", "gossip", _for(8, FaultKind.DEAFEN, FaultKind.HEAL, SIDECAR)),
    ChaosScenario(
        "split",
        "gossip partition 8 s, then healed",
        "gossip",
        (Step(0, FaultKind.PART, SIDECAR), Step(0, FaultKind.CUT_STREAMS, SIDECAR, is_on_every=True), Step(8, FaultKind.HEAL, SIDECAR)),
    ),
    ChaosScenario("crowd", "2x overload, 90 s client timeout", "hybrid", (), callers=ROOM, crowd=True, call_s=90.0),
    ChaosScenario("hasty-crowd", "2x overload, 10 s client timeout", "hybrid", (), callers=ROOM, crowd=True, call_s=10.0),
    ChaosScenario(
        "garbage",
        "random bytes to every port",
        "hybrid",
        (
            Step(0, FaultKind.GARBAGE, COORDINATOR),
            Step(1, FaultKind.GARBAGE, WORKER, is_on_every=True),
            Step(4, FaultKind.GARBAGE, SIDECAR, is_on_every=True),
        ),
    ),
    ChaosScenario(
        "odd-callers", "clients that disconnect, freeze or read slowly", "central", (Step(0, FaultKind.ODD, WORKER, is_on_every=True),)
    ),
    _real(
        "model-corrupt",
        "corrupt model file on one worker of two",
        Step(0, FaultKind.CORRUPT, WORKER),
        Step(0, FaultKind.RESTART, WORKER),
        Step(8, FaultKind.RESTORE, WORKER),
    ),
    _real(
        "model-missing",
        "missing model file on one worker of two",
        Step(0, FaultKind.REMOVE, WORKER),
        Step(0, FaultKind.RESTART, WORKER),
        Step(8, FaultKind.RESTORE, WORKER),
    ),
    _served("server-down", "one of two model servers down 5 s", _for(5, FaultKind.KILL, FaultKind.START, SERVER)),
    _served("server-hung", "one of two model servers hung 8 s", _for(8, FaultKind.STOP, FaultKind.CONTINUE, SERVER)),
    _served("server-failing", "one of two model servers returns 500 for 5 s", _for(5, FaultKind.SPOIL, FaultKind.MEND, SERVER)),
    ChaosScenario(
        "disk-full",
        "disk full 5 s, a worker restarted meanwhile",
        "hybrid",
        (Step(0, FaultKind.FILL, WORKER), Step(1, FaultKind.RESTART, WORKER), Step(5, FaultKind.FREE, WORKER)),
        backdrop=Backdrop.SMALL_DISK,
    ),
    ChaosScenario(
        "clocks",
        "worker and sidecar restart with clocks an hour ahead, then behind",
        "hybrid",
        (
            Step(0, FaultKind.AHEAD, SIDECAR),
            Step(0, FaultKind.AHEAD, WORKER),
            Step(4, FaultKind.BEHIND, SIDECAR),
            Step(4, FaultKind.BEHIND, WORKER),
            Step(8, FaultKind.RESTART, SIDECAR),
            Step(8, FaultKind.RESTART, WORKER),
        ),
    ),
)
