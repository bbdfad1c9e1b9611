"""When a request leaves a silent worker, in virtual time."""

import random
from dataclasses import dataclass

import pytest

from roost.cluster.errors import InvalidField, NoWorkers
from roost.flow.config import LAST_WORKER_SILENCE_S, MAX_SCALE, RESUME_WAIT_S, SILENCE_S, FlowConfig
from roost.flow.effects import Continue, Fail
from roost.flow.events import Decided, SchedulerRejected, WorkerLost, WorkerRejected
from roost.flow.flow import Flow
from roost.flow.schedulers import SchedulerPool
from roost.flow.stream_events import Accepted, Phase, Progress, ResumePolicy
from roost.flow.worker_failures import failure_kind_of
from roost.relay.routes import HttpChunk

ACCEPTED = Accepted("r1", "a", None, 0)
TOO_LONG = InvalidField("prompt", "is too long")


@dataclass(frozen=True)
class To:
    worker_id: str
    model: str = ""
    has_fallback: bool = False
    short_context_tokens: int = 0


def calling(timeout_s=600.0, **config):
    flow = Flow(FlowConfig(timeout_s, **config), SchedulerPool(("d1",)), random.Random(1), 0.0)
    flow.begin()
    flow.handle_event(Decided(To("a")), 0.0)
    return flow


def after_pause(flow, event):
    now = flow.next_timer()
    flow.handle_timer(now)
    return flow.handle_event(event, now), now


@pytest.mark.parametrize(("gap_s", "limit_s"), [(1.25, SILENCE_S), (2.5, 5.0), (20.0, MAX_SCALE * SILENCE_S)])
def test_the_limit_grows_with_the_gaps_that_a_worker_came_back_from(gap_s, limit_s):
    flow = calling()
    flow.handle_event(ACCEPTED, 0.0)
    flow.handle_event(HttpChunk(b"x", 1, is_stream=True), gap_s)
    assert flow.next_timer() == gap_s + limit_s


def test_the_worker_after_a_silent_one_gets_longer_and_the_silent_one_is_no_alternative_for_a_while():
    flow = calling()
    flow.handle_timer(flow.next_timer())
    _, now = after_pause(flow, Decided(To("b")))
    assert flow.next_timer() == pytest.approx(now + 2 * SILENCE_S)
    assert flow.unfit_for_failover(flow.next_timer()) == {"a", "b"}
    assert flow.unfit_for_failover(now + RESUME_WAIT_S) == {"b"}


def test_the_wait_for_the_last_worker_is_bounded():
    assert calling().give_up_at == LAST_WORKER_SILENCE_S
    assert calling(timeout_s=10.0).give_up_at == 10.0
    assert not calling(timeout_s=2.0).is_timing_silence


def test_a_request_without_a_further_attempt_cannot_fail_over():
    assert calling().can_fail_over
    assert not calling(max_attempts=1).can_fail_over
    for resume in ResumePolicy:
        flow = calling(max_attempts=1, resume=resume)
        flow.handle_event(HttpChunk(b"x", 1, is_stream=True), 0.0)
        assert flow.can_fail_over == (resume is not ResumePolicy.NEVER)


def test_a_heartbeat_before_acceptance_restarts_the_limit_and_is_not_passed_on():
    flow = calling()
    assert flow.handle_event(Progress(Phase.UNKNOWN), 1.0) == Continue()
    assert flow.next_timer() == 1.0 + SILENCE_S


@pytest.mark.parametrize("rejecting", ["a", "b"])
def test_an_invalid_request_stays_invalid_after_a_worker_was_lost(rejecting):
    flow = calling()
    flow.handle_event(WorkerLost("timed out"), 0.0)
    _, now = after_pause(flow, Decided(To(rejecting)))
    flow.handle_event(WorkerRejected(TOO_LONG, failure_kind_of(TOO_LONG)), now)
    effect, _ = after_pause(flow, SchedulerRejected(NoWorkers("all excluded")))
    assert effect == Fail(TOO_LONG)
