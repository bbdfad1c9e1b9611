"""Run an HTTP request: forward it to the model's HTTP server or, if the model has none, use the worker's `Generate` RPC."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import aclosing
from typing import Final

import grpc

from roost.client import Completed, Progress, Scheduled
from roost.client.forwarding import Forward
from roost.client.requests import GenerateOptions
from roost.cluster.errors import InvalidField, RoostError
from roost.cluster.model_spec import LLAMA_SERVER, may_have_http_server
from roost.cluster.names import PRIORITIES, check_model_name
from roost.gateway.builtin.run import BUILTIN_ROUTES, run_builtin
from roost.gateway.forwarding.failover import RerunNeeded, StreamComplete, StreamFailover
from roost.gateway.forwarding.model_directory import ModelDirectory
from roost.gateway.forwarding.summary import RequestSummary, summarize_form, summarize_json
from roost.gateway.generations import GatewayRequest, Generations
from roost.gateway.http.call import EVENT_STREAM, FullResponse, HttpCall, RawHeaders, Reply, StreamStart
from roost.gateway.http.deadlines import time_left_s
from roost.gateway.http.errors import CONTEXT_EXCEEDED, ApiError, api_error_of_response
from roost.gateway.http.keepalive import keepalive_comment, stream_headers, worker_headers
from roost.relay.messages import PRIVATE_REQUEST_HEADERS, HttpChunk, HttpRequest
from roost.relay.priority import scheduled_priority
from roost.relay.routes import ModelIn, Route, model_in_path
from roost.relay.sse import DONE
from roost.relay.stream_rules import continues_at_stop_strings
from roost.service.errors import status_of

FORWARDED_HEADERS: Final = ("accept", "anthropic-beta", "anthropic-version", "inference-header-content-length", "openai-beta")
_REPLACED_IN_STREAMS: Final = (b"cache-control", b"content-type", b"x-accel-buffering")


class RouteUnsupported(ApiError):
    """The request's URL path needs an HTTP model server, but the model has none or its worker is too old to forward HTTP."""

    def __init__(self, model: str, path: str) -> None:
        fix = "it needs the llama-server, command or openai engine, on a worker of this release"
        super().__init__(400, "invalid_request_error", "unsupported_route", f"{model} does not support {path}: {fix}", "model")


def is_route_missing(error: ApiError | InvalidField) -> bool:
    """Return whether `Backend.send` failed because the model's server lacks the route, or the worker does not forward it for the model."""
    if isinstance(error, InvalidField):
        return error.field == "model"
    return isinstance(error, RouteUnsupported) or error.status in (404, 405, 501)


def may_accept_translation(error: ApiError | InvalidField) -> bool:
    """Return whether a model server rejected a request for its form, so that it may accept the same request as a chat completion."""
    return isinstance(error, ApiError) and error.status in (400, 422) and error.code != CONTEXT_EXCEEDED


