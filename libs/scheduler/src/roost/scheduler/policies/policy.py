"""The interface of a routing policy. `choose` picks a worker without side effects; `on_placed` is called once that choice is used."""

from typing import ClassVar, Protocol

from roost.cluster.decision import PlacementRequest
from roost.scheduler.policies.choice import Choice, Deferral, QueueState
from roost.scheduler.state.candidate import Candidate


class Policy(Protocol):
    """The base class of routing policies, which choose one of the available workers for each request. Provides no-op default hooks."""

    name: ClassVar[str] = ""
    """The name that selects the policy in the configuration. A class without one is not registered."""
    because: str
    """The phrase that follows the worker's name in a decision's reason, such as "is least loaded"."""
    can_defer: bool = False
    """Whether `choose` may return a Deferral."""

    def choose(self, request: PlacementRequest, queue_state: QueueState | None = None) -> Choice | Deferral | None:
        """Choose an eligible, non-excluded worker, breaking ties at random. Return None only if there is none.

        If `queue_state` is None, the request cannot wait and must not be deferred. The only side effect is drawing random numbers.
        """

    def on_placed(self, request: PlacementRequest, choice: Choice) -> None:
        """Record that the request was placed as `choose` proposed. Does nothing by default."""
        del request, choice

    def loading_worker(self, request: PlacementRequest) -> Candidate | None:
        """Return a worker that is loading the request's model or is about to, or None. The default implementation returns None."""
        del request
        return None

    def on_load_command(self, candidate: Candidate, model: str) -> None:
        """Record that the worker was ordered to load the model. No report shows the load yet."""
        del candidate, model
