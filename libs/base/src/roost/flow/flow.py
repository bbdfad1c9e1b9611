"""The router's state machine for one request, from scheduling to the last token. It has no IO.

1. Request a worker from each scheduler in turn. If none responds, try a worker that served the model before.
2. Call the worker and pass its response to the caller.
3. If the worker rejects the request or is lost, exclude it, back off, and return to step 1.
4. After a stream's first output, the next worker resumes that stream. A request for a group then keeps its model.

A background request that is preempted returns to step 1 without using up an attempt.

`Attempt` decides what a worker's event means. `transitions.TABLE` then gives the next state, and the method below that returns the effect.

Invariants: an event with no transition raises InvalidTransition; DONE and FAILED are final; the flow ends by its deadline if the driver
calls `handle_timer` at `next_timer`.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Final

from roost.cluster.decision import background_timeout
from roost.cluster.errors import EngineFailed, HandedOver, NoCapacity, NoWorkers, Preempted, RoostError
from roost.cluster.limits import MAX_WAITED_S
from roost.cluster.rng import Rng
from roost.cluster.tracking.run_times import UNKNOWN_RUN, RunEstimate
from roost.flow.attempt import Attempt, Transcript
from roost.flow.config import DEAD_SILENCE_S, MAX_FETCH_S, MAX_RESUMES, MIN_SILENCE_S, RESUME_WAIT_S, FlowConfig, SilenceLimit
from roost.flow.effects import CallScheduler, CallWorker, Continue, Effect, Emit, Fail, Pause
from roost.flow.errors import CallTimedOut, ClusterUnreachable, Failure, GenerationInterrupted, is_deadline_miss
from roost.flow.events import Decided, FlowEvent, SchedulerRejected, Unreachable, WorkerChoice, WorkerLost, WorkerRejected
from roost.flow.schedulers import SchedulerPool, SchedulerRound
from roost.flow.stream_events import Accepted, Completed, Phase, Progress, Resumed, ResumePolicy, Started
from roost.flow.transitions import FlowAction, FlowState, Trigger, transition_of
from roost.flow.worker_failures import FailureKind, WorkerFailures
from roost.relay.routes import HttpChunk

MIN_TIMEOUT_S: Final = 0.001  # no call gets a zero timeout
RESERVED_ATTEMPTS: Final = 2  # attempts not spent on remembered workers, saved for when a scheduler is back
_OVER: Final = frozenset({FlowState.DONE, FlowState.FAILED})
_PAUSED: Final = frozenset({FlowState.WAITING, FlowState.RESUMING})
_ON_WORKER: Final = frozenset({FlowState.CALLING, FlowState.ACCEPTED, FlowState.STREAMING})
_METHODS: Final[Mapping[FlowAction, str]] = {action: f"_{action.name.lower()}" for action in FlowAction}  # action X runs method `_x`
_TRIGGERS: Final[Mapping[type, Trigger]] = {
    Decided: Trigger.DECIDED,
    Unreachable: Trigger.UNREACHABLE,
    WorkerLost: Trigger.LOST,
    Accepted: Trigger.ACCEPTED,
    Started: Trigger.STARTED,
    Progress: Trigger.PROGRESS,
    Completed: Trigger.COMPLETED,
}


class Flow[TargetT, DecisionT: WorkerChoice]:
    """The state machine for one request. `schedulers` is shared with the router's other requests.

    `run` is the request's predicted run time on a worker; the request must start that long before its deadline. If no scheduler
    responds, `recall(excluded)` returns a worker that served this model before and is not in `excluded`.
    """

    def __init__(
        self,
        config: FlowConfig,
        schedulers: SchedulerPool[TargetT],
        rng: Rng,
        now: float,
        *,
        run: RunEstimate = UNKNOWN_RUN,
        recall: Callable[[frozenset[str]], DecisionT | None] = lambda _: None,
    ) -> None:
        self.state = FlowState.ASKING
        self.deadline = now + config.timeout_s  # read-only
        self.attempt = 0  # workers called so far
        self.mobility = config.mobility  # the driver sets it to what the worker says
        self._config = config
        self._round = SchedulerRound(schedulers, config)
        self._rng = rng
        self._run = run
        self._recall = recall
        self._began_at = now
        self._searching_since = now  # start of the current search for a worker
        self._retries = 0  # pauses during that search
        self._may_wait = config.may_wait
        self._pause_until = 0.0
        self._cause: RoostError | None = None  # the error behind the last pause, unless a worker failed
        self._failures = WorkerFailures(config.max_attempts, names_workers=config.names_workers)
        self._last_attempt: Attempt[DecisionT] | None = None
        self._transcript = Transcript()
        self._last_message_at = now  # start of the current silence
        self._silence = SilenceLimit(config.silence_s)

    @property
    def is_over(self) -> bool:
        """Whether the request has completed or failed."""
        return self.state in _OVER

    @property
    def is_waiting(self) -> bool:
        """Whether the request is pausing before a retry."""
        return self.state in _PAUSED

    @property
    def token_count(self) -> int:
        """The number of tokens that its streams have had so far."""
        return self._transcript.tokens

    @property
    def decision(self) -> DecisionT | None:
        """The scheduler's choice of the worker that was called last, or None before the first call to a worker."""
        return None if self._last_attempt is None else self._last_attempt.decision

    @property
    def _current(self) -> Attempt[DecisionT]:
        assert self._last_attempt is not None  # noqa: S101  # only the states after CALLING use it
        return self._last_attempt

    # --- what the driver calls ---

    def begin(self) -> Effect[TargetT, DecisionT]:
        """Return the first effect, which is a call to a scheduler."""
        return self._request_worker(None, self._began_at)

    def handle_event(self, event: FlowEvent[DecisionT], now: float) -> Effect[TargetT, DecisionT]:
        """Apply an event from a scheduler or worker, and return the next effect. Raises InvalidTransition.

        The driver must end its current RPC before it runs the effect, unless that is `Emit` or `Continue`.
        """
        silent_s, self._last_message_at = now - self._last_message_at, now
        if self.state not in _ON_WORKER:
            if self.state is FlowState.ASKING and type(event) is not Unreachable:
                self._round.record_success(now)
            return self._step(_trigger_of(event), event, now)
        if type(event) is WorkerLost and now >= self.deadline:  # the RPC's own deadline has ended the call
            return self._step(Trigger.DEADLINE, None, now)
        if silent_s > MIN_SILENCE_S:
            self._silence.observe(silent_s)
        if (reviewed := self._current.review(event)) is None:
            return Continue()
        return self._step(_trigger_of(reviewed), reviewed, now)

    def next_timer(self) -> float:
        """Return the time at which the driver must call `handle_timer`. Valid only until the request is over."""
        if self.state in _PAUSED:
            return self._pause_until
        timeout_s = self._round.response_timeout_s if self.state is FlowState.ASKING else self._silence.seconds
        return min(self.deadline, self._last_message_at + timeout_s)

    def handle_timer(self, now: float) -> Effect[TargetT, DecisionT]:
        """Apply the timer of `next_timer`, and return the next effect.

        This abandons a silent worker. So postpone that call until there is a worker to fail over to, but no later than `give_up_at`.
        """
        if self.state in _PAUSED:
            return self._step(Trigger.PAUSE_OVER, None, now)
        if max(now, self.next_timer()) >= self.deadline:
            return self._step(Trigger.DEADLINE, None, now)
        if self.state is FlowState.ASKING:
            return self._step(Trigger.UNREACHABLE, Unreachable(self._round.timeout_failure), now)
        silent_s = now - self._last_message_at
        self._silence.observe(silent_s)  # the next worker may be just as busy
        return self._step(Trigger.LOST, WorkerLost(f"no response for {silent_s:.0f} s", FailureKind.SILENT), now)

    def reset_silence(self, now: float) -> None:
        """Restart the silence timer. Call this after the caller has paused reading, so that the pause is not blamed on the worker."""
        self._last_message_at = now

    def _step(self, trigger: Trigger, event: FlowEvent[DecisionT] | None, now: float) -> Effect[TargetT, DecisionT]:
        transition = transition_of(self.state, trigger)
        self.state = transition.to
        effect: Effect[TargetT, DecisionT] = getattr(self, _METHODS[transition.action])(event, now)
        return effect

    # --- what the driver asks before it abandons a silent worker ---

    @property
    def is_timing_silence(self) -> bool:
        """Whether the next timer is the one that detects a silent worker."""
        return self.state in _ON_WORKER and self.next_timer() < self.deadline

    @property
    def silent_since(self) -> float:
        """The time of the current worker's last message, or of the call to it."""
        return self._last_message_at

    @property
    def give_up_at(self) -> float:
        """The time at which to abandon a silent worker, even if no other worker can take the request."""
        return min(self.deadline, self._last_message_at + self._silence.last_worker_s)

    def may_leave(self, now: float) -> bool:
        """Return whether to abandon a silent worker, if there is another. A response that it may yet finish is not put at risk."""
        if not self.can_fail_over:
            return False
        is_dead = now - self._last_message_at >= DEAD_SILENCE_S
        return self.state is not FlowState.STREAMING or self.mobility.allows_move(is_worker_going=is_dead)

    @property
    def can_fail_over(self) -> bool:
        """Whether the request would get another attempt if it left its worker now."""
        failed = self._failures.count + 1
        if self.state is FlowState.STREAMING:
            return self._config.resume is not ResumePolicy.NEVER and failed < self._most_attempts
        return failed < self._failures.limit

    @property
    def _most_attempts(self) -> int:
        return self._config.max_attempts + MAX_RESUMES

    def unfit_for_failover(self, now: float) -> frozenset[str]:
        """Return the workers not to fail over to: the current one, those that cannot serve the request, and recently silent ones."""
        others = self._failures.unfit(with_silent=now < self._last_message_at + RESUME_WAIT_S)
        return others | {self._current.decision.worker_id}

    def scheduler_round(self) -> SchedulerRound[TargetT]:
        """Return a new round through the schedulers, in which to ask for another worker."""
        return self._round.another()

    def knows_worker(self, excluded: frozenset[str]) -> bool:
        """Return whether the request could go to a worker outside `excluded` without a scheduler."""
        has_spare_attempt = self._failures.count + 1 + RESERVED_ATTEMPTS < self._failures.limit
        return (self.state is FlowState.STREAMING or has_spare_attempt) and self._recall(excluded) is not None

    # --- step 1: find a worker ---

    def _request_worker(self, _: None, now: float) -> CallScheduler[TargetT]:
        """Ask the next scheduler to choose a worker.

        A retry after a worker's failure or NoWorkers skips the scheduler's queue and waits at a worker instead, which raises its priority
        for the time that it has already waited. Background work always waits in the scheduler.
        """
        config, excluded = self._config, self._failures.excluded
        self._last_message_at = now
        may_wait = config.may_wait if config.background_wait_s else self._may_wait and not excluded
        return CallScheduler(
            self._round.next(),
            excluded,
            may_wait,
            deadline_s=self._start_within_s(now),
            model=self._kept_model,
            failed_models=config.unfit_models + self._failures.failed_models,
            has_output=self._transcript.has_output,
            prompt_tokens=self._failures.exceeded_tokens,
        )

    def _start_within_s(self, now: float) -> float:
        """Return the time within which the request must start on a worker, or 0.0 for no limit."""
        config, left_s = self._config, self._time_left_s(now)
        if config.background_wait_s:
            wait_s = max(MIN_TIMEOUT_S, min(left_s, self._began_at + config.background_wait_s - now))
            # The excluded workers may be back and idle, so the request asks again soon.
            may_readmit = self._failures.exclusions and not self._failures.are_all_permanent
            return min(wait_s, RESUME_WAIT_S) if may_readmit else wait_s
        if not config.is_timeout_explicit:
            return 0.0
        if self._transcript.has_output or not self._run.high_s:  # a resumed stream needs only the rest of its run time
            return left_s
        return left_s - self._run.reserve_s(left_s)

    def _time_left_s(self, now: float) -> float:
        return max(MIN_TIMEOUT_S, self.deadline - now)

    @property
    def _kept_model(self) -> str:
        """The group's model that has begun the response, or ""."""
        return self._current.decision.model if self._transcript.has_output else ""

    def _try_next_scheduler(self, event: Unreachable, now: float) -> Effect[TargetT, DecisionT]:
        self._round.record_failure(event.failure, now)
        if not self._round.is_round_over:
            return self._request_worker(None, now)
        if (decision := self._remembered_worker()) is None:
            return self._step(Trigger.ALL_TRIED, None, now)
        self._round.end_failed_round()
        return self._step(Trigger.RECALLED, Decided(decision), now)

    def _remembered_worker(self) -> DecisionT | None:
        failures = self._failures
        if failures.count and failures.count + RESERVED_ATTEMPTS >= failures.limit:
            return None
        decision = self._recall(failures.excluded)
        if decision is None or decision.model in self._config.unfit_models:
            return None
        return decision if self._kept_model in ("", decision.model) else None

    def _pause(self, event: SchedulerRejected, now: float) -> Effect[TargetT, DecisionT]:
        """Wait before retrying a request that the scheduler has rejected for lack of workers or queue space."""
        error, wait_s = event.error, self._config.background_wait_s
        if 0 < wait_s <= now - self._began_at:
            self.state = FlowState.FAILED
            return self._failed(error)
        if isinstance(error, NoWorkers) and self._failures.exclusions:
            return self._pause_for_excluded(error, now)
        retry_after_s = getattr(error, "retry_after_s", 0.0)
        if isinstance(error, NoWorkers):
            self._may_wait = False
        elif wait_s and self._failures.exclusions:
            retry_after_s = self._failures.readmit()
        self._cause = error
        return self._back_off(now, retry_after_s)

    def _pause_for_excluded(self, error: NoWorkers, now: float) -> Effect[TargetT, DecisionT]:
        """Every usable worker has failed this request. Try again those whose failure was temporary, or else give up."""
        failures, hint_s = self._failures, getattr(error, "retry_after_s", 0.0)
        is_late = now >= self._searching_since + RESUME_WAIT_S
        load_is_retried_soon = error.will_try and hint_s <= RESUME_WAIT_S and not is_late
        if failures.is_unservable and not load_is_retried_soon:
            return self._step(Trigger.GAVE_UP, None, now)
        if self._transcript.has_output and failures.are_all_permanent and is_late:
            return self._step(Trigger.GAVE_UP, None, now)
        retry_after_s = failures.readmit() or hint_s
        self._cause = failures.no_worker_error("nothing else can serve it now")  # more detail than the scheduler has
        return self._back_off(now, retry_after_s)

    def _pause_unreached(self, _: None, now: float) -> Effect[TargetT, DecisionT]:
        self._cause = self._round.end_failed_round()
        return self._back_off(now)

    # --- step 2: call it ---

    def _call(self, event: Decided[DecisionT], now: float) -> CallWorker[DecisionT]:
        config, transcript, failures = self._config, self._transcript, self._failures
        self._last_attempt = Attempt(event.decision, config, transcript, failures.exceeded_tokens)
        self.attempt += 1
        self.mobility = config.mobility
        left_s = self._time_left_s(now)
        return CallWorker(
            event.decision,
            self.attempt,
            previous=str(failures.failures[-1]) if failures.failures else "",
            waited_s=min(MAX_WAITED_S, max(0.0, now - self._began_at)),
            timeout_s=left_s if config.is_timeout_explicit else left_s + MAX_FETCH_S,  # a download may move the deadline
            resumes=replace(transcript) if transcript.has_output else None,
            time_left_s=left_s if config.has_deadline and not transcript.has_output else 0.0,
        )

    def _emit(self, event: HttpChunk | Accepted | Progress | Completed, now: float) -> Emit | Continue:
        if type(event) is HttpChunk:
            if event.is_stream:
                self._transcript.add(event)
        elif type(event) is Completed:
            return Emit(event, self._current.held)
        elif type(event) is Progress:
            self._round.is_waiting = True
            if event.fetched_bytes and not self._config.is_timeout_explicit:  # the worker ends a download that stalls
                self.deadline = min(now, self._began_at + MAX_FETCH_S) + self._config.timeout_s
            if self.state is FlowState.CALLING and event.phase is Phase.UNKNOWN:
                return Continue()  # only a heartbeat: the worker may still reject the request, so a gateway must not send status 200 yet
        return Emit(event)

    def _record_start(self, event: Started, _: float) -> Emit | Continue:
        transcript = self._transcript
        transcript.exactness, transcript.approximate_because = event.exactness, event.approximate_because
        if not transcript.has_output:
            return Continue()
        transcript.resumes += 1
        resumed = Resumed(
            from_worker=transcript.left_worker,
            to_worker=self._current.decision.worker_id,
            index=transcript.tokens,
            exactness=event.exactness,
            approximate_because=event.approximate_because,
            was_handed_over=transcript.handed_over_at is not None,
        )
        return Emit(resumed)

    # --- steps 3 and 4: try again ---

    def _resume(self, event: WorkerRejected | WorkerLost, now: float) -> Effect[TargetT, DecisionT]:
        """Fail over in the middle of a stream. The MAX_RESUMES extra attempts are usually enough to keep trying until the deadline."""
        error = event.error if isinstance(event, WorkerRejected) else None
        self._failures.limit = self._most_attempts
        self._transcript.left_worker = self._current.decision.worker_id
        self._transcript.handed_over_at = now if isinstance(error, HandedOver) else None
        if isinstance(error, Preempted):  # it has run, so it is not going in circles
            self._searching_since, self._retries = now, 0
        elif isinstance(error, EngineFailed):
            self._failures.record_broken_stream(self._transcript.tokens)
        return self._exclude_worker(event, now)

    def _exclude_worker(self, event: WorkerRejected | WorkerLost, now: float) -> Effect[TargetT, DecisionT]:
        failures, decision = self._failures, self._current.decision
        if isinstance(event, WorkerLost):
            failures.record_failure(Failure(decision.worker_id, event.why), event.kind)
            return self._search_again(now, is_expected=False)
        error, failure = event.error, Failure(decision.worker_id, str(event.error))
        if isinstance(error, Preempted):  # the worker has not failed, and may take the request again
            self._cause = error
            return self._back_off(now)
        if event.kind is FailureKind.MODEL_FAILED:
            failures.record_model_failure(decision.model, failure)
            return self._back_off(now, is_expected=True)
        if event.kind is FailureKind.SHORT_CONTEXT:
            failures.record_short_context(decision.short_context_tokens, failure)
            return self._back_off(now, is_expected=True)
        assert event.kind is not None  # noqa: S101  # that would be a final rejection
        failures.record_rejection(decision.worker_id, error, event.kind, event.retry_after_s)
        # A migration, a re-route or a worker that awaits its upgrade does not use up an attempt.
        is_expected = isinstance(error, HandedOver) or event.kind is FailureKind.OUTDATED
        if is_expected:
            failures.limit = min(failures.limit + 1, self._most_attempts)
        return self._search_again(now, is_expected=is_expected)

    def _search_again(self, now: float, *, is_expected: bool) -> Effect[TargetT, DecisionT]:
        self._cause = None
        self._searching_since = now
        self._retries = self._failures.count - 1
        return self._back_off(now, is_expected=is_expected)

    def _back_off(self, now: float, retry_after_s: float = 0.0, *, is_expected: bool = False) -> Effect[TargetT, DecisionT]:
        """Pause before the next try, or give up if no attempt or time is left. An expected move needs no backoff."""
        wait_s = 0.0
        if not is_expected:
            wait_s = self._config.backoff.wait_s(self._retries, self._rng, age_s=now - self._searching_since, retry_after_s=retry_after_s)
        self._retries += 1
        self._round.restart()
        self._pause_until = now + wait_s
        may_not_resume = self.state is FlowState.RESUMING and self._config.resume is ResumePolicy.NEVER
        if may_not_resume or self._failures.is_over or self._pause_until >= self.deadline:
            return self._step(Trigger.GAVE_UP, None, now)
        return Pause(wait_s, self._cause)

    # --- failure ---

    def _fail(self, event: SchedulerRejected | WorkerRejected, _: float) -> Fail:
        return self._failed(event.error, is_rejection=isinstance(event, WorkerRejected))

    def _time_out_queued(self, _: None, now: float) -> Fail:
        """End a request that is at its deadline before it has a worker. A background request gets the error of its wait limit."""
        if self._config.background_wait_s and self._round.is_waiting:
            return self._failed(background_timeout(now - self._began_at))
        return self._time_out(None, now)

    def _time_out(self, _: None, __: float) -> Fail:
        """End the request at its deadline with CallTimedOut, or with ClusterUnreachable if no scheduler ever gave it a worker."""
        if not self.attempt and isinstance(self._cause, ClusterUnreachable):
            return Fail(self._cause)
        return self._failed(CallTimedOut("the generation", self._config.timeout_s))

    def _give_up(self, _: None, now: float) -> Fail:
        """Fail with the scheduler's error if no worker has failed, else with an error built from the workers' failures."""
        if isinstance(self._cause, Preempted):
            return self._failed(background_timeout(now - self._began_at))
        if self._cause is not None and not self._failures.count:
            return self._failed(self._cause)
        return self._failed(self._failures.error(self._cause))

    def _interrupt(self, _: None, __: float) -> Fail:
        failures, transcript = self._failures, self._transcript
        last = failures.failures[-1] if failures.failures else Failure(transcript.left_worker, str(self._cause))
        return Fail(GenerationInterrupted(last.who, last.why, transcript.tokens, is_worker_lost=failures.was_worker_lost))

    def _failed(self, error: RoostError, *, is_rejection: bool = False) -> Fail:
        """Fail with `error`. After the first output, wrap it in GenerationInterrupted."""
        if not self._transcript.has_output:
            return Fail(error)
        interrupted = GenerationInterrupted(
            self._current.decision.worker_id,
            str(error),
            self._transcript.tokens,
            is_timeout=is_deadline_miss(error),
            is_worker_lost=not is_rejection and self._failures.was_worker_lost,
        )
        interrupted.__cause__ = error
        return Fail(interrupted)


def _trigger_of(event: object) -> Trigger:
    if type(event) is HttpChunk:  # a response that is not streamed reaches the client only when it is complete
        return Trigger.TOKEN if event.is_stream else Trigger.PROGRESS
    if isinstance(event, WorkerRejected):
        return Trigger.FINAL_REJECTION if event.kind is None else Trigger.WORKER_REJECTED
    if isinstance(event, SchedulerRejected):
        error = event.error
        may_retry = isinstance(error, NoCapacity) or (isinstance(error, NoWorkers) and not error.is_final)
        return Trigger.RETRYABLE_REJECTION if may_retry else Trigger.FINAL_REJECTION
    return _TRIGGERS[type(event)]
