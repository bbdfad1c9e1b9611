"""Identify each HTTP caller and check its role, and abort running requests if their token is revoked or the gateway stops."""

import asyncio
from collections.abc import Awaitable
from typing import Final

from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from roost.cluster.errors import NotAllowed, NotIdentified, RoostError
from roost.gateway.api.application import HEALTH_PATHS
from roost.gateway.http.call import header, request_id_of
from roost.gateway.http.errors import api_error_of, style_of
from roost.gateway.http.origins import AllowedOrigins
from roost.gateway.http.server import CERTIFICATE_NAMES
from roost.gateway.requests.open_requests import OpenRequest, OpenRequests
from roost.service.auth.callers import Caller, caller, certified_caller, parse_bearer_token
from roost.service.auth.guard import AccessConfig
from roost.service.auth.roles import roles_for
from roost.service.auth.tokens import PREFIX
from roost.service.process.addresses import join
from roost.service.telemetry.logs import get_logger

EQUIVALENT_RPC: Final = "/roost.api.v1.Inference/Chat"  # the roles that may call it may use the whole HTTP API
OPEN_PATHS: Final = frozenset(HEALTH_PATHS)  # probes have no credentials
STREAM_TYPES: Final = ("text/event-stream", "application/x-ndjson")
TOKEN_POLL_S: Final = 1.0
MAX_LOGGED_CHARACTERS: Final = 200  # of a value that the client chose


class HttpAuthenticator:
    """Apply the gateway's API keys, `--tokens` and `--tls-authority` to HTTP requests. Any one credential is enough."""

    def __init__(self, access: AccessConfig) -> None:
        """Load the bearer tokens file, if one is configured. Raises CannotStart if it cannot be read."""
        self._access = access
        self._tokens = access.known_tokens()
        self.needs_credential = access.authenticates

    def identify(self, scope: Scope) -> tuple[Caller | None, str]:
        """Authenticate an HTTP request, and return (caller, Authorization header). Raises NotIdentified or NotAllowed.

        The caller is None if none is needed or given. The header is "" unless a bearer token identified the caller.
        """
        if self._tokens is not None and (authorization := authorization_of(scope)):
            if (found := self._tokens.caller(authorization)) is not None:
                return _authorized(found), authorization
            # OpenAI's SDKs always send an API key, so a certificate holder may send a placeholder. A revoked token is no placeholder.
            if PREFIX in authorization and self._access.is_checked(authorization) and parse_bearer_token(authorization).startswith(PREFIX):
                raise NotIdentified
        if not self.needs_credential:
            return None, ""
        names: tuple[bytes, ...] | None = scope.get(CERTIFICATE_NAMES)
        if names is None:
            raise NotIdentified
        return _authorized(certified_caller(names, self._access.trust_domain)), ""

    def check_token(self, authorization: str) -> None:
        """Raise NotIdentified if the token has been revoked, NotAllowed if its role may no longer run requests."""
        found = None if self._tokens is None else self._tokens.caller(authorization)
        if found is None:
            raise NotIdentified
        _authorized(found)


def authorization_of(scope: Scope) -> str:
    """Return the request's token as an Authorization value. Anthropic's clients send it in X-Api-Key."""
    authorization, key = header(scope, b"authorization"), header(scope, b"x-api-key")
    return f"Bearer {key}" if key and not parse_bearer_token(authorization).startswith(PREFIX) else authorization


def _authorized(caller: Caller) -> Caller:
    if caller.role not in roles_for(EQUIVALENT_RPC):
        raise NotAllowed(str(caller), "run requests")
    return caller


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
