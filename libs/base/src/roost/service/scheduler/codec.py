"""Convert the messages of scheduler streams to and from protobuf. See also `roost.service.codec.decisions`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from roost.cluster.errors import InvalidField, RoostError
from roost.placement.decision import Decision
from roost.service.codec.decisions import request_from_wire, write_decision
from roost.service.errors import to_refusal
from roost.service.rpc.streams import Rest
from roost.service.scheduler.shell import QueuePosition
from roost.service.scheduler.spans import ScheduleSpans
from roost.service.scheduler.stream import StreamedRequest, StreamedResponse
from roost.v1 import scheduler_pb2

DEFAULT_WATCH_S: Final = 1.0
SHORTEST_WATCH_S: Final = 0.05
LONGEST_WATCH_S: Final = 60.0
USES: Final = 32  # reuse saves 25% per response, but a message retains the memory of every write


class ScheduleStreamCodec:
    """Encodes and decodes one ScheduleStream. `plane` is reported in each response."""

    def __init__(
        self,
        send: Callable[[scheduler_pb2.ScheduleStreamResponse], Rest | None],
        plane: scheduler_pb2.Plane.ValueType,
        spans: ScheduleSpans,
    ) -> None:
        self._send = send
        self._plane = plane
        self._spans = spans
        self._wire = scheduler_pb2.ScheduleStreamResponse()
        self._response = self._wire.response
        self._uses = self._number = 0

    def read(self, message: scheduler_pb2.ScheduleStreamRequest) -> StreamedRequest:
        """Decode a stream message. Never raises: a validation error becomes the request's response."""
        wire = message.request  # keep a reference, or protobuf rebuilds the wrapper on each access
        if wire.traceparent:
            self._spans.asked(message)
        return _question(message, wire)

    def post(self, answer: StreamedResponse) -> Rest | None:
        """Encode and send a response. The caller must await the returned continuation, if any."""
        result = answer.result
        wire = self._decided(answer, result) if isinstance(result, Decision) else _undecided(answer, result)
        if self._spans.is_any_open:
            self._spans.answered(wire)
        return self._send(wire)

    def _decided(self, answer: StreamedResponse, decision: Decision) -> scheduler_pb2.ScheduleStreamResponse:
        """Encode a decision into a reused message, which is valid until the next call."""
        if self._uses >= USES:
            self._wire = scheduler_pb2.ScheduleStreamResponse()
            self._response, self._uses = self._wire.response, 0
        wire = self._wire
        wire.request_id = answer.request_id
        if answer.number or self._number:
            wire.number = self._number = answer.number
        is_plain = write_decision(self._response, decision, self._plane)
        self._uses = self._uses + 1 if is_plain else USES
        return wire


def _question(message: scheduler_pb2.ScheduleStreamRequest, wire: scheduler_pb2.ScheduleRequest) -> StreamedRequest:
    number = message.number
    try:
        if message.withdrawn:
            return StreamedRequest("", _withdrawn(message), number=number, is_withdrawn=number > 0)
        request = request_from_wire(wire)
    except RoostError as refusal:
        return StreamedRequest(wire.request_id[:256], refusal, number=number)
    return StreamedRequest(request.request_id, request, wire.dry_run, number)


def _withdrawn(message: scheduler_pb2.ScheduleStreamRequest) -> InvalidField:
    """Return the error for a withdrawal that has no request number."""
    return InvalidField("number", f"must identify the request to withdraw (got {message.number})")


def _undecided(answer: StreamedResponse, result: RoostError | QueuePosition | tuple[str, ...]) -> scheduler_pb2.ScheduleStreamResponse:
    request_id, number = answer.request_id, answer.number
    if isinstance(result, RoostError):
        return scheduler_pb2.ScheduleStreamResponse(request_id=request_id, number=number, refusal=to_refusal(result))
    if isinstance(result, QueuePosition):
        waiting = scheduler_pb2.Waiting(ahead=result.ahead, eta_s=result.eta_s)
        return scheduler_pb2.ScheduleStreamResponse(request_id=request_id, number=number, waiting=waiting)
    return scheduler_pb2.ScheduleStreamResponse(sidecars=scheduler_pb2.Sidecars(addresses=result))


def watch_interval(interval_s: float) -> float:
    """Validate a watch interval in seconds; 0 means 1 s. Raises InvalidField."""
    chosen_s = interval_s or DEFAULT_WATCH_S
    if not SHORTEST_WATCH_S <= chosen_s <= LONGEST_WATCH_S:
        raise InvalidField("interval_s", f"must be {SHORTEST_WATCH_S:g}-{LONGEST_WATCH_S:g} seconds, or 0 for 1 (got {interval_s:g})")
    return chosen_s
