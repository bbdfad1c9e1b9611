"""Read the scheduler's replay log in the old format (version 1), which logged calls to each scheduler component separately.

`V1Player` replays those calls directly. `to_current_format` converts them for policy comparisons.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import zip_longest
from typing import Final, NamedTuple

from roost.cluster.decision import PlacementRequest
from roost.cluster.errors import NoWorkers, RoostError
from roost.cluster.worker_state import DecisionOutcome, Liveness, WorkerState
from roost.scheduler import inputs
from roost.scheduler.decider import Decider
from roost.scheduler.queueing.model_queue import Ticket
from roost.scheduler.recording import events
from roost.scheduler.recording.events import Answer, RecordedRejection
from roost.scheduler.recording.player import ReplayedResult

FORMAT: Final = 1

# --- calls to the view ---


class V1Report(NamedTuple):
    """An entry in a version 1 scheduler log: a worker's state report was applied (`ClusterView.apply`)."""

    state: WorkerState
    now: float
    is_streamed: bool
    stream: int


class V1StreamLost(NamedTuple):
    """An entry in a version 1 scheduler log: a worker's report stream broke (`ClusterView.stream_lost`)."""

    node_id: str
    epoch: int
    now: float
    stream: int


class V1Liveness(NamedTuple):
    """An entry in a version 1 scheduler log: a failure detector changed a worker's liveness (`ClusterView.set_liveness`)."""

    node_id: str
    liveness: Liveness
    now: float


class V1Forgotten(NamedTuple):
    """An entry in a version 1 scheduler log: a worker was removed from the worker table (`ClusterView.forget`)."""

    node_id: str


class V1Left(NamedTuple):
    """An entry in a version 1 scheduler log: a draining worker left the cluster (`ClusterView.leave`)."""

    node_id: str
    epoch: int
    stream: int


class V1SilenceCheck(NamedTuple):
    """An entry in a version 1 scheduler log: a periodic check for workers that stopped reporting (`ClusterView.advance`)."""

    now: float
    expected_interval_s: float | None


# --- calls to the placer ---


class V1Settled(NamedTuple):
    """An entry in a version 1 scheduler log: a worker reported that it had received requests routed to it (`Placer.settle`)."""

    node_id: str
    outcomes: tuple[DecisionOutcome, ...]
    now: float


class V1Seen(NamedTuple):
    """An entry in a version 1 scheduler log: gossip showed that a worker had received the requests sent to it before a given time."""

    node_id: str
    made_before: float


class V1TimePassed(NamedTuple):
    """An entry in a version 1 scheduler log: a clock tick, which expires the slots reserved for requests in transit (`Placer.advance`)."""

    now: float


# --- calls to the dispatcher ---


class V1Placed(NamedTuple):
    """An entry in a version 1 scheduler log: an attempt to route a new request. `answer` is None if the request had to queue."""

    request: PlacementRequest
    now: float
    answer: Answer | None


class V1Queued(NamedTuple):
    """An entry in a version 1 scheduler log: a request was queued. `number` is its serial number, or 0 if it got a `rejection`."""

    request: PlacementRequest
    now: float
    number: int
    rejection: RecordedRejection | None


class V1Cancelled(NamedTuple):
    """An entry in a version 1 scheduler log: a waiting request was removed from the queue (`Dispatcher.remove`)."""

    number: int


class V1Bound(NamedTuple):
    """An entry in a version 1 scheduler log: queued requests were retried. Their results are listed by request serial number."""

    now: float
    changed: str
    gained_capability: bool
    answers: tuple[tuple[int, Answer], ...]


Event = (
    V1Report
    | V1StreamLost
    | V1Liveness
    | V1Forgotten
    | V1Left
    | V1SilenceCheck
    | V1Settled
    | V1Seen
    | V1TimePassed
    | V1Placed
    | V1Queued
    | V1Cancelled
    | V1Bound
)


