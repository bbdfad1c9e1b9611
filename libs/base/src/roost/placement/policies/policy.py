"""What every policy is: asked, it chooses and changes nothing; told that its choice was taken, it keeps in mind what follows from that."""

from __future__ import annotations

from typing import ClassVar, Protocol

from roost.placement.policies.choice import Choice, Deferral, QueueState, the
from roost.placement.request import PlacementRequest
from roost.placement.state.candidate import Candidate

__all__ = ["Choice", "Deferral", "Policy", "QueueState", "the"]


class Policy(Protocol):
    """Chooses one candidate of the fleet it was built for. A policy names this as its base, for what most of them share."""

    name: ClassVar[str] = ""
    """Under which deciders are told to use it; a class without one is no policy by itself."""
    because: str
    """Why its choice was chosen, as it reads after a worker's name: "is least loaded"."""
    is_patient: bool = False
    """Whether it ever answers that a request had better wait."""
    is_spread: bool = False
    """Whether deciders with the same view choose differently by themselves, and a coin on top would only spoil that."""

    def choose(self, request: PlacementRequest, waiting: QueueState | None = None) -> Choice | Deferral | None:
        """A candidate that can take the request and is not excluded; None only if there is none. Equals are told apart by chance.

        `waiting` None: the request may not wait, or has no time to, and there is no Patience. Nothing but the chance that it draws is
        changed by asking.
        """

    def taken(self, request: PlacementRequest, choice: Choice) -> None:
        """The request goes where `choose` said just now. Most policies have nothing to keep in mind."""
        del request, choice

    def loader(self, request: PlacementRequest) -> Candidate | None:
        """A worker on which the request could join a load, reported or only decided. None also of a policy that joins none."""
        del request
        return None

    def told_to_load(self, candidate: Candidate, model: str) -> None:
        """The worker will load the model for whoever comes. No report shows it yet."""
        del candidate, model
