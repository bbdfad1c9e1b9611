"""Replay a scheduler's replay log with the same policy, and check that every decision has the same worker, action and wait."""

from collections.abc import Iterable
from dataclasses import replace
from typing import NamedTuple

from roost.cluster.decision import Decision
from roost.scheduler.explain.records import DecisionRecords
from roost.scheduler.recording import events, format1
from roost.scheduler.recording.player import MakeRng, Player, ReplayedResult


class Difference(NamedTuple):
    """The first routing decision that differs between a log and its replay. A result of None means that the request was still queued."""

    number: int
    request_id: str
    recorded: events.Answer | None
    replayed: events.Answer | None


class Verified(NamedTuple):
    """The result of replaying a scheduler's log: how many decisions it has, and how many matched before the first difference."""

    decisions: int = 0
    identical: int = 0
    difference: Difference | None = None

    def __add__(self, other: object) -> Verified:
        if not isinstance(other, Verified):
            return NotImplemented
        return Verified(
            self.decisions + other.decisions,
            self.identical + other.identical,
            self.difference or (other.difference and other.difference._replace(number=self.decisions + other.difference.number)),
        )


class Replay:
    """Replays one replay log and counts the results that match. `records` stores the replayed decisions for `roost explain`."""

    def __init__(self, header: events.RecordingHeader, make_rng: MakeRng, *, records: DecisionRecords | None = None) -> None:
        self._player = Player(header, make_rng, records=records)
        self._v1_player = format1.V1Player(self._player.decider, header)
        self._decisions = 0
        self._identical = 0
        self._difference: Difference | None = None

    def feed(self, event: events.Event | format1.Event) -> None:
        """Replay the next logged scheduler call, and compare its results with the logged ones."""
        if self._difference is not None:
            self._decisions += _answers_in(event)
            return
        pairs = self._v1_player.play(event) if isinstance(event, format1.Event) else self._player.play(event)
        for each in pairs:
            self._compare(each)

    def result(self) -> Verified:
        return Verified(self._decisions, self._identical, self._difference)

    def _compare(self, pair: ReplayedResult) -> None:
        request_id, recorded, replayed = pair
        if recorded is not None:
            self._decisions += 1
        if self._difference is not None:
            return
        if _without_prose(recorded) != _without_prose(replayed):
            self._difference = Difference(max(1, self._decisions), request_id, recorded, replayed)
        elif recorded is not None:
            self._identical += 1


def _without_prose(answer: events.Answer | None) -> events.Answer | None:
    """Return a decision or rejection without its human-readable text, so that wording changes between releases are not mismatches."""
    if isinstance(answer, Decision):
        return replace(answer, reason="")
    return answer._replace(message="") if isinstance(answer, events.RecordedRejection) else answer


def _answers_in(event: events.Event | format1.Event) -> int:
    match event:
        case events.RecordedEvent(answers=answers) | events.RecordedTimer(answers=answers) | format1.V1Bound(answers=answers):
            return len(answers)
        case events.RecordedRequest(answer=answer):
            return not isinstance(answer, int)
        case events.RecordedDryRun():
            return 1
        case format1.V1Placed(answer=answer):
            return answer is not None
        case format1.V1Queued(rejection=rejection):
            return rejection is not None
        case _:
            return 0


def verify(
    recording: Iterable[events.RecordingHeader | events.Event | format1.Event], make_rng: MakeRng, *, records: DecisionRecords | None = None
) -> Verified:
    """Replay a whole replay log and check that the results match. Raises InvalidField if its policy is unknown, or BadRecording."""
    replay: Replay | None = None
    for each in recording:
        if isinstance(each, events.RecordingHeader):
            replay = Replay(each, make_rng, records=records)
        elif replay is not None:
            replay.feed(each)
    return Verified() if replay is None else replay.result()
