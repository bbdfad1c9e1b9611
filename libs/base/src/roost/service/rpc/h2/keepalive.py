"""Detect a dead peer: ping an idle connection, and give up if nothing arrives in time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from roost.service.rpc.channels import KEEPALIVE_S, KEEPALIVE_TIMEOUT_S


class Keepalive:
    """A keepalive timer. Set `has_received` whenever data arrives. `on_timeout` is called if nothing follows a ping."""

    def __init__(self, ask: Callable[[], None], give_up: Callable[[], None]) -> None:
        self.has_heard = True
        self._ask = ask
        self._give_up = give_up
        self._loop = asyncio.get_running_loop()
        self._timer = self._loop.call_later(KEEPALIVE_S, self._look, False)

    def stop(self) -> None:
        """Cancel the timer."""
        self._timer.cancel()

    def _look(self, was_asked: bool) -> None:  # noqa: FBT001 - only the event loop calls it
        if was_asked and not self.has_heard:
            self._give_up()
            return
        asks = not self.has_heard
        if asks:
            self._ask()
        self.has_heard = False
        self._timer = self._loop.call_later(KEEPALIVE_TIMEOUT_S if asks else KEEPALIVE_S, self._look, asks)
