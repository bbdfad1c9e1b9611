"""Run an HTTP request: forward it to a worker, and turn what comes back into one reply, across failovers."""

import time
from collections.abc import Callable, Iterable
from contextlib import aclosing, suppress
from dataclasses import replace
from typing import Final

import grpc

from roost.cluster.errors import InvalidField, RoostError
from roost.cluster.model_spec import may_have_http_server
from roost.cluster.names import PRIORITIES, check_model_name
from roost.flow.stream_events import Completed, Phase, Progress
from roost.gateway.forwarding.choices import Choices
from roost.gateway.forwarding.failover import RequestSummary, RerunNeeded, StreamComplete, StreamFailover, summarize_form, summarize_json
from roost.gateway.forwarding.joining import as_stream, joined
from roost.gateway.forwarding.service_tier import with_flex_tier
from roost.gateway.http.call import (
    BODY_COPIES,
    CATCHING_UP,
    EVENT_STREAM,
    HEARTBEAT_S,
    MIN_OVERLONG_BYTES,
    OVERLONG_QUIET_S,
    QUIET_HEARTBEATS,
    FullResponse,
    HttpCall,
    RawHeaders,
    Reply,
    StreamStart,
    keepalive_comment,
    may_be_overlong,
    stream_headers,
    time_left_s,
    worker_headers,
)
from roost.gateway.http.errors import CONTEXT_EXCEEDED, ApiError, api_error_of_response
from roost.gateway.models.directory import ModelDirectory
from roost.gateway.models.expiry import ModelExpirer
from roost.gateway.requests.generations import Generations
from roost.gateway.requests.request import GatewayEvent, GatewayRequest
from roost.gateway.router.messages import Forward, RouteOptions, Scheduled
from roost.infra.errors import status_of
from roost.relay.json_fields import split_object, value_of
from roost.relay.routes import (
    CHOICE_ROUTES,
    EMBEDDINGS,
    MISSING_ROUTE_STATUSES,
    PRIVATE_REQUEST_HEADERS,
    TEXT_ROUTES,
    HttpChunk,
    HttpRequest,
    ModelIn,
    Route,
    is_translated,
    model_in_path,
    scheduled_priority,
)
from roost.relay.sse import DONE
from roost.relay.stream_rules import continues_at_stop_strings

FORWARDED_HEADERS: Final = ("accept", "anthropic-beta", "anthropic-version", "inference-header-content-length", "openai-beta")
_REPLACED_IN_STREAMS: Final = (b"cache-control", b"content-type", b"x-accel-buffering")


class RouteUnsupported(ApiError):
    """The request's URL path needs an HTTP model server, but the model has none."""

    def __init__(self, model: str, path: str) -> None:
        fix = "it needs the llama-server, command or openai engine"
        super().__init__(400, "invalid_request_error", "unsupported_route", f"{model} does not support {path}: {fix}", "model")


def is_route_missing(error: ApiError | InvalidField) -> bool:
    """Return whether `Backend.send` failed because the model's server lacks the route, or the worker does not forward it for the model."""
    if isinstance(error, InvalidField):
        return error.field == "model"
    return isinstance(error, RouteUnsupported) or error.status in MISSING_ROUTE_STATUSES


def may_accept_translation(error: ApiError | InvalidField) -> bool:
    """Return whether a model server rejected a request for its form, so that it may accept the same request as a chat completion."""
    return isinstance(error, ApiError) and error.status in (400, 422) and error.code != CONTEXT_EXCEEDED


