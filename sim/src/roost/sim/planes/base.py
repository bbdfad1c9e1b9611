"""The interfaces of a simulated control plane. Scheduling results arrive by callback, because requests may be queued."""

from typing import Protocol

from roost.cluster.decision import Decision, PlacementRequest
from roost.cluster.errors import RoostError
from roost.sim.load.request import SimRequest


class SchedulerClient(Protocol):
    """The callbacks through which a simulated client receives a scheduler's response."""

    def decided(self, req: SimRequest, decision: Decision) -> None: ...

    def rejected(self, req: SimRequest, error: RoostError) -> None: ...

    def unreachable(self, req: SimRequest) -> None:
        """Handle a request whose scheduling call failed because no scheduler was reachable."""


class SchedulerEndpoint(Protocol):
    """A scheduler that clients can call."""

    @property
    def name(self) -> str: ...

    @property
    def is_reachable(self) -> bool:
        """Whether simulated clients can reach this scheduler now."""

    def schedule(self, req: SimRequest, request: PlacementRequest, client: SchedulerClient) -> None:
        """Schedule a request, and pass the result to `client` now or later."""


class SimPlane(Protocol):
    """A simulated control plane, with hooks for injecting faults."""

    @property
    def name(self) -> str: ...

    @property
    def endpoints(self) -> tuple[SchedulerEndpoint, ...]:
        """The scheduler endpoints, in order of preference."""

    def start(self) -> None:
        """Start the schedulers and run the warm-up, which ends at simulated time 0. All workers must be up."""

    def worker_crashed(self, number: int) -> None:
        """Handle the crash of a worker and its sidecar."""

    def worker_booted(self, number: int) -> None:
        """Handle the restart of a worker and its sidecar, both with empty state."""

    def crash_coordinator(self) -> None:
        """Crash the coordinator, if this control plane has one."""

    def boot_coordinator(self) -> None:
        """Restart the coordinator with empty state. Do nothing if the simulated cluster has no coordinator."""

    def partition(self, numbers: frozenset[int]) -> None:
        """Cut these workers and their sidecars off from the rest of the cluster."""

    def heal(self, numbers: frozenset[int]) -> None:
        """Reconnect these workers and their sidecars."""
