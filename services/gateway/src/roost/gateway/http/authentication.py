"""Identify HTTP callers by bearer token (the OpenAI API key) or client certificate, and check their role."""

from typing import Final

from starlette.types import Scope

from roost.cluster.errors import NotAllowed, NotIdentified
from roost.gateway.http.request_ids import header
from roost.gateway.http.server import CERTIFICATE_NAMES
from roost.service.auth.callers import Caller, certified_caller, parse_bearer_token
from roost.service.auth.guard import AccessConfig
from roost.service.auth.roles import roles_for
from roost.service.auth.tokens import PREFIX

EQUIVALENT_RPC: Final = "/roost.api.v1.Inference/Chat"  # the roles that may call it may use the whole HTTP API


class HttpAuthenticator:
    """Apply the gateway's API keys, `--tokens` and `--tls-authority` to HTTP requests. Any one credential is enough."""

    def __init__(self, access: AccessConfig) -> None:
        """Load the bearer tokens file, if one is configured. Raises CannotStart if it cannot be read."""
        self._access = access
        self._tokens = access.known_tokens()
        self.needs_credential = access.authenticates

    def identify(self, scope: Scope) -> tuple[Caller | None, str]:
        """Authenticate an HTTP request, and return (caller, Authorization header). Raises NotIdentified or NotAllowed.

        The caller is None if none is needed or given. The header is "" unless a bearer token identified the caller.
        """
        if self._tokens is not None and (authorization := authorization_of(scope)):
            if (found := self._tokens.caller(authorization)) is not None:
                return _authorized(found), authorization
            # OpenAI's SDKs always send an API key, so a certificate holder may send a placeholder. A revoked token is no placeholder.
            if PREFIX in authorization and self._access.is_checked(authorization) and parse_bearer_token(authorization).startswith(PREFIX):
                raise NotIdentified
        if not self.needs_credential:
            return None, ""
        names: tuple[bytes, ...] | None = scope.get(CERTIFICATE_NAMES)
        if names is None:
            raise NotIdentified
        return _authorized(certified_caller(names, self._access.trust_domain)), ""

    def check_token(self, authorization: str) -> None:
        """Raise NotIdentified if the token has been revoked, NotAllowed if its role may no longer run requests."""
        found = None if self._tokens is None else self._tokens.caller(authorization)
        if found is None:
            raise NotIdentified
        _authorized(found)


def authorization_of(scope: Scope) -> str:
    """Return the request's token as an Authorization value. Anthropic's clients send it in X-Api-Key."""
    authorization, key = header(scope, b"authorization"), header(scope, b"x-api-key")
    return f"Bearer {key}" if key and not parse_bearer_token(authorization).startswith(PREFIX) else authorization


def _authorized(caller: Caller) -> Caller:
    if caller.role not in roles_for(EQUIVALENT_RPC):
        raise NotAllowed(str(caller), "run requests")
    return caller