class Backend:
    """Runs the gateway's HTTP requests on workers. `extra_headers` names additional client headers to forward to model servers."""

    def __init__(self, generations: Generations, models: ModelDirectory, extra_headers: Iterable[str] = ()) -> None:
        self.models = models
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

    async def send(self, call: HttpCall, route: Route, body: bytes | None = None, path: str = "") -> Reply:  # noqa: C901
        """Run an HTTP request on a worker and yield the reply.

        A streamed reply is yielded as complete server-sent events and comments. An error from the model server is yielded as a single
        response with the server's status.

        `body` overrides the request's body. `path` overrides the URL path, and has `{model}` in place of the model name. Raises RoostError
        and ApiError, including RouteUnsupported.
        """
        try:
            summary = _summarize(call, route, call.body if body is None else body, path)
            summary.has_deadline = time_left_s(call, is_stream=summary.is_stream) is not None
        except RoostError as error:
            self._generations.log_rejection(call.protocol, call.request_id, error)
            raise
        has_started = False
        if summary.can_continue and summary.has_long_stop:
            summary.can_continue = continues_at_stop_strings(await self.models.engine_of(summary.model))
        # llama.cpp returns a completion's logprobs in the format of chats, which OpenAI's SDKs do not read.
        needs_generate = summary.has_logprobs and await self.models.engine_of(summary.model) == LLAMA_SERVER
        if not needs_generate and await self.models.may_forward(summary.model, has_fallback=route in BUILTIN_ROUTES):
            try:
                async with aclosing(self._forward(call, route, path or route.path, summary)) as reply:
                    async for item in reply:
                        has_started = True
                        yield item
            except RoostError as error:
                if status_of(error) is not grpc.StatusCode.UNIMPLEMENTED:
                    raise
                if route in BUILTIN_ROUTES and not summary.has_choices:  # too many choices say nothing about the model's other requests
                    self.models.record_forward_failure(summary.model)
            else:
                return
        if route not in BUILTIN_ROUTES:
            raise RouteUnsupported(summary.model, route.path)
        async with aclosing(run_builtin(self._generations, call, route, summary)) as reply:
            async for item in reply:
                if not (has_started and type(item) is StreamStart):  # keep-alive comments may have started the stream
                    yield item

    async def _forward(self, call: HttpCall, route: Route, path: str, summary: RequestSummary) -> Reply:  # noqa: C901, PLR0912
        """Forward the request to a worker and yield the reply, with failover. Kept as one generator: nesting would add cost per token."""
        failover = StreamFailover(route.stream, can_continue=summary.can_continue)
        has_started, heartbeats, routing = False, 0, RawHeaders()
        whole: FullResponse | None = None
        while True:
            try:
                async with aclosing(self._generations.run(self._request(call, route, path, summary, failover))) as events:
                    async for event in events:
                        part = b""
                        if type(event) is HttpChunk:
                            if event.is_stream:
                                heartbeats, part = 0, failover.accept(event)
                            elif event.status:
                                whole = FullResponse(event.status, _encoded(event) + routing, [event.body])
                            elif whole is not None:
                                whole.parts.append(event.body)
                        elif type(event) is Scheduled:
                            whole, routing = None, worker_headers(event.decision)
                        elif type(event) is Progress and summary.is_stream:
                            heartbeats += 1
                            part = keepalive_comment(event, summary.model, heartbeats)
                        elif type(event) is Completed and whole is None:
                            failover.check_complete()
                        if part and not has_started:
                            has_started = True
                            upstream = _encoded(event) if type(event) is HttpChunk else []
                            kept = [one for one in upstream if one[0] not in _REPLACED_IN_STREAMS]
                            yield StreamStart([EVENT_STREAM, *kept, *stream_headers(routing, part)])
                        if part:
                            yield part
            except RerunNeeded:
                continue
            except StreamComplete as complete:
                if complete.lacks_done:
                    yield DONE
                return
            break
        if whole is not None and has_started:
            raise api_error_of_response(whole.status, whole.body)
        if whole is not None:
            yield whole
        elif not has_started:  # a stream without events
            yield StreamStart([EVENT_STREAM, *routing])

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
        )
        options = GenerateOptions(priority=scheduled_priority(summary.priority), max_tokens=summary.max_tokens)
        if summary.has_deadline:
            options["timeout_s"] = time_left_s(call, is_stream=summary.is_stream)
        forward = Forward(http, summary.prompt_start, failover.sent_text)
        return GatewayRequest(
            call.protocol, summary.model, forward, call.request_id, options, summary.user, has_fallback=route in BUILTIN_ROUTES
        )


def _summarize(call: HttpCall, route: Route, body: bytes, path: str) -> RequestSummary:
    if route.model_in is ModelIn.JSON:
        summary = summarize_json(route, body)
    elif route.model_in is ModelIn.FORM:
        summary = summarize_form(body, call.header(b"content-type"))
    else:
        summary = RequestSummary(check_model_name(model_in_path(call.path, path)), body)
    if priority := call.header(b"x-roost-priority"):
        if not priority.isdecimal() or int(priority[:4]) >= PRIORITIES:
            raise InvalidField("x-roost-priority", f"must be 0-9 (got {priority[:20]!r})")
        summary.priority = int(priority[:4])
    return summary


def _encoded(chunk: HttpChunk) -> RawHeaders:
    return [(name.encode("latin-1"), value.encode("latin-1")) for name, value in chunk.headers]
