"""Serve the web console over HTTP: the page, its scripts, live cluster updates, explanations of routing decisions, and the playground."""

import asyncio
from collections.abc import AsyncGenerator, Iterator, Mapping
from contextlib import AsyncExitStack, aclosing, contextmanager, suppress
from importlib.resources import files
from json import dumps
from typing import Final

lazy from starlette.requests import Request
lazy from starlette.responses import RedirectResponse, Response, StreamingResponse
lazy from starlette.types import ASGIApp, Receive, Send
lazy from starlette.types import Scope as AsgiScope

from roost.cluster.errors import DatabaseUnavailable, InvalidField, NoCapacity, NotAllowed, NotIdentified, RoostError
from roost.cluster.names import check_request_id, check_worker_name, printable
from roost.console.admin_relay import MAX_BODY_BYTES as MAX_ADMIN_BYTES
from roost.console.admin_relay import AdminCall, AdminRelay, Respond
from roost.console.playground import (
    RUN_METHOD,
    PlaygroundBackend,
    PlaygroundPrompt,
    PlaygroundRelay,
    check_is_json,
    check_reachable,
    check_same_origin,
    checked_body,
    log_denial,
    parse_prompt,
)
from roost.console.snapshot_cache import SnapshotCache
from roost.console.snapshots import ConsoleSource
from roost.console.view_model import Json, Scope
from roost.infra.auth import callers
from roost.infra.auth.audit import Audit
from roost.infra.auth.callers import Caller
from roost.infra.auth.guard import AccessConfig
from roost.infra.auth.http_guard import HttpCaller, HttpGuard
from roost.infra.auth.roles import Role, roles_for
from roost.infra.telemetry.logs import get_logger
from roost.v1 import scheduler_pb2

PATH: Final = "/console/"
ADMIN: Final = "admin/"
VIEW_METHOD: Final = "/roost.v1.Scheduler/GetClusterState"  # a role that may call this method may view the console
EXPLAIN_METHOD: Final = "/roost.v1.Scheduler/ExplainDecision"
_STATUSES: Final[Mapping[type[RoostError], int]] = {
    NotIdentified: 401,
    NotAllowed: 403,
    InvalidField: 400,
    DatabaseUnavailable: 503,
    NoCapacity: 503,
}
_CONTENT_TYPES: Final = {"html": "text/html", "css": "text/css", "js": "text/javascript"}
# The policy allows only the page's own scripts and style, same-origin requests, and no HTML from strings.
_POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; base-uri 'none'; "
    "form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"
)
_HEADERS: Final = {
    "Content-Security-Policy": _POLICY,
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "same-origin",  # with no-referrer, some browsers send "Origin: null" to the playground
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-store",
}


