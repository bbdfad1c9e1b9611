"""Real worker cores report their conversations to real schedulers, over protobuf or gossip records, in virtual time."""

import random
from collections import Counter
from dataclasses import replace

import pytest
from core_player import Request
from steered_engine import catalogue_of

from roost.cluster.conversations import MAX_GOSSIPED, MAX_REPORTED, NO_CONVERSATIONS, describe
from roost.cluster.errors import InvalidField
from roost.cluster.prefix import hash_prompt
from roost.cluster.view import ClusterView
from roost.cluster.worker_state import Liveness
from roost.flow.last_workers import LastWorkers
from roost.gossip.core.publishing import Publisher
from roost.gossip.core.remote_worker import RemoteWorker
from roost.gossip.protocol.counters import Counters
from roost.gossip.protocol.state.cold_state import ColdState
from roost.gossip.wire.record_format import record_from_bytes, record_to_bytes
from roost.placement.config import SchedulerConfig
from roost.placement.decider import Decider
from roost.placement.inputs import Forgotten, LivenessUpdate, Reported
from roost.placement.queueing.fairness import Tenant
from roost.placement.recording.events import RecordingHeader
from roost.placement.recording.journal import Journal
from roost.placement.recording.reader import RecordingReader
from roost.placement.recording.replay import verify
from roost.placement.recording.writer import RecordingWriter
from roost.placement.request import LastWorker, PlacementRequest
from roost.service.codec.decisions import request_from_wire, request_to_wire
from roost.service.codec.report_deltas import ReportReader, delta_to_wire
from roost.service.codec.workers import state_to_wire
from roost.worker.core.cache.residency import Cause
from roost.worker.core.reporting.reports import ReportBuilder
from roost.worker.core.worker_core import Capacity, WorkerCore


def text(seed, tokens):
    return random.Random(str(seed)).randbytes(4 * tokens)


class Worker:
    def __init__(self, name="w", *, members=0):
        """With `members`, its reports go through the gossip records of a cluster of that size."""
        self.core = WorkerCore(name, catalogue_of(m=40), Capacity(10**8, 4, 4), unmeasured_load_s=lambda _: 1.0)
        job = self.core.arrive(Request("m"), 0.0)
        self.core.lifecycle.loaded(job.lease.residency, 4, 0.0)
        self.core.release(job, 0.0)
        self.core.times.record_prefill("m", 0.001)
        self.reports, self.reader, self.last = ReportBuilder(self.core, epoch=1), ReportReader(), None
        self.members, self.cold, self.remote = members, ColdState(1), RemoteWorker(name, record_from_bytes)
        self.publisher = Publisher(self.cold.write, Counters(), write=record_to_bytes)
        self.changes = {}

    def serve(self, prompt, *, tenant="", session=0, cached=-1, fails=False, now=0.0):
        hashes = hash_prompt(prompt)
        job = self.core.arrive(Request("m"), now)
        if (turn := describe("m", tenant, hashes, session)) is not None:
            self.core.begin_turn(job, turn, hashes, now)
        job.tokens = job.prompt_tokens = len(prompt) // 4
        job.cached_tokens = cached
        job.has_failed = fails
        job.prompt_token_s = 0.001
        self.core.release(job, now, is_ok=not fails)

    def report(self, now=0.0):
        state = self.reports.next_report(now, now, None, has_catalogue=True, outcomes=(), follows=self.last.sequence if self.last else 0)
        self.wire, self.last = delta_to_wire(state, self.last), state
        state = self.reader.read(self.wire)
        if self.members:
            self.publisher.publish_conversations(state.conversations, self.members, now)
            self.publisher.publish_worker(state, Liveness.LIVE, now)
            state = self.remote.update(self.cold.items()).state
        return replace(state, **self.changes)

    def lengths(self):
        return [held.tokens for held in self.report().conversations.values()]


