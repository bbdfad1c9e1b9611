"""Check that an address can be bound, find the address at which other machines reach a wildcard listener, and stop listening.

Binding is tested in advance because gRPC gives no reason for a failure, and succeeds if any one of a host's addresses binds.
"""

import asyncio
import errno
import ipaddress
import os
import re
import socket
from collections.abc import Iterable, Iterator, Sequence

from roost.infra.process.startup import PortTaken


def check_free(host: str, port: int, *, flag: str = "--port") -> str:
    """Return the first numeric address of `host`. Raises PortTaken, naming `flag`, if any of its addresses cannot be bound."""
    name = join(host, port)
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    except (OSError, UnicodeError) as error:
        why = error.strerror if isinstance(error, OSError) and error.strerror else "no such host"
        raise PortTaken(name, f"{why}; give an address of this machine") from error
    for family, kind, protocol, _, address in found:
        try:
            with socket.socket(family, kind, protocol) as probe:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                if family is socket.AF_INET6:
                    probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
                probe.bind(address)
        except OSError as error:
            raise PortTaken(name, _explain_bind_error(error, flag)) from error
    return str(found[0][4][0])


# Documentation addresses (RFC 5737, RFC 3849). Nothing is sent: connecting a UDP socket only looks up the route.
_ROUTE_PROBES = {socket.AF_INET: ("192.0.2.1", 9), socket.AF_INET6: ("2001:db8::1", 9)}


def is_wildcard_address(host: str) -> bool:
    """Return whether `host` is a wildcard address ("0.0.0.0" or "::", in any spelling), which can be bound but not dialled."""
    digits = host.strip("[]").lower().removeprefix("::ffff:")
    return ("0" in digits or ":" in digits) and not digits.strip("0x.:")


def is_loopback_host(host: str) -> bool:
    """Return whether `host` is a loopback address or "localhost". Other names count as remotely reachable."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host.lower() == "localhost"


def plain_host(written: str) -> str:
    """Validate a host setting and strip its IPv6 brackets. Raises ValueError if it contains anything else, such as a port."""
    host = written.strip()
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    if re.search(r"[\s/,@\[\]]", host):
        raise ValueError("must be only a host name or address")
    try:
        return host if ":" not in host else str(ipaddress.IPv6Address(host))
    except ValueError:
        raise ValueError("must not include a port; the port is a separate setting") from None


def reachable_host(host: str, *, towards: Iterable[tuple[str, int]] = (), by_name: bool = False, is_ipv6_only: bool = False) -> str:
    """Return the address that other machines should dial to reach a server that listens on `host`. Blocks on DNS lookups.

    For a wildcard such as 0.0.0.0, this is the local address that routes to a peer in `towards`, else the default route's, else loopback.
    `by_name` prefers the machine's host name, for certificates with DNS names. "::" also covers IPv4 unless `is_ipv6_only`.
    """
    if not is_wildcard_address(host):
        return host
    if by_name and _resolves_externally(socket.gethostname()):
        return socket.gethostname()
    families, loopback = [socket.AF_INET], "127.0.0.1"
    if ":" in host:
        families, loopback = [socket.AF_INET6, *([] if is_ipv6_only else families)], "::1"
    found = (address for address in _own_addresses(families, towards) if not ipaddress.ip_address(address).is_loopback)
    return next(found, loopback)


def is_lost(host: str) -> bool:
    """Return whether `host` is an IP address that this machine does not have. It is False for a name."""
    try:
        ipaddress.ip_address(host)
        with socket.socket(family_of(host), socket.SOCK_DGRAM) as probe:
            probe.bind((host, 0))
    except ValueError:
        return False
    except OSError as error:
        return error.errno == errno.EADDRNOTAVAIL
    return False


def _resolves_externally(name: str) -> bool:
    """Return whether `name` resolves to non-loopback addresses only. Debian maps a machine's own name to loopback."""
    try:
        found = socket.getaddrinfo(name, None)
    except OSError, UnicodeError:
        return False
    return all(not ipaddress.ip_address(str(address[0]).partition("%")[0]).is_loopback for *_, address in found)


def _own_addresses(families: Sequence[socket.AddressFamily], towards: Iterable[tuple[str, int]]) -> Iterator[str]:
    peers = [(family, peer) for peer in towards for family in families]
    fallbacks = [(family, target) for family in families for target in (_ROUTE_PROBES[family], (socket.gethostname(), 9))]
    for family, target in (*peers, *fallbacks):
        try:
            with socket.socket(family, socket.SOCK_DGRAM) as probe:
                probe.connect(target)
                yield str(probe.getsockname()[0]).partition("%")[0]
        except OSError, UnicodeError:
            continue


def family_of(address: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def join(host: str, port: int) -> str:
    """Format HOST:PORT, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _explain_bind_error(error: OSError, flag: str) -> str:
    if error.errno == errno.EADDRINUSE:
        return f"another process listens there; stop it, or choose another port with {flag}"
    if error.errno == errno.EACCES:
        return f"ports below 1024 need privileges; choose a higher one with {flag}"
    if error.errno == errno.EADDRNOTAVAIL:
        return f"it is not an address of this machine; use 127.0.0.1, 0.0.0.0 or another one with {flag.replace('port', 'host')}"
    return f"{os.strerror(error.errno or 0)}; choose another address with {flag}"


async def stop_listening(servers: Iterable[asyncio.Server]) -> None:
    """Stop asyncio servers from accepting connections, without leaking a connection that was just accepted. Idempotent.

    `asyncio.Server.close` alone loses a connection accepted in the same loop iteration, which stays open until garbage collection.
    """
    closing = list(servers)
    loop = asyncio.get_running_loop()
    for server in closing:
        for listening in server.sockets:
            loop.remove_reader(listening)
    for _ in range(2):  # iteration 1 creates the transport, iteration 2 calls `connection_made`
        await asyncio.sleep(0)
    for server in closing:
        server.close()
