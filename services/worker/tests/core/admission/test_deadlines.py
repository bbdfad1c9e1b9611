"""A worker rejects requests that cannot finish by their deadline, and no others."""

import math

import pytest
from one_call import text_request
from steered_engine import catalogue_of

from roost.cluster.errors import DeadlineImpossible, InvalidField
from roost.worker.core.effects import Grant, Reject
from roost.worker.core.worker_core import Capacity, WorkerCore

NOW = 100.0


def arrive(core, time_left_s, *, now=NOW, max_tokens=100, waited_s=0.0, priority=0):
    request = text_request(model="a", prompt="x", priority=priority)
    return core.arrive(request, now, waited_s=waited_s, time_left_s=time_left_s, max_tokens=max_tokens)


def worker(*, measured=10, slots=1):
    """Return an idle worker whose model runs 1 request at a time, and has served `measured` requests of 100 tokens in 2 s each."""
    core = WorkerCore("w", catalogue_of(a=80), Capacity(10**8, slots=slots, queue_capacity=64), unmeasured_load_s=lambda _: 1.0)
    core.lifecycle.loaded(core.commands.preload("a", 0.0).lease.residency, 1, 0.0)
    for number in range(measured):
        job = arrive(core, 10.0, now=2.0 * number)
        job.deadline.tokens = 100
        core.release(job, 2.0 * number + 2.0, is_ok=True)
    core.effects()
    return core


@pytest.mark.parametrize("slots", [1, 4])
def test_a_request_that_would_finish_late_is_rejected_on_arrival_with_a_retry_time(slots):
    core = worker(slots=slots)
    for _ in range(4):
        arrive(core, 10.0)
    with pytest.raises(DeadlineImpossible) as rejected:
        arrive(core, 5.0)
    assert rejected.value.retry_after_s == pytest.approx(7.0 + 2.2 - 5.0)
    assert core.slots.unfinished == 4
    assert not core.failures.snapshot


@pytest.mark.parametrize("other", [{"max_tokens": 5}, {"priority": 9}, {"time_left_s": 0.0}])
def test_a_shorter_or_more_urgent_request_or_one_without_a_deadline_is_admitted_to_the_same_queue(other):
    core = worker()
    for _ in range(4):
        arrive(core, 10.0)
    with pytest.raises(DeadlineImpossible):
        arrive(core, 8.0)
    arrive(core, **{"time_left_s": 8.0, **other})
    assert core.slots.unfinished == 5


def test_an_idle_worker_serves_a_request_whatever_its_deadline():
    assert arrive(worker(), 0.1).granted_at == NOW


def test_a_free_slot_is_not_given_to_a_request_that_used_up_its_time_in_a_schedulers_queue():
    with pytest.raises(DeadlineImpossible):
        arrive(worker(), 1.0, waited_s=9.0)


def test_an_unmeasured_model_admits_every_request():
    core = worker(measured=0)
    for _ in range(30):
        arrive(core, 1.0)
    assert core.slots.unfinished == 30


def test_a_queued_request_that_has_become_late_leaves_its_slot_to_the_next():
    core = worker()
    overrunning, late, patient = arrive(core, 0.0), arrive(core, 6.0), arrive(core, 60.0)
    core.effects()
    core.release(overrunning, NOW + 5.0)
    rejection, grant = (each for each in core.effects() if isinstance(each, Grant | Reject))
    assert (rejection.holder, type(rejection.error), grant.job) == (late, DeadlineImpossible, patient)
    core.release(late, NOW + 5.0)
    assert (core.slots.busy, core.slots.queue_depth) == (1, 0)
    assert not core.failures.snapshot


def test_a_doubtful_request_runs_if_no_other_wants_the_slot():
    core = worker()
    overrunning, doubtful = arrive(core, 0.0), arrive(core, 6.0)
    core.release(overrunning, NOW + 3.9)
    assert Grant(doubtful) in core.effects()


@pytest.mark.parametrize("seconds", [-1.0, math.nan, math.inf])
def test_an_invalid_time_left_is_rejected(seconds):
    with pytest.raises(InvalidField) as rejected:
        text_request(model="a", prompt="x", time_left_s=seconds)
    assert rejected.value.field == "time_left_s"
