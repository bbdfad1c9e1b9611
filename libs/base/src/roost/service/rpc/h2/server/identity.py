"""Read a connection's peer address and certificate names in gRPC's format, so that both servers share the auth code."""

from __future__ import annotations

import asyncio
import ipaddress
import ssl
from typing import cast
from urllib.parse import quote

from roost.service.auth.callers import certificate_names


def peer_address(transport: asyncio.BaseTransport) -> str:
    """Return the peer's address, e.g. ipv4:10.0.0.1:5000 or ipv6:%5B::1%5D:5000, or "unknown" if it has disconnected."""
    name = cast("tuple[str, int] | None", transport.get_extra_info("peername"))
    if not name:
        return "unknown"
    host, port = name[:2]
    address = ipaddress.ip_address(host.partition("%")[0])
    address = getattr(address, "ipv4_mapped", None) or address
    return f"ipv4:{address}:{port}" if address.version == 4 else f"ipv6:{quote(f'[{host}]', safe=':')}:{port}"


def peer_certificate_names(transport: asyncio.BaseTransport) -> tuple[bytes, ...]:
    """Return the subject alternative names of the peer's verified certificate, or () if it sent none."""
    session = cast("ssl.SSLObject | None", transport.get_extra_info("ssl_object"))
    certificate = None if session is None else session.getpeercert()
    return certificate_names(certificate) if certificate else ()
