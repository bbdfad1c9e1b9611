"""Late binding: hold requests in the scheduler until a worker can take them, and choose which to assign next. No IO.

There is one queue per (model, excluded workers), with priority aging. A tenant's models take turns.
Invariants: the number of queued requests is bounded; each is
assigned, rejected or removed exactly once; a queue serves its head first. A queue with an eligible
worker is retried at least every RETRY_S, or every tick if it needs a slow load.
After a maximum wait, it is served even if that delays others.
"""

import math
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import NamedTuple

from roost.cluster.decision import NO_TENANT, Action, Decision, PlacementRequest, Tenant
from roost.cluster.errors import ModelNotOffered, NoCapacity, NoWorkers, RoostError
from roost.cluster.names import PRIORITIES
from roost.scheduler.cost.turns import TURN_RULE
from roost.scheduler.placer import Placer
from roost.scheduler.policies.choice import Deferral, QueueState
from roost.scheduler.queueing.deadlines import check_queue_wait
from roost.scheduler.queueing.fairness import Shares
from roost.scheduler.queueing.model_queue import ModelQueue, ModelQueueSnapshot, Ticket
from roost.scheduler.queueing.starvation import StarvationDeadlines
from roost.scheduler.rejections import NeedsOperator, WorkersStarting

MAX_WAITING = 10_000  # the chunks of a large upload, sent at once; each holds a call open
WAITING_PER_SLOT = 256  # at least the workers' own queue capacity, because a rejected request loses its position
HARD_QUEUE_LIMIT = 100_000
RESERVE_RATIO = 10  # a full queue still takes this part of its limit from models with short queues
MIN_RETRY_HINT_S, MAX_RETRY_HINT_S = 0.1, 10.0  # range of the retry hint when the queue is full
RETRY_S = 0.1  # catches changes that no report signals: falling request rates, and models that become evictable
MIN_RETRY_S = 0.005
TICK_TURNS = 0.04  # longest retry tick of a queue that needs a load, as a share of its load time plus service time
OUTAGE_S = 30.0  # a request for which no worker is eligible for this long fails, so that callers see the outage
RELOAD_S = 5.0  # on one machine, a request for a model that is not offered waits this long, since its entry may be new
UNPIN_S = 10.0  # a request that needs an operator waits this long, since an unpin or a probe may be on its way
AGING_S = 10.0  # a queued request gains 1 priority level per this time

_QueueKey = tuple[str, frozenset[str]]


class _TurnWait(NamedTuple):
    """Since when a model has waited for agents' tasks. A client that times out and retries before `until` keeps that credit."""

    since: float
    until: float


class Binding(NamedTuple):
    """The result for a request that was queued: its handle (`ticket`), and the chosen worker or the error."""

    ticket: Ticket
    result: Decision | RoostError


DeferralHook = Callable[[PlacementRequest, Deferral, float], None]
"""Called with the request, its deferral and the time, whenever a new or retried request is deferred."""


