"""A worker measures and reports its servers' work."""

import math
import random
from dataclasses import replace

import pytest

from roost.cluster.errors import InvalidField
from roost.cluster.replica import Replica
from roost.cluster.work import ModelWork, ServerSpeeds
from roost.gossip.core.work_changes import has_work_changed, published_work
from roost.infra.codec.workers import state_from_wire, state_to_wire
from roost.scheduler.recording.state_json import state_from_json, state_to_json
from roost.worker.core.reporting.speeds import SpeedMeter
from tests.scheduling.working_cluster import ANSWER_TOKENS, STEP_S, TOKEN_S, Worker, text


def test_a_wait_inside_the_server_is_work_ahead_and_not_slow_prefill():
    worker = Worker("a")
    worker.serve(text(0, 10_000), 1.0)
    jobs = [worker.start(text(number, 10_000), 10.0) for number in range(1, 9)]
    assert worker.work(10.0).prefill_s == pytest.approx(8.0, rel=0.05)
    assert worker.work(10.0).batch_tokens == pytest.approx(80_000, rel=0.02)
    now = 10.0
    for job in jobs:
        now = worker.prefill(job, now)
    assert worker.work(now).prefill_s == 0
    for job in jobs:
        worker.finish(job, now)
    assert worker.prefill_s(10_000) == pytest.approx(1.0, rel=0.05)


def uncounted(worker, prompt, now, *, new_tokens, is_beside_another=False):
    """Serve a request whose server prefills `new_tokens`, and does not say so."""
    other = worker.start(text("other", 300), now - 0.5) if is_beside_another else None
    job = worker.start(prompt, now)
    if other is not None:
        worker.finish(other, worker.prefill(other, now - 0.5, cached_tokens=300) - worker.slowness * STEP_S * (ANSWER_TOKENS - 1) + 0.5)
    first_token_at = worker.prefill(job, now, job.prompt_tokens - new_tokens)
    job.cached_tokens = -1
    return worker.finish(job, first_token_at) + 1.0


@pytest.mark.parametrize("is_busy", [False, True])
@pytest.mark.parametrize("slowness", [1.0, 20.0], ids=["too quick to be a prefill", "shown by a new prompt"])
def test_conversations_that_the_server_had_before_the_worker_do_not_make_prefill_seem_free(is_busy, slowness):
    worker, now, length = Worker("a", slowness=slowness), 1.0, 80_000
    for number in range(12):
        for tokens in range(length, length + 4000, 1000):
            now = uncounted(worker, text(number, tokens), now, new_tokens=1000, is_beside_another=is_busy)
        if number == 5 and slowness > 1:
            now = uncounted(worker, text(100, length), now, new_tokens=length, is_beside_another=is_busy)
    for number in (101, 102):
        now = uncounted(worker, text(number, length), now, new_tokens=1000)
    assert worker.prefill_s(length) == pytest.approx(slowness * TOKEN_S * length, rel=0.5)


def test_a_turn_that_waited_for_a_slot_is_not_taken_for_a_quick_miss():
    worker = Worker("a")
    now = uncounted(worker, text(1, 40_000), 1.0, new_tokens=40_000)
    for tokens in range(40_500, 44_000, 500):
        other = worker.start(text("other", 300), now)
        other_at = worker.prefill(other, now, cached_tokens=300)
        job = worker.start(text(1, tokens), now)
        first_token_at = worker.prefill(job, worker.finish(other, other_at), tokens - 500)
        job.cached_tokens = -1
        now = worker.finish(job, first_token_at)
    assert worker.prefill_s(40_000) == pytest.approx(4.0, rel=0.3)


