"""Derive an id for a model server from its URL, such that workers on different machines get equal ids only for the same server."""

import asyncio
import hashlib
import ipaddress
import socket
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

RESOLVE_TIMEOUT_S: Final = 2.0
# From inside a container these all mean its own host. The addresses are the gateways of Docker's and Podman's default bridges.
CONTAINER_HOSTS: Final = frozenset({"host.docker.internal", "host.containers.internal", "172.17.0.1", "10.88.0.1"})


@dataclass(frozen=True, slots=True)
class WorkerLocation:
    """A worker's machine and network namespace, used to tell whether 2 workers' "localhost" URLs mean the same server.

    `machine` is the kernel's boot id, or else the hostname. `loopback` is the worker's own IP address, or else an id of its network
    namespace.
    """

    machine: str
    loopback: str


def server_identity(url: str, ip: str, here: WorkerLocation) -> str:
    """Return a cluster-wide id for the model server at `url`, whose host resolves to `ip` ("" if it does not resolve).

    The id is a hash, because any API caller may read it and the URL's path may hold a secret.
    """
    address = urlsplit(url)
    name = (address.hostname or "").rstrip(".")
    host = here.loopback if is_loopback(ip) else ip or name
    if name in CONTAINER_HOSTS or ip in CONTAINER_HOSTS:
        host = here.machine
    port = address.port or (443 if address.scheme == "https" else 80)
    return hashlib.sha256(f"{host}:{port}{address.path.rstrip('/')}".encode()).hexdigest()


def is_loopback(ip: str) -> bool:
    """Return whether a connection to `ip` stays in this network namespace. False for ""."""
    return bool(ip) and ((address := ipaddress.ip_address(ip)).is_loopback or address.is_unspecified)


async def resolve_host(url: str) -> str:
    """Return the lowest IP address of the URL's host, preferring IPv4, or "" if there is none."""
    with suppress(OSError, ValueError):  # TimeoutError is an OSError
        async with asyncio.timeout(RESOLVE_TIMEOUT_S):
            found = await asyncio.get_running_loop().getaddrinfo(urlsplit(url).hostname, None, type=socket.SOCK_STREAM)
        return str(min((ipaddress.ip_address(each[4][0]) for each in found), key=lambda ip: (ip.version, int(ip))))
    return ""


async def locate_worker(address: str) -> WorkerLocation:
    """Identify this worker's machine and network namespace, to tell whether 2 workers mean the same host by "localhost".

    The namespace is identified by the IP in the worker's advertised `address`, if the worker can bind that IP. Otherwise its inode number
    is used, because several containers may share a port-forwarded IP.
    """
    machine, namespace = socket.gethostname(), 0
    with suppress(OSError):  # only Linux has these files
        machine = Path("/proc/sys/kernel/random/boot_id").read_text().strip()  # noqa: ASYNC240
        namespace = Path("/proc/self/ns/net").stat().st_ino  # noqa: ASYNC240
    ip = await resolve_host(f"//{address}")
    return WorkerLocation(machine, ip if ip and not is_loopback(ip) and _is_own(ip) else f"{machine}/{namespace}")


def _is_own(ip: str) -> bool:
    with suppress(OSError), socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.bind((ip, 0))
        return True
    return False
