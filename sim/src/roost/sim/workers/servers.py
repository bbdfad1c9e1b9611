"""Carry out a simulated worker's loads, stops, sleeps, parkings and wakes, as `roost.worker.hosting` does. Its core decides on them."""

from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from roost.cluster.errors import ModelLoadFailed
from roost.cluster.memory.pools import Footprint, Holding
from roost.sim.event_queue import EventQueue
from roost.sim.workers.cards import CardTurns
from roost.sim.workers.machine import Done, SimMachine, SimProcess
from roost.sim.workers.storage import Storage
from roost.worker.core.cache.residency import Parking, Residency, Stage
from roost.worker.core.cache.sleep import MAX_MEASURE_S, MEASURE_S
from roost.worker.core.worker_core import WorkerCore

REVIEW_S: Final = 1.0  # as often as a real worker looks for sleepers to park


class Start(NamedTuple):
    """How long a server's start takes, and whether it then fails."""

    seconds: float
    fails: bool


class SimServers:
    """The servers of one run of a worker. It calls `apply` with each change to the core, which must be ignored after a crash."""

    def __init__(
        self, core: WorkerCore, storage: Storage, event_queue: EventQueue, start_of: Callable[[str], Start], apply: Callable[[Done], None]
    ) -> None:
        self.loads = self.wakes = self.failed_loads = 0  # wakes also count as loads
        self._core = core
        self._weights = storage.weights
        self._event_queue = event_queue
        self._start_of = start_of
        self._apply = apply
        self._turns = CardTurns()
        self._machine = None if storage.sleep is None else SimMachine(storage.sleep, event_queue)
        self._servers: dict[Residency, SimProcess] = {}  # those that can sleep
        self._is_review_due = False

    def load(self, residency: Residency) -> None:
        """Start or wake a server."""
        step = self._start if residency.awake is None else self._wake
        self._turns.run(residency, residency.cards, partial(step, residency), is_shared=residency.awake is not None)

    def close(self, residency: Residency) -> None:
        """Stop a server, or put it to sleep if the core has planned that."""
        machine, server = self._machine, self._servers.get(residency)
        if machine is not None and server is not None and residency.awake is not None:
            step = partial(self._rest, residency, partial(machine.sleep, server))
            self._turns.run(residency, residency.cards, step, is_shared=True)
            return
        self._turns.stop(residency)
        if machine is None or server is None:
            self._core.lifecycle.closed(residency, self._event_queue.now)
        else:
            self._turns.run(residency, residency.cards, partial(self._stop, residency, machine), is_shared=server.is_asleep)

    def park(self, residency: Residency) -> None:
        """Move a sleeper's residue to RAM."""
        if self._machine is not None:
            step = partial(self._rest, residency, partial(self._machine.park, self._servers[residency]))
            self._turns.run(residency, residency.cards, step, is_shared=True)

    def adopt(self, residency: Residency) -> None:
        """Give a model that is loaded from the beginning its server."""
        self._launch(residency)
        self._plan_sleep(residency)

    def _launch(self, residency: Residency) -> None:
        machine, held = self._machine, residency.footprint
        if machine is None or held is None or not held.gpus or (self._weights is not None and residency.model not in self._weights):
            return
        weights_bytes = sum(held.gpu_sizes) if self._weights is None else self._weights[residency.model]
        self._servers[residency] = machine.start(weights_bytes)

    def _plan_sleep(self, residency: Residency) -> None:
        """Tell the core what a server that has started would keep while asleep."""
        if (machine := self._machine) is None or residency not in self._servers:
            return
        residency.asleep = self._asleep(residency, machine, is_parked=False)
        residency.keeps_ram = True
        residency.parking = Parking(machine.mode.moves) if machine.mode.parks and len(residency.cards) == 1 else None
        if machine.mode.writes_weights:
            self._after(MEASURE_S, partial(self._write_when_due, residency, machine))

    # --- the steps ---

    def _start(self, residency: Residency, end_turn: Done) -> None:
        if residency.stage is not Stage.LOADING:
            end_turn()
            return
        residency.load_started_at = self._event_queue.now
        start = self._start_of(residency.model)
        self._launch(residency)
        self._after(start.seconds, partial(self._failed if start.fails else self._ready, residency), end_turn)

    def _wake(self, residency: Residency, end_turn: Done) -> None:
        if self._machine is None or residency.stage is not Stage.LOADING:
            end_turn()
            return
        residency.load_started_at = self._event_queue.now
        self._machine.wake(self._servers[residency], partial(self._after, 0.0, partial(self._ready, residency), end_turn))

    def _ready(self, residency: Residency) -> None:
        if residency.stage is Stage.LOADING:
            self.loads += 1
            self.wakes += residency.awake is not None
            if residency.awake is None:
                self._plan_sleep(residency)
            self._core.lifecycle.loaded(residency, self._core.catalogue.get(residency.model).max_parallel, self._event_queue.now)
            self._review_soon()

    def _failed(self, residency: Residency) -> None:
        if residency.stage is Stage.LOADING:
            self.failed_loads += 1
            self._forget(residency)
            self._core.lifecycle.failed(residency, ModelLoadFailed(residency.model, "its source is broken"), self._event_queue.now)

    def _stop(self, residency: Residency, machine: SimMachine, end_turn: Done) -> None:
        def stopped() -> None:
            self._forget(residency)
            self._core.lifecycle.closed(residency, self._event_queue.now)

        self._after(machine.mode.physics.stop_s, stopped, end_turn)

    def _forget(self, residency: Residency) -> None:
        if self._machine is not None and residency in self._servers:
            self._machine.stop(self._servers.pop(residency))

    def _rest(self, residency: Residency, step: Callable[[Done], None], end_turn: Done) -> None:
        step(partial(self._after, 0.0, partial(self._rested, residency), end_turn))

    def _rested(self, residency: Residency) -> None:
        if self._machine is not None and residency.stage is Stage.CLOSING and residency.awake is not None:
            self._measure(residency, self._machine)
            kept = self._asleep(residency, self._machine, is_parked=self._servers[residency].is_parked)
            self._core.lifecycle.slept(residency, kept, self._event_queue.now)
            self._after(MEASURE_S, partial(self._follow, residency, self._machine, (residency.wakes, residency.is_parked), MEASURE_S))
            self._review_soon()

    def _asleep(self, residency: Residency, machine: SimMachine, *, is_parked: bool) -> Holding:
        awake = (residency.awake or residency.holding).footprint
        gpu_bytes = 0 if is_parked or awake is None else min(machine.mode.physics.residue_bytes, awake.gpu_bytes)
        host_bytes, cards = machine.host_bytes(self._servers[residency], is_saved=True, is_parked=is_parked), residency.cards
        return Holding(host_bytes + len(cards) * gpu_bytes, Footprint(len(cards), gpu_bytes, host_bytes, cards))

    # --- what a worker does by the clock ---

    def _write_when_due(self, residency: Residency, machine: SimMachine) -> None:
        if (server := self._servers.get(residency)) is None or server.is_saved:
            return
        if residency.stage is Stage.READY and self._core.cache.sleepers.should_write_early(residency, self._core.catalogue):
            machine.write(server)
        else:
            self._event_queue.at(self._event_queue.now + MEASURE_S, lambda _: self._write_when_due(residency, machine), None)

    def _follow(self, residency: Residency, machine: SimMachine, state: tuple[int, bool], pause_s: float) -> None:
        """Measure a sleeper less and less often, while it stays in one `state`."""
        if residency.stage is not Stage.ASLEEP or state != (residency.wakes, residency.is_parked):
            return
        before_bytes = residency.cached_bytes
        self._measure(residency, machine)
        if residency.cached_bytes != before_bytes:
            self._core.lifecycle.measured(residency, 0, 0, self._event_queue.now)
        if residency.cached_bytes:
            pause_s = min(2 * pause_s, MAX_MEASURE_S)
            self._after(pause_s, partial(self._follow, residency, machine, state, pause_s))

    def _measure(self, residency: Residency, machine: SimMachine) -> None:
        if machine.mode.writes_weights:
            server = self._servers[residency]
            residency.file_bytes, residency.cached_bytes = server.weights_bytes, machine.cached_bytes(server)

    def _review_soon(self) -> None:
        if self._machine is not None and self._machine.mode.parks and not self._is_review_due:
            self._is_review_due = True
            self._after(REVIEW_S, self._review)

    def _review(self) -> None:
        self._is_review_due = False
        self._core.lifecycle.park_unlikely(self._event_queue.now)

    def _after(self, seconds: float, change: Done, end_turn: Done = lambda: None) -> None:
        def due(_: None) -> None:
            self._apply(change)
            end_turn()

        self._event_queue.at(self._event_queue.now + seconds, due, None)
