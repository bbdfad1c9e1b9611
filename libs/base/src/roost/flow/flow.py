"""The client's state machine for one generation, from scheduling to the last token. It follows `transitions.TABLE` and has no IO.

1. Request a worker from each scheduler in turn. If none responds, try a worker that served the model before.
2. Call the worker and pass its stream to the caller.
3. If the worker rejects the request or is lost, exclude it, back off, and return to step 1.
4. After the first token, send the tokens so far to the next worker, which resumes from there.

Invariants: tokens are emitted once each and in order, across workers; an event with no transition raises InvalidTransition; DONE and FAILED
are final; the flow ends by its deadline if the driver calls `handle_timer` at `next_timer`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final, Generic

from roost.cluster.errors import HandedOver, NoCapacity, NoWorkers, RoostError
from roost.cluster.limits import MAX_WAITED_S
from roost.flow.config import MAX_RESUMES, MIN_SILENCE_S, RETURN_S, FlowConfig
from roost.flow.effects import CallScheduler, CallWorker, Continue, Effect, Emit, Fail, Pause, TargetT
from roost.flow.errors import CallTimedOut, ClusterUnreachable, Failure, GenerationInterrupted
from roost.flow.events import Decided, DecisionT, FlowEvent, SchedulerRejected, Unreachable, WorkerLost, WorkerRejected
from roost.flow.scheduler_round import SchedulerRound
from roost.flow.schedulers import SchedulerPool
from roost.flow.silence_limit import SilenceLimit
from roost.flow.stream_events import Accepted, Completed, Phase, Progress, Resumed, ResumePolicy, Started, Token
from roost.flow.transcript import Transcript
from roost.flow.transitions import FlowAction, FlowState, Trigger, transition_of
from roost.flow.worker_failures import FailureKind, WorkerFailures
from roost.placement.rng import Rng

LEAST_S: Final = 0.001  # no call gets a zero timeout
LATEST_START: Final = 0.5  # the largest share of the remaining time that is set aside for the generation itself
ATTEMPTS_KEPT: Final = 2  # attempts not spent on remembered workers, saved for when a scheduler is back
_NOBODY: Final[frozenset[str]] = frozenset()
_OVER: Final = frozenset({FlowState.DONE, FlowState.FAILED})
_PAUSES: Final = frozenset({FlowState.WAITING, FlowState.RESUMING})
_TAKEN: Final = frozenset({FlowState.ACCEPTED, FlowState.STREAMING})
_CALLED: Final = _TAKEN | {FlowState.CALLING}
_METHODS: Final[Mapping[FlowAction, str]] = {act: f"_{act.name.lower()}" for act in FlowAction}  # action X runs method `_x`
_HAPPENINGS: Final[Mapping[type, Trigger]] = {
    Decided: Trigger.DECIDED,
    Unreachable: Trigger.UNREACHABLE,
    WorkerLost: Trigger.LOST,
    Accepted: Trigger.ACCEPTED,
    Started: Trigger.STARTED,
    Progress: Trigger.PROGRESS,
    Token: Trigger.TOKEN,
    Completed: Trigger.COMPLETED,
}


class Flow(Generic[TargetT, DecisionT]):
    """The state machine of one generation. `schedulers` is shared with the client's other flows.

    `served_s` is the expected service time (0.0 if unknown); the generation must start that long before its deadline. `recall(excluded)`
    returns a remembered worker to use when no scheduler responds.
    """

    __slots__ = (
        "_asking",
        "_asking_since",
        "_began_at",
        "_cause",
        "_decision",
        "_heard_at",
        "_is_watched",
        "_lost_worker",
        "_may_wait",
        "_pause_until",
        "_recall",
        "_retries",
        "_rng",
        "_served_s",
        "_setbacks",
        "_silence",
        "_tale",
        "_terms",
        "attempt",
        "deadline",
        "state",
    )

    def __init__(
        self,
        terms: FlowConfig,
        deciders: SchedulerPool[TargetT],
        rng: Rng,
        now: float,
        *,
        served_s: float = 0.0,
        recall: Callable[[frozenset[str]], DecisionT | None] = lambda _: None,
    ) -> None:
        self.state = FlowState.ASKING
        self._terms = terms
        self._asking = SchedulerRound(deciders, terms)
        self._rng = rng
        self._served_s = served_s
        self._recall = recall
        self._began_at = now
        self.deadline = now + terms.timeout_s  # read-only
        self._asking_since = now  # start of the current search for a worker
        self._retries = 0  # pauses during that search
        self._may_wait = terms.may_wait
        self._pause_until = 0.0
        self.attempt = 0  # workers called so far
        self._setbacks: WorkerFailures | None = None
        self._decision: DecisionT | None = None
        self._tale = Transcript()
        self._is_watched = False  # the current worker sends heartbeats, so silence means failure
        self._lost_worker = ""  # the worker that the stream last failed over from
        self._heard_at = now  # start of the current silence
        self._silence = SilenceLimit(terms.silence_s)
        self._cause: RoostError | None = None  # the scheduler error behind the last pause, if any

    @property
    def is_over(self) -> bool:
        """Whether the generation has completed or failed."""
        return self.state in _OVER

    @property
    def is_waiting(self) -> bool:
        """Whether the flow is pausing before a retry."""
        return self.state in _PAUSES

    @property
    def told(self) -> int:
        """The number of tokens emitted so far."""
        return self._tale.tokens.count

    def begin(self) -> Effect[TargetT, DecisionT]:
        """Return the first effect, a call to a scheduler."""
        return self._ask(None, self._began_at)

    def hear(self, heard: FlowEvent[DecisionT], now: float) -> Effect[TargetT, DecisionT]:
        """Apply an event and return the next effect. Raises InvalidTransition.

        The effect replaces the current call, except for `Emit` and `Continue`, which leave it running.
        """
        if now - self._heard_at > MIN_SILENCE_S and self._is_watched and self.state in _CALLED:
            self._silence.observe(now - self._heard_at)
        self._heard_at = now
        if self.state is FlowState.ASKING and type(heard) is not Unreachable:
            self._asking.answered(now)
        if type(heard) is Token:
            if heard.index != self._tale.tokens.count:
                heard = WorkerLost(f"sent token {heard.index}, expected token {self._tale.tokens.count}")
        elif type(heard) is Accepted or type(heard) is Started:
            misfit = self._tale.misfit(heard, self._terms.resume)
            heard = WorkerLost(misfit, FailureKind.CANNOT_GO_ON) if misfit else heard
        return self._step(_HAPPENINGS.get(type(heard)) or _judged(heard), heard, now)

    def listens(self, now: float) -> None:
        """Restart the silence timer, because the caller was busy and not reading the stream."""
        self._heard_at = now

    def next_timer(self) -> float:
        """Return the time at which `handle_timer` is due. Only valid until the flow is over."""
        if self.state in _PAUSES:
            return self._pause_until
        if self.state is FlowState.ASKING:
            return min(self.deadline, self._heard_at + self._asking.answer_s)
        if (self._is_watched and self.state in _TAKEN) or self.state is FlowState.CALLING:
            return min(self.deadline, self._heard_at + self._silence.seconds)
        return self.deadline

    def handle_timer(self, now: float) -> Effect[TargetT, DecisionT]:
        """Handle the expiry of `next_timer`. If `is_timing_silence`, call this only once another worker exists, or at `give_up_at`."""
        if self.state in _PAUSES:
            return self._step(Trigger.PAUSE_OVER, None, now)
        if self.next_timer() >= self.deadline or now >= self.deadline:
            return self._step(Trigger.DEADLINE, None, now)
        if self.state is FlowState.ASKING:
            return self._step(Trigger.UNREACHABLE, Unreachable(self._asking.silent), now)
        silent_s = now - self._heard_at
        self._silence.observe(silent_s)  # the next worker may be just as busy
        return self._step(Trigger.LOST, WorkerLost(f"no response for {silent_s:.0f} s", FailureKind.SILENT), now)

    # --- failover from a silent worker --------------------------------------------------------------

    @property
    def decision(self) -> DecisionT | None:
        """The decision for the worker that was called last."""
        return self._decision

    @property
    def is_timing_silence(self) -> bool:
        """Whether `next_timer` is the called worker's silence limit."""
        return self.state in _CALLED and self.next_timer() < self.deadline

    @property
    def give_up_at(self) -> float:
        """When to leave the silent worker even if no other worker can take the request."""
        return min(self.deadline, self._heard_at + self._silence.last_worker_s)

    @property
    def can_fail_over(self) -> bool:
        """Whether the request would get another attempt if it left its worker now."""
        setbacks, terms = self._setbacks, self._terms
        made, most = (0, terms.max_attempts) if setbacks is None else (setbacks.made, setbacks.most)
        if self.state is FlowState.STREAMING:
            return self._is_resumable and made + 1 < terms.max_attempts + MAX_RESUMES
        return made + 1 < most

    @property
    def _is_resumable(self) -> bool:
        return self._terms.resume is not ResumePolicy.NEVER and self._tale.tokens.are_plain_text

    def unfit_for_failover(self, now: float) -> frozenset[str]:
        """Return the silent worker and those that are no better. Other silent workers become eligible after RESUME_WAIT_S."""
        assert self._decision is not None  # noqa: S101  # a worker was called
        others = _NOBODY if self._setbacks is None else self._setbacks.unfit(with_silent=now < self._heard_at + RETURN_S)
        return others | {self._decision.worker_id}

    def scheduler_round(self) -> SchedulerRound[TargetT]:
        """Return a new round through the schedulers, for calls outside the flow's own."""
        return self._asking.another()

    def knows_worker(self, excluded: frozenset[str]) -> bool:
        """Whether a worker outside `excluded` could be called without a scheduler."""
        made, most = (0, self._terms.max_attempts) if self._setbacks is None else (self._setbacks.made, self._setbacks.most)
        return (self.state is FlowState.STREAMING or made + 1 + ATTEMPTS_KEPT < most) and self._recall(excluded) is not None

    # --- transition actions ---

    def _step(self, happening: Trigger, heard: FlowEvent[DecisionT] | None, now: float) -> Effect[TargetT, DecisionT]:
        row = transition_of(self.state, happening)
        self.state = row.to
        effect: Effect[TargetT, DecisionT] = getattr(self, _METHODS[row.act])(heard, now)
        return effect

    def _ask(self, _: FlowEvent[DecisionT] | None, now: float) -> CallScheduler[TargetT]:
        """Request a worker from the next scheduler.

        The request does not queue in the scheduler if it excludes workers or already got NoWorkers. It waits at a worker instead, where its
        time waited counts toward aging.
        """
        terms, setbacks = self._terms, self._setbacks
        excluded = _NOBODY if setbacks is None else setbacks.excluded
        self._heard_at = now
        left_s = max(LEAST_S, self.deadline - now)
        deadline_s = left_s - min(self._served_s, LATEST_START * left_s) if terms.is_told else 0.0
        return CallScheduler(self._asking.next(), excluded, self._may_wait and not excluded, deadline_s)

    def _ask_next(self, heard: FlowEvent[DecisionT] | None, now: float) -> Effect[TargetT, DecisionT]:
        assert isinstance(heard, Unreachable)  # noqa: S101  # guaranteed by TABLE
        self._asking.failed(heard.failure, now)
        if not self._asking.is_round_over:
            return self._ask(None, now)
        setbacks = self._setbacks
        if setbacks is None or setbacks.made + ATTEMPTS_KEPT < setbacks.most:
            decision = self._recall(_NOBODY if setbacks is None else setbacks.excluded)
            if decision is not None:
                self._asking.nobody_answered()
                return self._step(Trigger.RECALLED, Decided(decision), now)
        return self._step(Trigger.ALL_TRIED, None, now)

    def _call(self, heard: FlowEvent[DecisionT] | None, now: float) -> CallWorker[DecisionT]:
        assert isinstance(heard, Decided)  # noqa: S101  # guaranteed by TABLE
        self._decision = heard.decision
        self.attempt += 1
        self._is_watched = False
        previous = "" if self._setbacks is None else str(self._setbacks.failures[-1])
        waited_s = min(MAX_WAITED_S, max(0.0, now - self._began_at))
        left_s = max(LEAST_S, self.deadline - now)
        answer_s, tale = min(left_s, self._silence.seconds), self._tale
        return CallWorker(heard.decision, self.attempt, previous, waited_s, answer_s, left_s, tale.seed, tale.told(now))

    def _emit(self, heard: FlowEvent[DecisionT] | None, _: float) -> Emit | Continue:
        if type(heard) is Token:
            self._tale.tokens.append(heard)
            return Emit(heard)
        assert isinstance(heard, (Accepted, Progress, Completed))  # noqa: S101  # guaranteed by TABLE
        if type(heard) is Accepted:
            self._tale.accepted(heard)
            self._is_watched |= bool(heard.fingerprint) or heard.seed is not None  # older workers send neither, and no heartbeats
        elif type(heard) is Progress:
            self._asking.is_waiting = self._is_watched = True
            if self.state is FlowState.CALLING and heard.phase is Phase.UNKNOWN:
                return Continue()  # only a heartbeat: the worker may still reject the request, so a gateway must not send status 200 yet
        return Emit(heard)

    def _begin(self, heard: FlowEvent[DecisionT] | None, _: float) -> Emit | Continue:
        assert isinstance(heard, Started)  # noqa: S101  # guaranteed by TABLE
        assert self._decision is not None  # noqa: S101  # a worker was called
        self._is_watched = True
        tale = self._tale
        tale.started(heard)
        if not tale.tokens.count:
            return Continue()
        to_worker, was_handed_over = self._decision.worker_id, tale.handed_over_at is not None
        return Emit(Resumed(self._lost_worker, to_worker, tale.tokens.count, tale.exactness, tale.approximate_because, was_handed_over))

    def _pause(self, heard: FlowEvent[DecisionT] | None, now: float) -> Effect[TargetT, DecisionT]:
        """Back off after NoWorkers or NoCapacity. If only excluded workers remain, make them eligible again."""
        assert isinstance(heard, SchedulerRejected)  # noqa: S101  # guaranteed by TABLE
        wish_s, setbacks, cause = getattr(heard.error, "retry_after_s", 0.0), self._setbacks, heard.error
        if isinstance(heard.error, NoWorkers) and setbacks is not None and setbacks.left_out:
            is_late = now >= self._asking_since + RETURN_S
            will_try = heard.error.will_try and wish_s <= RETURN_S and not is_late
            if (setbacks.is_hopeless and not will_try) or (self.told and setbacks.is_stuck and is_late):
                return self._step(Trigger.GAVE_UP, None, now)
            wish_s = setbacks.let_in() or wish_s
            cause = setbacks.nobody_took_it("no other worker is available")  # more detail than the scheduler has
        elif isinstance(heard.error, NoWorkers):
            self._may_wait = False
        self._cause = cause
        return self._rest(wish_s, now)

    def _pause_unreached(self, _: FlowEvent[DecisionT] | None, now: float) -> Effect[TargetT, DecisionT]:
        self._cause = self._asking.nobody_answered()
        return self._rest(0.0, now)

    def _resume(self, heard: FlowEvent[DecisionT] | None, now: float) -> Effect[TargetT, DecisionT]:
        """Fail over after the first token. The attempt limit rises by MAX_RESUMES, so the deadline is the practical bound."""
        self._setbacks = self._setbacks or WorkerFailures(self._terms.max_attempts)
        self._setbacks.most = self._terms.max_attempts + MAX_RESUMES
        assert self._decision is not None  # noqa: S101  # a worker was called
        self._lost_worker = self._decision.worker_id
        is_handed_over = isinstance(heard, WorkerRejected) and isinstance(heard.error, HandedOver)
        self._tale.left(self._lost_worker, now if is_handed_over else None)
        return self._leave_out(heard, now)

    def _leave_out(self, heard: FlowEvent[DecisionT] | None, now: float) -> Effect[TargetT, DecisionT]:
        assert self._decision is not None  # noqa: S101  # a worker was called
        setbacks = self._setbacks = self._setbacks or WorkerFailures(self._terms.max_attempts)
        worker_id = self._decision.worker_id
        if isinstance(heard, WorkerRejected) and heard.setback is not None:
            setbacks.worker_refused(worker_id, heard.error, heard.setback, heard.wish_s)
            if isinstance(heard.error, HandedOver):  # a migration or re-route does not use up an attempt
                setbacks.most = min(setbacks.most + 1, self._terms.max_attempts + MAX_RESUMES)
        else:
            assert isinstance(heard, WorkerLost)  # noqa: S101  # guaranteed by TABLE
            setbacks.worker_failed(Failure(worker_id, heard.why), heard.setback)
        self._cause = None
        self._asking_since, self._retries = now, setbacks.made - 1
        return self._rest(0.0, now, is_planned=isinstance(heard, WorkerRejected) and isinstance(heard.error, HandedOver))

    def _rest(self, wish_s: float, now: float, *, is_planned: bool = False) -> Effect[TargetT, DecisionT]:
        """Pause before the next try, or give up if no attempt or time is left. A planned migration needs no backoff."""
        waited_for = now - self._asking_since
        wait_s = 0.0 if is_planned else self._terms.backoff.wait_s(self._retries, self._rng, age_s=waited_for, server_wish_s=wish_s)
        self._retries += 1
        self._asking.rest()
        self._pause_until = now + wait_s
        may_go_on = self._setbacks is None or not self._setbacks.is_over
        if self.state is FlowState.RESUMING and not self._is_resumable:
            may_go_on = False
        if may_go_on and self._pause_until < self.deadline:
            return Pause(wait_s, self._cause)
        return self._step(Trigger.GAVE_UP, None, now)

    # --- failure ---

    def _fail(self, heard: FlowEvent[DecisionT] | None, _: float) -> Fail:
        assert isinstance(heard, SchedulerRejected | WorkerRejected)  # noqa: S101  # guaranteed by TABLE
        return self._failed(heard.error)

    def _time_out(self, _: FlowEvent[DecisionT] | None, __: float) -> Fail:
        """Fail with CallTimedOut, or with ClusterUnreachable if no worker was called because no scheduler responded."""
        if self._decision is None and isinstance(self._cause, ClusterUnreachable):
            return Fail(self._cause)
        return self._failed(CallTimedOut("the generation", self._terms.timeout_s))

    def _give_up(self, _: FlowEvent[DecisionT] | None, __: float) -> Fail:
        """Fail with the scheduler's error if no worker was called, else with an error built from the workers' failures."""
        error = self._cause if self._setbacks is None else self._setbacks.error(self._cause)
        assert error is not None  # noqa: S101  # every pause has a cause
        return self._failed(error)

    def _interrupt(self, _: FlowEvent[DecisionT] | None, __: float) -> Fail:
        assert self._setbacks is not None  # noqa: S101  # a worker was lost
        last = self._setbacks.failures[-1]
        return Fail(GenerationInterrupted(last.who, last.why, self._tale.tokens.unpacked()))

    def _failed(self, error: RoostError) -> Fail:
        """Fail with `error`. After the first token, wrap it in GenerationInterrupted with the output so far."""
        tale, decision = self._tale, self._decision
        if decision is None or not tale.tokens.count:
            return Fail(error)
        interrupted = GenerationInterrupted(decision.worker_id, str(error), tale.tokens.unpacked())
        interrupted.__cause__ = error
        return Fail(interrupted)

    def __repr__(self) -> str:
        worker = "" if self._decision is None else f" {self._decision.worker_id}"
        return f"<Flow {self.state.value}{worker}, attempt {self.attempt}, {self.told} tokens, {self._setbacks or 'no failures'}>"


def _judged(heard: object) -> Trigger:
    """Classify a rejection as retryable or final."""
    if isinstance(heard, SchedulerRejected):
        return Trigger.REFUSED if isinstance(heard.error, NoWorkers | NoCapacity) else Trigger.DENIED
    assert isinstance(heard, WorkerRejected)  # noqa: S101  # all other events are in _TRIGGERS
    return Trigger.DENIED if heard.setback is None else Trigger.DECLINED
