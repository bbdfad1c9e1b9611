"""A scheduler prices the work that workers report."""

from contextlib import nullcontext

import pytest

from roost.cluster.errors import DeadlineImpossible, NoWorkers
from roost.cluster.prefix import TOKEN_BYTES
from roost.scheduler.autoscaling import WorkersWanted
from roost.scheduler.cost.contention import destroyed_s
from roost.worker.core.reporting.work import IDLE_HALF_LIFE_S
from tests.scheduling.working_cluster import GPU, ON_GPU, TOKEN_S, Cluster, Worker, text


def test_a_faster_worker_gets_more_but_the_slower_one_is_used():
    served = Cluster(Worker("a"), Worker("b", slowness=2.0)).share_out(1.0, count=300, gap_s=0.25)
    assert served["a"] > served["b"] > 30


@pytest.mark.parametrize("delay_s", [0.5, 10.0])
def test_one_slow_first_request_does_not_starve_a_worker(delay_s):
    a, b = Worker("a"), Worker("b")
    a.serve(text(0, 1000), 1.0)
    b.serve(text(1, 1000), 1.0, delay_s=delay_s)
    assert Cluster(a, b).share_out(20.0)["b"] > 25


def test_a_worker_that_was_slow_for_a_while_is_tried_again():
    a, b = Worker("a"), Worker("b", slowness=5.0)
    now = 1.0
    for number in range(20):
        now = b.serve(text(number, 2000), now)
    b.slowness = 1.0
    assert Cluster(a, b).share_out(now, count=int(6 * IDLE_HALF_LIFE_S / 1.5), gap_s=1.5)["b"] > 100


def test_a_gpu_says_nothing_of_a_model_that_runs_elsewhere():
    a, b = Worker("a", pools=GPU), Worker("b")
    a.serve(text(0, 2000), 1.0)
    assert Cluster(a, b).share_out(20.0)["b"] > 25


def test_a_new_conversation_avoids_a_full_cache_although_slots_are_free():
    a, b = Worker("a", cache_tokens=200_000), Worker("b", cache_tokens=200_000)
    now = 1.0
    for number in range(2):
        for worker, tokens in ((a, 100_000), (b, 10_000)):
            chat = text(tokens + number, tokens + 1000)
            now = worker.serve(chat[: tokens * TOKEN_BYTES], now)
            now = worker.serve(chat, now, cached_tokens=tokens)
    assert Cluster(a, b).route(text(99, 100_000), now) == "b"


@pytest.mark.parametrize("waiting", [0, 30])
def test_among_many_replicas_a_turn_stays_with_its_cache_unless_much_work_is_ahead(waiting):
    cluster = Cluster(*(Worker(f"w{number}", cache_tokens=10**7) for number in range(20)))
    home = cluster.workers[cluster.route(text(1, 50_000), 1.0)]
    now = home.serve(text(1, 50_000), 1.0)
    for number in range(waiting):
        home.start(text(100 + number, 50_000), now)
    assert (cluster.workers[cluster.route(text(1, 51_000), now)] is home) == (not waiting)


def test_among_many_replicas_a_turn_goes_to_an_idle_worker_that_has_nearly_all_of_it():
    cluster = Cluster(*(Worker(f"w{number}", cache_tokens=10**7) for number in range(20)))
    cluster.workers["w3"].serve(text(1, 98_304), 1.0)
    now = cluster.workers["w7"].serve(text(1, 99_000), 1.0)
    cluster.workers["w7"].start(text(2, 20_000), now)
    assert cluster.route(text(1, 100_000), now) == "w3"


def test_another_models_requests_are_not_in_the_batch():
    a, b = Worker("a", "mn", cache_tokens=150_000), Worker("b", cache_tokens=150_000)
    chat = text(1, 101_000)
    b.serve(text(3, 100_000), 1.0)
    a.serve(chat[: 100_000 * TOKEN_BYTES], 1.0)
    for _ in range(16):
        a.start(b"hi", 20.0, "n")
    assert Cluster(a, b).route(chat, 20.0, deadline_s=1.0) == "a"


def test_a_deadline_counts_the_work_ahead_on_every_worker():
    a, b = Worker("a"), Worker("b")
    chat = text(1, 62_000)
    a.serve(chat[: 60_000 * TOKEN_BYTES], 1.0)
    b.serve(text(3, 60_000), 1.0)
    a.start(text(2, 30_000), 20.0)
    assert Cluster(a, b).route(chat, 20.0) == "a"
    assert Cluster(a, b).route(chat, 20.0, deadline_s=2.0) == "b"


@pytest.mark.parametrize(("is_observed", "now"), [(True, 30.0), (False, 30.0), (True, 3000.0)])
def test_only_a_wait_that_was_lately_observed_is_a_reason_to_refuse(is_observed, now):
    a = Worker("a")
    after_s = a.serve(text(1, 60_000), 1.0)
    if is_observed:
        a.serve_in_order([text(3, 30_000), text(4, 30_000)], after_s)
    a.start(text(2, 30_000), now)
    with pytest.raises(DeadlineImpossible) if is_observed and now < 100 else nullcontext():
        Cluster(a).route(text(5, 1000), now, deadline_s=2.0)


