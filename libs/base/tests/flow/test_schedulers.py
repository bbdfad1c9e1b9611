"""Scheduler selection in the client: coordinators first, sidecars during an outage, and failback once coordinators are stable."""

import itertools

from hypothesis import given
from hypothesis import strategies as st

from roost.cluster.limits import MAX_SIDECARS
from roost.flow.schedulers import MAX_PROBE_S, PROBE_S, STEADY_S, SchedulerPool

C, S1, S2 = "coordinator", "sidecar-1", "sidecar-2"


def hybrid() -> SchedulerPool[str]:
    return SchedulerPool([C], [S1, S2])


def test_sidecars_are_used_during_a_coordinator_outage_until_it_is_stable_again() -> None:
    schedulers = hybrid()
    assert schedulers.order() == (C, S1, S2)
    schedulers.record_failure(C, 10.0)
    assert schedulers.order() == (S1, S2, C)
    for now in (11.0, 12.0, 11.0 + STEADY_S - 0.01):
        schedulers.record_success(C, now)
        assert schedulers.order() == (S1, S2, C)
    schedulers.record_success(C, 11.0 + STEADY_S)
    assert schedulers.order() == (C, S1, S2)


def test_a_flapping_scheduler_is_not_preferred() -> None:
    schedulers = hybrid()
    for now in range(10):
        schedulers.record_failure(C, now)
        schedulers.record_success(C, now + 0.5)
        assert schedulers.order()[-1] == C


def test_the_client_sticks_to_the_last_sidecar_that_responded() -> None:
    schedulers = hybrid()
    schedulers.record_failure(C, 0.0)
    schedulers.record_failure(S1, 0.0)
    schedulers.record_success(S2, 0.0)
    schedulers.record_success(S1, 1.0)
    schedulers.record_success(S1, 1.0 + STEADY_S)
    assert schedulers.order() == (S2, S1, C)


def test_when_all_are_down_the_first_to_recover_is_preferred() -> None:
    schedulers = hybrid()
    for one in (C, S1, S2):
        schedulers.record_failure(one, 0.0)
    schedulers.record_success(S2, 1.0)
    assert schedulers.order() == (S2, C, S1)


def test_a_failed_scheduler_is_probed_soon_and_then_less_often() -> None:
    schedulers = hybrid()
    probes: list[float] = []
    assert schedulers.next_probe() is None
    schedulers.record_failure(C, 0.0)
    while len(probes) < 6:
        at = schedulers.next_probe()
        assert at is not None
        assert schedulers.to_probe(at) == (C,)
        probes.append(at)
        schedulers.record_failure(C, at)
    pauses = [after - before for before, after in itertools.pairwise(probes)]
    assert (probes[0], pauses[-1]) == (PROBE_S, MAX_PROBE_S)
    assert pauses == sorted(pauses)


def test_nothing_is_probed_without_an_alternative_scheduler() -> None:
    alone = SchedulerPool([C])
    alone.record_failure(C, 0.0)
    assert alone.next_probe() is None


def test_discovered_sidecars_come_last_and_are_bounded() -> None:
    schedulers = SchedulerPool([C])
    schedulers.add_sidecars([S1, C, S1])
    assert schedulers.order() == (C, S1)
    schedulers.add_sidecars(f"s{number}" for number in range(200))
    assert len(schedulers) == 1 + MAX_SIDECARS


@given(st.lists(st.tuples(st.sampled_from([C, S1, S2]), st.booleans(), st.floats(0, 3))))
def test_each_scheduler_is_tried_once_per_round_whatever_its_state(history: list[tuple[str, bool, float]]) -> None:
    schedulers, now = hybrid(), 0.0
    for one, answers, later_s in history:
        now += later_s
        if answers:
            schedulers.record_success(one, now)
        else:
            schedulers.record_failure(one, now)
        assert sorted(schedulers.order()) == [C, S1, S2]
