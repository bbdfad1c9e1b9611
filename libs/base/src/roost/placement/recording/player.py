"""Rebuild a scheduler from a recording's header and feed it the recorded calls."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

from roost.cluster.errors import RoostError
from roost.cluster.view import ClusterView
from roost.placement.decider import Decider
from roost.placement.explain.records import DecisionRecords
from roost.placement.queueing.model_queue import Ticket
from roost.placement.recording import events
from roost.placement.recording.journal import answers_of, written
from roost.placement.request import PlacementRequest
from roost.placement.rng import Rng

MakeRng = Callable[[int], Rng]
"""Builds a random generator from a seed. It must match the recorded scheduler's: `random.Random`."""


def decider_of(
    beginning: events.RecordingHeader, make_rng: MakeRng, *, policy: str = "", records: DecisionRecords | None = None
) -> Decider:
    """Rebuild the recorded scheduler, with `policy` instead of the recorded policy if given. Raises InvalidField if that is unknown."""
    terms = replace(beginning.terms, policy=policy) if policy else beginning.terms
    view = ClusterView.restored(beginning.state.view)
    decider = Decider(view, terms, rng=make_rng(beginning.seed), records=records)
    decider.go_on(beginning.state, make_rng(beginning.seed))
    return decider


class ReplayedAnswer(NamedTuple):
    """A request's recorded result and its replayed result. None means that it was queued or got no result."""

    request_id: str
    recorded: events.Answer | None
    again: events.Answer | None


class Player:
    """Replays recorded calls on a rebuilt scheduler."""

    def __init__(self, beginning: events.RecordingHeader, make_rng: MakeRng, *, records: DecisionRecords | None = None) -> None:
        self.decider = decider_of(beginning, make_rng, records=records)
        self._tickets = {ticket.number: ticket for line in beginning.state.lines for ticket in line.tickets}

    def tell(self, event: events.Event) -> list[ReplayedAnswer]:
        """Replay one event, and return its recorded and replayed results in pairs."""
        match event:
            case events.RecordedEvent(fact, now, answers):
                try:
                    self.decider.hear(fact, now)
                except RoostError:  # the worker table is full
                    return []
                return self._compared(answers)
            case events.RecordedRequest(request, now, answer):
                return [self._asked(request, now, answer)]
            case events.RecordedDryRun(request, now, answer):
                return [ReplayedAnswer(request.request_id, answer, self._previewed(request, now))]
            case events.RecordedCancel(number, now):
                ticket = self._tickets.pop(number, None)
                if ticket is not None:
                    self.decider.give_up(ticket, now)
                return []
            case events.RecordedTimer(now, answers):
                self.decider.handle_timer(now)
                return self._compared(answers)

    def _asked(self, request: PlacementRequest, now: float, answer: events.Answer | int) -> ReplayedAnswer:
        try:
            again = self.decider.ask(request, now)
        except RoostError as refusal:
            return ReplayedAnswer(request.request_id, _answer(answer), written(refusal))
        if isinstance(again, Ticket):
            self._tickets[again.number] = again
            return ReplayedAnswer(request.request_id, _answer(answer), None)
        return ReplayedAnswer(request.request_id, _answer(answer), again)

    def _previewed(self, request: PlacementRequest, now: float) -> events.Answer:
        try:
            return self.decider.preview(request, now)
        except RoostError as refusal:
            return written(refusal)

    def _compared(self, recorded: events.Answers) -> list[ReplayedAnswer]:
        again = answers_of(self.decider.effects())
        told: list[ReplayedAnswer] = []
        for position in range(max(len(recorded), len(again))):
            number, answer = recorded[position] if position < len(recorded) else (0, None)
            other_number, other = again[position] if position < len(again) else (0, None)
            ticket = self._tickets.pop(number or other_number, None)
            told.append(
                ReplayedAnswer("" if ticket is None else ticket.request.request_id, answer, other if number in (0, other_number) else None)
            )
        return told

    def __repr__(self) -> str:
        return f"<Player {self.decider!r}>"


def _answer(answer: events.Answer | int) -> events.Answer | None:
    return None if isinstance(answer, int) else answer
