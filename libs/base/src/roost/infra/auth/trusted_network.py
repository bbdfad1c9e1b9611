"""Trust the containers of one Docker network, in a service that has no certificates or tokens.

A worker or coordinator also joins the network of the user's own containers, and the host reaches its published ports. Neither kind of
caller may manage it, so the source address tells them from the cluster's own containers.
"""

import ipaddress
import socket
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Final

from roost.infra.auth.docker_host import read_routes
from roost.infra.process.startup import CannotStart

NETWORK_VARIABLE: Final = "ROOST_TRUSTED_NETWORK"  # the name of a Docker network


@dataclass(frozen=True, slots=True)
class TrustedNetwork:
    """The source addresses of the cluster's containers. The calls of every account of the host arrive from `routers`."""

    subnet: ipaddress.IPv4Network
    routers: frozenset[str] = frozenset()

    def admits(self, source: str) -> bool:
        """Return whether a caller at the IP address `source` is trusted."""
        address = ipaddress.ip_address(source.partition("%")[0])
        address = getattr(address, "ipv4_mapped", None) or address
        return str(address) not in self.routers and (address.is_loopback or address in self.subnet)


@cache
def find_trusted_network(name: str, root: Path = Path("/")) -> TrustedNetwork | None:
    """Look up the Docker network `name`, or return None if it is empty. `root` holds /proc. Blocks. Raises CannotStart."""
    if not name:
        return None
    problem = f"{NETWORK_VARIABLE}: this container is not on the Docker network {name}; remove its network_mode, or empty the variable"
    try:
        own_address = ipaddress.IPv4Address(socket.gethostbyname(f"{socket.gethostname()}.{name}"))
    except (OSError, UnicodeError) as error:
        raise CannotStart(problem) from error
    routes = read_routes(root)
    for route in routes:
        if not route.router and own_address in route.destination:
            routers = {str(route.destination[1]), *(each.router for each in routes if each.router)}
            return TrustedNetwork(route.destination, frozenset(routers))
    raise CannotStart(problem)
