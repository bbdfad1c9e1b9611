"""Pass the console's management requests from the metrics port's event loop to a gateway's JSON routes."""

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from typing import Final, NamedTuple

from roost.cluster.errors import NoCapacity
from roost.console.snapshot_cache import result_of, start_in_loop
from roost.infra.auth.callers import Caller

MAX_BODY_BYTES: Final = 128 * 1024
MAX_RUNNING: Final = 32  # a load can take minutes


class AdminCall(NamedTuple):
    """A request to a management route. `path` is what follows /admin/v1/, already decoded."""

    caller: Caller
    method: str
    path: str
    query: Mapping[str, str]
    body: bytes


class AdminReply(NamedTuple):
    """The HTTP response of a management route."""

    status: int
    body: bytes
    content_type: str = "application/json"


Respond = Callable[[AdminCall], Coroutine[object, object, AdminReply]]


class AdminRelay:
    """Create it in the gateway's event loop, and call it from another."""

    def __init__(self, respond: Respond) -> None:
        self._respond = respond
        self._loop = asyncio.get_running_loop()
        self._running = 0

    async def __call__(self, call: AdminCall) -> AdminReply:
        """Run the request. Raises NoCapacity or ServerStopping."""
        if self._running >= MAX_RUNNING:
            raise NoCapacity(f"the console is already running {MAX_RUNNING} commands", 1.0)
        self._running += 1
        try:
            return await result_of(start_in_loop(self._loop, self._respond(call)))
        finally:
            self._running -= 1