def test_many_quick_new_conversations_in_a_row_show_a_faster_server():
    worker, now = Worker("a", slowness=20.0), 1.0
    now = uncounted(worker, text(0, 20_000), now, new_tokens=20_000)
    now = uncounted(worker, text(0, 21_000), now, new_tokens=1000)
    worker.slowness = 1.0
    estimates_s = []
    for number in range(1, 70):
        now = uncounted(worker, text(number, 2000), now, new_tokens=2000)
        estimates_s.append(worker.prefill_s(2000))
    assert estimates_s[10] > 2.0
    assert estimates_s[-1] == pytest.approx(0.2, rel=0.1)


@pytest.mark.parametrize("is_busy", [False, True])
@pytest.mark.parametrize("miss_share", [0.5, 1.0])
def test_turns_that_miss_the_cache_unannounced_do_not_make_prefill_seem_slow(is_busy, miss_share):
    worker, now, rng = Worker("a"), 1.0, random.Random(1)
    for number in range(6):
        for tokens in range(20_000, 28_000, 1000):
            new_tokens = tokens if tokens == 20_000 or rng.random() < miss_share else 1000
            now = uncounted(worker, text(number, tokens), now, new_tokens=new_tokens, is_beside_another=is_busy)
            assert worker.prefill_s(20_000) == pytest.approx(2.0, rel=0.3)


def test_a_slow_first_request_is_forgotten_without_a_count_of_cached_tokens():
    worker = Worker("a", slowness=100.0)
    now = uncounted(worker, text(0, 2000), 1.0, new_tokens=2000)
    worker.slowness = 1.0
    uncounted(worker, text(1, 2000), now, new_tokens=2000)
    assert worker.prefill_s(2000) == pytest.approx(0.2, rel=0.1)


def test_a_restart_or_an_adapters_load_is_not_timed_as_prefill():
    worker = Worker("a")
    job = worker.start(text(0, 10_000), 1.0)
    worker.core.work.restart(job, 61.0)
    worker.finish(job, worker.prefill(job, 61.0))
    assert worker.prefill_s(10_000) == pytest.approx(1.0, rel=0.05)


def test_unstreamed_requests_are_pending_only_for_their_prefill():
    worker = Worker("a")
    worker.serve(text(0, 10_000), 1.0)
    for number in range(1, 21):
        worker.start(text(number, 10_000), 10.0, is_unstreamed=True)
    assert worker.work(10.0).prefill_s == pytest.approx(20.0, rel=0.05)
    assert worker.work(25.0).prefill_s == pytest.approx(5.0, rel=0.2)
    assert worker.work(35.0).prefill_s == 0


def test_unstreamed_turns_tell_the_prefill_from_the_response():
    worker, now = Worker("a"), 1.0
    for number in range(60):
        cached_tokens = 19_900 if number % 3 else 0
        job = worker.start(text(number, 20_000), now, is_unstreamed=True)
        job.cached_tokens = cached_tokens
        job.is_one_piece = True
        now = worker.finish(job, now + TOKEN_S * (20_000 - cached_tokens))
    assert worker.prefill_s(20_000) == pytest.approx(2.0, rel=0.15)
    assert worker.core.times.timings["m"].speeds.decode_s(1, 20_000) == pytest.approx(STEP_S, rel=0.15)


def test_a_prefill_that_the_server_has_timed_is_no_part_of_an_unstreamed_responses_steps():
    worker = Worker("a")
    job = worker.start(text(0, 1000), 1.0, is_unstreamed=True)
    job.cached_tokens, job.prompt_token_s, job.is_one_piece = 0, 0.02, True
    worker.finish(job, 1.0 + 20.0)
    assert worker.core.times.timings["m"].speeds.decode_s(1, 1000) == pytest.approx(STEP_S, rel=0.05)


def test_resting_conversations_fade_and_end_with_their_cache():
    worker = Worker("a")
    now = worker.serve(text(0, 50_000), 1.0)
    assert worker.work(now).conversation_tokens == pytest.approx(50_000, rel=0.02)
    assert 0 < worker.work(now + 60).conversation_tokens < 25_000
    worker.core.work.unloaded(Replica("m"))
    assert worker.core.work.work(Replica("m"), 0, now + 60)[0].conversations == 0


