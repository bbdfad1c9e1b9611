"""Serve the web console over HTTP: the page, its scripts, live cluster updates, explanations of routing decisions, and the playground."""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from http import HTTPStatus
from importlib.resources import files
from json import dumps
from typing import Final
from urllib.parse import parse_qs, parse_qsl
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

from roost.cluster.errors import DatabaseUnavailable, InvalidField, NoCapacity, NotAllowed, NotIdentified, RoostError
from roost.cluster.names import check_request_id, check_worker_name, printable
from roost.console.admin_relay import MAX_BODY_BYTES as MAX_ADMIN_BYTES
from roost.console.admin_relay import AdminCall, AdminRelay, Respond
from roost.console.playground import (
    RUN_METHOD,
    PlaygroundBackend,
    PlaygroundRelay,
    check_is_json,
    check_reachable,
    check_same_origin,
    log_denial,
    parse_prompt,
    read_body,
)
from roost.console.snapshot_cache import SnapshotCache
from roost.console.snapshots import ConsoleSource
from roost.console.view_model import Json, Scope
from roost.service.auth import callers
from roost.service.auth.audit import Audit
from roost.service.auth.callers import Caller
from roost.service.auth.guard import AccessConfig
from roost.service.auth.http_guard import HttpCaller, HttpGuard
from roost.service.auth.roles import Role, roles_for
from roost.service.telemetry.logs import get_logger
from roost.v1 import scheduler_pb2

PATH: Final = "/console/"
ADMIN: Final = "admin/"
VIEW_METHOD: Final = "/roost.v1.Scheduler/GetClusterState"  # a role that may call this method may view the console
EXPLAIN_METHOD: Final = "/roost.v1.Scheduler/ExplainDecision"
_STATUSES: Final[Mapping[type[RoostError], str]] = {
    NotIdentified: "401 Unauthorized",
    NotAllowed: "403 Forbidden",
    InvalidField: "400 Bad Request",
    DatabaseUnavailable: "503 Service Unavailable",
    NoCapacity: "503 Service Unavailable",
}
_CONTENT_TYPES: Final = {"html": "text/html", "css": "text/css", "js": "text/javascript"}
# The policy allows only the page's own scripts and style, same-origin requests, and no HTML from strings.
_POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; base-uri 'none'; "
    "form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"
)
_HEADERS: Final = (
    ("Content-Security-Policy", _POLICY),
    ("X-Content-Type-Options", "nosniff"),
    ("Referrer-Policy", "same-origin"),  # with no-referrer, some browsers send "Origin: null" to the playground
    ("Cross-Origin-Resource-Policy", "same-origin"),
    ("Cache-Control", "no-store"),
)


