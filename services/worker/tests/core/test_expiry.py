"""A caller can free a model that it is done with, but not one that others use."""

from dataclasses import replace

import pytest
from core_player import Request
from steered_engine import catalogue_of

from roost.cluster.catalogue import Catalogue
from roost.cluster.models.replica_bounds import ReplicaBounds
from roost.cluster.replica import Replica
from roost.cluster.worker_state import CacheResult
from roost.infra.auth.callers import Caller, caller
from roost.infra.auth.roles import Role
from roost.worker.core.cache.residency import Cause, Close
from roost.worker.core.worker_core import Capacity, WorkerCore
from roost.worker.rpc.codec import scoped_caller


def new_core(**settings) -> WorkerCore:
    (spec,) = catalogue_of(m=40)
    catalogue = Catalogue([replace(spec, name="m", aliases=("alias",), **settings)])
    return WorkerCore("w", catalogue, Capacity(100_000_000, 1, 4), unmeasured_load_s=lambda _: 1.0)


def used_by_ada(**settings) -> WorkerCore:
    """Return a core whose model took 2 s to load, for a request of Ada's that ended at second 10."""
    core = new_core(**settings)
    job = core.arrive(Request("m", caller="ada"), 0.0)
    core.lifecycle.loaded(job.lease.residency, 1, 2.0)
    core.release(job, 10.0, is_ok=True)
    return core


def is_loaded_at(core: WorkerCore, now: float) -> bool:
    core.commands.unload_idle(now)
    return core.cache.find(Replica("m")) is not CacheResult.COLD_START


def test_the_only_caller_unloads_a_model_at_once_and_is_named_in_its_history():
    core = used_by_ada()
    core.commands.expire("alias", "ada", 10.0)
    assert [each.residency.unload_cause for each in core.effects() if isinstance(each, Close)] == [Cause("keep_alive", "ada")]


@pytest.mark.parametrize(("settings", "until"), [({}, 70.0), ({"cold_start_worth_s": 5.0}, 15.0)])
def test_another_callers_use_holds_a_model_for_what_a_cold_start_is_worth(settings, until):
    core = used_by_ada(**settings)
    core.commands.expire("m", "bob", 11.0)
    assert is_loaded_at(core, until - 0.1)
    assert not is_loaded_at(core, until)


def test_a_model_is_unloaded_once_all_its_callers_are_done():
    core = used_by_ada()
    core.release(core.arrive(Request("m", caller="bob"), 11.0), 12.0)
    core.commands.expire("m", "bob", 12.0)
    assert is_loaded_at(core, 12.0)
    core.commands.expire("m", "ada", 13.0)
    assert not is_loaded_at(core, 13.0)


def test_running_and_queued_requests_finish_first():
    core = used_by_ada()
    jobs = [core.arrive(Request("m", caller="ada"), 11.0) for _ in range(2)]
    core.commands.expire("m", "ada", 12.0)
    for job in jobs:
        assert is_loaded_at(core, 1e6)
        core.release(job, 1e6)
    assert not is_loaded_at(core, 1e6)


def test_a_later_request_cancels_the_unload():
    core = used_by_ada()
    core.commands.expire("m", "bob", 11.0)
    core.release(core.arrive(Request("m", caller="ada"), 12.0), 13.0)
    assert is_loaded_at(core, 1e6)


def test_a_load_command_counts_as_a_use_by_the_unnamed_caller():
    core = used_by_ada()
    core.commands.preload("m", 11.0)
    core.commands.expire("m", "ada", 12.0)
    assert is_loaded_at(core, 12.0)
    core.commands.expire("m", "", 12.0)
    assert not is_loaded_at(core, 12.0)


def test_a_pinned_model_stays_even_after_it_is_unpinned():
    core = used_by_ada()
    core.commands.preload("m", 11.0, is_pinned=True)
    core.commands.expire("m", "ada", 12.0)
    core.commands.unpin("m", 13.0)
    assert is_loaded_at(core, 1e6)


def test_a_model_with_a_minimum_replica_count_stays():
    core = used_by_ada(copies=ReplicaBounds(at_least=1))
    core.commands.expire("m", "ada", 11.0)
    assert is_loaded_at(core, 1e6)


def test_a_load_whose_caller_has_left_is_cancelled():
    core = new_core()
    core.release(core.arrive(Request("m", caller="ada"), 0.0), 1.0)
    core.commands.expire("m", "ada", 1.0)
    assert not is_loaded_at(core, 1.0)


@pytest.mark.parametrize(("role", "is_trusted"), [(Role.GATEWAY, True), (Role.OPERATOR, True), (Role.CLIENT, False)])
def test_only_a_gateway_or_operator_speaks_for_a_key(role, is_trusted):
    outside = caller.set(Caller(role, "someone"))
    try:
        assert (scoped_caller("key ada") == "key ada") is is_trusted
        assert scoped_caller("key ada") != scoped_caller("key bob")
    finally:
        caller.reset(outside)
