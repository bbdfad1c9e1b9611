"""Hold background requests until a worker has capacity to spare, and serve them model by model. No IO.

Background requests are no part of the demand, the reservations or the workers' reported load, so other requests are scheduled as if they
did not exist. They are rejected by the same rules, in `rejections.py`. One for a group waits for the first of its models that spare memory
can hold.

A queue is tried when a worker reports that has its model, or whose spare memory has changed. Only a queue that waits for something else,
such as another model's turn, is also tried by a timer.
"""

import math
from collections.abc import Sequence
from typing import Final

from roost.cluster.decision import BACKGROUND_RETRY_S, Decision, PlacementRequest
from roost.cluster.errors import NoCapacity, NoWorkers, RoostError
from roost.cluster.limits import MAX_WAITED_S
from roost.cluster.view import ClusterView
from roost.scheduler.groups import with_member
from roost.scheduler.placer import Placer
from roost.scheduler.queueing.background_queue import BackgroundQueue, QueueKey, key_of
from roost.scheduler.queueing.dispatcher import OUTAGE_S, Binding, Dispatcher
from roost.scheduler.queueing.idle_capacity import IdleCapacity
from roost.scheduler.queueing.model_queue import ModelQueueSnapshot, Ticket
from roost.scheduler.state.candidate import Candidate

MAX_BACKGROUND: Final = 10_000  # queued requests; each holds a call open
MIN_RETRY_S: Final = 0.25  # of a queue that no report may wake; it waits half as long as it has stood still
MAX_RETRY_S: Final = 8.0
SETTLED_RETRY_S: Final = 60.0  # for the rare changes that `IdleCapacity.has_changed` leaves out, such as other programs' GPU memory


