"""Open connections to callers that cannot reach this worker, and serve them like accepted ones. See `roost.infra.rpc.dial_out`.

A gateway's connection is kept open and replaced without the coordinator, so that requests outlast its restart.
"""

import asyncio
import time
from collections.abc import Callable, Coroutine
from typing import Final

from roost.infra.process.addresses import is_lost, join
from roost.infra.rpc.channels import CONNECT_TIMEOUT_S
from roost.infra.rpc.dial_out import NO_TICKET, dial
from roost.infra.rpc.h2.server.connection import NativeConnection
from roost.infra.rpc.h2.server.listener import NativeListener
from roost.infra.telemetry.logs import get_logger
from roost.v1.coordinator_pb2 import DialOutCommand
from roost.worker.tasks import wait_at_most

RETRY_S: Final = 1.0
MIN_GAP_S: Final = 0.1  # between two connections to a gateway
CHECK_S: Final = 0.25  # whether a newer process has taken this worker's name
GIVE_UP_S: Final = 600.0  # on a gateway that is gone; one that returns later asks again
MAX_PER_ADDRESS: Final = 8  # several gateways may share a port; a further connection replaces the oldest
MAX_TASKS: Final = 2048

log = get_logger()


class Dialler:
    """Runs the coordinators' requests to dial out. It does nothing until `server` is set, and gives up once `is_superseded`."""

    def __init__(self) -> None:
        self.server: NativeListener | None = None
        self.is_superseded: Callable[[], bool] = lambda: False
        self._tasks: dict[asyncio.Task[None], tuple[str, int] | None] = {}  # with each one's gateway, oldest first

    def handle(self, command: DialOutCommand, coordinator: str) -> None:
        """Start what the coordinator at HOST:PORT has asked for."""
        if len(self._tasks) >= MAX_TASKS:
            return
        host, _, port = coordinator.rpartition(":")
        host = host.strip("[]")
        if not command.port:
            self._start(self._relay(host, int(port), command.ticket), None)
            return
        for gateway in dict.fromkeys([(command.host or host, command.port), (host, command.port)]):
            earlier = [task for task, each in self._tasks.items() if each == gateway]
            for task in earlier[: 1 - MAX_PER_ADDRESS]:
                task.cancel()
            self._start(self._keep_open(gateway, is_first=not earlier), gateway)

    async def aclose(self) -> None:
        """Stop dialling. The connections close after their last calls."""
        self.server = None
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _start(self, work: Coroutine[None, None, None], gateway: tuple[str, int] | None) -> None:
        task = asyncio.create_task(work, name="dial-out")
        self._tasks[task] = gateway
        task.add_done_callback(self._tasks.pop)

    async def _relay(self, host: str, port: int, ticket: bytes) -> None:
        if (connection := await self._open(host, port, ticket)) is not None:
            await self._hold(connection)

    async def _keep_open(self, gateway: tuple[str, int], *, is_first: bool) -> None:
        """Replace a connection whenever it ends. A gateway that never responded is tried only once."""
        give_up_at = 0.0
        while not self.is_superseded():
            if (connection := await self._open(*gateway, NO_TICKET)) is None:
                if time.monotonic() > give_up_at:
                    return
                await asyncio.sleep(RETRY_S)
                continue
            if is_first and not give_up_at:
                log.info("dialled_out", gateway=join(*gateway), why="it cannot call this worker directly")
            await self._hold(connection)
            give_up_at = time.monotonic() + GIVE_UP_S
            await asyncio.sleep(MIN_GAP_S)

    async def _hold(self, connection: NativeConnection) -> None:
        """Wait until a connection ends, or this machine loses its address.

        The caller knows this worker only by name, so also end the connection when another process has that.
        """
        try:
            while not (connection.retired.is_set() or self.is_superseded() or is_lost(connection.own_host)):
                await wait_at_most(CHECK_S, connection.retired.wait())
        finally:
            connection.drain()

    async def _open(self, host: str, port: int, ticket: bytes) -> NativeConnection | None:
        if (server := self.server) is None:
            return None
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                return await server.serve(await dial(host, port, ticket))
        except OSError as error:
            log.debug("dial_out_failed", target=join(host, port), why=repr(error))
            return None
