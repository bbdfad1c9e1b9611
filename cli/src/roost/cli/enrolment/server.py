"""The enrolment server: the HTTPS port of `roost init`, where other machines join the cluster and renew their certificates.

Callers are anonymous until their request is read, so connections, time and bytes are all bounded. A connection carries one request.
"""

import asyncio
import socket
import ssl
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from http import HTTPStatus
from typing import Final

import h11

from roost.cli.enrolment import messages
from roost.cli.enrolment.errors import EnrolmentRejected
from roost.cli.enrolment.issuer import CertificateIssuer
from roost.cli.enrolment.messages import MAX_BODY_BYTES, JsonRecord, RejectionResponse
from roost.cli.runner import print_stderr
from roost.service.process.addresses import family_of

MAX_HEADER_BYTES: Final = 8192
ACCEPT_RETRY_S: Final = 0.1
_PATHS: Final = (messages.AUTHORITY_PATH, messages.JOIN_PATH, messages.RENEW_PATH, messages.REVOCATIONS_PATH)


@dataclass(frozen=True, slots=True)
class EnrolmentLimits:
    """Connection limits of the HTTPS server through which machines join the cluster."""

    connections: int = 256
    connections_per_source: int = 8
    timeout_s: float = 20.0  # for a whole connection
    rejection_delay_s: float = 1.0  # slows the growth of the audit log


def listening_socket(host: str, port: int) -> socket.socket:
    """Bind a non-blocking listening socket. The host "::" also accepts IPv4. Raises OSError."""
    listener = socket.create_server((host, port), family=family_of(host), dualstack_ipv6=host == "::")
    listener.setblocking(False)
    return listener


class EnrolmentServer:
    """Serves join and renewal requests over TLS, and passes them to a `CertificateIssuer`."""

    def __init__(self, issuer: CertificateIssuer, context: ssl.SSLContext, limits: EnrolmentLimits = EnrolmentLimits()) -> None:
        self._issuer = issuer
        self._context = context
        self._limits = limits
        self._open: Counter[str] = Counter()

    async def serve(self, listener: socket.socket) -> None:
        """Accept connections until cancelled. A connection over a limit is closed before the TLS handshake."""
        loop = asyncio.get_running_loop()
        async with asyncio.TaskGroup() as connections:
            while True:
                try:
                    connection, address = await loop.sock_accept(listener)
                except OSError:  # the peer has already gone, or file descriptors have run out
                    await asyncio.sleep(ACCEPT_RETRY_S)
                    continue
                source = str(address[0]).removeprefix("::ffff:")
                if self._open.total() >= self._limits.connections or self._open[source] >= self._limits.connections_per_source:
                    connection.close()
                else:
                    self._open[source] += 1
                    connections.create_task(self._serve_connection(connection, source))
                await asyncio.sleep(0)  # `sock_accept` does not yield while connections are queued

    async def _serve_connection(self, connection: socket.socket, source: str) -> None:
        loop, reader = asyncio.get_running_loop(), asyncio.StreamReader(MAX_BODY_BYTES)
        transport = None
        try:
            with suppress(OSError):  # includes timeouts and TLS errors
                async with asyncio.timeout(self._limits.timeout_s):
                    protocol = asyncio.StreamReaderProtocol(reader)
                    transport, _ = await loop.connect_accepted_socket(lambda: protocol, connection, ssl=self._context)
                    transport.write(_encode(*await self._respond(reader, source)))
                    while await reader.read(MAX_BODY_BYTES):  # closing with unread input would reset the connection and lose the response
                        pass
        finally:
            if transport is not None:
                transport.abort()
            self._open -= Counter([source])

    async def _respond(self, reader: asyncio.StreamReader, source: str) -> tuple[int, JsonRecord]:
        try:
            path, body = await _read_request(reader)
            return HTTPStatus.OK, await asyncio.to_thread(self._decide, path, body, source)
        except h11.RemoteProtocolError as error:
            return error.error_status_hint, RejectionResponse(reason=EnrolmentRejected.reason, message=str(error)[:200])
        except EnrolmentRejected as rejection:
            await asyncio.sleep(self._limits.rejection_delay_s)
            status = HTTPStatus.BAD_REQUEST if type(rejection) is EnrolmentRejected else HTTPStatus.FORBIDDEN
            return status, RejectionResponse(reason=rejection.reason, message=str(rejection))
        except _IssuerFailed as failure:
            print_stderr(f"roost: a request from {source} to join or renew failed: {failure.__cause__!r}")
            return HTTPStatus.INTERNAL_SERVER_ERROR, RejectionResponse(reason="INTERNAL", message="see the output of `roost init`")

    def _decide(self, path: str, body: bytes, source: str) -> JsonRecord:
        try:
            return self._issuer.respond(path, body, source)
        except EnrolmentRejected:
            raise
        except Exception as error:  # no request may stop `roost init`, which would stop the coordinator and the gateway too
            raise _IssuerFailed from error


class _IssuerFailed(Exception):
    """An internal error, such as a full disk, occurred while handling a certificate request. `__cause__` has the details."""


async def _read_request(reader: asyncio.StreamReader) -> tuple[str, bytes]:
    """Read one HTTP request and return its path and body. Raises h11.RemoteProtocolError with the status to send."""
    parser, path, body = h11.Connection(h11.SERVER, MAX_HEADER_BYTES), "", b""
    while not isinstance(event := parser.next_event(), h11.EndOfMessage):
        if isinstance(event, h11.Request):
            path = event.target.decode("latin-1")
            if event.method != b"POST" or path not in _PATHS:
                raise h11.RemoteProtocolError("this port serves only `roost join`", HTTPStatus.NOT_FOUND)
        elif isinstance(event, h11.Data):
            body += event.data
            if len(body) > MAX_BODY_BYTES:
                raise h11.RemoteProtocolError(f"the body exceeds {MAX_BODY_BYTES} bytes", HTTPStatus.REQUEST_ENTITY_TOO_LARGE)
        elif event is h11.NEED_DATA:
            parser.receive_data(await reader.read(MAX_HEADER_BYTES))
        else:
            raise ConnectionResetError
    return path, body


def _encode(status: int, response: JsonRecord) -> bytes:
    body = response.model_dump_json().encode()
    head = f"HTTP/1.1 {status:d} {HTTPStatus(status).phrase}\r\nContent-Type: application/json\r\nContent-Length: {len(body)}\r\n"
    return f"{head}Connection: close\r\n\r\n".encode() + body
