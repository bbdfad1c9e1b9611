"""Find the worker that has capacity to spare for a background request. No IO.

A request goes to the first of these:

1. A worker that has the model, or loads it, and has a slot for it.
2. A worker that can load the model by evicting only idle models which are not protected and have no background work of their own. A
   model that is loaded already gets such a replica only in free memory, or if its backlog outlasts a load.
3. A worker that has the model and will soon have a slot. Sidecars learn of free slots too late, so they always queue on the worker.

A model keeps its memory until its queue is empty, or until another model has waited for a turn (`TURN_S`). The worker has the last word:
it returns a request for which it has no capacity, and the client queues it again.
"""

import math
from collections.abc import Iterable, Mapping, Sequence, Sized
from itertools import chain
from typing import Final

from roost.cluster.decision import Decision, PlacementRequest
from roost.cluster.models.tiers import StorageTier
from roost.cluster.replica import Replica, worker_of
from roost.cluster.view import ClusterView
from roost.cluster.worker_state import DecisionOutcome, ModelStatus
from roost.scheduler.cost.memory import Victim
from roost.scheduler.placer import Placer
from roost.scheduler.queueing.background_queue import BackgroundQueue, QueueKey
from roost.scheduler.state.candidate import Candidate
from roost.scheduler.state.occupancy import unattributed_queue

LINGER_LOADS: Final = 0.1  # an idle model stays for this share of its load time, since its caller may be about to send the next request
TURN_S: Final = 600.0  # an endless sweep lets another model load after this time, or after TURN_LOADS of its loads
TURN_LOADS: Final = 20.0
MAX_PREFETCH: Final = 4  # times the model's slots
MAX_WORKER_QUEUE: Final = 128  # per model; half of a worker's default capacity


