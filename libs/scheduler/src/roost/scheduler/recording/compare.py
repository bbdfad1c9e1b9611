"""Replay a scheduler's logged requests with another routing policy, and compare the two policies' decisions.

The logged worker reports do not react to the other policy's decisions, so this shows only how both judge the same situations. Use the
simulator to see how a cluster would behave under the other policy.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from roost.cluster.decision import Action, Decision, PlacementRequest
from roost.cluster.errors import RoostError
from roost.cluster.worker_state import DecisionOutcome
from roost.scheduler import inputs
from roost.scheduler.effects import ResultEffect
from roost.scheduler.queueing.model_queue import Ticket
from roost.scheduler.recording import events, format1
from roost.scheduler.recording.events import RecordedRejection
from roost.scheduler.recording.journal import to_recorded
from roost.scheduler.recording.player import MakeRng, restore_decider


@dataclass(slots=True)
class PolicyResult:
    """One request's decision or rejection (`answer`) under one routing policy; None if it was cancelled or never left the queue."""

    answer: events.Answer | None = None
    waited_s: float = 0.0
    gave_up: bool = False

    @property
    def expected_wait_s(self) -> float | None:
        """The request's time in the scheduler's queue plus its estimated wait at the chosen worker; None if no worker was chosen."""
        return self.waited_s + self.answer.estimated_wait_s if isinstance(self.answer, Decision) else None


@dataclass(frozen=True, slots=True)
class ResultPair:
    """One request from a scheduler's log, with its result under the original routing policy and under the alternative one."""

    request: PlacementRequest
    since: float
    recorded: PolicyResult
    other: PolicyResult


class PolicyComparison:
    """Replays a scheduler's log under a different routing policy, to compare each request's new result with its logged one."""

    def __init__(self, header: events.RecordingHeader, make_rng: MakeRng, policy: str) -> None:
        """Rebuild the scheduler from its log's header, but with the routing policy `policy`. Raises InvalidField if that is unknown."""
        self._decider = restore_decider(header, make_rng, policy=policy)
        self.pairs: list[ResultPair] = []
        self._recorded: dict[int, int] = {}  # recorded ticket number -> index in `pairs`
        self._other: dict[Ticket, int] = {}  # the other scheduler's ticket -> index
        self._by_decision_id: dict[str, int] = {}  # recorded decision id -> index
        self._now = header.state.placer.now
        for queue in header.state.queues:
            for ticket in queue.tickets:
                self._recorded[ticket.number] = self._other[ticket] = self._new(ticket.request, ticket.since)

    def _new(self, request: PlacementRequest, since: float) -> int:
        self.pairs.append(ResultPair(request, since, PolicyResult(), PolicyResult()))
        return len(self.pairs) - 1

    def feed(self, event: events.Event) -> None:
        """Replay the next logged scheduler call with the alternative routing policy."""
        self._run_timers(event.now)
        match event:
            case events.RecordedEvent(update, now, answers):
                self._on_event(update, now)
                self._store_results(answers)
            case events.RecordedRequest():
                self._on_request(event)
            case events.RecordedDryRun():
                pass  # a dry run places no request
            case events.RecordedCancel(number):
                self._on_cancel(number)
            case events.RecordedTimer(_, answers):
                self._store_results(answers)

    def _run_timers(self, now: float) -> None:
        """Fire the timers that are due by `now` in the scheduler that runs the alternative policy."""
        while (at := self._decider.next_timer()) is not None and at <= now:
            self._now = max(self._now, at)
            self._decider.handle_timer(self._now)
            self._collect_results()
        self._now = now

    def _on_event(self, update: inputs.SchedulerInput, now: float) -> None:
        if isinstance(update, inputs.Reported) and update.state.outcomes:
            update = replace(update, state=replace(update.state, outcomes=self._translate_outcomes(update.state.outcomes)))
        try:
            self._decider.handle_event(update, now)
        except RoostError:  # the worker table is full
            return
        self._collect_results()

    def _on_request(self, event: events.RecordedRequest) -> None:
        position = self._new(event.request, event.now)
        if isinstance(event.answer, int):
            self._recorded[event.answer] = position
        else:
            self._store_result(position, event.answer)
        other = self.pairs[position].other
        try:
            answer = self._decider.schedule(event.request, event.now)
        except RoostError as error:
            other.answer = to_recorded(error)
            return
        if isinstance(answer, Ticket):
            self._other[answer] = position
        else:
            other.answer = answer

    def _collect_results(self) -> None:
        """Record the results of queued requests that the replayed scheduler has now assigned to a worker or rejected."""
        for effect in self._decider.effects():
            if isinstance(effect, ResultEffect):
                pair = self.pairs[self._other.pop(effect.ticket)]
                pair.other.answer, pair.other.waited_s = to_recorded(effect.result), self._now - pair.since

    def _store_results(self, answers: events.Answers) -> None:
        for number, answer in answers:
            position = self._recorded.pop(number, None)
            if position is not None:
                self._store_result(position, answer)

    def _store_result(self, position: int, answer: events.Answer) -> None:
        pair = self.pairs[position]
        pair.recorded.answer, pair.recorded.waited_s = answer, self._now - pair.since
        if isinstance(answer, Decision):
            self._by_decision_id[answer.decision_id] = position

    def _on_cancel(self, number: int) -> None:
        position = self._recorded.pop(number, None)
        if position is None:
            return
        pair = self.pairs[position]
        pair.recorded.gave_up, pair.recorded.waited_s = True, self._now - pair.since
        ticket = next((each for each, index in self._other.items() if index == position), None)
        if ticket is not None and self._decider.cancel(ticket, self._now):
            del self._other[ticket]
            pair.other.gave_up, pair.other.waited_s = True, self._now - pair.since

    def _translate_outcomes(self, outcomes: Iterable[DecisionOutcome]) -> tuple[DecisionOutcome, ...]:
        """Make a logged worker report usable in a replay with another routing policy.

        Workers acknowledge requests by the id of their routing decision, so each logged id is replaced with the one from the replay.
        """
        found: list[DecisionOutcome] = []
        for outcome in outcomes:
            position = self._by_decision_id.pop(outcome.decision_id, None)
            if position is None:
                found.append(outcome)
                continue
            answer = self.pairs[position].other.answer
            if isinstance(answer, Decision):
                found.append(DecisionOutcome(answer.decision_id, outcome.cache_result))
        return tuple(found)


