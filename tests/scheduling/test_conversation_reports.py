"""A worker reports the conversations that its servers hold."""

import random

import pytest
from core_player import Request
from steered_engine import catalogue_of

from roost.cluster.conversations import MAX_GOSSIPED, MAX_REPORTED
from roost.cluster.errors import InvalidField
from roost.cluster.replica import Replica
from roost.infra.codec.report_deltas import ReportReader
from roost.infra.codec.workers import state_to_wire
from roost.worker.core.cache.residency import Cause
from roost.worker.core.worker_core import Capacity, WorkerCore
from tests.scheduling.reporting_cluster import Worker, text


def test_a_rejected_turn_leaves_the_conversation_as_it_was():
    worker = Worker()
    worker.serve(text(1, 9000))
    worker.serve(text(1, 10_000), fails=True)
    worker.serve(text(2, 10_000), fails=True)
    assert worker.lengths() == [9000]


def test_a_stop_migrates_the_models_that_others_serve_and_cannot_be_undone():
    core = WorkerCore("w", catalogue_of(a=10, b=10), Capacity(10**8, 4, 4), unmeasured_load_s=lambda _: 1.0)
    for name in "ab":
        core.arrive(Request(name), 0.0)
    core.drain(resume=False, until=100.0)
    core.begin_stop(1200.0)
    core.drain(resume=True)
    core.migrate_to({"a"})
    assert core.is_draining
    assert [name for name in "ab" if core.migration_reason(name, 30.0)] == ["a"]
    assert core.migration_reason("b", 100.0)


def test_only_changes_are_reported_and_the_clusters_state_has_none():
    worker = Worker()
    worker.serve(text(1, 5000))
    worker.serve(text(2, 5000))
    first = worker.report().conversations
    assert worker.report().conversations is first
    assert not worker.wire.conversations
    worker.serve(text(1, 6000))
    state = worker.report()
    assert [each.tokens for each in worker.wire.conversations] == [6000]
    assert state.conversations.keys() == first.keys()
    assert not state_to_wire(state).conversations


def test_a_fork_is_reported_beside_its_parent():
    worker = Worker()
    for prompt in (text(1, 5000), text(1, 9000), text(1, 5000), text(1, 5000) + text(2, 3000)):
        worker.serve(prompt)
    assert worker.lengths() == [9000, 8000]


def test_a_shared_system_prompt_takes_its_space_once():
    worker = Worker()
    worker.core.conversations.set_capacity(Replica("m"), 31_000)
    for number in range(10):
        worker.serve(text("system", 20_000) + text(number, 1000), cached=20_000 if number else 0)
    assert len(worker.lengths()) == 10


def test_a_rewound_conversation_still_takes_space_once_its_earlier_form_has_gone():
    worker = Worker()
    worker.core.conversations.set_capacity(Replica("m"), 100_000)
    worker.serve(text(1, 60_000), cached=0)
    rewound = text(1, 49_152) + text(2, 10_000)
    worker.serve(rewound, cached=49_152)
    worker.serve(rewound + text(3, 1000), cached=59_152)
    worker.serve(text(4, 85_000), cached=0)
    [held, _] = worker.report().conversations.values()
    assert held.tokens == 60_152
    assert 10_000 < held.cached_bytes // 4 < 25_000


@pytest.mark.parametrize(("cached", "capacity_tokens"), [(20_000, 100_000), (40_000, 132_000)], ids=["cut", "whole"])
def test_a_stated_capacity_is_exceeded_only_if_the_server_has_more(cached, capacity_tokens):
    worker = Worker()
    worker.core.conversations.set_capacity(Replica("m"), 100_000)
    for number in range(3):
        worker.serve(text(number, 40_000), cached=0)
    worker.serve(text(0, 40_000), cached=cached)
    for _ in range(30):
        worker.serve(text(0, 40_000), cached=40_000)
    assert worker.core.conversations.capacity_tokens(Replica("m")) == pytest.approx(capacity_tokens, rel=0.01)


@pytest.mark.parametrize("stated_tokens", [0, 20_000, 10**7], ids=["unknown", "too low", "too high"])
def test_cached_tokens_correct_the_capacity(stated_tokens):
    worker, rng, cache = Worker(), random.Random(1), []
    if stated_tokens:
        worker.core.conversations.set_capacity(Replica("m"), stated_tokens)
    for _ in range(600):
        number = rng.randrange(40)
        worker.serve(text(number, 5000), cached=5000 if number in cache else 0)
        cache = [*(each for each in cache if each != number), number][-10:]
    assert 10 <= len(worker.lengths()) <= 20