class Console:
    """The web console as a WSGI application. It is served under the URL path PATH, and "/" redirects there."""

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

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        name = environ["PATH_INFO"].removeprefix(PATH)
        if environ["REQUEST_METHOD"] == "HEAD" and name in self._files:
            return self._respond(start_response, "200 OK", *self._files[name])[:0]
        if environ["REQUEST_METHOD"] == "POST" and name == "playground" and self._playground is not None:
            return self._run_prompt(self._playground, environ, start_response)
        if name.startswith(ADMIN) and self._admin is not None:
            return self._manage(self._admin, name.removeprefix(ADMIN), environ, start_response)
        if environ["REQUEST_METHOD"] != "GET":
            return self._respond(start_response, "405 Method Not Allowed", "text/plain", b"use GET\n")
        return self._get(name, environ, start_response)

    def _get(self, name: str, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        if environ["PATH_INFO"] in {"/", PATH.rstrip("/")}:
            start_response("307 Temporary Redirect", [("Location", PATH)])
            return []
        if name in self._files:
            return self._respond(start_response, "200 OK", *self._files[name])
        try:
            return self._serve_protected(name, environ, start_response)
        except RoostError as error:
            return self._reject(start_response, error)

    def _serve_protected(self, name: str, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        """Serve an endpoint that requires authorization. Raises RoostError."""
        browser = self._guard.caller_of(environ)
        caller = self._guard.identify(browser)
        self._guard.check(caller, VIEW_METHOD)
        query = parse_qs(environ.get("QUERY_STRING", ""))
        if name == "events":
            return self._stream(start_response, _scope(query), caller, browser)
        if name == "who":
            is_gateway = self._admin is not None
            who: dict[str, Json] = {"name": caller.name, "role": caller.role.value, "is_one_machine": self._is_one_machine}
            who |= {"has_pages": is_gateway and _may_open_pages(caller, browser), "has_sign_in": is_gateway and browser.is_local}
            return self._respond(start_response, "200 OK", "application/json", dumps(who).encode())
        if name == "explain":
            return self._respond(
                start_response, "200 OK", "application/json", self._explain(caller, check_request_id(_first_value(query, "request_id")))
            )
        if name == "playground" and self._playground is not None:
            self._check_may_run(caller, browser)
            return self._respond(start_response, "200 OK", "application/json", self._playground.form(caller))
        return self._respond(start_response, "404 Not Found", "text/plain", b"there is no such page\n")

    def _manage(self, admin: AdminRelay, path: str, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        """Serve a management route for this page alone. Without a credential, only the owner's browser is an operator."""
        browser, method = self._guard.caller_of(environ), environ["REQUEST_METHOD"]
        path = path.encode("latin-1").decode("utf-8", "replace")
        try:
            body = read_body(environ, MAX_ADMIN_BYTES)
            check_same_origin(environ)
            if method != "GET":
                check_is_json(environ.get("CONTENT_TYPE", ""))
            caller = self._guard.identify(browser)
            if not _may_open_pages(caller, browser):
                raise NotAllowed("a browser that has not signed in", "manage Roost: open the console at 127.0.0.1 (ssh -L), and sign in")
            query = dict(parse_qsl(environ.get("QUERY_STRING", "")))
            status, content, content_type = admin(AdminCall(caller, method, path, query, body))
        except RoostError as error:
            if isinstance(error, NotIdentified | NotAllowed):
                request = printable(f"{method} {PATH}{ADMIN}{path}"[:200])
                log_denial(request, browser, error)
                self._audit.record(request, Caller(Role.CLIENT, "unknown", browser.address), None, "refused")
            return self._reject(start_response, error)
        return self._respond(start_response, f"{status} {HTTPStatus(status).phrase}", content_type, content)

    def _check_may_run(self, caller: Caller, browser: HttpCaller) -> None:
        """Raise NotAllowed if the caller may not run prompts in the playground."""
        self._guard.check(caller, RUN_METHOD)
        check_reachable(browser, self._config)

    def _run_prompt(self, playground: PlaygroundRelay, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        """Run a prompt from the console's playground, and stream the response as server-sent events. An error may be the last event."""
        browser = self._guard.caller_of(environ)
        try:
            body = read_body(environ, playground.max_body_bytes)
            check_same_origin(environ)
            caller = self._guard.identify(browser)
            self._check_may_run(caller, browser)
            prompt = parse_prompt(body, environ.get("CONTENT_TYPE", ""))
        except RoostError as error:
            if isinstance(error, NotIdentified | NotAllowed):
                log_denial("POST /console/playground", browser, error)
            return self._reject(start_response, error)
        write = start_response("200 OK", [*_HEADERS, ("Content-Type", "text/event-stream")])
        with suppress(OSError), closing(playground.run(prompt, caller)) as events:  # OSError: the browser stopped the prompt
            try:
                for event in events:
                    if not self._still_identifies(browser, caller):
                        raise NotIdentified
                    write(b"data: " + event + b"\n\n" if event else b":\n\n")
            except RoostError as error:
                write(b"data: " + dumps({"kind": "error", "reason": error.reason.lower(), "problem": str(error)}).encode() + b"\n\n")
        return []

    def _explain(self, caller: Caller, request_id: str) -> bytes:
        """Return a request's routing decisions, and log an ExplainDecision call in the audit log. Raises RoostError."""
        result = "refused"
        previous = callers.caller.set(caller)  # the event loop inherits it: a gateway names the operator to the cluster
        try:
            self._guard.check(caller, EXPLAIN_METHOD)
            result = "failed"
            body = self._snapshots.explain(request_id)
            result = "done"
            return body
        finally:
            callers.caller.reset(previous)
            self._audit.record(EXPLAIN_METHOD, caller, scheduler_pb2.ExplainDecisionRequest(request_id=request_id), result)

    def _reject(self, start_response: StartResponse, error: RoostError) -> list[bytes]:
        status = _STATUSES.get(type(error), "404 Not Found")
        return self._respond(start_response, status, "application/json", dumps({"problem": str(error)}).encode())

    def _respond(self, start_response: StartResponse, status: str, content_type: str, body: bytes) -> list[bytes]:
        start_response(status, [*_HEADERS, ("Content-Type", content_type), ("Content-Length", str(len(body)))])
        return [body]

    def _stream(self, start_response: StartResponse, scope: Scope, caller: Caller, browser: HttpCaller) -> Iterable[bytes]:
        """Send server-sent events until either side closes or the token is revoked. Raises NoCapacity before the first event."""
        with_requests = caller.role in roles_for(EXPLAIN_METHOD)
        with closing(self._snapshots.watch(scope, with_requests=with_requests, models=lambda: self._visible_models(caller))) as frames:
            first = next(frames, b"{}")
            write = start_response("200 OK", [*_HEADERS, ("Content-Type", "text/event-stream")])
            try:
                write(b"data: " + first + b"\n\n")
                for frame in frames:
                    if not self._still_identifies(browser, caller):
                        break  # the page reconnects, gets 401 and asks for a token
                    write(b"data: " + frame + b"\n\n")
            except OSError:  # the viewer disconnected or stopped reading
                pass
        return []

    def _visible_models(self, caller: Caller) -> frozenset[str] | None:
        """Return the models that a limited key may use, also through aliases and groups, or None for all. Raises RoostError."""
        listed = self._config.models_of(caller)
        return listed if listed is None or self._playground is None else frozenset(self._playground.models(caller))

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
) -> Iterator[WSGIApplication]:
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


def _first_value(query: Mapping[str, list[str]], name: str) -> str:
    return query.get(name, [""])[0]


def _scope(query: Mapping[str, list[str]]) -> Scope:
    """Parse from the query string the range of worker names that the console should display. Raises InvalidField."""
    return Scope(*(check_worker_name(name, field) if (name := _first_value(query, field)) else "" for field in ("first", "last")))
