"""Which proxy stands between this machine and a server: none where the server is near, else what the environment says.

The environment's variables have no standard. What curl, Go and Python's own library agree on holds here, and an entry that makes no
sense takes nothing from the others.
"""

from __future__ import annotations

import asyncio
import ipaddress
import re
import socket
from collections.abc import Mapping
from typing import Final
from urllib.parse import urlsplit

RESOLVE_TIMEOUT_S: Final = 5.0  # a resolver that takes longer says nothing that a connection could use

_ENTRY: Final = re.compile(r"(?:[a-z]+://)?(?:\[(?P<ipv6>[^\]]*)\]|(?P<name>[^:/]*))(?::(?P<port>\d+))?/?")


async def proxy_to(url: str, environment: Mapping[str, str]) -> str | None:
    """The address of the proxy to that server; None where it is asked directly, as every near one is."""
    proxy = proxy_named(url, environment)
    return None if proxy is None or await is_near(urlsplit(url).hostname or "") else proxy


def proxy_named(url: str, environment: Mapping[str, str]) -> str | None:
    """What the environment says of the server, wherever that is: SCHEME_PROXY or ALL_PROXY, unless NO_PROXY has it."""
    address = urlsplit(url)
    proxy = _value(environment, f"{address.scheme}_proxy") or _value(environment, "all_proxy")
    port = address.port or {"http": 80, "https": 443}.get(address.scheme, 0)
    if not proxy or is_excepted(address.hostname or "", port, _value(environment, "no_proxy")):
        return None
    return proxy if "://" in proxy else f"http://{proxy}"


def _value(environment: Mapping[str, str], name: str) -> str:
    return (environment.get(name) or environment.get(name.upper()) or "").strip()


def is_excepted(host: str, port: int, no_proxy: str) -> bool:
    """Whether a list like "localhost, .example.com, 10.0.0.0/8, [::1]:8000" has the host."""
    return any(_has(entry.lower(), host.lower().rstrip("."), port) for entry in re.split(r"[,\s]+", no_proxy) if entry)


def _has(entry: str, host: str, port: int) -> bool:
    if entry == "*":
        return True
    try:
        return ipaddress.ip_address(host) in ipaddress.ip_network(entry, strict=False)
    except ValueError:  # one of them is a name, or the entry has a port
        pass
    found = _ENTRY.fullmatch(entry)
    if found is None or (found["port"] and int(found["port"]) != port):
        return False
    if found["ipv6"] is not None:
        return _has(found["ipv6"], host, port)
    name = found["name"].removeprefix("*").strip(".")
    return bool(name) and (host == name or host.endswith(f".{name}"))


async def is_near(host: str) -> bool:
    """True for loopback, private and link-local addresses and for names of nothing else. A name that nobody here knows is far."""
    if host.lower().rstrip(".").endswith("localhost"):
        return True
    try:
        return _is_local(host)
    except ValueError:
        pass
    try:
        async with asyncio.timeout(RESOLVE_TIMEOUT_S):
            found = await asyncio.get_running_loop().getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError, TimeoutError):
        return False
    return bool(found) and all(_is_local(str(address[0])) for *_, address in found)


def _is_local(address: str) -> bool:
    """Raises ValueError for what is no address."""
    ip = ipaddress.ip_address(address.partition("%")[0])
    if isinstance(ip, ipaddress.IPv6Address) and ip.ipv4_mapped is not None:
        ip = ip.ipv4_mapped
    return not ip.is_global
