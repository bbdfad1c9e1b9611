"""Authenticate and authorize HTTP requests to the metrics port, with the same roles as for gRPC.

- Over TLS, a token or certificate identifies the caller.
- In plaintext with tokens configured, a token is required. It is accepted only from this machine, since the network would expose it.
- In plaintext with only certificates configured, every request is denied.
- Without authentication, local callers are operators and others are clients. A request that was proxied, or addressed to a host name,
  counts as remote.
"""

from __future__ import annotations

import ipaddress
from typing import Final, NamedTuple
from wsgiref.types import WSGIEnvironment

from roost.cluster.errors import NotAllowed, NotIdentified
from roost.service.auth.callers import Caller, caller_from_certificate, certificate_names, is_local_peer
from roost.service.auth.guard import AccessConfig
from roost.service.auth.roles import Role, roles_for

CERTIFICATE: Final = "roost.certificate"  # WSGI environment key, set only over TLS: the client's certificate, or an empty dict


class HttpCaller(NamedTuple):
    """The parts of an HTTP request that identify its caller. `names` come from the client certificate, or are None without one."""

    address: str
    host: str = ""
    authorization: str = ""
    is_proxied: bool = False
    is_secure: bool = False
    names: tuple[bytes, ...] | None = None

    @property
    def is_local(self) -> bool:
        """Whether the request comes directly from this machine. To prevent DNS rebinding, its Host must be an IP or localhost."""
        address = f"[{self.address}]" if ":" in self.address else self.address
        family = "ipv6" if ":" in self.address else "ipv4"
        return not self.is_proxied and _is_literal_host(self.host) and is_local_peer(f"{family}:{address}:0")


class HttpGuard:
    """Authenticates and authorizes requests to the HTTP metrics port, from browsers and from tools alike."""

    def __init__(self, config: AccessConfig) -> None:
        """Load the tokens. Raises CannotStart if they cannot be read."""
        self._config = config
        self._tokens = config.known_tokens()

    def identify(self, request: HttpCaller) -> Caller:
        """Identify the caller. Raises NotIdentified, NotAllowed."""
        has_token = self._config.tokens is not None or self._config.is_checked(request.authorization)
        if request.is_secure and (has_token or self._config.has_certificates):
            return self._identify_over_tls(request)._replace(address=request.address)
        if self._tokens is None or not has_token:
            if self._config.has_certificates:
                raise NotAllowed(
                    "a browser",
                    "read this in plain text when only certificates are accepted: start the server with --metrics-tls or --tokens",
                )
            return Caller(Role.OPERATOR if self._config.is_insecure or request.is_local else Role.CLIENT, address=request.address)
        if not request.is_local:
            raise NotAllowed(
                "a browser",
                "send a token from another machine in plain text: start the server with --metrics-tls, or forward the port (ssh -L)",
            )
        found = self._tokens.caller(request.authorization)
        if found is None:
            raise NotIdentified
        return found._replace(address=request.address)

    def _identify_over_tls(self, request: HttpCaller) -> Caller:
        if self._tokens is not None and self._config.is_checked(request.authorization):
            found = self._tokens.caller(request.authorization)
        else:
            found = (
                None if request.names is None else caller_from_certificate(request.names, self._config.trust_domain) or Caller(Role.CLIENT)
            )
        if found is None:
            raise NotIdentified
        return found

    @staticmethod
    def check(caller: Caller, method: str) -> None:
        """Raise NotAllowed if the caller's role may not call `method`."""
        if caller.role not in roles_for(method):
            raise NotAllowed(str(caller), f"call {method.removeprefix('/')}")


def http_caller_of(environ: WSGIEnvironment) -> HttpCaller:
    """Extract the fields needed for authentication from a WSGI request."""
    certificate = environ.get(CERTIFICATE)
    return HttpCaller(
        address=environ["REMOTE_ADDR"],
        host=environ.get("HTTP_HOST", ""),
        authorization=environ.get("HTTP_AUTHORIZATION", ""),
        is_proxied=any(name in environ for name in ("HTTP_X_FORWARDED_FOR", "HTTP_FORWARDED", "HTTP_VIA")),
        is_secure=certificate is not None,
        names=certificate_names(certificate) if certificate else None,
    )


def _is_literal_host(host: str) -> bool:
    """Return whether a Host header is an IP address, localhost or empty. Browsers always send the header; tools may omit it."""
    name = host.rpartition(":")[0] if host.count(":") == 1 or "]:" in host else host
    if not name or name == "localhost":
        return True
    try:
        ipaddress.ip_address(name.strip("[]"))
    except ValueError:
        return False
    return True
