"""Drive the real `WorkerCore` in virtual time.

Like the runtime in `roost.worker`, this passes events to the core and performs its effects, but with scheduled events instead of tasks.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from roost.cluster.catalogue import Catalogue, ModelSpec
from roost.cluster.errors import ModelInUse, ModelLoadFailed, RoostError
from roost.cluster.victims import BY_ITS_OWN_ORDER, Victims
from roost.cluster.worker_state import CatalogueModel, DecisionOutcome, ModelFailure, WorkerState
from roost.placement.effects import Errand, LoadEffect, RerouteEffect
from roost.sim.event_queue import EventQueue
from roost.sim.load.request import SimRequest
from roost.sim.workers.durations import Work
from roost.worker.core.cache.residency import Residency, Stage
from roost.worker.core.effects import Close, Effect, Grant, Ready, Reject, ReportChange, StartLoad
from roost.worker.core.jobs import Holder
from roost.worker.core.outcomes import Outcomes
from roost.worker.core.reports import ReportBuilder
from roost.worker.core.slots import Slots
from roost.worker.core.worker_core import Capacity, WorkerCore

WALL_OFFSET_S = 1_000.0  # keeps wall-clock timestamps positive during warm-up
UNBOUNDED = 1_000_000_000  # a queue capacity that no run reaches


FailsAfter = Callable[[str, float], float | None]
"""Given a model and a start time, returns the seconds until that load fails, or None if it succeeds."""


@dataclass(frozen=True, slots=True)
class Tier:
    """Multipliers for one worker's model load time and memory, relative to the common settings."""

    load_factor: float = 1.0
    memory_factor: float = 1.0


@dataclass(frozen=True, slots=True)
class WorkerBuild:
    """A simulated worker's configuration. `warm` names the models that are resident at startup."""

    capacity: Capacity
    warm: tuple[str, ...] = ()
    load_factor: float = 1.0

    def of(self, tier: Tier) -> WorkerBuild:
        """Return this configuration scaled by `tier`."""
        memory_bytes = round(self.capacity.memory_bytes * tier.memory_factor)
        return replace(self, capacity=replace(self.capacity, memory_bytes=memory_bytes), load_factor=tier.load_factor)


