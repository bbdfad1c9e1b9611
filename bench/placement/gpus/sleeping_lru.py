"""The rival that puts an evicted server to sleep. It is `Lru` on the same machines as Roost, and may fill all their RAM.

- A request wakes its model's sleeper, and waits for that GPU instead of starting another server.
- A cold start goes to the GPU with the fewest weights. When RAM is full, the least recently used sleeper stops.
- Weights are written right after a start. All but each GPU's latest sleepers are parked, if the driver can.
"""

from dataclasses import dataclass
from functools import partial
from typing import Final

from gpus.lru import DRAIN_AFTER_S, Gpu, Lru, Replica
from gpus.machines import Machines
from gpus.traffic import Traffic
from roost.sim.batching.batch import BatchedRequest
from roost.sim.workers.cards import CardTurns
from roost.sim.workers.machine import Done, SimMachine, SimProcess

WAKE_DRAIN_AFTER_S: Final = 1.0  # that a sleeper's requests wait before busy models give way
UNPARKED: Final = 2  # sleepers on each GPU
MAX_RESIDUE_SHARE: Final = 0.3  # of a GPU, for sleepers that cannot be parked


@dataclass(eq=False)
class _Sleeper:
    """An evicted server. It `is_changing` until it has finished its requests and its sleep, and again while it is being parked."""

    model: int
    gpu: Gpu
    server: SimProcess
    used_at: float
    is_changing: bool = True
    is_parked: bool = False
    is_parking: bool = False


