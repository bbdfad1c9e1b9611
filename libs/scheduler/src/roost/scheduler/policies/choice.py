"""Types for routing policies: the queue state passed in, and the results `Choice` (use this worker) and `Deferral` (stay queued)."""

import math
from collections.abc import Mapping
from dataclasses import field
from typing import NamedTuple

from roost.cluster.decision import CachedPrompt, Cost, Move
from roost.cluster.replica import Replica
from roost.cluster.values import value
from roost.scheduler.cost.caches import CacheLocations
from roost.scheduler.cost.costs import Priced
from roost.scheduler.state.candidate import Candidate


class Best(NamedTuple):
    """The cheapest worker so far, and its price."""

    worker: Candidate
    cost: Cost


Considered = dict[Candidate, Priced]  # the candidates priced for one request
NOTHING_PRICED: Mapping[Candidate, Priced] = frozendict()


@value
class QueueState:
    """The state of the scheduler's queue for one model. A routing policy reads it to decide whether a request should keep waiting."""

    backlog: int = 0  # queued requests ahead of this one
    waited_s: float = 0.0  # the queue's total wait so far, which grows by `weight` per second
    weight: float = 1.0  # the sum of 1 + priority over the queued requests
    is_due: bool = False  # the starvation deadline has passed, so the model must be loaded at any cost
    can_send_commands: bool = False  # the scheduler can make a worker load a model without sending it a request
    is_new: bool = False  # the request has not been queued yet
    is_for_load: bool = False  # wait only to postpone a costly model load, because this scheduler learns of free slots too late
    is_one_tenant: bool = False  # the request heads its queue, and no other tenant could be stuck behind it at a worker
    over_share_backlog: int = 0  # requests behind this one, if its tenant is over its fair share; they justify no eviction
    held_by: str = ""  # the placement rule that last kept this queue waiting, for `roost explain`
    is_outnumbered: bool = False  # another tenant has far more requests queued than this request's tenant
    oldest_s: float = 0.0  # how long the oldest request has waited
    may_wait_s: float = math.inf  # how much longer the queue may wait for agents' tasks

    def for_load(self) -> QueueState:
        """Return a copy that lets the routing policy keep a request queued only to put off a costly model load, not to wait for a slot."""
        return QueueState(
            self.backlog,
            self.waited_s,
            self.weight,
            self.is_due,
            self.can_send_commands,
            self.is_new,
            is_for_load=True,
            held_by=self.held_by,
            oldest_s=self.oldest_s,
            may_wait_s=self.may_wait_s,
        )


@value
class Choice:
    """The worker that a routing policy chose for a request.

    `cost` is the expected delay, or None if the policy does not estimate it. `considered` holds the estimates for all workers compared, in
    evaluation order. `moves` lists migrations that must happen first. `rule` names the scheduling rule that picked the worker, or is empty
    if the worker simply scored best. `cached` says which part of the prompt needs no prefill there.
    """

    candidate: Candidate
    cost: Cost | None = None
    considered: Mapping[Candidate, Priced] = field(default_factory=lambda: NOTHING_PRICED)
    moves: tuple[Move, ...] = ()
    rule: str = ""
    cached: CachedPrompt | None = None
    caches: CacheLocations | None = None  # of the prompt on all workers


@value
class Deferral:
    """A routing policy's decision to keep a request queued and try again within `retry_in_s` seconds.

    `cost` is the expected delay if the request were sent to a worker now. `replicate_to`, if set, names a worker that should load the model
    meanwhile, evicting only `in_place_of` if that is set. `read_ahead_on` names one that should prepare to. `rule` names the rule
    responsible.
    """

    retry_in_s: float
    cost: Cost
    replicate_to: str = ""
    rule: str = "late-binding"
    read_ahead_on: str = ""
    in_place_of: tuple[Replica, ...] = ()
