"""An observer that records a scheduler's inputs and results.

Each file starts with a snapshot, and the live scheduler restores itself from that same snapshot. A replay therefore starts from exactly the
same state, even though snapshots omit some details.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from roost.cluster.errors import RoostError
from roost.placement.decider import Decider
from roost.placement.decision import Decision
from roost.placement.effects import AnswerEffect, Effect
from roost.placement.inputs import Fact
from roost.placement.queueing.model_queue import Ticket
from roost.placement.recording.events import (
    Answer,
    Answers,
    Event,
    Origin,
    RecordedCancel,
    RecordedDryRun,
    RecordedEvent,
    RecordedRejection,
    RecordedRequest,
    RecordedTimer,
    RecordingHeader,
)
from roost.placement.request import PlacementRequest
from roost.placement.rng import Rng

Sink = Callable[[RecordingHeader | Event], bool]
"""Receives recording entries in order. Returns True to start a new file."""
FreshChance = Callable[[], tuple[int, Rng]]
"""Returns a new seed and a random generator seeded with it."""


class Journal:
    """Records each scheduler call; invoke it right after the call. `wall_offset_s` is wall time minus scheduler time."""

    def __init__(self, decider: Decider, sink: Sink, fresh_chance: FreshChance, *, plane: str, wall_offset_s: float) -> None:
        self._decider = decider
        self._sink = sink
        self._fresh_chance = fresh_chance
        self._origin = Origin(plane, 0 if decider.records is None else decider.records.capacity, wall_offset_s)
        self.begin()

    def heard(self, fact: Fact, now: float, effects: Iterable[Effect]) -> None:
        self._put(RecordedEvent(fact, now, answers_of(effects)))

    def asked(self, request: PlacementRequest, now: float, answer: Decision | Ticket | RoostError) -> None:
        self._put(RecordedRequest(request, now, answer.number if isinstance(answer, Ticket) else written(answer)))

    def previewed(self, request: PlacementRequest, now: float, answer: Decision | RoostError) -> None:
        self._put(RecordedDryRun(request, now, written(answer)))

    def gave_up(self, ticket: Ticket, now: float) -> None:
        self._put(RecordedCancel(ticket.number, now))

    def rang(self, now: float, effects: Iterable[Effect]) -> None:
        self._put(RecordedTimer(now, answers_of(effects)))

    def begin(self) -> None:
        """Start a new file with a snapshot, and restore the scheduler from it."""
        seed, rng = self._fresh_chance()
        snapshot = self._decider.snapshot()
        self._decider.go_on(snapshot, rng)
        self._sink(RecordingHeader(self._decider.terms, self._origin, seed, snapshot))

    def _put(self, event: Event) -> None:
        if self._sink(event):
            self.begin()


def answers_of(effects: Iterable[Effect]) -> Answers:
    """Extract the results for queued requests from a list of effects."""
    return tuple([(each.ticket.number, written(each.result)) for each in effects if isinstance(each, AnswerEffect)])


def written(answer: Decision | RoostError) -> Answer:
    """Convert a decision or error to its recorded form."""
    return RecordedRejection.of(answer) if isinstance(answer, RoostError) else answer
