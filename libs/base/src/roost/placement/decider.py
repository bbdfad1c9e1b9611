"""The scheduler: a state machine that assigns requests to workers. It has no IO, clock or tasks.

With the default `expected-wait` policy, a request is scheduled as follows:

1. Resolve the model's alias and count the request in the model's demand.
2. Keep the workers that are live, not draining, able to load the model, not excluded and not in backoff for it.
3. Among workers with the model ready, find the lowest expected TTFT. If a slot is free there, that worker usually wins outright.
4. Otherwise also price the workers that are loading the model, and a few that could load it. The cost is queue wait + memory wait + load
   time + prefill, plus the delay that eviction and slot contention cause other requests.
5. Prefer a worker that has the prompt prefix in its KV cache, if the prefill time saved outweighs the extra wait.
6. If the best worker cannot start soon, or its load would evict a model in demand, put the request in a per-model queue (late binding).
7. Let plans react: load another replica, hedge a slow slot with a load, or migrate running streams to free memory.
8. Bind the request, and reserve its slot until a worker report confirms its arrival. Sidecars pick at random between near-equal workers.
9. On each report or timer, retry queued requests in order of aged priority and tenant fair share.
10. At a queue's starvation deadline, load its model whatever that evicts. Reject requests that reach their deadline or `longest_wait_s`.

The driver passes events to `handle_event` and requests to `schedule`, drains `effects` after each call, and calls `handle_timer` at
`next_timer`. Invariants: every ticket gets exactly one `AnswerEffect` unless it is cancelled; outcomes are settled only from reports that
the view accepted; `now` is in seconds and never decreases.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import NamedTuple, cast

from roost.cluster.errors import NoCapacity, NoWorkers, RoostError, ServerStopping
from roost.cluster.tracking.snapshot import ViewSnapshot
from roost.cluster.tracking.worker_entry import is_later_life, room_bytes
from roost.cluster.view import ClusterView, LivenessChange, WorkerEntry
from roost.cluster.worker_state import Liveness, WorkerState
from roost.placement import inputs
from roost.placement.config import SchedulerConfig
from roost.placement.decision import Action, Decision
from roost.placement.effects import AnswerEffect, ChangedEffect, Effect, LivenessEffect
from roost.placement.explain.records import DecisionRecords
from roost.placement.placer import Placer, PlacerSnapshot
from roost.placement.planning import Planner
from roost.placement.queueing.dispatcher import RETRY_S, Dispatcher
from roost.placement.queueing.model_queue import ModelQueueSnapshot, Ticket
from roost.placement.queueing.rerouting import Rerouter
from roost.placement.registry import MakePolicy
from roost.placement.request import PlacementRequest
from roost.placement.rng import Rng

_LIVE = Liveness.LIVE
_LIVES: Mapping[Liveness | None, LivenessEffect] = MappingProxyType(
    {
        Liveness.LIVE: LivenessEffect.RETURNED,
        Liveness.SUSPECT: LivenessEffect.SUSPECTED,
        Liveness.DEAD: LivenessEffect.DIED,
        None: LivenessEffect.FORGOTTEN,
    }
)


class DeciderSnapshot(NamedTuple):
    """The state needed to restore a scheduler. `last_ticket` is the number of the last ticket issued."""

    view: ViewSnapshot
    placer: PlacerSnapshot
    lines: tuple[ModelQueueSnapshot, ...]
    given: int


class Decider:
    """The scheduler state machine. Not thread-safe. `view` must start empty; `records` stores decisions for `roost explain`.

    `make_policy` builds a policy that is not in the registry. Raises InvalidField if the configured policy is unknown.
    """

    def __init__(
        self,
        view: ClusterView,
        terms: SchedulerConfig,
        *,
        rng: Rng,
        records: DecisionRecords | None = None,
        make_policy: MakePolicy | None = None,
    ) -> None:
        self.view = view
        self._aliases = view.aliases  # cached: read on every request
        self.terms = terms
        self.records = records
        self.placer = Placer(
            view,
            terms.policy,
            rng=rng,
            decider=terms.decider,
            reservation_bound_s=terms.reservation_bound_s,
            is_view_shared=terms.is_view_shared,
            beside=terms.beside,
            lets_wait=terms.lets_wait,
            records=records,
            make_policy=make_policy,
        )
        self._effects: list[Effect] = []
        self.planning = Planner(self.placer, terms, self._effects.append)
        self._handing_on = self._begin_handing_on()
        self.waiting = Dispatcher(
            self.placer,
            capacity=terms.capacity,
            per_slot=terms.waiting_per_slot,
            aging_s=terms.aging_s,
            waits=self.planning.waits if self.planning.has_plans else None,
            longest_wait_s=terms.longest_wait_s,
        )
        self._ends: list[tuple[float, int, Ticket]] = []  # min-heap of queue timeouts
        self._stopping: ServerStopping | None = None
        self._hears: Mapping[type[inputs.Fact], Callable[[inputs.Fact, float], bool]] = cast(
            "Mapping[type[inputs.Fact], Callable[[inputs.Fact, float], bool]]",
            MappingProxyType(
                {
                    inputs.Gossiped: self._told,
                    inputs.StreamLost: self._stream_lost,
                    inputs.StreamEnded: self._stream_ended,
                    inputs.LivenessJudged: self._judged,
                    inputs.Forgotten: self._forgotten,
                    inputs.RemoteDemand: self._asked_elsewhere,
                    inputs.TimePassed: self._time_passed,
                    inputs.SilenceJudged: self._silence_judged,
                    inputs.CatalogueChanged: self._catalogued,
                    inputs.Stopping: self._stop,
                }
            ),
        )

    # --- requests ---

    def ask(self, request: PlacementRequest, now: float) -> Decision | Ticket:
        """Place the request and return the decision, or queue it and return a ticket if no worker can take it or waiting is cheaper.

        Raises UnknownModel, ModelTooLarge, DeadlineImpossible, NoWorkers (if the request may not queue), NoCapacity (queue full) or
        ServerStopping.
        """
        if request.model in self._aliases:
            request = self.placer.named(request)
        try:
            decision = self.waiting.place(request, now)
            if decision is None:
                return self._wait(request, now)
        except RoostError as refusal:
            self._refused(request, refusal, now)
            raise
        if decision.moves:
            self.planning.make_way(decision)
        elif now >= self.planning.samples_at and decision.action is Action.SERVE:
            self.planning.served(request, now)
        return decision

    def preview(self, request: PlacementRequest, now: float) -> Decision:
        """Return where the request would go, as a dry run. The decision has no id and is only stored for `roost explain`.

        Raises UnknownModel, ModelTooLarge, DeadlineImpossible or NoWorkers.
        """
        request = self.placer.named(request)
        try:
            return self.placer.preview(request, now)
        except RoostError as error:
            if self.records is not None:
                self.records.dry_run_rejected(request, error, now)
            raise

    def give_up(self, ticket: Ticket, now: float) -> bool:  # noqa: ARG002  # `now` is for recordings
        """Remove a queued request. Return False if it was already bound or rejected."""
        return self.waiting.take_out(ticket)

    def _wait(self, request: PlacementRequest, now: float) -> Ticket:
        if self._stopping is not None:
            raise self._stopping
        ticket = self.waiting.wait(request, now)
        heapq.heappush(self._ends, (now + self._longest_wait_s(request), ticket.number, ticket))
        return ticket

    def _longest_wait_s(self, request: PlacementRequest) -> float:
        return min(request.deadline_s or math.inf, self.terms.longest_wait_s)

    def _waited_in_vain(self, request: PlacementRequest, *, is_moving: bool) -> RoostError:
        """Build the error for a request that timed out in the queue.

        A tenant's request in a queue that is being served gets NoCapacity, so that the client queues again. After NoWorkers the client
        would go straight to a worker and bypass the other tenants.
        """
        waited_s = self._longest_wait_s(request)
        if request.tenant is not None and is_moving:
            return NoCapacity(f"queued for {waited_s:.3g} s behind other requests for {request.model}", RETRY_S)
        return NoWorkers(f"no worker could take {request.model} within {waited_s:.3g} s ")

    def _begin_handing_on(self) -> Rerouter | None:
        terms = self.terms
        return Rerouter(self.placer, terms.beside) if terms.can_tell and terms.is_view_shared and terms.beside else None

    def _refused(self, request: PlacementRequest, refusal: RoostError, now: float) -> None:
        if self.records is not None:
            self.records.refused(request, refusal, now, self.placer.failures.passed_over(request, self.placer.fleet, now))

    @property
    def awaits_news(self) -> bool:
        """Whether requests are queued here or at the local worker, so that worker updates should be delivered without delay."""
        return self.waiting.count > 0 or (self._handing_on is not None and self._handing_on.is_looking)

    # --- time and effects -------------------------------------------------------------------------

    def next_timer(self) -> float | None:
        """Return the time at which `handle_timer` is due, or None if no request is queued."""
        ends = self._ends
        while ends and ends[0][2] not in self.waiting:
            heapq.heappop(ends)
        at = min(self.waiting.next_timer(), ends[0][0] if ends else math.inf)
        return None if at == math.inf else at

    def handle_timer(self, now: float) -> None:
        """Reject the queued requests that have timed out, and retry the others."""
        ends = self._ends
        while ends and ends[0][0] <= now:
            ticket = heapq.heappop(ends)[2]
            is_moving = self.waiting.is_moving(ticket)
            if self.waiting.take_out(ticket):
                self._answer(ticket, self._waited_in_vain(ticket.request, is_moving=is_moving), now)
        self._bind("", now)

    def effects(self) -> tuple[Effect, ...]:
        """Return and clear the pending effects, in the order in which the driver must run them."""
        if not self._effects:
            return ()
        effects = tuple(self._effects)
        self._effects.clear()  # clear in place: the planner appends to this list
        return effects

    def _bind(self, node_id: str, now: float, *, has_opened: bool = False) -> None:
        """Bind the queued requests that can be placed after a change to worker `node_id`."""
        for ticket, result in self.waiting.bind(now, node_id, has_opened=has_opened):
            self._answer(ticket, result, now)

    def _answer(self, ticket: Ticket, result: Decision | RoostError, now: float) -> None:
        if self.records is not None:
            self.records.waited(ticket.request.request_id, now - ticket.since, now)
        if isinstance(result, RoostError):
            self._refused(ticket.request, result, now)
        elif result.moves:
            self.planning.make_way(result)
        self._effects.append(AnswerEffect(ticket, result))

    # --- events ---

    def hear(self, fact: inputs.Fact, now: float) -> bool:
        """Apply an event. Return False if it was a duplicate or stale, such as a late report or one from a replaced stream.

        Raises NoCapacity if a report from a new worker would exceed the worker limit.
        """
        return self._reported(fact, now) if isinstance(fact, inputs.Reported) else self._hears[type(fact)](fact, now)

    def later_epoch(self, state: WorkerState) -> int:
        """Return the worker's known epoch if it is newer than the report's, else 0."""
        entry = self.view.entries.get(state.node_id)
        return 0 if entry is None or entry.state.epoch <= state.epoch else entry.state.epoch

    def _reported(self, fact: inputs.Reported, now: float) -> bool:
        state = fact.state
        applied = self.view.apply(state, now, is_streamed=fact.is_streamed, stream=fact.stream)
        if not applied.is_accepted:
            return False
        self.placer.settle(state.node_id, state.outcomes, now)
        if self.terms.is_view_shared:
            self.placer.statistics.told(applied.entry.counters)
        self._took_in(applied.before, applied.entry, now)
        return True

    def _told(self, fact: inputs.Gossiped, now: float) -> bool:
        state, liveness, written_at = fact.state, fact.liveness, fact.written_at
        name, view = state.node_id, self.view
        before = view.entries.get(name)
        if before is not None and state.epoch < before.state.epoch:  # the worker's own sidecar sent this, so its clock was set back
            view.judge(name, Liveness.DEAD, written_at)
        applied = view.apply(state, written_at, is_streamed=True)
        if applied.is_accepted and liveness is _LIVE:
            self.placer.seen(name, fact.arrived_before)
        view.judge(name, liveness, now)
        self._took_in(before, view.entries[name], now)
        return applied.is_accepted

    def _took_in(self, before: WorkerEntry | None, after: WorkerEntry, now: float) -> None:
        """React to a new report or liveness change: emit liveness effects, bind queued requests and consider re-routing."""
        if before is None or before.liveness is not after.liveness or before.state.epoch != after.state.epoch:
            self._lived(before, after)
        if self.waiting.count:
            self._bind(after.state.node_id, now, has_opened=_has_opened(before, after))
        if self._handing_on is not None and (errand := self._handing_on.look(now)) is not None:
            self._effects.append(errand)

    def _lived(self, before: WorkerEntry | None, after: WorkerEntry) -> None:
        life = _LIVES[after.liveness]
        if before is None:
            life = LivenessEffect.JOINED
        elif after.liveness is _LIVE and is_later_life(before.state, after.state):
            life = LivenessEffect.RESTARTED
        elif before.liveness is after.liveness:
            return
        self._effects.append(ChangedEffect(after.node_id, life))

    def _stream_lost(self, fact: inputs.StreamLost, now: float) -> bool:
        is_changed = self.view.stream_lost(fact.node_id, fact.epoch, now, stream=fact.stream)
        if is_changed:
            self._effects.append(ChangedEffect(fact.node_id, LivenessEffect.SUSPECTED))
        return is_changed

    def _stream_ended(self, fact: inputs.StreamEnded, now: float) -> bool:
        if self.view.leave(fact.node_id, fact.epoch, fact.stream):
            self._effects.append(ChangedEffect(fact.node_id, LivenessEffect.LEFT))
            return True
        return self._stream_lost(inputs.StreamLost(*fact), now)

    def _judged(self, fact: inputs.LivenessJudged, now: float) -> bool:
        before = self.view.entries.get(fact.node_id)
        if before is None or not self.view.judge(fact.node_id, fact.liveness, now):
            return False
        self._took_in(before, self.view.entries[fact.node_id], now)
        return True

    def _asked_elsewhere(self, fact: inputs.RemoteDemand, now: float) -> bool:
        del now
        return self.placer.demand.told(fact.node_id, fact.rates)

    def _forgotten(self, fact: inputs.Forgotten, now: float) -> bool:
        del now
        self.placer.demand.told(fact.node_id, ())
        is_changed = self.view.forget(fact.node_id)
        if is_changed:
            self._effects.append(ChangedEffect(fact.node_id, LivenessEffect.FORGOTTEN))
        return is_changed

    def _time_passed(self, fact: inputs.TimePassed, now: float) -> bool:
        del fact
        self.placer.advance(now)
        self.planning.look(self.waiting.models, now)
        return True

    def _silence_judged(self, fact: inputs.SilenceJudged, now: float) -> bool:
        self.placer.advance(now)
        changes: list[LivenessChange] = self.view.advance(now, expected_interval_s=fact.expected_interval_s)
        self._effects += [ChangedEffect(each.node_id, _LIVES[each.after], each.silent_s) for each in changes]
        self.planning.look(self.waiting.models, now)
        return bool(changes)

    def _catalogued(self, fact: inputs.CatalogueChanged, now: float) -> bool:
        del now
        return self.view.take_catalogue(fact.catalogue)

    def _stop(self, fact: inputs.Stopping, now: float) -> bool:
        self._stopping = ServerStopping(fact.name)
        for ticket in self.waiting.waiting():
            self.waiting.take_out(ticket)
            self._answer(ticket, self._stopping, now)
        return True

    # --- snapshot and restore ---

    def snapshot(self) -> DeciderSnapshot:
        """Return an immutable copy of the state that `restore` needs."""
        return DeciderSnapshot(self.view.snapshot(), self.placer.snapshot(), self.waiting.snapshot(), self.waiting.given)

    def go_on(self, snapshot: DeciderSnapshot, rng: Rng) -> None:
        """Restore from a snapshot, keeping the current view. Equal snapshots, views and `rng` states yield identical decisions."""
        self.placer.go_on(snapshot.placer, rng)
        self.planning.begin_anew()
        self._handing_on = self._begin_handing_on()
        self.waiting.go_on(snapshot.lines, snapshot.given)
        self._ends = [(each.since + self._longest_wait_s(each.request), each.number, each) for each in self.waiting.waiting()]
        heapq.heapify(self._ends)

    def __repr__(self) -> str:
        return f"<Decider {self.placer!r}, {self.waiting!r}>"


def _has_opened(before: WorkerEntry | None, after: WorkerEntry) -> bool:
    """Return whether the worker can take requests that it could not before: it became available or can load more models."""
    if not after.is_available:
        return False
    if before is None or not before.is_available or after.catalogue is not before.catalogue:
        return True
    return len(after.state.failing) < len(before.state.failing) or room_bytes(after.state) > room_bytes(before.state)
