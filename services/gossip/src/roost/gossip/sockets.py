"""Bind a gossip node's UDP and TCP sockets to one port number, and choose the address to advertise."""

import contextlib
import errno
import ipaddress
import socket
from collections.abc import Iterator
from dataclasses import dataclass

from roost.gossip.protocol.config import Address
from roost.infra.process.addresses import check_free, family_of, join, reachable_host
from roost.infra.process.startup import CannotStart, PortTaken

RECEIVE_BUFFER_BYTES = 4 * 2**20  # holds 1 s of a large cluster's traffic during a stall; the kernel may grant less
BACKLOG = 64
_ATTEMPTS = 32  # tries to find a port that is free for both UDP and TCP, when the port is 0


@dataclass(frozen=True, slots=True)
class Sockets:
    """A gossip node's UDP socket and listening TCP socket. Both are non-blocking and bound to `port`."""

    udp: socket.socket
    tcp: socket.socket
    port: int

    @property
    def family(self) -> socket.AddressFamily:
        return self.udp.family


@contextlib.contextmanager
def bind_sockets(host: str, port: int) -> Iterator[Sockets]:
    """Bind a gossip node's UDP and TCP sockets to one port while the block runs. Port 0 picks a free port. Raises PortTaken."""
    with contextlib.ExitStack() as open_sockets:
        yield _bind(host, port, open_sockets)


def _bind(host: str, port: int, open_sockets: contextlib.ExitStack) -> Sockets:
    numeric = check_free(host, port)
    for _ in range(_ATTEMPTS):
        udp = _socket(numeric, socket.SOCK_DGRAM)
        try:
            udp.bind((numeric, port))
            bound_port = int(udp.getsockname()[1])
            tcp = _socket(numeric, socket.SOCK_STREAM)
        except OSError as error:
            udp.close()
            raise PortTaken(join(host, port), _describe_bind_error(error)) from error
        try:
            tcp.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            tcp.bind((numeric, bound_port))
            tcp.listen(BACKLOG)
        except OSError as error:
            udp.close()
            tcp.close()
            if port or error.errno != errno.EADDRINUSE:
                raise PortTaken(join(host, bound_port), _describe_bind_error(error)) from error
            continue
        udp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER_BYTES)
        open_sockets.enter_context(udp)
        open_sockets.enter_context(tcp)
        return Sockets(udp, tcp, bound_port)
    raise PortTaken(join(host, port), "no port is free for both UDP and TCP")


def _socket(numeric: str, kind: socket.SocketKind) -> socket.socket:
    family = family_of(numeric)
    sock = socket.socket(family, kind)
    sock.setblocking(False)
    if family is socket.AF_INET6:
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
    return sock


def _describe_bind_error(error: OSError) -> str:
    if error.errno == errno.EADDRINUSE:
        return "another process uses this UDP or TCP port; stop it, or choose another one with --port"
    return error.strerror or str(error)


def advertised_address(wanted: str, host: str, sockets: Sockets, seeds: tuple[Address, ...]) -> Address:
    """Return the IP address and port at which other gossip members can reach this node. Raises CannotStart for an unknown host.

    The `--advertise` value, `wanted`, overrides the listen address. A wildcard becomes the local address that routes to a seed.
    """
    name, port = parse_address(wanted, sockets.port) if wanted else (host, sockets.port)
    try:
        numeric = str(socket.getaddrinfo(name, port, sockets.family, socket.SOCK_DGRAM)[0][4][0])
    except OSError as error:
        raise CannotStart(f"advertise (--advertise): the host {name!r} cannot be resolved: {error.strerror}") from error
    return reachable_host(numeric, towards=seeds, is_ipv6_only=True), port


def parse_address(text: str, default_port: int) -> Address:
    """Parse HOST, HOST:PORT or [IPv6]:PORT. Raises ValueError."""
    host, colon, port = text.rpartition(":")
    if not colon or (":" in host and not host.endswith("]")):
        host, port = text, str(default_port)
    host = host.removeprefix("[").removesuffix("]")
    if ":" in host:
        ipaddress.IPv6Address(host)  # raises ValueError
    if not host or not port.isascii() or not port.isdecimal() or not 0 < int(port) < 65536:
        raise ValueError(f"must be HOST:PORT (got {text[:80]!r})")
    return host, int(port)
