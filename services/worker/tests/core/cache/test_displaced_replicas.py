"""A command loads `new` in place of `spare`, which is still loading. `other` is ready and idle, and two models fit in memory."""

import pytest
from core_player import Request

from roost.cluster.catalogue import Catalogue, ModelSpec
from roost.cluster.errors import NoCapacity
from roost.cluster.memory.pools import HOST, Footprint, Holding, MemoryPool
from roost.cluster.memory.victims import Victims
from roost.cluster.replica import Replica
from roost.worker.core.cache.residency import Stage
from roost.worker.core.effects import Reject
from roost.worker.core.worker_core import Capacity, WorkerCore

GB = 10**9
NEW, SPARE, OTHER = map(Replica, ("new", "spare", "other"))
ASLEEP = Holding(10 * GB, Footprint(1, 0, 10 * GB))


@pytest.fixture
def core():
    specs = [ModelSpec(each.model, "simulated", "published", 10 * GB, footprint=Footprint(1, 10 * GB, 0)) for each in (NEW, SPARE, OTHER)]
    pools = MemoryPool(HOST, 50 * GB), MemoryPool("gpu0", 20 * GB)
    core = WorkerCore("w", Catalogue(specs), Capacity(70 * GB, 4, 16, pools=pools), unmeasured_load_s=lambda _: 60.0)
    load(core, OTHER)
    return core


def load(core, replica, *in_place_of, asleep=None):
    core.commands.preload(replica, 1.0, leaving=Victims(in_place_of))
    core.cache.get(replica).asleep = asleep
    core.lifecycle.loaded(core.cache.get(replica), 4, 1.0)


def displace(core):
    core.commands.preload(NEW, 2.0, leaving=Victims((SPARE,), evicts_no_other=True))


def test_the_start_is_cancelled_and_its_command_fails(core):
    command = core.commands.preload(SPARE, 1.0)
    displace(core)
    assert [each.holder for each in core.effects() if isinstance(each, Reject)] == [command]
    assert core.cache.get(SPARE).stage is Stage.CLOSING
    core.lifecycle.closed(core.cache.get(SPARE), 2.0)
    assert {each.replica: each.stage for each in core.cache.resident} == {OTHER: Stage.READY, NEW: Stage.LOADING}


def test_a_start_that_is_to_be_pinned_keeps_its_memory(core):
    core.commands.preload(SPARE, 1.0, is_pinned=True)
    with pytest.raises(NoCapacity):
        displace(core)


def test_a_start_goes_on_if_the_command_may_evict_others(core):
    core.commands.preload(SPARE, 1.0)
    core.commands.preload(NEW, 2.0, leaving=Victims((SPARE,)))
    assert (core.cache.get(SPARE).stage, core.cache.get(OTHER).stage) == (Stage.LOADING, Stage.CLOSING)


def test_a_request_that_cannot_leave_is_served_before_the_replica_goes(core):
    job = core.arrive(Request("spare", can_reroute=False), 1.0)
    displace(core)
    assert core.reroute(SPARE, 1, 2.0) == 0
    core.lifecycle.loaded(core.cache.get(SPARE), 4, 61.0)
    assert job.granted_at == 61.0
    core.release(job, 62.0, is_ok=True)
    assert (core.cache.get(SPARE).stage, core.cache.get(OTHER).stage) == (Stage.CLOSING, Stage.READY)


def test_a_request_that_has_often_been_rerouted_leaves_only_a_displaced_replica(core):
    core.arrive(Request("spare", can_reroute=False), 1.0).can_reroute_urgently = True
    assert core.reroute(SPARE, 1, 2.0) == 0
    displace(core)
    assert core.reroute(SPARE, 1, 2.0) == 1
    assert core.cache.get(SPARE).stage is Stage.CLOSING


def test_a_server_that_is_waking_goes_back_to_sleep(core):
    load(core, SPARE, asleep=ASLEEP)
    core.commands.preload(NEW, 1.0, leaving=Victims((SPARE,)))
    spare = core.cache.get(SPARE)
    core.lifecycle.slept(spare, ASLEEP, 1.0)
    core.commands.unload(NEW, 1.0)
    core.lifecycle.closed(core.cache.get(NEW), 1.0)
    core.commands.preload(SPARE, 1.0)
    displace(core)
    core.lifecycle.loaded(spare, 4, 3.0)
    assert spare.awake is not None
    core.lifecycle.slept(spare, ASLEEP, 4.0)
    assert (spare.stage, core.cache.get(NEW).stage) == (Stage.ASLEEP, Stage.LOADING)
