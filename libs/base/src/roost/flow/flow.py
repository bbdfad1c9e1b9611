"""The client's state machine for one generation, from scheduling to the last token. It follows `transitions.TABLE` and has no IO.

1. Request a worker from each scheduler in turn. If none responds, try a worker that served the model before.
2. Call the worker and pass its stream to the caller.
3. If the worker rejects the request or is lost, exclude it, back off, and return to step 1.
4. After the first token, send the tokens so far to the next worker, which resumes from there if it has the same weights.

A prompt that exceeds its worker's context goes to one with a longer context, if the scheduler has named that chance.
A request for a group tries the next model if one fails before the first token. After that token it keeps its model.
A background request that is preempted returns to step 1, without using up an attempt, and resumes as in step 4.
While it has a next model, a relayed stream's first events are held back until one has a token.

Invariants: tokens are emitted once each and in order, across workers; an event with no transition raises InvalidTransition; DONE and FAILED
are final; the flow ends by its deadline if the driver calls `handle_timer` at `next_timer`.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Final

from roost.cluster.errors import EngineFailed, HandedOver, InvalidField, NoCapacity, NoWorkers, Preempted, RoostError
from roost.cluster.limits import MAX_WAITED_S
from roost.cluster.tracking.run_times import UNKNOWN_RUN, RunEstimate
from roost.flow.config import DEAD_SILENCE_S, MAX_FETCH_S, MAX_RESUMES, MIN_SILENCE_S, RESUME_WAIT_S, FlowConfig, SilenceLimit
from roost.flow.effects import CallScheduler, CallWorker, Continue, Effect, Emit, Fail, Pause
from roost.flow.errors import CallTimedOut, ClusterUnreachable, Failure, GenerationInterrupted, is_deadline_miss
from roost.flow.events import Decided, FlowEvent, SchedulerRejected, Unreachable, WorkerChoice, WorkerLost, WorkerRejected
from roost.flow.schedulers import SchedulerPool, SchedulerRound
from roost.flow.stream_events import Accepted, Completed, Phase, Progress, Resumed, ResumePolicy, Started, Token
from roost.flow.transcript import Transcript
from roost.flow.transitions import FlowAction, FlowState, Trigger, transition_of
from roost.flow.worker_failures import FailureKind, WorkerFailures, is_model_failure, model_failure_in, overflow_in
from roost.placement.rejections import background_timeout
from roost.placement.rng import Rng
from roost.relay.messages import HttpChunk
from roost.relay.routes import counts_streamed_tokens

MIN_TIMEOUT_S: Final = 0.001  # no call gets a zero timeout
RESERVED_ATTEMPTS: Final = 2  # attempts not spent on remembered workers, saved for when a scheduler is back
MAX_HELD_BYTES: Final = 1024 * 1024  # of events without a token
_NO_WORKERS: Final[frozenset[str]] = frozenset()
_OVER: Final = frozenset({FlowState.DONE, FlowState.FAILED})
_PAUSES: Final = frozenset({FlowState.WAITING, FlowState.RESUMING})
_ACCEPTED: Final = frozenset({FlowState.ACCEPTED, FlowState.STREAMING})
_CALLED: Final = _ACCEPTED | {FlowState.CALLING}
_METHODS: Final[Mapping[FlowAction, str]] = {action: f"_{action.name.lower()}" for action in FlowAction}  # action X runs method `_x`
_TRIGGERS: Final[Mapping[type, Trigger]] = {
    Decided: Trigger.DECIDED,
    Unreachable: Trigger.UNREACHABLE,
    WorkerLost: Trigger.LOST,
    Accepted: Trigger.ACCEPTED,
    Started: Trigger.STARTED,
    Progress: Trigger.PROGRESS,
    Token: Trigger.TOKEN,
    Completed: Trigger.COMPLETED,
}


class Flow[TargetT, DecisionT: WorkerChoice]:
    """The client's state machine for one generation. `schedulers` is shared with the client's other generations.

    `run` is the request's predicted run time on a worker; the request must start that long before its deadline. If no scheduler
    responds, `recall(excluded)` returns a worker that served this model before and is not in `excluded`.
    """

    __slots__ = (
        "_began_at",
        "_cause",
        "_config",
        "_decision",
        "_expects_heartbeats",
        "_failures",
        "_held",
        "_last_message_at",
        "_lost_worker",
        "_may_wait",
        "_pause_until",
        "_recall",
        "_retries",
        "_rng",
        "_round",
        "_run",
        "_searching_since",
        "_silence",
        "_transcript",
        "attempt",
        "deadline",
        "mobility",
        "state",
    )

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
        self._config = config
        self._round = SchedulerRound(schedulers, config)
        self._rng = rng
        self._run = run
        self._recall = recall
        self._began_at = now
        self.deadline = now + config.timeout_s  # read-only
        self._searching_since = now  # start of the current search for a worker
        self._retries = 0  # pauses during that search
        self._may_wait = config.may_wait
        self._pause_until = 0.0
        self.attempt = 0  # workers called so far
        self._failures: WorkerFailures | None = None
        self._decision: DecisionT | None = None
        self._transcript = Transcript()
        self.mobility = config.mobility  # the driver sets it to what the worker says
        self._held: HttpChunk | None = None  # the current worker's events so far, if none has a token
        self._expects_heartbeats = False  # the current worker sends heartbeats, so silence means failure
        self._lost_worker = ""  # the worker that the stream last failed over from
        self._last_message_at = now  # start of the current silence
        self._silence = SilenceLimit(config.silence_s)
        self._cause: RoostError | None = None  # the scheduler error behind the last pause, if any

    @property
    def is_over(self) -> bool:
        """Whether the generation has completed or failed."""
        return self.state in _OVER

    @property
    def is_waiting(self) -> bool:
        """Whether the generation is pausing before a retry."""
        return self.state in _PAUSES

    @property
    def token_count(self) -> int:
        """The number of tokens emitted so far."""
        return self._transcript.tokens.count

    def begin(self) -> Effect[TargetT, DecisionT]:
        """Return the first action to run, which is a call to a scheduler."""
        return self._request_worker(None, self._began_at)

    def handle_event(self, event: FlowEvent[DecisionT], now: float) -> Effect[TargetT, DecisionT]:
        """Apply an event from a scheduler or worker, and return the next IO action for the client. Raises InvalidTransition.

        The client must end its current RPC before running the action, unless the action is `Emit` or `Continue`.
        """
        if now - self._last_message_at > MIN_SILENCE_S and self._expects_heartbeats and self.state in _CALLED:
            self._silence.observe(now - self._last_message_at)
        self._last_message_at = now
        if self.state is FlowState.ASKING and type(event) is not Unreachable:
            self._round.record_success(now)
        event = _with_doubt(event) if self._transcript.doubts_weights else self._with_longer_context(event)
        if self._decision is not None and self._decision.has_fallback and not self._transcript.has_output:
            event = _with_fallback(event, self._config.path)
            if type(event) is HttpChunk and event.is_stream and (event := self._hold_back(event)) is self._held:
                return Continue()
        if type(event) is Token:
            if event.index != self._transcript.tokens.count:
                event = WorkerLost(f"sent token {event.index}, expected token {self._transcript.tokens.count}")
        elif type(event) is HttpChunk:  # a response that is not streamed reaches the client only when it is complete
            return self._step(Trigger.TOKEN if event.is_stream else Trigger.PROGRESS, event, now)
        elif type(event) is WorkerLost and now >= self.deadline and self.state in _CALLED:  # the RPC's own deadline ended the call
            return self._step(Trigger.DEADLINE, None, now)
        elif type(event) is Accepted or type(event) is Started:
            mismatch = self._transcript.resume_mismatch(event, self._config.resume)
            event = WorkerLost(mismatch, FailureKind.CANNOT_RESUME) if mismatch else event
        return self._step(_TRIGGERS.get(type(event)) or _classify_rejection(event), event, now)

    def _with_longer_context(self, event: FlowEvent[DecisionT]) -> FlowEvent[DecisionT]:
        """Turn the rejection of a long prompt into the event that makes the request try a worker with a longer context, if there is one."""
        tokens = 0 if self._decision is None else self._decision.short_context_tokens
        if not tokens or tokens <= self._exceeded_tokens or self._transcript.has_output:
            return event
        if type(event) is HttpChunk and (error := overflow_in(event)) is not None:
            return WorkerRejected(error, FailureKind.SHORT_CONTEXT)
        if type(event) is WorkerRejected and event.kind is FailureKind.TOO_SMALL:
            return WorkerRejected(event.error, FailureKind.SHORT_CONTEXT)
        return event

    def _hold_back(self, chunk: HttpChunk) -> HttpChunk:
        """Return a stream's chunk joined to those held back. Hold that back in turn if it has no token."""
        if (held := self._held) is not None:
            chunk = replace(held, body=held.body + chunk.body, tokens=chunk.tokens)
        is_empty = not chunk.tokens and len(chunk.body) < MAX_HELD_BYTES and counts_streamed_tokens(self._config.path)
        self._held, self._expects_heartbeats = chunk if is_empty else None, True
        return chunk

    def reset_silence(self, now: float) -> None:
        """Restart the stream's idle timeout. Call this after the client paused reading, so that the pause is not blamed on the worker."""
        self._last_message_at = now

    def next_timer(self) -> float:
        """Return the time at which the client must call `handle_timer`. Valid only until the generation completes or fails."""
        if self.state in _PAUSES:
            return self._pause_until
        if self.state is FlowState.ASKING:
            return min(self.deadline, self._last_message_at + self._round.response_timeout_s)
        if (self._expects_heartbeats and self.state in _ACCEPTED) or self.state is FlowState.CALLING:
            return min(self.deadline, self._last_message_at + self._silence.seconds)
        return self.deadline

    def handle_timer(self, now: float) -> Effect[TargetT, DecisionT]:
        """Handle an expired timeout, and return the next IO action for the client. Call it at the time given by `next_timer()`.

        This call abandons a worker that has stopped responding. In that case, postpone it until there is a worker to fail over to, but no
        later than `give_up_at`.
        """
        if self.state in _PAUSES:
            return self._step(Trigger.PAUSE_OVER, None, now)
        if self.next_timer() >= self.deadline or now >= self.deadline:
            return self._step(Trigger.DEADLINE, None, now)
        if self.state is FlowState.ASKING:
            return self._step(Trigger.UNREACHABLE, Unreachable(self._round.timeout_failure), now)
        silent_s = now - self._last_message_at
        self._silence.observe(silent_s)  # the next worker may be just as busy
        return self._step(Trigger.LOST, WorkerLost(f"no response for {silent_s:.0f} s", FailureKind.SILENT), now)

    # --- failover from a silent worker --------------------------------------------------------------

    @property
    def decision(self) -> DecisionT | None:
        """The scheduler's routing decision for the worker that was called last, or None before the first call to a worker."""
        return self._decision

    @property
    def is_timing_silence(self) -> bool:
        """Whether the next timeout to expire is the one that detects an unresponsive worker."""
        return self.state in _CALLED and self.next_timer() < self.deadline

    @property
    def silent_since(self) -> float:
        """The time of the current worker's last message, or of the call to it."""
        return self._last_message_at

    @property
    def give_up_at(self) -> float:
        """The time at which to abandon a worker that sends nothing, even if no other worker can take the request."""
        return min(self.deadline, self._last_message_at + self._silence.last_worker_s)

    def may_leave(self, now: float) -> bool:
        """Return whether to abandon a silent worker, if there is another. A response that it may yet finish is not put at risk."""
        is_dead = now - self._last_message_at >= DEAD_SILENCE_S
        return self.can_fail_over and (self.state is not FlowState.STREAMING or self.mobility.allows_move(is_worker_going=is_dead))

    @property
    def can_fail_over(self) -> bool:
        """Whether the request could be retried on another worker if the client abandoned the current worker now."""
        failures, config = self._failures, self._config
        failed, limit = (0, config.max_attempts) if failures is None else (failures.count, failures.limit)
        if self.state is FlowState.STREAMING:
            return self._is_resumable and failed + 1 < config.max_attempts + MAX_RESUMES
        return failed + 1 < limit

    @property
    def _is_resumable(self) -> bool:
        return self._config.resume is not ResumePolicy.NEVER and self._transcript.tokens.are_plain_text

    def unfit_for_failover(self, now: float) -> frozenset[str]:
        """Return the workers not to fail over to: the current one, those that cannot serve the request, and recently unresponsive ones."""
        assert self._decision is not None  # noqa: S101  # a worker was called
        others = _NO_WORKERS if self._failures is None else self._failures.unfit(with_silent=now < self._last_message_at + RESUME_WAIT_S)
        return others | {self._decision.worker_id}

    def scheduler_round(self) -> SchedulerRound[TargetT]:
        """Return a fresh iterator over the schedulers, for checking whether another worker is available before a failover."""
        return self._round.another()

    def knows_worker(self, excluded: frozenset[str]) -> bool:
        """Return whether the client remembers a worker outside `excluded` that it could call without asking a scheduler."""
        failed, limit = (0, self._config.max_attempts) if self._failures is None else (self._failures.count, self._failures.limit)
        return (self.state is FlowState.STREAMING or failed + 1 + RESERVED_ATTEMPTS < limit) and self._recall(excluded) is not None

    # --- transition actions ---

    def _step(self, trigger: Trigger, event: FlowEvent[DecisionT] | None, now: float) -> Effect[TargetT, DecisionT]:
        transition = transition_of(self.state, trigger)
        self.state = transition.to
        effect: Effect[TargetT, DecisionT] = getattr(self, _METHODS[transition.action])(event, now)
        return effect

    def _request_worker(self, _: FlowEvent[DecisionT] | None, now: float) -> CallScheduler[TargetT]:
        """Ask the next scheduler to choose a worker for the request.

        A retry after a worker failure or a NoWorkers error skips the scheduler's queue and waits at a worker instead. The worker raises its
        priority for the time already waited.
        """
        config, failures = self._config, self._failures
        excluded = _NO_WORKERS if failures is None else failures.excluded
        self._last_message_at = now
        left_s = max(MIN_TIMEOUT_S, self.deadline - now)
        deadline_s = left_s if config.is_timeout_explicit else 0.0
        if self._run.high_s and deadline_s and not self._transcript.has_output:  # a resumed stream needs only the rest of its run time
            deadline_s -= self._run.reserve_s(left_s)
        may_wait = self._may_wait and not excluded
        if config.background_wait_s:
            may_wait, deadline_s = config.may_wait, max(MIN_TIMEOUT_S, min(left_s, self._began_at + config.background_wait_s - now))
            if failures is not None and excluded and not failures.are_all_permanent:  # they may be back, and idle
                deadline_s = min(deadline_s, RESUME_WAIT_S)
        has_output = self._transcript.has_output
        target = self._round.next()
        return CallScheduler(target, excluded, may_wait, deadline_s, self._kept_model, self._ruled_out, has_output, self._exceeded_tokens)

    @property
    def _exceeded_tokens(self) -> int:
        return 0 if self._failures is None else self._failures.exceeded_tokens

    @property
    def _ruled_out(self) -> tuple[str, ...]:
        """The group's models that cannot serve the request, or have failed it."""
        unfit = self._config.unfit_models
        return unfit if self._failures is None else unfit + self._failures.failed_models

    @property
    def _kept_model(self) -> str:
        """The group's model that has begun the response, or ""."""
        return self._decision.model if self._decision is not None and self._transcript.has_output else ""

    def _try_next_scheduler(self, event: FlowEvent[DecisionT] | None, now: float) -> Effect[TargetT, DecisionT]:
        assert isinstance(event, Unreachable)  # noqa: S101  # guaranteed by TABLE
        self._round.record_failure(event.failure, now)
        if not self._round.is_round_over:
            return self._request_worker(None, now)
        failures = self._failures
        if failures is None or failures.count + RESERVED_ATTEMPTS < failures.limit:
            decision = self._recall(_NO_WORKERS if failures is None else failures.excluded)
            if decision is not None and self._kept_model in ("", decision.model) and decision.model not in self._config.unfit_models:
                self._round.end_failed_round()
                return self._step(Trigger.RECALLED, Decided(decision), now)
        return self._step(Trigger.ALL_TRIED, None, now)

    def _call(self, event: FlowEvent[DecisionT] | None, now: float) -> CallWorker[DecisionT]:
        assert isinstance(event, Decided)  # noqa: S101  # guaranteed by TABLE
        self._decision = event.decision
        self.attempt += 1
        self._expects_heartbeats, self._held = False, None
        self.mobility = self._config.mobility
        self._transcript.on_call()
        previous = str(self._failures.failures[-1]) if self._failures is not None and self._failures.failures else ""
        waited_s = min(MAX_WAITED_S, max(0.0, now - self._began_at))
        left_s = max(MIN_TIMEOUT_S, self.deadline - now)
        ack_timeout_s, transcript = min(left_s, self._silence.seconds), self._transcript
        call_s = left_s if self._config.is_timeout_explicit else left_s + MAX_FETCH_S  # a download may move the deadline
        time_left_s = left_s if self._config.has_deadline and not transcript.has_output else 0.0
        return CallWorker(
            event.decision,
            self.attempt,
            previous,
            waited_s,
            ack_timeout_s,
            call_s,
            transcript.seed,
            transcript.resume_state(now),
            time_left_s,
        )

    def _emit(self, event: FlowEvent[DecisionT] | None, now: float) -> Emit | Continue:
        if type(event) is Token:
            self._transcript.tokens.append(event)
            return Emit(event)
        if type(event) is HttpChunk:
            self._expects_heartbeats = True
            if event.is_stream:
                self._transcript.relayed_tokens = (self._transcript.relayed_tokens or 0) + event.tokens
            return Emit(event)
        assert isinstance(event, (Accepted, Progress, Completed))  # noqa: S101  # guaranteed by TABLE
        if type(event) is Accepted:
            self._transcript.on_accepted(event)
            # The oldest workers send none of these, and no heartbeats.
            self._expects_heartbeats |= bool(event.fingerprint or event.model) or event.seed is not None
        elif type(event) is Completed:
            return Emit(event, self._held)
        elif type(event) is Progress:
            self._round.is_waiting = self._expects_heartbeats = True
            if event.fetched_bytes and not self._config.is_timeout_explicit:  # the worker ends a download that stalls
                self.deadline = min(now, self._began_at + MAX_FETCH_S) + self._config.timeout_s
            if self.state is FlowState.CALLING and event.phase is Phase.UNKNOWN:
                return Continue()  # only a heartbeat: the worker may still reject the request, so a gateway must not send status 200 yet
        return Emit(event)

    def _record_start(self, event: FlowEvent[DecisionT] | None, _: float) -> Emit | Continue:
        assert isinstance(event, Started)  # noqa: S101  # guaranteed by TABLE
        assert self._decision is not None  # noqa: S101  # a worker was called
        self._expects_heartbeats = True
        transcript = self._transcript
        transcript.on_started(event)
        if not transcript.tokens.count:
            return Continue()
        to_worker, was_handed_over = self._decision.worker_id, transcript.handed_over_at is not None
        return Emit(
            Resumed(
                self._lost_worker, to_worker, transcript.tokens.count, transcript.exactness, transcript.approximate_because, was_handed_over
            )
        )

    def _pause(self, event: FlowEvent[DecisionT] | None, now: float) -> Effect[TargetT, DecisionT]:
        """Wait before retrying a request that the scheduler rejected for lack of workers or queue space.

        If every usable worker has already failed this request, allow those with temporary failures to be tried again.
        """
        assert isinstance(event, SchedulerRejected)  # noqa: S101  # guaranteed by TABLE
        retry_after_s, failures, cause = getattr(event.error, "retry_after_s", 0.0), self._failures, event.error
        if 0 < self._config.background_wait_s <= now - self._began_at:
            self.state = FlowState.FAILED
            return self._failed(event.error)
        if isinstance(event.error, NoWorkers) and failures is not None and failures.exclusions:
            is_late = now >= self._searching_since + RESUME_WAIT_S
            will_try = event.error.will_try and retry_after_s <= RESUME_WAIT_S and not is_late
            if (failures.is_unservable and not will_try) or (self._transcript.has_output and failures.are_all_permanent and is_late):
                return self._step(Trigger.GAVE_UP, None, now)
            retry_after_s = failures.readmit() or retry_after_s
            cause = failures.no_worker_error("nothing else can serve it now")  # more detail than the scheduler has
        elif isinstance(event.error, NoWorkers):
            self._may_wait = False
        elif self._config.background_wait_s and failures is not None and failures.exclusions:
            retry_after_s = failures.readmit()
        self._cause = cause
        return self._back_off(retry_after_s, now)

    def _pause_unreached(self, _: FlowEvent[DecisionT] | None, now: float) -> Effect[TargetT, DecisionT]:
        self._cause = self._round.end_failed_round()
        return self._back_off(0.0, now)

    def _resume(self, event: FlowEvent[DecisionT] | None, now: float) -> Effect[TargetT, DecisionT]:
        """Fail over to another worker in the middle of a stream.

        The request gets MAX_RESUMES extra attempts, which is usually enough to keep retrying until its deadline.
        """
        self._failures = self._started_failures()
        self._failures.limit = self._config.max_attempts + MAX_RESUMES
        assert self._decision is not None  # noqa: S101  # a worker was called
        self._lost_worker = self._decision.worker_id
        is_handed_over = isinstance(event, WorkerRejected) and isinstance(event.error, HandedOver)
        self._transcript.on_worker_left(self._lost_worker, now if is_handed_over else None)
        if isinstance(event, WorkerRejected) and isinstance(event.error, Preempted):  # it has run, so it is not going in circles
            self._searching_since, self._retries = now, 0
        if isinstance(event, WorkerRejected) and isinstance(event.error, EngineFailed):
            self._failures.record_broken_stream(self._transcript.relayed_tokens or self._transcript.tokens.count)
        return self._exclude_worker(event, now)

    def _started_failures(self) -> WorkerFailures:
        return self._failures or WorkerFailures(self._config.max_attempts, names_workers=self._config.names_workers)

    def _exclude_worker(self, event: FlowEvent[DecisionT] | None, now: float) -> Effect[TargetT, DecisionT]:
        assert self._decision is not None  # noqa: S101  # a worker was called
        if isinstance(event, WorkerRejected) and isinstance(event.error, Preempted):
            self._cause = event.error
            return self._back_off(0.0, now)
        failures = self._failures = self._started_failures()
        worker_id = self._decision.worker_id
        if isinstance(event, WorkerRejected) and event.kind is FailureKind.MODEL_FAILED:
            failures.record_model_failure(self._decision.model, Failure(worker_id, str(event.error)))
            return self._back_off(0.0, now, is_expected=True)
        if isinstance(event, WorkerRejected) and event.kind is FailureKind.SHORT_CONTEXT:
            failures.record_short_context(self._decision.short_context_tokens, Failure(worker_id, str(event.error)))
            return self._back_off(0.0, now, is_expected=True)
        if isinstance(event, WorkerRejected) and event.kind is not None:
            failures.record_rejection(worker_id, event.error, event.kind, event.retry_after_s)
            if isinstance(event.error, EngineFailed) and event.error.has_other_replica:
                failures.exclusions.pop(worker_id, None)
            if isinstance(event.error, HandedOver):  # a migration or re-route does not use up an attempt
                failures.limit = min(failures.limit + 1, self._config.max_attempts + MAX_RESUMES)
        else:
            assert isinstance(event, WorkerLost)  # noqa: S101  # guaranteed by TABLE
            failures.record_failure(Failure(worker_id, event.why), event.kind)
        self._cause = None
        self._searching_since, self._retries = now, failures.count - 1
        return self._back_off(0.0, now, is_expected=isinstance(event, WorkerRejected) and isinstance(event.error, HandedOver))

    def _back_off(self, retry_after_s: float, now: float, *, is_expected: bool = False) -> Effect[TargetT, DecisionT]:
        """Pause before the next try, or give up if no attempt or time is left. A planned migration needs no backoff."""
        waited_for = now - self._searching_since
        wait_s = (
            0.0 if is_expected else self._config.backoff.wait_s(self._retries, self._rng, age_s=waited_for, retry_after_s=retry_after_s)
        )
        self._retries += 1
        self._round.restart()
        self._pause_until = now + wait_s
        may_retry = self._failures is None or not self._failures.is_over
        if self.state is FlowState.RESUMING and not self._is_resumable:
            may_retry = False
        if may_retry and self._pause_until < self.deadline:
            return Pause(wait_s, self._cause)
        return self._step(Trigger.GAVE_UP, None, now)

    # --- failure ---

    def _fail(self, event: FlowEvent[DecisionT] | None, _: float) -> Fail:
        assert isinstance(event, SchedulerRejected | WorkerRejected)  # noqa: S101  # guaranteed by TABLE
        return self._failed(event.error, is_rejection=isinstance(event, WorkerRejected))

    def _time_out_queued(self, event: FlowEvent[DecisionT] | None, now: float) -> Fail:
        """End a request that is at its deadline before it has a worker. A background request gets the error of its wait limit."""
        if self._config.background_wait_s and self._round.is_waiting:
            return self._failed(background_timeout(now - self._began_at))
        return self._time_out(event, now)

    def _time_out(self, _: FlowEvent[DecisionT] | None, __: float) -> Fail:
        """End the request at its deadline with CallTimedOut, or with ClusterUnreachable if no scheduler ever gave it a worker."""
        if self._decision is None and isinstance(self._cause, ClusterUnreachable):
            return Fail(self._cause)
        return self._failed(CallTimedOut("the generation", self._config.timeout_s))

    def _give_up(self, _: FlowEvent[DecisionT] | None, now: float) -> Fail:
        """Fail with the scheduler's error if no worker was called, else with an error built from the workers' failures."""
        if isinstance(self._cause, Preempted):
            return self._failed(background_timeout(now - self._began_at))
        error = self._cause if self._failures is None else self._failures.error(self._cause)
        assert error is not None  # noqa: S101  # every pause has a cause
        return self._failed(error)

    def _interrupt(self, _: FlowEvent[DecisionT] | None, __: float) -> Fail:
        assert self._failures is not None  # noqa: S101  # a worker was lost
        last = self._failures.failures[-1] if self._failures.failures else Failure(self._lost_worker, str(self._cause))
        tokens = self._transcript.tokens.unpacked()
        is_lost = self._failures.was_worker_lost
        return Fail(GenerationInterrupted(last.who, last.why, tokens, self._transcript.relayed_tokens, is_worker_lost=is_lost))

    def _failed(self, error: RoostError, *, is_rejection: bool = False) -> Fail:
        """Fail with `error`. After the first token, wrap it in GenerationInterrupted with the output so far."""
        transcript, decision = self._transcript, self._decision
        if decision is None or not transcript.has_output:
            return Fail(error)
        tokens, is_timeout = transcript.tokens.unpacked(), is_deadline_miss(error)
        is_lost = not is_rejection and (self._failures is None or self._failures.was_worker_lost)
        count = transcript.relayed_tokens
        interrupted = GenerationInterrupted(decision.worker_id, str(error), tokens, count, is_timeout=is_timeout, is_worker_lost=is_lost)
        interrupted.__cause__ = error
        return Fail(interrupted)

    def __repr__(self) -> str:
        worker = "" if self._decision is None else f" {self._decision.worker_id}"
        return f"<Flow {self.state.value}{worker}, attempt {self.attempt}, {self.token_count} tokens, {self._failures or 'no failures'}>"