class Cluster:
    def __init__(self, count=4, members=0):
        self.workers = {f"w{number}": Worker(f"w{number}", members=members) for number in range(count)}
        self.now, self.is_gossip = 0.0, members > 0
        self.restart()

    def restart(self, without=""):
        self.decider = Decider(ClusterView(), SchedulerConfig("c", is_view_shared=self.is_gossip), rng=random.Random(0))
        self.recorded = []
        seed = int(self.now * 10)
        self.journal = Journal(self.decider, self.recorded.append, lambda: (seed, random.Random(seed)), plane="central", wall_offset_s=0)
        for name in self.workers:
            if name != without:
                self.report(name)

    def report(self, name):
        self.now += 0.1
        self.apply(Reported(self.workers[name].report(self.now), is_streamed=True, stream=1))

    def apply(self, event):
        self.decider.handle_event(event, self.now)
        self.journal.record_event(event, self.now, self.decider.effects())

    def route(self, prompt, tenant="", **more):
        self.now += 6  # reservations expire
        blocks, length = hash_prompt(prompt)
        request = PlacementRequest("r", "m", prefix=blocks, prefix_bytes=length, tenant=Tenant(tenant) if tenant else None, **more)
        request = request_from_wire(request_to_wire(request))
        decision = self.decider.schedule(request, self.now)
        self.journal.record_request(request, self.now, decision)
        return decision

    def send(self, prompt, tenant="", session=0):
        name = self.route(prompt, tenant, session=session).worker_id
        self.place(name, prompt, tenant=tenant, session=session)
        return name

    def place(self, name, prompt, **more):
        self.workers[name].serve(prompt, now=self.now, **more)
        self.report(name)


@pytest.mark.parametrize("members", [0, 4, 5000], ids=["central", "gossip", "gossip without refreshes"])
@pytest.mark.parametrize("shared_tokens", [0, 2000, 90_000], ids=["unrelated", "one system prompt", "forks"])
@pytest.mark.parametrize("session", [0, 7])
def test_a_new_scheduler_sends_each_turn_to_the_worker_that_has_the_last(members, shared_tokens, session):
    cluster, rng = Cluster(members=members), random.Random(1)
    chats = [text("shared", shared_tokens) + text(number, 1500) for number in range(8)]
    for number, chat in enumerate(chats):
        cluster.place(f"w{number % 4}", chat, session=session)
    for turn in range(12):
        if turn % 3 == 0:
            cluster.restart()
        for number in range(8):
            chats[number] += rng.randbytes(rng.randrange(50, 12_000))
            assert cluster.send(chats[number], session=session) == f"w{number % 4}"


@pytest.mark.parametrize("system_tokens", [0, 3000])
def test_users_who_all_open_alike_spread_and_then_stay(system_tokens):
    cluster = Cluster()
    opening = text("system", system_tokens) + b"Hi"
    homes = []
    for user in range(200):
        cluster.send(opening)
        homes.append(cluster.send(opening + text(user, 1000)))
    assert max(Counter(homes).values()) < 90
    cluster.restart()
    assert [cluster.send(opening + text(user, 1500)) for user in range(200)] == homes


@pytest.mark.parametrize("tokens", [4096, 65_536, 100_000])
def test_a_prompt_whose_end_was_edited_is_still_found(tokens):
    cluster = Cluster()
    cluster.place("w2", text(1, tokens))
    assert cluster.route(text(1, tokens - 500) + text(2, 900)).worker_id == "w2"