class V1Player:
    """Replays a scheduler log in the old format (version 1), by repeating each logged call on the scheduler's components."""

    def __init__(self, decider: Decider, header: events.RecordingHeader) -> None:
        self._decider = decider
        self._numbers = {ticket: ticket.number for queue in header.state.queues for ticket in queue.tickets}
        self._now = header.state.placer.now

    def play(self, event: Event) -> list[ReplayedResult]:
        """Replay one logged scheduler call. Return the logged and the replayed result of each request that it affects."""
        self._now = getattr(event, "now", self._now)
        match event:
            case V1Placed(request, now, answer):
                return [ReplayedResult(request.request_id, answer, self._place(request, now))]
            case V1Queued(request, now, number, rejection):
                return [ReplayedResult(request.request_id, rejection, self._enqueue(request, now, number))]
            case V1Cancelled(number):
                self._cancel(number)
                return []
            case V1Bound():
                return self._bind(event)
            case _:
                self._apply(event)
                return []

    def _apply(self, event: Event) -> None:
        view, placer = self._decider.view, self._decider.placer
        match event:
            case V1Report(state, now, is_streamed, stream):
                with suppress(RoostError):
                    view.apply(state, now, is_streamed=is_streamed, stream=stream)
            case V1StreamLost(node_id, epoch, now, stream):
                view.stream_lost(node_id, epoch, now, stream=stream)
            case V1Liveness(node_id, liveness, now):
                view.set_liveness(node_id, liveness, now)
            case V1Forgotten(node_id):
                view.forget(node_id)
            case V1Left(node_id, epoch, stream):
                view.leave(node_id, epoch, stream)
            case V1SilenceCheck(now, expected_interval_s):
                view.advance(now, expected_interval_s=expected_interval_s)
            case V1Settled(node_id, outcomes, now):
                placer.settle(node_id, outcomes, now)
            case V1Seen(node_id, made_before):
                placer.confirm_reservations(node_id, made_before)
            case V1TimePassed(now):
                placer.advance(now)
            case _:
                pass

    def _place(self, request: PlacementRequest, now: float) -> Answer | None:
        try:
            return self._decider.dispatcher.place(request, now)
        except RoostError as error:
            return self._record_rejection(request, error)

    def _enqueue(self, request: PlacementRequest, now: float, number: int) -> RecordedRejection | None:
        try:
            self._numbers[self._decider.dispatcher.enqueue(request, now)] = number
        except RoostError as error:
            return self._record_rejection(request, error)
        return None

    def _cancel(self, number: int) -> None:
        ticket = next((each for each, ticket_number in self._numbers.items() if ticket_number == number), None)
        if ticket is None:
            return
        del self._numbers[ticket]
        if self._decider.dispatcher.remove(ticket):
            waited_s = self._now - ticket.since
            self._record_rejection(ticket.request, NoWorkers(f"cancelled after waiting about {waited_s:.1f} s for a worker"))

    def _bind(self, event: V1Bound) -> list[ReplayedResult]:
        bound = self._decider.dispatcher.bind(event.now, event.changed, gained_capability=event.gained_capability)
        replayed = [
            (ticket, self._record_rejection(ticket.request, each) if isinstance(each, RoostError) else each) for ticket, each in bound
        ]
        pairs: list[ReplayedResult] = []
        for (number, answer), (ticket, other) in zip_longest(event.answers, replayed, fillvalue=(None, None)):
            ticket_number = 0 if ticket is None else self._numbers.pop(ticket)
            pairs.append(ReplayedResult(_request_id(ticket, answer), answer, other if number in {None, 0, ticket_number} else None))
        return pairs

    def _record_rejection(self, request: PlacementRequest, error: RoostError) -> RecordedRejection:
        if self._decider.records is not None:
            self._decider.records.record_rejection(request, error, self._now)
        return RecordedRejection.of(error)


def _request_id(ticket: Ticket | None, answer: Answer | None) -> str:
    if ticket is not None:
        return ticket.request.request_id
    return "" if answer is None or isinstance(answer, RecordedRejection) else answer.request_id


def to_current_format(
    recording: Iterable[events.RecordingHeader | events.Event | Event],
) -> Iterator[events.RecordingHeader | events.Event]:
    """Convert the entries of a version 1 scheduler log to the current format. Other entries pass through unchanged."""
    translation = _Translation()
    for each in recording:
        if isinstance(each, Event):
            yield from translation.of(each)
        else:
            yield each
    yield from translation.flush()


class _Translation:
    """Converts version 1 log entries to the current format. It looks one entry ahead, because some pairs merge into a single entry."""

    def __init__(self) -> None:
        self._report: V1Report | None = None
        self._unplaced: PlacementRequest | None = None
        self._now = 0.0

    def of(self, event: Event) -> Iterator[events.Event]:
        report, self._report = self._report, None
        if report is not None:
            yield _as_gossip(report, event) if isinstance(event, V1Seen) and event.node_id == report.state.node_id else _as_report(report)
        self._now = getattr(event, "now", self._now)
        if isinstance(event, V1Report):
            self._report = event
            return
        converted = self._convert_dispatcher_call(event)
        convert = _INPUT_CONVERTERS.get(type(event))
        if converted is not None:
            yield converted
        elif convert is not None:
            yield events.RecordedEvent(convert(event), self._now)

    def flush(self) -> Iterator[events.Event]:
        if self._report is not None:
            yield _as_report(self._report)

    def _convert_dispatcher_call(self, event: Event) -> events.Event | None:
        match event:
            case V1Placed(request, now, answer):
                self._unplaced = request if answer is None else None
                return None if answer is None else events.RecordedRequest(request, now, answer)
            case V1Queued(request, now, number, rejection) if request == self._unplaced:
                return events.RecordedRequest(request, now, number if rejection is None else rejection)
            case V1Cancelled(number):
                return events.RecordedCancel(number, self._now)
            case V1Bound(now, _, _, answers):
                return events.RecordedTimer(now, answers)
            case _:
                return None


_INPUT_CONVERTERS: Final[Mapping[type, Callable[..., inputs.SchedulerInput]]] = {
    V1StreamLost: lambda it: inputs.StreamLost(it.node_id, it.epoch, it.stream),
    V1Left: lambda it: inputs.StreamEnded(it.node_id, it.epoch, it.stream),
    V1Liveness: lambda it: inputs.LivenessUpdate(it.node_id, it.liveness),
    V1Forgotten: lambda it: inputs.Forgotten(it.node_id),
    V1SilenceCheck: lambda it: inputs.ReportTimeoutCheck(it.expected_interval_s),
    V1TimePassed: lambda _: inputs.TimePassed(),
}
"""Converters to scheduler inputs. V1Settled needs none, because the preceding report carries its outcomes."""


def _as_report(report: V1Report) -> events.RecordedEvent:
    return events.RecordedEvent(inputs.Reported(report.state, report.is_streamed, report.stream), report.now)


def _as_gossip(report: V1Report, seen: V1Seen) -> events.RecordedEvent:
    return events.RecordedEvent(inputs.Gossiped(report.state, Liveness.LIVE, report.now, seen.made_before), report.now)
