"""Detect a dead peer: ping an idle connection, and give up if nothing arrives in time. Resume soon if it returns."""

import asyncio
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from roost.infra.rpc.channels import KEEPALIVE_S

TCP_RTO_MAX_MS: Final = 44  # a socket option of Linux 6.15 and later
MAX_BACKOFF_MS: Final = 3000  # with this, Linux gives up after 39 s, which is later than any request does


def limit_backoff(connection: socket.socket | None) -> None:
    """Limit TCP's retransmission interval. It doubles, so a request sent in an outage could wait as long again after it."""
    if connection is not None and sys.platform == "linux":
        with suppress(OSError):
            connection.setsockopt(socket.IPPROTO_TCP, TCP_RTO_MAX_MS, MAX_BACKOFF_MS)


class Keepalive:
    """A keepalive timer. Set `has_received` whenever data arrives. `on_timeout` is called if nothing follows a ping in `timeout_s`.

    `send_ping` returns False if the connection needs no check now.
    """

    def __init__(self, send_ping: Callable[[], bool], on_timeout: Callable[[], None], timeout_s: float) -> None:
        self.has_received = True
        self._send_ping = send_ping
        self._on_timeout = on_timeout
        self._timeout_s = timeout_s
        self._loop = asyncio.get_running_loop()
        self._timer = self._loop.call_later(KEEPALIVE_S, self._check, False)

    def stop(self) -> None:
        """Cancel the timer."""
        self._timer.cancel()

    def _check(self, was_pinged: bool) -> None:  # noqa: FBT001 - only the event loop calls it
        if was_pinged and not self.has_received:
            self._on_timeout()
            return
        is_pinged = not self.has_received and self._send_ping()
        self.has_received = False
        self._timer = self._loop.call_later(self._timeout_s if is_pinged else KEEPALIVE_S, self._check, is_pinged)
