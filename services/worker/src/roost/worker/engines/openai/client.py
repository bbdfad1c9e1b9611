"""The connections to one OpenAI-compatible server: its key, its proxy, its certificates, and where it sends those who ask."""

from __future__ import annotations

import os
import ssl
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from functools import cache
from typing import Final

import httpx

from roost.cluster.catalogue import ModelSpec
from roost.cluster.errors import ModelLoadFailed
from roost.worker.engines.http.pool import ConnectionPool
from roost.worker.engines.openai.proxies import proxy_to
from roost.worker.engines.openai.wire import Server

CONNECT_TIMEOUT_S: Final = 5.0
MAX_REDIRECTS: Final = 5
KEPT_S: Final = 1.0  # less than what servers keep

# Those by which a request goes on elsewhere as it is; after the others it would come without its body.
_REDIRECTS: Final = (httpx.codes.TEMPORARY_REDIRECT, httpx.codes.PERMANENT_REDIRECT)


async def open_client(spec: ModelSpec, environment: Mapping[str, str]) -> httpx.AsyncClient:
    """Nothing is connected yet. Raises ModelLoadFailed for a key, a proxy or certificates in the environment that cannot be used."""
    server = Server.of(spec)
    headers = {"Accept-Encoding": "identity", **_authorization(spec, environment)}  # text that comes bit by bit is not worth packing
    try:
        return httpx.AsyncClient(
            headers=headers,
            timeout=httpx.Timeout(server.timeout_s, connect=CONNECT_TIMEOUT_S),
            limits=httpx.Limits(max_connections=2 * spec.max_parallel + 2, keepalive_expiry=KEPT_S),
            verify=_certificates(spec, is_used=server.base_url.startswith("https:")),
            proxy=await proxy_to(server.base_url, environment),
            trust_env=False,
        )
    except (httpx.InvalidURL, ValueError) as error:
        raise ModelLoadFailed(spec.name, f"{server} cannot be asked through the proxy that the environment names: {error}") from error


async def open_pool(spec: ModelSpec, environment: Mapping[str, str]) -> ConnectionPool | None:
    """Return direct connections for forwarding, or None if the server needs a proxy or a password in its URL. Raises ModelLoadFailed."""
    url = Server.of(spec).base_url
    if "@" in url or await proxy_to(url, environment):
        return None
    headers = tuple((name.lower(), value) for name, value in _authorization(spec, environment).items())
    return ConnectionPool(url, headers, _certificates(spec, is_used=True) if url.startswith("https:") else None)


async def send(client: httpx.AsyncClient, request: httpx.Request) -> httpx.Response:
    """The answer, whose body is still to come, from wherever the server says that it is. Raises httpx.HTTPError."""
    response = await _begin(client, request)
    for _ in range(MAX_REDIRECTS):
        if response.status_code not in _REDIRECTS or response.next_request is None:
            break
        await response.aclose()
        response = await _begin(client, response.next_request)
    return response


async def _begin(client: httpx.AsyncClient, request: httpx.Request) -> httpx.Response:
    """Asked again where a connection that was kept had just been closed: nobody has read what was sent on it."""
    while True:
        is_kept = True

        async def look(event: str, _: object) -> None:
            nonlocal is_kept
            is_kept = is_kept and not event.startswith("connection.")

        request.extensions = {**request.extensions, "trace": look}
        try:
            return await client.send(request, stream=True)
        except (httpx.RemoteProtocolError, httpx.ReadError, httpx.WriteError):
            if not is_kept:
                raise


@asynccontextmanager
async def answer_to(client: httpx.AsyncClient, request: httpx.Request) -> AsyncIterator[httpx.Response]:
    """See `send`; the connection ends with the block."""
    response = await send(client, request)
    try:
        yield response
    finally:
        await response.aclose()


def _authorization(spec: ModelSpec, environment: Mapping[str, str]) -> Mapping[str, str]:
    variable = str(spec.options.get("api_key_env", ""))
    if not variable:
        return {}
    key = environment.get(variable, "").strip()
    if not key:
        raise ModelLoadFailed(spec.name, f"its API key must be in the environment variable {variable}, which is not set")
    if not (key.isascii() and key.isprintable()):  # said here, because whoever trips over it shows the key
        raise ModelLoadFailed(spec.name, f"the API key in the environment variable {variable} has characters that no key may have")
    return {"Authorization": f"Bearer {key}"}


def _certificates(spec: ModelSpec, *, is_used: bool) -> ssl.SSLContext:
    """The authorities that the environment names count where they are needed, and cannot hurt where they are not."""
    if not is_used:
        return _usual_certificates()
    try:
        return httpx.create_ssl_context()
    except OSError as error:
        named = " and ".join(name for name in ("SSL_CERT_FILE", "SSL_CERT_DIR") if os.environ.get(name))
        raise ModelLoadFailed(spec.name, f"the authorities that {named} names in the environment cannot be read: {error}") from error


@cache
def _usual_certificates() -> ssl.SSLContext:
    """Read once, for it takes longer than all else about a client; only a server that sends on to https:// needs them."""
    return httpx.create_ssl_context(trust_env=False)
