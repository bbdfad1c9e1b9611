"""Re-route requests that are queued at a sidecar's own worker to a worker that can serve them sooner.

A sidecar (per-worker scheduler) routes from gossip that may be 0.5 s old, so it makes mistakes. It knows its own worker's queue exactly,
and sends requests back to be scheduled again in 3 cases:

- Another worker has the model loaded and a clearly shorter wait.
- A worker with a free slot and free memory could load the model sooner. Only 1 request moves.
- The model is waiting for memory here, and would be ready clearly sooner elsewhere, or would be a spare replica in place of another
  model's first. All of its requests move.

Only a request's first few attempts can be re-routed, so it cannot loop. Re-routing does not help if requests are much shorter than the
gossip delay.
"""

import math
from typing import NamedTuple

from roost.cluster.decision import PlacementRequest
from roost.cluster.replica import Replica
from roost.cluster.worker_state import ModelStatus, WorkerState
from roost.scheduler.effects import RerouteEffect
from roost.scheduler.placer import Placer
from roost.scheduler.policies.choice import Choice
from roost.scheduler.state.candidate import Candidate
from roost.scheduler.state.failures import exclude_skipped
from roost.scheduler.state.fleet import Fleet

MAX_MODELS_CHECKED = 2  # models with the longest queues; each costs as much as a decision
HOLDER_DOUBT_S = 1.5  # for gossip to show that a worker has died, which a coordinator or its own clients know at once
POLL_INTERVAL_S = 0.05  # one report interval; in a large cluster, updates arrive continuously


class _Gain(NamedTuple):
    """A proposal to re-route some of a model's queued requests to the worker named `to`.

    `requests` is how many would move. `seconds` is how much sooner the last request in the queue would start.
    """

    seconds: float
    replica: Replica
    requests: int
    to: str


