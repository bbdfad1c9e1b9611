"""Run a gRPC call as an HTTP request, so that both take one path to the model's server."""

from collections.abc import AsyncGenerator, Iterator
from contextlib import aclosing, contextmanager
from typing import Final, NamedTuple

from grpc import aio

from roost.api.v1 import inference_pb2 as wire
from roost.cluster.errors import InvalidField
from roost.cluster.names import PRIORITIES, check_request_id
from roost.flow.config import MAX_ADMISSION_S
from roost.flow.flow import MIN_TIMEOUT_S
from roost.gateway.backend import Backend
from roost.gateway.errors import REQUEST_MEMORY_FACTOR, translate_errors
from roost.gateway.http.call import TIMEOUT_HEADER, FullResponse, HttpCall, RawHeaders, StreamStart, request_id_of
from roost.gateway.http.errors import ApiError, rpc_error_of
from roost.gateway.requests.generations import Generations
from roost.gateway.translation.from_chat import error_of, read_full_response
from roost.gateway.translation.grpc_request import Request
from roost.gateway.translation.grpc_response import GrpcResponseWriter
from roost.infra.telemetry.tracing import enter_trace
from roost.relay.routes import CHAT, WARNING_HEADER, Route

PROTOCOL: Final = "grpc"
MAX_SESSION_CHARACTERS: Final = 256
# Fields of the translated request that an error may name, and their names in the proto.
_PROTO_FIELDS: Final = {"chat_template_kwargs": "reasoning.enabled", "reasoning_effort": "reasoning.effort"}

Context = aio.ServicerContext[object, object]


class OpenCall(NamedTuple):
    """A gRPC call in the form of an HTTP request, and the writer of its response."""

    http: HttpCall
    writer: GrpcResponseWriter
    context: Context

    def pass_on_warning(self, headers: RawHeaders) -> None:
        """Put a response's warning into the call's trailing metadata."""
        if warnings := tuple((WARNING_HEADER, value.decode("latin-1")) for name, value in headers if name == WARNING_HEADER.encode()):
            self.context.set_trailing_metadata(warnings)


class ApiCalls:
    """Sends translated requests to the backend. Their JSON may have `max_body_bytes`, as over HTTP."""

    def __init__(self, backend: Backend, generations: Generations, max_body_bytes: int) -> None:
        self.backend = backend
        self._generations = generations
        self._max_body_bytes = max_body_bytes

    @contextmanager
    def open(self, route: str, request: Request, context: Context, protocol: str = PROTOCOL) -> Iterator[OpenCall]:
        """Count a call's memory, give its errors their gRPC form, and write its one usage record under `route`."""
        headers = _headers_of(request.options, context)
        enter_trace(headers)
        request_id = request.options.request_id or request_id_of({"headers": headers})
        writer = GrpcResponseWriter(request.model, request_id, _alternatives_of(request))
        http = HttpCall("POST", route, headers, b"", request_id, protocol, on_event=writer.observe)
        if not request.options.background:
            http.server_priority = request.options.priority
        memory = self._generations.admission.request_memory.holding(REQUEST_MEMORY_FACTOR * request.ByteSize())
        try:
            with self._generations.reporter.recording_call(protocol, route, request_id), memory, translate_errors():
                yield OpenCall(http, writer, context)
        except ApiError as error:
            raise rpc_error_of(error, request.model) from None
        except InvalidField as error:
            if error.field in _PROTO_FIELDS and error.field not in request.extra_json:
                raise InvalidField(_PROTO_FIELDS[error.field], error.problem) from None
            raise

    async def send(self, call: OpenCall, route: Route, body: bytes) -> FullResponse:
        """Return the response to a request that is not streamed."""
        whole = await read_full_response(self.backend.send(call.http, route, self._checked(body)))
        call.pass_on_warning(whole.headers)
        return whole

    async def stream(self, call: OpenCall, route: Route, body: bytes) -> AsyncGenerator[wire.StreamEvent]:
        """Yield the events of a streamed chat or completion."""
        async with aclosing(self.backend.send(call.http, route, self._checked(body))) as reply:
            async for item in reply:
                if type(item) is bytes:
                    for event in call.writer.feed(item):
                        yield event
                elif isinstance(item, StreamStart):
                    call.pass_on_warning(item.headers)
                elif isinstance(item, FullResponse):
                    if item.status >= 400:
                        raise error_of(item)
                    yield call.writer.feed_whole(item)
        yield call.writer.finished(is_chat=route is CHAT)

    def _checked(self, body: bytes) -> bytes:
        if len(body) > self._max_body_bytes:
            raise InvalidField("request", f"takes {len(body)} bytes as JSON; at most {self._max_body_bytes} are allowed (--max-body-bytes)")
        return body


def _alternatives_of(request: Request) -> int | None:
    if isinstance(request, wire.ChatRequest | wire.CompleteRequest) and request.sampling.HasField("top_logprobs"):
        return request.sampling.top_logprobs
    return None


def _headers_of(options: wire.RequestOptions, context: Context) -> RawHeaders:
    """Return the call's options and deadline as HTTP headers, and then its metadata. Of two with one name, the first counts."""
    check_request_id(options.request_id)
    if not 0 <= options.priority < PRIORITIES:
        raise InvalidField("options.priority", f"must be 0-{PRIORITIES - 1} (got {options.priority})")
    if len(options.session) > MAX_SESSION_CHARACTERS or not options.session.isprintable():
        raise InvalidField("options.session", f"must have at most {MAX_SESSION_CHARACTERS} characters, all printable")
    headers: RawHeaders = []
    if options.session:
        headers.append((b"x-session-id", options.session.encode()))
    if options.background:
        headers.append((b"x-roost-priority", b"background"))
    elif options.priority:
        headers.append((b"x-roost-priority", b"%d" % options.priority))
    time_left_s: float | None = context.time_remaining()
    if time_left_s is not None and time_left_s < MAX_ADMISSION_S:
        headers.append((TIMEOUT_HEADER, b"%.3f" % max(MIN_TIMEOUT_S, time_left_s)))
    for name, value in context.invocation_metadata() or ():
        if isinstance(value, str):
            headers.append((name.encode(), value.encode("latin-1", "replace")))
    return headers
