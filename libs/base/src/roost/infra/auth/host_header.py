"""Classify the Host header of a request. A web page that rebinds its DNS name to a local address still sends that name. No IO."""

import ipaddress
from typing import Final

# The public DNS has none of these domains. Routers, company networks and Kubernetes use them.
_PRIVATE_SUFFIXES: Final = (".corp", ".home", ".home.arpa", ".internal", ".lan", ".local", ".localdomain", ".localhost", ".svc")


def is_literal_host(host: str) -> bool:
    """Return whether a Host header is an IP address, localhost or empty. Browsers always send the header; tools may omit it."""
    name = _without_port(host)
    if not name or name == "localhost":
        return True
    try:
        ipaddress.ip_address(name.strip("[]"))
    except ValueError:
        return False
    return True


def is_public_name(host: str) -> bool:
    """Return whether a stranger's DNS server could answer for a Host header. It cannot for an address or a Compose service's name."""
    name = _without_port(host).lower().removesuffix(".")
    return "." in name and not is_literal_host(host) and not name.endswith(_PRIVATE_SUFFIXES)


def _without_port(host: str) -> str:
    return host.rpartition(":")[0] if host.count(":") == 1 or "]:" in host else host
