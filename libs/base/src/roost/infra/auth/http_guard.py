"""Authenticate and authorize HTTP requests to the metrics port, with the same roles as for gRPC.

- Over TLS, a token or certificate identifies the caller.
- In plaintext with tokens or `--require-keys`, a token or key is required. It is accepted only from this machine: a network exposes it.
- In plaintext with only certificates configured, every request is denied.
- Without authentication, this process's user is an operator, unless the request was proxied or addressed to a host name. So are the
  containers of a trusted network and, with `--insecure`, all callers. Others are clients, or with `--owner-only` get nothing.
- A request for a public DNS name, as from a DNS-rebinding page, needs a credential.
- The token of the sign-in link makes its holder an operator.
"""

from typing import Final, NamedTuple

lazy from starlette.requests import Request

from roost.cluster.errors import NotAllowed, NotIdentified
from roost.infra.auth.callers import Caller, certificate_names, certified_caller, is_local_peer
from roost.infra.auth.guard import AccessConfig
from roost.infra.auth.host_header import is_literal_host, is_public_name
from roost.infra.auth.owner import is_owners_peer
from roost.infra.auth.roles import Role, roles_for
lazy from roost.infra.http.server import CERTIFICATE

OWNER: Final = "owner"  # the name of whoever has followed the sign-in link


class HttpCaller(NamedTuple):
    """The parts of an HTTP request that identify its caller. `names` come from the client certificate, or are None without one."""

    address: str
    host: str = ""
    authorization: str = ""
    is_proxied: bool = False
    is_secure: bool = False
    names: tuple[bytes, ...] | None = None
    port: int = 0
    server_port: int = 0
    host_addresses: frozenset[str] = frozenset()  # as in AccessConfig

    @property
    def peer(self) -> str:
        """The caller's address and port, in gRPC's format."""
        return f"ipv6:[{self.address}]:{self.port}" if ":" in self.address else f"ipv4:{self.address}:{self.port}"

    @property
    def is_local(self) -> bool:
        """Whether the request comes directly from this machine. To prevent DNS rebinding, its Host must be an IP or localhost."""
        return not self.is_proxied and is_literal_host(self.host) and is_local_peer(self.peer, self.host_addresses)


class HttpGuard:
    """Authenticates and authorizes requests to the HTTP metrics port, from browsers and from tools alike."""

    def __init__(self, config: AccessConfig) -> None:
        """Load the tokens. Raises CannotStart if they cannot be read."""
        self._config = config
        self._tokens = config.known_tokens()

    def caller_of(self, request: Request) -> HttpCaller:
        """Describe the sender of a request to this server."""
        certificate = request.scope["state"].get(CERTIFICATE)
        address, port = request.client or ("", 0)
        return HttpCaller(
            address=address,
            host=request.headers.get("host", ""),
            authorization=request.headers.get("authorization", ""),
            is_proxied=any(name in request.headers for name in ("x-forwarded-for", "forwarded", "via")),
            is_secure=certificate is not None,
            names=certificate_names(certificate) if certificate else None,
            port=port,
            server_port=request.scope["server"][1],
            host_addresses=self._config.host_addresses,
        )

    def identify(self, request: HttpCaller) -> Caller:
        """Identify the caller. Raises NotIdentified, NotAllowed."""
        if self._config.sign_in_token is not None and self._config.sign_in_token.is_in(request.authorization):
            return Caller(Role.OPERATOR, OWNER, request.address)
        has_token = self._config.tokens is not None or self._config.is_checked(request.authorization)
        is_anonymous = not (has_token and request.authorization) and not (self._config.has_certificates and request.names is not None)
        if self._config.requires_keys and is_anonymous:
            raise NotIdentified
        if request.is_secure and (has_token or self._config.has_certificates):
            return self._identify_over_tls(request)._replace(address=request.address)
        if self._tokens is None or not has_token:
            if self._config.has_certificates:
                raise NotAllowed(
                    "a browser",
                    "read this in plain text when only certificates are accepted: start the server with --metrics-tls or --tokens",
                )
            return Caller(self._anonymous_role(request), address=request.address)
        if not request.is_local:
            raise NotAllowed(
                "a browser",
                "send a token from another machine in plain text: start the server with --metrics-tls, or forward the port (ssh -L)",
            )
        found = self._tokens.caller(request.authorization)
        if found is None:
            raise NotIdentified
        return found._replace(address=request.address)

    def _anonymous_role(self, request: HttpCaller) -> Role:
        """Return the role of a caller that needs no credential. Raises NotAllowed."""
        if is_public_name(request.host):
            raise NotAllowed("a browser without a key", "open the console by a public DNS name: use the machine's address or localhost")
        if self._config.trusts_address(request.address) or (request.is_local and is_owners_peer(request.peer, request.server_port)):
            return Role.OPERATOR
        if self._config.is_owner_only:
            raise NotAllowed("another user or machine", "open this console: use a gateway's console instead")
        return Role.CLIENT

    def _identify_over_tls(self, request: HttpCaller) -> Caller:
        if self._tokens is not None and self._config.is_checked(request.authorization):
            found = self._tokens.caller(request.authorization)
        else:
            found = None if request.names is None else certified_caller(request.names, self._config.trust_domain)
        if found is None:
            raise NotIdentified
        return found

    @staticmethod
    def check(caller: Caller, method: str) -> None:
        """Raise NotAllowed if the caller's role may not call `method`."""
        if caller.role not in roles_for(method):
            raise NotAllowed(str(caller), f"call {method.removeprefix('/')}")