class SimWorker:
    """A simulated worker. It calls `ended` with each completed request, `rejected` with each request dropped from its queue, and `migrated`
    with the requests that must resume elsewhere.
    """

    def __init__(self, node_id: str, number: int, build: WorkerBuild, catalogue: Catalogue, work: Work, agenda: EventQueue) -> None:
        self.node_id = node_id
        self.number = number
        self.is_up = False
        self.lives = 0
        self.all_loads = 0  # across restarts
        self.all_evictions = 0
        self.busy_s = 0.0  # slot-seconds of work so far
        self.failed_loads = 0  # across restarts
        self.fails_after_s: FailsAfter = _never_fails
        self.ended: Callable[[SimRequest], None] = _nobody
        self.refused: Callable[[SimRequest, RoostError], None] = _nobody_cares
        self.handed_over: Callable[[Sequence[SimRequest]], None] = _nobody_goes_on
        self.on_change: list[Callable[[], None]] = []
        self.on_arrival: list[Callable[[], None]] = []  # called when a request finds its model ready, so only the load changed
        self._build = build
        self._catalogue = catalogue
        self._work = work
        self._agenda = agenda
        self._counted_at = 0.0
        self._tells_further = False
        self.boot()

    def boot(self) -> None:
        """Start the worker with a new epoch and only its warm models resident."""
        self.lives += 1
        self.is_up = True
        core = self.core = WorkerCore(self.node_id, self._catalogue, self._build.capacity, unmeasured_load_s=self._unmeasured_load_s)
        # outcomes for a second scheduler, which gets its own reports
        self.further = core.further_outcomes() if self._tells_further else Outcomes()
        self.flights: dict[Holder, SimRequest] = {}
        self._reports = ReportBuilder(core, epoch=self.lives)
        self._reports.address = f"{self.node_id}:8001"
        self._counted_at = self._agenda.now
        self._work.forget(self)
        self._warm(self._build.warm)

    def crash(self) -> Sequence[SimRequest]:
        """Crash the worker, and return the requests that it held, in arrival order."""
        self.count_busy()
        self.is_up = False
        lost = sorted(self.flights.values(), key=_number)
        self.flights = {}
        for flight in lost:
            if flight.job is not None and flight.job.granted_at is not None:
                self._work.broke_off(flight)
            flight.machine, flight.due_at, flight.has_state = None, -1.0, False
        return lost

    @property
    def outcomes(self) -> Outcomes:
        """The decision outcomes to report to the first scheduler in this epoch."""
        return self.core.outcomes

    @property
    def slots(self) -> Slots:
        return self.core.slots

    def also_tell(self) -> Outcomes:
        """Start tracking decision outcomes for a second scheduler, and return them."""
        if not self._tells_further:
            self._tells_further = True
            self.further = self.core.further_outcomes()
        return self.further

    def catalogue_models(self) -> tuple[CatalogueModel, ...]:
        """Return the models that this worker can load, as reported to schedulers."""
        return self.core.catalogue_models()

    def _unmeasured_load_s(self, spec: ModelSpec) -> float:
        return self._build.load_factor * self._work.expected_load_s(spec)

    @property
    def failing(self) -> Mapping[str, ModelFailure]:
        """See `ReportBuilder.failing`."""
        return self._reports.failing

    def next_report(self, *, has_catalogue: bool, outcomes: tuple[DecisionOutcome, ...], follows: int) -> WorkerState:
        """Build a state report for a receiver whose last report had sequence number `follows` (0: none)."""
        now = self._agenda.now
        return self._reports.next_report(now, now + WALL_OFFSET_S, None, has_catalogue=has_catalogue, outcomes=outcomes, follows=follows)

    # --- requests ---------------------------------------------------------------------------------

    def arrive(self, flight: SimRequest) -> None:
        """Admit a request. Raises NoCapacity, ModelTooLarge or UnknownModel."""
        now = self._agenda.now
        self.count_busy()
        try:
            job = self.core.arrive(flight, now, waited_s=now - flight.arrival_s)
        except RoostError:
            self._carry_out()
            raise
        flight.machine, flight.job = self, job
        self.flights[job] = flight
        self._carry_out()

    def leave(self, flight: SimRequest, *, is_ok: bool) -> None:
        """Remove a completed or cancelled request, and release its slot or queue position and its model."""
        job = flight.job
        if job is None or self.flights.pop(job, None) is None:
            return
        flight.machine, flight.due_at = None, -1.0
        self.count_busy()
        residency = job.lease.residency
        self.core.leave(job, self._agenda.now, is_ok=is_ok)
        if job.granted_at is not None:
            self._work.stopped(self, flight, residency)
        self._carry_out()

    def finish(self, flight: SimRequest) -> None:
        """Complete a request if its last token is due now. Outdated completion events are ignored."""
        if flight.machine is self and flight.due_at == self._agenda.now:
            self.leave(flight, is_ok=True)
            self.ended(flight)

    def count_busy(self) -> None:
        """Update `busy_s` to the current time. Call this before any event that may take or release slots."""
        now = self._agenda.now
        if self.is_up:
            self.busy_s += self.core.slots.busy * (now - self._counted_at)
        self._counted_at = now

    # --- models -----------------------------------------------------------------------------------

    def obey(self, errand: Errand) -> None:
        """Run a command from a scheduler."""
        if isinstance(errand, LoadEffect):
            self.preload(errand.model, errand.leaving)
        elif isinstance(errand, RerouteEffect):
            self.hand_on(errand.model, errand.requests)
        else:
            self.hand_over(errand.model)

    def preload(self, model: str, leaving: Victims = BY_ITS_OWN_ORDER) -> None:
        """Load a model without a request for it. Do nothing if the worker cannot."""
        if not self.is_up:
            return
        self.count_busy()
        try:
            self.core.preload(model, self._agenda.now, leaving=leaving)
        except RoostError:
            return
        self._carry_out()

    def hand_on(self, model: str, requests: int) -> None:
        """Re-route up to `requests` queued requests for the model to other workers."""
        if self.is_up:
            self.core.hand_on(model, requests, self._agenda.now)
            self._carry_out()

    def hand_over(self, model: str) -> None:
        """Migrate all of the model's requests to other workers, then unload it."""
        leaving = [flight for job, flight in self.flights.items() if job.lease.residency.name == model]
        for flight in leaving:
            if flight.job is not None and flight.job.granted_at is not None:
                self._work.broke_off(flight)
                flight.has_state = True
            self.leave(flight, is_ok=False)
        self.count_busy()
        with suppress(ModelInUse):
            self.core.unload(model, self._agenda.now)
        self._carry_out()
        self.handed_over(leaving)

    def _loaded(self, begun: tuple[WorkerCore, Residency]) -> None:
        core, residency = begun
        if not self.is_up or core is not self.core or residency.stage is not Stage.LOADING:
            return  # the worker restarted, or the load was cancelled
        self.count_busy()
        self.all_loads += 1
        core.loaded(residency, self._catalogue.get(residency.name).max_parallel, self._agenda.now)
        self._carry_out()

    def _load_failed(self, begun: tuple[WorkerCore, Residency]) -> None:
        core, residency = begun
        if not self.is_up or core is not self.core or residency.stage is not Stage.LOADING:
            return
        self.failed_loads += 1
        self.count_busy()
        core.failed(residency, ModelLoadFailed(residency.name, "its source is broken"), self._agenda.now)
        self._carry_out()

    # --- effects ----------------------------------------------------------------------------------

    def _carry_out(self) -> None:
        """Perform the core's effects until none is left. Unloading is instant and may produce more effects."""
        while effects := self.core.effects():
            for effect in effects:
                self._do(effect)

    def _do(self, effect: Effect) -> None:
        match effect:
            case ReportChange():
                for listener in self.on_arrival if effect.is_load_only else self.on_change:
                    listener()
            case Grant():
                self._work.started(self, self.flights[effect.job], effect.job.lease.residency)
            case StartLoad(residency):
                fails_after_s, now = self.fails_after_s(residency.name, self._agenda.now), self._agenda.now
                if fails_after_s is not None:
                    self._agenda.at(now + fails_after_s, self._load_failed, (self.core, residency))
                else:
                    load_s = self._build.load_factor * self._work.load_s(self._catalogue.get(residency.name))
                    self._agenda.at(now + load_s, self._loaded, (self.core, residency))
            case Close(residency, is_eviction):
                self.all_evictions += is_eviction
                self.core.closed(residency, self._agenda.now)
            case Reject(holder, error):
                self._lose(holder, error)
            case Ready():
                pass  # the scheduler learns of the load from reports

    def _lose(self, holder: Holder, error: RoostError) -> None:
        flight = self.flights.pop(holder, None)
        if flight is not None:
            flight.machine = None
            self.refused(flight, error)

    def _warm(self, names: Sequence[str]) -> None:
        """Make these models resident without recording load times or counters."""
        cache, now = self.core.cache, self._agenda.now
        for spec in map(self._catalogue.get, names):
            acquired = cache.acquire(spec.name, spec.memory_bytes, now)
            for effect in acquired.effects:
                if isinstance(effect, StartLoad):
                    cache.loaded(effect.residency, spec.max_parallel, now)
            cache.release(acquired.lease, now)

    def __repr__(self) -> str:
        return f"<SimWorker {self.node_id} epoch {self.lives}{'' if self.is_up else ' down'} {self.core!r}>"


def _number(flight: SimRequest) -> int:
    return flight.number


def _never_fails(_model: str, _now: float) -> None:
    return None


def _nobody(_flight: SimRequest) -> None:
    raise AssertionError("no listener is set for completed requests")


def _nobody_goes_on(_flights: Sequence[SimRequest]) -> None:
    raise AssertionError("no listener is set for migrated requests")


def _nobody_cares(_flight: SimRequest, _error: RoostError) -> None:
    raise AssertionError("no listener is set for rejected requests")
