"""The catalogue of chaos scenarios."""

from dataclasses import replace
from typing import Final

from roost.lab.chaos.core.scenario import (
    COORDINATOR,
    ETCD,
    ETCD_LEADER,
    LEADER,
    NEXT_WORKER,
    NONDETERMINISTIC_ENGINE,
    PROXY,
    SERVER,
    SIDECAR,
    WORKER,
    ChaosBackend,
    ChaosScenario,
    FaultKind,
    Step,
)

JUST_AFTER_S: Final = 0.001
TOTAL_SLOTS: Final = 12  # total slots: 3 workers with 4 each
ENGINES: Final = ("llamacpp", NONDETERMINISTIC_ENGINE)  # for a real model; the first, an exact one, is the default
REAL_CALLERS: Final = 4  # fewer, because a real model needs CPU
REAL_TOKENS: Final = 24
UNDO: Final = {FaultKind.KILL: FaultKind.START, FaultKind.STOP: FaultKind.CONTINUE}


def _temporary_fault(seconds: float, fault: FaultKind, role: str) -> tuple[Step, Step]:
    """Return the steps for a fault that is undone after `seconds`."""
    undo = FaultKind.HEAL if fault.is_network_fault else UNDO.get(fault, FaultKind.RECOVER)
    return Step(0, fault, role), Step(seconds, undo, role)


def _real_model_scenario(name: str, description: str, *steps: Step) -> ChaosScenario:
    return with_real_model(ChaosScenario(name, description, "central", steps, workers=2), ENGINES[0])


def _model_file_scenario(name: str, description: str, fault: FaultKind) -> ChaosScenario:
    steps = Step(0, fault, WORKER), Step(0, FaultKind.RESTART, WORKER), Step(8, FaultKind.RESTORE, WORKER)
    return _real_model_scenario(name, description, *steps)


def supports_real_model(scenario: ChaosScenario) -> bool:
    """Return whether a scenario can run with a real model."""
    return scenario.backend in {ChaosBackend.SIMULATED, ChaosBackend.REAL} and not scenario.is_overload


def with_real_model(scenario: ChaosScenario, engine: str) -> ChaosScenario:
    """Return the scenario changed to run a real model on `engine`."""
    return replace(scenario, callers=REAL_CALLERS, tokens=REAL_TOKENS, backend=ChaosBackend.REAL, engine=engine)


def over_http(scenario: ChaosScenario) -> ChaosScenario:
    """Return the scenario with a gateway in front. Fake model servers replace the simulated engine, so that requests are forwarded."""
    return replace(scenario, is_http=True, backend=ChaosBackend.SERVERS if scenario.backend is ChaosBackend.SIMULATED else scenario.backend)


def _model_server_scenario(name: str, description: str, steps: tuple[Step, Step]) -> ChaosScenario:
    return ChaosScenario(name, description, "central", steps, workers=2, backend=ChaosBackend.SERVERS)


def _leader_scenario(name: str, description: str, *steps: Step) -> ChaosScenario:
    """Build a chaos scenario that tests leader election among 3 coordinators."""
    return ChaosScenario(name, description, "hybrid", steps, coordinators=3)


def _migration_scenario(victim: str, role: str) -> ChaosScenario:
    """Build a chaos scenario that kills a process during the 0.5 s in which running requests migrate between workers."""
    steps = (
        Step(0, FaultKind.DRAIN, WORKER),
        Step(JUST_AFTER_S, FaultKind.KILL, role),
        Step(2, FaultKind.START, role),
        Step(4, FaultKind.UNDRAIN, WORKER),
    )
    return ChaosScenario(f"move-{victim}-killed", f"{victim} kill -9 during migration", "central", steps, jitter_s=0.5)


