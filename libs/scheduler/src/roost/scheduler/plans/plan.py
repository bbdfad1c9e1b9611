"""The interface of a plan (a scheduling rule that loads or migrates models), and the actions that it can propose."""

from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple, Protocol

from roost.cluster.decision import PlacementRequest
from roost.cluster.replica import Replica
from roost.scheduler.cost.costs import CostModel
from roost.scheduler.cost.eviction import EvictionCosts
from roost.scheduler.forecast.forecaster import Forecaster
from roost.scheduler.policies.choice import Choice, Deferral
from roost.scheduler.state.fleet import Fleet


class PlannedLoad(NamedTuple):
    """A proposal to load a model on a worker. For a further replica, `node_id` is its place. `why` is shown to operators.

    If memory is short, the worker first evicts the models in `in_place_of`, by default those with replicas elsewhere. With
    `evicts_no_other`, it skips the load rather than evict any other model.
    """

    node_id: str
    model: str
    why: str = ""
    in_place_of: tuple[Replica, ...] = ()
    evicts_no_other: bool = False


class PlannedMigration(NamedTuple):
    """A proposal to migrate a model's running streams off a worker and evict the model. The fields are as for a load."""

    node_id: str
    model: str
    why: str = ""


PlannedAction = PlannedLoad | PlannedMigration


class PlanContext(NamedTuple):
    """The scheduler state that a plan (a rule that loads or migrates models) may read but must not change."""

    fleet: Fleet
    costs: CostModel
    forecaster: Forecaster

    @property
    def eviction(self) -> EvictionCosts:
        """The estimator of how much evicting a model delays other requests."""
        return self.costs.eviction


class Plan(Protocol):
    """The base class of scheduling rules that propose model loads and migrations. Subclass it and override the hooks you need."""

    @property
    def has_work(self) -> bool:
        """Whether this scheduling rule may have a background model load or migration to propose now. True by default."""
        return True

    def on_wait(self, request: PlacementRequest, choice: Choice | Deferral, backlog: int, now: float) -> Sequence[PlannedLoad]:
        """Return the model loads to start when a new request has to wait. `backlog` counts the queued requests ahead of it."""
        del request, choice, backlog, now
        return ()

    def on_hit(self, request: PlacementRequest, now: float) -> PlannedLoad | None:
        """Called for a sample of the requests whose model was already loaded. Return a model load to start, or None."""
        del request, now
        return None

    def override(self, request: PlacementRequest, choice: Choice | Deferral, now: float) -> Choice | None:
        """Offer a better worker for a request that faces a long wait for memory or a model load.

        Return None to keep `choice`, the routing policy's result.
        """
        del request, choice, now
        return None

    def propose(self, queued_models: Collection[str], now: float) -> Iterable[PlannedAction]:
        """Return the background loads and migrations to start now. The caller may skip some of them.

        `queued_models` are the models with requests queued in the scheduler.
        """
        del queued_models, now
        return ()

    def on_deferred(self, request: PlacementRequest, deferral: Deferral, now: float) -> PlannedLoad | None:
        """Called when a new or retried request stays in the scheduler's queue without a worker. Return a model load to start, or None."""
        del request, deferral, now
        return None
