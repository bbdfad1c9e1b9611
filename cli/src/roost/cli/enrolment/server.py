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

lazy from starlette.requests import ClientDisconnect, Request
lazy from starlette.responses import Response
lazy from starlette.types import Receive, Scope, Send

from roost.cli.enrolment import messages
from roost.cli.enrolment.errors import EnrolmentRejected
from roost.cli.enrolment.issuer import CertificateIssuer
from roost.cli.enrolment.messages import MAX_BODY_BYTES, JsonRecord, RejectionResponse
from roost.cli.runner import print_stderr
from roost.infra.process.addresses import family_of
lazy from roost.infra.http.server import HttpConnection, http_config, read_body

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
        self._config = http_config(self._application, limits.timeout_s)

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
        """Count a connection until its requests have ended too, so that a client cannot skip the delay of a rejection by leaving."""
        try:
            with suppress(OSError):  # includes timeouts and TLS errors
                async with asyncio.timeout(self._limits.timeout_s):
                    http = HttpConnection(self._config)
                    await asyncio.get_running_loop().connect_accepted_socket(lambda: http, connection, ssl=self._context)
                    await http.wait_closed()
        finally:
            self._open -= Counter([source])

    async def _application(self, scope: Scope, receive: Receive, send: Send) -> None:
        with suppress(ClientDisconnect):
            status, record = await self._respond(Request(scope, receive))
            await Response(record.model_dump_json(), status, media_type="application/json")(scope, receive, send)

    async def _respond(self, request: Request) -> tuple[int, JsonRecord]:
        path, source = request.scope["path"], request.scope["client"][0].removeprefix("::ffff:")
        if request.method != "POST" or path not in _PATHS:
            return HTTPStatus.NOT_FOUND, RejectionResponse(reason=EnrolmentRejected.reason, message="this port serves only `roost join`")
        if (body := await read_body(request, MAX_BODY_BYTES)) is None:
            message = f"the body exceeds {MAX_BODY_BYTES} bytes"
            return HTTPStatus.CONTENT_TOO_LARGE, RejectionResponse(reason=EnrolmentRejected.reason, message=message)
        try:
            return HTTPStatus.OK, await asyncio.to_thread(self._issuer.respond, path, body, source)
        except EnrolmentRejected as rejection:
            await asyncio.sleep(self._limits.rejection_delay_s)
            status = HTTPStatus.BAD_REQUEST if type(rejection) is EnrolmentRejected else HTTPStatus.FORBIDDEN
            return status, RejectionResponse(reason=rejection.reason, message=str(rejection))
        except Exception as error:  # noqa: BLE001 - no request may stop `roost init`, and with it the coordinator and the gateway
            print_stderr(f"roost: a request from {source} to join or renew failed: {error!r}")
            return HTTPStatus.INTERNAL_SERVER_ERROR, RejectionResponse(reason="INTERNAL", message="see the output of `roost init`")