@pytest.mark.parametrize("tokens", [9000, 20_000, 50_000, 65_000, 100_000])
def test_a_prompt_that_was_rewound_by_three_quarters_is_still_found(tokens):
    cluster, chat = Cluster(), text("chat", tokens)
    cluster.place("w2", chat)
    cluster.restart()
    decision = cluster.route(chat[: len(chat) // 4 + 512] + text("other", 200))
    assert (decision.worker_id, "prompt tokens" in decision.reason) == ("w2", True)


def test_a_large_cluster_indexes_each_workers_longest_conversations(monkeypatch):
    monkeypatch.setattr("roost.placement.state.reported_conversations.MAX_INDEXED", 8)
    cluster, chats = Cluster(), [text(number, 1000 + 500 * number) for number in range(16)]
    for number, chat in enumerate(chats):
        cluster.place(f"w{number % 4}", chat)
    cluster.restart()
    for name in cluster.workers:
        cluster.report(name)
    found = ["prompt tokens" in cluster.route(chat + b"more").reason for chat in chats]
    assert found == [False] * 8 + [True] * 8


def test_an_older_clients_conversations_keep_their_workers_beside_reported_ones(monkeypatch):
    monkeypatch.setattr("roost.placement.state.prefixes.BLOCKS_PER_WORKER", 100)
    cluster = Cluster()
    for name in cluster.workers:
        cluster.place(name, text(name, 1000))
    cluster.now += 1000
    chats, workers = {}, {}
    for number in range(16):  # their 300 blocks need the share of several workers
        chats[number] = text(number, 2000)
        workers[number] = cluster.route(chats[number]).worker_id
        assert cluster.route(chats[number] + text("next", 200)).worker_id == workers[number]
    assert {number: cluster.route(chat + text("next", 400)).worker_id for number, chat in chats.items()} == workers


def test_a_conversation_that_has_moved_follows_its_longer_copy():
    cluster = Cluster()
    cluster.place("w3", text(1, 51_000))
    cluster.place("w1", text(1, 50_000))
    assert cluster.route(text(1, 90_000)).worker_id == "w3"


def test_a_second_turn_is_found_before_any_speed_is_known():
    cluster = Cluster()
    for worker in cluster.workers.values():
        worker.changes = {"timings": {}}
    cluster.restart()
    homes = [cluster.send(text(number, 3000)) for number in range(12)]
    assert [cluster.send(text(number, 4000)) for number in range(12)] == homes


def test_a_turn_that_left_a_queue_is_not_expected_on_that_worker():
    cluster = Cluster(3)
    for worker in cluster.workers.values():
        worker.core.times.record_saving("m", 1000)
    cluster.restart()
    for number in range(10):
        cluster.place("w0", text(number, 5000))
        cluster.route(text(number, 5500), excluded=frozenset({"w0", "w2"}))
        assert cluster.route(text(number, 5500), excluded=frozenset({"w0", "w1"})).cache_peer == "w0"
        cluster.place("w2", text(number, 5500))
        assert cluster.route(text(number, 6000)).worker_id == "w2"


def test_a_turn_that_a_worker_gave_back_is_not_expected_there_before_any_report():
    cluster = Cluster(count=2)
    for worker in cluster.workers.values():
        worker.core.times.record_saving("m", 1000)
    cluster.restart()
    first = cluster.route(text(1, 9000)).worker_id
    second = cluster.route(text(1, 9000), excluded=frozenset({first}))
    assert not second.cache_peer
    cluster.workers[second.worker_id].changes = {"busy_slots": 4, "queue_depth": 50}
    cluster.report(second.worker_id)
    third = cluster.route(text(1, 9500))
    assert (third.worker_id, third.cache_peer) == (first, second.worker_id)


def test_another_tenants_conversation_is_not_used():
    cluster = Cluster()
    cluster.place("w1", text(1, 9000), tenant="a")
    cluster.place("w2", text(1, 5000), tenant="b")
    assert cluster.route(text(1, 9500), "b").worker_id == "w2"
    assert cluster.route(text(1, 9500), "a").worker_id == "w1"


@pytest.mark.parametrize("is_evicted", [False, True])
def test_a_request_does_not_queue_for_a_cache_that_was_evicted(is_evicted):
    cluster = Cluster()
    home = cluster.send(text(1, 9000))
    cluster.workers[home].core.conversations.set_capacity("m", 10_000 if is_evicted else 10**6)
    cluster.workers[home].changes = {"busy_slots": 4}
    cluster.place(home, text(2, 10_000))
    assert (cluster.route(text(1, 9500)).worker_id != home) is is_evicted


@pytest.mark.parametrize("members", [0, 2, 100])
@pytest.mark.parametrize("restarts", [False, True])
def test_only_the_start_of_a_partly_evicted_conversation_is_expected(members, restarts):
    cluster = Cluster(count=1, members=members)
    cluster.workers["w0"].core.conversations.set_capacity("m", 12_000)
    cluster.send(text(1, 8192))
    cluster.send(text(2, 10_000))
    cluster.now += 100
    cluster.report("w0")
    if restarts:
        cluster.restart()
    assert "2048 prompt tokens" in cluster.route(text(1, 8192) + text(3, 500)).reason
    cluster.place("w0", text(1, 8192) + text(3, 512), cached=2000)
    cluster.restart()
    assert "8704 prompt tokens" in cluster.route(text(1, 8192) + text(3, 1024)).reason


@pytest.mark.parametrize("seed", range(10))
def test_reports_stay_valid_through_cancels_rewinds_long_responses_and_evictions(seed):
    worker, rng = Worker(), random.Random(seed)
    worker.core.conversations.set_capacity("m", 60_000)
    for _ in range(150):
        prompt = text(rng.randrange(12), rng.choice((2000, 2500, 3000, 9000)))
        hashes = hash_prompt(prompt)
        job = worker.core.arrive(Request("m"), 0.0)
        worker.core.begin_turn(job, describe("m", "", hashes), hashes, 0.0)
        job.prompt_tokens = len(prompt) // 4
        job.tokens = job.prompt_tokens + rng.choice((10, 20_000))
        worker.core.release(job, 0.0, is_ok=rng.random() < 0.7)
        assert all(0 < held.cached_bytes <= held.prompt_bytes for held in worker.report().conversations.values())


def test_a_worker_that_reports_nothing_keeps_the_conversations_that_it_was_sent():
    cluster = Cluster()
    for name in ("w0", "w1"):
        cluster.workers[name].changes = {"conversations": NO_CONVERSATIONS, "reports_conversations": False}
    homes = [cluster.send(text(number, 3000)) for number in range(30)]
    assert len(set(homes)) == 4
    assert [cluster.send(text(number, 4000)) for number in range(30)] == homes


@pytest.mark.parametrize(("bytes_per_s", "source"), [(0, "w0"), (10**9, "w0"), (10**8, "")], ids=["unmeasured", "fast", "slow"])
def test_a_large_cache_is_copied_unless_the_measured_rate_is_too_low(bytes_per_s, source):
    cluster = Cluster(2)
    cluster.workers["w0"].core.times.record_saving("m", 131_000)
    cluster.workers["w0"].changes = {"is_draining": True}
    cluster.place("w0", text(1, 50_000))
    cluster.workers["w1"].core.copy_rate.record(bytes_per_s, 1.0, 0.0)
    cluster.report("w1")
    assert cluster.route(text(1, 51_000)).cache_peer == source
    assert cluster.workers["w1"].report(3600.0).copy_bytes_per_s == 0, "an old rate is measured again"


@pytest.mark.parametrize(
    "event", [None, Forgotten("w1"), LivenessUpdate("w1", Liveness.SUSPECT, is_sidecar_lost=True)], ids=["new", "left", "killed"]
)
def test_a_conversation_stays_for_a_while_on_a_worker_that_a_restart_hides(event):
    cluster, last = Cluster(members=4 if event else 0), LastWorker("w1", "host:1")
    cluster.now = 1000.0
    if event:
        cluster.apply(event)
    else:
        cluster.restart(without="w1")
    assert cluster.route(text(1, 5000), last_worker=last).worker_address == "host:1"
    assert cluster.route(text(1, 5000), last_worker=last, excluded=frozenset({"w1"})).worker_id != "w1"
    cluster.now += 60
    assert cluster.route(text(1, 5000), last_worker=last).worker_id != "w1"


def test_a_conversation_leaves_a_worker_that_has_drained_and_gone():
    cluster = Cluster(members=4)
    cluster.now = 1000.0
    cluster.workers["w1"].changes = {"is_draining": True}
    cluster.report("w1")
    cluster.apply(Forgotten("w1"))
    assert cluster.route(text(1, 5000), last_worker=LastWorker("w1", "host:1")).worker_id != "w1"
    cluster.journal.start_file()
    assert cluster.route(text(1, 5000), last_worker=LastWorker("w1", "host:1")).worker_id != "w1"


@pytest.mark.parametrize("members", [0, 4])
def test_a_recording_reproduces_these_decisions(members):
    cluster, rng = Cluster(members=members), random.Random(2)
    for worker in cluster.workers.values():
        worker.core.conversations.set_capacity("m", 20_000)
    for step in range(200):
        if step == 80:
            cluster.recorded.clear()
            cluster.journal.start_file()
            cluster.apply(LivenessUpdate("w1", Liveness.SUSPECT, is_sidecar_lost=True))
            assert cluster.route(text(0, 5000), last_worker=LastWorker("w1", "host:1")).worker_id == "w1"
        cluster.send(text("system", 1000) + text(rng.randrange(30), 1000 + 20 * step), rng.choice("ab"), rng.randrange(3))
    writer = RecordingWriter()
    lines = "".join(writer.first_lines(each) if isinstance(each, RecordingHeader) else writer.line(each) for each in cluster.recorded)
    assert verify(RecordingReader().read(lines.splitlines(keepends=True)), random.Random) == (121, 121, None)


def test_a_conversation_leaves_a_worker_whose_own_sidecar_has_lost_it():
    cluster = Cluster(members=4)
    cluster.apply(LivenessUpdate("w1", Liveness.SUSPECT))
    assert cluster.route(text(1, 5000), last_worker=LastWorker("w1", "host:1")).worker_id != "w1"


def test_many_holders_of_one_prompt_hide_no_other_worker_or_tenant():
    cluster = Cluster()
    cluster.place("w1", text(1, 4096), tenant="a")
    for number in range(100):
        cluster.place("w2", text(1, 4096) + text(number + 2, 600), tenant=f"t{number % 10}")
    assert cluster.route(text(1, 5000), "a").worker_id == "w1"


# --- one worker ---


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
    worker.core.conversations.set_capacity("m", 31_000)
    for number in range(10):
        worker.serve(text("system", 20_000) + text(number, 1000), cached=20_000 if number else 0)
    assert len(worker.lengths()) == 10


def test_a_rewound_conversation_still_takes_space_once_its_earlier_form_has_gone():
    worker = Worker()
    worker.core.conversations.set_capacity("m", 100_000)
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
    worker.core.conversations.set_capacity("m", 100_000)
    for number in range(3):
        worker.serve(text(number, 40_000), cached=0)
    worker.serve(text(0, 40_000), cached=cached)
    for _ in range(30):
        worker.serve(text(0, 40_000), cached=40_000)
    assert worker.core.conversations.capacity_tokens("m") == pytest.approx(capacity_tokens, rel=0.01)


@pytest.mark.parametrize("stated_tokens", [0, 20_000, 10**7], ids=["unknown", "too low", "too high"])
def test_cached_tokens_correct_the_capacity(stated_tokens):
    worker, rng, cache = Worker(), random.Random(1), []
    if stated_tokens:
        worker.core.conversations.set_capacity("m", stated_tokens)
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
    worker.core.lifecycle.closed(worker.core.commands.unload("m", 2.0), 2.0)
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


def test_a_client_sends_one_next_turn_to_the_last_worker_until_that_fails():
    def take(prompt, tenant="a"):
        return known.take(describe("m", tenant, hash_prompt(prompt)), hash_prompt(prompt))

    known, decision = LastWorkers(), Cluster().route(b"")
    known.record(describe("m", "a", hash_prompt(text(1, 9000))), decision)
    assert take(text(1, 9500), "b") is None
    assert take(text(1, 5000) + text(2, 5000)) is None
    assert known.if_usable(take(text(1, 12_000)), ()) is decision
    assert take(text(1, 12_000)) is None
    known.if_usable(None, {decision.worker_id})
    assert known.if_usable(decision, ()) is None
