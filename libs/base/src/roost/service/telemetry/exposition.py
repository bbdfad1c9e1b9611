"""The metrics port: /metrics, and the console beside it, answered by threads off the event loop; over TLS where that is asked for.

Over TLS whoever reads has to say who they are, if the process asks its callers: by a token or a certificate. In plain text a token would
travel for all to read, so /metrics is open there to whoever reaches the port. If the process authenticates its callers, only
operators and monitors see the series of other tenants, with or without TLS.
"""

from __future__ import annotations

import contextlib
import socket
import ssl
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from socketserver import ThreadingMixIn
from typing import Final, NamedTuple, cast
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer, make_server
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

from prometheus_client import CollectorRegistry, make_wsgi_app

from roost.cluster.errors import NotAllowed, NotIdentified
from roost.service.auth.callers import Caller
from roost.service.auth.guard import AccessConfig
from roost.service.auth.http_guard import CERTIFICATE, BrowserGuard, browser_of
from roost.service.auth.tenant_metrics import visible_metrics
from roost.service.process.addresses import check_free, family_of, join
from roost.service.process.startup import PortTaken
from roost.service.rpc.server_tls import server_context
from roost.service.tls import TlsFiles

SCRAPE_TIMEOUT_S: Final = 10.0  # Prometheus gives up after 10 s by default; an idle connection must not keep a thread
READING: Final = "/roost.v1.Scheduler/GetClusterState"  # whoever may call it may read metrics


class MetricsEndpoint(NamedTuple):
    """Where it is, 0 for any free port; with `tls` it opens to those whom `access` lets look, and else to everybody.

    The first free one of `ports` ports is taken, from `port` on: others like this process may run beside it.
    """

    host: str
    port: int = 0
    tls: TlsFiles | None = None
    access: AccessConfig = AccessConfig()
    ports: int = 1


class MetricsServer:
    """A thread that answers /metrics at `port`."""

    def __init__(self, server: WSGIServer) -> None:
        self._server = server
        self._thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.1}, name="metrics", daemon=True)
        self._thread.start()

    @property
    def port(self) -> int:
        return self._server.server_port

    def close(self) -> None:
        """Stops listening. Idempotent."""
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()


@contextmanager
def serve_metrics(registry: CollectorRegistry, at: MetricsEndpoint, *, console: WSGIApplication | None = None) -> Iterator[MetricsServer]:
    """Serves `registry`, and beside it `console`, for as long as the block lasts.

    Raises PortTaken, and CannotStart for files that cannot be read.
    """
    guard = BrowserGuard(at.access) if at.access.has_certificates or at.access.tokens is not None else None
    context = None if at.tls is None else server_context(at.tls, speaks="http/1.1", insists=False)

    def answer(environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        path = environ["PATH_INFO"]
        if console is not None and (path == "/" or path.startswith("/console")):
            return console(environ, start_response)
        try:
            visible = registry if guard is None else visible_metrics(registry, _reader(guard, environ, is_required=at.tls is not None))
        except (NotIdentified, NotAllowed) as error:
            status = "401 Unauthorized" if isinstance(error, NotIdentified) else "403 Forbidden"
            start_response(status, [("WWW-Authenticate", "Bearer"), ("Content-Length", "0")])
            return []
        metrics: WSGIApplication = make_wsgi_app(visible)
        return _head(metrics, environ, start_response) if environ["REQUEST_METHOD"] == "HEAD" else metrics(environ, start_response)

    class Server(ThreadingMixIn, WSGIServer):
        daemon_threads = True
        block_on_close = False

        def finish_request(self, request: object, client_address: object) -> None:
            """In a thread of its own: whoever is slow to shake hands keeps nobody waiting."""
            finish = partial(super().finish_request, client_address=client_address)
            if context is None:
                finish(cast("socket.socket", request))
                return
            with contextlib.suppress(OSError), _secured(context, cast("socket.socket", request)) as secured:
                finish(secured)

        def handle_error(self, request: object, client_address: object) -> None:
            """Who connects and says nothing, as some health checks do, or leaves before the answer is no error."""
            if not isinstance(sys.exc_info()[1], OSError):
                super().handle_error(cast("socket.socket", request), client_address)

    server = MetricsServer(_listening(at, answer, Server))
    try:
        yield server
    finally:
        server.close()


def _listening(at: MetricsEndpoint, answer: WSGIApplication, server: type[WSGIServer]) -> WSGIServer:
    """Raises PortTaken, of the first port, if none of them is free."""
    taken: PortTaken | None = None
    for port in range(at.port, min(at.port + at.ports, 1 << 16)):
        try:
            address = check_free(at.host, port, flag="--metrics-port")
            server.address_family = family_of(address)
            return make_server(address, port, answer, server, _QuietHandler)
        except PortTaken as error:
            taken = taken or error
        except OSError as error:  # somebody took it in between
            taken = taken or PortTaken(join(at.host, port), f"{error.strerror}; choose another port with --metrics-port")
    raise taken or ValueError(f"ports must be 1 or more (got {at.ports})")


def _secured(context: ssl.SSLContext, connection: socket.socket) -> ssl.SSLSocket:
    """Raises OSError if the other side does not speak TLS, or shows a certificate that is not trusted."""
    connection.settimeout(SCRAPE_TIMEOUT_S)
    return context.wrap_socket(connection, server_side=True)


def _reader(guard: BrowserGuard, environ: WSGIEnvironment, *, is_required: bool) -> Caller | None:
    """Identify the reader of /metrics. On failure raise NotIdentified or NotAllowed if an identity `is_required`, else return None."""
    try:
        reader = guard.who(browser_of(environ))
        guard.check(reader, READING)
    except (NotIdentified, NotAllowed):
        if is_required:
            raise
        return None
    return reader


def _head(application: WSGIApplication, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
    """What GET answers, without its body: so it is asked whether something is there."""
    begun: list[tuple[str, list[tuple[str, str]]]] = []

    def begin(status: str, headers: list[tuple[str, str]], *_: object) -> Callable[[bytes], object]:
        begun.append((status, headers))
        return len

    length = sum(map(len, application({**environ, "REQUEST_METHOD": "GET"}, begin)))
    status, headers = begun[0]
    start_response(status, [*headers, ("Content-Length", str(length))])
    return []


class _QuietHandler(WSGIRequestHandler):
    timeout = SCRAPE_TIMEOUT_S

    def get_environ(self) -> WSGIEnvironment:
        """With the certificate that the other side showed, empty for none; without the key in plain text."""
        environ = super().get_environ()
        if isinstance(self.connection, ssl.SSLSocket):
            environ |= {"HTTPS": "on", CERTIFICATE: self.connection.getpeercert() or {}}
        return environ

    def log_message(self, format: str, *args: object) -> None:  # noqa: A002 - the base class's name
        """A scrape is no event."""

    def address_string(self) -> str:
        return str(self.client_address[0])  # the base class may ask a name server
