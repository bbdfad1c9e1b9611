"""Who is at the other end of a connection, in gRPC's words: so the same rules of access hold behind every door."""

from __future__ import annotations

import asyncio
import ipaddress
import ssl
from typing import cast
from urllib.parse import quote

from roost.service.auth.callers import names_in


def peer_of(transport: asyncio.BaseTransport) -> str:
    """Such as ipv4:10.0.0.1:5000 or ipv6:%5B::1%5D:5000; "unknown" where the connection was gone before anybody asked."""
    name = cast("tuple[str, int] | None", transport.get_extra_info("peername"))
    if not name:
        return "unknown"
    host, port = name[:2]
    address = ipaddress.ip_address(host.partition("%")[0])
    address = getattr(address, "ipv4_mapped", None) or address
    return f"ipv4:{address}:{port}" if address.version == 4 else f"ipv6:{quote(f'[{host}]', safe=':')}:{port}"


def names_of(transport: asyncio.BaseTransport) -> tuple[bytes, ...]:
    """What a certificate that the handshake has verified calls its holder; empty where none was shown."""
    session = cast("ssl.SSLObject | None", transport.get_extra_info("ssl_object"))
    certificate = None if session is None else session.getpeercert()
    return names_in(certificate) if certificate else ()