CHAOS_SCENARIOS: Final = (
    ChaosScenario("worker-killed", "worker kill -9 under load", "central", _temporary_fault(2, FaultKind.KILL, WORKER)),
    ChaosScenario(
        "worker-ended",
        "worker SIGTERM, requests longer than its drain timeout",
        "central",
        (Step(0, FaultKind.RESTART, WORKER),),
        worker_flags=("--drain-timeout", "0.2"),
    ),
    _migration_scenario("source", WORKER),
    _migration_scenario("target", NEXT_WORKER),
    _migration_scenario("coordinator", COORDINATOR),
    ChaosScenario("worker-stopped", "worker stopped 10 s", "central", _temporary_fault(10, FaultKind.STOP, WORKER)),
    _real_model_scenario("engine-stopped", "engine process stopped permanently", Step(0, FaultKind.STOP_ENGINE, WORKER)),
    ChaosScenario("coordinator-killed", "coordinator kill -9 and restart", "central", _temporary_fault(0.5, FaultKind.KILL, COORDINATOR)),
    ChaosScenario("coordinator-lost", "coordinator kill -9, back after 5 s", "hybrid", _temporary_fault(5, FaultKind.KILL, COORDINATOR)),
    ChaosScenario("coordinator-stopped", "coordinator stopped 10 s", "hybrid", _temporary_fault(10, FaultKind.STOP, COORDINATOR)),
    _leader_scenario("leader-killed", "leader of three coordinators kill -9", *_temporary_fault(4, FaultKind.KILL, LEADER)),
    _leader_scenario("leader-stopped", "leader of three coordinators stopped 10 s", *_temporary_fault(10, FaultKind.STOP, LEADER)),
    _leader_scenario(
        "leader-cut-off", "leader of three coordinators partitioned from etcd 8 s", *_temporary_fault(8, FaultKind.DROP_ETCD, LEADER)
    ),
    _leader_scenario("etcd-leader-killed", "etcd leader kill -9", *_temporary_fault(4, FaultKind.KILL, ETCD_LEADER)),
    _leader_scenario(
        "etcd-lost",
        "all etcd members down 30 s",
        Step(0, FaultKind.KILL, ETCD, is_on_every=True),
        Step(30, FaultKind.START, ETCD, is_on_every=True),
    ),
    ChaosScenario("sidecar-killed", "sidecar kill -9", "gossip", _temporary_fault(2, FaultKind.KILL, SIDECAR)),
    ChaosScenario("sidecar-stopped", "sidecar stopped 10 s", "gossip", _temporary_fault(10, FaultKind.STOP, SIDECAR)),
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
            Step(0, FaultKind.RESTART_AND_WAIT, COORDINATOR),
            Step(0, FaultKind.RESTART_AND_WAIT, SIDECAR, is_on_every=True),
            Step(0, FaultKind.RESTART_AND_WAIT, WORKER, is_on_every=True),
        ),
    ),
    ChaosScenario(
        "worker-silent",
        "worker accepts requests but sends no tokens for 8 s, still reporting",
        "central",
        _temporary_fault(8, FaultKind.FAIL_REQUESTS, PROXY),
        backend=ChaosBackend.PROXIES,
    ),
    ChaosScenario(
        "worker-breaks-off",
        "worker stalls streams after 3 tokens for 8 s, still reporting",
        "central",
        _temporary_fault(8, FaultKind.STALL_STREAMS, PROXY),
        backend=ChaosBackend.PROXIES,
    ),
    ChaosScenario(
        "worker-mute", "worker responses dropped 10 s, still reporting", "central", _temporary_fault(10, FaultKind.DROP_RESPONSES, WORKER)
    ),
    ChaosScenario(
        "datagrams-lost",
        "25 % of all gossip lost 8 s",
        "gossip",
        (Step(0, FaultKind.PACKET_LOSS, SIDECAR, is_on_every=True), Step(8, FaultKind.HEAL, SIDECAR)),
    ),
    ChaosScenario(
        "sidecar-deaf", "one-way partition of a sidecar 8 s", "gossip", _temporary_fault(8, FaultKind.DROP_INBOUND_GOSSIP, SIDECAR)
    ),
    ChaosScenario(
        "split",
        "gossip partition 8 s, then healed",
        "gossip",
        (Step(0, FaultKind.DROP_UDP, SIDECAR), Step(0, FaultKind.DROP_TCP, SIDECAR, is_on_every=True), Step(8, FaultKind.HEAL, SIDECAR)),
    ),
    ChaosScenario("crowd", "2x overload, 90 s client timeout", "hybrid", (), callers=TOTAL_SLOTS, is_overload=True, call_s=90.0),
    ChaosScenario("hasty-crowd", "2x overload, 10 s client timeout", "hybrid", (), callers=TOTAL_SLOTS, is_overload=True, call_s=10.0),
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
        "odd-callers",
        "clients that disconnect, freeze or read slowly",
        "central",
        (Step(0, FaultKind.MISBEHAVING_CLIENTS, WORKER, is_on_every=True),),
    ),
    _model_file_scenario("model-corrupt", "corrupt model file on one worker of two", FaultKind.CORRUPT),
    _model_file_scenario("model-missing", "missing model file on one worker of two", FaultKind.REMOVE),
    _model_server_scenario("server-down", "one of two model servers down 5 s", _temporary_fault(5, FaultKind.KILL, SERVER)),
    _model_server_scenario("server-hung", "one of two model servers hung 8 s", _temporary_fault(8, FaultKind.STOP, SERVER)),
    _model_server_scenario(
        "server-failing", "one of two model servers returns 500 for 5 s", _temporary_fault(5, FaultKind.FAIL_REQUESTS, SERVER)
    ),
    ChaosScenario(
        "disk-full",
        "disk full 5 s, a worker restarted meanwhile",
        "hybrid",
        (Step(0, FaultKind.FILL_DISK, WORKER), Step(1, FaultKind.RESTART, WORKER), Step(5, FaultKind.FREE_DISK, WORKER)),
        backend=ChaosBackend.SMALL_DISK,
    ),
    ChaosScenario(
        "clocks",
        "worker and sidecar restart with clocks an hour ahead, then behind",
        "hybrid",
        (
            Step(0, FaultKind.CLOCK_AHEAD, SIDECAR),
            Step(0, FaultKind.CLOCK_AHEAD, WORKER),
            Step(4, FaultKind.CLOCK_BEHIND, SIDECAR),
            Step(4, FaultKind.CLOCK_BEHIND, WORKER),
            Step(8, FaultKind.RESTART, SIDECAR),
            Step(8, FaultKind.RESTART, WORKER),
        ),
    ),
)
