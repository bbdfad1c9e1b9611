"""Serve /metrics and the console from threads outside the event loop, optionally over TLS.

Where callers need a credential, so do readers of /metrics. Per-tenant series are visible only to that tenant, to the operator (admin) and
monitor roles, and with the scrape token. That token grants nothing else, so it may travel in plaintext.
"""

import contextlib
import copy
import selectors
import socket
import ssl
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from socketserver import ThreadingMixIn
from typing import Final, NamedTuple, cast
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer, make_server
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

from prometheus_client import CollectorRegistry, make_wsgi_app
from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from roost.cluster.errors import DatabaseUnavailable, NotAllowed, NotIdentified
from roost.service.auth.callers import Caller
from roost.service.auth.guard import AccessConfig
from roost.service.auth.host_header import is_public_name
from roost.service.auth.http_guard import CERTIFICATE, HttpGuard
from roost.service.auth.revocations import RevokedCertificates, peer_certificate, revoked_by
from roost.service.auth.roles import Role
from roost.service.auth.token_file import TokenFile
from roost.service.process.addresses import check_free, family_of, join
from roost.service.process.startup import PortTaken
from roost.service.rpc.server_tls import server_context
from roost.service.tls import TlsFiles

SCRAPE_TIMEOUT_S: Final = 10.0  # Prometheus gives up after 10 s by default; an idle connection must not keep a thread
READ_METHOD: Final = "/roost.v1.Scheduler/GetClusterState"  # a role that may call this method may read metrics
WORKERS_PATH: Final = "/metrics/workers/"
TENANT_LABEL: Final = "tenant"
MODEL_LABEL: Final = "model"
READS_ALL_TENANTS: Final = frozenset({Role.OPERATOR, Role.MONITOR})
_SCRAPER: Final = Caller(Role.MONITOR, "scrape token")


class MetricsEndpoint(NamedTuple):
    """Where and how to serve metrics. `access` controls who may read.

    The server binds the first free port of the `ports` ports starting at `port`, so that several processes can share a host. Port 0 means
    any free port. `token_file` has the scrape token.
    """

    host: str
    port: int = 0
    tls: TlsFiles | None = None
    access: AccessConfig = AccessConfig()
    ports: int = 1
    token_file: Path | None = None

    @property
    def is_open(self) -> bool:
        """Whether anybody may read the series of no tenant. An owner-only service is open unless Prometheus has another way in."""
        has_way_in = self.token_file is not None or self.access.trusted_network is not None
        return not (self.access.authenticates or (self.access.is_owner_only and has_way_in))


class MetricsServer:
    """A thread that serves /metrics on `port`."""

    def __init__(self, server: WSGIServer) -> None:
        self._server = server
        self._closed, self._closer = socket.socketpair()
        self._thread = threading.Thread(target=self._accept, name="metrics", daemon=True)
        self._thread.start()

    def _accept(self) -> None:
        """Accept connections until `close`. Unlike `serve_forever`, this does not poll."""
        self._server.timeout = 0  # a client may have left since it connected
        with selectors.DefaultSelector() as selector:
            selector.register(self._server, selectors.EVENT_READ)
            selector.register(self._closed, selectors.EVENT_READ)
            while all(key.fileobj is not self._closed for key, _ in selector.select()):
                self._server.handle_request()

    @property
    def port(self) -> int:
        return self._server.server_port

    def close(self) -> None:
        """Stop listening. Idempotent."""
        self._closer.close()
        self._thread.join()
        self._server.server_close()
        self._closed.close()


