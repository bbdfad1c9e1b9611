"""Validate the host names and addresses that go into certificates, and choose the address that a machine's services bind."""

import ipaddress
import re
import socket
from collections.abc import Iterable, Sequence
from typing import Final

from roost.cli.certificates import MAX_NAME
from roost.cluster.errors import InvalidField
from roost.infra.process.addresses import is_loopback_host

MAX_HOSTS: Final = 16  # per certificate
MAX_HOST_CHARS: Final = 253
_LABEL: Final = re.compile(r"[a-z0-9_]([a-z0-9_-]{0,61}[a-z0-9_])?")
_NUMERIC: Final = re.compile(r"[0-9]+|0x[0-9a-f]*")  # resolvers read names such as 127.1 as IPv4 addresses


def canonical_host(written: str, field: str) -> str:
    """Normalize a DNS name or IP address, so that equal hosts compare equal.

    Raises InvalidField, naming `field`, for anything that is not a single machine's name or address, such as `*.example.com` or 0.0.0.0.
    """
    host = written.strip("[]").lower().removesuffix(".")
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        labels = host.split(".")
        if len(host) <= MAX_HOST_CHARS and all(map(_LABEL.fullmatch, labels)) and not _NUMERIC.fullmatch(labels[-1]):
            return host
    else:
        address = getattr(address, "ipv4_mapped", None) or address
        if not (address.is_unspecified or address.is_multicast or "%" in host):
            return str(address)
    raise InvalidField(field, f"must be the DNS name or IP address of one machine, without a wildcard (got {written[:80]!r})")


def canonical_hosts(written: Iterable[str], field: str) -> tuple[str, ...]:
    """Validate the hosts of one certificate, and drop duplicates. Raises InvalidField."""
    hosts = tuple(dict.fromkeys(canonical_host(each, field) for each in written))
    if not 1 <= len(hosts) <= MAX_HOSTS:
        raise InvalidField(field, f"must list 1-{MAX_HOSTS} names or addresses (got {len(hosts)})")
    return hosts


def is_local_only(host: str) -> bool:
    """Return whether a canonical host means "this machine" on every machine: a loopback address or a localhost name."""
    return is_loopback_host(host) or host.endswith(".localhost") or host in {"localhost.localdomain", "ip6-localhost", "ip6-loopback"}


def bind_address(hosts: Sequence[str]) -> str:
    """Return the listen address for a service that must be reachable at `hosts`.

    If all hosts are loopback addresses, the service listens only on loopback. Otherwise it listens on all interfaces.
    """
    if all(map(is_local_only, hosts)):
        return hosts[0]
    return "::" if any(":" in host for host in hosts) else "0.0.0.0"  # noqa: S104 - callers must authenticate


def default_node_name() -> str:
    """Derive a worker name from this machine's host name."""
    return re.sub(r"[^A-Za-z0-9._-]", "-", socket.gethostname()).lstrip("._-")[:MAX_NAME] or "node"


def init_command(hosts: Iterable[str]) -> str:
    """Return the command that gives the first machine these hosts. They are canonical, so they need no quotes."""
    return " ".join(["roost init", *(f"--host {host}" for host in dict.fromkeys(hosts))])
