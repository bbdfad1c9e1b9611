"""Schedulers route by the conversations that workers report."""

import random
from collections import Counter

import pytest
from core_player import Request

from roost.cluster.conversations import NO_CONVERSATIONS, describe
from roost.cluster.decision import LastWorker
from roost.cluster.prefix import hash_prompt
from roost.cluster.replica import Replica
from roost.cluster.worker_state import Liveness
from roost.flow.known_workers import LastWorkers
from roost.scheduler.inputs import Forgotten, LivenessUpdate
from roost.scheduler.recording.events import RecordingHeader
from roost.scheduler.recording.reader import RecordingReader
from roost.scheduler.recording.replay import verify
from roost.scheduler.recording.writer import RecordingWriter
from tests.scheduling.reporting_cluster import Cluster, Worker, text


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
        for worker in cluster.workers.values():
            worker.has_two_callers(cluster.now)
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
    monkeypatch.setattr("roost.scheduler.state.reported_conversations.MAX_INDEXED", 8)
    cluster, chats = Cluster(), [text(number, 1000 + 500 * number) for number in range(16)]
    for number, chat in enumerate(chats):
        cluster.place(f"w{number % 4}", chat)
    cluster.restart()
    for name in cluster.workers:
        cluster.report(name)
    found = ["prompt tokens" in cluster.route(chat + b"more").reason for chat in chats]
    assert found == [False] * 8 + [True] * 8


def test_an_older_clients_conversations_keep_their_workers_beside_reported_ones(monkeypatch):
    monkeypatch.setattr("roost.scheduler.state.prefixes.BLOCKS_PER_WORKER", 100)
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
    cluster = saving_cluster()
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


def test_a_turn_that_a_worker_gave_back_copies_the_unreported_turn_before_it():
    cluster = Cluster(count=2)
    for worker in cluster.workers.values():
        worker.core.times.record_saving("m", 1000)
    cluster.restart()
    home = cluster.route(text(1, 9000)).worker_id
    assert cluster.route(text(1, 9500)).worker_id == home
    assert cluster.route(text(1, 9500), excluded=frozenset({home})).cache_peer == home


def test_a_caller_without_a_tenant_is_routed_to_its_own_conversation():
    cluster = Cluster()
    cluster.place("w1", text(1, 9000), tenant="#ada")
    cluster.place("w2", text(1, 5000), tenant="#eve")
    assert [cluster.route(text(1, 9000), owner=owner).worker_id for owner in ("#ada", "#eve")] == ["w1", "w2"]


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
    cluster.workers[home].core.conversations.set_capacity(Replica("m"), 10_000 if is_evicted else 10**6)
    cluster.workers[home].changes = {"busy_slots": 4}
    cluster.place(home, text(2, 10_000))
    assert (cluster.route(text(1, 9500)).worker_id != home) is is_evicted


@pytest.mark.parametrize("members", [0, 2, 100])
@pytest.mark.parametrize("restarts", [False, True])
def test_only_the_start_of_a_partly_evicted_conversation_is_expected(members, restarts):
    cluster = Cluster(count=1, members=members)
    cluster.workers["w0"].core.conversations.set_capacity(Replica("m"), 12_000)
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
    worker.core.conversations.set_capacity(Replica("m"), 60_000)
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
        worker.core.conversations.set_capacity(Replica("m"), 20_000)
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


def test_a_retry_copies_the_last_turn_and_not_its_own_attempt():
    cluster = saving_cluster()
    cluster.place("w0", text(1, 9000))
    cluster.route(text(1, 9500), excluded=frozenset({"w0", "w2"}))
    cluster.workers["w1"].begin(text(1, 9500))
    cluster.report("w1")
    assert cluster.route(text(1, 9500), excluded=frozenset({"w0", "w1"})).cache_peer == "w0"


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


def saving_cluster():
    cluster = Cluster(count=3)
    for worker in cluster.workers.values():
        worker.core.times.record_saving("m", 1000)
    cluster.restart()
    return cluster


def evict_all(cluster, name):
    cluster.workers[name].core.conversations.set_capacity(Replica("m"), 5000)
    for seed in (7, 8):
        cluster.place(name, text(seed, 4990))


def test_a_retry_copies_its_attempt_once_that_is_reported_as_saved():
    cluster = saving_cluster()
    home = cluster.send(text(1, 9000))
    core = cluster.workers[home].core
    core.lifecycle.closed(core.commands.unload("m", cluster.now)[0], cluster.now)
    cluster.report(home)
    assert cluster.route(text(1, 9000), excluded=frozenset({home})).cache_peer == home


def test_a_retry_copies_nothing_from_a_worker_that_has_evicted_its_last_turn():
    cluster = saving_cluster()
    home = cluster.send(text(1, 9000))
    cluster.route(text(1, 9500))
    evict_all(cluster, home)
    assert not cluster.route(text(1, 9500), excluded=frozenset({home})).cache_peer


def test_a_second_retry_does_not_copy_the_first_attempt():
    cluster = saving_cluster()
    first = cluster.route(text(1, 9000)).worker_id
    cluster.workers[first].begin(text(1, 9000))
    cluster.report(first)
    second = cluster.route(text(1, 9000), excluded=frozenset({first})).worker_id
    assert not cluster.route(text(1, 9000), excluded=frozenset({first, second})).cache_peer


def test_an_eviction_counts_at_a_worker_that_gave_a_later_turn_back():
    cluster = Cluster(count=2)
    home = cluster.send(text(1, 9000))
    cluster.route(text(1, 9500))
    other = cluster.route(text(1, 9500), excluded=frozenset({home})).worker_id
    cluster.place(other, text(1, 9500))
    evict_all(cluster, home)
    cluster.workers[other].changes = {"busy_slots": 4, "queue_depth": 5}
    cluster.report(other)
    assert cluster.route(text(1, 10_000)).worker_id == other