class BackgroundDispatcher:
    """Assigns workers to background requests. `foreground` holds the other requests, and numbers the tickets of both."""

    def __init__(self, view: ClusterView, placer: Placer, foreground: Dispatcher, *, confirm_s: float) -> None:
        self.count = 0  # queued requests; read-only
        self.queued: dict[str, int] = {}  # by the model that they wait for; read-only
        self.next_timer = math.inf
        self._view = view
        self._placer = placer
        self._foreground = foreground
        self._queues: dict[QueueKey, BackgroundQueue] = {}
        self._missing_since: dict[str, float] = {}  # for the models of groups that no worker is eligible for
        self.capacity = IdleCapacity(view, placer, self._queues, self.queued, confirm_s)

    def schedule(self, request: PlacementRequest, now: float) -> Decision | Ticket:
        """Choose a worker, or queue the request. Raises UnknownModel, ModelTooLarge, ModelLoadFailed, NoWorkers or NoCapacity."""
        self._placer.advance(now)
        queue = self._queues.get(key_of(request))
        if queue is None or request.is_continued:
            own = BackgroundQueue(request, now)
            if (decision := self._place_at_once(own, now)) is not None:
                return decision
            queue = queue or own
        if not request.may_queue:
            raise NoCapacity(f"there is no capacity to spare for background work on {request.model}", BACKGROUND_RETRY_S)
        if self.count >= MAX_BACKGROUND:
            raise NoCapacity(f"the background queue is full: {self.count} requests are waiting", BACKGROUND_RETRY_S)
        self._foreground.last_ticket += 1
        ticket = Ticket(self._foreground.last_ticket, request, now, found_ready=self._placer.fleet.has_ready(request.model))
        self._add(queue, ticket)
        return ticket

    def _place_at_once(self, queue: BackgroundQueue, now: float) -> Decision | None:
        """Try the request that would begin a new queue, or go before its queue."""
        first = queue.request
        queue.request, workers = self._choose_model(first, queue.names, now)
        if not workers:
            if len(queue.names) == 1 or not self._view.is_out_of_service(queue.model):
                self._view.check_known(queue.model)
            error = self._placer.rejection(queue.request, now)
            if not (first.may_queue and _may_outlast(queue.request, error)):
                raise error
            queue.stuck_since = now
        elif (chosen := self.capacity.choose(queue, workers, now, is_continued=first.is_continued)) is not None:
            return self.capacity.place(queue.request, chosen, now)
        self._set_retry(queue, now)
        return None

    def _add(self, queue: BackgroundQueue, ticket: Ticket) -> None:
        self._queues[key_of(ticket.request)] = queue
        queue.add(ticket)
        self._count(queue.model, 1)
        self.next_timer = min(self.next_timer, queue.retry_at)

    def _count(self, model: str, more: int) -> None:
        self.count += more
        if count := self.queued.pop(model, 0) + more:
            self.queued[model] = count

    def remove(self, ticket: Ticket) -> bool:
        """Remove a queued request. Return False if it is no longer queued."""
        if ticket not in self:
            return False
        key = key_of(ticket.request)
        queue = self._queues[key]
        queue.remove(ticket)
        self._count(queue.model, -1)
        if not queue.tickets:
            del self._queues[key]
        if not self.count:  # no report is looked at from now on
            self.capacity.forget_reports()
            self.next_timer = math.inf
        return True

    # --- binding ---

    def wake_all(self, now: float) -> None:
        """Try every queue soon, because a worker has come or gone, or the models have changed."""
        for queue in self._queues.values():
            self._retry_by(queue, now + MIN_RETRY_S)

    def bind(self, now: float, changed: str = "") -> list[Binding]:
        """Assign workers to the requests that can go now: those whose timer is due, or else those that the worker `changed` may take."""
        self._placer.advance(now)
        bound: list[Binding] = []
        if now >= self.next_timer:
            for queue in self._in_order([each for each in self._queues.values() if each.retry_at <= now]):
                self._try_all_workers(queue, now, bound)
            self.next_timer = min([each.retry_at for each in self._queues.values()], default=math.inf)
        if self.count and (worker := self._placer.fleet.get(changed)) is not None:
            has_changed = self.capacity.has_changed(worker, now)
            for queue in self._in_order([each for each in self._queues.values() if has_changed or each.model in worker.state.models]):
                self._try_worker(queue, worker, now, bound, has_changed=has_changed)
        return bound

    def _in_order(self, queues: list[BackgroundQueue]) -> list[BackgroundQueue]:
        """Sort the queues by age, but a model's first replica before another's second."""
        return queues if len(queues) < 2 else sorted(queues, key=lambda each: (self.capacity.has_replica(each.model), each.oldest.since))

    def _try_all_workers(self, queue: BackgroundQueue, now: float, bound: list[Binding]) -> None:
        request, workers = self._choose_model(queue.oldest.request, queue.names, now)
        self._count(queue.model, -len(queue.tickets))
        queue.request = request
        self._count(queue.model, len(queue.tickets))
        if workers:
            queue.stuck_since = math.inf
            self._bind_queue(queue, workers, now, bound)
        else:
            self._reject_stuck(queue, now, bound)
        queue.retry_at = math.inf
        self._set_retry(queue, now)

    def _try_worker(self, queue: BackgroundQueue, worker: Candidate, now: float, bound: list[Binding], *, has_changed: bool) -> None:
        if has_changed and (len(queue.names) > 1 or queue.stuck_since < math.inf or queue.model in worker.state.failing):
            self._retry_by(queue, now + MIN_RETRY_S)  # it may get another model, or be rejected
        self.capacity.changes_at, self.capacity.is_unsettled = math.inf, False
        self._bind_queue(queue, self.capacity.eligible(queue.request, now, worker), now, bound)
        self._set_retry(queue, now)

    def _choose_model(self, first: PlacementRequest, names: tuple[str, ...], now: float) -> tuple[PlacementRequest, list[Candidate]]:
        """Return the request for the first model that spare memory can hold, or else the first that has workers, with those workers."""
        capacity = self.capacity
        capacity.changes_at, capacity.is_unsettled = math.inf, False
        if len(names) == 1:
            request = self._placer.resolve(first)  # the catalogues may have changed since its arrival
            return request, capacity.eligible(request, now)
        options = []
        for name in names:
            request = with_member(self._placer, first, name)
            workers = capacity.eligible(request, now)
            if self._may_be_back_soon(request, workers, now) or capacity.has_memory_for(request.model, workers, now):
                return request, workers
            options.append((request, workers))
        return next((each for each in options if each[1]), options[0])

    def _may_be_back_soon(self, request: PlacementRequest, workers: Sequence[Candidate], now: float) -> bool:
        """Return whether to wait for a group's model that has no workers, as during a restart of its worker or of the scheduler."""
        if workers:
            self._missing_since.pop(request.model, None)
            return False
        if now < self._view.settled_at:
            return True
        is_recent = now - self._missing_since.setdefault(request.model, now) < OUTAGE_S
        return is_recent and request.may_queue and self._view.is_out_of_service(request.model)

    def _bind_queue(self, queue: BackgroundQueue, workers: Sequence[Candidate], now: float, bound: list[Binding]) -> None:
        while queue.tickets and (chosen := self.capacity.choose(queue, workers, now, is_continued=queue.has_continued)) is not None:
            ticket = queue.take_turn()
            self.remove(ticket)
            if len(queue.names) > 1:
                request = with_member(self._placer, ticket.request, queue.request.adapter or queue.model)
            else:
                request = self._placer.resolve(ticket.request)
            queue.placed_at = now
            bound.append(Binding(ticket, self.capacity.place(request, chosen, now)))

    def _reject_stuck(self, queue: BackgroundQueue, now: float, bound: list[Binding]) -> None:
        """Fail the requests of a queue that no worker is eligible for, unless a worker may be back soon."""
        error = self._placer.rejection(queue.request, now)
        is_being_tried = isinstance(error, NoWorkers) and error.will_try and self.capacity.has_replica(queue.model)
        queue.stuck_since = now if is_being_tried else min(queue.stuck_since, now)
        if now - queue.stuck_since >= OUTAGE_S or not _may_outlast(queue.request, error):
            bound += [Binding(ticket, self._placer.rejection(queue.request, now)) for ticket in list(queue.tickets) if self.remove(ticket)]

    def _set_retry(self, queue: BackgroundQueue, now: float) -> None:
        """Set the timer of a queue that has just been tried."""
        wait_s = SETTLED_RETRY_S
        if queue.stuck_since < math.inf:
            wait_s = 4 * MIN_RETRY_S
        elif self.capacity.is_unsettled:
            wait_s = min(MAX_RETRY_S, max(MIN_RETRY_S, (now - queue.placed_at) / 2))
        self._retry_by(queue, min(now + wait_s, self.capacity.changes_at))

    def _retry_by(self, queue: BackgroundQueue, at: float) -> None:
        queue.retry_at = min(queue.retry_at, at)
        if queue.tickets:
            self.next_timer = min(self.next_timer, at)

    # --- queries and snapshots ---

    def position(self, ticket: Ticket) -> int:
        """Count the requests ahead of this one in its queue."""
        return self._queues[key_of(ticket.request)].position(ticket) if ticket in self else 0

    def tickets(self) -> list[Ticket]:
        """Return the handles of all queued requests."""
        return [ticket for queue in self._queues.values() for ticket in queue.tickets]

    def __contains__(self, ticket: Ticket) -> bool:
        queue = self._queues.get(key_of(ticket.request))
        return queue is not None and ticket in queue.tickets

    def snapshot(self) -> tuple[ModelQueueSnapshot, ...]:
        """Return each queue's requests, for `restore`."""
        return tuple(ModelQueueSnapshot(tuple(queue.tickets), queue.retry_at, is_stuck=False) for queue in self._queues.values())

    def restore(self, queues: Sequence[ModelQueueSnapshot]) -> None:
        """Replace the queues with those of a snapshot, and forget the rest."""
        self._queues.clear()
        self.queued.clear()
        self._missing_since.clear()
        self.capacity.reset()
        self.count, self.next_timer = 0, math.inf
        for saved in queues:
            queue = BackgroundQueue(saved.tickets[0].request, saved.tickets[0].since)
            queue.retry_at = saved.retry_at
            for ticket in saved.tickets:
                self._add(self._queues.get(key_of(ticket.request), queue), ticket)


def timeout_at(ticket: Ticket) -> float:
    """Return when a background request has queued for too long."""
    return ticket.since + min(ticket.request.deadline_s or math.inf, MAX_WAITED_S)


def _may_outlast(request: PlacementRequest, error: RoostError) -> bool:
    """Return whether a request should wait out this rejection. One that excludes workers goes back to its client, to try them again."""
    return isinstance(error, NoWorkers) and request.excluded <= request.lacking_adapter
