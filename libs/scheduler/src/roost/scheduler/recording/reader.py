"""Read a scheduler's replay log. A malformed line raises an error with its line number; a truncated last line is skipped."""

import json
import math
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final, cast

from roost.cluster.errors import InvalidField
from roost.cluster.models.known_models import SharedCatalogue
from roost.cluster.replica import ModelOrReplica, Replica, as_replica, from_wire_name
from roost.cluster.tracking.worker_entry import ViewSnapshot, WorkerEntry
from roost.scheduler.config import SchedulerConfig
from roost.scheduler.cost.demand import DemandSnapshot
from roost.scheduler.cost.estimates import LearnedSnapshot
from roost.scheduler.decider import DeciderSnapshot
from roost.scheduler.placer import PlacerSnapshot
from roost.scheduler.queueing.fairness import EMPTY_SHARES, SharesSnapshot
from roost.scheduler.queueing.model_queue import ModelQueueSnapshot, Ticket
from roost.scheduler.recording import events, format1
from roost.scheduler.recording.catalogue_json import catalogue_from_json
from roost.scheduler.recording.line_parser import LineParser, number, pairs_from_json
from roost.scheduler.recording.request_json import request_from_json
from roost.scheduler.recording.state_json import LIVENESS, Fields, Json, Rows, counters_from_json, failing_from_json, state_from_json
from roost.scheduler.recording.writer import FORMAT, MARK
from roost.scheduler.state.failures import ModelBackoff
from roost.scheduler.state.reservations import Reservation, ReservedWork
from roost.scheduler.tuning.values import tuning_with

FORMATS: Final = (format1.FORMAT, FORMAT)


class BadRecording(InvalidField):
    """The file is not a scheduler's replay log (a recording), or cannot be replayed."""

    def __init__(self, problem: str) -> None:
        super().__init__("file", problem)


class RecordingReader:
    """Reads one replay log file. The attribute `note` describes an abnormal end of the file, and is empty otherwise."""

    def __init__(self) -> None:
        self.note = ""
        self.line = 0  # last line read, counting from 1
        self._parser = LineParser("", FORMAT)

    def read(self, lines: Iterable[str]) -> Iterator[events.RecordingHeader | events.Event | format1.Event]:
        """Yield the header, then each event. Raises BadRecording."""
        numbered = iter(lines)
        yield self._read_header(self._next(numbered), self._next(numbered))
        for text in numbered:
            self.line += 1
            fields = self._fields(text, may_be_truncated=not text.endswith("\n"))
            if fields is None:
                return
            if fields.get("op") == "end":
                self.note = str(fields.get("why", ""))
                continue
            yield self._event(fields)

    def _next(self, lines: Iterator[str]) -> str:
        self.line += 1
        return next(lines, "")

    def _read_header(self, head: str, state: str) -> events.RecordingHeader:
        about = self._head(head)
        if not state.endswith("\n"):
            raise BadRecording("is truncated within the scheduler state on line 2, so nothing can be replayed")
        try:
            config, origin, seed = config_of(about, int(str(about[MARK]))), origin_of(about), int(str(about["seed"]))
            self._parser = LineParser(config.policy, int(str(about[MARK])))
        except (KeyError, TypeError, ValueError, InvalidField) as error:
            self.line = 1
            raise self._bad(error) from error
        fields = self._fields(state)
        if fields is None or fields.get("op") != "state":
            raise BadRecording("line 2: expected the scheduler state")
        try:
            snapshot = snapshot_of(fields)
        except (KeyError, TypeError, ValueError, IndexError, InvalidField) as error:
            raise self._bad(error) from error
        self._parser.begin(snapshot.view.entries, [each.source for each in snapshot.view.shared], snapshot.queues)
        return events.RecordingHeader(config, origin, seed, snapshot)

    def _head(self, text: str) -> Fields:
        try:
            head = json.loads(text)
        except ValueError:
            head = None
        if not isinstance(head, dict) or MARK not in head:
            raise BadRecording("is not a decision recording; create one with --record on the coordinator or a sidecar")
        if head[MARK] not in FORMATS:
            read = " and ".join(map(str, FORMATS))
            raise BadRecording(f"has format {head[MARK]}, but this Roost reads formats {read}; use the version that wrote it")
        return head

    def _fields(self, text: str, *, may_be_truncated: bool = False) -> Fields | None:
        """Parse a line as a JSON object. Return None for a truncated last line, as left by a killed process."""
        try:
            fields = json.loads(text)
        except ValueError as error:
            if may_be_truncated:
                self.note = f"line {self.line} is truncated and was skipped"
                return None
            raise self._bad(error) from error
        if not isinstance(fields, dict):
            raise BadRecording(f"line {self.line}: is not a JSON object")
        return fields

    def _event(self, fields: Fields) -> events.Event | format1.Event:
        kind = self._parser.parsers.get(str(fields.pop("op", "")))
        if kind is None:
            raise BadRecording(f"line {self.line}: has an unknown op")
        try:
            return kind(fields)
        except (KeyError, TypeError, ValueError, IndexError, InvalidField) as error:
            raise self._bad(error) from error

    def _bad(self, error: Exception) -> BadRecording:
        return BadRecording(f"line {self.line}: cannot be parsed ({type(error).__name__}: {error})")