def test_the_fit_finds_how_context_slows_a_prefill():
    true, meter, rng = ServerSpeeds(2.5e-5, 1e-9), SpeedMeter(), random.Random(1)
    for _ in range(60):
        start = rng.randrange(100_000)
        meter.record_prefill(start, start + 2000, true.prefill_s(start, start + 2000))
    assert meter.speeds.prefill_s(0, 100_000) == pytest.approx(true.prefill_s(0, 100_000), rel=0.05)
    assert meter.speeds.prefill_s(0, 1000) == pytest.approx(true.prefill_s(0, 1000), rel=0.2)


def test_a_large_batch_of_short_prompts_does_not_make_the_server_seem_slow():
    meter = SpeedMeter()
    for requests in [1, 2, 4, 8, 16] + [24] * 20:
        meter.record_decode(20, 0.02 * (1 + requests / 4), requests, 0)
    assert meter.speeds.decode_s(24, 0) == pytest.approx(0.14, rel=0.15)
    assert meter.speeds.decode_s(1, 0) < 0.07


@pytest.mark.parametrize("factor", [0.01, 100.0])
def test_one_outlier_changes_little_but_a_new_speed_soon_prevails(factor):
    meter = SpeedMeter()
    for seconds in [1.0] * 10 + [factor, 1.0]:
        meter.record_prefill(0, 1000, seconds)
    assert meter.speeds.prefill_s(0, 1000) == pytest.approx(1.0, rel=0.15)
    for _ in range(4):
        meter.record_prefill(0, 1000, factor)
    assert meter.speeds.prefill_s(0, 1000) == pytest.approx(factor, rel=0.15)


# --- what a scheduler makes of it ---


def busy_state():
    worker = Worker("a")
    worker.serve(text(0, 10_000), 1.0)
    worker.start(text(1, 50_000), 10.0)
    return worker.report(10.0)


def test_work_survives_the_wire_and_a_recording():
    state = busy_state()
    for copy in (state_from_wire(state_to_wire(state)), state_from_json(state_to_json(state, None), None, None)):
        assert copy.models["m"].work == pytest.approx(state.models["m"].work)
        assert copy.timings["m"].speeds == pytest.approx(state.timings["m"].speeds)
        assert copy.timings["m"].typical == pytest.approx(state.timings["m"].typical)


@pytest.mark.parametrize("number", [-1.0, math.nan, math.inf])
def test_a_report_with_an_impossible_amount_of_work_is_rejected(number):
    state = busy_state()
    status = replace(state.models["m"], work=ModelWork(prefill_s=number))
    with pytest.raises(InvalidField):
        state_from_wire(state_to_wire(replace(state, models={"m": status})))


def test_gossip_sends_a_new_conversation_or_a_long_prefill_but_not_every_turn():
    def is_sent(work):
        return has_work_changed(published_work(ModelWork(0.0, 0, 430_000, 2.8, 200_000)), published_work(work))

    assert not is_sent(ModelWork(0.3, 70_000, 430_000, 3.0, 210_000))
    assert is_sent(ModelWork(0.3, 70_000, 430_000, 4.0, 270_000))
    assert is_sent(ModelWork(6.0, 70_000, 430_000, 3.0, 210_000))


@pytest.mark.parametrize(("first_slowness", "cached_tokens"), [(2.2, 0), (3.0, 0), (1.0, 24_000)])
def test_a_miss_that_is_quicker_than_expected_is_not_taken_for_a_slow_hit(first_slowness, cached_tokens):
    worker = Worker("a", slowness=first_slowness)
    now = uncounted(worker, text(1, 40_000), 1.0, new_tokens=40_000)
    worker.slowness = 1.0
    for tokens in range(40_500, 45_000, 500):
        now = uncounted(worker, text(1, tokens), now, new_tokens=tokens - cached_tokens)
    assert worker.prefill_s(40_000) < 4.4 * first_slowness
