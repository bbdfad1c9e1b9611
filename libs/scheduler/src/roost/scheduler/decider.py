"""The scheduler: a state machine that assigns requests to workers. It has no IO, clock or tasks.

With the default `expected-wait` policy, every arrival, worker report and timer runs the same steps:

1. Order the queue (`queueing/`). There is one queue per model. Higher priority goes first, and waiting raises priority. Ties go to the
   tenant with the least weighted usage, then to the model with the least, then to the oldest request.
2. Price the workers (`cost/`, `policies/expected_wait/`). Of the workers that can take the request, pick the lowest price in seconds: the
   work ahead, any load, the request's own prefill and answer, and its delay to the batch, to resting conversations and to evicted models.
3. Bind or wait (`late_binding.py`). Assign the request if that worker can start it soon, and reserve its slot until a report confirms its
   arrival. Otherwise keep it queued. A load that evicts other users' model waits until the queue's total wait equals their delay, or
   until the queue's starvation deadline. One that interrupts an agent's task waits for a bounded turn (`cost/turns.py`). Reject a request
   that cannot start by its own deadline or within `longest_wait_s`.
4. Replicate (`plans/replication/`). Load another replica once the delay that it would remove, in queues or in batches, exceeds its cost.
   A model with one caller gets none. Requests that an overdue load or request holds up get another worker (`queueing/overdue.py`).

Sidecars schedule from stale state, so they wait in step 3 only for loads, and correct mistakes by re-routing (`rerouting.py`).
A request for a group of models first gets one of them (`groups.py`). Background requests skip these steps (`queueing/background.py`).
`tuning/` has the constants, and the name and switch of each rule within these steps.

The driver passes events to `handle_event` and requests to `schedule`, drains `effects` after each call, and calls `handle_timer` at
`next_timer`. Invariants: every queued request (ticket) gets exactly one `ResultEffect` unless it is cancelled; only accepted worker reports
release reserved slots; `now` is in seconds and never decreases.
"""

import heapq
import math
from collections.abc import Callable, Mapping
from typing import NamedTuple

from roost.cluster.decision import Action, Decision, PlacementRequest, background_timeout
from roost.cluster.errors import (
    DeadlineImpossible,
    LoadWillBeRetried,
    ModelLoadFailed,
    ModelNotOffered,
    NoCapacity,
    NoWorkers,
    RoostError,
    ServerStopping,
)
from roost.cluster.models.groups import ModelGroup
from roost.cluster.rng import Rng
from roost.cluster.tracking.worker_entry import ViewSnapshot, has_restarted
from roost.cluster.tracking.worker_memory import has_gained_memory
from roost.cluster.view import ClusterView, LivenessChange, WorkerEntry
from roost.cluster.worker_state import Liveness, WorkerState
from roost.scheduler import inputs
from roost.scheduler.config import SchedulerConfig
from roost.scheduler.effects import Effect, LivenessEffect, ResultEffect, WorkerChangedEffect
from roost.scheduler.explain.records import DecisionRecords
from roost.scheduler.groups import RECHECK_S, GroupRouter
from roost.scheduler.placer import Placer, PlacerSnapshot
from roost.scheduler.planning import Planner
from roost.scheduler.queueing.background import BackgroundDispatcher, timeout_at
from roost.scheduler.queueing.dispatcher import OUTAGE_S, RETRY_S, Dispatcher
from roost.scheduler.queueing.model_queue import ModelQueueSnapshot, Ticket
from roost.scheduler.queueing.rerouting import Rerouter
from roost.scheduler.registry import MakePolicy
from roost.scheduler.state.hidden_workers import HiddenWorkers

_LIVE = Liveness.LIVE
STALE_TIMEOUTS = 1_000  # of requests that have left the queue, before they are dropped at once
_LIVENESS_EFFECTS: Mapping[Liveness | None, LivenessEffect] = frozendict(
    {
        Liveness.LIVE: LivenessEffect.RETURNED,
        Liveness.SUSPECT: LivenessEffect.SUSPECTED,
        Liveness.DEAD: LivenessEffect.DIED,
        None: LivenessEffect.FORGOTTEN,
    }
)


