"""Find free TCP ports."""

from __future__ import annotations

import contextlib
import random
import socket


def free_ports(count: int) -> int:
    """Return the first of `count` consecutive free ports below the ephemeral range. Raises OSError if there are none."""
    start = random.randrange(20_000, 31_000)  # noqa: S311  # only spreads concurrent callers apart
    for first in range(start, start + 1_000):
        with contextlib.ExitStack() as probes, contextlib.suppress(OSError):
            for port in range(first, first + count):
                probe = probes.enter_context(socket.socket())
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                probe.bind(("127.0.0.1", port))
            return first
    raise OSError(f"no {count} consecutive ports are free")
