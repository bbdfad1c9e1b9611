"""Serve /metrics and the console from a thread with its own event loop, optionally over TLS.

Where callers need a credential, so do readers of /metrics. Per-tenant series are visible only to that tenant, to the operator (admin) and
monitor roles, and with the scrape token. That token grants nothing else, so it may travel in plaintext.
"""

import asyncio
import copy
import gzip
import socket
import ssl
import threading
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple

from prometheus_client import CollectorRegistry
from prometheus_client.core import Metric
from prometheus_client.exposition import choose_encoder, gzip_accepted
from prometheus_client.registry import Collector
lazy from starlette.requests import Request
lazy from starlette.responses import PlainTextResponse, Response
lazy from starlette.types import ASGIApp, Receive, Scope, Send

from roost.cluster.errors import DatabaseUnavailable, NotAllowed, NotIdentified
from roost.infra.auth.callers import Caller
from roost.infra.auth.guard import AccessConfig
from roost.infra.auth.host_header import is_public_name
from roost.infra.auth.http_guard import HttpGuard
from roost.infra.auth.revocations import RevokedCertificates, revoked_by
from roost.infra.auth.roles import Role
from roost.infra.auth.token_file import TokenFile
from roost.infra.process.addresses import check_free, family_of, join, stop_listening
from roost.infra.process.startup import PortTaken
from roost.infra.rpc.server_tls import server_context
from roost.infra.tls import TlsFiles
lazy from roost.infra.http.server import HttpConnection, http_config

SCRAPE_TIMEOUT_S: Final = 10.0  # Prometheus gives up after 10 s by default
LAST_BYTES_S: Final = 0.2  # for the console's streams to end at shutdown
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
    """A thread that serves `application` on a listening socket, also while the service's event loop is busy."""

    def __init__(
        self, listener: socket.socket, application: ASGIApp, tls: ssl.SSLContext | None, revoked: RevokedCertificates | None
    ) -> None:
        self.port: int = listener.getsockname()[1]
        self._closing = Future[None]()
        config = cache(lambda: http_config(application, SCRAPE_TIMEOUT_S))  # at the first connection, since uvicorn is slow to import
        serving = self._serve(listener, lambda: HttpConnection(config(), revoked), tls)
        self._thread = threading.Thread(target=asyncio.run, args=(serving,), name="metrics", daemon=True)
        self._thread.start()

    async def _serve(self, listener: socket.socket, connection: Callable[[], HttpConnection], tls: ssl.SSLContext | None) -> None:
        handshake_s = None if tls is None else SCRAPE_TIMEOUT_S
        server = await asyncio.get_running_loop().create_server(connection, sock=listener, ssl=tls, ssl_handshake_timeout=handshake_s)
        await asyncio.wrap_future(self._closing)
        await stop_listening([server])
        if requests := asyncio.all_tasks() - {asyncio.current_task()}:
            for request in requests:
                request.cancel()
            await asyncio.wait(requests, timeout=LAST_BYTES_S)
        server.abort_clients()
        await server.wait_closed()

    def close(self) -> None:
        """Stop listening, and drop all connections."""
        self._closing.set_result(None)
        self._thread.join()


@contextmanager
def serve_metrics(
    registry: CollectorRegistry,
    at: MetricsEndpoint,
    *,
    console: ASGIApp | None = None,
    others: Sequence[CollectorRegistry] = (),
    workers: Callable[[str], Awaitable[Response]] | None = None,
) -> Iterator[MetricsServer]:
    """Serve `registry` and `console` for the duration of the block. Raises PortTaken, or CannotStart for unreadable files.

    `others` are the registries of this process's other services, which the caller may change meanwhile.
    `workers` serves the rest of each path below WORKERS_PATH, to those who may read all tenants' series.
    """
    guard = HttpGuard(at.access)
    token = None if at.token_file is None else TokenFile(at.token_file)
    context = None if at.tls is None else server_context(at.tls, alpn_protocol="http/1.1", requires_certificate=False)
    revoked = None if at.tls is None else revoked_by(at.tls.authority)

    async def respond(request: Request, path: str) -> Response:
        try:
            has_token = token is not None and token.is_in(request.headers.get("authorization", ""))
            reader = _SCRAPER if has_token else _identify_reader(guard, request, is_required=not at.is_open)
        except (NotIdentified, NotAllowed, DatabaseUnavailable) as error:
            return _rejection(401 if isinstance(error, NotIdentified) else 403)
        if request.method not in ("GET", "HEAD"):
            return PlainTextResponse("use GET\n", 405, {"Allow": "GET, HEAD"})
        reads_all = reader is not None and reader.role in READS_ALL_TENANTS
        if workers is not None and path.startswith(WORKERS_PATH):
            return await workers(path.removeprefix(WORKERS_PATH)) if reads_all else _rejection(403)
        whole = _combined(registry, *others) if at.is_open or reads_all else registry
        return _scrape(request, visible_metrics(whole, reader, at.access.models_of(reader)))

    async def application(scope: Scope, receive: Receive, send: Send) -> None:
        path = scope["path"]
        is_console = path == "/" or path.startswith("/console")
        handler = console if console is not None and is_console else await respond(Request(scope), path)
        await handler(scope, receive, send)

    server = MetricsServer(_bind(at), application, context, revoked)
    try:
        yield server
    finally:
        server.close()


def _bind(at: MetricsEndpoint) -> socket.socket:
    """Bind the first free port in the range. If none is free, raise the first port's PortTaken."""
    taken: PortTaken | None = None
    for port in range(at.port, min(at.port + at.ports, 1 << 16)):
        try:
            address = check_free(at.host, port, flag="--metrics-port")
            return socket.create_server((address, port), family=family_of(address), dualstack_ipv6=address == "::")
        except PortTaken as error:
            taken = taken or error
        except OSError as error:  # the port was taken after the check
            taken = taken or PortTaken(join(at.host, port), f"{error.strerror}; choose another port with --metrics-port")
    raise taken or ValueError(f"ports must be 1 or more (got {at.ports})")


def _scrape(request: Request, registry: CollectorRegistry) -> Response:
    encode, content_type = choose_encoder(request.headers.get("accept", ""))
    names = request.query_params.getlist("name[]")
    body = encode(registry.restricted_registry(names) if names else registry)
    if gzip_accepted(request.headers.get("accept-encoding", "")):
        return Response(gzip.compress(body), headers={"Content-Type": content_type, "Content-Encoding": "gzip"})
    return Response(body, headers={"Content-Type": content_type})


def _rejection(status: int) -> Response:
    text = "Send the scrape token, or a token or certificate with the role monitor or operator.\n"
    return PlainTextResponse(text, status, {"WWW-Authenticate": "Bearer"})


def _identify_reader(guard: HttpGuard, request: Request, *, is_required: bool) -> Caller | None:
    """Identify the reader of /metrics. On failure raise NotIdentified or NotAllowed if an identity `is_required`, else return None.

    A web page whose DNS name leads here always needs one. Prometheus may use such a name too, but it is no browser.
    """
    is_browser = "Gecko" in request.headers.get("user-agent", "") or "accept-language" in request.headers
    try:
        reader = guard.identify(guard.caller_of(request))
        guard.check(reader, READ_METHOD)
    except NotIdentified, NotAllowed:
        if is_required or (is_browser and is_public_name(request.headers.get("host", ""))):
            raise
        return None
    return reader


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
