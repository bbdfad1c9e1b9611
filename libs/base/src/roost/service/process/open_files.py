"""Raise the open file limit, which also limits connections, and warn when it is reached."""

from __future__ import annotations

import asyncio
import errno
import math
import resource
from collections.abc import Mapping
from typing import Final

from roost.service.telemetry.logs import get_logger

WARN_INTERVAL_S: Final = 10.0


def raise_open_file_limit() -> None:
    """Raise the soft limit on open files (often 1,024) to the hard limit."""
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))


class FileLimitWarning:
    """An event loop exception handler that logs "too many open files" as a rate-limited warning.

    New connections wait until a descriptor is free. asyncio would log a traceback per backlog entry every second: megabytes of logs. Other
    errors go to the default handler.
    """

    def __init__(self) -> None:
        self._warned_at = -math.inf

    def __call__(self, loop: asyncio.AbstractEventLoop, context: Mapping[str, object]) -> None:
        error = context.get("exception")
        if not isinstance(error, OSError) or error.errno not in (errno.EMFILE, errno.ENFILE):
            loop.default_exception_handler(dict(context))
        elif loop.time() - self._warned_at >= WARN_INTERVAL_S:
            self._warned_at = loop.time()
            limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
            hint = "new connections are waiting; allow more open files (ulimit -n, LimitNOFILE=)"
            get_logger().warning("too_many_open_files", limit=limit, hint=hint)
