"""Estimate how long a request would wait on a worker before it starts. Defaults in `Tuning` stand in for missing measurements.

1. A slot frees every `service time / slots` seconds, so a request waits for `ahead + 1 - free` such intervals.
2. A model that is not ready loads in parallel, once memory is free. Requests already waiting for that load start first.
3. The wait is the expected maximum of the slot wait and the load time. It exceeds both, because the slot wait is random.
4. If the model has a concurrency limit, step 1 is also applied to that limit, and the longer wait counts.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import NamedTuple

from roost.cluster.decision import PlacementRequest
from roost.cluster.memory.pools import Holding
from roost.cluster.models.tiers import StorageTier
from roost.cluster.replica import ModelOrReplica, Replica, model_of
from roost.cluster.tracking.worker_memory import holding_of
from roost.cluster.view import ClusterView, WorkerEntry
from roost.cluster.worker_state import CatalogueModel, ModelStatus, ModelTiming, ReportDelta
from roost.scheduler.cost.demand import Demand, DemandSnapshot
from roost.scheduler.cost.grown_sizes import as_large_as_replicas
from roost.scheduler.cost.load_times import LoadEstimates, catalogue_entry
from roost.scheduler.cost.memory import HeldMemory
from roost.scheduler.cost.service_times import ServiceTimes
from roost.scheduler.cost.workloads import Workloads
from roost.scheduler.state.candidate import DEPENDS_ON_MODEL, FREE_SLOT, Candidate, Estimate
from roost.scheduler.state.occupancy import ahead_and_free, ahead_in_turns, count_blocked
from roost.scheduler.tuning.values import Tuning

_DISK = StorageTier.DISK  # cached: enum member lookup is slow
MAX_WAKE_S = 15.0  # a report does not tell a start from a wake, but only a start takes longer
NEVER_MEASURED = ModelTiming()
NO_TIMINGS: Mapping[ModelOrReplica, ModelTiming] = {}


class LearnedSnapshot(NamedTuple):
    """The scheduler's saved estimates of each model's service time, load time and request rate."""

    service_time_s: tuple[tuple[str, float], ...]
    load_time_s: tuple[tuple[str, float], ...]
    demand: DemandSnapshot


class _Load(NamedTuple):
    """The `seconds` until a model is ready. The other fields are as in `Estimate`."""

    seconds: float
    memory_s: float = 0.0
    fetch_s: float = 0.0
    tier: StorageTier | None = None

    def estimate(self, wait_s: float, ahead: int, *, is_loading: bool = False, guessed_s: float = 0.0) -> Estimate:
        """Return the estimate for a request that waits `wait_s` in all, for this load and for a slot."""
        return Estimate(
            wait_s,
            ahead,
            load_s=self.seconds,
            is_loading=is_loading,
            memory_s=self.memory_s,
            fetch_s=self.fetch_s,
            tier=self.tier,
            guessed_s=guessed_s,
        )


class WaitEstimator:
    """Estimates how long a request would wait on a worker, from request rates and the service and load times that workers report.

    The callback `ready_on(model)` returns the model's loaded replicas.
    """

    def __init__(self, view: ClusterView, ready_on: Callable[[str], Mapping[str, Candidate]], tuning: Tuning) -> None:
        self._ready_on = ready_on
        self._tuning = tuning
        self._view = view
        self.demand = Demand(tuning.demand_window_s, tuning=tuning)
        self.services = ServiceTimes(tuning)
        self.workloads = Workloads(tuning, self.runs_locally)
        self.loads = LoadEstimates(view, ready_on, self.size_bytes, tuning)

    def runs_locally(self, model: str) -> bool:
        """Return whether a model computes on its worker's own hardware, unlike an external server's or a simulated one."""
        known = self._view.model(model)
        return known is not None and known.size_bytes > 0 and not known.is_simulated

    # --- learning from reports ---

    def learn(self, before: WorkerEntry | None, after: WorkerEntry | None, delta: ReportDelta | None = None) -> None:
        """Update the service and load time estimates from a worker's report.

        `before` is None for a new worker, and `after` for a removed one. `delta` lists the timings that may have changed.
        """
        if before is not None and after is not None and bool(before.state.pools) != bool(after.state.pools):
            self.learn(before, None)  # its measurements belong to another kind of worker now
            before, delta = None, None
        old = NO_TIMINGS if before is None else before.state.timings
        new = NO_TIMINGS if after is None else after.state.timings
        changed = _changed_timings(old, new, delta)
        if not changed:
            return
        models = [name for name in changed if isinstance(name, str)]  # a further replica has only speeds of its own
        self.services.learn(models, old, new)
        self.workloads.learn(changed, None if before is None else before.state, None if after is None else after.state)
        for model in models:
            load_s = new.get(model, NEVER_MEASURED).load_time_s
            if load_s and load_s != old.get(model, NEVER_MEASURED).load_time_s:
                self.loads.record(model, load_s)
                self._follow_load_times()

    def _follow_load_times(self) -> None:
        """Update the demand window, which is a multiple of the mean load time."""
        self.demand.set_window(self.loads.duration_s(self._tuning.demand_window_loads, self._tuning.demand_window_s))

    def snapshot(self) -> LearnedSnapshot:
        return LearnedSnapshot(tuple(self.services.by_model.items()), tuple(self.loads.by_model.items()), self.demand.snapshot())

    def restore(self, snapshot: LearnedSnapshot) -> None:
        """Replace the estimated service times, load times and request rates with those of a snapshot."""
        self.services.restore(snapshot.service_time_s)
        self.loads.restore(snapshot.load_time_s)
        self._follow_load_times()
        self.demand.restore(snapshot.demand)

    # --- the wait for a model that is ready ---

    def of(self, candidate: Candidate, request: PlacementRequest, now: float) -> Estimate:
        """Estimate how long the request would wait before it starts, if it were sent to the worker `candidate` now."""
        model = request.model
        if model not in candidate.ready:
            if model in candidate.loading or model in candidate.reserved.by_model:
                return self._behind_load(candidate, request, now)
            return self._with_cold_start(candidate, request, now)
        base = self._base(candidate)
        if base is FREE_SLOT:  # at any priority
            return base
        if request.priority or base is DEPENDS_ON_MODEL:
            return self._of_ready(candidate, request)
        return base

    def _of_ready(self, candidate: Candidate, request: PlacementRequest) -> Estimate:
        status = candidate.state.models[request.model]
        if status.overdue_s:
            estimate = self._for_slot(candidate, request, status)
            return replace(estimate, wait_s=estimate.wait_s + status.overdue_s, guessed_s=status.overdue_s)
        own_requests = status.in_flight + status.queued + candidate.reserved.by_model.get(request.model, 0)
        has_free_slot = candidate.state.busy_slots > 0 and candidate.outstanding < candidate.state.slots  # none busy may mean not reported
        if has_free_slot and own_requests < status.max_parallel:
            return FREE_SLOT
        return self._for_slot(candidate, request, status)

    def _for_slot(self, candidate: Candidate, request: PlacementRequest, status: ModelStatus) -> Estimate:
        """Estimate the wait for one of the worker's slots, and for one of the model's own if it may use only some."""
        model = request.model
        ahead, free = ahead_and_free(candidate, request.priority)
        # Requests that wait for a load, or for another model at its limit, take no free slot.
        competing = max(ahead - count_blocked(candidate), min(status.queued, ahead))
        waiting = competing - free
        round_size = _round_size(candidate)
        if waiting > round_size and not _has_more_urgent(candidate, request.priority):
            # The worker's models take turns, so the request passes most of another model's backlog.
            waiting = int(min(waiting, max(round_size, ahead_in_turns(candidate, model))))
        wait_s = self._slot_wait_s(candidate, model, waiting + 1)
        if not 0 < status.max_parallel < candidate.state.slots:
            return FREE_SLOT if waiting < 0 else Estimate(wait_s, ahead=waiting)
        own_waiting = _waiting_for_own_slots(candidate, request, status, ahead)
        own_wait_s = (own_waiting + 1) * self.model_service_s(candidate, model) / status.max_parallel
        return Estimate(max(wait_s, own_wait_s), ahead=max(0, waiting, own_waiting))

    def ready_wait_s(self, candidate: Candidate, request: PlacementRequest) -> float:
        """Quickly estimate how long a default-priority request would wait on a worker that already has its model loaded."""
        base = self._base(candidate)
        return base.wait_s if base.wait_s >= 0 else self._of_ready(candidate, request).wait_s

    def base_wait_s(self, candidate: Candidate) -> float | None:
        """Return how long a default-priority request would queue on this worker. Return None if the wait differs from model to model."""
        base = self._base(candidate)
        return None if base is DEPENDS_ON_MODEL else base.wait_s

    def _base(self, candidate: Candidate) -> Estimate:
        return candidate.base_estimate or candidate.cache_base_estimate(self._base_estimate(candidate))

    def _base_estimate(self, candidate: Candidate) -> Estimate:
        """Estimate how long a default-priority request would queue on this worker. Return DEPENDS_ON_MODEL if that varies by model."""
        slots = candidate.state.slots
        if candidate.has_limits or candidate.has_overdue:
            return DEPENDS_ON_MODEL
        ahead, free = ahead_and_free(candidate, 0)
        waiting = ahead - free
        if waiting < 0:
            return FREE_SLOT
        if waiting > _round_size(candidate):
            return DEPENDS_ON_MODEL
        if candidate.is_loading and count_blocked(candidate):  # without concurrency limits, only a load blocks requests
            return DEPENDS_ON_MODEL
        service_s = candidate.service_time_s
        if service_s is None:
            service_s = candidate.cache_service_time(self._mean_service_s(candidate))
        if not service_s:
            return DEPENDS_ON_MODEL
        return Estimate((waiting + 1) * service_s / slots, ahead=waiting)

    # --- the wait for a load ---

    def _behind_load(self, candidate: Candidate, request: PlacementRequest, now: float) -> Estimate:
        """Estimate the request's wait on a worker that is already loading its model, or is about to."""
        model = request.model
        status = candidate.state.models.get(model)
        ahead, free = ahead_and_free(candidate, request.priority)
        concurrency = candidate.state.slots
        same_load = candidate.reserved.by_model.get(model, 0)
        if status is None:
            load = self._new_load(candidate, model, now)
        else:
            load = _Load(self._remaining_load_s(candidate, status, now))
            concurrency = min(concurrency, status.max_parallel or concurrency)
            same_load += status.queued
            if model in candidate.fetching:  # `ahead` leaves out the requests that wait for a download
                ahead += status.queued
        same_load = min(ahead, same_load)

        # The requests that wait for the same load start first, `concurrency` at a time.
        wait_s = load.seconds + self._slot_wait_s(candidate, model, same_load + 1 - concurrency, concurrency)
        # Meanwhile the other models' requests must free a slot.
        wait_s = self._with_slot_wait_s(candidate, model, wait_s, releases=ahead - same_load + 1 - free)
        # Neither can be faster than the worker gets through all of them.
        wait_s = max(wait_s, self._slot_wait_s(candidate, model, ahead + 1 - free))

        # A worker reports a model's slots only with its load, so until then the queueing is a guess.
        guessed_s = wait_s - load.seconds if status is None else status.overdue_s
        return load.estimate(wait_s, max(0, ahead - free), is_loading=status is not None, guessed_s=guessed_s)

    def _with_cold_start(self, candidate: Candidate, request: PlacementRequest, now: float) -> Estimate:
        """Estimate the request's wait if it caused a load on this worker."""
        load = self._new_load(candidate, request.model, now)
        base = self._base(candidate)
        if base is FREE_SLOT:
            return load.estimate(load.seconds, ahead=0)
        if request.priority or base is DEPENDS_ON_MODEL:
            ahead, free = ahead_and_free(candidate, request.priority)
            wait_s = self._with_slot_wait_s(candidate, request.model, load.seconds, releases=ahead + 1 - free)
            return load.estimate(wait_s, max(0, ahead - free))
        releases = base.ahead + 1
        return load.estimate(_expected_max_s(load.seconds, base.wait_s / releases, releases), base.ahead)

    def _new_load(self, candidate: Candidate, model: str, now: float) -> _Load:
        """Estimate a load that the worker has not begun."""
        memory_s = self._memory_s(candidate, model, now)
        tier = self.loads.tier(candidate, model)
        if tier is _DISK:
            return _Load(self.loads.disk_load_s(candidate, model) + memory_s, memory_s)
        if tier is StorageTier.ASLEEP:
            memory_s = max(memory_s, _start_beside_s(candidate, model, now))
        fetch_s = self.loads.fetch_s(candidate, model, tier)
        memory_s = max(0.0, memory_s - fetch_s)  # a fetch needs no memory, so it overlaps that wait
        return _Load(self.loads.full_load_s(candidate, model) + memory_s, memory_s, fetch_s, tier)

    def _remaining_load_s(self, candidate: Candidate, status: ModelStatus, now: float) -> float:
        if status.ready_in_s:
            return max(0.0, status.ready_in_s - candidate.entry.age_s(now))
        return self.loads.full_load_s(candidate, status.name)

    def _with_slot_wait_s(self, candidate: Candidate, model: str, ready_s: float, *, releases: int) -> float:
        """Return when a model is ready, which takes `ready_s`, and `releases` requests have freed their slots too."""
        if releases <= 0:
            return ready_s
        return _expected_max_s(ready_s, self._slot_wait_s(candidate, model, 1), releases)

    # --- service times ---

    def model_service_s(self, candidate: Candidate, model: str) -> float:
        """Return the mean run time of one request for the model on the worker: as measured, else the mean of all models, else a default."""
        services = self.services
        service_s = services.pooled_s(model) if services.undersampled else services.by_model.get(model)
        if service_s and model in self.workloads.typical:
            return service_s * self.workloads.slowness(candidate.state, model)
        return service_s or services.mean_s or self._tuning.default_service_s

    def _slot_wait_s(self, candidate: Candidate, model: str, releases: int, concurrency: int = 0) -> float:
        """Estimate the seconds until a given number of requests (`releases`) finish on the worker and free their slots.

        `concurrency` is how many requests run at once; 0 means the worker's slot count.
        """
        return releases * self.mixed_service_s(candidate, model) / (concurrency or candidate.state.slots) if releases > 0 else 0.0

    def mixed_service_s(self, candidate: Candidate, model: str) -> float:
        """Return the mean run time of one request on the worker, across its models. If it has no data, return the run time for `model`."""
        service_s = candidate.service_time_s
        if service_s is None:
            service_s = candidate.cache_service_time(self._mean_service_s(candidate))
        return service_s or self.model_service_s(candidate, model)

    def _mean_service_s(self, candidate: Candidate) -> float:
        """Return the mean run time of the worker's running and queued requests. If idle, average the models it has timed; 0.0 if none."""
        requests, total_s, model_service_s = 0, 0.0, self.model_service_s
        for status in candidate.statuses:
            if weight := status.in_flight + status.queued:
                requests += weight
                total_s += weight * model_service_s(candidate.record_of(status.replica), status.name)
        if requests:
            return total_s / requests
        measured = [model_service_s(candidate, model_of(name)) for name, timing in candidate.state.timings.items() if timing.service_time_s]
        return math.fsum(measured) / len(measured) if measured else 0.0

    @property
    def is_service_known(self) -> bool:
        """Whether any worker has measured a service time yet."""
        return bool(self.services.by_model)

    def certain_wait_s(self, estimate: Estimate) -> float:
        """Return a cautious estimate of a request's wait, so that deadline checks do not reject requests on a guess.

        Queueing time is left out until a request duration has been measured. The time for a model download that has not started is left out
        too: otherwise every request might be rejected, and the download would never start.
        """
        return (estimate.wait_s if self.is_service_known else estimate.load_s or 0.0) - estimate.fetch_s - estimate.guessed_s

    # --- memory ---

    def _memory_s(self, candidate: Candidate, model: str, now: float) -> float:
        """Return the seconds until the worker has enough free memory to load the model."""
        worker = candidate.host
        known = catalogue_entry(self._view, worker, model)
        if known is None or not known.size_bytes or not worker.state.memory_capacity_bytes:
            return 0.0
        held = worker.held_memory or worker.cache_held_memory(self._held_memory(worker, model))
        after_report_s = held.seconds_until(_holding_on(candidate, model, known))
        return max(0.0, after_report_s - worker.entry.age_s(now))

    def _held_memory(self, worker: Candidate, model: str) -> HeldMemory:
        return HeldMemory(
            worker.state,
            worker.statuses,
            holding_for=lambda replica: self.holding_for(worker, replica),
            load_s=lambda status: status.ready_in_s or self.loads.full_load_s(worker.record_of(status.replica), status.name),
            service_s=self.mixed_service_s(worker, model),
            fetching=worker.fetching,
        )

    def holding(self, candidate: Candidate, model: str) -> Holding:
        """Return the host and GPU memory that the model would use on the worker; zero if unknown."""
        known = catalogue_entry(self._view, candidate, model)
        if known is None:
            return Holding(0)
        wanted = _holding_on(candidate, model, known)
        return as_large_as_replicas(wanted, candidate, known.name, self._ready_on(known.name)) if known.is_auto_sized else wanted

    def holding_for(self, worker: Candidate, replica: Replica) -> Holding:
        """Return `holding` for any replica of the worker."""
        return self.holding(worker.record_of(replica), replica.model)

    def size_bytes(self, candidate: Candidate, model: str) -> int:
        """Return the memory that the model would use on the worker; 0 if unknown."""
        known = catalogue_entry(self._view, candidate, model)
        if known is None:
            return 0
        return self.holding(candidate, model).size_bytes if known.is_auto_sized else known.size_bytes