class Console:
    """The web console as an ASGI application. It is served under the URL path PATH, and "/" redirects there."""

    def __init__(
        self,
        snapshots: SnapshotCache,
        config: AccessConfig,
        playground: PlaygroundRelay | None,
        admin: AdminRelay | None = None,
        *,
        is_one_machine: bool = False,
    ) -> None:
        """Load the page. Raises CannotStart if the tokens or the audit log cannot be opened."""
        self._snapshots = snapshots
        self._audit = Audit(config.audit_log, get_logger())
        self._guard = HttpGuard(config)
        self._config = config
        self._playground = playground
        self._admin = admin
        self._is_one_machine = is_one_machine
        self._files = {
            file.name.removesuffix("index.html"): (f"{content_type}; charset=utf-8", file.read_bytes())
            for file in files("roost.console").joinpath("static").iterdir()
            if (content_type := _CONTENT_TYPES.get(file.name.rpartition(".")[2]))
        }

    async def __call__(self, scope: AsgiScope, receive: Receive, send: Send) -> None:
        async with AsyncExitStack() as streams:  # Starlette does not close the generator of a client that has left
            try:
                response = await self._respond(Request(scope, receive), streams)
            except RoostError as error:
                response = _response("application/json", dumps({"problem": str(error)}).encode(), _STATUSES.get(type(error), 404))
            try:
                await response(scope, receive, send)
            except asyncio.CancelledError:  # the process is stopping
                if isinstance(response, StreamingResponse):
                    with suppress(RuntimeError):  # the stream has not begun, or has ended
                        await send({"type": "http.response.body"})
                raise

    async def _respond(self, request: Request, streams: AsyncExitStack) -> Response:
        """Route a request. Raises RoostError."""
        path: str = request.scope["path"]
        name = path.removeprefix(PATH)
        if request.method in ("GET", "HEAD") and name in self._files:
            return _response(*self._files[name])
        if request.method == "POST" and name == "playground" and self._playground is not None:
            return await self._run_prompt(self._playground, request, streams)
        if name.startswith(ADMIN) and self._admin is not None:
            return await self._manage(self._admin, name.removeprefix(ADMIN), request)
        if request.method != "GET":
            return _response("text/plain", b"use GET\n", 405)
        if path in {"/", PATH.rstrip("/")}:
            return RedirectResponse(PATH)
        return await self._serve_protected(name, request, streams)

    async def _serve_protected(self, name: str, request: Request, streams: AsyncExitStack) -> Response:
        """Serve an endpoint that requires authorization. Raises RoostError."""
        browser = self._guard.caller_of(request)
        caller = self._guard.identify(browser)
        self._guard.check(caller, VIEW_METHOD)
        query = request.query_params
        if name == "events":
            return await _event_stream(self._frames(_scope(query), caller, browser), streams)
        if name == "who":
            is_gateway = self._admin is not None
            who: dict[str, Json] = {"name": caller.name, "role": caller.role.value, "is_one_machine": self._is_one_machine}
            who |= {"has_pages": is_gateway and _may_open_pages(caller, browser), "has_sign_in": is_gateway and browser.is_local}
            return _response("application/json", dumps(who).encode())
        if name == "explain":
            return _response("application/json", await self._explain(caller, check_request_id(query.get("request_id", ""))))
        if name == "playground" and self._playground is not None:
            self._check_may_run(caller, browser)
            return _response("application/json", await self._playground.form(caller))
        return _response("text/plain", b"there is no such page\n", 404)

    async def _manage(self, admin: AdminRelay, path: str, request: Request) -> Response:
        """Serve a management route for this page alone. Without a credential, only the owner's browser is an operator."""
        browser = self._guard.caller_of(request)
        try:
            body = await checked_body(request, MAX_ADMIN_BYTES)
            check_same_origin(request)
            if request.method != "GET":
                check_is_json(request.headers.get("content-type", ""))
            caller = self._guard.identify(browser)
            if not _may_open_pages(caller, browser):
                raise NotAllowed("a browser that has not signed in", "manage Roost: open the console at 127.0.0.1 (ssh -L), and sign in")  # noqa: TRY301
            query = {name: value for name, value in request.query_params.items() if value}
            reply = await admin(AdminCall(caller, request.method, path, query, body))
        except (NotIdentified, NotAllowed) as error:
            refused = printable(f"{request.method} {PATH}{ADMIN}{path}"[:200])
            log_denial(refused, browser, error)
            self._audit.record(refused, Caller(Role.CLIENT, "unknown", browser.address), None, "refused")
            raise
        return _response(reply.content_type, reply.body, reply.status)

    def _check_may_run(self, caller: Caller, browser: HttpCaller) -> None:
        """Raise NotAllowed if the caller may not run prompts in the playground."""
        self._guard.check(caller, RUN_METHOD)
        check_reachable(browser, self._config)

    async def _run_prompt(self, playground: PlaygroundRelay, request: Request, streams: AsyncExitStack) -> Response:
        """Run a prompt from the console's playground, and stream the response as server-sent events. Raises RoostError."""
        browser = self._guard.caller_of(request)
        try:
            body = await checked_body(request, playground.max_body_bytes)
            check_same_origin(request)
            caller = self._guard.identify(browser)
            self._check_may_run(caller, browser)
        except (NotIdentified, NotAllowed) as error:
            log_denial("POST /console/playground", browser, error)
            raise
        prompt = parse_prompt(body, request.headers.get("content-type", ""))
        return await _event_stream(self._prompt_events(playground, prompt, caller, browser), streams)

    async def _prompt_events(
        self, playground: PlaygroundRelay, prompt: PlaygroundPrompt, caller: Caller, browser: HttpCaller
    ) -> AsyncGenerator[bytes]:
        """Yield a prompt's events. An error may be the last."""
        try:
            async with aclosing(playground.run(prompt, caller)) as events:
                async for event in events:
                    if not self._still_identifies(browser, caller):
                        raise NotIdentified
                    yield event
        except RoostError as error:
            yield dumps({"kind": "error", "reason": error.reason.lower(), "problem": str(error)}).encode()

    async def _explain(self, caller: Caller, request_id: str) -> bytes:
        """Return a request's routing decisions, and log an ExplainDecision call in the audit log. Raises RoostError."""
        result = "refused"
        previous = callers.caller.set(caller)  # the event loop inherits it: a gateway names the operator to the cluster
        try:
            self._guard.check(caller, EXPLAIN_METHOD)
            result = "failed"
            body = await self._snapshots.explain(request_id)
            result = "done"
            return body
        finally:
            callers.caller.reset(previous)
            self._audit.record(EXPLAIN_METHOD, caller, scheduler_pb2.ExplainDecisionRequest(request_id=request_id), result)

    async def _frames(self, scope: Scope, caller: Caller, browser: HttpCaller) -> AsyncGenerator[bytes]:
        """Yield the cluster's state until the process stops or the token is revoked. Raises NoCapacity before the first frame."""
        with_requests = caller.role in roles_for(EXPLAIN_METHOD)
        async with aclosing(
            self._snapshots.watch(scope, with_requests=with_requests, models=lambda: self._visible_models(caller))
        ) as frames:
            async for frame in frames:
                if not self._still_identifies(browser, caller):
                    return  # the page reconnects, gets 401 and asks for a token
                yield frame

    async def _visible_models(self, caller: Caller) -> frozenset[str] | None:
        """Return the models that a limited key may use, also through aliases and groups, or None for all. Raises RoostError."""
        listed = self._config.models_of(caller)
        return listed if listed is None or self._playground is None else frozenset(await self._playground.models(caller))

    def _still_identifies(self, browser: HttpCaller, caller: Caller) -> bool:
        try:
            return not browser.authorization or self._guard.identify(browser) == caller
        except NotIdentified, NotAllowed:
            return False


