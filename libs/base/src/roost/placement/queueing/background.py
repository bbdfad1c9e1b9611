"""Hold background requests until a worker has capacity to spare, and serve them model by model. No IO.

Background requests are no part of the demand, the reservations or the workers' reported load, so other requests are scheduled as if they
did not exist. Each model has a queue in order of arrival. Its next request goes to the first of these:

1. A worker that has the model, or loads it, and has a slot for it.
2. A worker that can load the model by evicting only idle models which are not protected and have no background work of their own. A
   model that is loaded already gets such a replica only in free memory, or if its backlog outlasts a load.
3. A worker that has the model and will soon have a slot. Sidecars learn of free slots too late, so they always queue on the worker.

A model keeps its memory until its queue is empty, or until another model has waited for a turn (`TURN_S`). The worker has the last word:
it returns a request for which it has no capacity, and the client queues it again.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import chain
from typing import Final

from roost.cluster.errors import NoCapacity, NoWorkers, RoostError
from roost.cluster.limits import MAX_WAITED_S
from roost.cluster.models.tiers import StorageTier
from roost.cluster.view import ClusterView
from roost.cluster.worker_state import DecisionOutcome, ModelStatus
from roost.placement.decision import Decision
from roost.placement.placer import Placer
from roost.placement.queueing.dispatcher import OUTAGE_S, Binding, Dispatcher
from roost.placement.queueing.model_queue import ModelQueueSnapshot, Ticket
from roost.placement.rejections import BACKGROUND_RETRY_S, rejection_for
from roost.placement.request import PlacementRequest
from roost.placement.state.candidate import Candidate

MAX_BACKGROUND: Final = 10_000  # queued requests; each holds a call open
TICK_S: Final = 0.25  # catches what no report signals, such as the end of a linger
LINGER_LOADS: Final = 0.1  # an idle model stays for this share of its load time, since its caller may be about to send the next request
TURN_S: Final = 600.0  # an endless sweep lets another model load after this time, or after TURN_LOADS of its loads
TURN_LOADS: Final = 20.0
MAX_PREFETCH: Final = 4  # times the model's slots
MAX_WORKER_QUEUE: Final = 128  # per model; half of a worker's default capacity


class BackgroundQueue:
    """The waiting background requests for one model, with the same excluded workers."""

    def __init__(self, since: float) -> None:
        self.tickets: dict[Ticket, int] = {}  # by arrival, with a serial number
        self.arrivals = 0
        self.since = since
        self.stuck_since = math.inf  # since when no worker has been eligible

    @property
    def head(self) -> Ticket:
        return next(iter(self.tickets))


class BackgroundDispatcher:
    """Assigns workers to background requests. `foreground` holds the other requests, and numbers the tickets of both."""

    def __init__(self, view: ClusterView, placer: Placer, foreground: Dispatcher, *, confirm_s: float) -> None:
        self.count = 0  # queued requests; read-only
        self.next_timer = math.inf
        self._view = view
        self._placer = placer
        self._foreground = foreground
        self._confirm_s = confirm_s
        self._queues: dict[tuple[str, frozenset[str]], BackgroundQueue] = {}
        self._queued: Counter[str] = Counter()
        self._unconfirmed: dict[str, dict[str, tuple[str, float]]] = {}  # by worker and decision id: the model and the time
        self._busy_at: dict[str, float] = {}  # when each model last had background work

    def schedule(self, request: PlacementRequest, now: float) -> Decision | Ticket:
        """Choose a worker, or queue the request. Raises UnknownModel, ModelTooLarge, NoWorkers or NoCapacity."""
        self._placer.advance(now)
        self._view.check_known(request.model)
        key = request.model, request.excluded
        if key not in self._queues:
            if not (workers := self._eligible(request, now)):
                error = self._rejection(request, now)
                if not (request.may_queue and _may_outlast(request, error)):
                    raise error
            elif (chosen := self._choose(request, workers, BackgroundQueue(now), now)) is not None:
                return self._place(request, chosen, now)
        if not request.may_queue:
            raise NoCapacity(f"no worker has capacity to spare for background work on {request.model}", BACKGROUND_RETRY_S)
        if self.count >= MAX_BACKGROUND:
            raise NoCapacity(f"the background queue is full: {self.count} requests are waiting", BACKGROUND_RETRY_S)
        self._foreground.last_ticket += 1
        ticket = Ticket(self._foreground.last_ticket, request, now, found_ready=self._placer.fleet.has_ready(request.model))
        self._add(ticket)
        self.next_timer = min(self.next_timer, now + TICK_S)
        return ticket

    def _add(self, ticket: Ticket) -> None:
        queue = self._queues.setdefault((ticket.request.model, ticket.request.excluded), BackgroundQueue(ticket.since))
        queue.tickets[ticket] = queue.arrivals
        queue.arrivals += 1
        self._queued[ticket.request.model] += 1
        self.count += 1

    def remove(self, ticket: Ticket) -> bool:
        """Remove a queued request. Return False if it is no longer queued."""
        if ticket not in self:
            return False
        model, excluded = ticket.request.model, ticket.request.excluded
        del self._queues[model, excluded].tickets[ticket]
        if not self._queues[model, excluded].tickets:
            del self._queues[model, excluded]
        self._queued[model] -= 1
        if not self._queued[model]:
            del self._queued[model]
        self.count -= 1
        return True

    def bind(self, now: float, changed: str = "") -> list[Binding]:
        """Assign workers to the requests that can go now. Between ticks, only the models of the worker `changed` are tried."""
        self._placer.advance(now)
        if is_tick := now >= self.next_timer:
            self.next_timer = now + TICK_S
            queues = list(self._queues.values())
        elif (worker := self._placer.fleet.get(changed)) is not None:
            queues = [queue for (model, _), queue in self._queues.items() if model in worker.state.models]
        else:
            return []
        bound: list[Binding] = []
        # A model's first replica goes before another's second.
        for queue in sorted(queues, key=lambda each: (self._has_replica(each.head.request.model), each.head.since)):
            request = self._placer.resolve_alias(queue.head.request)
            workers = self._eligible(request, now, "" if is_tick else changed)
            if workers:
                queue.stuck_since = math.inf
            elif is_tick:
                bound += self._reject_stuck(queue, request, now)
            while queue.tickets and (chosen := self._choose(request, workers, queue, now)) is not None:
                ticket = queue.head
                self.remove(ticket)
                bound.append(Binding(ticket, self._place(self._placer.resolve_alias(ticket.request), chosen, now)))
        if not self.count:
            self.next_timer = math.inf
        return bound

    def _reject_stuck(self, queue: BackgroundQueue, request: PlacementRequest, now: float) -> list[Binding]:
        """Fail the requests of a queue that no worker is eligible for, unless a worker may be back soon."""
        queue.stuck_since = min(queue.stuck_since, now)
        if now - queue.stuck_since < OUTAGE_S and _may_outlast(request, self._rejection(request, now)):
            return []
        return [Binding(ticket, self._rejection(request, now)) for ticket in list(queue.tickets) if self.remove(ticket)]

    def _rejection(self, request: PlacementRequest, now: float) -> RoostError:
        fleet = self._placer.fleet
        return rejection_for(self._view, fleet, request, self._placer.failures.skipped_workers(request, fleet, now), now)

    def _eligible(self, request: PlacementRequest, now: float, only: str = "") -> list[Candidate]:
        """Return the workers that could run the request if they were idle."""
        fleet = self._placer.fleet
        groups = fleet.groups_for(request.model)
        if only:
            found = [each] if (each := fleet.get(only)) is not None and each.group in groups else []
        else:
            found = [each for group in groups for each in group.members]
        skipped = request.excluded.union([each.node_id for each in self._placer.failures.skipped_workers(request, fleet, now)])
        return [each for each in found if each.node_id not in skipped]

    # --- choosing a worker ---

    def _choose(self, request: PlacementRequest, workers: Sequence[Candidate], queue: BackgroundQueue, now: float) -> Candidate | None:
        model = request.model
        self._busy_at[model] = now
        if model in self._placer.demand.queued_by_model:
            return None
        workers = [each for each in workers if self._has_spare_time(each, model)]
        holders = [each for each in workers if self._holds(each, model)]
        free = {each: self._free_slots(each, model, now) for each in holders if not self._owes_turn(each, model, now)}
        best = max(free, key=lambda each: (free[each] > 0 and model in each.ready, free[each]), default=None)
        if best is not None and free[best] > 0:
            return best
        overflow = -sum(free.values())
        others = [each for each in workers if each not in holders]
        if (loader := self._worker_for_load(request, others, len(queue.tickets) + overflow, now - queue.since, now)) is not None:
            return loader
        return best if best is not None and -free[best] < self._prefetch(best, model) else None

    def _has_spare_time(self, worker: Candidate, model: str) -> bool:
        """Return whether no other request waits for what a background request would use on the worker."""
        if not worker.state.preempts_background:
            return not (worker.queue_depth or self._foreground.count)
        status = worker.state.models.get(model)
        return not status.queued if status is not None else worker.queue_depth <= worker.awaiting_fetch

    def _unconfirmed_on(self, worker: Candidate, now: float) -> list[str]:
        """Return the model of each request that was given to the worker and is not in its reports yet."""
        sent = self._unconfirmed.get(worker.node_id, {})
        for decision_id in [name for name, (_, at) in sent.items() if at < now - self._confirm_s]:
            del sent[decision_id]
        return [model for model, _ in sent.values()]

    def _holds(self, worker: Candidate, model: str) -> bool:
        return model in worker.state.models or any(each == model for each, _ in self._unconfirmed.get(worker.node_id, {}).values())

    def _has_replica(self, model: str, excluded: frozenset[str] = frozenset()) -> bool:
        fleet = self._placer.fleet
        sent = (name for name, each in self._unconfirmed.items() if any(one == model for one, _ in each.values()))
        return any(name not in excluded for name in chain(fleet.ready_on(model), fleet.loading_on(model), sent))

    def _free_slots(self, worker: Candidate, model: str, now: float) -> int:
        """Count the slots that the model has left on the worker. Queued requests make it negative."""
        status, sent = worker.state.models.get(model), self._unconfirmed_on(worker, now)
        free = worker.slots_for(model) - sent.count(model) - (0 if status is None else status.in_flight + status.queued + status.background)
        return free if worker.state.preempts_background else min(free, worker.state.slots - worker.outstanding - len(sent))

    def _prefetch(self, worker: Candidate, model: str) -> int:
        """Return how many requests may queue on the worker, so that no slot idles while the next one is on its way."""
        if not worker.state.preempts_background:
            return 0
        if self._placer.is_view_shared:
            return MAX_WORKER_QUEUE
        share = self._placer.tuning.lookahead_s / self._placer.estimates.model_service_s(worker, model)
        return math.ceil(worker.slots_for(model) * min(MAX_PREFETCH, share))

    def _worker_for_load(
        self, request: PlacementRequest, workers: Sequence[Candidate], backlog: int, backlog_age_s: float, now: float
    ) -> Candidate | None:
        """Return the worker on which to load the request's model, or None if there is no spare memory or a replica is not worth it."""
        placer, model = self._placer, request.model
        is_replica = self._has_replica(model, request.excluded)
        if not workers or now < self._view.settled_at or not placer.fleet.can_add_replica(model):
            return None
        options = []
        for worker in workers:
            if self._is_loading(worker, now) or (victims := self._victims(worker, model, now, ignores_work=False)) is None:
                continue
            if worker.fetching and placer.estimates.tier(worker, model) in (StorageTier.PEER, StorageTier.HUB):
                continue
            load_s = placer.estimates.full_load_s(worker, model)
            backlog_s = backlog * placer.estimates.model_service_s(worker, model) / worker.slots_for(model)
            if not (is_replica and victims) or max(backlog_s / (1 + placer.fleet.replica_count(model)), backlog_age_s / 2.0) > load_s:
                options.append((worker.state.busy_slots > 0, victims > 0, load_s, worker.node_id, worker))
        return min(options)[-1] if options else None

    def _is_loading(self, worker: Candidate, now: float) -> bool:
        """Return whether the worker's free memory is uncertain, because a load waits for some or is on its way."""
        models = worker.state.models
        if any(name not in models for name in (*self._unconfirmed_on(worker, now), *worker.reserved.by_model)):
            return True
        return any(not models[name].size_bytes for name in worker.loading if name not in worker.fetching)

    def _victims(self, worker: Candidate, model: str, now: float, *, ignores_work: bool) -> int | None:
        """Count the models that the worker would evict for a background load, or return None if it may not evict enough."""
        eviction, models = self._placer.plan_context.costs.eviction, worker.state.models
        allowed = [
            each
            for each in eviction.victims(worker)
            if not self._is_protected(worker, models[each.model], now)
            and (ignores_work or not self._has_work(worker, models[each.model], now))
        ]
        victims = eviction.victims_for(worker, model, allowed)
        return None if victims is None else len(victims)

    def _is_protected(self, worker: Candidate, status: ModelStatus, now: float) -> bool:
        demand, name = self._placer.demand, status.name
        if status.is_protected or status.in_flight or status.queued or name in demand.queued_by_model:
            return True
        return self._placer.fleet.is_at_min_replicas(name) or (not worker.state.preempts_background and demand.is_recent(name, now))

    def _has_work(self, worker: Candidate, status: ModelStatus, now: float) -> bool:
        """Return whether a loaded model has background work on the worker, or may get more in a moment."""
        name = status.name
        if status.background or name in self._unconfirmed_on(worker, now):
            self._busy_at[name] = now
            return True
        if self._owes_turn(worker, name, now):
            return False
        linger_s = LINGER_LOADS * self._placer.estimates.disk_load_s(worker, name)
        return name in self._queued or now < self._busy_at.get(name, -math.inf) + linger_s

    def _owes_turn(self, worker: Candidate, model: str, now: float) -> bool:
        """Return whether the model must give its memory on the worker to one whose background requests have waited for a whole turn."""
        if len(self._queued) <= (model in self._queued):
            return False
        began_before = now - max(TURN_S, TURN_LOADS * self._placer.estimates.disk_load_s(worker, model))
        if worker.ready_since.get(model, -math.inf) > began_before or model not in worker.ready:
            return False
        return not self._is_protected(worker, worker.state.models[model], now) and any(
            queue.head.since <= began_before
            and not self._has_replica(name, excluded)
            and self._placer.may_take(worker.node_id, name, excluded)
            and self._victims(worker, name, now, ignores_work=True) is not None
            for (name, excluded), queue in self._queues.items()
        )

    def _place(self, request: PlacementRequest, worker: Candidate, now: float) -> Decision:
        decision = self._placer.place_background(request, worker, now)
        self._unconfirmed.setdefault(worker.node_id, {})[decision.decision_id] = request.model, now
        return decision

    # --- reports, queries and snapshots ---

    def confirm(self, node_id: str, outcomes: Iterable[DecisionOutcome] = (), made_before: float = -math.inf) -> None:
        """Stop counting the requests that the worker's report includes: those it names, and those sent before a time."""
        if (sent := self._unconfirmed.pop(node_id, None)) is not None:
            arrived = {each.decision_id for each in outcomes}
            if left := {name: each for name, each in sent.items() if name not in arrived and each[1] >= made_before}:
                self._unconfirmed[node_id] = left

    def position(self, ticket: Ticket) -> int:
        """Count the requests ahead of this one in its model's queue. Those that were cancelled may still be counted."""
        queue = self._queues.get((ticket.request.model, ticket.request.excluded))
        return 0 if queue is None or ticket not in queue.tickets else queue.tickets[ticket] - queue.tickets[queue.head]

    def tickets(self) -> list[Ticket]:
        """Return the handles of all queued requests."""
        return [ticket for queue in self._queues.values() for ticket in queue.tickets]

    def __contains__(self, ticket: Ticket) -> bool:
        queue = self._queues.get((ticket.request.model, ticket.request.excluded))
        return queue is not None and ticket in queue.tickets

    def snapshot(self) -> tuple[ModelQueueSnapshot, ...]:
        """Return each queue's requests, for `restore`."""
        return tuple(ModelQueueSnapshot(tuple(queue.tickets), self.next_timer, is_stuck=False) for queue in self._queues.values())

    def restore(self, queues: Sequence[ModelQueueSnapshot]) -> None:
        """Replace the queues with those of a snapshot, and forget the rest."""
        self._queues, self._queued, self._unconfirmed, self._busy_at, self.count = {}, Counter(), {}, {}, 0
        self.next_timer = min([each.retry_at for each in queues], default=math.inf)
        for queue in queues:
            for ticket in queue.tickets:
                self._add(ticket)


def timeout_at(ticket: Ticket) -> float:
    """Return when a background request has queued for too long."""
    return ticket.since + min(ticket.request.deadline_s or math.inf, MAX_WAITED_S)


def _may_outlast(request: PlacementRequest, error: RoostError) -> bool:
    """Return whether a request should wait out this rejection. One that excludes workers goes back to its client, to try them again."""
    return isinstance(error, NoWorkers) and request.excluded <= request.lacking_adapter
