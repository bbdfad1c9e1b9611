"""Tell whether a local TCP connection comes from the user who runs this process. The kernel knows, so that user needs no credential."""

import asyncio
import ipaddress
import os
import struct
import subprocess
import sys
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final
from urllib.parse import unquote

ATTEMPTS: Final = 3  # a listing can miss a socket while others open and close
LSOF_TIMEOUT_S: Final = 5.0
_ESTABLISHED: Final = "01"
_UNKNOWN_USER: Final = -1

Address = ipaddress.IPv4Address | ipaddress.IPv6Address
type Users = dict[tuple[Address, int], int]  # the user id of each connection to a server, by its source address and port


def is_owners_peer(peer: str, server_port: int) -> bool:
    """Return whether the connection from `peer`, in gRPC's format, to `server_port` is this user's. Blocks for some milliseconds."""
    return peer in owners_among([peer], server_port)


def owners_among(peers: Collection[str], server_port: int) -> set[str]:
    """Return the `peers` whose connection to `server_port` is this user's. Blocks for some milliseconds."""
    sources = {peer: source for peer in peers if (source := _source(peer)) is not None}
    users: Users = {}
    for _ in range(ATTEMPTS):
        if all(source in users for source in sources.values()):
            break
        users |= users_from_proc(server_port) if sys.platform == "linux" else users_from_lsof(server_port)
    return {peer for peer, source in sources.items() if users.get(source) == os.geteuid()}


class OwnerLookups:
    """Looks up a server's callers in a thread. Those that arrive during one listing of the sockets share the next."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._next = _Batch()

    async def is_owner(self, peer: str, server_port: int) -> bool:
        """Return whether the connection from `peer`, in gRPC's format, to `server_port` is this user's."""
        batch = self._next
        batch.peers.add(peer)
        async with self._lock:
            if batch is self._next:
                self._next = _Batch()
            if batch.owners is None:
                batch.owners = await asyncio.to_thread(owners_among, batch.peers, server_port)
        return peer in batch.owners


@dataclass(slots=True)
class _Batch:
    peers: set[str] = field(default_factory=set)
    owners: set[str] | None = None


def users_from_proc(server_port: int) -> Users:
    """List the open sockets that lead to `server_port` of this machine, on Linux."""
    users: Users = {}
    wanted = f":{server_port:04X}"
    for name in ("tcp", "tcp6"):
        with suppress(OSError):  # without IPv6, its table is missing
            for line in Path("/proc/net", name).read_text(encoding="ascii").splitlines():
                if wanted in line:
                    _, local, remote, state, _, _, _, user, _, inode, *_ = line.split()
                    is_open = state == _ESTABLISHED and inode != "0"  # a closed socket is listed as root's
                    if is_open and remote.endswith(wanted):
                        _add(users, (_proc_address(local[:-5]), int(local[-4:], 16)), int(user))
    return users


def users_from_lsof(server_port: int) -> Users:
    """Do the same on other systems, such as macOS. Unless it runs as root, `lsof` sees only this user's sockets."""
    users: Users = {}
    command = ["lsof", "-nPw", f"-iTCP:{server_port}", "-sTCP:ESTABLISHED", "-Fun"]
    environment = {"PATH": "/usr/sbin:/usr/bin:/usr/local/sbin"}
    with suppress(OSError, ValueError, subprocess.TimeoutExpired):
        listing = subprocess.run(command, capture_output=True, text=True, check=False, timeout=LSOF_TIMEOUT_S, env=environment)
        user = _UNKNOWN_USER
        for line in listing.stdout.splitlines():
            if line.startswith("u"):
                user = int(line[1:])
            elif line.startswith("n") and line.endswith(f":{server_port}"):
                host, _, port = line[1:].partition("->")[0].rpartition(":")
                _add(users, (_address(host), int(port)), user)
    return users


def _add(users: Users, source: tuple[Address, int], user: int) -> None:
    """Note a socket's user. Sockets to different addresses can share a source; if their users differ, neither is trusted."""
    users[source] = user if users.get(source, user) == user else _UNKNOWN_USER


def _source(peer: str) -> tuple[Address, int] | None:
    host, _, port = unquote(peer.partition(":")[2]).rpartition(":")
    try:
        return _address(host), int(port)
    except ValueError:
        return None


def _proc_address(digits: str) -> Address:
    """Decode an address that is printed as 32-bit words in the machine's byte order."""
    words = [int(digits[at : at + 8], 16) for at in range(0, len(digits), 8)]
    return _unmapped(ipaddress.ip_address(struct.pack(f"={len(words)}I", *words)))


def _address(host: str) -> Address:
    return _unmapped(ipaddress.ip_address(host.strip("[]").partition("%")[0]))


def _unmapped(address: Address) -> Address:
    return getattr(address, "ipv4_mapped", None) or address