class DeciderSnapshot(NamedTuple):
    """The state needed to restore a scheduler. `last_ticket` is the serial number of the last request that was queued."""

    view: ViewSnapshot
    placer: PlacerSnapshot
    queues: tuple[ModelQueueSnapshot, ...]
    last_ticket: int


class Decider:
    """The scheduler's state machine, which assigns requests to workers. Not thread-safe.

    `view` is its table of workers, and must start empty. `records` stores decisions for `roost explain`. `make_policy` builds a custom
    routing policy. Raises InvalidField if the configured policy is unknown.
    """

    def __init__(
        self,
        view: ClusterView,
        config: SchedulerConfig,
        *,
        rng: Rng,
        records: DecisionRecords | None = None,
        make_policy: MakePolicy | None = None,
    ) -> None:
        self.view = view
        self._indirect_names = view.indirect_names  # cached: read on every request
        self.config = config
        self.records = records
        self.placer = Placer(
            view,
            config.policy,
            rng=rng,
            scheduler_id=config.scheduler_id,
            reservation_bound_s=config.reservation_bound_s,
            is_view_shared=config.is_view_shared,
            allows_deferral=config.allows_deferral,
            records=records,
            make_policy=make_policy,
            tuning=config.tuning,
        )
        self._effects: list[Effect] = []
        self.planner = Planner(self.placer, config, self._effects.append)
        self._rerouter = self._make_rerouter()
        self._hidden = HiddenWorkers(self.view, self.placer.fleet)
        self.dispatcher = Dispatcher(
            self.placer,
            capacity=config.capacity,
            per_slot=config.waiting_per_slot,
            aging_s=config.aging_s,
            on_deferred=self.planner.on_deferred if self.planner.has_plans else None,
            longest_wait_s=config.longest_wait_s,
            is_one_machine=config.is_one_machine,
        )
        self.background = BackgroundDispatcher(view, self.placer, self.dispatcher, confirm_s=config.reservation_bound_s)
        self.groups = GroupRouter(view, self.placer, self.dispatcher, self.planner)
        self._timeouts: list[tuple[float, int, Ticket]] = []  # min-heap of queue timeouts
        self._stopping: ServerStopping | None = None
        self._handlers: Mapping[type, Callable[..., bool]] = {
            inputs.Gossiped: self._on_gossip,
            inputs.StreamLost: self._on_stream_lost,
            inputs.StreamEnded: self._on_stream_ended,
            inputs.LivenessUpdate: self._on_liveness,
            inputs.Forgotten: self._on_forgotten,
            inputs.RemoteDemand: self._on_remote_demand,
            inputs.TimePassed: self._on_tick,
            inputs.ReportTimeoutCheck: self._on_silence_check,
            inputs.CatalogueChanged: self._on_catalogue,
            inputs.Stopping: self._on_stopping,
        }

    # --- requests ---

    def schedule(self, request: PlacementRequest, now: float) -> Decision | Ticket:
        """Choose a worker and return the decision. If none is available or waiting is cheaper, queue the request and return its handle.

        Raises UnknownModel, ModelTooLarge, ModelLoadFailed, DeadlineImpossible, NoWorkers (if the request may not queue), NoCapacity
        (queue full) or ServerStopping.
        """
        last = request.last_worker
        if last is not None and last.worker_id not in request.excluded and self._hidden.is_hidden(last.worker_id, now):
            return self.placer.place_on_hidden(request, last, now)
        if request.model in self._indirect_names or request.prefix or request.prompt_tokens:
            if request.group is None and (group := self.view.group_of(request.model)) is not None:
                return self._schedule_group(request, group, now)
            request = self.placer.resolve(request)
        if request.is_background:
            return self._schedule_background(request, now)
        try:
            decision = self.dispatcher.place(request, now)
            if decision is None:
                return self._enqueue(request, now)
        except RoostError as error:
            self._record_rejection(request, error, now)
            if isinstance(error, DeadlineImpossible):
                self.planner.load_for_retry(request, now)
            raise
        if decision.moves:
            self.planner.start_migrations(decision)
        elif now >= self.planner.next_sample_at and decision.action is Action.SERVE:
            self.planner.on_hit(request, now)
        return decision

    def _schedule_background(self, request: PlacementRequest, now: float) -> Decision | Ticket:
        if self._stopping is not None:
            raise self._stopping
        try:
            result = self.background.schedule(request, now)
        except RoostError as error:
            self._record_rejection(request, error, now)
            raise
        if isinstance(result, Ticket):
            heapq.heappush(self._timeouts, (timeout_at(result), result.number, result))
        return result

    def _schedule_group(self, request: PlacementRequest, group: ModelGroup, now: float) -> Decision | Ticket:
        try:
            if request.is_background:  # its model is chosen when it leaves the queue
                request, preferred = self.groups.in_order(request, group, now), None
            else:
                request, preferred = self.groups.resolve(request, group, now)
        except RoostError as error:
            self._record_rejection(request, error, now)
            raise
        result = self.schedule(request, now)
        if preferred is not None:
            self.groups.count_diversion(preferred, group.max_wait_s, now)
        return result

    def preview(self, request: PlacementRequest, now: float) -> Decision:
        """Return the worker that the request would get, as a dry run. Reserves nothing, but is logged for `roost explain`.

        Raises UnknownModel, ModelTooLarge, DeadlineImpossible or NoWorkers.
        """
        try:
            group = self.view.group_of(request.model)
            request = self.placer.resolve(request) if group is None else self.groups.resolve(request, group, now)[0]
            return self.placer.preview(request, now)
        except RoostError as error:
            if self.records is not None:
                self.records.dry_run_rejected(request, error, now)
            raise

    def cancel(self, ticket: Ticket, now: float) -> bool:  # noqa: ARG002  # `now` is for recordings
        """Remove a queued request. Return False if it was already assigned to a worker or rejected."""
        return self._queues_of(ticket).remove(ticket)

    def queue_position(self, ticket: Ticket, now: float) -> tuple[int, float]:
        """Return how many requests are queued ahead of this one, and the seconds until its model finishes loading (0.0 if not loading)."""
        return (self.background.position(ticket), 0.0) if ticket.request.is_background else self.dispatcher.queue_position(ticket, now)

    @property
    def has_queued(self) -> bool:
        """Whether any request waits in this scheduler."""
        return self.dispatcher.count > 0 or self.background.count > 0

    def _queues_of(self, ticket: Ticket) -> Dispatcher | BackgroundDispatcher:
        return self.background if ticket.request.is_background else self.dispatcher

    def _enqueue(self, request: PlacementRequest, now: float) -> Ticket:
        if self._stopping is not None:
            raise self._stopping
        ticket = self.dispatcher.enqueue(request, now)
        heapq.heappush(self._timeouts, (self._check_at(ticket, now), ticket.number, ticket))
        return ticket

    def _longest_wait_s(self, request: PlacementRequest) -> float:
        return min(request.deadline_s or math.inf, self.config.longest_wait_s)

    def _check_at(self, ticket: Ticket, now: float) -> float:
        """Return the earliest time at which a queued request may have to be rejected, or moved to another model of its group."""
        if ticket.request.is_background:
            return timeout_at(ticket)
        group = ticket.request.group
        return min(self._timeout_at(ticket, now), now + RECHECK_S if group is not None and group.fallbacks else math.inf)

    def _timeout_at(self, ticket: Ticket, now: float) -> float:
        return min(ticket.since + self._longest_wait_s(ticket.request), min(now, self.dispatcher.stuck_since(ticket)) + OUTAGE_S)

    def _switch_model(self, ticket: Ticket, now: float) -> bool:
        """Send a queued request to another model of its group, if that is better now. Return whether it has left the queue."""
        group = ticket.request.group
        if (
            ticket.request.is_background
            or group is None
            or not group.fallbacks
            or (request := self.groups.better_model(ticket, group, now)) is None
        ):
            return False
        try:
            decision = self.placer.decide(request, now)
        except RoostError:
            return False
        self.dispatcher.remove(ticket)
        self._resolve(ticket, decision, now)
        return True

    def _timeout_error(self, ticket: Ticket, now: float) -> RoostError:
        """Build the error for a request that timed out in the queue: NoCapacity if its workers are only busy, else NoWorkers."""
        if ticket.request.is_background:
            return background_timeout(now - ticket.since)
        model, waited_s = ticket.request.model, min(now - ticket.since, self._longest_wait_s(ticket.request))
        if self.dispatcher.stuck_since(ticket) == math.inf:
            return NoCapacity(f"queued for {waited_s:.4g} s behind other requests for {model}", RETRY_S)
        cause = self.placer.rejection(ticket.request, now)
        if isinstance(cause, ModelLoadFailed | LoadWillBeRetried | ModelNotOffered):
            return cause
        return NoWorkers(f"a request for {model} could not start within {waited_s:.4g} s of waiting: {cause}")

    def _make_rerouter(self) -> Rerouter | None:
        config = self.config
        is_sidecar = config.is_view_shared and config.local_worker
        return Rerouter(self.placer, config.local_worker) if is_sidecar and config.can_send_commands else None

    def _record_rejection(self, request: PlacementRequest, error: RoostError, now: float) -> None:
        if self.records is not None:
            self.records.record_rejection(request, error, now, self.placer.failures.skipped_workers(request, self.placer.fleet, now))

    @property
    def needs_immediate_updates(self) -> bool:
        """Whether this scheduler needs worker state updates immediately, because requests are queued in it or on its local worker."""
        return self.has_queued or (self._rerouter is not None and self._rerouter.has_queued_requests)

    # --- time and effects -------------------------------------------------------------------------

    def next_timer(self) -> float | None:
        """Return the time at which `handle_timer` is due, or None if no request is queued."""
        timeouts = self._timeouts
        while timeouts and timeouts[0][2] not in self._queues_of(timeouts[0][2]):
            heapq.heappop(timeouts)
        at = min(self.dispatcher.next_timer(), timeouts[0][0] if timeouts else math.inf)
        if self.background.count:
            at = min(at, self.background.next_timer)
            if (
                len(timeouts) > 2 * (self.dispatcher.count + self.background.count) + STALE_TIMEOUTS
            ):  # one that waits for hours hides the rest
                timeouts[:] = sorted([each for each in timeouts if each[2] in self._queues_of(each[2])])
        return None if at == math.inf else at

    def handle_timer(self, now: float) -> None:
        """Reject the queued requests that have timed out, and retry the others."""
        timeouts = self._timeouts
        while timeouts and timeouts[0][0] <= now:
            ticket = heapq.heappop(timeouts)[2]
            if ticket not in self._queues_of(ticket) or self._switch_model(ticket, now):
                continue
            if (check_at := self._check_at(ticket, now)) > now:
                heapq.heappush(timeouts, (check_at, ticket.number, ticket))
                continue
            error = self._timeout_error(ticket, now)
            self._queues_of(ticket).remove(ticket)
            self._resolve(ticket, error, now)
        self._bind("", now)

    def effects(self) -> tuple[Effect, ...]:
        """Return and clear the pending actions (results to deliver, worker commands), in the order in which the caller must run them."""
        if not self._effects:
            return ()
        effects = tuple(self._effects)
        self._effects.clear()  # clear in place: the planner appends to this list
        return effects

    def _bind(self, node_id: str, now: float, *, gained_capability: bool = False) -> None:
        """Assign workers to the queued requests that can be placed now that worker `node_id` has changed."""
        for ticket, result in self.dispatcher.bind(now, node_id, gained_capability=gained_capability):
            self._resolve(ticket, result, now)
        if self.background.count:
            for ticket, result in self.background.bind(now, node_id):
                self._resolve(ticket, result, now)

    def _resolve(self, ticket: Ticket, result: Decision | RoostError, now: float) -> None:
        if self.records is not None:
            self.records.record_wait(ticket.request.request_id, now - ticket.since, now)
        if isinstance(result, RoostError):
            self._record_rejection(ticket.request, result, now)
        elif result.moves:
            self.planner.start_migrations(result)
        self._effects.append(ResultEffect(ticket, result))

    # --- events ---

    def handle_event(self, event: inputs.SchedulerInput, now: float) -> bool:
        """Apply an event. Return False if it was a duplicate or stale, such as a late report or one from a replaced stream.

        Raises NoCapacity if a report from a new worker would exceed the worker limit.
        """
        if isinstance(event, inputs.Reported):
            return self._on_report(event, now)
        is_new = self._handlers[type(event)](event, now)
        if is_new and self.background.count and not isinstance(event, inputs.Gossiped | inputs.RemoteDemand | inputs.TimePassed):
            self.background.wake_all(now)
        return is_new

    def newer_epoch(self, state: WorkerState) -> int:
        """Detect a stale report, sent before its worker last restarted. Return the time of that restart, or 0 for any other report."""
        entry = self.view.entries.get(state.node_id)
        return 0 if entry is None or entry.state.epoch <= state.epoch else entry.state.epoch

    def _on_report(self, event: inputs.Reported, now: float) -> bool:
        state = event.state
        applied = self.view.apply(state, now, is_streamed=event.is_streamed, stream=event.stream)
        if not applied.is_accepted:
            return False
        self.placer.settle(state.node_id, state.outcomes, now)
        self.background.capacity.confirm(state.node_id, state.outcomes, now - self.config.reservation_bound_s)
        if self.config.is_view_shared:
            self.placer.statistics.set_counters(applied.entry.counters)
        self._on_entry_changed(applied.before, applied.entry, now)
        return True

    def _on_gossip(self, event: inputs.Gossiped, now: float) -> bool:
        state, liveness, written_at = event.state, event.liveness, event.written_at
        name, view = state.node_id, self.view
        before = view.entries.get(name)
        if before is not None and state.epoch < before.state.epoch:  # the worker's own sidecar sent this, so its clock was set back
            view.set_liveness(name, Liveness.DEAD, written_at)
        applied = view.apply(state, written_at, is_streamed=True)
        if applied.is_accepted and liveness is _LIVE:
            self.placer.confirm_reservations(name, event.arrived_before)
            self.background.capacity.confirm(name, made_before=event.arrived_before)
        view.set_liveness(name, liveness, now)
        self._on_entry_changed(before, view.entries[name], now)
        return applied.is_accepted

    def _on_entry_changed(self, before: WorkerEntry | None, after: WorkerEntry, now: float) -> None:
        """React to a worker's new state: announce any change in its health, and retry or re-route queued requests."""
        if before is None or before.liveness is not after.liveness or before.state.epoch != after.state.epoch:
            self._emit_liveness(before, after)
        if self.dispatcher.count or self.background.count:
            gained_capability = _gained_capability(before, after)
            if gained_capability or (before is not None and before.is_available and not after.is_available):
                self.background.wake_all(now)
            self._bind(after.state.node_id, now, gained_capability=gained_capability)
        if (worker := self.placer.fleet.get(after.state.node_id)) is not None and worker.has_overdue:
            self.planner.on_overdue(worker, now)
        if self._rerouter is not None and (command := self._rerouter.poll(now)) is not None and self.placer.rules.apply("rerouting"):
            self._effects.append(command)

    def _emit_liveness(self, before: WorkerEntry | None, after: WorkerEntry) -> None:
        change = _LIVENESS_EFFECTS[after.liveness]
        if before is None:
            change = LivenessEffect.JOINED
        elif after.liveness is _LIVE and has_restarted(before.state, after.state):
            change = LivenessEffect.RESTARTED
        elif before.liveness is after.liveness:
            return
        self._effects.append(WorkerChangedEffect(after.node_id, change))

    def _on_stream_lost(self, event: inputs.StreamLost, now: float) -> bool:
        is_changed = self.view.stream_lost(event.node_id, event.epoch, now, stream=event.stream)
        if is_changed:
            self._effects.append(WorkerChangedEffect(event.node_id, LivenessEffect.SUSPECTED))
        return is_changed

    def _on_stream_ended(self, event: inputs.StreamEnded, now: float) -> bool:
        if self.view.leave(event.node_id, event.epoch, event.stream):
            self._effects.append(WorkerChangedEffect(event.node_id, LivenessEffect.LEFT))
            return True
        return self._on_stream_lost(inputs.StreamLost(*event), now)

    def _on_liveness(self, event: inputs.LivenessUpdate, now: float) -> bool:
        before = self.view.entries.get(event.node_id)
        if event.is_sidecar_lost:
            self._hidden.record_loss(event.node_id, now)
        if before is None or not self.view.set_liveness(event.node_id, event.liveness, now):
            return False
        self._on_entry_changed(before, self.view.entries[event.node_id], now)
        return True

    def _on_remote_demand(self, event: inputs.RemoteDemand, now: float) -> bool:  # noqa: ARG002
        return self.placer.demand.set_remote_rates(event.node_id, event.rates)

    def _on_forgotten(self, event: inputs.Forgotten, now: float) -> bool:
        if self.config.is_view_shared:
            self._hidden.record_loss(event.node_id, now)
        self.placer.demand.set_remote_rates(event.node_id, ())
        is_changed = self.view.forget(event.node_id)
        if is_changed:
            self._effects.append(WorkerChangedEffect(event.node_id, LivenessEffect.FORGOTTEN))
        return is_changed

    def _on_tick(self, event: inputs.TimePassed, now: float) -> bool:  # noqa: ARG002
        self.placer.advance(now)
        self.planner.poll(self.dispatcher.models, now)
        return True

    def _on_silence_check(self, event: inputs.ReportTimeoutCheck, now: float) -> bool:
        self.placer.advance(now)
        changes: list[LivenessChange] = self.view.advance(now, expected_interval_s=event.expected_interval_s)
        self._effects += [WorkerChangedEffect(each.node_id, _LIVENESS_EFFECTS[each.after], each.silent_s) for each in changes]
        self.planner.poll(self.dispatcher.models, now)
        return bool(changes)

    def _on_catalogue(self, event: inputs.CatalogueChanged, now: float) -> bool:  # noqa: ARG002
        return self.view.set_catalogue(event.catalogue)

    def _on_stopping(self, event: inputs.Stopping, now: float) -> bool:
        self._stopping = ServerStopping(event.name)
        for ticket in self._tickets():
            self._queues_of(ticket).remove(ticket)
            self._resolve(ticket, self._stopping, now)
        return True

    def _tickets(self) -> list[Ticket]:
        return [*self.dispatcher.tickets(), *self.background.tickets()]

    # --- snapshot and restore ---

    def snapshot(self) -> DeciderSnapshot:
        """Return an immutable copy of the state that `restore` needs."""
        queues = *self.dispatcher.snapshot(), *self.background.snapshot()
        return DeciderSnapshot(self.view.snapshot(), self.placer.snapshot(), queues, self.dispatcher.last_ticket)

    def restore(self, snapshot: DeciderSnapshot, rng: Rng) -> None:
        """Restore the scheduler's queues and estimates from a snapshot. The caller restores the table of workers separately."""
        self.placer.restore(snapshot.placer, rng)
        self.planner.reset()
        self.groups.reset()
        self._rerouter = self._make_rerouter()
        self._hidden = HiddenWorkers(self.view, self.placer.fleet)
        self.dispatcher.restore([each for each in snapshot.queues if not each.tickets[0].request.is_background], snapshot.last_ticket)
        self.background.restore([each for each in snapshot.queues if each.tickets[0].request.is_background])
        self._timeouts = [(self._check_at(each, each.since), each.number, each) for each in self._tickets()]
        heapq.heapify(self._timeouts)


def _gained_capability(before: WorkerEntry | None, after: WorkerEntry) -> bool:
    """Return whether the worker can take requests that it could not before: it became available or can load more models."""
    if not after.is_available:
        return False
    if before is None or not before.is_available or after.catalogue is not before.catalogue:
        return True
    return len(after.state.failing) < len(before.state.failing) or has_gained_memory(before.state, after.state)