class IdleCapacity:
    """Chooses workers for the requests in `queues`, of which `queued` has the number for each model. The caller changes both.

    Each refusal also records when the answer could change without a report: at `changes_at`, or at any time if `is_unsettled`.
    """

    def __init__(
        self,
        view: ClusterView,
        placer: Placer,
        queues: Mapping[QueueKey, BackgroundQueue],
        queued: Mapping[str, int],
        confirm_s: float,
    ) -> None:
        self.changes_at = math.inf
        self.is_unsettled = False
        self._view = view
        self._placer = placer
        self._queues = queues
        self._queued = queued
        self._confirm_s = confirm_s
        self._unconfirmed: dict[str, dict[str, tuple[Replica, float]]] = {}  # by worker and decision id: the replica and the time
        self._busy_at: dict[str, float] = {}  # when each model last had background work
        self._seen: dict[str, tuple[list[tuple[Replica, bool, bool]], tuple[object, ...]]] = {}  # by worker; see `has_changed`

    def reset(self) -> None:
        """Forget everything, as for a snapshot."""
        self._unconfirmed, self._busy_at, self._seen = {}, {}, {}

    def forget_reports(self) -> None:
        """Make each worker's next report count as a change. Call this when `has_changed` may miss some."""
        self._seen.clear()

    def has_changed(self, worker: Candidate, now: float) -> bool:
        """Return whether the worker may be able to load another model than at the last call."""
        state = worker.state
        idle = [(each.replica, each.background > 0, each.is_ready) for each in worker.statuses if not self._is_protected(each)]
        is_busy = self._is_loading(worker, now), _lacks_slots(worker), bool(worker.fetching)
        seen = idle, (worker.group, state.memory_used_bytes, state.failing, *is_busy)
        before = self._seen.get(worker.node_id)
        if before == seen:
            return False
        self._seen[worker.node_id] = seen
        for replica, had_work, _ in [] if before is None else before[0]:
            if had_work:
                self._busy_at[replica.model] = now
        return True

    def eligible(self, request: PlacementRequest, now: float, only: Candidate | None = None) -> list[Candidate]:
        """Return the workers that could run the request if they were idle."""
        fleet = self._placer.fleet
        groups = fleet.groups_for(request.model)
        if only is not None and only.group not in groups:
            return []
        found = [each for group in groups for each in group.members] if only is None else [only]
        in_backoff = self._placer.failures.skipped_workers(request, fleet, now)
        self.is_unsettled |= bool(in_backoff)
        skipped = request.excluded.union([each.node_id for each in in_backoff])
        workers = [each for each in found if each.node_id not in skipped]
        further = [each for worker in workers for each in worker.further.values() if request.model in each.state.models]
        return workers + further

    def has_memory_for(self, model: str, workers: Sequence[Candidate], now: float) -> bool:
        """Return whether one of the workers has the model, or could load it once other background work has had its turn."""
        if any(self._holds(each, model) for each in workers):
            return True
        return any(self._victims(each, model, now, ignores_work=True) is not None for each in workers)

    def choose(self, queue: BackgroundQueue, workers: Sequence[Candidate], now: float, *, is_continued: bool) -> Candidate | None:
        """Return the worker for a queue's next request, or None if it must wait.

        One that `is_continued` may join a worker's full queue, where it goes first. Otherwise every pause would begin another response.
        """
        request, model = queue.request, queue.model
        self._busy_at[model] = now
        if model in self._placer.demand.queued_by_model:
            self.is_unsettled = True
            return None
        workers = [each for each in workers if self._has_idle_time(each, model)]
        holders = [each for each in workers if self._holds(each, model)]
        free = {each: self._free_slots(each, model, now) for each in holders if not self._owes_turn(each, model, now)}
        best = max(free, key=lambda each: (free[each] > 0 and model in each.ready, free[each]), default=None)
        if best is not None and free[best] > 0:
            return best
        self.is_unsettled |= bool(holders)
        overflow = -sum(free.values())
        others = [each for each in workers if each not in holders and model not in each.replicated]
        if (loader := self._worker_for_load(request, others, len(queue.tickets) + overflow, now - queue.since, now)) is not None:
            return loader
        if best is None:
            return None
        places = self._prefetch(best, model)
        if is_continued and places:
            places += best.slots_for(model)
        return best if -free[best] < places else None

    def _has_idle_time(self, worker: Candidate, model: str) -> bool:
        """Return whether no other request waits for what a background request would use on the worker."""
        status = worker.state.models.get(model)
        return not status.queued if status is not None else not _lacks_slots(worker)

    def _unconfirmed_on(self, worker: Candidate, now: float) -> list[Replica]:
        """Return the replica of each request that was given to the worker and is not in its reports yet."""
        sent = self._unconfirmed.get(worker.node_id, {})
        for decision_id in [name for name, (_, at) in sent.items() if at < now - self._confirm_s]:
            del sent[decision_id]
        return [replica for replica, _ in sent.values()]

    def _holds(self, worker: Candidate, model: str) -> bool:
        return model in worker.state.models or any(each == Replica(model) for each, _ in self._unconfirmed.get(worker.node_id, {}).values())

    def has_replica(self, model: str, excluded: frozenset[str] = frozenset()) -> bool:
        fleet = self._placer.fleet
        sent = (name for name, each in self._unconfirmed.items() if any(one == Replica(model) for one, _ in each.values()))
        return any(worker_of(place) not in excluded for place in chain(fleet.ready_on(model), fleet.loading_on(model), sent))

    def _free_slots(self, worker: Candidate, model: str, now: float) -> int:
        """Count the slots that the model has left on the worker. Queued requests make it negative."""
        status, sent = worker.state.models.get(model), self._unconfirmed_on(worker, now)
        reported = 0 if status is None else status.in_flight + status.queued + status.background
        return worker.slots_for(model) - sent.count(worker.replica_of(model)) - reported

    def _prefetch(self, worker: Candidate, model: str) -> int:
        """Return how many requests may queue on the worker, so that no slot idles while the next one is on its way."""
        if self._placer.is_view_shared:
            return MAX_WORKER_QUEUE
        share = self._placer.tuning.lookahead_s / self._placer.estimates.model_service_s(worker, model)
        return math.ceil(worker.slots_for(model) * min(MAX_PREFETCH, share))

    def _worker_for_load(
        self, request: PlacementRequest, workers: Sequence[Candidate], backlog: int, backlog_age_s: float, now: float
    ) -> Candidate | None:
        """Return the worker on which to load the request's model, or None if there is no spare memory or a replica is not worth it."""
        placer, model = self._placer, request.model
        is_replica = self.has_replica(model, request.excluded)
        if now < self._view.settled_at:
            self.changes_at = min(self.changes_at, self._view.settled_at)
            return None
        if not workers or not placer.fleet.can_add_replica(model):
            return None
        options = []
        for worker in workers:
            if (victims := self._victims(worker, model, now, ignores_work=False)) is None:
                continue
            self.is_unsettled = True
            if self._is_loading(worker, now):
                continue
            if worker.fetching and placer.estimates.loads.tier(worker, model) in (StorageTier.PEER, StorageTier.HUB):
                continue
            load_s = placer.estimates.loads.full_load_s(worker, model)
            backlog_s = backlog * placer.estimates.model_service_s(worker, model) / worker.slots_for(model)
            if not (is_replica and victims) or max(backlog_s / (1 + placer.fleet.replica_count(model)), backlog_age_s / 2.0) > load_s:
                options.append((worker.state.busy_slots > 0, victims > 0, load_s, worker.node_id, worker))
        return min(options)[-1] if options else None

    def _is_loading(self, worker: Candidate, now: float) -> bool:
        """Return whether the worker's free memory is uncertain, because a load waits for some or is on its way."""
        if worker.unreported_loads() or any(worker.status_of(each) is None for each in self._unconfirmed_on(worker, now)):
            return True
        return any(not (each.is_ready or each.size_bytes or each.name in worker.fetching) for each in worker.statuses)

    def _victims(self, worker: Candidate, model: str, now: float, *, ignores_work: bool) -> int | None:
        """Count the models that the worker would evict for a background load, or return None if it may not evict enough."""
        eviction = self._placer.plan_context.costs.eviction

        def allowed_on(owner: Candidate) -> list[Victim]:
            statuses = {each.replica: each for each in owner.host.statuses}
            unprotected = [each for each in eviction.victims(owner) if not self._is_protected(statuses[each.replica])]
            return [each for each in unprotected if ignores_work or not self._has_work(owner, statuses[each.replica], now)]

        victims: Sized | None
        if eviction.shared_ram.lacks_ram(worker, model):
            victims = eviction.shared_ram.victims_for(worker, model, allowed_on)
        else:
            victims = eviction.victims_for(worker, model, allowed_on(worker))
        return None if victims is None else len(victims)

    def _is_protected(self, status: ModelStatus) -> bool:
        demand, name = self._placer.demand, status.name
        if status.is_protected or status.in_flight or status.queued or name in demand.queued_by_model:
            return True
        return self._placer.fleet.is_at_min_replicas(name)

    def _has_work(self, worker: Candidate, status: ModelStatus, now: float) -> bool:
        """Return whether a loaded model has background work on the worker, or may get more in a moment."""
        name = status.name
        self.is_unsettled = True
        if status.background or status.replica in self._unconfirmed_on(worker, now):
            self._busy_at[name] = now
            return True
        if self._owes_turn(worker.record_of(status.replica), name, now):
            return False
        linger_s = LINGER_LOADS * self._placer.estimates.loads.disk_load_s(worker, name)
        lingers_until = self._busy_at.get(name, -math.inf) + linger_s
        if now < lingers_until:
            self.changes_at = min(self.changes_at, lingers_until)
        return name in self._queued or now < lingers_until

    def _owes_turn(self, worker: Candidate, model: str, now: float) -> bool:
        """Return whether the model must give its memory on the worker to one whose background requests have waited for a whole turn."""
        if len(self._queued) <= (model in self._queued):
            return False
        began_before = now - max(TURN_S, TURN_LOADS * self._placer.estimates.loads.disk_load_s(worker, model))
        if worker.ready_since.get(model, -math.inf) > began_before or model not in worker.ready:
            return False
        return not self._is_protected(worker.state.models[model]) and any(
            queue.oldest.since <= began_before
            and not self.has_replica(queue.model, queue.request.excluded)
            and self._placer.may_take(worker.node_id, queue.model, queue.request.excluded)
            and self._victims(worker, queue.model, now, ignores_work=True) is not None
            for queue in self._queues.values()
        )

    def place(self, request: PlacementRequest, worker: Candidate, now: float) -> Decision:
        """Give a request to a worker, and count it there until a report confirms it."""
        decision = self._placer.place_background(request, worker, now)
        self._unconfirmed.setdefault(worker.node_id, {})[decision.decision_id] = worker.replica_of(request.model), now
        return decision

    def confirm(self, node_id: str, outcomes: Iterable[DecisionOutcome] = (), made_before: float = -math.inf) -> None:
        """Stop counting the requests that the worker's report includes: those it names, and those sent before a time."""
        if (sent := self._unconfirmed.pop(node_id, None)) is not None:
            arrived = {each.decision_id for each in outcomes}
            if left := {name: each for name, each in sent.items() if name not in arrived and each[1] >= made_before}:
                self._unconfirmed[node_id] = left


def _lacks_slots(worker: Candidate) -> bool:
    """Return whether requests wait for a slot on the worker. Those that wait for a download or a start lose nothing to another load."""
    if not worker.queue_depth:
        return False
    loading = [each for each in worker.statuses if not each.is_ready]
    awaiting_load = sum([each.queued + worker.reserved.count_for(each.replica) for each in loading])
    if loading and worker.state.busy_slots < worker.state.slots:
        awaiting_load += unattributed_queue(worker)
    return worker.queue_depth > awaiting_load
