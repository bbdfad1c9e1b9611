"""Give callers on the Docker host the rights of local ones, on those ports of a container that only the host can reach.

Docker relays a connection to a published port, so it arrives from the network's router. Other containers have addresses of their own.
On a port that is published beyond loopback, other machines may arrive from the router too, so there it proves nothing.
"""

from __future__ import annotations

import socket
import sys
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from roost.service.process.addresses import is_loopback_host
from roost.service.process.cgroups import read_text

VARIABLE: Final = "ROOST_PUBLISHED_ON"  # where Docker publishes the APIs; whoever sets it must publish the console on loopback
_DESKTOP_ROUTER: Final = "gateway.docker.internal"  # some versions of Docker Desktop relay from here
_DESKTOP_KERNELS: Final = ("linuxkit", "WSL2")  # elsewhere, another machine's DNS server would answer for that name
_ANYWHERE: Final = "00000000"


@dataclass(frozen=True, slots=True)
class DockerHost:
    """The source addresses that can only be the host's, on the console's port and on the gRPC API's."""

    at_console: frozenset[str] = frozenset()
    at_api: frozenset[str] = frozenset()


def find_docker_host(environment: Mapping[str, str], root: Path = Path("/")) -> DockerHost:
    """Return the host's addresses, or none unless VARIABLE is set. `root` holds /proc."""
    published_on = environment.get(VARIABLE, "").strip("[]")
    if not published_on:
        return DockerHost()
    addresses = _default_routers(read_text(root / "proc/net/route"))
    kernel = read_text(root / "proc/sys/kernel/osrelease")
    if any(name in kernel for name in _DESKTOP_KERNELS):
        with suppress(OSError):
            addresses |= {socket.gethostbyname(_DESKTOP_ROUTER)}
    return DockerHost(addresses, addresses if is_loopback_host(published_on) else frozenset())


def _default_routers(table: str) -> frozenset[str]:
    """Parse the kernel's IPv4 routing table, whose addresses are hexadecimal numbers in the machine's byte order."""
    routers = set()
    for line in table.splitlines():
        _, destination, router, *_ = line.split()
        if destination == _ANYWHERE and router != _ANYWHERE:
            routers.add(socket.inet_ntoa(int(router, 16).to_bytes(4, sys.byteorder)))
    return frozenset(routers)