class Dispatcher:
    """Keeps requests in per-model queues until a worker can take them.

    The total number of queued requests is limited to `max(capacity, per_slot * slots in the cluster)`, and never exceeds HARD_QUEUE_LIMIT.
    `longest_wait_s` is the queue timeout. `on_deferred` is called whenever a request has to keep waiting.
    """

    def __init__(  # noqa: PLR0913 - keyword settings
        self,
        placer: Placer,
        *,
        capacity: int = MAX_WAITING,
        per_slot: int = 0,
        aging_s: float = AGING_S,
        on_deferred: DeferralHook | None = None,
        longest_wait_s: float = math.inf,
        is_one_machine: bool = False,
    ) -> None:
        self._is_one_machine = is_one_machine
        self._tuning = placer.tuning
        self._placer = placer
        self._shares = placer.shares
        self._longest_wait_s = longest_wait_s
        self._capacity = capacity
        self._per_slot = per_slot
        self._aging_s = aging_s
        self._on_deferred = on_deferred
        self._can_send_commands = on_deferred is not None
        self._empty_queue_states = [
            QueueState(weight=1.0 + priority, can_send_commands=self._can_send_commands, is_new=True) for priority in range(PRIORITIES)
        ]
        self.last_ticket = 0  # the number of the last ticket
        self._queues: dict[_QueueKey, ModelQueue] = {}
        self._deadlines = StarvationDeadlines(placer.fleet, placer.estimates)
        self._turn_waits: dict[str, _TurnWait] = {}  # by model; snapshots omit them
        self._model_turns = Shares()  # the slot time that each model has had since the queues were last empty; snapshots omit it
        self._held_by = ""  # the placement rule that deferred the last new request
        self._stuck_since = math.inf  # when the last new request arrived, if no worker was eligible for it
        self.count = 0  # queued requests; read-only

    def place(self, request: PlacementRequest, now: float) -> Decision | None:
        """Choose a worker now, or return None if the caller should queue the request with `enqueue`. Raises as `Placer.decide`."""
        if not request.may_queue:
            return self._placer.decide(request, now)
        try:
            self._placer.record_arrival(request, now)
            result = self._placer.decide_or_defer(request, self.queue_state_for(request, now), now)
        except NoWorkers:
            backoff_s = self._placer.failures.backoff_remaining_s(request, self._placer.fleet, now)
            if self._backoff_outlasts_wait(request, backoff_s):
                raise
            self._held_by, self._stuck_since = "", now if backoff_s else math.inf
            return None
        if isinstance(result, Deferral):
            self._held_by, self._stuck_since = result.rule, math.inf
            if self._on_deferred is not None:
                self._on_deferred(request, result, now)
            return None
        return result

    def enqueue(self, request: PlacementRequest, now: float) -> Ticket:
        """Queue the request and return its handle; the method `bind` later assigns it a worker.

        Raises NoCapacity, TenantLimit or DeadlineImpossible.
        """
        if request.tenant is not None:
            self._shares.check_may_wait(request.tenant)
        if self.count >= self._capacity:
            self._check_capacity(request)
        key = (request.model, request.excluded)
        queue = self._queues.get(key)
        if queue is None:
            queue = self._queues[key] = ModelQueue(HARD_QUEUE_LIMIT, self._aging_s, self._shares)
            queue.retry_at, queue.held_by, queue.stuck_since = now, self._held_by, self._stuck_since
        elif 0 < request.deadline_s <= self._longest_wait_s:
            newest_first = (each.request for each in reversed(queue.tickets))
            check_queue_wait(request, queue.ahead_of(request, now), newest_first, self._placer.fleet, self._placer.estimates)
        self.last_ticket += 1
        ticket = Ticket(self.last_ticket, request, now, found_ready=self._placer.fleet.has_ready(request.model))
        queue.add(ticket)
        self._placer.demand.add_queued(request.model, since=now)
        self.count += 1
        return ticket

    def _check_capacity(self, request: PlacementRequest) -> None:
        """Raise NoCapacity if the scheduler's queues are full.

        The error tells the client to retry when the first of the models that queued requests are waiting for finishes loading.
        """
        limit = min(HARD_QUEUE_LIMIT, max(self._capacity, self._per_slot * self._placer.fleet.slots()))
        reserve = limit // RESERVE_RATIO
        is_below_model_share = self.count < limit + reserve and self._placer.demand.queued(request.model) < reserve
        if self.count >= limit and not (is_below_model_share or self._shares.is_below_queue_share(request.tenant or NO_TENANT, limit)):
            ready_in_s = self._placer.fleet.next_ready_in_s(key[0] for key in self._queues)
            retry_s = 1.0 if ready_in_s is None else min(MAX_RETRY_HINT_S, max(MIN_RETRY_HINT_S, ready_in_s))
            raise NoCapacity(f"the queue is full: {self.count} requests are waiting", retry_s)

    def remove(self, ticket: Ticket) -> bool:
        """Remove a queued request. Return False if it is no longer queued."""
        key = (ticket.request.model, ticket.request.excluded)
        queue = self._queues.get(key)
        if queue is None or not queue.remove(ticket):
            return False
        self._placer.demand.add_queued(ticket.request.model, -1)
        self.count -= 1
        if not queue.tickets:
            del self._queues[key]
        return True

    def bind(self, now: float, changed: str = "", *, gained_capability: bool = False) -> list[Binding]:
        """Assign workers to the queued requests that can be placed now.

        Every queue that is due for a retry is tried. `changed` names a worker whose state just changed; the queues of its loaded models are
        tried too, and the only queue if the worker is idle. Set `gained_capability` if that worker became available or can load more
        models, to also try queues that no worker could serve.
        """
        if not self._queues:
            return []
        ready, worker = self._placer.fleet.ready_models_on(changed), self._placer.fleet.get(changed)
        # A queue that needs a load waits for a common tick only to be ranked against other queues.
        skips_tick = len(self._queues) == 1 and worker is not None and not worker.outstanding
        tried = [
            queue
            for key, queue in self._queues.items()
            if queue.retry_at <= now
            or key[0] in ready
            or (skips_tick and not queue.is_stuck and not self._placer.fleet.has_ready(key[0]))
            or (gained_capability and queue.is_stuck and self._placer.may_take(changed, *key))
            or (queue.is_stuck and self._placer.stands_for_others(key[0]))  # it was queued before a worker reported the name
        ]
        bound: list[Binding] = []
        if self._shares.is_contended:
            self._bind_fairly(tried, now, bound)
        else:
            for queue in tried if len(tried) == 1 else self._serving_order(tried, now):
                self._bind_queue(queue, now, bound)
        self.count -= len(bound)
        self._queues = {key: queue for key, queue in self._queues.items() if queue.tickets}
        if not self._queues:
            self._model_turns = Shares()
        return bound

    def next_timer(self) -> float:
        """Return the next time at which queued requests should be retried, by calling the method `bind`; infinite if none is queued."""
        return min((queue.retry_at for queue in self._queues.values()), default=math.inf)

    def tickets(self) -> list[Ticket]:
        """Return the handles of all queued requests."""
        return [ticket for queue in self._queues.values() for ticket in queue.tickets]

    def models(self) -> tuple[str, ...]:
        """Return the models that have queued requests."""
        return tuple(dict.fromkeys(model for model, _ in self._queues))

    def queue_position(self, ticket: Ticket, now: float) -> tuple[int, float]:
        """Return how many requests are queued ahead of this one, and the seconds until its model finishes loading (0.0 if not loading)."""
        model = ticket.request.model
        queue = self._queues.get((model, ticket.request.excluded))
        ahead = 0 if queue is None else queue.position(ticket, now)
        return ahead, self._placer.fleet.next_ready_in_s((model,)) or 0.0

    def stuck_since(self, ticket: Ticket) -> float:
        """Return since when no worker has been eligible for this queued request; infinite if one was at the last attempt to place it."""
        queue = self._queues.get((ticket.request.model, ticket.request.excluded))
        return math.inf if queue is None else max(ticket.since, queue.stuck_since)

    def __contains__(self, ticket: Ticket) -> bool:
        """Return whether the request with this handle is still queued."""
        queue = self._queues.get((ticket.request.model, ticket.request.excluded))
        return queue is not None and ticket in queue.tickets

    def snapshot(self) -> tuple[ModelQueueSnapshot, ...]:
        """Return each queue's requests and retry state, for `restore`."""
        return tuple(
            ModelQueueSnapshot(tuple(queue.tickets), queue.retry_at, queue.is_stuck, queue.served_at) for queue in self._queues.values()
        )

    def restore(self, queues: Iterable[ModelQueueSnapshot], last_ticket: int) -> None:
        """Replace the queues with those of a snapshot. `last_ticket` is the serial number of the last request that was queued."""
        self.last_ticket = last_ticket
        self._deadlines = StarvationDeadlines(self._placer.fleet, self._placer.estimates)
        self._queues, self._turn_waits, self._model_turns = {}, {}, Shares()
        for tickets, retry_at, is_stuck, served_at in queues:
            request = tickets[0].request
            queue = self._queues[request.model, request.excluded] = ModelQueue(HARD_QUEUE_LIMIT, self._aging_s, self._shares)
            queue.retry_at, queue.served_at = retry_at, served_at
            queue.stuck_since = tickets[0].since if is_stuck else math.inf
            for ticket in tickets:
                queue.add(ticket)
            self._placer.demand.add_queued(request.model, len(tickets), since=tickets[0].since)
        self.count = sum(len(queue.tickets) for queue in self._queues.values())

    def _serving_order(self, queues: list[ModelQueue], now: float) -> list[ModelQueue]:
        """Sort the queues by priority and turn. Those that need a load then trade places, so that the most urgent gets the next memory."""
        ordered = [queues[at] for at in self._model_turns.in_turns([queue.head(now) for queue in queues], now, aging_s=self._aging_s)]
        places = [at for at, queue in enumerate(ordered) if not self._placer.fleet.has_ready(queue.model)]
        if len(places) > 1:
            for at, queue in zip(places, sorted([ordered[at] for at in places], key=lambda each: self._load_key(each, now)), strict=True):
                ordered[at] = queue
        return ordered

    def _load_key(self, queue: ModelQueue, now: float) -> tuple[float, float]:
        """Return the sort key of a queue that needs a load: the most overdue first, then the highest total wait, weighted by priority."""
        return min(0.0, self._due_in_s(queue, next(iter(queue.tickets)).request, now)), -queue.waited_s(now)

    def _bind_queue(self, queue: ModelQueue, now: float, bound: list[Binding]) -> None:
        while (ticket := queue.first(now)) is not None and self._bind_one(queue, ticket, now, bound):
            pass

    def _bind_fairly(self, queues: list[ModelQueue], now: float, bound: list[Binding]) -> None:
        """Assign workers to queued requests one at a time, in tenant fair-share order, which is recomputed after each assignment."""
        while firsts := [
            (self._fair_key(queue, ticket, now), at, ticket) for at, queue in enumerate(queues) if (ticket := queue.first(now)) is not None
        ]:
            _, at, ticket = min(firsts)
            if not self._bind_one(queues[at], ticket, now, bound):
                del queues[at]

    def _fair_key(self, queue: ModelQueue, ticket: Ticket, now: float) -> tuple[float, ...]:
        level, tenant_usage_s, since = queue.fair_share_key(ticket, now)
        _, model_usage_s, _ = self._model_turns.sort_key(*queue.head(now), now, aging_s=self._aging_s)
        return level, tenant_usage_s, model_usage_s, since

    def _bind_one(self, queue: ModelQueue, ticket: Ticket, now: float, bound: list[Binding]) -> bool:
        """Try to assign a worker to the queued request, or reject it. Return False if it must keep waiting, which blocks its queue."""
        result = self._try(queue, ticket, now)
        if result is None:
            return False
        queue.remove(ticket)
        if ticket.request.tenant is None or self._placer.rules.apply("tenant-deadline"):
            queue.served_at = now
        self._placer.demand.add_queued(ticket.request.model, -1)
        if isinstance(result, Decision):
            model = ticket.request.model
            services = self._placer.estimates.services
            self._model_turns.charge(Tenant(model), services.by_model.get(model) or services.mean_s or self._tuning.default_service_s, now)
        bound.append(Binding(ticket, result))
        return True

    def _try(self, queue: ModelQueue, ticket: Ticket, now: float) -> Decision | RoostError | None:  # noqa: PLR0911
        request = self._placer.resolve(ticket.request)  # the catalogues may have changed since its arrival
        if queue.is_stuck and self._placer.is_group(request.model):  # the client's retry gets one of its models
            return NoWorkers(f"the group {request.model} was not known yet")
        due_in_s = self._due_in_s(queue, request, now)
        try:
            if request.deadline_s:
                request = replace(request, deadline_s=max(1e-6, request.deadline_s - (now - ticket.since)))
            result = self._placer.decide_or_defer(request, self._state_for_head(queue, request, due_in_s, now), now)
        except NeedsOperator as error:
            return NoWorkers(str(error), is_final=True) if self._has_been_stuck(queue, ticket, UNPIN_S, now) else None
        except NoWorkers as error:
            if self._is_one_machine and isinstance(error, ModelNotOffered):
                error.is_final = True
                return error if self._has_been_stuck(queue, ticket, RELOAD_S, now) else None
            is_starting = isinstance(error, WorkersStarting)
            backoff_s = error.retry_after_s if is_starting else self._placer.failures.backoff_remaining_s(request, self._placer.fleet, now)
            # Without a backoff, a worker that had failed is running its trial request, which may take a whole cold start.
            queue.stuck_since = min(queue.stuck_since, now) if backoff_s or is_starting else math.inf
            if not is_starting and self._backoff_outlasts_wait(request, backoff_s, now - ticket.since, now - self.stuck_since(ticket)):
                return error
            queue.retry_at = now + max(RETRY_S, backoff_s)
            return None
        except RoostError as error:
            return error
        queue.stuck_since = math.inf
        if isinstance(result, Deferral):
            self._defer(queue, request, result, now)
            queue.retry_at = self._retry_at(request.model, result, due_in_s, now)
            return None
        self._turn_waits.pop(request.model, None)
        if result.action is Action.SERVE and not ticket.found_ready:
            self._placer.statistics.recount_as_join(result.decision_id)
            return replace(result, waited_for_load=True)
        return result

    def _has_been_stuck(self, queue: ModelQueue, ticket: Ticket, limit_s: float, now: float) -> bool:
        """Return whether a request that only an operator can help has waited `limit_s`. Until then, its queue sleeps."""
        queue.stuck_since = min(queue.stuck_since, now)
        queue.retry_at = self.stuck_since(ticket) + limit_s
        return now >= queue.retry_at

    def _defer(self, queue: ModelQueue, request: PlacementRequest, deferral: Deferral, now: float) -> None:
        if self._on_deferred is not None:
            self._on_deferred(request, deferral, now)
        if deferral.rule == TURN_RULE:
            until = now + deferral.retry_in_s + self._tuning.turn_loads * self._deadlines.turn_s(request.model)
            self._turn_waits[request.model] = _TurnWait(self._waiting_since(queue, request.model, now), until)
        if queue.held_by != TURN_RULE or self._placer.fleet.has_ready(request.model):  # a drain may follow the turn
            queue.held_by = deferral.rule

    def _waiting_since(self, queue: ModelQueue, model: str, now: float) -> float:
        """Return the arrival of the model's oldest request, counting those that gave up while they waited for agents' tasks."""
        earlier = self._turn_waits.get(model)
        if earlier is None or now > earlier.until:
            return queue.oldest_since()
        return min(earlier.since, queue.oldest_since())

    def _state_for_head(self, queue: ModelQueue, request: PlacementRequest, due_in_s: float, now: float) -> QueueState:
        if self._replica_exceeds_share(request, now):
            return QueueState(
                weight=1.0 + request.priority,
                can_send_commands=self._can_send_commands,
                over_share_backlog=len(queue.tickets) - 1,
                held_by=queue.held_by,
            )
        is_due = due_in_s <= 0 and self._placer.rules.apply("starvation-deadline")
        is_outnumbered = request.tenant is not None and self._shares.is_outnumbered(request.tenant)
        oldest_s = now - self._waiting_since(queue, request.model, now)
        latest_s = self._tuning.starvation_latest_share * self._longest_wait_s
        return QueueState(
            0,
            queue.waited_s(now),
            queue.weight,
            is_due,
            self._can_send_commands,
            is_one_tenant=not self._shares.has_several_tenants,
            held_by=queue.held_by,
            is_outnumbered=is_outnumbered,
            oldest_s=oldest_s,
            may_wait_s=0.0 if is_outnumbered else latest_s - (now - queue.oldest_since()),
        )

    def _retry_at(self, model: str, deferral: Deferral, due_in_s: float, now: float) -> float:
        """Return when to try a deferred queue again.

        Queues that need a load are tried on common ticks, so that `_serving_order` decides between them and not the phase of their timers.
        """
        retry_in_s = min(deferral.retry_in_s, due_in_s) if due_in_s > 0 else deferral.retry_in_s  # an overdue queue may still wait
        if self._placer.fleet.has_ready(model):
            return now + max(MIN_RETRY_S, min(RETRY_S, retry_in_s))
        # Ticks are powers of 2, so that those of models with different load times coincide.
        tick_s = math.pow(2.0, math.floor(math.log2(max(2.0 * MIN_RETRY_S, TICK_TURNS * self._deadlines.turn_s(model)))))
        return (math.floor((now + max(0.0, min(RETRY_S, retry_in_s) - tick_s)) / tick_s) + 1.0) * tick_s

    def _due_in_s(self, queue: ModelQueue, request: PlacementRequest, now: float) -> float:
        """Return the seconds until the queue's starvation deadline, when its model must be loaded even if that delays other requests."""
        tenant = request.tenant
        if (
            tenant is not None
            and not self._placer.fleet.has_ready(request.model)
            and self._shares.is_outnumbered(tenant)
            and self._placer.rules.apply("tenant-deadline")
        ):
            return 0.0
        # The rest of a partly served queue starts a new deadline. Otherwise long queues are always overdue, and evict each other at once.
        restarts = tenant is not None or not self._placer.fleet.has_ready(request.model)
        since = max(queue.oldest_since(), queue.served_at) if restarts else queue.oldest_since()
        return self.starvation_deadline_s(request.model, now) - (now - since)

    def _backoff_outlasts_wait(self, request: PlacementRequest, backoff_s: float, waited_s: float = 0.0, stuck_s: float = 0.0) -> bool:
        """Return whether the request would time out before any of its workers leaves failure backoff, which takes `backoff_s` seconds."""
        left_s = min(request.deadline_s or math.inf, self._longest_wait_s - waited_s, OUTAGE_S - stuck_s)
        return left_s < backoff_s < math.inf  # inf: no worker at all

    def starvation_deadline_s(self, model: str, now: float) -> float:
        """Return how long the model's oldest queued request may wait before it is given a worker even if that delays other requests."""
        return self._deadlines.deadline_s(model, len(self._queues), self._longest_wait_s, now)

    def queue_state_for(self, request: PlacementRequest, now: float) -> QueueState:
        """Return the state of the queue that a new request would join."""
        queue = self._queues.get((request.model, request.excluded))
        ahead = 0 if queue is None else queue.ahead_of(request, now)
        if request.tenant is not None and self._replica_exceeds_share(request, now):
            return QueueState(min(1, ahead), weight=1.0 + request.priority, can_send_commands=self._can_send_commands, is_new=True)
        if queue is None:
            return self._empty_queue_states[request.priority]
        weight, oldest_s = queue.weight + 1 + request.priority, now - queue.oldest_since()
        return QueueState(ahead, queue.waited_s(now), weight, can_send_commands=self._can_send_commands, is_new=True, oldest_s=oldest_s)

    def _replica_exceeds_share(self, request: PlacementRequest, now: float) -> bool:
        """Return whether loading another replica would put the request's tenant over its fair share of worker time."""
        tenant = request.tenant
        if tenant is None or not self._shares.has_several_tenants:
            return False
        load_s = self._placer.replica_load_s(request)
        active_s = self._placer.estimates.loads.duration_s(self._tuning.tenant_active_loads, self._tuning.tenant_active_s)
        return (
            load_s is not None
            and self._shares.would_exceed_share(tenant, load_s, since=now - active_s)
            and self._placer.rules.apply("tenant-replicas")
        )
