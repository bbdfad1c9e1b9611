"""Pass the console's management requests from its HTTP threads to a gateway's JSON routes."""

import asyncio
import threading
from collections.abc import Callable, Coroutine, Mapping
from concurrent.futures import CancelledError
from typing import Final, NamedTuple

from roost.cluster.errors import NoCapacity, ServerStopping
from roost.console.snapshot_cache import start_in_loop
from roost.service.auth.callers import Caller

MAX_BODY_BYTES: Final = 128 * 1024
MAX_RUNNING: Final = 32  # each has a thread, and a load can take minutes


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
    """Create it in the event loop, and call it from other threads."""

    def __init__(self, respond: Respond) -> None:
        self._respond = respond
        self._loop = asyncio.get_running_loop()
        self._slots = threading.BoundedSemaphore(MAX_RUNNING)

    def __call__(self, call: AdminCall) -> AdminReply:
        """Run the request. Raises NoCapacity or ServerStopping."""
        if not self._slots.acquire(blocking=False):
            raise NoCapacity(f"the console is already running {MAX_RUNNING} commands", 1.0)
        try:
            return start_in_loop(self._loop, self._respond(call)).result()
        except CancelledError:
            raise ServerStopping("this process") from None
        finally:
            self._slots.release()
