"""Publish Prometheus, Grafana or Alertmanager on the host, and keep web pages out: `python -m ... HOST:PORT` listens on the same port.

None of the three checks the Host header, so a page could read them by DNS rebinding. Alertmanager also allows every CORS origin.
With keys required, the gateway's metrics token is the password of all but the cluster's own containers.
"""

import asyncio
import base64
import hmac
import os
import sys
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

lazy import aiohttp
lazy from starlette.requests import HTTPConnection, Request
lazy from starlette.responses import PlainTextResponse, StreamingResponse
lazy from starlette.types import ASGIApp, Receive, Scope, Send
lazy from starlette.websockets import WebSocket, WebSocketDisconnect
lazy from yarl import URL

from roost.infra.auth.host_header import is_public_name
from roost.infra.auth.trusted_network import NETWORK_VARIABLE, TrustedNetwork, find_trusted_network
lazy from roost.infra.http.server import HttpConnection, http_config

TOKEN_FILE: Final = Path("/scraping/metrics.token")
HEAD_TIMEOUT_S: Final = 30.0
MAX_REQUESTS: Final = 256
_FORBIDDEN: Final = "Other sites and DNS names may not use this port. Open it at 127.0.0.1 or localhost; see docs/reference/compose.md.\n"
_UNAUTHORIZED: Final = (
    "Give any user name, and this password: docker compose exec gateway cat state/metrics.token\n"
    "Beside a token of Grafana's own, send it as `Proxy-Authorization: Bearer PASSWORD`.\n"
)
_UNAVAILABLE: Final = "The service is not running. See: docker compose ps\n"
_HOP_BY_HOP: Final = frozenset({"connection", "expect", "keep-alive", "te", "trailer", "transfer-encoding", "upgrade"})


def is_from_other_site(headers: Mapping[str, str]) -> bool:
    """Return whether a web page other than the service's own may have sent a request. The names in `headers` are in lower case."""
    host, origin = headers.get("host", ""), headers.get("origin")
    has_other_origin = origin is not None and origin.partition("://")[2] != host
    return has_other_origin or is_public_name(host)


def needs_password(environment: Mapping[str, str]) -> bool:
    """Return whether the cluster requires keys."""
    return environment.get("ROOST_COORDINATOR_OWNER_ONLY") != "false"  # see deploy/docker/choices/networks.yml


def has_password(authorization: str, token_file: Path) -> bool:
    """Return whether an Authorization header has the file's token, as a bearer token or as the password of any user."""
    scheme, _, credential = authorization.partition(" ")
    try:
        token = token_file.read_bytes().strip()
        given = base64.b64decode(credential).partition(b":")[2] if scheme.lower() == "basic" else credential.encode()
    except OSError, ValueError:
        return False
    return bool(token) and hmac.compare_digest(given, token)


class MonitoringProxy:
    """An ASGI application that checks each request, and relays it to `url`. With `token_file`, callers outside `trusted` need its token."""

    def __init__(self, url: str, token_file: Path | None, trusted: TrustedNetwork | None = None) -> None:
        self._url = url
        self._token_file = token_file
        self._trusted = trusted
        self._requests = 0

    async def listen(self, host: str, port: int) -> asyncio.Server:
        """Start to accept connections."""
        config = http_config(self, HEAD_TIMEOUT_S, has_websockets=True)
        return await asyncio.get_running_loop().create_server(lambda: HttpConnection(config), host, port)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        headers = HTTPConnection(scope).headers
        is_trusted = self._trusted is not None and self._trusted.admits(scope["client"][0])
        token_file = None if is_trusted else self._token_file
        # A client that logs in to Grafana needs Authorization for that.
        password = "proxy-authorization" if "proxy-authorization" in headers else "authorization"
        respond: ASGIApp
        if is_from_other_site(headers):
            respond = PlainTextResponse(_FORBIDDEN, 403)
        elif token_file is not None and not has_password(headers.get(password, ""), token_file):
            respond = PlainTextResponse(_UNAUTHORIZED, 401, {"WWW-Authenticate": 'Basic realm="Roost"'})
        elif self._requests >= MAX_REQUESTS:
            respond = PlainTextResponse("Too many requests are open.\n", 503)
        else:
            dropped = _HOP_BY_HOP if token_file is None else _HOP_BY_HOP | {password}  # Grafana would take it for a login
            respond = partial(self._relay, [(name, value) for name, value in headers.items() if name not in dropped])
        await respond(scope, receive, send)

    async def _relay(self, headers: list[tuple[str, str]], scope: Scope, receive: Receive, send: Send) -> None:
        url = URL(self._url).with_path(scope["raw_path"].decode(), encoded=True)
        url = URL(f"{url}?{query.decode()}", encoded=True) if (query := scope["query_string"]) else url
        self._requests += 1
        try:
            # Each request has a session of its own, so no caller gets another's cookies.
            async with aiohttp.ClientSession(
                timeout=aiohttp.ClientTimeout(), skip_auto_headers=("Accept-Encoding", "Content-Type")
            ) as session:
                if scope["type"] == "websocket":
                    await _relay_websocket(WebSocket(scope, receive, send), session, url, headers)
                    return
                request = Request(scope, receive)
                has_body = "content-length" in request.headers or "transfer-encoding" in request.headers
                body = request.stream() if has_body else None
                try:
                    response = await session.request(
                        request.method, url, headers=headers, data=body, allow_redirects=False, auto_decompress=False
                    )
                except aiohttp.ClientError:
                    await PlainTextResponse(_UNAVAILABLE, 502)(scope, receive, send)
                    return
                async with response:
                    relayed = StreamingResponse(response.content.iter_any(), response.status)
                    relayed.raw_headers = [each for each in response.raw_headers if each[0].decode("latin-1").lower() not in _HOP_BY_HOP]
                    await relayed(scope, receive, send)
        finally:
            self._requests -= 1


async def _relay_websocket(browser: WebSocket, session: aiohttp.ClientSession, url: URL, headers: list[tuple[str, str]]) -> None:
    """Copy the messages of a WebSocket, such as Grafana Live's, until either side closes it."""

    async def to_service() -> None:
        while (message := await browser.receive())["type"] == "websocket.receive":
            await (service.send_bytes(message["bytes"]) if message.get("text") is None else service.send_str(message["text"]))
        await service.close()

    headers = [(name, value) for name, value in headers if not name.startswith("sec-websocket-")]
    with suppress(aiohttp.ClientError, WebSocketDisconnect, RuntimeError, ExceptionGroup):  # Starlette raises RuntimeError once closed
        async with session.ws_connect(url, headers=headers, protocols=browser.scope["subprotocols"]) as service:
            await browser.accept(service.protocol)
            async with asyncio.TaskGroup() as tasks:
                sending = tasks.create_task(to_service())
                async for message in service:
                    await (browser.send_text if message.type is aiohttp.WSMsgType.TEXT else browser.send_bytes)(message.data)
                sending.cancel()
    with suppress(WebSocketDisconnect, RuntimeError):
        await browser.close()


async def _run(address: str, token_file: Path | None, trusted: TrustedNetwork | None) -> None:
    proxy = MonitoringProxy(f"http://{address}", token_file, trusted)
    server = await proxy.listen("0.0.0.0", int(address.partition(":")[2]))  # noqa: S104 - Compose publishes it on loopback
    await server.serve_forever()


if __name__ == "__main__":
    network = find_trusted_network(os.environ.get(NETWORK_VARIABLE, ""))
    asyncio.run(_run(sys.argv[1], TOKEN_FILE if needs_password(os.environ) else None, network))
