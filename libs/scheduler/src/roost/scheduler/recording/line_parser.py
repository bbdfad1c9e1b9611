"""Parse the event lines of a scheduler's replay log, in every supported format.

Lines are delta-encoded, so the parser tracks each worker's last report, the catalogues and the queued requests.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, cast

from roost.cluster.decision import Decision, Move
from roost.cluster.replica import replicas_from_wire
from roost.cluster.tracking.worker_entry import WorkerEntry
from roost.cluster.worker_state import CatalogueModel, DecisionOutcome, WorkerState
from roost.scheduler import inputs
from roost.scheduler.cost.demand import Rates
from roost.scheduler.queueing.model_queue import ModelQueueSnapshot
from roost.scheduler.recording import events, format1
from roost.scheduler.recording.catalogue_json import catalogue_from_json
from roost.scheduler.recording.request_json import request_from_json
from roost.scheduler.recording.state_json import ACTION, LIVENESS, Fields, outcomes_from_json, state_from_json

ParserTable = Mapping[str, Callable[[dict[str, Any]], events.Event | format1.Event]]


class LineParser:
    """Parses replay log lines. `parsers` maps a line's "op" field to its parser. Bad input raises InvalidField or a built-in error."""

    def __init__(self, policy: str, file_format: int) -> None:
        self._policy = policy
        self._ids: dict[int, str] = {}  # ticket number -> request_id, which results omit
        self._reports: dict[str, WorkerState] = {}
        self._outcomes: dict[str, tuple[DecisionOutcome, ...]] = {}
        self._catalogues: list[tuple[CatalogueModel, ...]] = []
        self.parsers: ParserTable = self._format1_parsers() if file_format == format1.FORMAT else self._current_parsers()

    def begin(
        self, entries: Iterable[WorkerEntry], catalogues: Iterable[tuple[CatalogueModel, ...]], queues: Iterable[ModelQueueSnapshot]
    ) -> None:
        """Initialize the parser from the snapshot in a replay log's header, because later lines store only changes."""
        self._catalogues = list(catalogues)
        self._reports = {entry.node_id: entry.state for entry in entries}
        self._ids = {ticket.number: ticket.request.request_id for queue in queues for ticket in queue.tickets}

    # --- current format ---

    def _current_parsers(self) -> ParserTable:
        return {
            "report": self._event_parser(
                lambda fields: inputs.Reported(self._state(fields), "stream" in fields, cast("int", fields.get("stream", 0)))
            ),
            "told": self._event_parser(self._parse_gossip),
            "stream_lost": self._event_parser(
                lambda fields: inputs.StreamLost(fields["node_id"], fields["epoch"], fields.get("stream", 0))
            ),
            "stream_ended": self._event_parser(lambda fields: inputs.StreamEnded(fields["node_id"], fields["epoch"], fields["stream"])),
            "judge": self._event_parser(_liveness),
            "forget": self._event_parser(lambda fields: inputs.Forgotten(fields["node_id"])),
            "asked_elsewhere": self._event_parser(
                lambda fields: inputs.RemoteDemand(str(fields["node_id"]), pairs_from_json(fields["rates"]))
            ),
            "time": self._event_parser(lambda _fields: inputs.TimePassed()),
            "silence": self._event_parser(lambda fields: inputs.ReportTimeoutCheck(fields.get("expected_interval_s"))),
            "catalogue": self._event_parser(lambda fields: inputs.CatalogueChanged(catalogue_from_json(fields["catalogue"]))),
            "stop": self._event_parser(lambda fields: inputs.Stopping(fields["name"])),
            "ask": self._parse_request,
            "preview": self._parse_dry_run,
            "give_up": lambda fields: events.RecordedCancel(cast("int", fields["ticket"]), number(fields["now"])),
            "timer": lambda fields: events.RecordedTimer(number(fields["now"]), self._answers(fields)),
        }

    def _event_parser(self, parse_input: Callable[[dict[str, Any]], inputs.SchedulerInput]) -> Callable[[Fields], events.RecordedEvent]:
        def parse(fields: Fields) -> events.RecordedEvent:
            now, answers = number(fields.pop("now")), self._answers(fields)
            fields.pop("answers", None)
            return events.RecordedEvent(parse_input(fields), now, answers)

        return parse

    def _parse_gossip(self, fields: Fields) -> inputs.Gossiped:
        liveness = LIVENESS.read(fields["liveness"])
        return inputs.Gossiped(self._state(fields), liveness, number(fields["written_at"]), number(fields["arrived_before"]))

    def _parse_request(self, fields: Fields) -> events.RecordedRequest:
        request = request_from_json(fields["request"])
        if "ticket" in fields:
            ticket = cast("int", fields["ticket"])
            self._ids[ticket] = request.request_id
            return events.RecordedRequest(request, number(fields["now"]), ticket)
        return events.RecordedRequest(request, number(fields["now"]), self._answer(fields["answer"], request.request_id))

    def _parse_dry_run(self, fields: Fields) -> events.RecordedDryRun:
        request = request_from_json(fields["request"])
        return events.RecordedDryRun(request, number(fields["now"]), self._answer(fields["answer"], request.request_id))

    def _answers(self, fields: Fields) -> events.Answers:
        stored = cast("Sequence[tuple[int, Fields]]", fields.get("answers", ()))
        return tuple((ticket, self._answer(answer, self._ids.pop(ticket, ""))) for ticket, answer in stored)

    # --- format 1 ---

    def _format1_parsers(self) -> ParserTable:
        return {
            "report": self._parse_v1_report,
            "stream_lost": lambda fields: format1.V1StreamLost(fields["node_id"], fields["epoch"], fields["now"], fields["stream"]),
            "judge": lambda fields: format1.V1Liveness(str(fields["node_id"]), LIVENESS.read(fields["liveness"]), number(fields["now"])),
            "forget": lambda fields: format1.V1Forgotten(fields["node_id"]),
            "leave": lambda fields: format1.V1Left(fields["node_id"], fields["epoch"], fields["stream"]),
            "silence": lambda fields: format1.V1SilenceCheck(fields["now"], fields["expected_interval_s"]),
            "settle": self._parse_v1_settle,
            "seen": lambda fields: format1.V1Seen(fields["node_id"], fields["made_before"]),
            "time": lambda fields: format1.V1TimePassed(fields["now"]),
            "place": self._parse_v1_place,
            "wait": self._parse_v1_wait,
            "give_up": lambda fields: format1.V1Cancelled(cast("int", fields["waiter"])),
            "bind": self._parse_v1_bind,
        }

    def _parse_v1_report(self, fields: Fields) -> format1.V1Report:
        now, is_streamed, stream = number(fields["now"]), "stream" in fields, cast("int", fields.get("stream", 0))
        state = self._state(fields)
        self._outcomes[state.node_id] = state.outcomes
        return format1.V1Report(state, now, is_streamed, stream)

    def _parse_v1_settle(self, fields: Fields) -> format1.V1Settled:
        node_id = str(fields["node_id"])
        outcomes = outcomes_from_json(fields["outcomes"]) if "outcomes" in fields else self._outcomes.get(node_id, ())
        return format1.V1Settled(node_id, outcomes, number(fields["now"]))

    def _parse_v1_place(self, fields: Fields) -> format1.V1Placed:
        request, stored = request_from_json(fields["request"]), fields["answer"]
        return format1.V1Placed(request, number(fields["now"]), None if stored is None else self._answer(stored, request.request_id))

    def _parse_v1_wait(self, fields: Fields) -> format1.V1Queued:
        request, ticket, stored = request_from_json(fields["request"]), cast("int", fields["waiter"]), fields.get("answer")
        self._ids[ticket] = request.request_id
        rejection = None if stored is None else self._answer(stored, request.request_id)
        return format1.V1Queued(
            request, number(fields["now"]), ticket, rejection if isinstance(rejection, events.RecordedRejection) else None
        )

    def _parse_v1_bind(self, fields: Fields) -> format1.V1Bound:
        changed, gained_capability = str(fields.get("node_id", "")), bool(fields.get("has_opened"))
        return format1.V1Bound(number(fields["now"]), changed, gained_capability, self._answers(fields))

    # --- both formats ---

    def _state(self, fields: Fields) -> WorkerState:
        node_id, catalogue = str(fields["node_id"]), None
        if "catalogue" in fields:
            stored = fields["catalogue"]
            if not isinstance(stored, int):
                self._catalogues.append(catalogue_from_json(stored))
            catalogue = self._catalogues[stored if isinstance(stored, int) else -1]
        state = self._reports[node_id] = state_from_json(fields, self._reports.get(node_id), catalogue)
        return state

    def _answer(self, stored: object, request_id: str) -> events.Answer:
        fields = cast("Mapping[str, str]", stored)
        if "refused" in fields:
            return events.RecordedRejection(fields["refused"], fields["message"])
        moves = cast("Iterable[tuple[str, int, str]]", fields.get("moves", ()))
        return Decision(
            fields["id"],
            request_id,
            fields["worker"],
            fields["address"],
            ACTION.read(fields["action"]),
            number(fields["wait_s"]),
            fields["reason"],
            number(fields["age_s"]),
            self._policy,
            bool(fields.get("waited_for_load")),
            tuple(Move(model=model, requests=requests, to=to) for model, requests, to in moves),
            replicas_from_wire(cast("Iterable[str]", fields.get("spare_copies", ()))),
            fields.get("model", ""),
            bool(fields.get("has_fallback")),
            fields.get("cache_peer", ""),
            short_context_tokens=int(fields.get("short_context_tokens", 0)),
            replica=int(fields.get("replica", 0)),
        )


def pairs_from_json(rows: object) -> Rates:
    return tuple((model, rate) for model, rate in cast("Sequence[tuple[str, float]]", rows))


def number(value: object) -> float:
    """Return the value, or raise TypeError if it is not a number."""
    if not isinstance(value, int | float):
        raise TypeError(f"{value!r} is not a number")
    return value


def _liveness(fields: Fields) -> inputs.LivenessUpdate:
    return inputs.LivenessUpdate(str(fields["node_id"]), LIVENESS.read(fields["liveness"]), bool(fields.get("sidecar_lost")))
