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
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Final

from roost.service.auth.host_header import is_public_name
from roost.service.auth.trusted_network import NETWORK_VARIABLE, TrustedNetwork, find_trusted_network

TOKEN_FILE: Final = Path("/scraping/metrics.token")
HEAD_TIMEOUT_S: Final = 30.0
CHUNK_BYTES: Final = 64 * 1024
MAX_CONNECTIONS: Final = 256
_FORBIDDEN: Final = (
    b"HTTP/1.1 403 Forbidden\r\nConnection: close\r\n\r\n"
    b"Other sites and DNS names may not use this port. Open it at 127.0.0.1 or localhost; see docs/reference/compose.md.\n"
)
_UNAUTHORIZED: Final = (
    b'HTTP/1.1 401 Unauthorized\r\nWWW-Authenticate: Basic realm="Roost"\r\nConnection: close\r\n\r\n'
    b"Give any user name, and this password: docker compose exec gateway cat state/metrics.token\n"
    b"Beside a token of Grafana's own, send it as `Proxy-Authorization: Bearer PASSWORD`.\n"
)
_UNAVAILABLE: Final = b"HTTP/1.1 502 Bad Gateway\r\nConnection: close\r\n\r\nThe service is not running. See: docker compose ps\n"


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
    """Checks the head of a connection's first request, and then copies bytes. The service closes it after that request."""

    def __init__(self, host: str, port: int, token_file: Path | None, trusted: TrustedNetwork | None = None) -> None:
        """Relay to `host` and `port`. With `token_file`, require its token from callers outside `trusted`."""
        self._connect = partial(asyncio.open_connection, host, port)
        self._token_file = token_file
        self._trusted = trusted
        self._connections = 0

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Handle a client's connection."""
        self._connections += 1
        try:
            with closing(writer), suppress(OSError, asyncio.IncompleteReadError, asyncio.LimitOverrunError):
                if self._connections <= MAX_CONNECTIONS:
                    await self._relay(reader, writer)
        finally:
            self._connections -= 1

    async def _relay(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), HEAD_TIMEOUT_S)
        request_line, *lines = head.decode("latin-1").removesuffix("\r\n\r\n").split("\r\n")
        headers = {_name(line): line.partition(":")[2].strip() for line in lines}
        if is_from_other_site(headers):
            writer.write(_FORBIDDEN)
            return
        is_trusted = self._trusted is not None and self._trusted.admits(writer.get_extra_info("peername")[0])
        if self._token_file is not None and not is_trusted:
            # A client that logs in to Grafana needs Authorization for that.
            name = "proxy-authorization" if "proxy-authorization" in headers else "authorization"
            if not has_password(headers.get(name, ""), self._token_file):
                writer.write(_UNAUTHORIZED)
                return
            lines = [line for line in lines if _name(line) != name]  # Grafana would take it for a login
        # A second request on this connection would go unchecked. A browser sends none after asking for a WebSocket.
        if "upgrade" not in headers:
            lines = [*(line for line in lines if _name(line) != "connection"), "Connection: close"]
        try:
            service_reader, service_writer = await self._connect()
        except OSError:
            writer.write(_UNAVAILABLE)
            return
        service_writer.write("\r\n".join([request_line, *lines, "", ""]).encode("latin-1"))
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(_copy(reader, service_writer))
            tasks.create_task(_copy(service_reader, writer))


def _name(header_line: str) -> str:
    return header_line.partition(":")[0].strip().lower()


async def _copy(source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
    """Copy until `source` ends, and then close `target`, which also ends the copy in the other direction."""
    with closing(target), suppress(OSError):
        while data := await source.read(CHUNK_BYTES):
            target.write(data)
            await target.drain()


async def _run(address: str, token_file: Path | None, trusted: TrustedNetwork | None) -> None:
    host, _, port = address.partition(":")
    proxy = MonitoringProxy(host, int(port), token_file, trusted)
    server = await asyncio.start_server(proxy.serve, "0.0.0.0", int(port))  # noqa: S104 - Compose publishes it on loopback
    await server.serve_forever()


if __name__ == "__main__":
    network = find_trusted_network(os.environ.get(NETWORK_VARIABLE, ""))
    asyncio.run(_run(sys.argv[1], TOKEN_FILE if needs_password(os.environ) else None, network))
