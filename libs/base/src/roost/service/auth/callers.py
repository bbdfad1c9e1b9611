"""Who calls: by the name in a certificate, by a token, or, where neither is asked for, by where the call comes from."""

from __future__ import annotations

import contextlib
import ipaddress
import re
import socket
from collections.abc import Iterable, Mapping
from contextvars import ContextVar
from functools import lru_cache
from typing import Final, NamedTuple, cast
from urllib.parse import unquote

from roost.cluster.errors import NotAllowed
from roost.service.auth.roles import Role

SAN_KEY: Final = "x509_subject_alternative_name"  # gRPC's name for what a verified certificate says
_IDENTITY: Final = re.compile(r"spiffe://(?P<domain>[^/]+)/(?P<role>[a-z]+)/(?P<name>[^/]+)")


class Caller(NamedTuple):
    """`name` is that of a certificate or token, empty where nobody asked for one; `where` is the address, as gRPC writes it.

    `tenant`: whose requests it makes, as its token says; empty for nobody's in particular.
    """

    role: Role
    name: str = ""
    where: str = ""
    tenant: str = ""

    def __str__(self) -> str:
        return f"{self.role.value} {self.name or 'without a name'}"


caller: ContextVar[Caller | None] = ContextVar("caller", default=None)  # of the call that is being answered


def check_speaks_for(node_id: str) -> None:
    """Raises NotAllowed if the caller is a worker with a name of its own, and this is not it."""
    who = caller.get()
    if who is not None and who.role is Role.WORKER and who.name and who.name != node_id:
        raise NotAllowed(str(who), f"report as {node_id}: its certificate or token is for {who.name}")


@lru_cache(maxsize=4096)  # asked at each call; a certificate names its holder as long as it lasts
def of_certificate(names: tuple[bytes, ...], trust_domain: str) -> Caller | None:
    """By `spiffe://TRUST_DOMAIN/ROLE/NAME` among the names that a verified certificate has; None where no such name is of that domain."""
    for name in names:
        found = _IDENTITY.fullmatch(name.decode("utf-8", "replace"))
        if found is not None and found["domain"] == trust_domain:
            with contextlib.suppress(ValueError):  # a role of a later version is none here
                return Caller(Role(found["role"]), unquote(found["name"]))
    return None


@lru_cache(maxsize=4096)
def is_roleless(names: tuple[bytes, ...], trust_domain: str) -> bool:
    """Return whether a certificate claims no Roost identity at all, like those issued before roles existed.

    A certificate with a role in another trust domain, or with a malformed identity in this one, is not role-less.
    """
    texts = (name.decode("utf-8", "replace") for name in names)
    return not any(_IDENTITY.fullmatch(text) or text.startswith(f"spiffe://{trust_domain}/") for text in texts)


def names_in(certificate: Mapping[str, object]) -> tuple[bytes, ...]:
    """What a verified certificate calls its holder, as Python's TLS tells it."""
    names = cast("tuple[tuple[str, str], ...]", certificate.get("subjectAltName", ()))
    return tuple(name.encode() for _, name in names)


def authorization_in(metadata: Iterable[tuple[str, str | bytes]]) -> str:
    """What the first `authorization` header says, empty if there is none."""
    for name, value in metadata:
        if name == "authorization" and isinstance(value, str):
            return value
    return ""


def token_in(authorization: str | bytes) -> str:
    """The token that such a header shows, empty if it shows something else."""
    kind, _, token = (authorization if isinstance(authorization, str) else authorization.decode("latin-1")).partition(" ")
    return token.strip() if kind.lower() == "bearer" else ""


def is_from_here(peer: str) -> bool:
    """Whether a call comes from this machine: `peer` is "ipv4:HOST:PORT", "ipv6:[HOST]:PORT" or "unix:…"."""
    kind, _, address = peer.partition(":")
    return kind == "unix" or (kind in ("ipv4", "ipv6") and _is_own(unquote(address.rpartition(":")[0]).strip("[]")))


@lru_cache(maxsize=1024)
def _is_own(host: str) -> bool:
    """An address is this machine's if it can be listened on."""
    try:
        address = ipaddress.ip_address(host.partition("%")[0])
    except ValueError:
        return False
    address = getattr(address, "ipv4_mapped", None) or address
    if address.is_loopback:
        return True
    with socket.socket(socket.AF_INET6 if address.version == 6 else socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.bind((str(address), 0))
        except OSError:
            return False
    return True
