"""The client's state machine for one generation: scheduling calls, excluded workers and giving up. Time and randomness are arguments."""

import random
from dataclasses import dataclass, replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from roost.cluster.errors import (
    DeadlineImpossible,
    EngineFailed,
    HandedOver,
    InvalidField,
    ModelLoadFailed,
    NoCapacity,
    NoWorkers,
    RoostError,
    ServerStopping,
    StaleAttempt,
    UnknownModel,
    WorkerDraining,
)
from roost.cluster.tracking.run_times import RunEstimate
from roost.flow.attempt import Transcript
from roost.flow.config import DEAD_SILENCE_S, MAX_FETCH_S, MAX_RESUMES, RESUME_WAIT_S, SILENCE_S, WAITING_SILENCE_S, Backoff, FlowConfig
from roost.flow.effects import CallScheduler, CallWorker, Effect, Emit, Fail, Pause
from roost.flow.errors import CallTimedOut, ClusterUnreachable, Failure, GenerationInterrupted, NoWorkerTookIt, without_worker_names
from roost.flow.events import Decided, FlowEvent, SchedulerRejected, Unreachable, WorkerLost, WorkerRejected
from roost.flow.flow import Flow
from roost.flow.schedulers import SchedulerPool
from roost.flow.stream_events import (
    Accepted,
    Completed,
    Exactness,
    FinishReason,
    Phase,
    Progress,
    Resumed,
    ResumePolicy,
    Started,
    Timings,
    Usage,
)
from roost.flow.transitions import TABLE, FlowState, InvalidTransition, Trigger, diagram, markdown_table
from roost.flow.worker_failures import FailureKind, failure_kind_of
from roost.relay.routes import HttpChunk
from roost.relay.stream_rules import Mobility


@dataclass(frozen=True)
class To:
    worker_id: str
    model: str = ""
    has_fallback: bool = False
    short_context_tokens: int = 0


AFlow = Flow[str, To]
AnEffect = Effect[str, To]
AnEvent = FlowEvent[To]
ACCEPTED = Accepted("r1", "a", None, 0)
COMPLETED = Completed(FinishReason.STOP, Usage(1, 1), Timings(), None)
HEL, LO = HttpChunk(b"Hel", 1, is_stream=True), HttpChunk(b"lo", 1, is_stream=True)
UNREACHABLE = Unreachable(Failure("d1", "Connection refused"))


def flow_of(config: FlowConfig | None = None, targets: tuple[str, ...] = ("d1",), *, seed: int = 1) -> AFlow:
    flow: AFlow = Flow(config or FlowConfig(20.0), SchedulerPool(targets), random.Random(seed), 0.0)
    assert isinstance(flow.begin(), CallScheduler)
    return flow


def first_call(config: FlowConfig, targets: tuple[str, ...] = ("d1",), *, served_s: float = 0.0) -> CallScheduler[str]:
    flow: AFlow = Flow(config, SchedulerPool(targets), random.Random(1), 0.0, run=RunEstimate(high_s=served_s))
    scheduler_call = flow.begin()
    assert isinstance(scheduler_call, CallScheduler)
    return scheduler_call


def declined(error: RoostError, retry_after_s: float = 0.0) -> WorkerRejected:
    return WorkerRejected(error, failure_kind_of(error), retry_after_s)


def retry_after(flow: AFlow, received: AnEvent, now: float) -> tuple[CallScheduler[str], float]:
    """Return the next scheduling call after the backoff that this event causes, and its time."""
    pause = flow.handle_event(received, now)
    assert isinstance(pause, Pause)
    at = flow.next_timer()
    assert at == pytest.approx(now + pause.wait_s)
    scheduler_call = flow.handle_timer(at)
    assert isinstance(scheduler_call, CallScheduler)
    return scheduler_call, at


def error_of(effect: AnEffect) -> RoostError:
    assert isinstance(effect, Fail)
    return effect.error


# --- success ---


def test_a_generation_is_scheduled_called_and_delivered_step_by_step() -> None:
    flow = flow_of()
    call = flow.handle_event(Decided(To("a")), 0.5)
    assert call == CallWorker(To("a"), attempt=1, previous="", waited_s=0.5, timeout_s=19.5 + MAX_FETCH_S)
    steps: list[Accepted | HttpChunk | Completed] = [
        ACCEPTED,
        HttpChunk(b"Hi", 1, is_stream=True),
        HttpChunk(b"!", 1, is_stream=True),
        COMPLETED,
    ]
    assert [flow.handle_event(step, 1.0) for step in steps] == [Emit(step) for step in steps]
    assert flow.is_over
    assert flow.state is FlowState.DONE


def test_the_scheduler_gets_a_start_deadline_only_if_the_caller_set_a_timeout() -> None:
    scheduler_calls = [first_call(FlowConfig(20.0, is_timeout_explicit=is_sent), served_s=3.0) for is_sent in (True, False)]
    assert [scheduler_call.deadline_s for scheduler_call in scheduler_calls] == [17.0, 0.0]


@pytest.mark.parametrize(("is_explicit", "deadline"), [(False, 35.0), (True, 20.0)])
def test_a_download_restarts_the_timeout_unless_the_caller_set_it(*, is_explicit: bool, deadline: float) -> None:
    flow = flow_of(FlowConfig(20.0, is_timeout_explicit=is_explicit))
    call = flow.handle_event(Decided(To("a")), 0.0)
    flow.handle_event(ACCEPTED, 0.0)
    flow.handle_event(Progress(Phase.LOADING, fetched_bytes=1), 15.0)
    flow.handle_event(Progress(Phase.LOADING), 16.0)
    assert isinstance(call, CallWorker)
    assert flow.deadline == deadline <= call.timeout_s