class Rerouter:
    """Proposes moving queued requests from a sidecar's own worker to workers that can serve them sooner.

    After each proposal, it waits for a new state report from its own worker.
    """

    def __init__(self, placer: Placer, local_worker: str) -> None:
        self._tuning = placer.tuning
        self._placer = placer
        self._local_worker = local_worker
        self._next_poll_at = -math.inf
        self._acted_on: WorkerState | None = None
        self._tried: dict[Replica, int] = {}  # each replica's queued requests when it was last proposed
        self._loads_seen_at: dict[Replica, float] = {}  # since when requests have waited for each load in progress

    @property
    def has_queued_requests(self) -> bool:
        """Whether this scheduler's local worker has queued requests, which might be re-routed to other workers."""
        own = self._placer.fleet.get(self._local_worker)
        return own is not None and own.state.queue_depth > 0

    def poll(self, now: float) -> RerouteEffect | None:
        """Find the model whose requests gain most by leaving the local worker's queue. Return a command to re-route them, or None."""
        own = self._placer.fleet.get(self._local_worker)
        if own is None or not own.state.queue_depth:
            self._loads_seen_at.clear()
            return None
        if now < self._next_poll_at or own.state is self._acted_on:
            return None
        self._next_poll_at = now + POLL_INTERVAL_S
        self._placer.advance(now)
        waiting = sorted((each for each in own.statuses if each.queued), key=lambda each: (-each.queued, each.replica))
        queued = {each.replica: each.queued for each in waiting}
        loading = [each.replica for each in waiting if each.size_bytes and not each.is_ready]
        self._loads_seen_at = {replica: self._loads_seen_at.get(replica, now) for replica in loading}
        found = [self._gain(own, each, now) for each in waiting[:MAX_MODELS_CHECKED]]
        if without_memory := [each for each in waiting if not (each.is_ready or each.size_bytes or each.name in own.fetching)]:
            found.append(self._gain_of_load(own, max(without_memory, key=lambda each: each.ready_in_s), now))
        gains = [each for each in found if each is not None]
        # A request that is out of attempts stays, and must not hide the other models' requests.
        untried = [each for each in gains if self._tried.get(each.replica) != queued[each.replica]]
        best = max(untried or gains, default=None)
        if best is None:
            return None
        earlier = self._tried if untried else {}
        self._tried = {each.replica: earlier[each.replica] for each in gains if each.replica in earlier}
        self._tried[best.replica] = queued[best.replica]
        self._acted_on = own.state
        why = f"{best.to} is expected to serve it {best.seconds:.2f} s sooner"
        return RerouteEffect(self._local_worker, own.record_of(best.replica).address_of(best.replica.model), why, best.requests)

    def _gain(self, own: Candidate, status: ModelStatus, now: float) -> _Gain | None:
        """Propose re-routing a model's queued requests from this scheduler's local worker, `own`. Return None if that saves no time."""
        own, model = own.record_of(status.replica), status.name
        local_s = self._local_wait_s(own, model)
        if local_s <= self._tuning.reroute_pause_s:
            return None
        if free := free_sibling_slots(self._placer.fleet, own, model):
            return _Gain(local_s, status.replica, min(free, status.queued), "another replica here")
        if (choice := self._choose_other_worker(model, now)) is None:
            return None
        other = choice.candidate
        if model not in other.ready:
            gained_s = local_s - self._tuning.reroute_load_margin * _idle_load_s(choice)
            is_for_slot = status.is_ready or status.queued > own.state.slots
            claims = self._placer.plan_context.costs.claims
            is_worth_a_load = gained_s > 0 and is_for_slot and not claims.evicts_better_claim(other, PlacementRequest("", model))
            return _Gain(gained_s, status.replica, 1, other.node_id) if is_worth_a_load else None
        return self._gain_at_holder(own, status, choice, local_s, now)

    def _gain_at_holder(self, own: Candidate, status: ModelStatus, choice: Choice, local_s: float, now: float) -> _Gain | None:
        """Propose re-routing requests that would wait `local_s` here to the chosen worker, which has their model loaded."""
        other, model = choice.candidate, status.name
        # A load here may be the replacement of that worker. A request cannot return, so its next scheduler would start a second load.
        if now - self._loads_seen_at.get(status.replica, -math.inf) < min(HOLDER_DOUBT_S, other.entry.age_s(now)):
            return None
        free, ahead = other.free_slots_for(model), self._longer_queues(own, other, model)
        unpriced_s = 0.0 if free > 0 else math.inf
        remote_s = unpriced_s if choice.cost is None else choice.cost.start_s
        gained_s = local_s - self._tuning.reroute_pause_s - self._tuning.migration_margin * remote_s
        if gained_s <= 0 or (free <= ahead and other.entry.age_s(now) < self._tuning.reroute_stagger_s * ahead):
            return None
        return _Gain(gained_s, status.replica, max(1, min(free - ahead, status.queued)), other.node_id)

    def _gain_of_load(self, own: Candidate, status: ModelStatus, now: float) -> _Gain | None:
        """Propose re-routing a model's queued requests when the local worker, `own`, is stuck waiting for memory to load that model.

        The local load would be cancelled. Return None unless another worker could load the model clearly sooner, or has it ready while
        the load would evict a first replica. Requests that were routed before gossip showed an eviction cause such loads.
        """
        fleet, costs, _ = self._placer.plan_context
        unfit = self._unfit_workers(status.name)
        holder = next((each for each in fleet.ready_on(status.name).values() if each.node_id not in unfit), None)
        if holder is not None:
            victims = [each.model for each in costs.eviction.pending_victims(own) if each.model != status.name]
            if any(costs.claims.keeps_from_spare(model) for model in victims):
                return _Gain(status.ready_in_s, status.replica, status.queued, holder.node_id)
        if status.ready_in_s < self._tuning.reroute_stuck_loads * self._placer.estimates.loads.full_load_s(own, status.name):
            return None
        choice = self._choose_other_worker(status.name, now)
        if choice is None or choice.cost is None or choice.cost.memory_s:
            return None
        gained_s = status.ready_in_s - self._tuning.reroute_load_margin * choice.cost.start_s
        return _Gain(gained_s, status.replica, status.queued, choice.candidate.node_id) if gained_s > 0 else None

    def _unfit_workers(self, model: str) -> frozenset[str]:
        """Return the local worker, and those that fail on the model. They have free slots for that very reason."""
        return frozenset([self._local_worker, *(each.node_id for each in self._placer.failures.failing_workers(model))])

    def _choose_other_worker(self, model: str, now: float) -> Choice | None:
        """Return the worker that the routing policy would pick for a new request for the model, among those that are not unfit."""
        placer, request = self._placer, PlacementRequest("", model, excluded=self._unfit_workers(model))
        choice = placer.choose(exclude_skipped(request, placer.failures.skipped_workers(request, placer.fleet, now)))
        return choice if isinstance(choice, Choice) else None

    def _longer_queues(self, own: Candidate, other: Candidate, model: str) -> int:
        """Count the workers that have the model loaded and a longer queue than the local worker, `own`.

        Those workers get to re-route their requests first, so that the destination worker, `other`, is not flooded.
        """
        rank = own.state.queue_depth, own.node_id
        holders = self._placer.fleet.ready_on(model).values()
        return sum((each.state.queue_depth, each.node_id) > rank for each in holders if each is not other)

    def _local_wait_s(self, own: Candidate, model: str) -> float:
        """Estimate how long the model's last queued request will wait if it stays on the local worker."""
        costs = self._placer.plan_context.costs
        cost, _ = costs.of(own, PlacementRequest("", model))
        return cost.queue_s + cost.ahead_s + cost.load_s + cost.memory_s - costs.estimates.model_service_s(own, model) / own.state.slots


def free_sibling_slots(fleet: Fleet, replica: Candidate, model: str) -> int:
    """Count the free slots of the model's other replicas on the same worker, which can take its queued requests without their clients."""
    if model not in replica.host.replicated:
        return 0
    siblings = [each for each in fleet.ready_on(model).values() if each.node_id == replica.node_id and each is not replica]
    return sum([max(0, each.free_slots_for(model)) for each in siblings if not each.state.models[model].overdue_s])


def _idle_load_s(choice: Choice) -> float:
    """Return the expected delay, in seconds, of re-routing a request to a worker that must first load its model.

    Return infinity to rule out a worker that lacks a free slot or free memory, is loading another model, or has requests on their way to
    it.
    """
    cost, target = choice.cost, choice.candidate
    return (
        math.inf if cost is None or cost.queue_s or cost.memory_s or target.loading_into_memory() or target.reserved.count else cost.start_s
    )