@contextmanager
def console(  # noqa: PLR0913 - what each kind of process adds
    source: ConsoleSource,
    config: AccessConfig,
    *,
    playground: PlaygroundBackend | None = None,
    gateway_console: str = "",
    grafana: str = "",
    admin: Respond | None = None,
    is_one_machine: bool = False,
) -> Iterator[ASGIApp]:
    """Yield the console application for `source`. Enter it in the event loop. Raises CannotStart.

    A gateway passes its `playground` and `admin` routes. Other processes may pass the URL of a gateway's console, to link to it.
    `grafana` is the URL of another link.
    With `is_one_machine`, the pages open on the models, and leave out workers and routing.
    """
    constants: dict[str, Json] = {
        "has_playground": playground is not None,
        "gateway_console": gateway_console,
        "grafana": grafana,
    }
    snapshots = SnapshotCache(source, constants)
    playground_relay = None if playground is None else PlaygroundRelay(playground)
    admin_relay = None if admin is None else AdminRelay(admin)
    try:
        yield Console(snapshots, config, playground_relay, admin_relay, is_one_machine=is_one_machine)
    finally:
        snapshots.close()


def _may_open_pages(caller: Caller, browser: HttpCaller) -> bool:
    """Return whether a caller may use the management routes. Even with --insecure, a browser on another machine needs a credential."""
    return bool(caller.name) or (browser.is_local and caller.role is Role.OPERATOR)


def _response(content_type: str, body: bytes, status: int = 200) -> Response:
    return Response(body, status, _HEADERS | {"Content-Type": content_type})


async def _event_stream(events: AsyncGenerator[bytes], streams: AsyncExitStack) -> Response:
    """Return a response of server-sent events, in which b"" is a comment. An error before the first event is raised here."""
    streams.push_async_callback(events.aclose)

    async def encoded(event: bytes | None) -> AsyncGenerator[bytes]:
        while event is not None:
            yield b"data: " + event + b"\n\n" if event else b":\n\n"
            event = await anext(events, None)

    body = await streams.enter_async_context(aclosing(encoded(await anext(events, None))))
    return StreamingResponse(body, headers=_HEADERS | {"Content-Type": "text/event-stream"})


def _scope(query: Mapping[str, str]) -> Scope:
    """Parse from the query string the range of worker names that the console should display. Raises InvalidField."""
    return Scope(*(check_worker_name(name, field) if (name := query.get(field)) else "" for field in ("first", "last")))
