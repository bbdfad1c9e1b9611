"""A gRPC server interceptor that authenticates every call and checks that the caller's role may call the method.

If certificates or tokens are configured, they identify the caller. Otherwise the user who runs this process is an operator, as are the
containers of a trusted network and, with `--insecure`, all callers. Others are clients, or with `--owner-only` get nothing.
"""

import math
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import unquote
from weakref import WeakKeyDictionary

from roost.cluster.errors import NotAllowed, NotIdentified
from roost.infra.auth import callers
from roost.infra.auth.api_keys import KEY_PREFIX, KeyRing
from roost.infra.auth.audit import Audit
from roost.infra.auth.callers import (
    DELEGABLE_METHODS,
    SAN_KEY,
    Caller,
    authorization_header,
    certified_caller,
    delegating_operator,
    is_local_peer,
    is_roleless,
    parse_bearer_token,
)
from roost.infra.auth.owner import OwnerLookups
from roost.infra.auth.roles import ALSO_AUDITED, OPEN_TO_ALL, PER_CALLER, WITH_SECRETS, Role, roles_for
from roost.infra.auth.token_file import TokenFile
from roost.infra.auth.tokens import KnownTokens, RevocationWatcher, TokenRevoked
from roost.infra.auth.trusted_network import TrustedNetwork
from roost.infra.config_health import HEALTH_CHECK, with_config_health
from roost.infra.rpc.interceptors import Behaviour, Context, Handler, WrappingInterceptor, returns_awaitable
from roost.infra.telemetry.logs import Logger

_STRANGER: Final = "another user or machine"
_OWNER_HINT: Final = (
    "only the user who started this service may, on its machine. Call the gateway instead, or give the service --tls-authority or --tokens"
)
_COMPOSE_HINT: Final = (
    "run commands as `docker compose exec gateway roost ...`, and send requests to the gateway. "
    "A container that you trust can join the network `cluster`"
)
_RECHECK_S: Final = 5.0  # a listing of sockets can miss the owner's
_PLAINTEXT_KEY_HINT = "send a key in plain text from another machine: enable TLS on this server, or call it from its own machine"
_CLIENT, _OPERATOR = Caller(Role.CLIENT), Caller(Role.OPERATOR)
_ROLELESS_OPERATOR: Final = Caller(Role.OPERATOR, "role-less certificate")
_ROLELESS_HINT: Final = (
    "its certificate has no role (a URI spiffe://{domain}/ROLE/NAME). Issue a new one with `roost certs add`, or start the server with "
    "--allow-roleless-certificates until all certificates are replaced"
)
_ROLELESS_WARNING: Final = (
    "--allow-roleless-certificates is on: every certificate without a role has operator rights. Replace them (`roost certs add`), then "
    "remove the flag"
)


@dataclass(frozen=True, slots=True)
class AccessConfig:
    """A server's authentication and authorization settings.

    - `trust_domain`: the SPIFFE trust domain that certificates must use.
    - `has_certificates`: clients must present a certificate.
    - `has_tenants`: identify callers even for methods that are open to all, to find their tenant.
    - `audit_log`: the file that records operator calls; None uses the main log.
    - `allows_roleless_certificates`: a certificate without a role has operator rights.
    - `keys`: a gateway's API keys. They are checked whenever one is presented; `requires_keys` rejects callers without any credential.
    - `identifies_all`: like `has_tenants`, for tenants that may be added to a database.
    - `is_owner_only`: without certificates or tokens, serve only operators, and not even run requests for others.
    - `trusts_owner`: the user who runs this process needs no credential to be an operator.
    - `host_addresses`: in a container, the source addresses of its host's browsers, which may send a key in plain text.
    - `trusted_network`: without certificates or tokens, the source addresses that are operators.
    - `sign_in_token`: the token of the console's sign-in link, which makes a browser an operator.
    """

    trust_domain: str = "roost"
    has_certificates: bool = False
    tokens: Path | None = None
    is_insecure: bool = False
    has_tenants: bool = False
    audit_log: Path | None = None
    allows_roleless_certificates: bool = False
    keys: KeyRing | None = None
    requires_keys: bool = False
    identifies_all: bool = False
    is_owner_only: bool = False
    trusts_owner: bool = True
    host_addresses: frozenset[str] = frozenset()
    trusted_network: TrustedNetwork | None = None
    sign_in_token: TokenFile | None = None

    @property
    def authenticates(self) -> bool:
        """Whether every caller needs a certificate, a token or a key."""
        return self.has_certificates or self.tokens is not None or self.requires_keys

    def trusts_address(self, host: str) -> bool:
        """Return whether every caller at an IP address is an operator, where none needs a credential."""
        return self.is_insecure or (self.trusted_network is not None and bool(host) and self.trusted_network.admits(host))

    def known_tokens(self) -> KnownTokens | None:
        """Open the tokens file and the keys, or return None if there are neither. Raises CannotStart."""
        return None if self.tokens is None and self.keys is None else KnownTokens(self.tokens, keys=self.keys)

    def models_of(self, identity: Caller | None) -> frozenset[str] | None:
        """Return the names that the caller's key lists, or None if the caller may use every model."""
        if identity is None or not identity.is_key or self.keys is None:
            return None
        key = self.keys.get(identity.name)
        return frozenset() if key is None else key.models

    def is_checked(self, authorization: str | bytes) -> bool:
        """Return whether a header has a token that must be valid. A server without a tokens file ignores all but API keys."""
        token = parse_bearer_token(authorization)
        return bool(token) if self.tokens is not None else self.keys is not None and token.startswith(KEY_PREFIX)