def test_a_generation_expected_to_exceed_its_timeout_still_gets_half_of_it_to_start() -> None:
    assert first_call(FlowConfig(4.0, is_timeout_explicit=True), served_s=300.0).deadline_s == 2.0


# --- schedulers ---


def test_schedulers_are_tried_in_turn_and_then_all_again_after_a_backoff() -> None:
    flow = flow_of(targets=("d1", "d2"))
    second = flow.handle_event(UNREACHABLE, 0.1)
    assert isinstance(second, CallScheduler)
    assert second.target == "d2"
    pause = flow.handle_event(Unreachable(Failure("d2", "no answer")), 0.2)
    assert isinstance(pause, Pause)
    assert all(failure in str(pause.cause) for failure in ("d1: Connection refused", "d2: no answer"))
    first_again = flow.handle_timer(flow.next_timer())
    assert isinstance(first_again, CallScheduler)
    assert first_again.target == "d1"


def test_a_silent_scheduler_is_skipped_and_the_timeout_doubles_when_all_are_silent() -> None:
    flow = flow_of(targets=("d1", "d2"))
    tried: list[tuple[str, float]] = []
    while len(tried) < 6:
        at = flow.next_timer()
        effect = flow.handle_timer(at)
        if isinstance(effect, CallScheduler):
            tried.append((effect.target, round(flow.next_timer() - at, 6)))
    assert tried == [("d2", 0.25), ("d1", 0.5), ("d2", 0.5), ("d1", 1.0), ("d2", 1.0), ("d1", 2.0)]


def test_the_only_scheduler_gets_a_longer_timeout() -> None:
    assert flow_of(FlowConfig(20.0, scheduler_timeout_s=9.0)).next_timer() == 9.0


def test_a_request_stays_queued_while_the_scheduler_sends_updates() -> None:
    flow, waits = flow_of(targets=("d1", "d2")), Progress(Phase.QUEUED, ahead=3)
    for now in (0.1, 1.1, 2.1):
        assert flow.handle_event(waits, now) == Emit(waits)
    assert flow.next_timer() == 2.1 + WAITING_SILENCE_S
    next_call = flow.handle_timer(flow.next_timer())
    assert isinstance(next_call, CallScheduler)
    assert next_call.target == "d2"


@given(st.integers(0, 2**32), st.floats(0.5, 700))
def test_unresponsive_schedulers_are_retried_until_the_deadline_and_never_after(seed: int, timeout_s: float) -> None:
    flow = flow_of(FlowConfig(timeout_s), seed=seed)
    now, pauses = 0.0, []
    while isinstance(effect := flow.handle_event(UNREACHABLE, now), Pause):
        pauses.append((now, effect.wait_s))
        now = flow.next_timer()
        flow.handle_timer(now)
    assert isinstance(error_of(effect), ClusterUnreachable)
    assert timeout_s - 2.0 <= now <= timeout_s
    assert all(wait_s <= (0.5 if at < 10 else 2.0) for at, wait_s in pauses)


def test_a_scheduler_that_comes_back_serves_the_request() -> None:
    flow = flow_of(FlowConfig(20.0, is_timeout_explicit=True))
    scheduler_call, now = retry_after(flow, UNREACHABLE, 1.0)
    assert (scheduler_call.excluded, scheduler_call.may_wait) == (frozenset(), True)
    assert scheduler_call.deadline_s == pytest.approx(20.0 - now)
    assert isinstance(flow.handle_event(Decided(To("a")), now), CallWorker)


@pytest.mark.parametrize("rejection", [NoCapacity("1000 requests wait", 1.0), NoWorkers("none came", 1.0)])
def test_a_scheduler_without_capacity_or_workers_is_retried_after_its_retry_delay_until_the_deadline(rejection: RoostError) -> None:
    flow = flow_of(FlowConfig(600.0, max_attempts=1))
    now, waits = 0.0, []
    while isinstance(effect := flow.handle_event(SchedulerRejected(rejection), now), Pause):
        waits.append(effect.wait_s)
        now = flow.next_timer()
        scheduler_call = flow.handle_timer(now)
        assert isinstance(scheduler_call, CallScheduler)
        assert scheduler_call.may_wait == isinstance(rejection, NoCapacity), "a request does not queue again after NoWorkers"
    assert error_of(effect) is rejection
    assert now > 598.0
    assert all(1.0 <= wait_s <= 2.0 for wait_s in waits)


def test_a_retry_delay_past_the_deadline_fails_immediately_with_the_schedulers_error() -> None:
    rejection = NoCapacity("1000 requests wait", 5.0)
    assert error_of(flow_of(FlowConfig(2.0)).handle_event(SchedulerRejected(rejection), 0.1)) is rejection


@pytest.mark.parametrize("rejection", [UnknownModel("x"), InvalidField("model", "is bad"), DeadlineImpossible(1.0, 9.0)])
def test_a_permanent_scheduler_rejection_is_raised_immediately(rejection: RoostError) -> None:
    assert error_of(flow_of().handle_event(SchedulerRejected(rejection), 0.1)) is rejection


# --- workers ---


@pytest.mark.parametrize(
    "trouble",
    [WorkerLost("Socket closed"), declined(WorkerDraining("a")), declined(EngineFailed("m", "died")), declined(NoCapacity("full", 9.0))],
)
@pytest.mark.parametrize("is_accepted", [False, True])
def test_a_worker_that_fails_before_the_first_token_is_excluded_without_backoff(trouble: AnEvent, *, is_accepted: bool) -> None:
    flow = flow_of()
    flow.handle_event(Decided(To("a")), 0.0)
    if is_accepted:
        flow.handle_event(ACCEPTED, 0.1)
    scheduler_call, now = retry_after(flow, trouble, 0.2)
    assert (scheduler_call.excluded, scheduler_call.may_wait) == (frozenset({"a"}), False)
    assert now < 0.3, "a retry hint applies only to its worker"
    call = flow.handle_event(Decided(To("b")), now)
    assert isinstance(call, CallWorker)
    assert (call.attempt, call.previous.startswith("a: ")) == (2, True)


