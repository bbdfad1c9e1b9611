"""Open connections to callers that cannot reach this worker, and serve them like accepted ones. See `roost.service.rpc.dial_out`.

A gateway's connection is kept open and replaced without the coordinator, so that requests outlast its restart.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine
from typing import Final

from roost.service.process.addresses import join
from roost.service.rpc.channels import CONNECT_TIMEOUT_S
from roost.service.rpc.dial_out import NO_TICKET, dial
from roost.service.rpc.h2.server.connection import NativeConnection
from roost.service.rpc.h2.server.listener import NativeListener
from roost.service.telemetry.logs import get_logger
from roost.v1.coordinator_pb2 import DialOutCommand
from roost.worker.tasks import wait_at_most

RETRY_S: Final = 1.0
MIN_GAP_S: Final = 0.1  # between two connections to a gateway
GIVE_UP_S: Final = 600.0  # on a gateway that is gone; one that returns later asks again
MAX_TASKS: Final = 512  # twice the gateways of a cluster

log = get_logger()


class Dialler:
    """Runs the coordinators' requests to dial out. It does nothing until `server` is set, and stops while `is_superseded`."""

    def __init__(self) -> None:
        self.server: NativeListener | None = None
        self.is_superseded: Callable[[], bool] = lambda: False
        self._asked: dict[tuple[str, int], asyncio.Event] = {}  # by gateway
        self._tasks: set[asyncio.Task[object]] = set()

    def handle(self, command: DialOutCommand, coordinator: str) -> None:
        """Start what the coordinator at HOST:PORT has asked for."""
        if len(self._tasks) >= MAX_TASKS:
            return
        host, _, port = coordinator.rpartition(":")
        host = host.strip("[]")
        if not command.port:
            self._start(self._open(host, int(port), command.ticket))
            return
        for gateway in dict.fromkeys([(command.host or host, command.port), (host, command.port)]):
            if gateway in self._asked:
                self._asked[gateway].set()
            else:
                self._asked[gateway] = asyncio.Event()
                self._start(self._keep_open(gateway))

    async def aclose(self) -> None:
        """Stop dialling. The server closes the connections."""
        self.server = None
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _start(self, work: Coroutine[None, None, object]) -> None:
        task = asyncio.create_task(work, name="dial-out")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _keep_open(self, gateway: tuple[str, int]) -> None:
        """Replace the connection when it ends, and when the gateway asks again. A gateway that never responded is tried only once."""
        asked = self._asked[gateway]
        current: NativeConnection | None = None
        give_up_at = 0.0
        try:
            while not self.is_superseded():
                asked.clear()
                if (opened := await self._open(*gateway, NO_TICKET)) is None:
                    if time.monotonic() > give_up_at and not asked.is_set():
                        return
                    await wait_at_most(RETRY_S, asked.wait())
                    continue
                if current is None:
                    log.info("dialled_out", gateway=join(*gateway), why="it cannot call this worker directly")
                else:
                    current.drain()
                current = opened
                await _first_of(opened.retired, asked)
                give_up_at = time.monotonic() + GIVE_UP_S
                await asyncio.sleep(MIN_GAP_S)
        finally:
            del self._asked[gateway]
            if current is not None:
                current.drain()

    async def _open(self, host: str, port: int, ticket: bytes) -> NativeConnection | None:
        if (server := self.server) is None:
            return None
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                return await server.serve(await dial(host, port, ticket))
        except OSError as error:
            log.debug("dial_out_failed", target=join(host, port), why=repr(error))
            return None


async def _first_of(*events: asyncio.Event) -> None:
    waiting = [asyncio.create_task(each.wait()) for each in events]
    try:
        await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in waiting:
            task.cancel()
