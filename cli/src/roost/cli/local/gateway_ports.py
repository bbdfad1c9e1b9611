"""Find free TCP ports, so that `roost up` can move the gateway to another port when its default port is in use."""

import contextlib
import errno
import os
import random
import socket
from dataclasses import replace

from roost.cli.local.process_specs import GATEWAY_GRPC_OFFSET, GATEWAY_METRICS_OFFSET, ClusterOptions, cluster_processes
from roost.cli.local.processes import probe_port

MAX_PORT = 65535
MAX_TRIES = 20
BLOCKS = range(20_000, 31_000, 100)  # the first port of each block of 100
MAX_RESERVATIONS = 8

_reservations: list[int] = []  # file descriptors, oldest first


def free_ports(count: int) -> int:
    """Find `count` consecutive free TCP ports below the ephemeral range, and return the first. Raises OSError if there are none.

    To keep concurrent callers from choosing the same ports, this process binds UDP port `first - 1` as a lock. It releases its oldest lock
    when it holds more than MAX_RESERVATIONS.
    """
    for marker in random.sample(BLOCKS, len(BLOCKS)):
        with contextlib.ExitStack() as probes, contextlib.suppress(OSError):
            reservation = probes.enter_context(socket.socket(type=socket.SOCK_DGRAM))
            reservation.bind(("127.0.0.1", marker))
            for port in range(marker + 1, marker + 1 + count):
                probe = probes.enter_context(socket.socket())
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                probe.bind(("127.0.0.1", port))
            _reservations.append(reservation.detach())
            if len(_reservations) > MAX_RESERVATIONS:
                os.close(_reservations.pop(0))
            return marker + 1
    raise OSError(f"no {count} consecutive ports are free")


def with_free_gateway_ports(options: ClusterOptions) -> tuple[ClusterOptions, list[str]]:
    """Move the gateway to free ports if its own are taken, whether by another program or by another service of this cluster.

    Return the updated options, and a message for the user about each changed port.
    """
    wanted = {each.port for spec in cluster_processes(replace(options, gateway_port=0)) for each in spec.ports}
    messages: list[str] = []

    def choose(endpoint: str, default: int) -> int:
        port = default
        for _ in range(MAX_TRIES):  # if none is free, the start reports the last one
            if port <= MAX_PORT and port not in wanted and not _is_in_use(options.host, port):
                break
            port = free_ports(1)
        wanted.add(port)
        if port != default:
            messages.append(f"Port {default} is not available; the gateway serves {endpoint} on port {port} instead")
        return port

    chosen = replace(
        options,
        gateway_port=choose("HTTP", options.gateway_port),
        gateway_grpc_port=choose("gRPC", options.gateway_port + GATEWAY_GRPC_OFFSET),
        gateway_metrics_port=0 if options.metrics_port is None else choose("metrics", options.metrics_port + GATEWAY_METRICS_OFFSET),
    )
    return chosen, messages


def _is_in_use(host: str, port: int) -> bool:
    try:
        probe_port(host, port)
    except (OSError, UnicodeError) as error:
        return isinstance(error, OSError) and error.errno == errno.EADDRINUSE  # with any other error, another port would not help
    return False
