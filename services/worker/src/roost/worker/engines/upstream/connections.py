"""Open connections to a model server, with its API key, proxy, CA certificates and redirects."""

import os
from collections.abc import Mapping
from typing import Final

import aiohttp

from roost.cluster.catalogue import ModelSpec
from roost.cluster.errors import ModelLoadFailed
from roost.infra.http.client import HttpClient, check_proxy, trusted_certificates
from roost.infra.http.proxies import proxy_to
from roost.worker.engines.upstream.errors import read_error
from roost.worker.engines.upstream.server import Server
from roost.worker.redirects import redirect_guard

MAX_ERROR_BYTES: Final = 64 * 1024
CONNECT_TIMEOUT_S: Final = 5.0
_REDIRECTS: Final = (307, 308)  # only these keep the request's method and body


async def open_client(spec: ModelSpec, environment: Mapping[str, str]) -> HttpClient:
    """Create a client without connecting. Raises ModelLoadFailed if the environment's key, proxy or certificates are unusable."""
    server = Server.of(spec)
    try:
        return new_client(spec, server, authorization(spec, environment), await proxy_to(server.base_url, environment))
    except ValueError as error:
        raise ModelLoadFailed(spec.name, f"{server} cannot be reached through the proxy in the environment: {error}") from error


def new_client(spec: ModelSpec, server: Server, headers: Mapping[str, str], proxy: str | None = None) -> HttpClient:
    """Create a client that sends `headers` with each request. Raises ModelLoadFailed if the CA certificates are unusable."""
    client = HttpClient(
        headers,
        timeout_s=server.timeout_s,
        connect_s=CONNECT_TIMEOUT_S,
        socket_path=server.socket_path,
        redirects=_REDIRECTS,
        guard=redirect_guard(server.base_url, is_confined=spec.is_confined),
    )
    if proxy is not None:
        check_proxy(proxy)
        client.proxy_for = lambda _: proxy
    if server.base_url.startswith("https:"):
        try:
            certificates = trusted_certificates()
        except OSError as error:
            named = " and ".join(name for name in ("SSL_CERT_FILE", "SSL_CERT_DIR") if os.environ.get(name))
            raise ModelLoadFailed(spec.name, f"the CA certificates in {named} cannot be read: {error}") from error
        client.tls = lambda: certificates
    return client


async def read_text(response: aiohttp.ClientResponse, limit: int) -> str:
    """Return the first `limit` bytes of the body as text."""
    body = bytearray()
    async for block in response.content.iter_any():
        body += block
        if len(body) > limit:
            break
    return body[:limit].decode("utf-8-sig", "replace")


async def error_message_of(response: aiohttp.ClientResponse) -> str:
    """Return the message of an error response, or the start of its body."""
    headers = tuple((name.lower(), value) for name, value in response.headers.items())
    return read_error(headers, (await read_text(response, MAX_ERROR_BYTES)).encode())[1]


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
