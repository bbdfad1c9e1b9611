"""Connections are open files: a process may have as many as the system lets it, and says so where that is too few."""

from __future__ import annotations

import asyncio
import errno
import math
import resource
from collections.abc import Mapping
from typing import Final

from roost.service.telemetry.logs import get_logger

TOLD_EVERY_S: Final = 10.0


def allow_many() -> None:
    """As many open files as the system allows this process; a shell allows 1,024 of them at first."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))


class FileLimitWarning:
    """What a loop does with errors that nobody waits for: as ever, but for connections that find no file left.

    Those wait until there is one. asyncio would log a traceback for each place in the queue of connections, every second: megabytes.
    """

    def __init__(self) -> None:
        self._told_at = -math.inf

    def __call__(self, loop: asyncio.AbstractEventLoop, context: Mapping[str, object]) -> None:
        error = context.get("exception")
        if not isinstance(error, OSError) or error.errno not in (errno.EMFILE, errno.ENFILE):
            loop.default_exception_handler(dict(context))
        elif loop.time() - self._told_at >= TOLD_EVERY_S:
            self._told_at = loop.time()
            limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
            hint = "connections wait; allow more open files (ulimit -n, LimitNOFILE=)"
            get_logger().warning("too_many_open_files", limit=limit, hint=hint)
