"""Tenants on one worker: who gets the next slot, the last queue entry, the next load and the memory."""

from collections import Counter

import pytest
from core_player import MB, Request

from roost.cluster.catalogue import Catalogue, ModelSpec
from roost.cluster.decision import Tenant
from roost.cluster.errors import NoCapacity
from roost.cluster.replica import Replica
from roost.worker.core.cache.model_cache import MAX_WAITING_LOADS
from roost.worker.core.cache.residency import Close, StartLoad
from roost.worker.core.effects import Grant, Reject
from roost.worker.core.worker_core import Capacity, WorkerCore

QUIET, FLOOD, HEAVY = Tenant("quiet"), Tenant("flood"), Tenant("heavy", 3.0)
LOAD_S = 4.0


class SteppedWorker:
    """Drives a core one event at a time. It has one slot and memory for `spaces` of the models m0, m1, ...; unloading is instant."""

    def __init__(self, *, spaces=1, queue_capacity=1_000, models=8):
        catalogue = Catalogue(ModelSpec(f"m{number}", "simulated", "published", MB) for number in range(models))
        self.core = WorkerCore("worker", catalogue, Capacity(spaces * MB, 1, queue_capacity), unmeasured_load_s=lambda _: LOAD_S)
        self.now, self.running, self.loading = 0.0, None, []
        self.served, self.loads, self.evicted, self.rejected = [], [], [], []

    def send(self, tenant, model="m0", count=1, **fields):
        jobs = []
        for _ in range(count):
            jobs.append(self.core.arrive(Request(model, tenant=tenant, **fields), self.now))
            self.act()
        return jobs[-1]

    def act(self):
        while effects := self.core.effects():
            for effect in effects:
                match effect:
                    case Grant(job):
                        self.running = job
                        self.served.append(job)
                    case StartLoad(residency):
                        self.loading.append(residency)
                        self.loads.append(residency.model)
                    case Close(residency, _):
                        self.evicted.append(residency.model)
                        self.core.lifecycle.closed(residency, self.now)
                    case Reject(job, error):
                        self.rejected.append((job, error))

    def step(self, count=1, run_s=lambda _: 0.5):
        """End the running request or, if there is none, the oldest load."""
        for _ in range(count):
            job, self.running = self.running, None
            if job is None:
                self.now += LOAD_S
                self.core.lifecycle.loaded(self.loading.pop(0), 4, self.now)
            else:
                self.now += run_s(job)
                self.core.release(job, self.now, is_ok=True)
            self.act()

    def finish(self):
        while self.running or self.loading:
            self.step()
        assert not self.core.slots.unfinished


def test_a_quiet_tenants_request_overtakes_a_flood_and_gets_that_queue_position():
    worker = SteppedWorker()
    worker.send(FLOOD, count=50)
    worker.step(3)
    assert worker.core.arrivals.position(Request("m0", tenant=QUIET), worker.now) == 1
    quiet = worker.send(QUIET)
    assert worker.core.slots.queue.position(quiet, worker.now) == 1
    worker.step()
    assert worker.running is quiet


def test_requests_without_a_tenant_share_as_one_tenant():
    worker = SteppedWorker()
    worker.send(None, count=20)
    worker.send(FLOOD, count=20)
    worker.step(20)
    assert sum(job.tenant == FLOOD for job in worker.served) == 10
    assert worker.core.slots.queue.depth_by_priority()[0] == 20
    worker.finish()


def test_busy_tenants_get_slots_by_weight():
    worker = SteppedWorker()
    worker.send(FLOOD, count=100)
    worker.send(HEAVY, count=100)
    worker.step(80)
    assert Counter(job.tenant for job in worker.served)[HEAVY] == pytest.approx(60, abs=2)


def test_longer_responses_do_not_buy_a_larger_share():
    def run_s(job):
        return 1.0 if job.tenant == FLOOD else 0.25

    worker = SteppedWorker()
    worker.send(FLOOD, count=200)
    worker.send(QUIET, count=200)
    worker.step(150, run_s)
    flood_s = sum(run_s(job) for job in worker.served if job.tenant == FLOOD)
    assert flood_s / sum(map(run_s, worker.served)) == pytest.approx(0.5, abs=0.05)


def test_time_on_an_uncontended_worker_is_not_held_against_a_tenant():
    worker = SteppedWorker()
    worker.send(QUIET, count=2)
    worker.step(3, lambda _: 100.0)
    worker.send(FLOOD, count=20)
    quiet = worker.send(QUIET)
    worker.step(2)
    assert quiet in worker.served