def test_attempts_are_limited_as_configured_and_each_failure_is_named() -> None:
    flow, now = flow_of(FlowConfig(20.0, max_attempts=2)), 0.0
    flow.handle_event(Decided(To("a")), now)
    _, now = retry_after(flow, WorkerLost("Socket closed"), now)
    flow.handle_event(Decided(To("b")), now)
    error = error_of(flow.handle_event(declined(WorkerDraining("b")), now))
    assert isinstance(error, NoWorkerTookIt)
    assert [failure.who for failure in error.failures] == ["a", "b"]
    assert str(error).endswith("gave up after 2 attempts")
    assert error.retry_after_s == 0.0


@pytest.mark.parametrize(("first", "sent_s"), [(NoCapacity("its queue is full", 5.0), 7.0), (WorkerDraining("a"), 0.0)])
def test_the_error_has_a_retry_delay_if_all_workers_were_only_busy(first: RoostError, sent_s: float) -> None:
    flow, now = flow_of(FlowConfig(20.0, max_attempts=2)), 0.0
    flow.handle_event(Decided(To("a")), now)
    _, now = retry_after(flow, declined(first), now)
    flow.handle_event(Decided(To("b")), now)
    error = error_of(flow.handle_event(declined(NoCapacity("its queue is full", 7.0), 7.0), now))
    assert isinstance(error, NoWorkerTookIt)
    assert error.retry_after_s == sent_s


def test_excluded_workers_are_readmitted_when_no_other_is_left() -> None:
    flow = flow_of()
    flow.handle_event(Decided(To("a")), 0.0)
    _, now = retry_after(flow, WorkerLost("Socket closed"), 0.0)
    again, later = retry_after(flow, SchedulerRejected(NoWorkers("every worker is excluded", 1.0)), now)
    assert (again.excluded, again.may_wait) == (frozenset(), True)
    assert later - now >= 1.0


def test_a_pause_reports_worker_errors_rather_than_their_exclusion() -> None:
    flow, now = flow_of(), 0.0
    for _ in range(2):
        flow.handle_event(Decided(To("a")), now)
        _, now = retry_after(flow, WorkerLost("the server answered 500"), now)
        pause = flow.handle_event(SchedulerRejected(NoWorkers("1 worker known: 1 excluded", 1.0)), now)
        assert isinstance(pause, Pause)
        assert "a: the server answered 500" in str(pause.cause)
        assert "excluded" not in str(pause.cause)
        now = flow.next_timer()
        flow.handle_timer(now)


def test_a_busy_workers_retry_delay_applies_only_when_no_other_worker_is_left() -> None:
    flow = flow_of()
    flow.handle_event(Decided(To("a")), 0.0)
    _, now = retry_after(flow, declined(NoCapacity("full", 5.0), 5.0), 0.0)
    assert now < 0.1
    _, later = retry_after(flow, SchedulerRejected(NoWorkers("every worker is excluded", 1.0)), now)
    assert 5.0 <= later - now <= 6.25


def test_a_model_that_one_worker_cannot_load_is_requested_from_another() -> None:
    flow = flow_of()
    flow.handle_event(Decided(To("a")), 0.0)
    scheduler_call, now = retry_after(flow, declined(ModelLoadFailed("m", "corrupt")), 0.0)
    assert scheduler_call.excluded == {"a"}
    assert isinstance(flow.handle_event(Decided(To("b")), now), CallWorker)


def test_a_model_that_no_worker_can_load_fails_with_the_workers_error() -> None:
    flow, failure = flow_of(), ModelLoadFailed("m", "corrupt")
    flow.handle_event(Decided(To("a")), 0.0)
    _, now = retry_after(flow, declined(failure), 0.0)
    assert error_of(flow.handle_event(SchedulerRejected(NoWorkers("every worker is excluded", 1.0)), now)) is failure


def test_a_load_failure_waits_for_the_retry_of_another_worker_that_failed_earlier() -> None:
    flow, failure = flow_of(), ModelLoadFailed("m", "its server hangs")
    flow.handle_event(Decided(To("a")), 0.0)
    _, now = retry_after(flow, declined(failure), 0.0)
    scheduler_call, now = retry_after(
        flow, SchedulerRejected(NoWorkers("b is tried again in 1.5 s: 2 requests in a row failed there", 1.5, will_try=True)), now
    )
    assert scheduler_call.excluded == {"a"}
    assert now >= 1.5
    assert isinstance(flow.handle_event(Decided(To("b")), now), CallWorker)


@pytest.mark.parametrize("retry_after_s", [1.5, RESUME_WAIT_S + 1.0])
def test_there_is_no_long_wait_if_all_tried_workers_cannot_load(retry_after_s: float) -> None:
    flow, failure = flow_of(), ModelLoadFailed("m", "corrupt")
    flow.handle_event(Decided(To("a")), 0.0)
    _, now = retry_after(flow, declined(failure), 0.0)
    while isinstance(
        effect := flow.handle_event(SchedulerRejected(NoWorkers("b is tried again some time", retry_after_s, will_try=True)), now), Pause
    ):
        now = flow.next_timer()
        flow.handle_timer(now)
    assert error_of(effect) is failure
    assert now <= RESUME_WAIT_S + 2.0


