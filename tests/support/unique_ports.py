"""Ports for test servers. No port is handed out twice in a run, even before it is bound.

The range is below the ports that `roost` picks for local clusters, and far below the ephemeral range.
"""

import contextlib
import os
import random
import socket

FIRST, SHARE, SHARES = 10_000, 500, 10
GATEWAY_GRPC_OFFSET = 1_000  # a gateway's gRPC port is this far above its HTTP port, so the shares leave those ports free


class _Ports:
    """Consecutive ports from this process's share. The start is random, because another test run may be active."""

    def __init__(self) -> None:
        run = random.Random(os.environ.get("PYTEST_XDIST_TESTRUNUID", os.getpid()))  # the same for all processes of a run
        process = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
        pair, second = divmod((run.randrange(SHARES) + process) % SHARES, 2)
        self._first = FIRST + pair * 2 * GATEWAY_GRPC_OFFSET + second * SHARE
        self._next = run.randrange(SHARE)

    def take(self, count: int) -> int:
        for _ in range(SHARE):
            if self._next + count > SHARE:
                self._next = 0
            first = self._first + self._next
            if _are_free(range(first, first + count)):
                self._next += count
                return first
            self._next += 1
        raise AssertionError(f"no {count} neighbouring ports are free")


def _are_free(ports: range) -> bool:
    with contextlib.ExitStack() as probes:
        for port in ports:
            probe = probes.enter_context(socket.socket())
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                return False
    return True


_ports = _Ports()


def free_ports(count: int) -> int:
    """Return the first of `count` consecutive ports that are free and reserved for this caller."""
    return _ports.take(count)


def free_port() -> int:
    """Return a port that is free and reserved for this caller."""
    return _ports.take(1)


def free_gateway_port() -> int:
    """Return a free gateway port whose gRPC port is also free."""
    while True:
        port = free_port()
        if _are_free(range(port + GATEWAY_GRPC_OFFSET, port + GATEWAY_GRPC_OFFSET + 1)):
            return port
