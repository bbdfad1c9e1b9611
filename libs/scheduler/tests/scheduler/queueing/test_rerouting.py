"""Re-routing requests that are queued on a sidecar's worker, with time as an argument."""

import random
from dataclasses import replace

import pytest
from placement_cases import GB

from roost.cluster.decision import PlacementRequest
from roost.cluster.memory.pools import HOST, MemoryPool
from roost.cluster.models.replicas import merged
from roost.cluster.view import NEVER_S, ClusterView
from roost.cluster.worker_state import CatalogueModel, Liveness, ModelFailure, ModelPhase, ModelStatus, WorkerState
from roost.scheduler.config import SchedulerConfig
from roost.scheduler.decider import Decider
from roost.scheduler.effects import RerouteEffect
from roost.scheduler.inputs import Gossiped, Reported

CATALOGUE = tuple(CatalogueModel(name, "simulated", GB, load_time_s=3.0) for name in "ab")
OWN, OTHER, THIRD = "w1", "w2", "w3"


class Sidecar:
    """A scheduler beside worker OWN, and the requests that it has re-routed. All workers have 2 slots."""

    def __init__(self, *, is_view_shared: bool = True) -> None:
        config = SchedulerConfig("d", is_view_shared=is_view_shared, can_send_commands=True, local_worker=OWN)
        self.decider = Decider(ClusterView(dead_after_s=NEVER_S, catalogue=CATALOGUE), config, rng=random.Random(1))
        self._sequence = 0

    def own(self, busy: int = 2, **queued: int) -> list[RerouteEffect]:
        """Report the own worker's queued requests by model."""
        return self._apply(Reported(self._state(OWN, busy, queued), is_streamed=True, stream=1))

    def own_load(self, *, queued: int, ready_in_s: float, has_memory: bool) -> list[RerouteEffect]:
        """Report this many requests waiting for the load of "a" on the own worker."""
        models = {"a": ModelStatus("a", ModelPhase.LOADING, GB if has_memory else 0, queued=queued, ready_in_s=ready_in_s)}
        return self._apply(Reported(replace(self._state(OWN, 0, {"a": queued}), models=models), is_streamed=True, stream=1))

    def own_full(self, *, queued: int) -> list[RerouteEffect]:
        """Report that a busy "b" fills the own worker's memory, for which this many requests for "a" wait."""
        models = {"b": ModelStatus("b", ModelPhase.READY, GB, in_flight=1)}
        if queued:
            models["a"] = ModelStatus("a", ModelPhase.LOADING, 0, queued=queued, ready_in_s=4.0)
        state = replace(self._state(OWN, 1, {"a": queued}), models=models, memory_capacity_bytes=3 * GB // 2, memory_used_bytes=GB)
        return self._apply(Reported(state, is_streamed=True, stream=1))

    def own_replicas(self, *, overdue_s: float) -> list[RerouteEffect]:
        """Report a queue at the first replica of "a" on the own worker, and free slots at its second."""
        full = ModelStatus("a", ModelPhase.READY, GB, in_flight=2, queued=3, max_parallel=2)
        empty = ModelStatus("a", ModelPhase.READY, GB, max_parallel=2, overdue_s=overdue_s, ready_in_s=overdue_s, number=2)
        pools = (MemoryPool(HOST, 8 * GB), MemoryPool("gpu0", 8 * GB), MemoryPool("gpu1", 8 * GB))
        state = replace(self._state(OWN, 2, {"a": 3}), models={"a": merged([full, empty])}, slots=8, pools=pools)
        return self._apply(Reported(state, is_streamed=True, stream=1))

    def other(self, busy: int, *models: str) -> list[RerouteEffect]:
        """Receive the state of another worker, whose queue is empty."""
        return self._gossip(self._state(OTHER, busy, dict.fromkeys(models, 0)))

    def other_silent(self) -> list[RerouteEffect]:
        """Receive the state of another worker, whose server of "a" has stopped responding and has lost its requests."""
        return self._gossip(replace(self._state(OTHER, 0, {"a": 0}), failing={"a": ModelFailure(lost_calls=2, may_be_healthy=True)}))

    def third(self, **queued: int) -> list[RerouteEffect]:
        """Receive the state of a busy third worker."""
        return self._gossip(self._state(THIRD, 2, queued))

    def _gossip(self, state: WorkerState) -> list[RerouteEffect]:
        return self._apply(Gossiped(state, Liveness.LIVE, self._now, self._now))

    @property
    def _now(self) -> float:
        """Advance by 0.1 s, so that updates are fresh."""
        return self._sequence / 10

    def _state(self, node_id: str, busy: int, queued: dict[str, int]) -> WorkerState:
        self._sequence += 1
        models = {name: ModelStatus(name, ModelPhase.READY, GB, queued=waiting) for name, waiting in queued.items()}
        depth = sum(queued.values())
        return WorkerState(
            node_id, models, epoch=1, sequence=self._sequence, slots=2, busy_slots=busy, queue_depth=depth, timestamp=self._now
        )

    def _apply(self, update: Reported | Gossiped) -> list[RerouteEffect]:
        self.decider.handle_event(update, self._now)
        return [effect for effect in self.decider.effects() if isinstance(effect, RerouteEffect)]


def summarize(commands: list[RerouteEffect]) -> list[tuple[str, str, int]]:
    return [(command.node_id, command.model, command.requests) for command in commands]


def test_as_many_requests_are_rerouted_as_others_have_free_slots() -> None:
    sidecar = Sidecar()
    assert sidecar.other(1, "a") == []
    assert summarize(sidecar.own(a=3)) == [(OWN, "a", 1)]


@pytest.mark.parametrize(("overdue_s", "moved"), [(0.0, 2), (30.0, 0)])
def test_the_free_slots_of_a_silent_sibling_do_not_count(overdue_s: float, moved: int) -> None:
    assert sum(each.requests for each in Sidecar().own_replicas(overdue_s=overdue_s)) == moved


def test_a_slot_reported_later_helps_already_queued_requests() -> None:
    sidecar = Sidecar()
    assert sidecar.other(2, "a") == []
    assert sidecar.own(a=1) == []
    assert summarize(sidecar.other(0, "a")) == [(OWN, "a", 1)]


def test_nothing_more_is_rerouted_until_the_worker_reports_the_result() -> None:
    sidecar = Sidecar()
    sidecar.other(0, "a")
    assert summarize(sidecar.own(a=2)) == [(OWN, "a", 2)]
    assert sidecar.other(0, "a") == []
    assert summarize(sidecar.own(a=1)) == [(OWN, "a", 1)]


@pytest.mark.parametrize(("busy", "waiting", "going"), [(0, 9, [(OWN, "a", 1)]), (0, 4, []), (2, 9, [])])
def test_one_request_is_rerouted_to_a_load_if_a_slot_is_free_and_staying_takes_far_longer(
    busy: int, waiting: int, going: list[object]
) -> None:
    sidecar = Sidecar()
    sidecar.other(busy, "b")
    assert summarize(sidecar.own(a=waiting)) == going


@pytest.mark.parametrize(("waiting", "going"), [(2, []), (12, [(OWN, "a", 1)])])
def test_one_request_of_a_burst_that_will_queue_after_its_load_is_rerouted_to_another_load(waiting: int, going: list[object]) -> None:
    sidecar = Sidecar()
    sidecar.other(0, "b")
    assert summarize(sidecar.own_load(queued=waiting, ready_in_s=3.0, has_memory=True)) == going


@pytest.mark.parametrize(("ready_in_s", "going"), [(6.0, []), (12.0, [(OWN, "a", 2)])], ids=["behind one", "behind three"])
def test_a_load_blocked_on_memory_is_rerouted_with_all_its_requests(ready_in_s: float, going: list[object]) -> None:
    sidecar = Sidecar()
    sidecar.other(0, "b")
    assert summarize(sidecar.own_load(queued=2, ready_in_s=ready_in_s, has_memory=False)) == going


def test_a_request_leaves_its_load_only_for_a_holder_that_was_heard_from_since() -> None:
    sidecar = Sidecar()
    sidecar.other(0, "a")  # and then it dies, which only the coordinator knows yet
    assert sidecar.own_load(queued=1, ready_in_s=30.0, has_memory=True) == []
    assert summarize(sidecar.other(0, "a")) == [(OWN, "a", 1)]


def test_a_request_leaves_its_load_for_a_quiet_holder_that_nobody_reports_dead() -> None:
    sidecar = Sidecar()
    sidecar.other(0, "a")
    moved = [sidecar.own_load(queued=1, ready_in_s=30.0, has_memory=True) for _ in range(20)]
    assert (any(moved[:10]), summarize(moved[-1])) == (False, [(OWN, "a", 1)])


def test_no_request_is_rerouted_to_the_free_slots_of_a_silent_server() -> None:
    sidecar = Sidecar()
    sidecar.other_silent()
    assert sidecar.own(a=3) == []


@pytest.mark.parametrize("is_silent", [False, True])
def test_a_load_that_would_evict_a_first_replica_gives_way_only_to_a_holder_that_responds(is_silent):
    sidecar = Sidecar()
    sidecar.own_full(queued=0)
    assert (sidecar.other_silent() if is_silent else sidecar.other(0, "a")) == []
    for number in range(5):
        sidecar.decider.placer.record_arrival(PlacementRequest(str(number), "b"), 0.2)
    assert bool(sidecar.own_full(queued=3)) is not is_silent


def test_the_worker_with_the_longest_queue_gets_a_single_free_slot_first() -> None:
    sidecar = Sidecar()
    sidecar.third(a=5)
    sidecar.other(1, "a")
    assert sidecar.own(a=2) == []
    assert summarize(sidecar.own(a=6)) == [(OWN, "a", 1)]


def test_a_request_that_would_wait_as_long_elsewhere_stays() -> None:
    sidecar = Sidecar()
    sidecar.other(2, "a")
    assert sidecar.own(a=1) == []
    assert summarize(sidecar.own(a=2)) == [(OWN, "a", 1)]


def test_updates_are_acted_on_immediately_while_the_worker_has_a_queue() -> None:
    sidecar = Sidecar()
    sidecar.own(a=1)
    assert sidecar.decider.needs_immediate_updates
    sidecar.own(a=0)
    assert not sidecar.decider.needs_immediate_updates


def test_a_coordinator_binds_late_and_reroutes_nothing() -> None:
    coordinator = Sidecar(is_view_shared=False)
    coordinator.other(0, "a")
    assert coordinator.own(a=2) == []
