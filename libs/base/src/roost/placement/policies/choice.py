"""What a policy is told of those who wait, and what it answers."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import field
from types import MappingProxyType

from roost.cluster.values import value
from roost.placement.cost.costs import Priced
from roost.placement.decision import Cost, Move
from roost.placement.state.candidate import Candidate

Best = tuple[Candidate, Cost]
Considered = dict[Candidate, Priced]  # what has been priced for one question
NOTHING_PRICED: Mapping[Candidate, Priced] = MappingProxyType({})


@value
class QueueState:
    """Who waits in the decider for the same model as a request, and so what it costs to let them wait.

    `backlog` of them are served before it. Together they, and it, have waited `waited_s`, and `weight` more each second; a request counts
    once and once more for each priority. `is_due`: its model's turn to be loaded has come, whatever that costs others. `can_tell`: workers
    can be told to load a model without a request that goes there. `is_new`: the request has not waited yet. `is_for_load`: it may wait
    for what a load costs others, and not for a slot: news of slots come too late for that. `is_one_tenant`: it is the first of a line, and
    no other tenant is there who would have to wait behind it in a worker's queue. `crowd`: so many more wait behind it whose tenant has
    had its share; they count for a copy into free memory, and for nothing else.
    """

    backlog: int = 0
    waited_s: float = 0.0
    weight: float = 1.0
    is_due: bool = False
    can_tell: bool = False
    is_new: bool = False
    is_for_load: bool = False
    is_one_tenant: bool = False
    crowd: int = 0

    def for_load(self) -> QueueState:
        """The same, of those who may wait for nothing else."""
        return QueueState(self.backlog, self.waited_s, self.weight, self.is_due, self.can_tell, self.is_new, is_for_load=True)


@value
class Choice:
    """Where a request should go. `cost` is what that costs, None where the policy does not weigh costs; `considered` are all that it
    priced, the chosen one among them, in the order in which it did. `moves`: what has to make way there first.
    """

    candidate: Candidate
    cost: Cost | None = None
    considered: Mapping[Candidate, Priced] = field(default_factory=lambda: NOTHING_PRICED)
    moves: tuple[Move, ...] = ()


def the(candidate: Candidate) -> Choice:
    """The choice of a policy that does not weigh costs."""
    return Choice(candidate, None, NOTHING_PRICED)


@value
class Deferral:
    """It is better to wait: `retry_in_s` is when that may have changed if no report comes before; `cost` is what binding now would cost.

    `copy_to` names a worker that should load the model meanwhile, "" for none. `is_hedge`: the loads that are under way have been
    counted, and are too few.
    """

    retry_in_s: float
    cost: Cost
    copy_to: str = ""
    is_hedge: bool = False
