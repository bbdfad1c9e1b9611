"""Handle the requests of one scheduling stream, and convert its messages to and from protobuf.

Most requests get their response before the next is read. Queued requests wait concurrently. Once MAX_IN_FLIGHT are queued, reading pauses,
which applies backpressure to the client.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final

from roost.cluster.decision import Decision, PlacementRequest
from roost.cluster.errors import InvalidField, RoostError
from roost.cluster.values import value
from roost.infra.codec.decisions import request_from_wire, write_decision
from roost.infra.errors import to_refusal
from roost.infra.rpc.streams import Continuation
from roost.scheduler.queueing.model_queue import Ticket
from roost.scheduler_driver.metrics import ScheduleSpans
from roost.scheduler_driver.shell import DeciderShell, QueuePosition
from roost.scheduler_driver.sidecars import Sidecars
from roost.v1 import scheduler_pb2

MAX_IN_FLIGHT: Final = 1_000  # queued requests per stream; equal to the process's queue capacity
DEFAULT_WATCH_S: Final = 1.0
MIN_WATCH_S: Final = 0.05
MAX_WATCH_S: Final = 60.0
MAX_MESSAGE_REUSES: Final = 32  # reuse saves 25% per response, but a message retains the memory of every write


@value
class StreamedRequest:
    """One decoded message of a client's ScheduleStream RPC. `request` is the scheduling request, or its validation error.

    A non-zero `number` identifies the request on its stream, and enables queue position updates. `is_withdrawn` cancels the request with
    that number. `is_dry_run` only previews the decision.
    """

    request_id: str
    request: PlacementRequest | RoostError
    is_dry_run: bool = False
    number: int = 0
    is_withdrawn: bool = False
    waits_long: bool = False  # it needs few position updates

    @property
    def key(self) -> str | int:
        """The key that identifies the request among those in flight."""
        return self.number or self.request_id


@value
class StreamedResponse:
    """One message from the scheduler to a client. `result` is a decision, an error, a queue position or the sidecars."""

    request_id: str
    result: Decision | RoostError | QueuePosition | Sidecars
    number: int = 0


class ScheduleSession:
    """Serves one client's stream of scheduling requests. Each request that has to queue gets its own task in the `waiting` task group."""

    def __init__(
        self,
        decide: Callable[[StreamedRequest, PlacementRequest], Decision | Ticket],
        post: Callable[[StreamedResponse], Continuation | None],
        *,
        shell: DeciderShell,
        sidecars: Sidecars,
        waiting: asyncio.TaskGroup,
    ) -> None:
        self._decide = decide
        self._post = post
        self._shell = shell
        self._sidecars = sidecars
        self._waiting = waiting
        self._sent_sidecars_version = 0
        self._tickets: dict[str | int, Ticket] = {}
        self._background = 0  # among the tickets; they must not keep other requests from being read
        self._slot_freed = asyncio.Event()

    def handle(self, streamed: StreamedRequest) -> Continuation | None:
        """Handle one scheduling request. Raises PeerGone if the client has disconnected.

        If the stream must wait, as for backpressure, return an async function. The caller must await it before reading the next request.
        """
        if streamed.is_withdrawn:
            if (ticket := self._tickets.get(streamed.key)) is not None:
                self._shell.withdraw(ticket)
            return None
        if streamed.number and self._sent_sidecars_version != self._sidecars.version:
            return partial(self._send_sidecars_then_handle, streamed)
        result = self._decide_now(streamed)
        if not isinstance(result, Ticket):
            return self._post(StreamedResponse(streamed.request_id, result, streamed.number))
        self._tickets[streamed.key] = result
        self._background += result.request.is_background
        task = self._waiting.create_task(self._respond_when_decided(streamed, result))
        task.add_done_callback(lambda _: self._finish(streamed.key, result))  # a task cancelled before it starts runs no cleanup
        return self._wait_for_slot if len(self._tickets) - self._background >= MAX_IN_FLIGHT else None

    def _decide_now(self, streamed: StreamedRequest) -> Decision | RoostError | Ticket:
        request = streamed.request
        if not isinstance(request, PlacementRequest):
            return request
        if not streamed.request_id:
            return InvalidField("request_id", "is empty; on a stream each request needs one, to match its response")
        if self._tickets and streamed.key in self._tickets:
            field = "number" if streamed.number else "request_id"
            return InvalidField(field, f"{streamed.key!r} is in flight on this stream; wait for its response or use another")
        try:
            return self._decide(streamed, request)
        except RoostError as rejection:
            return rejection

    async def _send_sidecars_then_handle(self, streamed: StreamedRequest) -> None:
        self._sent_sidecars_version = self._sidecars.version
        await self._write(StreamedResponse("", self._sidecars))
        if (continuation := self.handle(streamed)) is not None:
            await continuation()

    async def _respond_when_decided(self, streamed: StreamedRequest, ticket: Ticket) -> None:
        try:
            result: Decision | RoostError = await self._shell.wait_for_decision(
                ticket, partial(self._respond, streamed) if streamed.number else None, waits_long=streamed.waits_long
            )
        except RoostError as rejection:
            result = rejection
        await self._respond(streamed, result)
        self._finish(streamed.key, ticket)

    async def _respond(self, streamed: StreamedRequest, result: Decision | RoostError | QueuePosition) -> None:
        await self._write(StreamedResponse(streamed.request_id, result, streamed.number))

    async def _write(self, response: StreamedResponse) -> None:
        if (continuation := self._post(response)) is not None:
            await continuation()

    def _finish(self, key: str | int, ticket: Ticket) -> None:
        if self._tickets.get(key) is ticket:
            del self._tickets[key]
            self._background -= ticket.request.is_background
            self._shell.release_ticket(ticket)
            self._slot_freed.set()

    async def _wait_for_slot(self) -> None:
        while len(self._tickets) - self._background >= MAX_IN_FLIGHT:
            self._slot_freed.clear()
            await self._slot_freed.wait()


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
