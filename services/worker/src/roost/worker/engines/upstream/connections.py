"""Open connections to a model server, with its API key, proxy, CA certificates and redirects.

httpx makes the management calls, such as health checks. It carries inference calls only where `ConnectionPool` cannot.
"""

import os
import ssl
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from functools import cache
from typing import Final

import httpx

from roost.cluster.catalogue import ModelSpec
from roost.cluster.errors import ModelLoadFailed
from roost.worker.engines.upstream.errors import read_error
from roost.worker.engines.upstream.pool import CONNECT_TIMEOUT_S, ConnectionPool
from roost.worker.engines.upstream.proxies import proxy_to
from roost.worker.engines.upstream.server import Server
from roost.worker.redirects import async_redirect_hooks

MAX_ERROR_BYTES: Final = 64 * 1024
MAX_REDIRECTS: Final = 5
KEEPALIVE_S: Final = 1.0  # shorter than servers' keep-alive timeouts

# Only these redirects keep the request's method and body.
_REDIRECTS: Final = (httpx.codes.TEMPORARY_REDIRECT, httpx.codes.PERMANENT_REDIRECT)


async def open_client(spec: ModelSpec, environment: Mapping[str, str]) -> httpx.AsyncClient:
    """Create a client without connecting. Raises ModelLoadFailed if the environment's key, proxy or certificates are unusable."""
    server = Server.of(spec)
    try:
        return new_client(spec, server, authorization(spec, environment), await proxy_to(server.base_url, environment))
    except (httpx.InvalidURL, ValueError) as error:
        raise ModelLoadFailed(spec.name, f"{server} cannot be reached through the proxy in the environment: {error}") from error


def new_client(spec: ModelSpec, server: Server, headers: Mapping[str, str], proxy: str | None = None) -> httpx.AsyncClient:
    """Create a client that sends `headers` with each request. Raises ModelLoadFailed if the CA certificates are unusable."""
    limits = httpx.Limits(max_connections=2 * spec.max_parallel + 2, keepalive_expiry=KEEPALIVE_S)
    certificates = _certificates(spec, is_used=server.base_url.startswith("https:"))
    return httpx.AsyncClient(
        headers={"Accept-Encoding": "identity", **headers},  # compression does not pay for streamed tokens
        timeout=httpx.Timeout(server.timeout_s, connect=CONNECT_TIMEOUT_S),
        transport=httpx.AsyncHTTPTransport(verify=certificates, limits=limits, proxy=proxy, uds=server.socket_path or None),
        trust_env=False,
        event_hooks={"request": async_redirect_hooks(server.base_url, is_confined=spec.is_confined)},
    )


async def open_pool(spec: ModelSpec, environment: Mapping[str, str]) -> ConnectionPool | None:
    """Return a pool of keep-alive connections straight to the model's server. Raises ModelLoadFailed.

    Return None if the server needs a proxy or has a password in its URL, which the pool does not support.
    """
    url = Server.of(spec).base_url
    if "@" in url or await proxy_to(url, environment):
        return None
    headers = tuple((name.lower(), value) for name, value in authorization(spec, environment).items())
    return ConnectionPool(url, headers, _certificates(spec, is_used=True) if url.startswith("https:") else None)


async def send(client: httpx.AsyncClient, request: httpx.Request) -> httpx.Response:
    """Send a request, follow redirects, and return the response with its body unread. Raises httpx.HTTPError."""
    response = await _begin(client, request)
    for _ in range(MAX_REDIRECTS):
        if response.status_code not in _REDIRECTS or response.next_request is None:
            break
        await response.aclose()
        response = await _begin(client, response.next_request)
    return response


async def _begin(client: httpx.AsyncClient, request: httpx.Request) -> httpx.Response:
    """Send a request. Retry if the server had just closed the reused connection, in which case it never read the request."""
    while True:
        is_reused = True

        async def trace(event: str, _: object) -> None:
            nonlocal is_reused
            is_reused = is_reused and not event.startswith("connection.")

        request.extensions = {**request.extensions, "trace": trace}
        try:
            return await client.send(request, stream=True)
        except httpx.RemoteProtocolError, httpx.ReadError, httpx.WriteError:
            if not is_reused:
                raise


@asynccontextmanager
async def open_response(client: httpx.AsyncClient, request: httpx.Request) -> AsyncIterator[httpx.Response]:
    """Like `send`, but close the response when the block ends."""
    response = await send(client, request)
    try:
        yield response
    finally:
        await response.aclose()


async def read_text(response: httpx.Response, limit: int) -> str:
    """Return the first `limit` bytes of the body as text."""
    body = bytearray()
    async for block in response.aiter_bytes():
        body += block
        if len(body) > limit:
            break
    return body[:limit].decode("utf-8-sig", "replace")


async def error_message_of(response: httpx.Response) -> str:
    """Return the message of an error response, or the start of its body."""
    return read_error(tuple(response.headers.items()), (await read_text(response, MAX_ERROR_BYTES)).encode())[1]


def authorization(spec: ModelSpec, environment: Mapping[str, str]) -> Mapping[str, str]:
    """Return the header with the API key that `options.api_key_env` names, if any. Raises ModelLoadFailed if the key is unusable."""
    variable = str(spec.options.get("api_key_env", ""))
    if not variable:
        return {}
    key = environment.get(variable, "").strip()
    if not key:
        raise ModelLoadFailed(spec.name, f"its API key must be in the environment variable {variable}, which is not set")
    if not (key.isascii() and key.isprintable()):  # checked here, because the HTTP library's error would show the key
        raise ModelLoadFailed(spec.name, f"the API key in the environment variable {variable} has characters that are not printable ASCII")
    return {"Authorization": f"Bearer {key}"}


def _certificates(spec: ModelSpec, *, is_used: bool) -> ssl.SSLContext:
    """Return the SSL context for connections to a model server. `is_used` says whether they need TLS.

    Without TLS, SSL_CERT_FILE and SSL_CERT_DIR are ignored, so that a bad value cannot break plain HTTP.
    """
    if not is_used:
        return _default_certificates()
    try:
        return httpx.create_ssl_context()
    except OSError as error:
        named = " and ".join(name for name in ("SSL_CERT_FILE", "SSL_CERT_DIR") if os.environ.get(name))
        raise ModelLoadFailed(spec.name, f"the CA certificates in {named} cannot be read: {error}") from error


@cache
def _default_certificates() -> ssl.SSLContext:
    """Load the default CA certificates once, because that is slow. A plain HTTP server needs them only if it redirects to HTTPS."""
    return httpx.create_ssl_context(trust_env=False)