def config_of(head: Fields, file_format: int) -> SchedulerConfig:
    """Parse the scheduler's configuration from the first line of its replay log."""
    given: dict[str, Any] = head
    is_first_format = file_format == format1.FORMAT
    default = SchedulerConfig(scheduler_id=given["decider"])
    return SchedulerConfig(
        scheduler_id=given["decider"],
        policy=given.get("policy", default.policy),
        is_view_shared=given.get("is_view_shared", default.is_view_shared),
        can_send_commands=given.get("can_tell", default.can_send_commands),
        reservation_bound_s=given.get("reservation_bound_s", default.reservation_bound_s),
        aging_s=given.get("aging_s", default.aging_s),
        is_one_machine=given.get("is_one_machine", False),
        longest_wait_s=given.get("longest_wait_s", 30.0),  # the default of the releases that did not record it
        local_worker=given.get("beside", default.local_worker),
        capacity=given.get("capacity", default.capacity),
        allows_deferral=not given["is_view_shared"] if is_first_format else given.get("lets_wait", default.allows_deferral),
        waiting_per_slot=given.get("waiting_per_slot", 0),  # older files had no per-slot limit
        plans=tuple(given.get("plans", default.plans) if is_first_format else given["plans"]),
        tuning=tuning_with(dict(given.get("tuning", {}))),
    )


def origin_of(head: Fields) -> events.Origin:
    return events.Origin(str(head["plane"]), cast("int", head["remember"]), number(head["wall_offset_s"]))


def snapshot_of(fields: Fields) -> DeciderSnapshot:
    """Parse the scheduler's saved state from the second line of its replay log. Reads both versions (1 and 2) of the file format."""
    queues = tuple(_queue(queue) for queue in cast("Sequence[Fields]", fields["lines"]))
    most = max((ticket.number for queue in queues for ticket in queue.tickets), default=0)
    given = cast("int", fields.get("given", most))
    return DeciderSnapshot(_view(cast("Fields", fields["view"])), _placer(cast("Fields", fields["placer"])), queues, given)


