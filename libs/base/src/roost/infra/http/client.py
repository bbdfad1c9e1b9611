"""Call HTTP servers with aiohttp, through a proxy or a Unix socket if need be.

Redirects are followed here, since each one may need another proxy and must pass a guard. A failed call raises `aiohttp.ClientError`, whose
message has no URL: that may hold a key.
"""

import asyncio
import io
import json
import math
import os
import socket
import ssl
from collections.abc import Callable, Coroutine, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from contextvars import ContextVar
from dataclasses import KW_ONLY, dataclass, field
from functools import lru_cache, partial
from typing import Any, Final, NamedTuple, Self, cast
from urllib.parse import quote, urljoin, urlsplit

import aiohttp
from aiohttp.client_proto import ResponseHandler
from aiohttp.connector import Connection
from multidict import CIMultiDict
from yarl import URL
lazy import aiohttp_socks
lazy import certifi

from roost.cluster.errors import message_of

ALL_REDIRECTS: Final = (301, 302, 303, 307, 308)
MAX_REDIRECTS: Final = 20
IDLE_S: Final = 1.5  # below the keep-alive timeout of common servers
BACKLOG_RETRY_S: Final = 0.005
MAX_HEADER_BYTES: Final = 64 * 1024
_WRITTEN_AT_ONCE_BYTES: Final = 1024 * 1024  # aiohttp warns of larger bodies, unless they are files
_KEPT_IN_URLS: Final = "%/:@!$&'()*+,;=?[]|~"
_SOCKS: Final = ("socks5", "socks5h")
_is_reused: Final = ContextVar[bool]("is_reused")


class ConnectFailed(aiohttp.ClientConnectionError):
    """No connection to the server could be opened."""


class ConnectTimedOut(ConnectFailed, TimeoutError):
    """The server has neither accepted nor refused the connection in time."""


class Reply(NamedTuple):
    """A whole response. `response` has its headers."""

    status: int
    body: bytes
    response: aiohttp.ClientResponse

    def json(self) -> Any:
        """Parse the body of a successful response. Raises aiohttp.ClientError, ValueError."""
        check_status(self.response)
        return json.loads(self.body)


def check_status(response: aiohttp.ClientResponse) -> None:
    """Raise aiohttp.ClientError unless the status is 2xx."""
    if not 200 <= response.status < 300:
        raise aiohttp.ClientError(f"the server returned {response.status} {response.reason}")


def trusted_certificates() -> ssl.SSLContext:
    """Return a context that trusts the CAs in SSL_CERT_FILE or SSL_CERT_DIR, or else Mozilla's. Takes 20 ms. Raises OSError."""
    file, folder = os.environ.get("SSL_CERT_FILE"), os.environ.get("SSL_CERT_DIR")
    if folder and not file:
        return ssl.create_default_context(capath=folder)
    return ssl.create_default_context(cafile=file or certifi.where())


def parse_url(text: str) -> URL:
    """Parse an HTTP URL. Unlike yarl alone, keep its escapes, which a signature may cover. Raises aiohttp.InvalidURL."""
    try:
        url, parts = URL(text), urlsplit(text)
        if url.scheme in ("http", "https") and url.raw_host and url.port:
            path, query = (quote(part, safe=_KEPT_IN_URLS, errors="surrogateescape") for part in (parts.path, parts.query))
            return URL(f"{url.with_path('')}{path}{'?' if query else ''}{query}", encoded=True)
    except ValueError:
        pass
    raise aiohttp.InvalidURL("not a valid http:// or https:// URL")


def check_proxy(proxy: str) -> URL:
    """Parse a proxy's URL. Raises aiohttp.InvalidURL."""
    try:
        if (url := URL(proxy)).scheme in ("http", "https", *_SOCKS) and url.raw_host:
            return url
    except ValueError:
        pass
    raise aiohttp.InvalidURL("a proxy must be http://HOST:PORT, https://HOST:PORT or socks5://HOST:PORT")