class CredentialSource(NamedTuple):
    """Functions that read a call's `authorization` header (empty if absent), the names in its verified certificate, and its connection.

    The connection is any object that lasts as long as it does, or None if the server cannot tell.
    """

    authorization: Callable[[Context], str | bytes]
    names: Callable[[Context], tuple[bytes, ...]]
    connection: Callable[[Context], object] = lambda _: None


def _grpcio_authorization(context: Context) -> str:
    return authorization_header(context.invocation_metadata() or ())


def _grpcio_certificate_names(context: Context) -> tuple[bytes, ...]:
    """Return the peer certificate's names. Avoids `auth_context`, which copies the certificate on each call."""
    return tuple(context.peer_identities() or ()) if context.peer_identity_key() == SAN_KEY else ()


GRPCIO_CREDENTIALS: Final = CredentialSource(_grpcio_authorization, _grpcio_certificate_names)


class Guard(WrappingInterceptor):
    """Authorizes each gRPC call. Writes admin calls to the audit log, including denied ones, and logs every denial."""

    def __init__(
        self, config: AccessConfig, log: Logger, *, is_plain: bool = True, credentials: CredentialSource = GRPCIO_CREDENTIALS
    ) -> None:
        """Load the access rules. `is_plain`: the server has no TLS. Raises CannotStart for an unusable tokens file or audit log."""
        super().__init__()
        self.port = 0  # the server sets it once it listens; until then, no caller is the owner
        self._config = config
        self._log = log
        self._is_plain = is_plain
        self._header_of, self._names_of, self._connection_of = credentials
        self._lookups = OwnerLookups()
        self._anonymous: WeakKeyDictionary[object, tuple[Caller, float]] = WeakKeyDictionary()  # a connection's caller, and until when
        self._audit = Audit(config.audit_log, log)
        self._tokens = config.known_tokens()
        self._authenticates = config.authenticates
        self._revocations = None if self._tokens is None else RevocationWatcher(self._tokens)
        self._streaming_methods: set[str] = set()
        if config.allows_roleless_certificates:
            log.warning("roleless_certificates_allowed", why=_ROLELESS_WARNING)

    def wrap_handler(self, method: str, handler: Handler[object, object]) -> Handler[object, object]:
        """Wrap a handler, and remember whether its method streams responses: such a call must end if its bearer token is revoked."""
        if handler.response_streaming:
            self._streaming_methods.add(method)
        return super().wrap_handler(method, handler)

    def around(self, method: str, behaviour: Behaviour) -> Behaviour:
        if method == HEALTH_CHECK:
            files = {"tokens": self._config.tokens is not None, "tenants": self._config.has_tenants, "models": True}
            return with_config_health(behaviour, [kind for kind, is_used in files.items() if is_used])
        allowed = roles_for(method)
        needs_identity = self._authenticates or self._tokens is not None or self._config.has_tenants or self._config.identifies_all
        is_public = self._config.is_insecure and Role.CLIENT in allowed and not (needs_identity or method in PER_CALLER)
        if method in OPEN_TO_ALL or is_public:
            return behaviour
        if self._revocations is not None and method in self._streaming_methods:
            behaviour = self._until_revoked(method, behaviour, self._revocations)
        if allowed <= {Role.OPERATOR, Role.COORDINATOR, Role.SIDECAR} or method in ALSO_AUDITED:
            return self._audited(method, allowed, behaviour)
        identify, header_of = self._identify, self._header_of
        known = self._tokens and self._tokens.caller

        def run_as(identity: Caller, request: object, context: Context) -> Awaitable[object]:
            if identity.role not in allowed:
                raise self._deny(method, identity, context)
            callers.caller.set(identity)  # scoped to the call's task
            return behaviour(request, context)

        async def run_after_lookup(request: object, context: Context) -> object:
            return await run_as(await self._look_up(method, context), request, context)

        @returns_awaitable
        def guarded(request: object, context: Context) -> Awaitable[object]:
            identity = (known and known(header_of(context))) or identify(method, context)  # fast path: a valid token
            return run_after_lookup(request, context) if identity is None else run_as(identity, request, context)

        return guarded

    async def _look_up(self, method: str, context: Context) -> Caller:
        """Identify a caller without a credential by its address and user, and remember that for its connection. Raises NotAllowed."""
        peer = context.peer()
        host = unquote(peer.partition(":")[2]).rpartition(":")[0].strip("[]")
        if self._config.trusts_address(host) or (is_local_peer(peer) and await self._lookups.is_owner(peer, self.port)):
            identity, until = _OPERATOR, math.inf
        elif self._config.is_owner_only:
            self._log.warning("call_refused", method=method, caller=_STRANGER, peer=peer)
            raise NotAllowed(_STRANGER, self._for_owner_only(method))
        else:
            identity, until = _CLIENT, time.monotonic() + _RECHECK_S
        if (connection := self._connection_of(context)) is not None:
            self._anonymous[connection] = identity, until
        return identity

    def _remembered(self, context: Context) -> Caller | None:
        """Return what `_look_up` has found for the call's connection, if that still holds."""
        connection = self._connection_of(context)
        if connection is None or (found := self._anonymous.get(connection)) is None:
            return None
        identity, until = found
        return identity if time.monotonic() < until else None

    def _for_owner_only(self, method: str) -> str:
        return f"call {method.removeprefix('/')}: {_OWNER_HINT if self._config.trusted_network is None else _COMPOSE_HINT}"

    def _until_revoked(self, method: str, behaviour: Behaviour, revocations: RevocationWatcher) -> Behaviour:
        """End a stream with NotIdentified when the token that opened it is revoked."""

        async def watched(request: object, context: Context) -> object:
            authorization, identity = self._header_of(context), callers.caller.get()
            if identity is None or not self._config.is_checked(authorization):  # identified by its certificate or address
                return await behaviour(request, context)
            try:
                return await revocations.run(authorization, identity._replace(address=""), lambda: behaviour(request, context))
            except TokenRevoked:
                self._log.warning("stream_revoked", method=method, caller=str(identity), peer=context.peer())
                raise NotIdentified from None

        return watched

    def _audited(self, method: str, allowed: frozenset[Role], behaviour: Behaviour) -> Behaviour:
        """Authorize a privileged call, and write an audit line with its caller, address, request and result."""
        is_exposed = self._is_plain and method in WITH_SECRETS

        async def guarded(request: object, context: Context) -> object:
            identity, result = Caller(Role.CLIENT, "unknown", context.peer()), "refused"
            gateway = None
            try:
                identity = (self._identify(method, context) or await self._look_up(method, context))._replace(address=identity.address)
                is_gateway = identity.role is Role.GATEWAY or identity[:2] == _OPERATOR[:2]  # without authentication, it is an operator
                may_delegate = is_gateway and method in DELEGABLE_METHODS
                if may_delegate and (operator := delegating_operator(context.invocation_metadata() or ())):
                    gateway, identity = identity, Caller(Role.OPERATOR, operator, identity.address)
                if identity.role not in allowed:
                    raise self._deny(method, identity, context)
                if is_exposed and not is_local_peer(identity.address):
                    raise self._deny(method, identity, context, _PLAINTEXT_KEY_HINT)
                callers.caller.set(identity)
                result = "failed"
                response = await behaviour(request, context)
                result = "done"
                return response
            finally:
                self._audit.record(method, identity, request, result, via=gateway)

        return guarded

    def _deny(self, method: str, identity: Caller, context: Context, what: str = "") -> NotAllowed:
        if self._config.has_certificates and not identity.name and is_roleless(self._names_of(context), self._config.trust_domain):
            hint = _ROLELESS_HINT.format(domain=self._config.trust_domain)
            self._log.warning("call_refused", method=method, caller=str(identity), peer=context.peer(), why=hint)
            return NotAllowed(str(identity), f"call {method.removeprefix('/')}: {hint}")
        self._log.warning("call_refused", method=method, caller=str(identity), peer=context.peer())
        if what or self._authenticates or identity.name or not self._config.trusts_owner:
            return NotAllowed(str(identity), what or f"call {method.removeprefix('/')}")
        return NotAllowed(_STRANGER, self._for_owner_only(method))

    def _identify(self, method: str, context: Context) -> Caller | None:
        """Identify the caller by bearer token or certificate, or return None if `_look_up` must. Raises NotIdentified."""
        if self._tokens is not None and (authorization := self._header_of(context)):
            found = self._tokens.caller(authorization)
            if found is not None:
                return found
            if self._config.is_checked(authorization):
                raise self._deny_unidentified(method, "unknown token", context)
        if not self._authenticates:
            if self._config.is_insecure:
                return _OPERATOR
            return self._remembered(context) if self._config.trusts_owner else _CLIENT
        if not self._config.has_certificates:
            raise self._deny_unidentified(method, "nobody", context)
        names = self._names_of(context)
        if self._config.allows_roleless_certificates and is_roleless(names, self._config.trust_domain):
            return _ROLELESS_OPERATOR
        return certified_caller(names, self._config.trust_domain)

    def _deny_unidentified(self, method: str, identity: str, context: Context) -> NotIdentified:
        self._log.warning("call_refused", method=method, caller=identity, peer=context.peer())
        return NotIdentified()
