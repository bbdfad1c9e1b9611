"""Who looks at a page of the metrics port. The rules are the guard's, for what speaks HTTP.

Over TLS a caller is who its token or certificate says. In plain text a token has to be shown where tokens are asked for, and only from this
machine: from elsewhere all could read it. Where only certificates are, nobody can say who they are. Where neither is, whoever calls from
this machine is its operator and everybody else a client, as for gRPC; a call that a proxy handed on, or that was sent to a name, comes from
elsewhere whatever its address.
"""

from __future__ import annotations

import ipaddress
from typing import Final, NamedTuple
from wsgiref.types import WSGIEnvironment

from roost.cluster.errors import NotAllowed, NotIdentified
from roost.service.auth.callers import Caller, is_from_here, names_in, of_certificate, token_in
from roost.service.auth.guard import AccessConfig
from roost.service.auth.roles import Role, roles_for
from roost.service.auth.tokens import KnownTokens

CERTIFICATE: Final = "roost.certificate"  # in a request's environment, where it came over TLS: what the other side showed, or nothing


class Browser(NamedTuple):
    """One request: the address it comes from, what its headers say, and the names in its certificate (None: it showed none)."""

    address: str
    host: str = ""
    authorization: str = ""
    is_handed_on: bool = False
    is_secure: bool = False
    names: tuple[bytes, ...] | None = None

    @property
    def is_here(self) -> bool:
        """A page of a stranger may have a browser of this machine call it, by a name that leads here: not by an address."""
        address = f"[{self.address}]" if ":" in self.address else self.address
        family = "ipv6" if ":" in self.address else "ipv4"
        return not self.is_handed_on and _is_plain(self.host) and is_from_here(f"{family}:{address}:0")


class BrowserGuard:
    """State: the tokens."""

    def __init__(self, terms: AccessConfig) -> None:
        """Raises CannotStart if the tokens cannot be read."""
        self._terms = terms
        self._tokens = None if terms.tokens is None else KnownTokens(terms.tokens)

    def who(self, browser: Browser) -> Caller:
        """Raises NotIdentified, NotAllowed."""
        if browser.is_secure and (self._tokens is not None or self._terms.has_certificates):
            return self._named(browser)._replace(where=browser.address)
        if self._tokens is None:
            if self._terms.has_certificates:
                raise NotAllowed(
                    "a browser",
                    "see this in plain text where only certificates say who calls: start it with --metrics-tls, or with --tokens",
                )
            return Caller(Role.OPERATOR if self._terms.is_insecure or browser.is_here else Role.CLIENT, where=browser.address)
        if not browser.is_here:
            raise NotAllowed(
                "a browser",
                "show a token from another machine in plain text: start it with --metrics-tls, or forward the port to this one (ssh -L)",
            )
        found = self._tokens.caller(browser.authorization)
        if found is None:
            raise NotIdentified
        return found._replace(where=browser.address)

    def _named(self, browser: Browser) -> Caller:
        if self._tokens is not None and token_in(browser.authorization):
            found = self._tokens.caller(browser.authorization)
        else:
            found = None if browser.names is None else of_certificate(browser.names, self._terms.trust_domain) or Caller(Role.CLIENT)
        if found is None:
            raise NotIdentified
        return found

    @staticmethod
    def check(caller: Caller, method: str) -> None:
        """Raises NotAllowed if the caller's role does not have that call."""
        if caller.role not in roles_for(method):
            raise NotAllowed(str(caller), f"call {method.removeprefix('/')}")


def browser_of(environ: WSGIEnvironment) -> Browser:
    """As the metrics port's server tells of a request."""
    certificate = environ.get(CERTIFICATE)
    return Browser(
        address=environ["REMOTE_ADDR"],
        host=environ.get("HTTP_HOST", ""),
        authorization=environ.get("HTTP_AUTHORIZATION", ""),
        is_handed_on=any(name in environ for name in ("HTTP_X_FORWARDED_FOR", "HTTP_FORWARDED", "HTTP_VIA")),
        is_secure=certificate is not None,
        names=names_in(certificate) if certificate else None,
    )


def _is_plain(host: str) -> bool:
    """Whether a Host header is an address, or the one name that is never looked up; a browser sends it always, tools may leave it out."""
    name = host.rpartition(":")[0] if host.count(":") == 1 or "]:" in host else host
    if not name or name == "localhost":
        return True
    try:
        ipaddress.ip_address(name.strip("[]"))
    except ValueError:
        return False
    return True
