"""Rebuild a scheduler from the header of its replay log, and repeat the logged calls on it."""

from collections.abc import Callable
from dataclasses import replace
from itertools import zip_longest
from typing import NamedTuple

from roost.cluster.decision import PlacementRequest
from roost.cluster.errors import RoostError
from roost.cluster.rng import Rng
from roost.cluster.view import ClusterView
from roost.scheduler.decider import Decider
from roost.scheduler.explain.records import DecisionRecords
from roost.scheduler.queueing.model_queue import Ticket
from roost.scheduler.recording import events
from roost.scheduler.recording.journal import answers_of, to_recorded

MakeRng = Callable[[int], Rng]
"""Builds a random generator from a seed. It must match the recorded scheduler's: `random.Random`."""


def restore_decider(
    header: events.RecordingHeader, make_rng: MakeRng, *, policy: str = "", records: DecisionRecords | None = None
) -> Decider:
    """Rebuild a scheduler from the initial state in its replay log, in order to replay the log.

    `policy`, if given, replaces the logged placement policy. Raises InvalidField if the policy is unknown.
    """
    config = replace(header.config, policy=policy) if policy else header.config
    view = ClusterView.restored(header.state.view)
    decider = Decider(view, config, rng=make_rng(header.seed), records=records)
    decider.restore(header.state, make_rng(header.seed))
    return decider


class ReplayedResult(NamedTuple):
    """A request's result in the scheduler's log and in the replay of that log. None means that it was queued or got no result."""

    request_id: str
    recorded: events.Answer | None
    replayed: events.Answer | None


class Player:
    """Replays a scheduler's replay log on a new scheduler, built from the log's initial state, so that their results can be compared."""

    def __init__(self, header: events.RecordingHeader, make_rng: MakeRng, *, records: DecisionRecords | None = None) -> None:
        self.decider = restore_decider(header, make_rng, records=records)
        self._tickets = {ticket.number: ticket for queue in header.state.queues for ticket in queue.tickets}

    def play(self, event: events.Event) -> list[ReplayedResult]:
        """Replay one logged scheduler call. Return the logged and the replayed result of each request that it affects."""
        match event:
            case events.RecordedEvent(update, now, answers):
                try:
                    self.decider.handle_event(update, now)
                except RoostError:  # the worker table is full
                    return []
                return self._pair_results(answers)
            case events.RecordedRequest(request, now, answer):
                return [ReplayedResult(request.request_id, None if isinstance(answer, int) else answer, self._replay_request(request, now))]
            case events.RecordedDryRun(request, now, answer):
                return [ReplayedResult(request.request_id, answer, self._replay_dry_run(request, now))]
            case events.RecordedCancel(number, now):
                ticket = self._tickets.pop(number, None)
                if ticket is not None:
                    self.decider.cancel(ticket, now)
                return []
            case events.RecordedTimer(now, answers):
                self.decider.handle_timer(now)
                return self._pair_results(answers)

    def _replay_request(self, request: PlacementRequest, now: float) -> events.Answer | None:
        try:
            replayed = self.decider.schedule(request, now)
        except RoostError as error:
            return to_recorded(error)
        if isinstance(replayed, Ticket):
            self._tickets[replayed.number] = replayed
            return None
        return replayed

    def _replay_dry_run(self, request: PlacementRequest, now: float) -> events.Answer:
        try:
            return self.decider.preview(request, now)
        except RoostError as error:
            return to_recorded(error)

    def _pair_results(self, recorded: events.Answers) -> list[ReplayedResult]:
        replayed = answers_of(self.decider.effects())
        pairs: list[ReplayedResult] = []
        for (number, answer), (other_number, other) in zip_longest(recorded, replayed, fillvalue=(0, None)):
            ticket = self._tickets.pop(number or other_number, None)
            pairs.append(
                ReplayedResult("" if ticket is None else ticket.request.request_id, answer, other if number in (0, other_number) else None)
            )
        return pairs
