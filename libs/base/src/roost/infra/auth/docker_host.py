"""Find out how a container's service is published, and from which addresses the Docker host calls it.

Docker relays a connection to a published port, so it arrives from the network's router. Other containers have addresses of their own.
That tells the host from other machines only on a port that is published on loopback, and never tells the host's accounts apart.
"""

import ipaddress
import socket
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from roost.infra.process.cgroups import read_text

VARIABLE: Final = "ROOST_PUBLISHED_ON"  # where Docker publishes the APIs; whoever sets it must publish the console on loopback
_DESKTOP_ROUTER: Final = "gateway.docker.internal"  # some versions of Docker Desktop relay from here
_DESKTOP_KERNELS: Final = ("linuxkit", "WSL2")  # elsewhere, another machine's DNS server would answer for that name
_ANYWHERE: Final = "00000000"


class KernelRoute(NamedTuple):
    """A line of the kernel's IPv4 routing table. `router` is empty for a network that the container is on."""

    destination: ipaddress.IPv4Network
    router: str


def published_on(environment: Mapping[str, str]) -> str:
    """Return the address on which Docker publishes the APIs, or "" outside Compose."""
    return environment.get(VARIABLE, "").strip("[]")


def find_host_addresses(environment: Mapping[str, str], root: Path = Path("/")) -> frozenset[str]:
    """Return the source addresses of the host's calls to the console, or none unless VARIABLE is set. `root` holds /proc."""
    if not published_on(environment):
        return frozenset()
    addresses = frozenset(route.router for route in read_routes(root) if route.router and not route.destination.prefixlen)
    kernel = read_text(root / "proc/sys/kernel/osrelease")
    if any(name in kernel for name in _DESKTOP_KERNELS):
        with suppress(OSError):
            addresses |= {socket.gethostbyname(_DESKTOP_ROUTER)}
    return addresses


def read_routes(root: Path) -> list[KernelRoute]:
    """Read the kernel's IPv4 routing table. `root` holds /proc."""
    routes = []
    for line in read_text(root / "proc/net/route").splitlines()[1:]:
        _, destination, router, _, _, _, _, mask, *_ = line.split()
        network = ipaddress.IPv4Network(f"{_dotted(destination)}/{_dotted(mask)}")
        routes.append(KernelRoute(network, "" if router == _ANYWHERE else _dotted(router)))
    return routes


def _dotted(digits: str) -> str:
    """Decode an address of the routing table, which is a hexadecimal number in the machine's byte order."""
    return socket.inet_ntoa(int(digits, 16).to_bytes(4, sys.byteorder))
