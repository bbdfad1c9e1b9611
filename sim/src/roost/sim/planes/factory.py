"""Build the control plane that a simulation selects."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from roost.cluster.view import ClusterView
from roost.gossip.core.local_view import sidecar_scheduler_config
from roost.scheduler.config import SchedulerConfig
from roost.scheduler.decider import Decider
from roost.scheduler.plans.registry import DEFAULT_PLANS
from roost.scheduler.policies.power_of_two import PowerOfTwo
from roost.scheduler.registry import MakePolicy, policy_factory
from roost.scheduler.tuning.rules import RuleSwitches
from roost.scheduler.tuning.values import DEFAULT_TUNING, Tuning
from roost.sim.event_queue import EventQueue
from roost.sim.faults import Fault
from roost.sim.planes.base import SchedulerEndpoint, SimPlane
from roost.sim.planes.central import SimCentralPlane, ViewConfig
from roost.sim.planes.gossip import PROTOCOL_NODES, SimGossipPlane
from roost.sim.planes.report_links import Reports
from roost.sim.seeds import rng_for
from roost.sim.workers.worker import SimWorker

POWER_OF = "power-of-"
ENTRIES = 16  # default number of sidecars that clients call when gossip delays are sampled


class HybridPlane:
    """A simulated control plane in which clients use the coordinator, and fall back to per-worker schedulers (gossip sidecars)."""

    name = "hybrid"

    def __init__(self, central: SimCentralPlane, gossip: SimGossipPlane) -> None:
        self._central = central
        self._gossip = gossip

    def start(self) -> None:
        self._central.boot_coordinator()
        self._gossip.start()

    @property
    def endpoints(self) -> tuple[SchedulerEndpoint, ...]:
        return (self._central, self._gossip)

    def worker_crashed(self, number: int) -> None:
        self._central.worker_crashed(number)
        self._gossip.worker_crashed(number)

    def worker_booted(self, number: int) -> None:
        self._central.worker_booted(number)
        self._gossip.worker_booted(number)

    def crash_coordinator(self) -> None:
        self._central.crash_coordinator()

    def boot_coordinator(self) -> None:
        self._central.boot_coordinator()

    def partition(self, numbers: frozenset[int]) -> None:
        self._central.partition(numbers)
        self._gossip.partition(numbers)

    def heal(self, numbers: frozenset[int]) -> None:
        self._central.heal(numbers)
        self._gossip.heal(numbers)


def policy_named(name: str) -> MakePolicy:
    """Return a registered policy, or `power-of-N` for any N. Raises InvalidField listing the valid names."""
    count = name.removeprefix(POWER_OF)
    if name.startswith(POWER_OF) and count.isdecimal() and int(count) >= 1:
        choices = int(count)
        return lambda fleet, rng, _costs: PowerOfTwo(fleet, rng, choices)
    return policy_factory(name)


class SchedulerFactory:
    """Creates schedulers, each with its own random generator. Raises InvalidField for an unknown policy."""

    def __init__(self, policy: str, seed: int, plans: tuple[str, ...] = DEFAULT_PLANS, tuning: Tuning = DEFAULT_TUNING) -> None:
        self._tuning = tuning
        self._switches: list[RuleSwitches] = []
        self.policy = policy
        self.plans = plans
        self.seed = seed
        self._make_policy = policy_named(policy)

    def coordinator(self, view: ClusterView, name: str, reservation_bound_s: float) -> Decider:
        return self._build(
            view, SchedulerConfig(name, self.policy, can_send_commands=True, reservation_bound_s=reservation_bound_s, plans=self.plans)
        )

    def sidecar(self, view: ClusterView, name: str, beside: str) -> Decider:
        return self._build(view, sidecar_scheduler_config(name, self.policy, beside=beside, plans=self.plans))

    def _build(self, view: ClusterView, config: SchedulerConfig) -> Decider:
        rng = rng_for(self.seed, f"placer {config.scheduler_id}")
        decider = Decider(view, replace(config, tuning=self._tuning), rng=rng, make_policy=self._make_policy)
        self._switches.append(decider.placer.rules)
        return decider

    def fired_rules(self) -> frozenset[str]:
        """Return the names of the optional scheduling heuristics that took effect in any scheduler that this factory created."""
        return frozenset(rule for switches in self._switches for rule in switches.fired)


@dataclass(frozen=True, slots=True)
class GossipSetting:
    """Settings for simulating a cluster in which each worker has its own scheduler (sidecar), and sidecars share state by gossip.

    - `model`: how gossip is simulated. "protocol" runs the real code, and "drawn" replaces it with random delays. "auto" chooses "protocol"
      for up to PROTOCOL_NODES workers.
    - `entries`: how many sidecars receive client requests. 0 means all of them, capped at ENTRIES for "drawn".
    - `interval_s`: the time between gossip rounds; 0 uses the protocol's default.
    - `granted`: the kinds of data that sidecars share instantly, to measure the cost of gossip delay (see `oracles.py`).
    """

    entries: int
    model: str
    interval_s: float
    granted: tuple[str, ...] = ()

    def is_protocol(self, workers: int) -> bool:
        return workers <= PROTOCOL_NODES if self.model == "auto" else self.model == "protocol"

    def entries_of(self, workers: int) -> int:
        return self.entries or (workers if self.is_protocol(workers) else min(workers, ENTRIES))


@dataclass(frozen=True, slots=True)
class ControlPlaneBuilder:
    """The inputs for building any simulated control plane. The callback `note` receives event descriptions for the run's log."""

    event_queue: EventQueue
    workers: Sequence[SimWorker]
    view_config: ViewConfig
    schedulers: SchedulerFactory
    note: Callable[[str], None]

    def plane(self, name: str, gossip: GossipSetting) -> SimPlane:
        """Build the simulated control plane called `name`: "central", "gossip" or "hybrid"."""
        if name == "central":
            return self._central()
        if name == "hybrid":
            return HybridPlane(self._central(), self._gossip(gossip, is_second=True))
        return self._gossip(gossip, is_second=False)

    def _central(self) -> SimCentralPlane:
        return SimCentralPlane(
            self.event_queue, self.workers, self.view_config, self.schedulers.coordinator, seed=self.schedulers.seed, note=self.note
        )

    def _gossip(self, setting: GossipSetting, *, is_second: bool) -> SimGossipPlane:
        return SimGossipPlane(
            self.event_queue,
            self.workers,
            self.view_config.reports or Reports(),
            self.schedulers.sidecar,
            seed=self.schedulers.seed,
            note=self.note,
            entries=setting.entries_of(len(self.workers)),
            is_protocol=setting.is_protocol(len(self.workers)),
            is_second=is_second,
            interval_s=setting.interval_s,
            granted=setting.granted,
        )


def choose_view_config(plane: str, faults: Sequence[Fault], reports: Reports | None, staleness_s: float, *, counts_own: bool) -> ViewConfig:
    """Choose how simulated schedulers learn worker state: from messages that workers send, or by reading the state directly.

    Simulations with faults or gossip always use messages. Raises ValueError for conflicting arguments.
    """
    if reports is not None and staleness_s:
        raise ValueError("give either staleness_s (periodic snapshots) or reports")
    if reports is None and (plane != "central" or faults):
        if staleness_s:
            raise ValueError("staleness_s works only with the central plane without faults; give reports=Reports(...) instead")
        reports = Reports()
    return ViewConfig(reports, staleness_s, counts_own)
