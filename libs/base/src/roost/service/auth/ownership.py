"""Name the owner of a request's prompt caches and stored responses.

The owner is the caller's tenant or, without one, its own key, token or certificate. Callers without a credential have the owner "".
A tenant's owner is its name. Every other owner starts with "#", which no tenant's name can have.
"""

import hashlib
from functools import lru_cache

from roost.service.auth.callers import Caller, caller
from roost.service.auth.tenants import MAY_ACT_FOR_TENANTS


def owner_of(identity: Caller | None) -> str:
    """Return the owner of a caller's own requests."""
    if identity is None:
        return ""
    if identity.tenant:
        return identity.tenant
    if identity.credential:
        return _digest(identity.credential)
    # A certificate is renewed under the same name.
    return _digest(identity.role.value, identity.name) if identity.name else ""


def owner_of_caller() -> str:
    """Return the owner of the current call."""
    return owner_of(caller.get())


def verified_owner(stated: str | None) -> str | None:
    """Return the owner of a scheduler's or worker's current request, which `stated` one or None. Return None if nobody is known.

    Gateways and operators act for any owner. What another caller states only divides its own caches.
    A caller without a credential cannot be verified, so its statement stands.
    """
    identity = caller.get()
    own = owner_of(identity)
    if identity is None or not own:
        return stated
    if stated is None:
        return own
    if identity.role in MAY_ACT_FOR_TENANTS:
        return stated
    return own if stated in ("", own) else _digest(own, stated)


@lru_cache(maxsize=4096)
def _digest(*parts: str) -> str:
    return "#" + hashlib.sha256(ascii(parts).encode()).hexdigest()[:32]
