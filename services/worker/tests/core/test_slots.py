"""Slots and their request queue, as a pure core."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from roost.cluster.replica import Replica
from roost.cluster.worker_state import CacheResult
from roost.worker.core.cache.residency import Lease, Residency, Stage
from roost.worker.core.jobs import Job
from roost.worker.core.slots import Slots


def residency(name: str, *, is_ready: bool = True, max_parallel: int = 8) -> Residency:
    return Residency(
        key=1, replica=Replica(name), size_bytes=1, stage=Stage.READY if is_ready else Stage.LOADING, max_parallel=max_parallel
    )


def job(model: Residency, priority: int = 0) -> Job:
    return Job(replica=model.replica, priority=priority, accepted_at=0.0, cache_result=CacheResult.HIT, lease=Lease(model))


def start(slots: Slots, now: float = 0.0) -> Job | None:
    granted = slots.next(now)
    if granted is not None:
        granted.lease.is_running = True
        granted.lease.residency.running += 1
    return granted


def test_no_more_jobs_run_than_there_are_slots() -> None:
    slots = Slots(2, queue_capacity=8, aging_s=10.0)
    for _ in range(3):
        slots.admit(job(residency("a")), 0.0)
    granted = [start(slots) for _ in range(3)]
    assert granted[2] is None
    assert (slots.busy, slots.queue_depth, slots.unfinished) == (2, 1, 3)


def test_a_higher_priority_runs_first() -> None:
    slots = Slots(1, queue_capacity=8, aging_s=10.0)
    low, high = job(residency("a"), 1), job(residency("a"), 7)
    slots.admit(low, 0.0)
    slots.admit(high, 0.0)
    assert slots.next(0.0) is high


def test_a_low_priority_that_has_waited_long_enough_runs_before_a_later_high_one() -> None:
    slots = Slots(1, queue_capacity=8, aging_s=1.0)
    low = job(residency("a"), 0)
    slots.admit(low, 0.0)
    slots.admit(job(residency("a"), 5), 6.0)
    assert slots.next(6.0) is low


def test_time_queued_in_a_scheduler_counts_towards_aging() -> None:
    slots = Slots(1, queue_capacity=8, aging_s=1.0)
    low = job(residency("a"), 0)
    slots.admit(job(residency("a"), 5), 0.0)
    assert (slots.queue.ahead_of(None, Replica("a"), 0, 0.0, 0.0), slots.queue.ahead_of(None, Replica("a"), 0, 0.0, 6.0)) == (1, 0)
    slots.admit(low, 0.0, 6.0)
    assert slots.next(0.0) is low


@given(places=st.integers(1, 4), lowest=st.integers(4, 40), highest=st.integers(1, 10), ran_s=st.floats(0.0, 9.0))
def test_the_highest_priority_waits_only_for_running_jobs_and_equal_priorities(
    places: int, lowest: int, highest: int, ran_s: float
) -> None:
    slots = Slots(places, queue_capacity=64, aging_s=10.0)
    for _ in range(lowest):
        slots.admit(job(residency("a")), 0.0)
    running = [granted for _ in range(places) if (granted := slots.next(0.0)) is not None]
    urgent = [job(residency("a"), 9) for _ in range(highest)]
    for each in urgent:
        slots.admit(each, ran_s)
    served: list[Job | None] = []
    for _ in urgent:
        slots.release(running.pop(0))
        served.append(slots.next(ran_s))
        running += [granted for granted in served[-1:] if granted is not None]
    assert [id(granted) for granted in served] == [id(each) for each in urgent]


@given(places=st.integers(1, 4), rivals=st.integers(0, 20))
def test_the_lowest_priority_runs_within_the_aging_bound_though_the_highest_keeps_coming(places: int, rivals: int) -> None:
    slots = Slots(places, queue_capacity=1_000, aging_s=1.0)
    model = residency("a", max_parallel=places)
    lowest = job(model)
    for each in [*(job(model, 9) for _ in range(rivals)), lowest]:
        slots.admit(each, 0.0)
    seconds = 0
    while lowest.granted_at is None:  # each second every slot serves one, and as many come
        seconds += 1
        for granted in [granted for _ in range(places) if (granted := slots.next(float(seconds))) is not None]:
            slots.release(granted)
        for _ in range(places):
            slots.admit(job(model, 9), float(seconds))
    assert seconds <= 9 * 1.0 + (rivals + 1) / places + 1


def test_a_job_whose_model_is_loading_blocks_no_other_job() -> None:
    slots = Slots(1, queue_capacity=8, aging_s=10.0)
    ready = job(residency("b"), 0)
    slots.admit(job(residency("a", is_ready=False), 9), 0.0)
    slots.admit(ready, 0.0)
    assert slots.next(0.0) is ready


def test_a_model_at_its_limit_leaves_the_slot_to_another() -> None:
    slots = Slots(2, queue_capacity=8, aging_s=10.0)
    narrow = residency("a", max_parallel=1)
    other = job(residency("b"), 0)
    slots.admit(job(narrow, 5), 0.0)
    slots.admit(job(narrow, 5), 0.0)
    slots.admit(other, 0.0)
    start(slots)
    assert slots.next(0.0) is other


def test_a_full_queue_rejects_with_the_expected_wait_for_a_free_position() -> None:
    slots = Slots(1, queue_capacity=1, aging_s=10.0)
    slots.admit(job(residency("a", is_ready=False)), 0.0)
    assert slots.is_full
    rejection = slots.queue_full_error(2.5)
    assert "1 requests wait for 1 slot" in str(rejection)
    assert rejection.retry_after_s == 2.5


def test_a_running_job_can_return_to_a_full_queue() -> None:
    slots = Slots(1, queue_capacity=1, aging_s=10.0)
    running = job(residency("a"))
    assert slots.try_start(running, 0.0)
    slots.admit(job(residency("b", is_ready=False)), 0.0)
    slots.requeue(running, 1.0)
    assert (slots.queue_depth, slots.next(1.0)) == (2, running)


def test_cancelling_frees_a_jobs_slot_or_queue_position() -> None:
    slots = Slots(1, queue_capacity=8, aging_s=10.0)
    running, waiting = job(residency("a")), job(residency("a"))
    slots.admit(running, 0.0)
    slots.admit(waiting, 0.0)
    slots.next(0.0)
    assert (slots.running(Replica("a")), slots.queued(Replica("a"))) == (1, 1)
    slots.release(waiting)
    slots.release(running)
    assert (slots.busy, slots.queue_depth, slots.running(Replica("a")), slots.queued(Replica("a"))) == (0, 0, 0, 0)


@given(st.lists(st.tuples(st.integers(0, 9), st.sampled_from("ab"), st.booleans()), max_size=40))
def test_every_admitted_job_runs_once_or_is_cancelled(arrivals: list[tuple[int, str, bool]]) -> None:
    slots = Slots(3, queue_capacity=64, aging_s=5.0)
    models = {"a": residency("a", max_parallel=1), "b": residency("b", max_parallel=2)}
    jobs = [job(models[name], priority) for priority, name, _ in arrivals]
    for index, each in enumerate(jobs):
        slots.admit(each, float(index))
    gone = [each for each, (_, _, leaves) in zip(jobs, arrivals, strict=True) if leaves]
    for each in gone:
        slots.release(each)
    served: list[Job] = []
    running: list[Job] = []
    while len(served) < len(jobs) - len(gone):
        while (granted := start(slots, 100.0)) is not None:
            running.append(granted)
        assert running
        done = running.pop(0)
        done.lease.residency.running -= 1
        slots.release(done)
        served.append(done)
    assert {id(each) for each in served} == {id(each) for each in jobs} - {id(each) for each in gone}
    assert slots.unfinished == 0


def test_a_job_starts_immediately_only_if_it_would_be_next_anyway() -> None:
    slots = Slots(2, queue_capacity=8, aging_s=10.0)
    ready, loading = residency("a"), residency("b", is_ready=False)
    assert not slots.try_start(job(loading), 0.0)
    first = job(ready)
    assert slots.try_start(first, 1.0)
    assert (first.granted_at, slots.busy, slots.running(Replica("a")), slots.queued(Replica("a"))) == (1.0, 1, 1, 0)
    slots.admit(job(loading), 1.0)
    assert not slots.try_start(job(ready), 1.0)  # a queued job goes first
    slots.release(first)
    assert (slots.busy, slots.running(Replica("a"))) == (0, 0)


@pytest.mark.parametrize(("backlog_priority", "other_priority"), [(0, 5), (0, 1), (0, 0)])
def test_an_old_backlog_and_another_models_steady_requests_take_turns(backlog_priority, other_priority):
    slots, a, b = Slots(1, queue_capacity=64, aging_s=10.0), residency("a"), residency("b")
    for _ in range(20):
        slots.admit(job(a, backlog_priority), 0.0)
    slots.admit(job(b, other_priority), 100.0)
    served = ""
    for now in range(100, 120):
        started = slots.next(now)
        slots.release(started)
        served += started.model
        if started.model == "b":
            slots.admit(job(b, other_priority), now)
    assert 9 <= served.count("a") <= 11
