"""A server interceptor that authenticates every call and enforces the role table.

If certificates or tokens are configured, they identify the caller. Otherwise local callers are operators and remote callers are clients.
With `--insecure`, remote callers are operators too.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

from roost.cluster.errors import NotAllowed, NotIdentified
from roost.service.auth import callers
from roost.service.auth.audit import Audit
from roost.service.auth.callers import SAN_KEY, Caller, authorization_in, is_from_here, is_roleless, of_certificate, token_in
from roost.service.auth.delegation import DELEGABLE_METHODS, delegating_operator
from roost.service.auth.revocation import RevocationWatcher, TokenRevoked
from roost.service.auth.roles import OPEN_TO_ALL, WITH_SECRETS, Role, roles_for
from roost.service.auth.tokens import KnownTokens
from roost.service.config_health import HEALTH_CHECK, with_config_health
from roost.service.rpc.interceptors import Behaviour, Context, Handler, WrappingInterceptor, handing_on
from roost.service.telemetry.logs import Logger

_UNNAMED_ELSEWHERE = "call it from another machine without a certificate or token; see --tls-authority and --tokens, or --insecure"

_OVERHEARD = "send a key in plain text from another machine: enable TLS on this server, or call it from its own machine"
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
    """

    trust_domain: str = "roost"
    has_certificates: bool = False
    tokens: Path | None = None
    is_insecure: bool = False
    has_tenants: bool = False
    audit_log: Path | None = None
    allows_roleless_certificates: bool = False


class CredentialSource(NamedTuple):
    """Functions that read a call's `authorization` header (empty if absent) and the names in its verified certificate."""

    authorization: Callable[[Context], str | bytes]
    names: Callable[[Context], tuple[bytes, ...]]


def _header_sent(context: Context) -> str:
    return authorization_in(context.invocation_metadata() or ())


def _names_verified(context: Context) -> tuple[bytes, ...]:
    """Return the peer certificate's names. Avoids `auth_context`, which copies the certificate on each call."""
    return tuple(context.peer_identities() or ()) if context.peer_identity_key() == SAN_KEY else ()


SHOWN_TO_GRPC: Final = CredentialSource(_header_sent, _names_verified)


