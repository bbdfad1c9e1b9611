"""Whether the other end of a connection is still there: who says nothing for long is asked, and who does not answer is gone."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from roost.service.rpc.channels import KEEPALIVE_S, KEEPALIVE_TIMEOUT_S


class Keepalive:
    """`has_heard` is to be set whenever something comes. `ask` sends a ping; `give_up` is called if nothing comes of one."""

    def __init__(self, ask: Callable[[], None], give_up: Callable[[], None]) -> None:
        self.has_heard = True
        self._ask = ask
        self._give_up = give_up
        self._loop = asyncio.get_running_loop()
        self._timer = self._loop.call_later(KEEPALIVE_S, self._look, False)

    def stop(self) -> None:
        """The connection is gone."""
        self._timer.cancel()

    def _look(self, was_asked: bool) -> None:  # noqa: FBT001 - called by the event loop alone
        if was_asked and not self.has_heard:
            self._give_up()
            return
        asks = not self.has_heard
        if asks:
            self._ask()
        self.has_heard = False
        self._timer = self._loop.call_later(KEEPALIVE_TIMEOUT_S if asks else KEEPALIVE_S, self._look, asks)