def _changed_timings(
    old: Mapping[ModelOrReplica, ModelTiming], new: Mapping[ModelOrReplica, ModelTiming], delta: ReportDelta | None
) -> list[ModelOrReplica]:
    """Return the names whose timings differ between 2 reports. Without a `delta`, all are compared."""
    if delta is None and old == new:
        return []
    names = {*old, *new} if delta is None else delta.changed_timings
    return [name for name in names if old.get(name) != new.get(name)]


def _waiting_for_own_slots(candidate: Candidate, request: PlacementRequest, status: ModelStatus, ahead: int) -> int:
    """Count the requests that wait before this one for the slots that its model may use. Free slots make the count negative."""
    reserved = candidate.reserved
    on_their_way = reserved.by_model.get(request.model, 0)
    # Less urgent requests that were sent earlier arrive first, and take free slots.
    less_urgent = min(reserved.count - reserved.at_or_above(request.priority), on_their_way)
    free = max(0, status.max_parallel - status.in_flight - less_urgent)
    return min(status.queued + on_their_way, ahead) - free


def _holding_on(candidate: Candidate, model: str, known: CatalogueModel) -> Holding:
    """Return the host and GPU memory that the candidate's replica needs. A sleeper wakes on its former GPUs, unless it can move."""
    worker = candidate.host
    if known.footprint is None or not worker.state.pools:
        return Holding(known.size_bytes)
    replica = candidate.replica_of(model)
    stored = worker.state.stored.get(replica.key)
    former = None if stored is None or stored.sleeper.can_move else stored.footprint
    if former is not None and len(former.cards) == known.footprint.gpus:
        return holding_of(known).on(former.cards)
    return holding_of(known).avoiding(worker.sibling_cards(replica))


