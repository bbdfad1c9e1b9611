"""Identify each HTTP caller, check its role, and map its request to a handler. A revoked token or a stop aborts the request."""

import asyncio
import json
import re
from collections.abc import Awaitable, Mapping, Sequence
from contextlib import aclosing
from functools import partial
from itertools import starmap
from typing import Final
from urllib.parse import parse_qsl

from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from roost.client import ModelSnapshot
from roost.cluster.errors import InvalidField, NotAllowed, NotIdentified, RoostError, UnknownModel
from roost.cluster.models.listing import listed, shown_names
from roost.cluster.names import nearest_names
from roost.console.admin_relay import AdminCall, Respond
from roost.gateway.api.endpoint import HttpEndpoint
from roost.gateway.backend import Backend
from roost.gateway.http.call import JSON, FullResponse, Handler, HttpCall, Reply, header, list_response, request_id_of
from roost.gateway.http.errors import ApiError, api_error_of, style_of
from roost.gateway.http.origins import AllowedOrigins
from roost.gateway.http.server import CERTIFICATE_NAMES
from roost.gateway.peers.responses import SharedResponses
from roost.gateway.requests.admission import OpenRequest, OpenRequests
from roost.gateway.requests.generations import Generations
from roost.gateway.translation.anthropic import anthropic_handlers
from roost.gateway.translation.ollama import ollama_handlers
from roost.gateway.translation.ollama_management import ModelManager, management_handlers
from roost.gateway.translation.responses import responses_handlers
from roost.infra.auth.callers import Caller, caller, certified_caller, parse_bearer_token
from roost.infra.auth.guard import AccessConfig
from roost.infra.auth.roles import roles_for
from roost.infra.auth.tokens import PREFIX
from roost.infra.process.addresses import join
from roost.infra.telemetry.logs import get_logger
from roost.infra.telemetry.tracing import enter_trace
from roost.relay.routes import ROUTES, Route, find_route

HEALTH_PATHS: Final = ("/", "/health", "/healthz", "/v2/health/live", "/v2/health/ready")
ADMIN_PATH: Final = "/admin/v1/"
_MODEL_PATH: Final = "/v1/models/"
_V1_PREFIX: Final = re.compile(r"/*(?:v1/+)*")
_METHODS: Final = ("GET", "HEAD", "POST", "DELETE")
EQUIVALENT_RPC: Final = "/roost.api.v1.Inference/Chat"  # the roles that may call it may use the whole HTTP API
OPEN_PATHS: Final = frozenset(HEALTH_PATHS)  # probes have no credentials
STREAM_TYPES: Final = ("text/event-stream", "application/x-ndjson")
TOKEN_POLL_S: Final = 1.0
MAX_LOGGED_CHARACTERS: Final = 200  # of a value that the client chose