def _with_fallback[DecisionT: WorkerChoice](event: FlowEvent[DecisionT], path: str) -> FlowEvent[DecisionT]:
    """Turn a failure of a group's model into the event that makes the request try the next model."""
    if type(event) is HttpChunk and (error := model_failure_in(event, path)) is not None:
        return WorkerRejected(error, FailureKind.MODEL_FAILED)
    if type(event) is WorkerRejected and is_model_failure(event.error, event.kind):
        return WorkerRejected(event.error, FailureKind.MODEL_FAILED)
    return event


def _with_doubt[DecisionT: WorkerChoice](event: FlowEvent[DecisionT]) -> FlowEvent[DecisionT]:
    """Turn a final rejection of a resumed response into a failure of its worker, whose model of that name may be another one."""
    if type(event) is WorkerRejected and event.kind is None and isinstance(event.error, InvalidField):
        return WorkerLost(str(event.error), FailureKind.CANNOT_RESUME)
    if type(event) is HttpChunk and event.status >= 400:
        return WorkerLost(f"its server returned {event.status} for the resumed response", FailureKind.CANNOT_RESUME)
    return event


def _classify_rejection(event: object) -> Trigger:
    """Classify a scheduler's or worker's rejection of the request as retryable or final."""
    if isinstance(event, SchedulerRejected):
        error = event.error
        may_retry = isinstance(error, NoCapacity) or (isinstance(error, NoWorkers) and not error.is_final)
        return Trigger.RETRYABLE_REJECTION if may_retry else Trigger.FINAL_REJECTION
    assert isinstance(event, WorkerRejected)  # noqa: S101  # all other events are in _TRIGGERS
    return Trigger.FINAL_REJECTION if event.kind is None else Trigger.WORKER_REJECTED
