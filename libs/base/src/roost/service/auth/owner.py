"""Tell whether a local TCP connection comes from the user who runs this process. The kernel knows, so that user needs no credential."""

from __future__ import annotations

import ipaddress
import os
import struct
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final
from urllib.parse import unquote

ATTEMPTS: Final = 3  # a listing can miss a socket while others open and close
LSOF_TIMEOUT_S: Final = 5.0
_ESTABLISHED: Final = "01"

Address = ipaddress.IPv4Address | ipaddress.IPv6Address


def is_owners_peer(peer: str, server_port: int) -> bool:
    """Return whether the connection from `peer`, in gRPC's format, to `server_port` is this user's. Blocks for some milliseconds."""
    host, _, port = unquote(peer.partition(":")[2]).rpartition(":")
    try:
        source = _address(host), int(port)
    except ValueError:
        return False
    for _ in range(ATTEMPTS):
        if users := set((users_from_proc if sys.platform == "linux" else users_from_lsof)(source, server_port)):
            return users == {os.geteuid()}
    return False


def users_from_proc(source: tuple[Address, int], server_port: int) -> Iterator[int]:
    """Yield the user id of each open socket that leads from `source` to `server_port`, on Linux."""
    ports = f":{source[1]:04X}", f":{server_port:04X}"
    for name in ("tcp", "tcp6"):
        with suppress(OSError):  # without IPv6, its table is missing
            for line in Path("/proc/net", name).read_text(encoding="ascii").splitlines():
                if ports[0] in line:
                    _, local, remote, state, _, _, _, user, _, inode, *_ = line.split()
                    is_open = state == _ESTABLISHED and inode != "0"  # a closed socket is listed as root's
                    if is_open and (local[-5:], remote[-5:]) == ports and _proc_address(local[:-5]) == source[0]:
                        yield int(user)


def users_from_lsof(source: tuple[Address, int], server_port: int) -> Iterator[int]:
    """Do the same on other systems, such as macOS. Unless it runs as root, `lsof` sees only this user's sockets."""
    command = ["lsof", "-nPw", f"-iTCP:{source[1]}", "-sTCP:ESTABLISHED", "-Fun"]
    environment = {"PATH": "/usr/sbin:/usr/bin:/usr/local/sbin"}
    with suppress(OSError, ValueError, subprocess.TimeoutExpired):
        listing = subprocess.run(command, capture_output=True, text=True, check=False, timeout=LSOF_TIMEOUT_S, env=environment)
        user = -1
        for line in listing.stdout.splitlines():
            if line.startswith("u"):
                user = int(line[1:])
            elif line.startswith("n") and line.endswith(f":{server_port}"):
                host, _, port = line[1:].partition("->")[0].rpartition(":")
                if (_address(host), int(port)) == source:
                    yield user


def _proc_address(digits: str) -> Address:
    """Decode an address that is printed as 32-bit words in the machine's byte order."""
    words = [int(digits[at : at + 8], 16) for at in range(0, len(digits), 8)]
    return _unmapped(ipaddress.ip_address(struct.pack(f"={len(words)}I", *words)))


def _address(host: str) -> Address:
    return _unmapped(ipaddress.ip_address(host.strip("[]").partition("%")[0]))


def _unmapped(address: Address) -> Address:
    return getattr(address, "ipv4_mapped", None) or address