def test_a_capped_priority_orders_only_the_tenants_own_requests():
    worker = SteppedWorker()
    worker.send(FLOOD, count=3)
    urgent = [worker.send(FLOOD, requested_priority=9) for _ in range(3)]
    quiet = worker.send(QUIET)
    granted = worker.send(HEAVY, priority=1)
    worker.finish()
    assert worker.served[:5] == [granted, urgent[0], quiet, urgent[1], urgent[2]]


def test_a_full_queue_gives_up_the_floods_newest_lowest_priority_request():
    worker = SteppedWorker(queue_capacity=4)
    newest_low = worker.send(FLOOD, count=3)
    worker.send(FLOOD, priority=5)
    with pytest.raises(NoCapacity):
        worker.send(FLOOD)
    worker.send(QUIET)
    ((job, error),) = worker.rejected
    assert job is newest_low
    assert isinstance(error, NoCapacity)
    assert error.retry_after_s > 0
    assert worker.core.slots.queue_depth == 4


@pytest.mark.parametrize(("tenant", "entries"), [(QUIET, 4), (HEAVY, 6)])
def test_a_tenant_takes_no_more_than_its_share_of_a_full_queue(tenant, entries):
    worker = SteppedWorker(queue_capacity=8)
    worker.send(FLOOD, count=8)
    worker.send(tenant, count=entries)
    for each in (tenant, FLOOD):
        with pytest.raises(NoCapacity):
            worker.send(each)
    assert len(worker.rejected) == entries


def test_a_quiet_tenants_model_loads_before_a_floods_other_models():
    worker = SteppedWorker()
    for number in range(1, 8):
        worker.send(FLOOD, f"m{number}")
    worker.send(QUIET, "m0")
    worker.finish()
    assert worker.loads == ["m1", "m0", "m2", "m3", "m4", "m5", "m6", "m7"]


def test_a_flood_that_fills_the_queue_of_loads_leaves_space_for_another_tenants_load():
    worker = SteppedWorker(models=MAX_WAITING_LOADS + 3)
    for number in range(1, MAX_WAITING_LOADS + 2):
        worker.send(FLOOD, f"m{number}")
    with pytest.raises(NoCapacity):
        worker.send(FLOOD, f"m{MAX_WAITING_LOADS + 2}")
    quiet = worker.send(QUIET, "m0")
    worker.step(3)
    assert worker.running is quiet


def test_a_flood_across_models_evicts_its_own_models_and_not_a_quiet_tenants_idle_one():
    worker = SteppedWorker(spaces=2)
    worker.send(QUIET, "m0")
    worker.finish()
    for number in (1, 2, 3):
        worker.send(FLOOD, f"m{number}", spare_copies=(Replica("m0"),))
    worker.finish()
    assert worker.evicted == ["m1", "m2"]


def test_a_model_is_not_protected_once_its_tenant_has_stopped_using_it():
    worker = SteppedWorker(spaces=2)
    worker.send(QUIET, "m0")
    worker.finish()
    worker.now += 60.0
    worker.send(FLOOD, "m1")
    worker.send(FLOOD, "m2")
    assert worker.evicted == ["m0"]


def test_a_tenant_keeps_only_its_share_of_the_memory():
    worker = SteppedWorker(spaces=4)
    for number in range(4):
        worker.send(QUIET, f"m{number}")
    worker.finish()
    for number in range(4, 8):
        worker.send(FLOOD, f"m{number}")
    assert worker.evicted == ["m0", "m1"]


def test_a_quiet_tenants_load_does_not_wait_for_a_floods_backlog_and_the_backlog_is_still_served():
    worker = SteppedWorker()
    worker.send(FLOOD, "m1", count=100)
    quiet = worker.send(QUIET, "m0")
    worker.finish()
    assert 1 <= worker.served.index(quiet) <= 4
    assert (len(worker.served), worker.loads) == (101, ["m1", "m0", "m1"])


def test_a_quiet_tenants_load_does_not_wait_for_the_backlog_behind_the_floods_own_next_load():
    worker = SteppedWorker()
    worker.send(QUIET, "m0")  # as many loads as the flood will have had, whose turn is then next
    worker.finish()
    worker.send(FLOOD, "m1", count=100)
    worker.send(FLOOD, "m2", count=100)
    quiet = worker.send(QUIET, "m0")
    worker.finish()
    assert worker.served.index(quiet) <= 10
    assert len(worker.served) == 202


def test_tenants_with_similar_backlogs_do_not_preempt_each_other():
    worker = SteppedWorker()
    worker.send(FLOOD, "m1", count=60)
    worker.send(QUIET, "m0", count=40)
    worker.finish()
    assert worker.loads == ["m1", "m0"]