def test_a_server_that_never_admits_a_hit_keeps_its_conversations():
    worker = Worker()
    for turn in range(100):
        worker.serve(text(turn % 10, 5000), cached=0)
    assert len(worker.lengths()) == 10


@pytest.mark.parametrize(("has_lmcache", "places"), [(False, []), (True, [True])])
def test_an_unload_loses_the_conversations_unless_they_stay_in_ram(has_lmcache, places):
    worker = Worker()
    worker.core.times.record_kv_in_ram("m", is_kept=has_lmcache)
    worker.serve(text(1, 5000))
    worker.core.lifecycle.closed(worker.core.commands.unload("m", 2.0)[0], 2.0)
    assert [held.is_saved for held in worker.report().conversations.values()] == places


@pytest.mark.parametrize(("members", "limit"), [(0, MAX_REPORTED), (3, MAX_GOSSIPED)])
def test_the_newest_conversations_are_reported_up_to_a_limit(members, limit):
    worker = Worker(members=members)
    for number in range(limit + 50):
        worker.serve(text(number, 300 + number))
        if number % 50 == 0:
            worker.report(float(number))
    assert sorted(held.tokens for held in worker.report(1e6).conversations.values()) == list(range(350, limit + 350))


def test_conversations_give_way_to_models_in_a_full_gossip_state():
    worker = Worker(members=3)
    worker.cold.write({f"x/{number}": bytes(500) for number in range(125)})
    for number in range(100):
        worker.serve(text(number, 5000))
    assert "m" in worker.report().models


@pytest.mark.parametrize(
    ("field", "value"), [("prompt_bytes", 0), ("prompt_bytes", 2**31), ("prompt_bytes", 512), ("model", ""), ("evicted_bytes", 2**20)]
)
def test_a_malformed_conversation_is_rejected(field, value):
    worker = Worker()
    worker.serve(text(1, 5000))
    worker.report()
    setattr(worker.wire.conversations[0], field, value)
    with pytest.raises(InvalidField, match="conversations"):
        ReportReader().read(worker.wire)


def test_a_request_that_has_restarted_its_model_is_not_rerouted():
    core = Worker().core
    job = core.arrive(Request("m", can_reroute=True), 1.0)
    core.restart_for(job, 1.0, Cause("restarted"))
    core.arrive(Request("m", can_reroute=True), 1.0)
    assert core.reroute("m", 2, 1.0) == 1


@pytest.mark.parametrize("members", [0, 5000], ids=["central", "gossip without refreshes"])
@pytest.mark.parametrize("earlier", [[], [9000]], ids=["first turn", "later turn"])
def test_a_turn_that_is_rerouted_while_it_waits_for_cache_leaves_no_trace(members, earlier):
    worker = Worker(members=members)
    for tokens in earlier:
        worker.serve(text(1, tokens))
    worker.report()
    running = worker.core.arrive(Request("m"), 0.0)
    job = worker.begin(text(1, 20_000), can_reroute=True)
    assert max(worker.lengths()) > 19_000
    worker.core.resizer.wait_for_cache(job, 20_000, 20_000, 0.0)
    assert worker.core.reroute("m", 1, 0.0) == 1
    worker.core.release(job, 0.0)
    worker.core.release(running, 0.0)
    assert worker.lengths() == earlier
    work, _ = worker.core.work.work(Replica("m"), 0, 0.0)
    assert (work.prefill_s, work.batch_tokens) == (0, 0)


@pytest.mark.parametrize("has_lmcache", [False, True])
@pytest.mark.parametrize("ending", ["cancelled", "failed"])
def test_a_turn_that_ends_around_a_restart_leaves_only_what_has_survived(ending, has_lmcache):
    worker = Worker()
    worker.core.times.record_kv_in_ram("m", is_kept=has_lmcache)
    worker.serve(text(1, 9000))
    job = worker.begin(text(1, 9500))
    old = job.lease.residency
    worker.core.restart_for(job, 1.0, Cause("restarted"))
    worker.core.lifecycle.closed(old, 2.0)
    if ending == "failed":
        worker.core.lifecycle.loaded(job.lease.residency, 4, 3.0)
        job.has_failed = True
    worker.core.release(job, 4.0)
    assert worker.lengths() == ([9000] if has_lmcache else [])


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
@pytest.mark.parametrize("failing", [{0}, {1}, {0, 1}])
def test_a_prompt_that_runs_twice_at_once_stays_only_if_one_run_succeeds(order, failing):
    worker = Worker()
    jobs = [worker.begin(text(1, 9000)) for _ in range(2)]
    for number in order:
        jobs[number].has_failed = number in failing
        worker.core.release(jobs[number], 1.0, is_ok=number not in failing)
    assert len(worker.lengths()) == (len(failing) < 2)