def test_a_worker_that_cannot_load_stays_excluded_when_others_are_readmitted() -> None:
    flow = flow_of()
    flow.handle_event(Decided(To("a")), 0.0)
    _, now = retry_after(flow, declined(ModelLoadFailed("m", "corrupt")), 0.0)
    flow.handle_event(Decided(To("b")), now)
    _, now = retry_after(flow, WorkerLost("Socket closed"), now)
    scheduler_call, _ = retry_after(flow, SchedulerRejected(NoWorkers("every worker is excluded", 1.0)), now)
    assert scheduler_call.excluded == {"a"}


def test_an_error_that_every_worker_would_return_is_raised_immediately() -> None:
    flow, rejection = flow_of(), InvalidField("temperature", "is too high")
    flow.handle_event(Decided(To("a")), 0.0)
    assert error_of(flow.handle_event(declined(rejection), 0.1)) is rejection


def test_a_prompt_too_long_for_two_workers_loads_the_model_on_no_third() -> None:
    flow, rejection = flow_of(), InvalidField("prompt", "has 900 tokens; the context holds 512")
    flow.handle_event(Decided(To("a")), 0.0)
    _, now = retry_after(flow, declined(rejection), 0.1)
    flow.handle_event(Decided(To("b")), now)
    assert error_of(flow.handle_event(declined(rejection), now)) is rejection


def test_a_prompt_too_long_for_one_worker_is_tried_on_others_and_fails_with_the_last_error() -> None:
    flow, rejection = flow_of(), InvalidField("prompt", "has 900 tokens; the context holds 512")
    flow.handle_event(Decided(To("a")), 0.0)
    scheduler_call, now = retry_after(flow, declined(rejection), 0.1)
    assert scheduler_call.excluded == {"a"}
    assert error_of(flow.handle_event(SchedulerRejected(NoWorkers("every worker is excluded", 1.0)), now)) is rejection


# --- after the first token ---


def streaming(config: FlowConfig | None = None, accepted: Accepted = ACCEPTED) -> AFlow:
    """Advance until 2 tokens are delivered."""
    flow = flow_of(config)
    for received in (Decided(To("a")), accepted, HEL, LO):
        flow.handle_event(received, 0.1)
    return flow


def resumed(flow: AFlow, exactness: Exactness = Exactness.EXACT, why: str = "", *, worker_id: str = "b") -> AnEffect:
    """Advance until another worker resumes the stream."""
    _, now = retry_after(flow, WorkerLost("Socket closed"), 0.2)
    flow.handle_event(Decided(To(worker_id)), now)
    flow.handle_event(replace(ACCEPTED, worker_id=worker_id, fingerprint="of another"), now)
    return flow.handle_event(Started("of another", exactness, why), now)


@pytest.mark.parametrize(
    "trouble",
    [
        WorkerLost("Socket closed"),
        declined(EngineFailed("m", "died")),
        declined(ServerStopping("worker a")),
        declined(StaleAttempt(1, 2)),
    ],
)
def test_a_stream_whose_worker_fails_resumes_elsewhere_from_the_last_token(trouble: AnEvent) -> None:
    flow = streaming(accepted=replace(ACCEPTED, fingerprint="engine=e"))
    scheduler_call, now = retry_after(flow, trouble, 0.2)
    assert (scheduler_call.excluded, scheduler_call.may_wait) == (frozenset({"a"}), False)
    call = flow.handle_event(Decided(To("b")), now)
    assert isinstance(call, CallWorker)
    assert call.attempt == 2
    assert call.resumes == Transcript(has_output=True, tokens=2, fingerprint="engine=e", left_worker="a")
    flow.handle_event(replace(ACCEPTED, worker_id="b"), now)
    assert flow.handle_event(Started("engine=e", Exactness.EXACT), now) == Emit(Resumed("a", "b", 2, Exactness.EXACT))
    assert flow.handle_event(HttpChunk(b"!", 1, is_stream=True), now) == Emit(HttpChunk(b"!", 1, is_stream=True))
    assert flow.handle_event(COMPLETED, now) == Emit(COMPLETED)


def test_a_migrated_stream_is_marked_and_its_next_worker_learns_when_it_left() -> None:
    flow = streaming()
    _, now = retry_after(flow, declined(HandedOver("a")), 0.2)
    assert now == 0.2  # a planned migration needs no backoff
    call = flow.handle_event(Decided(To("b")), now + 0.5)
    assert isinstance(call, CallWorker)
    assert call.resumes is not None
    assert call.resumes.handed_over_at == 0.2
    assert call.resumes.left_worker == "a"
    flow.handle_event(replace(ACCEPTED, worker_id="b"), now + 0.5)
    assert flow.handle_event(Started("", Exactness.EXACT), now + 0.6) == Emit(Resumed("a", "b", 2, Exactness.EXACT, was_handed_over=True))


def test_rerouting_a_queued_request_does_not_use_up_a_single_attempt() -> None:
    flow = flow_of(FlowConfig(20.0, max_attempts=1))
    flow.handle_event(Decided(To("a")), 0.0)
    flow.handle_event(ACCEPTED, 0.1)
    scheduler_call, now = retry_after(flow, declined(HandedOver("a")), 1.0)
    assert (scheduler_call.excluded, now) == (frozenset({"a"}), 1.0)
    for _ in range(MAX_RESUMES - 1):  # as where several servers are silent
        flow.handle_event(Decided(To("b")), now)
        _, now = retry_after(flow, declined(HandedOver("b")), now)
    flow.handle_event(Decided(To("b")), now)
    assert isinstance(flow.handle_event(declined(HandedOver("b")), now), Fail)


