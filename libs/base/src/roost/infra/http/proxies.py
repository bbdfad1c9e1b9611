"""Choose the HTTP proxy for a server: none for a local or private address, otherwise the one in the environment.

The proxy variables have no standard. This module follows what curl, Go and Python agree on, and ignores malformed NO_PROXY entries.
"""

import asyncio
import ipaddress
import re
import socket
from collections.abc import Mapping
from typing import Final
from urllib.parse import urlsplit

RESOLVE_TIMEOUT_S: Final = 5.0  # a slower DNS lookup would also time out the connection

_ENTRY: Final = re.compile(r"(?:[a-z]+://)?(?:\[(?P<ipv6>[^\]]*)\]|(?P<name>[^:/]*))(?::(?P<port>\d+))?/?")


async def proxy_to(url: str, environment: Mapping[str, str]) -> str | None:
    """Return the proxy URL for a server, or None to connect directly."""
    proxy = proxy_from_environment(url, environment)
    return None if proxy is None or await is_local_host(urlsplit(url).hostname or "") else proxy


def proxy_from_environment(url: str, environment: Mapping[str, str]) -> str | None:
    """Return SCHEME_PROXY or ALL_PROXY from the environment, or None if neither is set or NO_PROXY matches the URL."""
    address = urlsplit(url)
    proxy = _value(environment, f"{address.scheme}_proxy") or _value(environment, "all_proxy")
    port = address.port or {"http": 80, "https": 443}.get(address.scheme, 0)
    if not proxy or matches_no_proxy(address.hostname or "", port, _value(environment, "no_proxy")):
        return None
    return proxy if "://" in proxy else f"http://{proxy}"


def _value(environment: Mapping[str, str], name: str) -> str:
    return (environment.get(name) or environment.get(name.upper()) or "").strip()


def matches_no_proxy(host: str, port: int, no_proxy: str) -> bool:
    """Return whether a NO_PROXY list such as "localhost, .example.com, 10.0.0.0/8, [::1]:8000" matches the host."""
    return any(_has(entry.lower(), host.lower().rstrip("."), port) for entry in re.split(r"[,\s]+", no_proxy) if entry)


def _has(entry: str, host: str, port: int) -> bool:
    if entry == "*":
        return True
    try:
        return ipaddress.ip_address(host) in ipaddress.ip_network(entry, strict=False)
    except ValueError:  # the host or the entry is a name, or the entry has a port
        pass
    found = _ENTRY.fullmatch(entry)
    if found is None or (found["port"] and int(found["port"]) != port):
        return False
    if found["ipv6"] is not None:
        return _has(found["ipv6"], host, port)
    name = found["name"].removeprefix("*").strip(".")
    return bool(name) and (host == name or host.endswith(f".{name}"))


async def is_local_host(host: str) -> bool:
    """Return whether the host has only loopback, private or link-local addresses. Return False if it does not resolve."""
    if host.lower().rstrip(".").endswith("localhost"):
        return True
    try:
        return _is_local(host)
    except ValueError:
        pass
    try:
        async with asyncio.timeout(RESOLVE_TIMEOUT_S):
            found = await asyncio.get_running_loop().getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except OSError, UnicodeError, TimeoutError:
        return False
    return bool(found) and all(_is_local(str(address[0])) for *_, address in found)


def _is_local(address: str) -> bool:
    """Return whether the IP address is not globally routable. Raises ValueError if it is not an IP address."""
    ip = ipaddress.ip_address(address.partition("%")[0])
    if isinstance(ip, ipaddress.IPv6Address) and ip.ipv4_mapped is not None:
        ip = ip.ipv4_mapped
    return not ip.is_global