class HttpApplication:
    """The gateway's ASGI application. A path's API-specific handler (such as Anthropic's) takes precedence over plain forwarding."""

    def __init__(
        self,
        backend: Backend,
        generations: Generations,
        responses: SharedResponses,
        *,
        max_body_bytes: int,
        manager: ModelManager,
        admin: Respond | None = None,
    ) -> None:
        self._admin = admin
        self._backend = backend
        self._generations = generations
        self._endpoint = HttpEndpoint(generations, max_body_bytes)
        self._handlers: Mapping[tuple[str, str], Handler] = {
            **{(route.method, route.path): partial(backend.send, route=route) for route in ROUTES if "{" not in route.path},
            **{("GET", path): self._health for path in HEALTH_PATHS},
            ("GET", "/v1/models"): self._models,
            ("GET", _MODEL_PATH): self._models,
            ("GET", "/props"): self._props,
            **anthropic_handlers(backend),
            **ollama_handlers(backend),
            **management_handlers(backend, manager),
            **responses_handlers(backend, responses, generations.admission.request_memory),
        }
        self._prefixes = [
            path for _, path in self._handlers if path != "/" and path.endswith("/")
        ]  # each matches any suffix, such as an ID

    def __call__(self, scope: Scope, receive: Receive, send: Send) -> Awaitable[None]:  # not a coroutine, which every token would pass
        handler = self._handlers.get((scope["method"], scope["path"]))
        if handler is None and self._admin is not None and scope["path"].startswith(ADMIN_PATH):
            handler = partial(_manage, self._admin)
        elif handler is None:
            scope["path"] = self._canonical(scope["path"])
            handler = self._find(scope["method"], scope["path"]) or self._unlisted
        enter_trace(scope["headers"])
        return self._endpoint.serve(handler, style_of(scope["path"]), scope, receive, send)

    def _find(self, method: str, path: str) -> Handler | None:
        method = "GET" if method == "HEAD" else method
        known = next((prefix for prefix in self._prefixes if path.startswith(prefix)), path)
        if (handler := self._handlers.get((method, path)) or self._handlers.get((method, known))) is not None:
            return handler
        found = find_route(method, path)
        return None if found is None else partial(self._backend.send, route=found[0], path=found[1])

    def _methods(self, path: str) -> list[str]:
        return [method for method in _METHODS if self._find(method, path)]

    def _canonical(self, path: str) -> str:
        """Normalize a URL path to a known route, tolerating extra slashes and a missing or extra /v1 prefix."""
        under_v1 = "/v1/" + _V1_PREFIX.sub("", path, count=1)
        spellings = (path.rstrip("/") or "/", under_v1.rstrip("/"), under_v1[3:].rstrip("/"))
        return next((spelling for spelling in spellings if self._methods(spelling)), path)

    async def _unlisted(self, call: HttpCall) -> Reply:
        """Handle an unknown URL path: forward the request if its model's config lists the path in `options.routes`, else reject it."""
        if allowed := ", ".join(self._methods(call.path)):
            error = ApiError(405, "invalid_request_error", "unknown_url", f"{call.path} accepts {allowed}, not {call.method}")
            yield FullResponse(405, [JSON, (b"allow", allowed.encode())], [style_of(call.path).body(error)])
            return
        paths = ", ".join(sorted({path for _, path in self._handlers if path not in HEALTH_PATHS and path not in self._prefixes}))
        unknown = ApiError(404, "invalid_request_error", "unknown_url", f"unknown path; see options.routes, or use one of: {paths}")
        if call.method != "POST" or not await self._backend.may_forward(call.body):
            raise unknown
        try:
            async with aclosing(self._backend.send(call, Route(call.path))) as reply:
                async for item in reply:
                    yield item
        except InvalidField as error:
            if error.field != "path":
                raise
            raise unknown from None

    async def _health(self, _: HttpCall) -> Reply:
        """Report 503 while the gateway stops, so that a load balancer sends no more requests."""
        yield _json({"status": "stopping"}, 503) if self._generations.admission.is_stopping else _json({"status": "ok"})

    async def _models(self, call: HttpCall) -> Reply:
        """Serve /v1/models: list all models or describe one."""
        name, visible = call.path[len(_MODEL_PATH) :], await self._backend.visible_models()
        name = name and await self._backend.models.spelled(name)
        models = {
            each: snapshot
            for snapshot in (visible if name else listed(visible))
            for each in (snapshot.names if name else shown_names(snapshot.model))
        }
        if not name:
            yield await list_response({"object": "list"}, "data", starmap(_model_entry, models.items()))
        elif name in models:
            yield _json(_model_entry(name, models[name]))
        else:
            raise _unknown(name, visible)

    async def _props(self, call: HttpCall) -> Reply:
        """Serve the part of llama.cpp's /props from which agents read a model's context length."""
        visible = await self._backend.visible_models()
        name = dict(parse_qsl(call.query.decode("latin-1"))).get("model", "")
        if not name and len(shown := list(listed(visible))) == 1:
            name = shown[0].model.name
        if not name:
            raise InvalidField("model", "is required, as in /props?model=NAME")
        name = await self._backend.models.spelled(name)
        models = {each: snapshot for snapshot in visible for each in snapshot.names}
        if name not in models:
            raise _unknown(name, visible)
        tokens = models[name].model.context_tokens
        yield _json({"model_alias": name, "default_generation_settings": {"n_ctx": tokens} if tokens else {}})


def _unknown(name: str, models: Sequence[ModelSnapshot]) -> UnknownModel:
    """Build the error for an unknown name. It suggests only names that the listing shows."""
    shown = [each for snapshot in listed(models) for each in shown_names(snapshot.model)]
    return UnknownModel(name, nearest_names(name, shown))


def _model_entry(name: str, snapshot: ModelSnapshot) -> dict[str, object]:
    """Describe a model under one of its names. `root` is an alias's target, and `parent` a LoRA adapter's base."""
    context_tokens = 0 if snapshot.model.cannot_run and not snapshot.ready_on else snapshot.model.context_tokens
    return {
        "id": name,
        "object": "model",
        "created": 0,
        "owned_by": f"roost:{snapshot.model.engine}",
        "root": snapshot.model.name,
        "parent": snapshot.model.base or None,
        "max_model_len": context_tokens or None,
        **({"meta": {"n_ctx": context_tokens}} if context_tokens else {}),  # as llama.cpp gives it
        "loaded": bool(snapshot.ready_on),
        **({} if snapshot.model.group is None else {"models": snapshot.model.group.models}),
    }


async def _manage(respond: Respond, call: HttpCall) -> Reply:
    """Serve a management route. An address proves nothing here, since this port is often behind a proxy, so a credential is needed."""
    if (identity := caller.get()) is None:
        raise NotIdentified
    if call.header(b"origin"):  # a browser would add a client certificate by itself
        raise NotAllowed("a web page", "manage Roost through this port; use the console")
    parameters = dict(parse_qsl(call.query.decode("latin-1")))
    status, body, content_type = await respond(AdminCall(identity, call.method, call.path.removeprefix(ADMIN_PATH), parameters, call.body))
    yield FullResponse(status, [(b"content-type", content_type.encode()), (b"cache-control", b"no-store")], [body])


def _json(value: object, status: int = 200) -> FullResponse:
    return FullResponse(status, [JSON], [json.dumps(value).encode()])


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