class Backend:
    """Runs the gateway's HTTP requests on workers. `extra_headers` names additional client headers to forward to model servers."""

    def __init__(self, generations: Generations, models: ModelDirectory, expirer: ModelExpirer, extra_headers: Iterable[str] = ()) -> None:
        self.models = models
        self.expirer = expirer
        self.visible_models = generations.model_limits.models
        self._generations = generations
        self._headers = frozenset(name.encode() for name in {*FORWARDED_HEADERS, *extra_headers} - PRIVATE_REQUEST_HEADERS)

    async def may_forward(self, body: bytes) -> bool:
        """Return whether the request's JSON body names a model that is served by an HTTP server.

        The gateway forwards requests for unknown URL paths only to such models.
        """
        try:
            engine = await self.models.engine_of(summarize_json(Route(""), body).model)
        except InvalidField:
            return False
        return bool(engine) and may_have_http_server(engine)

    async def send(self, call: HttpCall, route: Route, body: bytes | None = None, path: str = "", *, is_joined: bool = False) -> Reply:  # noqa: C901, PLR0912
        """Run an HTTP request on a worker and yield the reply.

        A streamed reply is yielded as complete server-sent events and comments. An error from the model server is yielded as a single
        response with the server's status.

        `body` overrides the request's body. `path` overrides the URL path, and has `{model}` in place of the model name. With
        `is_joined`, the caller joins the stream. Raises RoostError and ApiError, including RouteUnsupported.
        """
        summary = await self._summarize(call, route, call.body if body is None else body, path, is_joined=is_joined)
        engine = await self.models.engine_of(summary.model)
        if summary.has_long_stop and not continues_at_stop_strings(engine):
            summary.can_continue = False
        has_server = may_have_http_server(engine)
        if not (has_server or route in TEXT_ROUTES or route is EMBEDDINGS):  # a worker says why the model has no embeddings
            raise RouteUnsupported(summary.model, route.path)
        is_background = summary.is_background or self._generations.admission.is_background_caller()
        streamed = as_stream(route, summary) if is_background else None
        if streamed is not None and continues_at_stop_strings(engine) and not self.models.adds_stop(summary.model):
            yield await joined(route, lambda: self.send(call, route, streamed, path, is_joined=True))
            return
        if not has_server and (choices := _several_choices(call, route, summary)) is not None:
            async with aclosing(self._send_each(call, route, summary, choices)) as items:
                async for item in items:
                    yield item
            return
        reply = _ForwardedReply(route, summary, time.monotonic, lambda: not is_background and self._may_stay_quiet(call, summary))
        try:
            while True:  # inlined, because another generator would add cost per token
                with suppress(RerunNeeded):
                    request = self._request(call, route, path or route.path, summary, reply.failover)
                    async with aclosing(self._generations.run(request)) as events:
                        async for event in events:
                            if call.on_event is not None and not isinstance(event, HttpChunk):
                                call.on_event(event)
                                yield b""
                            if part := reply.accept(event):
                                if not reply.has_started:
                                    yield reply.start(event, part)
                                yield part
                    break
        except StreamComplete as complete:
            if complete.lacks_done:
                yield DONE
        except RoostError as error:
            if status_of(error) is not grpc.StatusCode.UNIMPLEMENTED:
                raise
            if (choices := _several_choices(call, route, summary)) is None:
                if route in TEXT_ROUTES:
                    raise
                raise RouteUnsupported(summary.model, route.path) from error
            async with aclosing(self._send_each(call, route, summary, choices)) as items:
                async for item in items:
                    if not (reply.has_started and type(item) is StreamStart):  # keep-alive comments may have started the stream
                        yield item
        else:
            if (last := reply.end()) is not None:
                yield last

    async def _summarize(self, call: HttpCall, route: Route, body: bytes, path: str, *, is_joined: bool) -> RequestSummary:
        try:
            summary = _summarize(call, route, body, path)
            summary.has_deadline = time_left_s(call, is_stream=summary.is_stream and not is_joined) is not None
            summary.is_joined = is_joined
        except RoostError as error:
            self._generations.reporter.log_rejection(call.protocol, call.request_id, error)
            raise
        if not self.models.has_name(summary.model):
            summary.model = await self.models.spelled(summary.model)
        call.answering_model = self.models.answering_model(summary.model)
        return summary

    async def _send_each(self, call: HttpCall, route: Route, summary: RequestSummary, choices: Choices) -> Reply:
        """Run each choice as a request of its own. All must come from the same model of a group."""
        model = await self.models.choose(
            summary.model, call.request_id, Forward(HttpRequest(route.path, summary.body), summary.prompt_start)
        )
        with self._generations.admission.request_memory.holding(BODY_COPIES * choices.n * len(summary.body)):
            replies = []
            for index, (prompt_index, body) in enumerate(choices.bodies(model)):
                request_id = f"{call.request_id}-{index}" if index else call.request_id
                replies.append(self.send(replace(call, request_id=request_id, prompt_index=prompt_index), route, body))
            async with aclosing(choices.merged(replies)) as items:
                async for item in items:
                    yield item

    def _may_stay_quiet(self, call: HttpCall, summary: RequestSummary) -> bool:
        """Return whether a waiting request looks overlong, and can do without keep-alives for now."""
        is_early = time.monotonic() < call.received_at + OVERLONG_QUIET_S
        return (
            is_early and len(summary.body) > MIN_OVERLONG_BYTES and may_be_overlong(summary.body, self.models.context_tokens(summary.model))
        )

    def _request(self, call: HttpCall, route: Route, path: str, summary: RequestSummary, failover: StreamFailover) -> GatewayRequest:
        content_type = "application/json" if route.model_in is ModelIn.JSON else call.header(b"content-type") or "application/json"
        headers = [(name.decode(), value.decode("latin-1")) for name, value in call.headers if name in self._headers]
        http = HttpRequest(
            path,
            summary.body,
            (("content-type", content_type), *headers),
            route.method,
            summary.is_stream,
            failover.can_continue,
            summary.is_deterministic,
            call.has_generate_defaults,
            call.server_priority,
        )
        options = RouteOptions(
            priority=scheduled_priority(summary.priority), max_tokens=summary.max_tokens, background=summary.is_background
        )
        if call.reports_acceptance:
            options["reports_acceptance"] = True
        if summary.has_deadline:
            options["timeout_s"] = time_left_s(call, is_stream=summary.is_stream and not summary.is_joined)
        forward = Forward(http, summary.prompt_start, failover.sent_text, summary.session or _session_of(call))
        return GatewayRequest(
            call.protocol,
            summary.model,
            forward,
            call.request_id,
            options,
            summary.user,
            has_fallback=call.has_fallback or _may_split(call, route, summary) or is_translated(route.path),
            prompt_index=call.prompt_index,
            is_joined=summary.is_joined,
        )