def test_a_migrating_stream_may_return_to_its_first_worker() -> None:
    flow = streaming()
    _, now = retry_after(flow, declined(HandedOver("a")), 0.2)
    flow.handle_event(Decided(To("b")), now)
    flow.handle_event(replace(ACCEPTED, worker_id="b"), now)
    flow.handle_event(Started("", Exactness.EXACT), now)
    flow.handle_event(HttpChunk(b"!", 1, is_stream=True), now)
    scheduler_call, _ = retry_after(flow, declined(HandedOver("b")), now)
    assert scheduler_call.excluded == {"b"}


def test_the_fingerprint_comes_from_the_worker_that_sent_the_first_token() -> None:
    flow = flow_of()
    for worker_id in "ab":
        flow.handle_event(Decided(To(worker_id)), 0.1)
        flow.handle_event(ACCEPTED, 0.1)
        flow.handle_event(Started(f"of {worker_id}", Exactness.EXACT), 0.1)
        if worker_id == "a":
            retry_after(flow, WorkerLost("Socket closed"), 0.1)
    flow.handle_event(HEL, 0.2)
    resumed(flow, worker_id="c")
    _, now = retry_after(flow, WorkerLost("Socket closed"), 0.6)
    call = flow.handle_event(Decided(To("d")), now)
    assert isinstance(call, CallWorker)
    assert call.resumes is not None
    assert (call.resumes.fingerprint, call.resumes.resumes) == ("of b", 1)


def test_the_approximate_flag_is_passed_to_the_next_worker() -> None:
    flow = streaming()
    assert resumed(flow, Exactness.APPROXIMATE, "other weights") == Emit(Resumed("a", "b", 2, Exactness.APPROXIMATE, "other weights"))
    flow.handle_event(HttpChunk(b"!", 1, is_stream=True), 0.4)
    _, now = retry_after(flow, WorkerLost("Socket closed"), 0.5)
    call = flow.handle_event(Decided(To("c")), now)
    assert isinstance(call, CallWorker)
    assert call.resumes is not None
    assert (call.resumes.resumes, call.resumes.exactness, call.resumes.approximate_because) == (1, Exactness.APPROXIMATE, "other weights")


def test_a_worker_that_has_other_weights_is_abandoned_and_stays_excluded() -> None:
    flow = streaming(accepted=replace(ACCEPTED, fingerprint=f"model={'a' * 64}"))
    _, now = retry_after(flow, WorkerLost("Socket closed"), 0.2)
    flow.handle_event(Decided(To("old")), now)
    scheduler_call, now = retry_after(flow, Started(f"model={'b' * 64}", Exactness.EXACT), now)
    assert scheduler_call.excluded == {"a", "old"}
    scheduler_call, now = retry_after(flow, SchedulerRejected(NoWorkers("every worker is excluded", 1.0)), now)
    assert scheduler_call.excluded == {"old"}
    while isinstance(effect := flow.handle_event(SchedulerRejected(NoWorkers("every worker is excluded", 1.0)), now), Pause):
        now = flow.next_timer()
        flow.handle_timer(now)
    assert isinstance(error_of(effect), GenerationInterrupted)
    assert RESUME_WAIT_S <= now <= RESUME_WAIT_S + 2.0, "a worker that can resume may come back meanwhile"


def test_an_exact_request_does_not_resume_on_a_worker_that_would_be_approximate() -> None:
    flow = streaming(FlowConfig(20.0, resume=ResumePolicy.EXACT))
    assert isinstance(resumed(flow, Exactness.APPROXIMATE, "other weights"), Pause)
    assert flow.state is FlowState.WAITING
    flow = streaming(FlowConfig(20.0, resume=ResumePolicy.EXACT))
    assert isinstance(resumed(flow), Emit)


@pytest.mark.parametrize("trouble", [WorkerLost("Socket closed"), declined(EngineFailed("m", "died"))])
def test_a_stream_with_resume_disabled_is_interrupted(trouble: AnEvent) -> None:
    error = error_of(streaming(FlowConfig(20.0, resume=ResumePolicy.NEVER)).handle_event(trouble, 0.2))
    assert isinstance(error, GenerationInterrupted)
    assert error.worker_id == "a"


@pytest.mark.parametrize(
    ("trouble", "is_lost"),
    [(WorkerLost("gone"), True), (declined(EngineFailed("m", "died")), False), (declined(InvalidField("x", "y")), False)],
)
def test_only_a_lost_worker_is_blamed_for_a_broken_stream(trouble, is_lost):
    error = error_of(streaming(FlowConfig(20.0, resume=ResumePolicy.NEVER)).handle_event(trouble, 0.2))
    assert str(error).startswith(f"{error.worker_id} ") is is_lost


@pytest.mark.parametrize("is_lost", [True, False])
@pytest.mark.parametrize("names_workers", [True, False])
def test_the_only_worker_that_was_tried_is_named_unless_that_is_switched_off(names_workers, is_lost):
    flow = flow_of(FlowConfig(20.0, max_attempts=1, names_workers=names_workers))
    flow.handle_event(Decided(To("gpu-7")), 0.1)
    error = error_of(flow.handle_event(declined(EngineFailed("m", "died")), 0.2))
    assert ("gpu-7" in str(error)) is names_workers
    interrupted = GenerationInterrupted("gpu-7", str(error), (), is_worker_lost=is_lost)
    interrupted.__cause__ = error
    for each in (error, interrupted):
        assert "gpu-7" not in without_worker_names(each)
        assert error.failures[0].why in without_worker_names(each)


def test_a_stream_that_no_worker_can_resume_is_interrupted() -> None:
    error = error_of(streaming().handle_event(declined(InvalidField("x", "y")), 0.2))
    assert isinstance(error, GenerationInterrupted)
    assert isinstance(error.__cause__, InvalidField)


