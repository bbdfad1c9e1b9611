"""Run recorded requests through another policy and compare the results.

The comparison is open-loop: worker reports still reflect the recorded decisions. The other policy's decisions stay reserved until the
recorded outcome arrives or they expire, but never load a worker. This shows how two policies judge the same situations. Use the simulator
to see how a cluster would behave under the other policy.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace

from roost.cluster.errors import RoostError
from roost.cluster.worker_state import DecisionOutcome
from roost.placement import inputs
from roost.placement.decision import Decision
from roost.placement.effects import AnswerEffect
from roost.placement.queueing.model_queue import Ticket
from roost.placement.recording import events, format1
from roost.placement.recording.journal import written
from roost.placement.recording.player import MakeRng, decider_of
from roost.placement.request import PlacementRequest


@dataclass(slots=True)
class PolicyResult:
    """One request's result under one policy. `answer` is None if it was cancelled or still queued at the end."""

    answer: events.Answer | None = None
    waited_s: float = 0.0
    gave_up: bool = False

    @property
    def expected_wait_s(self) -> float | None:
        """The time queued in the scheduler plus the estimated wait at the worker; None if the request was not placed."""
        return self.waited_s + self.answer.estimated_wait_s if isinstance(self.answer, Decision) else None


@dataclass(frozen=True, slots=True)
class ResultPair:
    """One recorded request, with its results under both policies."""

    request: PlacementRequest
    since: float
    recorded: PolicyResult
    other: PolicyResult


class PolicyComparison:
    """Feeds one recording to a scheduler with another policy, running that scheduler's own timers, and pairs up the results."""

    def __init__(self, beginning: events.RecordingHeader, make_rng: MakeRng, policy: str) -> None:
        """Raises InvalidField if the policy is unknown."""
        self._decider = decider_of(beginning, make_rng, policy=policy)
        self.asked: list[ResultPair] = []
        self._recorded: dict[int, int] = {}  # recorded ticket number -> index in `pairs`
        self._other: dict[Ticket, int] = {}  # the other scheduler's ticket -> index
        self._asked_by: dict[str, int] = {}  # recorded decision id -> index
        self._now = beginning.state.placer.now
        for line in beginning.state.lines:
            for ticket in line.tickets:
                self._recorded[ticket.number] = self._other[ticket] = self._new(ticket.request, ticket.since)

    def _new(self, request: PlacementRequest, since: float) -> int:
        self.asked.append(ResultPair(request, since, PolicyResult(), PolicyResult()))
        return len(self.asked) - 1

    def take(self, event: events.Event) -> None:
        """Process the next recorded event."""
        self._pass(event.now)
        match event:
            case events.RecordedEvent(fact, now, answers):
                self._heard(fact, now)
                self._were_answered(answers)
            case events.RecordedRequest():
                self._was_asked(event)
            case events.RecordedDryRun():
                pass  # a dry run places no request
            case events.RecordedCancel(number):
                self._gave_up(number)
            case events.RecordedTimer(_, answers):
                self._were_answered(answers)

    def _pass(self, now: float) -> None:
        """Fire the other scheduler's timers that are due by `now`."""
        while (at := self._decider.next_timer()) is not None and at <= now:
            self._now = max(self._now, at)
            self._decider.handle_timer(self._now)
            self._settle()
        self._now = now

    def _heard(self, fact: inputs.Fact, now: float) -> None:
        if isinstance(fact, inputs.Reported) and fact.state.outcomes:
            fact = replace(fact, state=replace(fact.state, outcomes=self._as_other(fact.state.outcomes)))
        try:
            self._decider.hear(fact, now)
        except RoostError:  # the worker table is full
            return
        self._settle()

    def _was_asked(self, event: events.RecordedRequest) -> None:
        position = self._new(event.request, event.now)
        if isinstance(event.answer, int):
            self._recorded[event.answer] = position
        else:
            self._was_answered(position, event.answer)
        other = self.asked[position].other
        try:
            answer = self._decider.ask(event.request, event.now)
        except RoostError as refusal:
            other.answer = written(refusal)
            return
        if isinstance(answer, Ticket):
            self._other[answer] = position
        else:
            other.answer = answer

    def _settle(self) -> None:
        """Collect the other scheduler's results for queued requests."""
        for effect in self._decider.effects():
            if isinstance(effect, AnswerEffect):
                asked = self.asked[self._other.pop(effect.ticket)]
                asked.other.answer, asked.other.waited_s = written(effect.result), self._now - asked.since

    def _were_answered(self, answers: events.Answers) -> None:
        for number, answer in answers:
            position = self._recorded.pop(number, None)
            if position is not None:
                self._was_answered(position, answer)

    def _was_answered(self, position: int, answer: events.Answer) -> None:
        asked = self.asked[position]
        asked.recorded.answer, asked.recorded.waited_s = answer, self._now - asked.since
        if isinstance(answer, Decision):
            self._asked_by[answer.decision_id] = position

    def _gave_up(self, number: int) -> None:
        position = self._recorded.pop(number, None)
        if position is None:
            return
        asked = self.asked[position]
        asked.recorded.gave_up, asked.recorded.waited_s = True, self._now - asked.since
        ticket = next((each for each, its in self._other.items() if its == position), None)
        if ticket is not None and self._decider.give_up(ticket, self._now):
            del self._other[ticket]
            asked.other.gave_up, asked.other.waited_s = True, self._now - asked.since

    def _as_other(self, outcomes: Iterable[DecisionOutcome]) -> tuple[DecisionOutcome, ...]:
        """Translate reported outcomes to the other policy's decision ids, dropping requests that it did not place."""
        found: list[DecisionOutcome] = []
        for outcome in outcomes:
            position = self._asked_by.pop(outcome.decision_id, None)
            if position is None:
                found.append(outcome)
                continue
            answer = self.asked[position].other.answer
            if isinstance(answer, Decision):
                found.append(DecisionOutcome(answer.decision_id, outcome.cache_result))
        return tuple(found)


def compare(happened: Iterable[events.RecordingHeader | events.Event | format1.Event], make_rng: MakeRng, policy: str) -> list[ResultPair]:
    """Compare a whole recording with `policy`. Raises InvalidField if the policy is unknown, or BadRecording."""
    comparison: PolicyComparison | None = None
    for each in format1.as_today(happened):
        if isinstance(each, events.RecordingHeader):
            comparison = PolicyComparison(each, make_rng, policy)
        elif comparison is not None:
            comparison.take(each)
    return [] if comparison is None else comparison.asked
