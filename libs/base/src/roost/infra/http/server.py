"""Serve an ASGI application with uvicorn, on connections that the caller's event loop accepts.

This adds what uvicorn has no setting for: the client's certificate, its revocation, and timeouts for a client that stalls. It does without
`uvicorn.Server`, which wakes 10 times a second and cannot refuse a connection before the TLS handshake.
"""

import asyncio
from functools import partial
from typing import Any, Final

import uvicorn
from starlette.requests import Request
from starlette.types import ASGIApp, Receive, Scope, Send
from uvicorn.protocols.http.h11_impl import H11Protocol
from uvicorn.server import ServerState

lazy from roost.infra.auth.revocations import RevokedCertificates, drop_when_revoked

MAX_HEAD_BYTES: Final = 64 * 1024
# Keys in an ASGI scope's state.
CERTIFICATE: Final = "roost.certificate"  # only over TLS: the client's certificate, or an empty dict
_CONNECTION: Final = "roost.connection"


def http_config(application: ASGIApp, timeout_s: float, *, has_websockets: bool = False) -> uvicorn.Config:
    """Return the settings of a server's connections. A client has `timeout_s` to send a request's head, or to make room for a response."""
    return uvicorn.Config(
        partial(_serve, application),
        interface="asgi3",
        http="h11",
        ws="wsproto" if has_websockets else "none",
        lifespan="off",
        proxy_headers=False,  # X-Forwarded-For must not replace the address that guards check
        log_config=None,
        log_level="error",
        access_log=False,
        timeout_keep_alive=timeout_s,  # type: ignore[arg-type]  # a fraction works too
        h11_max_incomplete_event_size=MAX_HEAD_BYTES,
    )


class HttpConnection(H11Protocol):
    """The asyncio protocol of one HTTP/1.0 or HTTP/1.1 connection. It is dropped once `revoked` lists its certificate."""

    def __init__(self, config: uvicorn.Config, revoked: RevokedCertificates | None = None) -> None:
        self._state: dict[str, Any] = {_CONNECTION: self}
        super().__init__(config, ServerState(), self._state)
        self._revoked = revoked
        self._timer: asyncio.TimerHandle | None = None
        self.lost = asyncio.Event()
        self.requests = 0  # in progress

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]  # matches uvicorn
        super().connection_made(transport)
        if self.scheme == "https":
            self._state[CERTIFICATE] = transport.get_extra_info("peercert") or {}
            drop_when_revoked(transport, self._revoked, transport.abort)
        self.wait_for_client(is_waiting=True)

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self.lost.set()
        self.wait_for_client(is_waiting=False)

    def pause_writing(self) -> None:
        super().pause_writing()
        self.wait_for_client(is_waiting=True)

    def resume_writing(self) -> None:
        super().resume_writing()
        self.wait_for_client(is_waiting=not self.requests)

    def wait_for_client(self, *, is_waiting: bool) -> None:
        """Start or stop the timer that drops a stalled client."""
        if self._timer is not None:
            self._timer.cancel()
        if is_waiting and not self.lost.is_set():
            self._timer = self.loop.call_later(self.config.timeout_keep_alive, self.transport.abort)

    async def wait_closed(self) -> None:
        """Wait until the connection has closed and its requests have ended. Cancelling this ends both."""
        try:
            await self.lost.wait()
            if self.tasks:
                await asyncio.wait(self.tasks)
        finally:
            self.transport.abort()
            for task in self.tasks:
                task.cancel()


async def _serve(application: ASGIApp, scope: Scope, receive: Receive, send: Send) -> None:
    connection: HttpConnection = scope["state"][_CONNECTION]
    connection.requests += 1
    connection.wait_for_client(is_waiting=False)
    try:
        await application(scope, receive, send)
    except asyncio.CancelledError:  # the server is stopping. uvicorn would log an error, unless the connection has closed
        connection.transport.close()
        await connection.lost.wait()
    finally:
        connection.requests -= 1
        connection.wait_for_client(is_waiting=not connection.requests)


async def read_body(request: Request, max_bytes: int) -> bytes | None:
    """Return a request's body, or None if it has more than `max_bytes`. Raises ClientDisconnect."""
    body = bytearray()
    async for part in request.stream():
        body += part
        if len(body) > max_bytes:
            return None
    return bytes(body)