def test_failovers_after_the_first_token_ignore_the_attempt_limit_but_are_bounded() -> None:
    flow, now, calls = streaming(FlowConfig(600.0, max_attempts=1)), 0.2, 0
    while isinstance(effect := flow.handle_event(WorkerLost("Socket closed"), now), Pause):
        now = flow.next_timer()
        flow.handle_timer(now)
        flow.handle_event(Decided(To(f"w{calls}")), now)
        calls += 1
    error = error_of(effect)
    assert isinstance(error, GenerationInterrupted)
    assert calls == MAX_RESUMES


@pytest.mark.parametrize(("new_tokens", "is_rerun", "calls"), [(0, False, 3), (1, False, 1 + MAX_RESUMES), (2, True, 3)])
def test_an_engine_that_keeps_failing_at_one_point_of_a_stream_is_soon_given_up(new_tokens, is_rerun, calls):
    flow, now, made = flow_of(FlowConfig(600.0, max_attempts=1)), 0.0, 0
    while True:
        made += 1
        flow.handle_event(Decided(To(f"w{made}")), now)
        flow.handle_event(replace(ACCEPTED, worker_id=f"w{made}"), now)
        flow.handle_event(
            HttpChunk(b"data: {}\n\n", new_tokens, is_stream=True, status=200, is_continuation=made > 1 and not is_rerun), now
        )
        effect = flow.handle_event(declined(EngineFailed("m", "the output cannot be parsed")), now)
        if not isinstance(effect, Pause):
            break
        flow.handle_timer(now := flow.next_timer())
    assert isinstance(error_of(effect), GenerationInterrupted)
    assert (made, flow.token_count) == (calls, new_tokens if is_rerun else calls * new_tokens)


def test_a_stream_that_finds_no_worker_is_interrupted_at_its_deadline() -> None:
    flow, effect = streaming(), None
    _, now = retry_after(flow, WorkerLost("Socket closed"), 0.2)
    while isinstance(effect := flow.handle_event(SchedulerRejected(NoWorkers("none is left", 1.0)), now), Pause):
        now = flow.next_timer()
        flow.handle_timer(now)
    error = error_of(effect)
    assert isinstance(error, GenerationInterrupted)
    assert "none is left" in str(error.__cause__.__cause__ if error.__cause__ else "")


# --- silence ---


@pytest.mark.parametrize(
    "sign",
    [
        replace(ACCEPTED, fingerprint="engine=e"),
        ACCEPTED,
        Progress(Phase.LOADING),
        Started("engine=e", Exactness.EXACT),
    ],
)
@pytest.mark.parametrize("has_token", [False, True])
def test_a_worker_that_stops_sending_heartbeats_is_lost(sign: AnEvent, *, has_token: bool) -> None:
    flow = flow_of()
    flow.handle_event(Decided(To("a")), 0.1)
    if not isinstance(sign, Accepted):
        flow.handle_event(ACCEPTED, 0.2)
    flow.handle_event(sign, 0.5)
    if has_token:
        flow.handle_event(HEL, 0.5)
    assert flow.next_timer() == 0.5 + SILENCE_S
    assert isinstance(flow.handle_event(Progress(Phase.DECODE), 2.0), Emit)
    assert flow.next_timer() == 2.0 + SILENCE_S
    assert isinstance(flow.handle_timer(2.0 + SILENCE_S), Pause)
    assert flow.state is (FlowState.RESUMING if has_token else FlowState.WAITING)
    scheduler_call = flow.handle_timer(flow.next_timer())
    assert isinstance(scheduler_call, CallScheduler)
    assert scheduler_call.excluded == {"a"}


def test_a_worker_must_send_heartbeats_from_its_first_message_on() -> None:
    flow = flow_of()
    for received in (Decided(To("a")), ACCEPTED, HEL):
        flow.handle_event(received, 0.1)
        assert flow.next_timer() == 0.1 + SILENCE_S


def test_silence_is_not_counted_while_the_caller_is_busy() -> None:
    flow = flow_of(FlowConfig(60.0))
    for received in (Decided(To("a")), ACCEPTED, HEL):
        flow.handle_event(received, 0.1)
    flow.reset_silence(30.0)
    assert flow.next_timer() == 30.0 + SILENCE_S


# --- time ---


@pytest.mark.parametrize(
    ("received", "kind"),
    [([], CallTimedOut), ([Decided(To("a"))], CallTimedOut), ([Decided(To("a")), ACCEPTED], CallTimedOut)],
    ids=["asking", "calling", "accepted"],
)
def test_a_generation_ends_by_its_deadline_in_every_state(received: list[AnEvent], kind: type[RoostError]) -> None:
    flow = flow_of()
    for one in received:
        flow.handle_event(one, 0.1)
    assert flow.next_timer() <= 20.0
    assert isinstance(error_of(flow.handle_timer(20.0)), kind)


def test_a_deadline_after_the_first_token_interrupts_the_stream() -> None:
    flow = flow_of()
    for received in (Decided(To("a")), HttpChunk(b"Hel", 1, is_stream=True)):
        flow.handle_event(received, 0.1)
    error = error_of(flow.handle_timer(20.0))
    assert isinstance(error, GenerationInterrupted)
    assert error.worker_id == "a"
    assert "20 s" in str(error)


def test_a_deadline_error_names_the_unresponsive_peers() -> None:
    flow = flow_of()
    retry_after(flow, UNREACHABLE, 1.0)
    assert isinstance(error_of(flow.handle_timer(20.0)), ClusterUnreachable)


