"""Identify a caller by certificate, token or source address, and the operator on whose behalf a gateway makes an admin call.

The gateway calls the cluster with its own identity and names the operator in a header. The cluster honours the header only from the
role `gateway`, and only for DELEGABLE_METHODS.
"""

import contextlib
import ipaddress
import re
import socket
from collections.abc import Collection, Iterable, Mapping
from contextvars import ContextVar
from functools import lru_cache
from typing import Final, NamedTuple, cast
from urllib.parse import quote, unquote

from roost.cluster.errors import NotAllowed
from roost.infra.auth.roles import Role

SAN_KEY: Final = "x509_subject_alternative_name"  # gRPC's key for the subject alternative names of a verified certificate
_IDENTITY: Final = re.compile(r"spiffe://(?P<domain>[^/]+)/(?P<role>[a-z]+)/(?P<name>[^/]+)")
OPERATOR_HEADER: Final = "roost-operator"
DELEGABLE_METHODS: Final = frozenset(
    {
        *(f"/roost.v1.Coordinator/{method}" for method in ("LoadModel", "UnloadModel", "UnpinModel", "DrainWorker")),
        *(f"/roost.v1.Admin/{method}" for method in ("PutEntry", "DeleteEntry", "GetModelLogs", "ListQuantizations", "InspectSource")),
        "/roost.v1.Scheduler/ExplainDecision",
    }
)
MAX_NAME_LENGTH: Final = 200


class Caller(NamedTuple):
    """A caller's identity.

    `name` comes from its certificate or token, and is empty without authentication. `address` is in gRPC's peer format. `tenant` comes from
    its token, and may be empty. `is_key`: the token is the API key `name` of the cluster's database.
    """

    role: Role
    name: str = ""
    address: str = ""
    tenant: str = ""
    is_key: bool = False
    created_at: float = 0.0  # of the key, in Unix time; 0.0 if unknown
    is_background: bool = False  # all of the key's requests are background work
    credential: str = ""  # tells it from another caller of the same name: its key's or token's hash, or a role-less certificate's names

    def __str__(self) -> str:
        return f"{self.role.value} {self.name or 'without a name'}"


caller: ContextVar[Caller | None] = ContextVar("caller", default=None)  # of the call being handled


def caller_name() -> str:
    """Return the name of the current call's caller, which is never empty."""
    identity = caller.get()
    return (identity.name if identity is not None else "") or "unnamed"


def caller_label() -> str:
    """Return a text that tells the current call's caller from others, such as "key ada". It is empty for a caller without a name."""
    if (identity := caller.get()) is None or not identity.name:
        return ""
    return f"key {identity.name}" if identity.is_key else str(identity)


def check_worker_identity(node_id: str) -> None:
    """Raise NotAllowed if the caller is authenticated as a worker other than `node_id`."""
    identity = caller.get()
    if identity is not None and identity.role is Role.WORKER and identity.name and identity.name != node_id:
        raise NotAllowed(str(identity), f"report as {node_id}: its certificate or token is for {identity.name}")


@lru_cache(maxsize=4096)  # runs on every call, and a certificate's names never change
def caller_from_certificate(names: tuple[bytes, ...], trust_domain: str) -> Caller | None:
    """Return the identity in a certificate's `spiffe://TRUST_DOMAIN/ROLE/NAME` URI, or None if it has none in this domain."""
    for name in names:
        found = _IDENTITY.fullmatch(name.decode("utf-8", "replace"))
        if found is not None and found["domain"] == trust_domain:
            with contextlib.suppress(ValueError):  # ignore unknown roles, e.g. from a newer version
                return Caller(Role(found["role"]), unquote(found["name"]))
    return None


def certified_caller(names: tuple[bytes, ...], trust_domain: str) -> Caller:
    """Return the caller with a verified certificate. One without a role in this domain is a client without a name."""
    found = caller_from_certificate(names, trust_domain)
    if found is not None:
        return found
    return Caller(Role.CLIENT, credential=b" ".join(sorted(names)).decode("utf-8", "replace"))


@lru_cache(maxsize=4096)
def worker_named_in(names: tuple[bytes, ...]) -> str:
    """Return the worker that a certificate names, in any trust domain, or ""."""
    identities = (_IDENTITY.fullmatch(name.decode("utf-8", "replace")) for name in names)
    return next((unquote(each["name"]) for each in identities if each is not None and each["role"] == Role.WORKER.value), "")


@lru_cache(maxsize=4096)
def is_roleless(names: tuple[bytes, ...], trust_domain: str) -> bool:
    """Return whether a certificate makes no attempt to name a role, such as worker, in a `spiffe://DOMAIN/ROLE/NAME` URI.

    The result is False for a role in another trust domain, and for a malformed URI in `trust_domain`.
    """
    texts = (name.decode("utf-8", "replace") for name in names)
    return not any(_IDENTITY.fullmatch(text) or text.startswith(f"spiffe://{trust_domain}/") for text in texts)


def certificate_names(certificate: Mapping[str, object]) -> tuple[bytes, ...]:
    """Return the subject alternative names of a certificate in the format of `ssl.SSLSocket.getpeercert`."""
    names = cast("tuple[tuple[str, str], ...]", certificate.get("subjectAltName", ()))
    return tuple(name.encode() for _, name in names)


def authorization_header(metadata: Iterable[tuple[str, str | bytes]]) -> str:
    """Return the first `authorization` header, or an empty string."""
    for name, value in metadata:
        if name == "authorization" and isinstance(value, str):
            return value
    return ""


def parse_bearer_token(authorization: str | bytes) -> str:
    """Return the bearer token in an `authorization` header, or an empty string."""
    kind, _, token = (authorization if isinstance(authorization, str) else authorization.decode("latin-1")).partition(" ")
    return token.strip() if kind.lower() == "bearer" else ""


def is_local_peer(peer: str, host_addresses: Collection[str] = ()) -> bool:
    """Return whether a call comes from this machine or `host_addresses`. `peer` is "ipv4:HOST:PORT", "ipv6:[HOST]:PORT" or "unix:…"."""
    kind, _, address = peer.partition(":")
    if kind not in ("ipv4", "ipv6"):
        return kind == "unix"
    host = unquote(address.rpartition(":")[0]).strip("[]")
    return host in host_addresses or is_local_address(host)


@lru_cache(maxsize=1024)
def is_local_address(host: str) -> bool:
    """Return whether `host` is an address of this machine, by trying to bind it."""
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


def authenticated_operator() -> str:
    """Return the current caller's name if a token or certificate proves that the caller is an admin, else an empty string.

    Admin rights that come only from a local address or from --insecure do not count.
    """
    current = caller.get()
    return current.name if current is not None and current.role is Role.OPERATOR else ""


def delegation_metadata(operator: str) -> tuple[tuple[str, str], ...]:
    """Return the gRPC metadata that marks a call as made on behalf of the admin named `operator`; no metadata for an empty name."""
    return ((OPERATOR_HEADER, quote(operator[:MAX_NAME_LENGTH])),) if operator else ()


def delegating_operator(metadata: Iterable[tuple[str, str | bytes]]) -> str:
    """Return the name of the admin on whose behalf a gateway makes this call, from the call's metadata, or an empty string."""
    return next((unquote(value)[:MAX_NAME_LENGTH] for key, value in metadata if key == OPERATOR_HEADER), "")