class Guard(WrappingInterceptor):
    """Authorizes each call. Writes operator-only calls to the audit log, including denied ones, and logs every denial."""

    def __init__(self, terms: AccessConfig, log: Logger, *, is_plain: bool = True, shown: CredentialSource = SHOWN_TO_GRPC) -> None:
        """`is_plain` means that the server does not use TLS. Raises CannotStart if the tokens or the audit log cannot be opened."""
        super().__init__()
        self._terms = terms
        self._log = log
        self._is_plain = is_plain
        self._header_of, self._names_of = shown
        self._audit = Audit(terms.audit_log, log)
        self._tokens = None if terms.tokens is None else KnownTokens(terms.tokens)
        self._names_callers = terms.has_certificates or self._tokens is not None
        self._revocations = None if self._tokens is None else RevocationWatcher(self._tokens)
        self._streaming_methods: set[str] = set()
        if terms.allows_roleless_certificates:
            log.warning("roleless_certificates_allowed", why=_ROLELESS_WARNING)

    def wrapped(self, method: str, handler: Handler[object, object]) -> Handler[object, object]:
        """Note which methods stream their responses: those calls can outlive their token."""
        if handler.response_streaming:
            self._streaming_methods.add(method)
        return super().wrapped(method, handler)

    def around(self, method: str, behaviour: Behaviour) -> Behaviour:
        if method == HEALTH_CHECK:
            files = {"tokens": self._tokens is not None, "tenants": self._terms.has_tenants}
            return with_config_health(behaviour, [kind for kind, is_used in files.items() if is_used])
        allowed = roles_for(method)
        is_anybodys = Role.CLIENT in allowed and not self._names_callers and not self._terms.has_tenants
        if method in OPEN_TO_ALL or is_anybodys:
            return behaviour
        if self._revocations is not None and method in self._streaming_methods:
            behaviour = self._until_revoked(method, behaviour, self._revocations)
        if allowed <= {Role.OPERATOR, Role.COORDINATOR, Role.SIDECAR}:
            return self._audited(method, allowed, behaviour)
        who_is, header_of = self._who, self._header_of
        known = self._tokens and self._tokens.caller

        @handing_on
        def guarded(request: object, context: Context) -> Awaitable[object]:
            who = (known and known(header_of(context))) or who_is(method, context)  # fast path: a valid token
            if who.role not in allowed:
                raise self._refusal(method, who, context)
            callers.caller.set(who)  # scoped to the call's task
            return behaviour(request, context)

        return guarded

    def _until_revoked(self, method: str, behaviour: Behaviour, revocations: RevocationWatcher) -> Behaviour:
        """End a stream with NotIdentified when the token that opened it is revoked."""

        async def watched(request: object, context: Context) -> object:
            authorization, identity = self._header_of(context), callers.caller.get()
            if identity is None or not token_in(authorization):  # identified by its certificate
                return await behaviour(request, context)
            try:
                return await revocations.run(authorization, identity._replace(where=""), lambda: behaviour(request, context))
            except TokenRevoked:
                self._log.warning("stream_revoked", method=method, caller=str(identity), peer=context.peer())
                raise NotIdentified from None

        return watched

    def _audited(self, method: str, allowed: frozenset[Role], behaviour: Behaviour) -> Behaviour:
        """Authorize a privileged call, and write an audit line with its caller, address, request and result."""
        is_exposed = self._is_plain and method in WITH_SECRETS

        async def guarded(request: object, context: Context) -> object:
            who, result = Caller(Role.CLIENT, "unknown", context.peer()), "refused"
            gateway = None
            try:
                who = self._who(method, context)._replace(where=who.where)
                may_delegate = who.role is Role.GATEWAY and method in DELEGABLE_METHODS
                if may_delegate and (operator := delegating_operator(context.invocation_metadata() or ())):
                    gateway, who = who, Caller(Role.OPERATOR, operator, who.where)
                if who.role not in allowed:
                    raise self._refusal(method, who, context)
                if is_exposed and not is_from_here(who.where):
                    raise self._refusal(method, who, context, _OVERHEARD)
                callers.caller.set(who)
                result = "failed"
                answer = await behaviour(request, context)
                result = "done"
                return answer
            finally:
                self._audit.tell(method, who, request, result, via=gateway)

        return guarded

    def _refusal(self, method: str, who: Caller, context: Context, what: str = "") -> NotAllowed:
        if self._terms.has_certificates and not who.name and is_roleless(self._names_of(context), self._terms.trust_domain):
            hint = _ROLELESS_HINT.format(domain=self._terms.trust_domain)
            self._log.warning("call_refused", method=method, caller=str(who), peer=context.peer(), why=hint)
            return NotAllowed(str(who), f"call {method.removeprefix('/')}: {hint}")
        self._log.warning("call_refused", method=method, caller=str(who), peer=context.peer())
        return NotAllowed(str(who), what or (f"call {method.removeprefix('/')}" if self._names_callers else _UNNAMED_ELSEWHERE))

    def _who(self, method: str, context: Context) -> Caller:
        """Return the caller's identity, without its address. Raises NotIdentified."""
        if not self._names_callers:
            return _OPERATOR if self._terms.is_insecure or is_from_here(context.peer()) else _CLIENT
        if self._tokens is not None and (shown := self._header_of(context)):
            found = self._tokens.caller(shown)
            if found is not None:
                return found
            if token_in(shown):
                raise self._unknown(method, "unknown token", context)
        if not self._terms.has_certificates:
            raise self._unknown(method, "nobody", context)
        names = self._names_of(context)
        if self._terms.allows_roleless_certificates and is_roleless(names, self._terms.trust_domain):
            return _ROLELESS_OPERATOR
        # A certificate from the trusted CA that has no role gets client rights.
        return of_certificate(names, self._terms.trust_domain) or _CLIENT

    def _unknown(self, method: str, who: str, context: Context) -> NotIdentified:
        self._log.warning("call_refused", method=method, caller=who, peer=context.peer())
        return NotIdentified()

    def __repr__(self) -> str:
        return f"<Guard {self._terms}>"