@pytest.mark.parametrize(
    ("config", "field"),
    [
        ({"timeout_s": 0.0}, "timeout_s"),
        ({"timeout_s": 1e12}, "timeout_s"),
        ({"timeout_s": 1.0, "max_attempts": 0}, "max_attempts"),
        ({"timeout_s": 1.0, "silence_s": 1.0}, "silence_s"),
    ],
)
def test_an_invalid_config_is_rejected_by_field(config: dict[str, float], field: str) -> None:
    with pytest.raises(InvalidField) as caught:
        FlowConfig(**config)  # type: ignore[arg-type]
    assert caught.value.field == field


@given(st.integers(0, 1000), st.floats(0, 1e6), st.floats(0, 100), st.randoms(use_true_random=False))
def test_a_backoff_is_bounded_and_at_least_the_requested_delay_within_that_bound(
    retry: int, retry_after_s: float, age_s: float, rng: random.Random
) -> None:
    wait_s = Backoff().wait_s(retry, rng, age_s=age_s, retry_after_s=retry_after_s)
    assert min(retry_after_s, 10.0) <= wait_s <= 12.5


def test_without_a_scheduler_known_workers_are_called_but_not_with_the_last_attempts() -> None:
    known = {"a", "b", "c", "d"}
    flow: AFlow = Flow(
        FlowConfig(20.0, max_attempts=4),
        SchedulerPool(("d1", "d2")),
        random.Random(1),
        0.0,
        recall=lambda excluded: next((To(each) for each in sorted(known - excluded)), None),
    )
    flow.begin()
    called: list[str] = []
    assert isinstance(flow.handle_event(UNREACHABLE, 0.0), CallScheduler)
    while isinstance(effect := flow.handle_event(UNREACHABLE, 0.0), CallWorker):
        called.append(effect.decision.worker_id)
        retry_after(flow, declined(NoCapacity("full", 1.0)), 0.0)
        assert isinstance(flow.handle_event(UNREACHABLE, 0.0), CallScheduler)
    assert called == ["a", "b"]
    assert isinstance(effect, Pause)


# --- the table ---


def test_an_impossible_transition_is_an_error_that_names_state_and_event() -> None:
    with pytest.raises(InvalidTransition, match=r"ASKING.*'token'"):
        flow_of().handle_event(HttpChunk(b"x", 1, is_stream=True), 0.0)


def test_every_state_can_be_reached_and_left_but_the_last_two() -> None:
    reached = {FlowState.ASKING} | {row.to for row in TABLE.values()}
    left = {state for state, _ in TABLE}
    assert reached == set(FlowState)
    assert set(FlowState) - left == {FlowState.DONE, FlowState.FAILED}


def test_the_diagram_and_the_rows_show_the_whole_table() -> None:
    drawn = diagram()
    for (state, happening), row in TABLE.items():
        arrows = [line for line in drawn.splitlines() if line.startswith(f"    {state.value} --> {row.to.value}:")]
        assert any(happening.value in arrow for arrow in arrows)
    assert markdown_table().count("\n") == len(TABLE) + 1


EVENTS: dict[Trigger, AnEvent] = {
    Trigger.DECIDED: Decided(To("a")),
    Trigger.RETRYABLE_REJECTION: SchedulerRejected(NoWorkers("none")),
    Trigger.FINAL_REJECTION: declined(InvalidField("x", "y")),
    Trigger.UNREACHABLE: UNREACHABLE,
    Trigger.ACCEPTED: ACCEPTED,
    Trigger.STARTED: Started("engine=e", Exactness.EXACT),
    Trigger.PROGRESS: Progress(Phase.DECODE),
    Trigger.COMPLETED: COMPLETED,
    Trigger.WORKER_REJECTED: declined(WorkerDraining("a")),
    Trigger.LOST: WorkerLost("Socket closed"),
}


@given(st.lists(st.integers(0, 2**16), min_size=60, max_size=60), st.integers(1, 5), st.integers(1, 3), st.integers(0, 2**32))
def test_every_event_sequence_ends_by_its_deadline_and_delivers_each_token_once(
    history: list[int], most: int, schedulers: int, seed: int
) -> None:
    policy = (ResumePolicy.FAST, ResumePolicy.EXACT, ResumePolicy.NEVER)[seed % 3]
    flow = flow_of(FlowConfig(3.0, max_attempts=most, resume=policy), tuple(f"d{number}" for number in range(schedulers)), seed=seed)
    now, effect = 0.0, None
    sent: list[int] = []
    for number in history:
        possible = [happening for state, happening in TABLE if state is flow.state]
        happening = possible[number % len(possible)]
        if happening in {Trigger.ALL_TRIED, Trigger.RECALLED, Trigger.GAVE_UP}:
            continue
        if happening in {Trigger.PAUSE_OVER, Trigger.DEADLINE}:
            now = flow.next_timer()
            effect = flow.handle_timer(now)
        elif happening is Trigger.TOKEN:
            effect = flow.handle_event(HttpChunk(b"x", 1, is_stream=True), now)
        elif happening is Trigger.ACCEPTED:
            effect = flow.handle_event(ACCEPTED, now)
        elif happening is Trigger.FINAL_REJECTION and flow.state is FlowState.ASKING:
            effect = flow.handle_event(SchedulerRejected(UnknownModel("x")), now)
        else:
            effect = flow.handle_event(EVENTS[happening], now)
        if isinstance(effect, Emit) and isinstance(effect.step, HttpChunk):
            sent.append(effect.step.index)
        assert now <= 3.0
        if flow.is_over:
            break
    assert sent == list(range(len(sent)))
    assert flow.is_over == (flow.state in {FlowState.DONE, FlowState.FAILED})
    assert isinstance(effect, Fail) == (flow.state is FlowState.FAILED)


# --- deadlines ---