class SleepingLru(Lru):
    """One run of `traffic` on `count` GPUs."""

    def __init__(self, traffic: Traffic, count: int, machines: Machines) -> None:
        super().__init__(traffic, count, machines.physics)
        self._machine_of: dict[Gpu, SimMachine] = {}
        gpus = iter(self._gpus)
        for size in machines.split(count):
            machine = SimMachine(machines.mode(size, traffic.card_bytes), self._events)
            self._machine_of |= {next(gpus): machine for _ in range(size)}
        self._turns = {gpu: CardTurns() for gpu in self._gpus}
        self._sleepers: list[_Sleeper] = []
        self._servers: dict[Replica, SimProcess] = {}
        self._draining: dict[Replica, _Sleeper] = {}
        self._waking: dict[Replica, _Sleeper] = {}

    # --- where a model goes ---

    def _add_replica(self, model: int) -> None:
        now, waited_s = self._events.now, self._waited_s(model)
        own = [each for each in self._sleepers if each.model == model]
        options = self._options(model, may_drain=waited_s >= WAKE_DRAIN_AFTER_S) if own else []
        wakes = [(option, sleeper) for option in options for sleeper in own if self._can_wake(sleeper, option.gpu)]
        if wakes:
            replica, sleeper = min(
                wakes, key=lambda each: (self._is_starting(each[0].gpu), each[0].rank(now), each[1].gpu is not each[0].gpu)
            )
            self._sleepers.remove(sleeper)
            self._waking[replica] = sleeper
            self._place(replica)
        elif not own or self._replicas[model] or waited_s > DRAIN_AFTER_S:
            options = self._options(model, may_drain=waited_s > DRAIN_AFTER_S)
            if starts := [each for each in options if all(sleeper.gpu is not each.gpu for sleeper in own)]:
                self._place(min(starts, key=lambda each: (each.rank(now)[0], self._weights_gb(each.gpu), each.rank(now))))

    def _can_wake(self, sleeper: _Sleeper, gpu: Gpu) -> bool:
        machine = self._machine_of[gpu]
        can_move = machine.mode.moves and sleeper.is_parked and machine is self._machine_of[sleeper.gpu]
        return not sleeper.is_changing and (sleeper.gpu is gpu or can_move)

    def _is_starting(self, gpu: Gpu) -> bool:
        return any(each.batch is None and each not in self._waking for each in gpu.replicas)

    def _weights_gb(self, gpu: Gpu) -> float:
        models = [each.model for each in gpu.replicas] + [each.model for each in self._sleepers if each.gpu is gpu]
        return sum([self._traffic.models[model].weights_gb for model in models])

    def _victims(self, gpu: Gpu, size_bytes: int, may_drain: bool) -> list[Replica] | None:  # noqa: FBT001
        """Without parking, further idle models go if that leaves space for the sleepers."""
        victims = super()._victims(gpu, size_bytes, may_drain)
        if victims is None or self._machine_of[gpu].mode.parks:
            return victims
        residue_bytes = min((len(self._unparked(gpu)) + len(victims)) * self._physics.residue_bytes, MAX_RESIDUE_SHARE * gpu.size_bytes)
        return super()._victims(gpu, size_bytes + round(residue_bytes), any(each.requests for each in victims)) or victims

    def _unparked(self, gpu: Gpu) -> list[_Sleeper]:
        return sorted([each for each in self._sleepers if each.gpu is gpu and not each.is_parked], key=lambda each: each.used_at)

    # --- the steps of a swap ---

    def _place(self, replica: Replica) -> None:
        for victim in replica.victims:
            self._draining[victim] = _Sleeper(victim.model, victim.gpu, self._servers.pop(victim), victim.used_at)
            self._sleepers.append(self._draining[victim])
        super()._place(replica)

    def _start_loads(self) -> None:
        for victim in [each for each in self._draining if not each.requests]:
            sleeper = self._draining.pop(victim)
            self._change(sleeper, partial(self._machine_of[sleeper.gpu].sleep, sleeper.server))
        for replica in self._unstarted.copy():
            if replica in self._unstarted and self._make_space(replica.gpu):
                self._unstarted.remove(replica)
                self._turns[replica.gpu].run(replica, (0,), partial(self._load, replica), is_shared=replica in self._waking)

    def _make_space(self, gpu: Gpu) -> bool:
        """Park or stop the sleepers that are in the way of a GPU's replicas. Return whether those fit now."""
        unparked = self._unparked(gpu)
        if any(each.is_changing and not each.is_parking for each in unparked):
            return False
        fitting = (gpu.size_bytes - sum([each.size_bytes for each in gpu.replicas])) // self._physics.residue_bytes
        for sleeper in unparked[: max(0, len(unparked) - fitting)]:
            if self._machine_of[gpu].mode.parks:
                self._park(sleeper)
            else:
                self._stop(sleeper)
        return len(self._unparked(gpu)) <= fitting

    def _load(self, replica: Replica, end_turn: Done) -> None:
        def ready() -> None:
            end_turn()
            self._waking.pop(replica, None)
            if machine.mode.writes_weights:
                machine.write(self._servers[replica])
            self._ready(replica)
            for sleeper in self._unparked(replica.gpu)[:-UNPARKED] if machine.mode.parks else ():
                self._park(sleeper)

        machine, model = self._machine_of[replica.gpu], self._traffic.models[replica.model]
        self._loads += 1
        if (sleeper := self._waking.get(replica)) is not None:
            self._servers[replica] = sleeper.server
            machine.wake(sleeper.server, ready)
        else:
            self._servers[replica] = machine.start(model.weights_bytes)
            self._events.at(self._events.now + self._physics.load_s(model.weights_bytes), lambda _: ready(), None)
            self._free_ram(machine)

    def _park(self, sleeper: _Sleeper) -> None:
        if not sleeper.is_changing and sleeper in self._sleepers:
            sleeper.is_changing = sleeper.is_parking = True
            self._change(sleeper, partial(self._machine_of[sleeper.gpu].park, sleeper.server))

    def _change(self, sleeper: _Sleeper, step: partial[None]) -> None:
        def done(end_turn: Done) -> None:
            sleeper.is_changing, sleeper.is_parked, sleeper.is_parking = False, sleeper.is_parking, False
            end_turn()
            self._free_ram(self._machine_of[sleeper.gpu])
            self._start_loads()
            self._serve_absent()

        self._turns[sleeper.gpu].run(sleeper, (0,), lambda end_turn: step(partial(done, end_turn)), is_shared=True)

    def _free_ram(self, machine: SimMachine) -> None:
        stoppable = [each for each in self._sleepers if self._machine_of[each.gpu] is machine and not each.is_changing]
        for sleeper in sorted(stoppable, key=lambda each: (not self._replicas[each.model], each.used_at)):
            if machine.used_bytes + self._physics.system_bytes <= machine.mode.ram_bytes:
                break
            self._stop(sleeper)

    def _stop(self, sleeper: _Sleeper) -> None:
        self._sleepers.remove(sleeper)
        self._machine_of[sleeper.gpu].stop(sleeper.server)

    def _finish(self, replica: Replica, request: BatchedRequest) -> None:
        super()._finish(replica, request)
        if replica in self._draining:
            self._start_loads()