def _view(fields: Fields) -> ViewSnapshot:
    shared = tuple(SharedCatalogue(catalogue_from_json(rows)) for rows in cast("Sequence[Json]", fields["shared"]))
    silence = fields["silence_counts_from"]
    return ViewSnapshot(
        number(fields["dead_after_s"]),
        number(fields["forget_after_s"]),
        cast("int", fields["max_workers"]),
        catalogue_from_json(fields["own"]),
        shared,
        catalogue_from_json(fields["seen"]),
        tuple(_entry(entry, shared) for entry in cast("Sequence[Fields]", fields["entries"])),
        tuple(cast("Sequence[str]", fields["alive"])),
        tuple(cast("Sequence[str]", fields["dead"])),
        number(fields["now"]),
        number(fields["advanced_at"]),
        -math.inf if silence is None else number(silence),
        number(fields.get("settle_s", 0.0)),  # absent in older files
        number(fields.get("settled_at", 0.0)),
        cast("int", fields["version"]),
    )


def _entry(fields: Fields, shared: Sequence[SharedCatalogue]) -> WorkerEntry:
    position = fields["catalogue"]
    catalogue = None if position is None else shared[cast("int", position)]
    if catalogue is not None:
        catalogue.users += 1
    return WorkerEntry(
        state_from_json(cast("Fields", fields["state"]), None, None),
        LIVENESS.read(fields["liveness"]),
        number(fields["received_at"]),
        bool(fields["is_streamed"]),
        cast("int", fields["stream"]),
        catalogue,
        counters_from_json(fields["earlier_epochs"]),
    )


def _queue(fields: Fields) -> ModelQueueSnapshot:
    rows = cast("Sequence[tuple[int, Fields, float, bool]]", fields["tickets"] if "tickets" in fields else fields["waiters"])
    retry_at = fields["retry_at"]
    return ModelQueueSnapshot(
        tuple(Ticket(ticket_number, request_from_json(request), since, found_ready) for ticket_number, request, since, found_ready in rows),
        math.inf if retry_at is None else number(retry_at),
        bool(fields["is_stuck"]),
        number(fields["served_at"]) if "served_at" in fields else -math.inf,
    )


def _placer(fields: Fields) -> PlacerSnapshot:
    demand = cast("Sequence[tuple[str, float, float]]", fields["demand"])
    remote = cast("Sequence[tuple[str, object]]", fields.get("demand_told", ()))  # absent in older files
    since = fields["demand_since"]
    return PlacerSnapshot(
        cast("int", fields["decisions"]),
        number(fields["now"]),
        tuple(map(_reservation, cast("Rows", fields["reservations"]))),
        LearnedSnapshot(
            pairs_from_json(fields["service_time_s"]),
            pairs_from_json(fields["load_time_s"]),
            DemandSnapshot(
                None if since is None else number(since),
                tuple((model, decayed, as_of) for model, decayed, as_of in demand),
                tuple((source, pairs_from_json(rates)) for source, rates in remote),
                pairs_from_json(fields.get("demand_overlaps", ())),
            ),
        ),
        tuple((name, _ready_since(rows)) for name, rows in cast("Sequence[tuple[str, object]]", fields["ready_since"])),
        tuple(map(_backoff, cast("Rows", fields.get("bars", ())))),
        _shares(fields["shares"]) if "shares" in fields else EMPTY_SHARES,
    )


def _reservation(row: Sequence[Any]) -> tuple[str, Reservation]:
    name, node_id, replica_name, priority, made_at, *work = row
    replica = as_replica(from_wire_name(replica_name))
    return name, Reservation(node_id, replica.model, priority, made_at, ReservedWork(*work) if work else None, replica.number)


def _ready_since(rows: object) -> tuple[tuple[Replica, float], ...]:
    return tuple([(as_replica(from_wire_name(name)), at) for name, at in pairs_from_json(rows)])


def _shares(row: object) -> SharesSnapshot:
    virtual_time_s, accounts = cast("tuple[float, Sequence[tuple[str, float, float]]]", row)
    return SharesSnapshot(virtual_time_s, tuple((name, usage_s, served_at) for name, usage_s, served_at in accounts))


def _backoff(row: Sequence[Any]) -> tuple[ModelOrReplica, str, ModelBackoff]:
    model, node_id, *failing, until = row
    return from_wire_name(model), node_id, ModelBackoff(failing_from_json(failing), number(until))