@pytest.mark.parametrize(("timeout_s", "is_explicit", "time_left_s"), [(20.0, True, 19.0), (20.0, False, 0.0), (3600.0, True, 0.0)])
def test_a_worker_is_sent_the_time_left_only_for_a_callers_own_short_timeout(timeout_s, is_explicit, time_left_s):
    assert flow_of(FlowConfig(timeout_s, is_timeout_explicit=is_explicit)).handle_event(Decided(To("a")), 1.0).time_left_s == time_left_s


def test_a_resumed_stream_is_not_judged_as_a_whole_new_request():
    flow = flow_of(FlowConfig(20.0, is_timeout_explicit=True))
    for event in (Decided(To("a")), ACCEPTED, HEL):
        flow.handle_event(event, 1.0)
    _, now = retry_after(flow, WorkerLost("gone"), 1.0)
    assert flow.handle_event(Decided(To("b")), now).time_left_s == 0.0


def test_a_call_that_breaks_at_the_deadline_is_a_timeout_and_not_a_lost_worker():
    flow = flow_of(FlowConfig(20.0, is_timeout_explicit=True))
    for event in (Decided(To("worker-1")), ACCEPTED, HEL):
        flow.handle_event(event, 1.0)
    error = error_of(flow.handle_event(WorkerLost("Deadline Exceeded"), 20.5))
    assert error.is_timeout
    assert "worker-1" not in str(error)


# --- unequal contexts ---

TOO_LONG = HttpChunk(b'{"error": {"code": "context_length_exceeded"}}', status=400)


@pytest.mark.parametrize("rejection", [TOO_LONG, HttpChunk(b"", status=413)])
def test_a_prompt_that_exceeds_a_short_context_is_scheduled_again_with_that_length(rejection):
    flow = flow_of()
    for event in (Decided(To("a", short_context_tokens=4096)), ACCEPTED):
        flow.handle_event(event, 1.0)
    scheduler_call, _ = retry_after(flow, rejection, 1.0)
    assert scheduler_call.prompt_tokens == 4096


@pytest.mark.parametrize(("short_context_tokens", "rejection"), [(0, TOO_LONG), (4096, HttpChunk(b'{"error": "bad role"}', status=400))])
def test_the_caller_gets_the_longest_contexts_rejection_and_any_other_error(short_context_tokens, rejection):
    flow = flow_of()
    for event in (Decided(To("a", short_context_tokens=short_context_tokens)), ACCEPTED):
        flow.handle_event(event, 1.0)
    assert flow.handle_event(rejection, 1.0) == Emit(rejection)


def test_a_scheduler_that_names_a_short_context_again_causes_no_endless_retries():
    flow = flow_of()
    for event in (Decided(To("a", short_context_tokens=4096)), ACCEPTED):
        flow.handle_event(event, 1.0)
    _, now = retry_after(flow, TOO_LONG, 1.0)
    for event in (Decided(To("b", short_context_tokens=4096)), ACCEPTED):
        flow.handle_event(event, now)
    assert flow.handle_event(TOO_LONG, now) == Emit(TOO_LONG)


# --- what may move, and where to ---


def relayed(fingerprint="", config=None):
    flow = flow_of(config or FlowConfig(100.0))
    for event in (Decided(To("a")), replace(ACCEPTED, fingerprint=fingerprint), HttpChunk(b"data: 1\n\n", 1, is_stream=True, status=200)):
        flow.handle_event(event, 1.0)
    return flow


@pytest.mark.parametrize(("mobility", "leaves"), [(Mobility.CONTINUE, [1, 1]), (Mobility.RERUN, [0, 1]), (Mobility.NONE, [0, 0])])
def test_a_silent_worker_is_left_only_if_its_answer_can_move(mobility, leaves):
    flow = relayed()
    flow.mobility = mobility
    assert [flow.may_leave(1.0 + silent_s) for silent_s in (SILENCE_S, DEAD_SILENCE_S)] == leaves


def test_any_request_may_leave_before_its_first_token():
    flow = flow_of(FlowConfig(20.0, mobility=Mobility.NONE))
    flow.handle_event(Decided(To("a")), 0.0)
    assert flow.may_leave(SILENCE_S)


@pytest.mark.parametrize(
    ("events", "is_refused"),
    [
        ([replace(ACCEPTED, fingerprint=f"model={'b' * 64}")], True),
        ([ACCEPTED, Started(f"model={'b' * 64}", Exactness.UNKNOWN, "")], True),
        ([ACCEPTED, declined(InvalidField("template", "is missing"))], True),
        ([ACCEPTED, HttpChunk(b"{}", status=400)], True),
        ([replace(ACCEPTED, fingerprint=f"engine=other;model={'a' * 64}")], False),
        ([replace(ACCEPTED, fingerprint="model=a-name")], False),
    ],
)
def test_a_stream_does_not_move_to_other_weights(events, is_refused):
    flow = relayed(f"model={'a' * 64}")
    _, at = retry_after(flow, WorkerLost("gone"), 2.0)
    flow.handle_event(Decided(To("b")), at)
    effect = [flow.handle_event(event, at) for event in events][-1]
    assert isinstance(effect, Pause) == is_refused
    if is_refused:
        assert flow.handle_timer(flow.next_timer()).excluded == {"a", "b"}


def test_workers_that_await_their_upgrade_use_up_no_attempt():
    flow = flow_of(FlowConfig(20.0, max_attempts=2))
    outdated = WorkerRejected(ModelLoadFailed("m", "upgrade it"), FailureKind.OUTDATED)
    for number in range(5):
        flow.handle_event(Decided(To(f"old-{number}")), 0.1)
        call, _ = retry_after(flow, outdated, 0.1)
        assert len(call.excluded) == number + 1
    assert error_of(flow.handle_event(SchedulerRejected(NoWorkers("none is left", 1.0)), 0.1)) is outdated.error