@dataclass(eq=False, repr=False)
class HttpClient:
    """Keep-alive connections, and what all requests on them share. `headers` go with each, but not Authorization to another server.

    - `timeout_s`: the longest silence of a server, and `connect_s` that for connecting if it differs.
    - `tls`: creates the context for HTTPS, in a thread and only when it is needed.
    - `proxy_for`: returns the proxy for a URL, or None.
    - `socket_path`: a Unix socket that replaces every host.
    - `redirects`: the statuses to follow. `guard` gets each target first, in a thread, and raises to refuse it.
    - `new_socket`: creates each TCP socket, from a result of `getaddrinfo`.
    """

    headers: Mapping[str, str] = field(default_factory=dict)
    _: KW_ONLY
    timeout_s: float = math.inf
    connect_s: float | None = None
    tls: Callable[[], ssl.SSLContext] = trusted_certificates
    proxy_for: Callable[[str], str | None] | None = None
    socket_path: str = ""
    redirects: tuple[int, ...] = ()
    guard: Callable[[str], None] | None = None
    keeps_cookies: bool = False
    new_socket: aiohttp.SocketFactoryType | None = None

    def __post_init__(self) -> None:
        self._sessions: dict[tuple[URL | None, bool], aiohttp.ClientSession] = {}  # by SOCKS proxy, and whether none is reused
        self._context: ssl.SSLContext | None = None
        self._is_closed = False

    async def call(self, method: str, url: str, **options: Any) -> Reply:
        """Like `send`, but read the whole response."""
        async with await self.send(method, url, **options) as response:
            return Reply(response.status, await response.read(), response)

    def call_blocking(self, method: str, url: str, **options: Any) -> Reply:
        """Like `call`, on connections that last for this call."""
        return self.run_blocking(self.call(method, url, **options))

    def run_blocking[T](self, work: Coroutine[None, None, T]) -> T:
        """Run `work`, which uses this client, in an event loop of its own. Then close the connections that it has opened."""

        async def run() -> T:
            try:
                return await work
            finally:
                await self._disconnect()

        if not _has_running_loop():
            return asyncio.run(run())
        with ThreadPoolExecutor(1) as thread:
            return thread.submit(asyncio.run, run()).result()

    async def send(  # noqa: PLR0913
        self,
        method: str,
        url: str | URL,
        *,
        headers: Iterable[tuple[str, str]] | Mapping[str, str] = (),
        body: bytes | None = None,
        json_body: object = None,
        timeout_s: float | None = None,
        is_raw: bool = False,
    ) -> aiohttp.ClientResponse:
        """Send a request, and return the response with its body unread. Close it by `async with`. `is_raw`: never decompress it."""
        target = parse_url(url) if isinstance(url, str) else url
        sent = CIMultiDict({"Accept-Encoding": "identity", **self.headers})  # compression does not pay for tokens or weights
        sent.update(headers)
        if json_body is not None:
            body, sent["Content-Type"] = json.dumps(json_body).encode(), "application/json"
        redirects = 0
        while True:
            if target.raw_user is not None or target.raw_password is not None:
                sent["Authorization"] = aiohttp.encode_basic_auth(target.user or "", target.password or "")
                target = target.with_user(None)
            response = await self._send_once(method, target, sent, body, timeout_s or self.timeout_s, is_raw=is_raw)
            if response.status not in self.redirects or "location" not in response.headers or redirects == MAX_REDIRECTS:
                return response
            redirects += 1
            response.release()
            before, target = target, _redirect_target(target, response.headers["location"])
            if self.guard is not None:
                await asyncio.to_thread(self.guard, str(target))
            if not _is_same_server(before, target):
                sent.popall("Authorization", None)

    async def _send_once(
        self, method: str, url: URL, headers: CIMultiDict[str], body: bytes | None, timeout_s: float, *, is_raw: bool
    ) -> aiohttp.ClientResponse:
        """Send a request. If a reused connection closes, as when the server had just given it up, try once more on a new one."""
        proxy = check_proxy(named) if self.proxy_for is not None and (named := self.proxy_for(str(url))) else None
        socks = proxy if proxy is not None and proxy.scheme in _SOCKS else None
        context = await self._tls_context() if url.scheme == "https" or (proxy is not None and proxy.scheme == "https") else True
        connect_s = min(self.connect_s or timeout_s, timeout_s)
        timeout = _timeouts(connect_s, timeout_s)
        is_retry = False
        while True:
            _is_reused.set(False)
            try:
                # aiohttp has no limit for sending the body.
                async with nullcontext() if timeout.sock_read is None else asyncio.timeout(connect_s + 2 * timeout_s):
                    return await self._session(socks, is_fresh=is_retry).request(
                        method,
                        url,
                        headers=headers,
                        data=io.BytesIO(body) if body and len(body) >= _WRITTEN_AT_ONCE_BYTES else body or None,
                        timeout=timeout,
                        ssl=context,
                        proxy=None if socks else proxy,
                        allow_redirects=False,
                        auto_decompress=not is_raw,
                    )
            except aiohttp.ConnectionTimeoutError:
                raise ConnectTimedOut(f"no connection within {connect_s:g} s") from None
            except aiohttp.ClientConnectorError as error:
                raise ConnectFailed(message_of(error.__cause__ or error)) from error
            except aiohttp.ClientResponseError as error:
                who = "the proxy" if isinstance(error, aiohttp.ClientHttpProxyError) else "not a valid HTTP response"
                raise aiohttp.ClientError(f"{who}: {' '.join(error.message.split())[:200]}") from None
            except (aiohttp.ServerDisconnectedError, aiohttp.ClientOSError, aiohttp.ClientConnectionResetError) as error:
                if not _is_reused.get():
                    raise aiohttp.ClientConnectionError("the server closed the connection without a response") from error
                is_retry = True
            except _socks_errors(socks) as error:
                raise ConnectFailed(f"the proxy: {message_of(error)}") from error
            except TimeoutError:
                raise aiohttp.SocketTimeoutError(f"no response within {timeout_s:g} s") from None

    async def _tls_context(self) -> ssl.SSLContext:
        if self._context is None:
            try:
                context = await asyncio.to_thread(self.tls)
            except OSError as error:
                raise ConnectFailed(f"the CA certificates cannot be read: {error}") from error
            self._context = self._context or context  # connections are reused only with the same context
        return self._context

    def _session(self, socks: URL | None, *, is_fresh: bool) -> aiohttp.ClientSession:
        if self._is_closed:
            raise aiohttp.ClientConnectionError("the client has been closed")
        if (socks, is_fresh) not in self._sessions:
            new_jar = aiohttp.CookieJar(unsafe=True, quote_cookie=False) if self.keeps_cookies else aiohttp.DummyCookieJar()
            self._sessions[socks, is_fresh] = aiohttp.ClientSession(
                connector=self._connector(socks, {"force_close": True} if is_fresh else {"keepalive_timeout": IDLE_S}),
                cookie_jar=next((each.cookie_jar for each in self._sessions.values()), new_jar),
                request_class=_Request,
                max_line_size=MAX_HEADER_BYTES,
                max_field_size=MAX_HEADER_BYTES,
            )
        return self._sessions[socks, is_fresh]

    def _connector(self, socks: URL | None, reuse: Mapping[str, Any]) -> aiohttp.BaseConnector:
        """Create a connector without a limit: the callers bound their requests."""
        if self.socket_path:
            return _UnixConnector(self.socket_path, limit=0, **reuse)
        if socks is None:
            return aiohttp.TCPConnector(limit=0, use_dns_cache=False, socket_factory=self.new_socket, **reuse)
        host, port = socks.host or "", socks.port or 1080
        return aiohttp_socks.ProxyConnector(host, port, username=socks.user, password=socks.password, rdns=True, limit=0, **reuse)

    async def _disconnect(self) -> None:
        while self._sessions:
            await self._sessions.popitem()[1].close()

    async def aclose(self) -> None:
        """Close all connections, and reject further requests."""
        self._is_closed = True
        await self._disconnect()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()


