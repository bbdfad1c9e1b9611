"""Inject faults into a running simulation, and sample the workers' load."""

from collections.abc import Callable, Iterable, Sequence

from roost.sim.event_queue import EventQueue
from roost.sim.faults import FailingLoads, Fault, SimFaultKind
from roost.sim.load.clients import Clients
from roost.sim.planes.base import SimPlane
from roost.sim.records import WorkerSample
from roost.sim.workers.worker import FailsAfter, SimWorker


class FaultInjector:
    """Applies a simulation's scheduled faults, each at its time, to the simulated workers, control plane and clients."""

    def __init__(
        self,
        event_queue: EventQueue,
        workers: Sequence[SimWorker],
        plane: SimPlane,
        clients: Clients,
        faults: Sequence[Fault],
        note: Callable[[str], None],
    ) -> None:
        self._event_queue = event_queue
        self._workers = workers
        self._plane = plane
        self._clients = clients
        self._faults = sorted(faults, key=lambda fault: fault.at_s)
        self._note = note

    def start(self) -> None:
        for fault in self._faults:
            self._event_queue.at(fault.at_s, self._apply, fault)

    def _apply(self, fault: Fault) -> None:
        names = ", ".join(self._workers[number].node_id for number in fault.workers)
        self._note(f"{names} {fault.kind.value}".strip())
        match fault.kind:
            case SimFaultKind.KILL_COORDINATOR:
                self._plane.crash_coordinator()
            case SimFaultKind.RESTART_COORDINATOR:
                self._plane.boot_coordinator()
            case SimFaultKind.KILL_WORKER:
                for number in fault.workers:
                    self._kill(number)
            case SimFaultKind.RESTART_WORKER:
                for number in fault.workers:
                    self._restart(number)
            case SimFaultKind.PART:
                self._clients.partition(fault.workers)
                self._plane.partition(frozenset(fault.workers))
            case SimFaultKind.HEAL:
                self._clients.heal(fault.workers)
                self._plane.heal(frozenset(fault.workers))

    def _kill(self, number: int) -> None:
        worker = self._workers[number]
        if worker.is_up:
            lost = worker.crash()
            self._plane.worker_crashed(number)
            self._clients.crashed(lost)

    def _restart(self, number: int) -> None:
        worker = self._workers[number]
        if not worker.is_up:
            worker.boot()
            self._plane.worker_booted(number)


class WorkerSampler:
    """Samples every simulated worker's queue depth and utilisation each `every_s` seconds (0: never)."""

    def __init__(self, event_queue: EventQueue, workers: Sequence[SimWorker], *, slots: int, every_s: float) -> None:
        self.samples: list[WorkerSample] = []
        self._event_queue = event_queue
        self._workers = workers
        self._slots = slots
        self._every_s = every_s
        self._busy_before = [0.0] * len(workers)
        self._until_s = 0.0
        self._is_over: Callable[[], bool] = lambda: False

    def start(self, until_s: float, is_over: Callable[[], bool]) -> None:
        """Start sampling the workers' utilisation, until simulated time `until_s`.

        If `until_s` is infinite, sampling stops when `is_over()` returns True.
        """
        self._until_s, self._is_over = until_s, is_over
        if self._every_s > 0:
            for worker in self._workers:
                worker.count_busy()
                self._busy_before[worker.number] = worker.busy_s
            self._event_queue.at(self._every_s, self._sample, None)

    def _sample(self, _: None) -> None:
        now = self._event_queue.now
        for worker in self._workers:
            worker.count_busy()
            before, self._busy_before[worker.number] = self._busy_before[worker.number], worker.busy_s
            share = (worker.busy_s - before) / (self._every_s * self._slots)
            depth, busy = (worker.slots.queue_depth, worker.slots.busy) if worker.is_up else (0, 0)
            self.samples.append(WorkerSample(now, worker.node_id, depth, busy, self._slots, min(1.0, max(0.0, share))))
        if now + self._every_s <= self._until_s and not (self._until_s == float("inf") and self._is_over()):
            self._event_queue.at(now + self._every_s, self._sample, None)


def inject_load_failures(workers: Sequence[SimWorker], failing_loads: Iterable[FailingLoads], models: Sequence[str]) -> None:
    """Configure the workers to fail these model loads, also after restarts. Raises ValueError for an unknown worker or model."""
    failing = tuple(failing_loads)
    for each in failing:
        if not 0 <= each.worker < len(workers):
            raise ValueError(f"failing_loads name worker {each.worker} but there are {len(workers)} workers, numbered from 0")
        if unknown := [model for model in each.models or () if not 0 <= model < len(models)]:
            raise ValueError(f"failing_loads name model {unknown[0]} but there are {len(models)} models, numbered from 0")
    numbers = {name: number for number, name in enumerate(models)}

    def fails_after_s(index: int) -> FailsAfter:
        return lambda model, now: next((each.after_s for each in failing if each.hits(index, numbers[model], now)), None)

    for index in {each.worker for each in failing}:
        workers[index].fails_after_s = fails_after_s(index)
