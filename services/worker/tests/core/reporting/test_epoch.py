"""Worker epochs in virtual time, when the wall clock is set back or two running workers share a name."""

import random
from dataclasses import dataclass, field

import pytest
from hypothesis import given
from hypothesis import strategies as st

from roost.cluster.view import ClusterView
from roost.cluster.worker_state import Liveness, WorkerState
from roost.worker.core.reporting.epoch import MAX_EPOCH_RAISES, Epoch

HOUR_NS = 3600 * 10**9


def test_a_worker_raises_its_epoch_above_a_conflicting_future_epoch() -> None:
    epoch_state = Epoch(epoch=9 * HOUR_NS)
    assert epoch_state.raise_above(10 * HOUR_NS, now_ns=9 * HOUR_NS + 5)
    assert epoch_state.epoch == 10 * HOUR_NS + 1


def test_a_worker_does_not_raise_its_epoch_above_one_that_started_after_it() -> None:
    epoch_state = Epoch(epoch=9 * HOUR_NS)
    assert not epoch_state.raise_above(10 * HOUR_NS, now_ns=11 * HOUR_NS)
    assert epoch_state.epoch == 9 * HOUR_NS


@given(st.integers(1, 2**62), st.lists(st.tuples(st.integers(0, 2**62), st.integers(0, 2**62)), max_size=10))
def test_an_epoch_never_decreases_and_is_raised_a_bounded_number_of_times(epoch: int, rejected_with: list[tuple[int, int]]) -> None:
    epoch_state, known = Epoch(epoch), epoch
    for known_epoch, now_ns in rejected_with:
        was_raised = epoch_state.raise_above(known_epoch, now_ns)
        assert epoch_state.epoch == (known_epoch + 1 if was_raised else known)
        assert epoch_state.epoch >= known
        known = epoch_state.epoch
    assert epoch_state.raises <= MAX_EPOCH_RAISES


@dataclass
class Machine:
    """A worker that connects to its scheduler every second while it runs. `offset_ns` is its wall clock minus the true time."""

    epoch_state: Epoch
    offset_ns: int
    is_alive: bool = True
    stream: int = 0
    sequence: int = 0
    rejected: int = 0


@dataclass
class World:
    """One scheduler and several workers with the same name. As in a coordinator, the view accepts or rejects each report."""

    view: ClusterView = field(default_factory=ClusterView)
    now: float = 0.0
    streams: int = 0
    holders: list[Machine] = field(default_factory=list)  # who held the name, in order

    def machine(self, offset_h: float = 0.0) -> Machine:
        offset_ns = round(offset_h * HOUR_NS)
        return Machine(Epoch(epoch=1000 * HOUR_NS + round(self.now * 1e9) + offset_ns), offset_ns)

    def tick(self, *machines: Machine) -> None:
        """Advance 1 s: each running worker reports on its stream or connects."""
        self.now += 1.0
        self.view.advance(self.now)
        for machine in machines:
            while machine.is_alive and not self._report(machine):
                pass

    def _report(self, machine: Machine) -> bool:
        """Send a report. Return False if the worker should retry immediately."""
        machine.sequence += 1
        if not machine.stream:
            self.streams += 1
        stream = machine.stream or self.streams
        state = WorkerState("w", epoch=machine.epoch_state.epoch, sequence=machine.sequence)
        is_current = not machine.stream or (bool(self.holders) and self.holders[-1] is machine)
        applied = self.view.apply(state, self.now, is_streamed=True, stream=stream) if is_current else None
        if applied is not None and applied.is_accepted:
            machine.stream = stream
            if not self.holders or self.holders[-1] is not machine:
                self.holders.append(machine)
            return True
        machine.stream = 0
        machine.rejected += 1
        rejected_with = self.view.entry("w").state.epoch
        return not machine.epoch_state.raise_above(rejected_with, 1000 * HOUR_NS + round(self.now * 1e9) + machine.offset_ns)

    def kill(self, machine: Machine) -> None:
        """Kill the worker's process, which breaks its stream."""
        machine.is_alive = False
        self.view.stream_lost("w", machine.epoch_state.epoch, self.now, stream=machine.stream)


def test_a_worker_whose_clock_went_back_an_hour_is_accepted_once_its_previous_stream_breaks() -> None:
    world = World()
    before = world.machine()
    world.tick(before)
    world.kill(before)
    after = world.machine(offset_h=-1)
    world.tick(before, after)
    assert world.holders == [before, after]
    assert after.epoch_state.raises == 0


def test_a_worker_whose_clock_went_back_is_accepted_at_once_if_its_previous_exit_went_unnoticed() -> None:
    world = World()
    before = world.machine()
    world.tick(before)
    before.is_alive = False  # the machine lost its power: no stream breaks
    after = world.machine(offset_h=-1)
    world.tick(before, after)
    assert world.holders == [before, after]
    assert after.epoch_state.raises == 1


def test_a_worker_moved_to_a_machine_with_a_slow_clock_is_accepted_once_the_old_one_stops_reporting() -> None:
    world = World()
    before = world.machine()
    world.tick(before)
    before.is_alive = False
    after = Machine(Epoch(epoch=before.epoch_state.epoch - 1), offset_ns=HOUR_NS)  # an epoch in its past
    for _ in range(5):
        world.tick(before, after)
    assert world.holders == [before, after]
    assert world.view.entry("w").liveness is Liveness.LIVE


@pytest.mark.parametrize("seed", range(50))
def test_two_running_workers_with_one_name_converge_and_one_is_rejected(seed: int) -> None:
    rng = random.Random(seed)
    world = World()
    first = world.machine(offset_h=rng.choice((-1, 0, 1)))
    world.tick(first)
    second = world.machine(offset_h=rng.choice((-2, -1, 0, 1)))
    for _ in range(100):
        pair = [first, second]
        rng.shuffle(pair)
        world.tick(*pair)
        if rng.random() < 0.05:
            pair[0].offset_ns -= rng.choice((0, HOUR_NS))  # a clock is set back while both live
    assert len(world.holders) <= 2 + 2 * MAX_EPOCH_RAISES
    assert first.rejected + second.rejected > 20  # the rejected worker keeps retrying, which causes the warning


def test_the_rejected_worker_takes_over_a_shared_name_when_the_holder_exits() -> None:
    world = World()
    first = world.machine()
    world.tick(first)
    second = world.machine()
    world.tick(first, second)
    assert world.holders == [first, second]
    world.tick(first, second)
    assert (first.rejected > 0, world.holders[-1] is second) == (True, True)
    world.kill(second)
    world.tick(first, second)
    assert world.holders[-1] is first