class _UnixConnector(aiohttp.UnixConnector):
    """Waits while the server's backlog is full. Unlike with TCP, the kernel does not try again."""

    async def _create_connection(self, req: aiohttp.ClientRequest, traces: object, timeout: object) -> ResponseHandler:  # noqa: ARG002, ASYNC109
        while True:
            with socket.socket(socket.AF_UNIX) as link:
                link.setblocking(False)
                try:
                    link.connect(self.path)
                except BlockingIOError:
                    await asyncio.sleep(BACKLOG_RETRY_S)
                except OSError as error:
                    raise ConnectFailed(str(error)) from error
                else:
                    return (await self._loop.create_unix_connection(self._factory, sock=socket.socket(fileno=link.detach())))[1]


class _Request(aiohttp.ClientRequest):
    """Guards its connection, and tells its task whether that has been used before. aiohttp's tracing would cost a tenth of a request."""

    async def send(self, conn: Connection) -> aiohttp.ClientResponse:
        protocol = cast("ResponseHandler", conn.protocol)  # its class depends on the connector
        _is_reused.set("connection_lost" in vars(protocol))
        if not _is_reused.get():
            vars(protocol)["connection_lost"] = partial(_connection_lost, protocol)
        return await super().send(conn)


def _connection_lost(protocol: ResponseHandler, error: BaseException | None) -> None:
    """Fail a body that breaks off. aiohttp takes a reset for the end of an unframed one, and waits forever after a malformed chunk."""
    if (error or protocol.exception()) and (body := protocol._payload) is not None and not body.is_eof():  # noqa: SLF001
        body.set_exception(aiohttp.ClientPayloadError("the response broke off"))
    type(protocol).connection_lost(protocol, error)


def _redirect_target(url: URL, location: str) -> URL:
    try:
        return parse_url(urljoin(str(url), location))
    except ValueError:
        raise aiohttp.ClientError("the server redirects to an invalid URL") from None


def _is_same_server(before: URL, after: URL) -> bool:
    """Return whether a redirect stays with its server, also by moving from port 80 to HTTPS on port 443."""
    old, new = ((url.scheme, url.port) for url in (before, after))
    return before.raw_host == after.raw_host and (old == new or (old, new) == (("http", 80), ("https", 443)))


def _socks_errors(socks: URL | None) -> tuple[type[Exception], ...]:
    if socks is None:  # the library is then not imported, and need not be installed
        return ()
    return aiohttp_socks.ProxyError, aiohttp_socks.ProxyConnectionError, aiohttp_socks.ProxyTimeoutError, EOFError


@lru_cache(maxsize=64)
def _timeouts(connect_s: float, read_s: float) -> aiohttp.ClientTimeout:
    connect, read = (None if math.isinf(seconds) else seconds for seconds in (connect_s, read_s))
    return aiohttp.ClientTimeout(connect=connect, sock_read=read)


def _has_running_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True