@contextmanager
def serve_metrics(
    registry: CollectorRegistry,
    at: MetricsEndpoint,
    *,
    console: WSGIApplication | None = None,
    others: Sequence[CollectorRegistry] = (),
    workers: WSGIApplication | None = None,
) -> Iterator[MetricsServer]:
    """Serve `registry` and `console` for the duration of the block. Raises PortTaken, or CannotStart for unreadable files.

    `others` are the registries of this process's other services, which the caller may change meanwhile.
    `workers` serves the paths below WORKERS_PATH, to those who may read all tenants' series.
    """
    guard = HttpGuard(at.access)
    token = None if at.token_file is None else TokenFile(at.token_file)
    context = None if at.tls is None else server_context(at.tls, alpn_protocol="http/1.1", requires_certificate=False)
    revoked = None if at.tls is None else revoked_by(at.tls.authority)

    def application(environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        path = environ["PATH_INFO"]
        if console is not None and (path == "/" or path.startswith("/console")):
            return console(environ, start_response)
        try:
            has_token = token is not None and token.is_in(environ.get("HTTP_AUTHORIZATION", ""))
            reader = _SCRAPER if has_token else _identify_reader(guard, environ, is_required=not at.is_open)
        except (NotIdentified, NotAllowed, DatabaseUnavailable) as error:
            status = "401 Unauthorized" if isinstance(error, NotIdentified) else "403 Forbidden"
            return _reject(status, environ, start_response)
        metrics: WSGIApplication
        if workers is not None and path.startswith(WORKERS_PATH):
            metrics = workers if reader is not None and reader.role in READS_ALL_TENANTS else _forbidden
        else:
            sees_others = at.is_open or (reader is not None and reader.role in READS_ALL_TENANTS)
            whole = _combined(registry, *others) if sees_others else registry
            metrics = make_wsgi_app(visible_metrics(whole, reader, at.access.models_of(reader)))
        return _head(metrics, environ, start_response) if environ["REQUEST_METHOD"] == "HEAD" else metrics(environ, start_response)

    class Server(ThreadingMixIn, WSGIServer):
        daemon_threads = True
        block_on_close = False
        request_queue_size = 128  # a browser fetches the console's files over several connections at once

        def finish_request(self, request: object, client_address: object) -> None:
            """Run the TLS handshake in the request's own thread, so that a slow client blocks no other."""
            finish = partial(super().finish_request, client_address=client_address)
            if context is None:
                finish(cast("socket.socket", request))
                return
            with contextlib.suppress(OSError), _wrap_tls(context, cast("socket.socket", request)) as secured:
                finish(secured)

        def handle_error(self, request: object, client_address: object) -> None:
            """Ignore socket errors, such as those from TCP health checks and clients that disconnect early."""
            if not isinstance(sys.exc_info()[1], OSError):
                super().handle_error(cast("socket.socket", request), client_address)

    server = MetricsServer(_bind(at, _until_revoked(revoked, application), Server))
    try:
        yield server
    finally:
        server.close()


def _bind(at: MetricsEndpoint, application: WSGIApplication, server: type[WSGIServer]) -> WSGIServer:
    """Bind the first free port in the range. If none is free, raise the first port's PortTaken."""
    taken: PortTaken | None = None
    for port in range(at.port, min(at.port + at.ports, 1 << 16)):
        try:
            address = check_free(at.host, port, flag="--metrics-port")
            server.address_family = family_of(address)
            return make_server(address, port, application, server, _QuietHandler)
        except PortTaken as error:
            taken = taken or error
        except OSError as error:  # the port was taken after the check
            taken = taken or PortTaken(join(at.host, port), f"{error.strerror}; choose another port with --metrics-port")
    raise taken or ValueError(f"ports must be 1 or more (got {at.ports})")


def _wrap_tls(context: ssl.SSLContext, connection: socket.socket) -> ssl.SSLSocket:
    """Run the TLS handshake. Raises OSError if the client does not use TLS or its certificate is untrusted."""
    connection.settimeout(SCRAPE_TIMEOUT_S)
    return context.wrap_socket(connection, server_side=True)


def _until_revoked(revoked: RevokedCertificates | None, application: WSGIApplication) -> WSGIApplication:
    """Reject a revoked certificate, and end a response, such as the console's events, once its certificate is revoked."""
    if revoked is None:
        return application

    def checked(environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        certificate = peer_certificate(environ.get(CERTIFICATE))
        if certificate is None:
            return application(environ, start_response)
        if revoked.refuses(certificate):
            return _forbidden(environ, start_response)
        return _until(partial(revoked.refuses, certificate), application(environ, start_response))

    return checked


def _until(is_over: Callable[[], bool], response: Iterable[bytes]) -> Iterator[bytes]:
    try:
        for part in response:
            if is_over():
                return
            yield part
    finally:
        if hasattr(response, "close"):  # as WSGI requires
            response.close()


def _forbidden(environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
    return _reject("403 Forbidden", environ, start_response)


def _reject(status: str, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
    body = b"Send the scrape token, or a token or certificate with the role monitor or operator.\n"
    start_response(status, [("WWW-Authenticate", "Bearer"), ("Content-Type", "text/plain"), ("Content-Length", str(len(body)))])
    return [] if environ["REQUEST_METHOD"] == "HEAD" else [body]


def _identify_reader(guard: HttpGuard, environ: WSGIEnvironment, *, is_required: bool) -> Caller | None:
    """Identify the reader of /metrics. On failure raise NotIdentified or NotAllowed if an identity `is_required`, else return None.

    A web page whose DNS name leads here always needs one. Prometheus may use such a name too, but it is no browser.
    """
    is_browser = "Gecko" in environ.get("HTTP_USER_AGENT", "") or "HTTP_ACCEPT_LANGUAGE" in environ
    try:
        reader = guard.identify(guard.caller_of(environ))
        guard.check(reader, READ_METHOD)
    except NotIdentified, NotAllowed:
        if is_required or (is_browser and is_public_name(environ.get("HTTP_HOST", ""))):
            raise
        return None
    return reader


def _head(application: WSGIApplication, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
    """Respond to HEAD with the headers of GET and no body."""
    responses: list[tuple[str, list[tuple[str, str]]]] = []

    def begin(status: str, headers: list[tuple[str, str]], *_: object) -> Callable[[bytes], object]:
        responses.append((status, headers))
        return len

    length = sum(map(len, application({**environ, "REQUEST_METHOD": "GET"}, begin)))
    status, headers = responses[0]
    start_response(status, [*headers, ("Content-Length", str(length))])
    return []


class _QuietHandler(WSGIRequestHandler):
    timeout = SCRAPE_TIMEOUT_S

    def get_environ(self) -> WSGIEnvironment:
        """Add the client's port to the WSGI environment and, over TLS, its certificate (empty if it sent none)."""
        environ = super().get_environ() | {"REMOTE_PORT": str(self.client_address[1])}
        if isinstance(self.connection, ssl.SSLSocket):
            environ |= {"HTTPS": "on", CERTIFICATE: self.connection.getpeercert() or {}}
        return environ

    def log_message(self, format: str, *args: object) -> None:  # noqa: A002 - the base class's name
        """Do not log scrapes."""

    def address_string(self) -> str:
        return str(self.client_address[0])  # the base class may do a DNS lookup


def _combined(*registries: CollectorRegistry) -> CollectorRegistry:
    if len(registries) == 1:
        return registries[0]
    combined = CollectorRegistry(auto_describe=True)
    combined.register(_CombinedView(registries))
    return combined


class _CombinedView(Collector):
    """The metrics of several registries in one scrape. Of a series that more than one has, such as the process's CPU time, the first's."""

    def __init__(self, registries: Iterable[CollectorRegistry]) -> None:
        self._families: dict[str, Metric] = {}
        for family in (family for registry in registries for family in registry.collect()):
            first = self._families.setdefault(family.name, copy.copy(family))
            known = {(each.name, frozenset(each.labels.items())) for each in first.samples}
            added = [each for each in family.samples if (each.name, frozenset(each.labels.items())) not in known]
            first.samples = [*first.samples, *added]

    def collect(self) -> Iterable[Metric]:
        return self._families.values()


def visible_metrics(registry: CollectorRegistry, reader: Caller | None, models: frozenset[str] | None = None) -> CollectorRegistry:
    """Return the metrics that `reader` may see, or an anonymous reader for None: no other tenant's, and with `models` no other model's."""
    if reader is not None and reader.role in READS_ALL_TENANTS:
        return registry
    visible = CollectorRegistry(auto_describe=True)  # `?name[]=` finds collectors by the names that they describe
    visible.register(_TenantView(registry, "" if reader is None else reader.tenant, models))
    return visible


class _TenantView(Collector):
    """The Prometheus metrics that one tenant may see in a scrape: all series except those of another tenant or a forbidden model."""

    def __init__(self, registry: CollectorRegistry, tenant: str, models: frozenset[str] | None) -> None:
        self._families = [copy.copy(family) for family in registry.collect()]
        for family in self._families:
            family.samples = [sample for sample in family.samples if sample.labels.get(TENANT_LABEL, tenant) == tenant]
            if models is not None:
                family.samples = [each for each in family.samples if MODEL_LABEL not in each.labels or each.labels[MODEL_LABEL] in models]

    def collect(self) -> Iterable[Metric]:
        return self._families
