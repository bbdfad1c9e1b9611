"""Convert the messages of scheduler streams to and from protobuf. See also `roost.service.codec.decisions`."""

from collections.abc import Callable
from typing import Final

from roost.cluster.decision import Decision
from roost.cluster.errors import InvalidField, RoostError
from roost.scheduler.shell import QueuePosition
from roost.scheduler.sidecars import Sidecars
from roost.scheduler.spans import ScheduleSpans
from roost.scheduler.stream import StreamedRequest, StreamedResponse
from roost.service.codec.decisions import request_from_wire, write_decision
from roost.service.errors import to_refusal
from roost.service.rpc.streams import Continuation
from roost.v1 import scheduler_pb2

DEFAULT_WATCH_S: Final = 1.0
MIN_WATCH_S: Final = 0.05
MAX_WATCH_S: Final = 60.0
MAX_MESSAGE_REUSES: Final = 32  # reuse saves 25% per response, but a message retains the memory of every write


class ScheduleStreamCodec:
    """Converts the messages of one ScheduleStream RPC to and from protobuf."""

    def __init__(
        self,
        send: Callable[[scheduler_pb2.ScheduleStreamResponse], Continuation | None],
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
        """Decode a client's message on a scheduling stream. Never raises: a validation error is sent back as that request's response."""
        wire = message.request  # keep a reference, or protobuf rebuilds the wrapper on each access
        if wire.traceparent:
            self._spans.on_request(message)
        return _decode_request(message, wire)

    def post(self, response: StreamedResponse) -> Continuation | None:
        """Encode and send the scheduler's response to a client. Under backpressure, return an async function to call and await."""
        result = response.result
        wire = self._encode_decision(response, result) if isinstance(result, Decision) else _encode_other(response, result)
        if self._spans.is_any_open:
            self._spans.on_response(wire)
        return self._send(wire)

    def _encode_decision(self, response: StreamedResponse, decision: Decision) -> scheduler_pb2.ScheduleStreamResponse:
        """Encode a routing decision as protobuf. The message object is reused for speed, so it is valid only until the next call."""
        if self._uses >= MAX_MESSAGE_REUSES:
            self._wire = scheduler_pb2.ScheduleStreamResponse()
            self._response, self._uses = self._wire.response, 0
        wire = self._wire
        wire.request_id = response.request_id
        if response.number or self._number:
            wire.number = self._number = response.number
        is_reusable = write_decision(self._response, decision, self._plane)
        self._uses = self._uses + 1 if is_reusable else MAX_MESSAGE_REUSES
        return wire


def _decode_request(message: scheduler_pb2.ScheduleStreamRequest, wire: scheduler_pb2.ScheduleRequest) -> StreamedRequest:
    number = message.number
    try:
        if message.withdrawn:
            error_if_unnumbered = InvalidField("number", f"must identify the request to withdraw (got {number})")
            return StreamedRequest("", error_if_unnumbered, number=number, is_withdrawn=number > 0)
        request = request_from_wire(wire)
    except RoostError as error:
        return StreamedRequest(wire.request_id[:256], error, number=number)
    return StreamedRequest(request.request_id, request, wire.dry_run, number, False, message.waits_long)


def _encode_other(response: StreamedResponse, result: RoostError | QueuePosition | Sidecars) -> scheduler_pb2.ScheduleStreamResponse:
    request_id, number = response.request_id, response.number
    if isinstance(result, RoostError):
        return scheduler_pb2.ScheduleStreamResponse(request_id=request_id, number=number, refusal=to_refusal(result))
    if isinstance(result, QueuePosition):
        waiting = scheduler_pb2.Waiting(ahead=result.ahead, eta_s=result.eta_s)
        return scheduler_pb2.ScheduleStreamResponse(request_id=request_id, number=number, waiting=waiting)
    sidecars = scheduler_pb2.Sidecars(addresses=result.addresses(), peer_addresses=result.peer_addresses())
    return scheduler_pb2.ScheduleStreamResponse(sidecars=sidecars)


def watch_interval(interval_s: float) -> float:
    """Validate a watch interval in seconds; 0 means 1 s. Raises InvalidField."""
    chosen_s = interval_s or DEFAULT_WATCH_S
    if not MIN_WATCH_S <= chosen_s <= MAX_WATCH_S:
        raise InvalidField("interval_s", f"must be {MIN_WATCH_S:g}-{MAX_WATCH_S:g} seconds, or 0 for 1 (got {interval_s:g})")
    return chosen_s
