"""The simulated hybrid plane. Workers report to both planes, and `roost.flow` chooses between them as in a real client."""

from __future__ import annotations

from roost.sim.planes.base import SchedulerEndpoint
from roost.sim.planes.central import SimCentralPlane
from roost.sim.planes.gossip import SimGossipPlane


class HybridPlane:
    """A coordinator, with gossip sidecars as the fallback."""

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

    def __repr__(self) -> str:
        return f"<HybridPlane {self._central!r} {self._gossip!r}>"
