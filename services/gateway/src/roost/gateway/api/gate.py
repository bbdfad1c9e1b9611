"""Check access for incoming HTTP requests, and abort running requests if their bearer token is revoked or the gateway stops."""

import asyncio
from collections.abc import Awaitable
from typing import Final

from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from roost.cluster.errors import NotAllowed, NotIdentified, RoostError
from roost.gateway.api.application import HEALTH_PATHS
from roost.gateway.http.authentication import HttpAuthenticator, authorization_of
from roost.gateway.http.errors import api_error_of, style_of
from roost.gateway.http.origins import AllowedOrigins
from roost.gateway.http.request_ids import header, request_id_of
from roost.gateway.requests.open_requests import OpenRequest, OpenRequests
from roost.service.auth.callers import caller, parse_bearer_token
from roost.service.process.addresses import join
from roost.service.telemetry.logs import get_logger

OPEN_PATHS: Final = frozenset(HEALTH_PATHS)  # probes have no credentials
STREAM_TYPES: Final = ("text/event-stream", "application/x-ndjson")
TOKEN_POLL_S: Final = 1.0
MAX_LOGGED_CHARACTERS: Final = 200  # of a value that the client chose


class HttpGate:
    """ASGI middleware: checks the origin, authenticates the caller, and runs the request so that shutdown or revocation can abort it."""

    def __init__(self, application: ASGIApp, origins: AllowedOrigins, authenticator: HttpAuthenticator, requests: OpenRequests) -> None:
        self._application = application
        self._origins = origins
        self._authenticator = authenticator
        self._requests = requests
        self._authorizations: dict[OpenRequest, str] = {}  # of the open requests that a token admitted

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http" or (scope["path"] in OPEN_PATHS and not header(scope, b"origin")):
            await self._application(scope, receive, send)
            return
        response = _ResponseProgress(send)
        try:
            self._origins.check(scope, needs_credential=self._authenticator.needs_credential)
            if scope["path"] in OPEN_PATHS:
                await self._application(scope, receive, send)
                return
            identity, authorization = self._authenticator.identify(scope)
            async with self._requests.track() as request:
                context_token = caller.set(identity)
                if authorization:
                    self._authorizations[request] = authorization
                try:
                    await self._application(scope, receive, response.send)
                finally:
                    self._authorizations.pop(request, None)
                    caller.reset(context_token)
        except RoostError as error:
            if isinstance(error, NotIdentified | NotAllowed):
                _log_rejection(scope, error)
            await response.fail(scope, receive, error)

    async def watch_tokens(self) -> None:
        """Every TOKEN_POLL_S, abort the running requests whose bearer token has been revoked. Runs until cancelled."""
        while True:
            await asyncio.sleep(TOKEN_POLL_S)
            for request, authorization in self._authorizations.items():
                try:
                    self._authenticator.check_token(authorization)
                except (NotIdentified, NotAllowed) as error:
                    request.interrupt(error)


class _ResponseProgress:
    """Record how much of a response was sent, which decides how an error can still be reported."""

    def __init__(self, send: Send) -> None:
        self._send = send
        self._has_started = False
        self._is_open_stream = False

    def send(self, message: Message) -> Awaitable[None]:
        """Send an ASGI message, and record whether the response has started and is an open stream."""
        return self._send(message) if message.get("more_body") else self._send_and_record(message)  # fast path for tokens

    async def _send_and_record(self, message: Message) -> None:
        await self._send(message)
        self._has_started = True
        self._is_open_stream = header(message, b"content-type").startswith(STREAM_TYPES) if "headers" in message else False

    async def fail(self, scope: Scope, receive: Receive, error: RoostError) -> None:
        """Send the error as the response, or as the last event of a stream that has started."""
        api_error = api_error_of(error)
        if self._is_open_stream:
            await self._send({"type": "http.response.body", "body": style_of(scope["path"]).event(api_error)})
        elif not self._has_started:
            headers = {"x-request-id": request_id_of(scope), **{name.decode(): value.decode() for name, value in api_error.headers()}}
            await Response(style_of(scope["path"]).body(api_error), api_error.status, headers, "application/json")(
                scope, receive, self._send
            )


def _log_rejection(scope: Scope, error: NotIdentified | NotAllowed) -> None:
    """Log a denied HTTP request with the same fields as a denied gRPC call. The token and the query string are never logged."""
    unidentified = "unknown token" if parse_bearer_token(authorization_of(scope)) else "nobody"
    get_logger().warning(
        "call_refused",
        method=f"{scope['method']} {scope['path']}"[:MAX_LOGGED_CHARACTERS],
        caller=error.caller if isinstance(error, NotAllowed) else unidentified,
        peer=join(*scope["client"]) if scope.get("client") else "unknown",
        status=api_error_of(error).status,
    )