@pytest.mark.parametrize("load_s", [0.05, 20.0])
@pytest.mark.parametrize("is_end_reported", [True, False])
def test_one_chat_uses_one_replica(load_s, is_end_reported):
    a = Worker("a", cache_tokens=100_000, load_s=load_s)
    cluster = Cluster(a, Worker("b", "", load_s=load_s))
    chat, now = text(1, 96_000), 1.0
    for tokens in range(30_000, 95_000, 1000):
        job = a.start(chat[: tokens * TOKEN_BYTES], now)
        first_token_at = a.prefill(job, now, cached_tokens=tokens - 1000 if tokens > 30_000 else 0)
        if is_end_reported:
            now = a.finish(job, first_token_at)
        assert cluster.route(chat[: (tokens + 1000) * TOKEN_BYTES], max(now, first_token_at)) == "a"
        if not is_end_reported:
            now = a.finish(job, first_token_at)
    assert cluster.loads == []


def test_contention_adds_a_replica_although_slots_are_free():
    a = Worker("a")
    cluster = Cluster(a, Worker("b", ""))
    now = a.serve(text(0, 60_000), 1.0)
    for number in range(1, 9):
        prompt = text(number, 60_000)
        if cluster.route(prompt, now) == "b" or cluster.loads:
            return
        a.start(prompt, now)
        now += 1.0
    pytest.fail("no second replica")


def test_the_recommended_worker_count_follows_the_work():
    def recommended(tokens, callers):
        a = Worker("a")
        cluster, now = Cluster(a), 1.0
        for number in range(50):
            prompts = [text(f"{number} {each}", tokens) for each in range(callers)]
            for prompt in prompts:
                cluster.route(prompt, now)
            now = a.serve_in_order(prompts, now)
        return WorkersWanted().update(cluster.decider.placer.plan_context, now)

    assert recommended(500, callers=2) == 1
    assert recommended(100_000, callers=2) > 1
    assert recommended(100_000, callers=1) == 1


def test_a_request_waits_for_the_kv_cache_that_a_batch_fills():
    def wait_s(cache_tokens):
        a = Worker("a", cache_tokens=cache_tokens)
        now = a.serve(text(0, 2000), 1.0)
        now = a.prefill(a.start(text(1, 90_000), now), now)
        return Cluster(a).decide(text(2, 50_000), now).estimated_wait_s

    assert wait_s(100_000) > wait_s(200_000) + 0.3


def test_evicting_a_replica_costs_the_prefill_of_its_conversations():
    a = Worker("a")
    now = 1.0
    for tokens in (50_000, 51_000, 52_000):
        now = a.serve(text(1, 52_000)[: tokens * TOKEN_BYTES], now, cached_tokens=0 if tokens == 50_000 else tokens - 1000)
    cluster = Cluster(a)
    cluster.report(now)
    placer = cluster.decider.placer
    assert 0.3 * TOKEN_S * 52_000 < destroyed_s(placer.fleet.get("a"), "m", placer.estimates) < 2 * TOKEN_S * 52_000


@pytest.mark.parametrize("is_gpu_measured", [True, False])
def test_an_unmeasured_gpu_is_taken_to_be_faster_than_a_cpu(is_gpu_measured):
    gpu, cpu = Worker("gpu", pools=GPU, listed=ON_GPU), Worker("cpu")
    now = (gpu if is_gpu_measured else cpu).serve(text(0, 2000), 1.0)
    cluster = Cluster(gpu, cpu)
    assert {cluster.route(text(number, 2000), now + 10 * number) for number in range(1, 9)} == {"gpu"}


def test_a_cancelled_request_is_not_measured():
    a = Worker("a")
    now = a.serve(text(0, 2000), 1.0)
    before = a.core.times.timings["m"]
    job = a.start(text(1, 2000), now)
    job.may_cache_prompt = True
    a.core.release(job, now + 0.3, is_ok=False)
    after = a.core.times.timings["m"]
    assert (after.speeds, after.typical) == (before.speeds, before.typical)


def test_speeds_follow_a_change_that_is_too_small_to_be_an_outlier():
    a = Worker("a")
    now = 1.0
    for number in range(300):
        a.slowness = 1.0 if number < 230 else 1.5
        now = a.serve(text(number, 1000), now)
    assert a.prefill_s(1000) == pytest.approx(1.5 * TOKEN_S * 1000, rel=0.05)


# --- how it travels ---


def test_one_caller_keeps_to_one_of_two_equal_replicas_so_that_the_other_can_time_out():
    cluster, now, used = Cluster(Worker("a"), Worker("b")), 10.0, set()
    for each in cluster.workers.values():
        each.serve(b"hi", 1.0)
    for _ in range(30):
        name = cluster.route(b"hi", now)
        used.add(name)
        now = cluster.workers[name].serve(b"hi", now) + 60.0
    assert len(used) == 1


@pytest.mark.parametrize(("max_copies", "expected"), [(0, "long"), (1, "short")])
def test_a_prompt_that_is_too_long_loads_another_replica_unless_max_copies_forbids_it(max_copies, expected):
    short = Worker("short", listed={"context_tokens": 2048, "max_copies": max_copies})
    long = Worker("long", "n", listed={"context_tokens": 65_536, "max_copies": max_copies})
    cluster = Cluster(short, long)
    cluster.decider.view.set_catalogue(short.report(0.5).catalogue)
    assert cluster.route(text(1, 20_000), 1.0) == expected


def test_a_prompt_that_has_exceeded_a_context_waits_for_the_longer_worker_that_it_has_left():
    cluster = Cluster(Worker("short", listed={"context_tokens": 2048}), Worker("long", listed={"context_tokens": 65_536}))
    assert cluster.route(text(1, 3000), 1.0, excluded=frozenset({"long"})) == "short"
    with pytest.raises(NoWorkers):
        cluster.route(text(1, 3000), 1.0, excluded=frozenset({"long"}), prompt_tokens=2048)
