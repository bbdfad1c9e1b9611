"""What every plan is."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple, Protocol

from roost.placement.cost.costs import CostModel
from roost.placement.cost.eviction import EvictionCosts
from roost.placement.forecast.forecaster import Forecaster
from roost.placement.policies.policy import Choice, Deferral
from roost.placement.request import PlacementRequest
from roost.placement.state.fleet import Fleet


class PlannedLoad(NamedTuple):
    """A worker should load a model. `why` is for an operator, as it reads after "loads gemma on worker-3: ".

    `in_place_of` leave first if memory is short; where it names none, copies that nobody would miss do. `evicts_no_other`: it is worth no
    more than that, and a worker whose room another decider has taken meanwhile leaves it undone.
    """

    node_id: str
    model: str
    why: str = ""
    in_place_of: tuple[str, ...] = ()
    evicts_no_other: bool = False


class PlannedMigration(NamedTuple):
    """A worker should hand the requests of a model over to others, and put it out. `why` as it reads after "moves gemma off worker-3: "."""

    node_id: str
    model: str
    why: str = ""


Step = PlannedLoad | PlannedMigration


class PlanContext(NamedTuple):
    """What a plan decides from: the decider's own, to read and not to write."""

    fleet: Fleet
    costs: CostModel
    foresight: Forecaster

    @property
    def rooms(self) -> EvictionCosts:
        """What is in each worker's memory: enough for a plan that prices no single request."""
        return self.costs.rooms


class Plan(Protocol):
    """Makes wishes of what it is told. Time is the caller's, in seconds. A plan names this as its base, and hears what it needs."""

    needs_whole_view: bool = False
    """Whether deciders that share their workers do without it."""

    @property
    def has_work(self) -> bool:
        """Whether it may begin something by itself at all, as things are."""
        return True

    def asked(self, request: PlacementRequest, choice: Choice | Deferral, backlog: int, now: float) -> Sequence[PlannedLoad]:
        """A new request will wait for a slot or a load, by what was chosen for it.

        It waits behind `backlog` others in the decider that want its model.
        """
        del request, choice, backlog, now
        return ()

    def served(self, request: PlacementRequest, now: float) -> PlannedLoad | None:
        """The request was sent to a worker that has its model ready. Where many are, plans hear of a sample."""
        del request, now
        return None

    def instead(self, request: PlacementRequest, choice: Choice | Deferral, now: float) -> Choice | None:
        """The request would wait for memory that is in use: a better choice, if there is one, which is then taken."""
        del request, choice, now
        return None

    def look(self, waited_for: Collection[str], now: float) -> Iterable[Step]:
        """Nobody in particular asks: what should be begun now. Asking changes nothing.

        `waited_for`: models that requests wait for in the decider.
        """
        del waited_for, now
        return ()

    def waits(self, request: PlacementRequest, patience: Deferral, now: float) -> PlannedLoad | None:
        """The request was asked for, or tried again, and waits; what should be begun because of it."""
        del request, patience, now
        return None