def _may_split(call: HttpCall, route: Route, summary: RequestSummary) -> bool:
    """Return whether a request's choices could be merged again. Splitting a choice once more would get around MAX_CHOICES."""
    return call.prompt_index is None and route in (CHOICE_ROUTES if summary.is_stream else TEXT_ROUTES)


def _several_choices(call: HttpCall, route: Route, summary: RequestSummary) -> Choices | None:
    """Return the choices into which a request can be split, or None. Raises InvalidField."""
    if not _may_split(call, route, summary):
        return None
    choices = Choices(route, summary.body)
    return None if choices.is_one else choices


def _session_of(call: HttpCall) -> str:
    """Return the name that a request's headers give its conversation, or "". Each of Claude Code's subagents has its own."""
    if named := call.header(b"x-session-id"):
        return named
    session = call.header(b"x-claude-code-session-id")
    if not session:
        return ""
    agent = call.header(b"x-claude-code-agent-id") or ""
    return f"{session} {agent}"


class _ForwardedReply:
    """Turns the events of a forwarded request into its HTTP reply, across failovers. No IO."""

    def __init__(self, route: Route, summary: RequestSummary, clock: Callable[[], float], may_stay_quiet: Callable[[], bool]) -> None:
        self._clock = clock
        self._may_stay_quiet = may_stay_quiet
        self.failover = StreamFailover(route.stream, can_continue=summary.can_continue)
        self.has_started = False
        self._summary = summary
        self._is_flex = summary.is_background and route in TEXT_ROUTES
        self._heartbeats = 0
        self._next_comment_at: float | None = None  # while a rerun repeats what the client has
        self._chosen = ""
        self._routing: RawHeaders = []
        self._whole: FullResponse | None = None

    def accept(self, event: GatewayEvent) -> bytes:
        """Return the bytes to stream for this event, if any. Raises RerunNeeded or ApiError like `StreamFailover`."""
        if type(event) is HttpChunk:
            if event.is_stream:
                self._heartbeats = 0
                if self._chosen:  # a rerun must stay on the group's model that has begun the response
                    self._summary.model = self._chosen
                events = self.failover.accept(event)
                if not events:
                    return self._while_catching_up()
                self._next_comment_at = None
                return with_flex_tier(events, is_stream=True) if self._is_flex else events
            if event.status:
                body = with_flex_tier(event.body, is_stream=False) if self._is_flex and event.status == 200 else event.body
                self._whole = FullResponse(event.status, _encoded(event) + self._routing, [body])
            elif self._whole is not None:
                self._whole.parts.append(event.body)
        elif type(event) is Scheduled:
            self._whole, self._routing, self._chosen = None, worker_headers(event.decision), event.decision.model
        elif type(event) is Progress and self._summary.is_stream and not self._summary.is_joined:
            return self._while_waiting(event)
        elif type(event) is Completed and self._whole is None:
            self.failover.check_complete()
        return b""

    def _while_waiting(self, progress: Progress) -> bytes:
        """Return a keep-alive comment, unless it would take the status from an error that the model's server will probably give."""
        self._heartbeats += 1
        is_unsent = progress.phase in (Phase.QUEUED, Phase.LOADING) and not self.has_started
        if is_unsent and self._may_stay_quiet():
            self._heartbeats = 0
        return keepalive_comment(progress, self._summary.model, self._heartbeats)

    def _while_catching_up(self) -> bytes:
        """Return a keep-alive comment if one is due. A worker that generates sends no heartbeats."""
        now = self._clock()
        if self._next_comment_at is None:
            self._next_comment_at = now + QUIET_HEARTBEATS * HEARTBEAT_S
        if now < self._next_comment_at or self._summary.is_joined:
            return b""
        self._next_comment_at = now + HEARTBEAT_S
        return CATCHING_UP

    def start(self, event: GatewayEvent, first_part: bytes) -> StreamStart:
        """Return the headers of a stream that begins with `first_part`, which came from `event`."""
        self.has_started = True
        upstream = _encoded(event) if type(event) is HttpChunk else []
        kept = [one for one in upstream if one[0] not in _REPLACED_IN_STREAMS]
        return StreamStart([EVENT_STREAM, *kept, *stream_headers(self._routing, first_part)])

    def end(self) -> FullResponse | StreamStart | None:
        """Return what remains to be sent after the last event. Raises ApiError for a whole response that came after a stream's start."""
        if not self.has_started:
            return self._whole or StreamStart([EVENT_STREAM, *self._routing])  # a stream without events
        if self._whole is not None:
            raise api_error_of_response(self._whole.status, self._whole.body)
        return None


def _summarize(call: HttpCall, route: Route, body: bytes, path: str) -> RequestSummary:
    if route.model_in is ModelIn.JSON:
        summary = summarize_json(route, body, has_default_limit=call.has_generate_defaults)
    elif route.model_in is ModelIn.FORM:
        summary = summarize_form(body, call.header(b"content-type"))
    else:
        summary = RequestSummary(check_model_name(model_in_path(call.path, path)), body)
    if body is not call.body and b'"flex"' in call.body:  # a translation may have dropped the field
        with suppress(InvalidField):
            summary.is_background |= value_of(split_object(call.body), "service_tier", str) == "flex"
    if (priority := call.header(b"x-roost-priority")).lower() == "background":
        summary.is_background = True
    elif priority:
        if not priority.isdecimal() or int(priority[:4]) >= PRIORITIES:
            raise InvalidField("x-roost-priority", f"must be 0-9, or background (got {priority[:20]!r})")
        summary.priority = int(priority[:4])
    return summary


def _encoded(chunk: HttpChunk) -> RawHeaders:
    return [(name.encode("latin-1"), value.encode("latin-1")) for name, value in chunk.headers]