def compare(recording: Iterable[events.RecordingHeader | events.Event | format1.Event], make_rng: MakeRng, policy: str) -> list[ResultPair]:
    """Replay a scheduler's replay log under `policy`, and return each request's two results. Raises InvalidField or BadRecording."""
    comparison: PolicyComparison | None = None
    for each in format1.to_current_format(recording):
        if isinstance(each, events.RecordingHeader):
            comparison = PolicyComparison(each, make_rng, policy)
        elif comparison is not None:
            comparison.feed(each)
    return [] if comparison is None else comparison.pairs


@dataclass(frozen=True, slots=True)
class PolicySummary:
    """One policy's result counts, and the expected waits of its placed requests in seconds (None if it placed none)."""

    served: int
    cold_starts: int
    refused: int
    gave_up: int
    still_waiting: int
    median_s: float | None
    p95_s: float | None


@dataclass(frozen=True, slots=True)
class Compared:
    """Result summaries of the logged and the alternative routing policy. `different` counts requests that they routed differently."""

    requests: int
    different: int
    recorded: PolicySummary
    other: PolicySummary


def summary(pairs: Sequence[ResultPair]) -> Compared:
    """Summarize how the logged and the alternative routing policy handled the given requests."""
    different = sum(_worker(each.recorded) != _worker(each.other) for each in pairs)
    return Compared(len(pairs), different, _summary([each.recorded for each in pairs]), _summary([each.other for each in pairs]))


def by_model(pairs: Iterable[ResultPair]) -> dict[str, Compared]:
    """Summarize the two routing policies' results for each model, starting with the model on which they disagree most."""
    found: dict[str, list[ResultPair]] = {}
    for each in pairs:
        found.setdefault(each.request.model, []).append(each)
    compared = {model: summary(model_pairs) for model, model_pairs in found.items()}
    return dict(sorted(compared.items(), key=lambda item: (-item[1].different, -item[1].requests, item[0])))


def _worker(result: PolicyResult) -> str:
    return result.answer.worker_id if isinstance(result.answer, Decision) else ""


def _summary(results: Sequence[PolicyResult]) -> PolicySummary:
    actions = Counter(result.answer.action for result in results if isinstance(result.answer, Decision))
    waits = sorted(wait_s for result in results if (wait_s := result.expected_wait_s) is not None)
    unanswered = [result for result in results if result.answer is None]
    gave_up = sum(result.gave_up for result in unanswered)
    return PolicySummary(
        served=actions[Action.SERVE],
        cold_starts=len(waits) - actions[Action.SERVE],
        refused=sum(isinstance(result.answer, RecordedRejection) for result in results),
        gave_up=gave_up,
        still_waiting=len(unanswered) - gave_up,
        median_s=_quantile(waits, 0.5),
        p95_s=_quantile(waits, 0.95),
    )


def _quantile(ordered: Sequence[float], share: float) -> float | None:
    return ordered[min(len(ordered) - 1, int(share * len(ordered)))] if ordered else None
