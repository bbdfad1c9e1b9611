"""Choose and reserve the port of a model server.

A server may take minutes to bind its port. A program that took the port meanwhile could pass the readiness probe and receive the model's
requests. So the port is locked against other workers, and lies outside the ephemeral range, from which the kernel assigns ports.
The worker cannot hold the port with a socket instead: that would block every server that binds without SO_REUSEADDR.
"""

import errno
import ipaddress
import random
import socket
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from roost.cluster.catalogue import ModelSpec
from roost.cluster.errors import ModelLoadFailed
from roost.worker.engines.command.command_line import DEFAULT_HOST, host_of
from roost.worker.engines.machine_lock import MachineLock

HIGH_PORTS: Final = range(32_768, 65_536)  # above the usual service ports and Kubernetes' NodePorts
IANA_EPHEMERAL_PORTS: Final = range(49_152, 65_536)  # as on macOS
EPHEMERAL_RANGE_FILE: Final = Path("/proc/sys/net/ipv4/ip_local_port_range")
MAX_TRIES: Final = 100  # in each range of ports


def reserve_port(spec: ModelSpec, port_lock: ExitStack) -> int:
    """Return the configured port of a model's server, or else a free one. The port is locked until `port_lock` is closed.

    Raises ModelLoadFailed if the configured port is taken or no port is free, or OSError.
    """
    if fixed := int(spec.options.get("port", 0)):
        return _reserve_fixed(spec, fixed, port_lock)
    return reserve_free_port(host_of(spec), spec.name, port_lock)


def reserve_free_port(host: str, owner: str, port_lock: ExitStack) -> int:
    """Return a free port, which is locked in the name of `owner` until `port_lock` is closed. Raises ModelLoadFailed, OSError."""
    for candidate in _candidates(ephemeral_ports()):
        try:
            port = _probe(host, candidate, reuse_address=False)
        except OSError as error:
            if error.errno not in (errno.EADDRINUSE, errno.EACCES):
                raise
        else:
            if not _lock(port, owner, port_lock):
                return port
    raise ModelLoadFailed(owner, f"no free port was found on {host}; choose one with options.port")


def ephemeral_ports() -> range:
    """Return the ports that the kernel assigns to outgoing connections and to programs that bind port 0."""
    try:
        first, last = map(int, EPHEMERAL_RANGE_FILE.read_text().split())
    except OSError, ValueError:
        return IANA_EPHEMERAL_PORTS
    return range(first, last + 1)


def _candidates(ephemeral: range) -> Iterator[int]:
    """Yield high ports outside the ephemeral range, and then 0, which lets the kernel choose."""
    for ports in (range(max(ephemeral.stop, HIGH_PORTS.start), HIGH_PORTS.stop), range(HIGH_PORTS.start, ephemeral.start)):
        yield from random.SystemRandom().sample(ports, min(len(ports), MAX_TRIES))  # workers of different users share no locks
    yield from [0] * MAX_TRIES


def _reserve_fixed(spec: ModelSpec, port: int, port_lock: ExitStack) -> int:
    try:
        _probe(host_of(spec), port, reuse_address=True)  # ignore closed connections of the last run
    except OSError as error:
        why = f"port {port} (options.port) cannot be used: {error.strerror}; stop the program that has it, or use {{port}}"
        raise ModelLoadFailed(spec.name, why) from error
    if owner := _lock(port, spec.name, port_lock):
        raise ModelLoadFailed(spec.name, f"port {port} (options.port) is in use by the model {owner} of another worker; use {{port}}")
    return port


def _probe(host: str, port: int, *, reuse_address: bool) -> int:
    """Bind a port, release it and return its number. Raises OSError.

    The port of a host name, or of an address that this machine lacks, such as a container's, cannot be tested and counts as free.
    """
    try:
        family = socket.AF_INET6 if ipaddress.ip_address(host).version == 6 else socket.AF_INET
        return _bind(family, host, port, reuse_address=reuse_address)
    except ValueError:
        pass
    except OSError as error:
        if error.errno != errno.EADDRNOTAVAIL:
            raise
    return port or _bind(socket.AF_INET, DEFAULT_HOST, 0, reuse_address=False)


def _bind(family: socket.AddressFamily, host: str, port: int, *, reuse_address: bool) -> int:
    with socket.socket(family) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, reuse_address)
        probe.bind((host, port))
        return int(probe.getsockname()[1])


def _lock(port: int, name: str, port_lock: ExitStack) -> str:
    """Lock a port against the other workers on this machine. Return "", or the name of the model that already has the port."""
    lock = MachineLock(f"port-{port}")
    if not (owner := lock.acquire(name)):
        port_lock.callback(lock.release)
    return owner