def _start_beside_s(candidate: Candidate, model: str, now: float) -> float:
    """Return the rest of a start on a sleeper's GPUs, which its wake must wait for. One that is overdue has lost its turn."""
    worker = candidate.host
    stored = worker.state.stored.get(candidate.replica_of(model).key)
    if stored is None or stored.footprint is None or stored.sleeper.can_move:
        return 0.0
    cards = set(stored.footprint.cards)
    beside = [each for each in worker.loading_into_memory() if each.footprint is not None and not cards.isdisjoint(each.footprint.cards)]
    left_s = max([each.ready_in_s for each in beside if not each.overdue_s], default=0.0) - worker.entry.age_s(now)
    return left_s if left_s > MAX_WAKE_S else 0.0


def _round_size(candidate: Candidate) -> float:
    """Return the length of a worker's queue beyond which a request's place in it depends on its model."""
    return candidate.state.slots + len(candidate.ready) if len(candidate.ready) > 1 else math.inf


def _has_more_urgent(candidate: Candidate, priority: int) -> bool:
    return any(candidate.state.queue_by_priority[priority + 1 :])


def _expected_max_s(load_s: float, interval_s: float, releases: int) -> float:
    """Estimate the seconds until a request has both its model loaded and a free slot. The two waits overlap.

    The load takes `load_s`. `releases` is how many requests must finish to free a slot, and `interval_s` is the mean time between
    completions.
    """
    left_s = load_s - (releases - 1) * interval_s  # load time left when the last interval begins
    return load_s + interval_s * math.exp(-left_s / interval_s) if left_s > 0 else releases * interval_s
