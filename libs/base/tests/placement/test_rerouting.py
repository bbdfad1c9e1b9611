"""Who waits at a sidecar's worker and goes to another one, with time passed in."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest
from placement_cases import GB

from roost.cluster.view import NEVER_S, ClusterView
from roost.cluster.worker_state import CatalogueModel, Liveness, ModelPhase, ModelStatus, WorkerState
from roost.placement.config import SchedulerConfig
from roost.placement.decider import Decider
from roost.placement.effects import RerouteEffect
from roost.placement.inputs import Gossiped, Reported
from roost.placement.request import PlacementRequest

CATALOGUE = tuple(CatalogueModel(name, "simulated", GB, load_time_s=3.0) for name in "ab")
OWN, OTHER, THIRD = "w1", "w2", "w3"


class Sidecar:
    """A decider beside OWN, and what it has handed on. All workers have two slots."""

    def __init__(self, *, is_view_shared: bool = True) -> None:
        terms = SchedulerConfig("d", is_view_shared=is_view_shared, can_send_commands=True, local_worker=OWN)
        self.decider = Decider(ClusterView(dead_after_s=NEVER_S, catalogue=CATALOGUE), terms, rng=random.Random(1))
        self._sequence = 0

    def own(self, busy: int = 2, **queued: int) -> list[RerouteEffect]:
        """Its worker reports what waits there, by model."""
        return self._hear(Reported(self._state(OWN, busy, queued), is_streamed=True, stream=1))

    def own_load(self, *, queued: int, ready_in_s: float, has_memory: bool) -> list[RerouteEffect]:
        """Its worker reports so many that wait for the load of "a"."""
        models = {"a": ModelStatus("a", ModelPhase.LOADING, GB if has_memory else 0, queued=queued, ready_in_s=ready_in_s)}
        return self._hear(Reported(replace(self._state(OWN, 0, {"a": queued}), models=models), is_streamed=True, stream=1))

    def other(self, busy: int, *models: str) -> list[RerouteEffect]:
        """It hears of another worker, where nobody waits."""
        return self._told(self._state(OTHER, busy, dict.fromkeys(models, 0)))

    def third(self, **queued: int) -> list[RerouteEffect]:
        """It hears of a busy one."""
        return self._told(self._state(THIRD, 2, queued))

    def _told(self, state: WorkerState) -> list[RerouteEffect]:
        return self._hear(Gossiped(state, Liveness.LIVE, self._now, self._now))

    @property
    def _now(self) -> float:
        """A tenth of a second after each other: news are young."""
        return self._sequence / 10

    def _state(self, node_id: str, busy: int, queued: dict[str, int]) -> WorkerState:
        self._sequence += 1
        models = {name: ModelStatus(name, ModelPhase.READY, GB, queued=waiting) for name, waiting in queued.items()}
        depth = sum(queued.values())
        return WorkerState(
            node_id, models, epoch=1, sequence=self._sequence, slots=2, busy_slots=busy, queue_depth=depth, timestamp=self._now
        )

    def _hear(self, fact: Reported | Gossiped) -> list[RerouteEffect]:
        self.decider.handle_event(fact, self._now)
        return [effect for effect in self.decider.effects() if isinstance(effect, RerouteEffect)]


def told(errands: list[RerouteEffect]) -> list[tuple[str, str, int]]:
    return [(errand.node_id, errand.model, errand.requests) for errand in errands]


def test_as_many_go_as_others_have_free_slots_for() -> None:
    sidecar = Sidecar()
    assert sidecar.other(1, "a") == []
    assert told(sidecar.own(a=3)) == [(OWN, "a", 1)]


def test_a_slot_that_is_heard_of_later_helps_who_waits_already() -> None:
    sidecar = Sidecar()
    assert sidecar.other(2, "a") == []
    assert sidecar.own(a=1) == []
    assert told(sidecar.other(0, "a")) == [(OWN, "a", 1)]


def test_nobody_is_handed_on_again_before_the_worker_has_said_what_came_of_it() -> None:
    sidecar = Sidecar()
    sidecar.other(0, "a")
    assert told(sidecar.own(a=2)) == [(OWN, "a", 2)]
    assert sidecar.other(0, "a") == []
    assert told(sidecar.own(a=1)) == [(OWN, "a", 1)]


@pytest.mark.parametrize(("busy", "waiting", "going"), [(0, 9, [(OWN, "a", 1)]), (0, 4, []), (2, 9, [])])
def test_one_goes_for_a_load_where_a_slot_is_free_and_staying_takes_far_longer(busy: int, waiting: int, going: list[object]) -> None:
    sidecar = Sidecar()
    sidecar.other(busy, "b")
    assert told(sidecar.own(a=waiting)) == going


@pytest.mark.parametrize(("waiting", "going"), [(2, []), (12, [(OWN, "a", 1)])])
def test_of_a_crowd_that_will_wait_for_slots_after_its_load_one_goes_for_another_load(waiting: int, going: list[object]) -> None:
    sidecar = Sidecar()
    sidecar.other(0, "b")
    assert told(sidecar.own_load(queued=waiting, ready_in_s=3.0, has_memory=True)) == going


@pytest.mark.parametrize(("ready_in_s", "going"), [(6.0, []), (12.0, [(OWN, "a", 2)])], ids=["behind one", "behind three"])
def test_a_load_that_is_stuck_in_the_line_for_memory_goes_with_all_who_wait_for_it(ready_in_s: float, going: list[object]) -> None:
    sidecar = Sidecar()
    sidecar.other(0, "b")
    assert told(sidecar.own_load(queued=2, ready_in_s=ready_in_s, has_memory=False)) == going


@pytest.mark.parametrize(("busy", "chosen"), [(0, OWN), (1, OWN), (2, OTHER)])
def test_a_free_slot_of_its_own_worker_is_preferred_to_one_that_it_has_only_heard_of(busy: int, chosen: str) -> None:
    sidecar = Sidecar()
    sidecar.other(0, "a")
    sidecar.own(busy, a=0)
    assert {sidecar.decider.preview(PlacementRequest("r", "a"), 1.0).worker_id for _ in range(20)} == {chosen}


def test_of_one_free_slot_the_worker_with_the_longest_queue_has_the_first_turn() -> None:
    sidecar = Sidecar()
    sidecar.third(a=5)
    sidecar.other(1, "a")
    assert sidecar.own(a=2) == []
    assert told(sidecar.own(a=6)) == [(OWN, "a", 1)]


def test_who_would_wait_as_long_elsewhere_stays() -> None:
    sidecar = Sidecar()
    sidecar.other(2, "a")
    assert sidecar.own(a=1) == []
    assert told(sidecar.own(a=2)) == [(OWN, "a", 1)]


def test_news_matter_at_once_while_somebody_waits_at_the_worker() -> None:
    sidecar = Sidecar()
    sidecar.own(a=1)
    assert sidecar.decider.needs_prompt_updates
    sidecar.own(a=0)
    assert not sidecar.decider.needs_prompt_updates


def test_a_coordinator_binds_late_and_hands_nobody_on() -> None:
    coordinator = Sidecar(is_view_shared=False)
    coordinator.other(0, "a")
    assert coordinator.own(a=2) == []
