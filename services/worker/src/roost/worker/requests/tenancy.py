"""Determine each request's tenant, fair-share weight, priority and cache owner from the caller's identity.

A gateway or operator may set any tenant and weight in the request. For other callers, the tenant comes from the auth token, and its weight
and priority limit from the worker's tenants file. Their request fields are ignored rather than rejected, so that a gateway without the
`gateway` role still works.
"""

from collections.abc import Callable
from typing import NamedTuple

from roost.cluster.conversations import UNVERIFIED
from roost.cluster.errors import InvalidField
from roost.cluster.names import check_priority, check_worker_name
from roost.cluster.request import Tenant
from roost.service.auth.callers import Caller, caller
from roost.service.auth.ownership import owner_of, verified_owner
from roost.service.auth.tenants import MAX_TENANTS, MAX_WEIGHT, MAY_ACT_FOR_TENANTS, MIN_WEIGHT, Tenants
from roost.service.codec.decisions import stated_owner
from roost.service.telemetry.logs import get_logger
from roost.v1 import worker_pb2

MAX_CALLER_CHARACTERS = 256
_IGNORED = "only the gateway and operator roles may state a tenant or weight, so these requests use their caller's own fair share"


class TenantShare(NamedTuple):
    """A request's verified tenant, and its `priority` after capping it at the highest that the tenant may use.

    `requested_priority` is the priority that the client asked for if the cap lowered it, else 0.
    """

    tenant: Tenant
    priority: int
    requested_priority: int
    is_background: bool = False  # all of the tenant's requests are


def scoped_caller(stated: str) -> str:
    """Return the caller that a request counts for. Any role but a gateway or operator can name callers only under its own name."""
    identity, stated = caller.get(), stated[:MAX_CALLER_CHARACTERS]
    if identity is None or not identity.name or identity.role in MAY_ACT_FOR_TENANTS:
        return stated
    return f"{identity}: {stated}" if stated else str(identity)


def _may_act_for_tenants(identity: Caller | None) -> bool:
    return identity is None or identity.role in MAY_ACT_FOR_TENANTS  # only a worker with --insecure identifies nobody


class TenantResolver:
    """Determines the tenant of each request. `tenants` is the worker's tenant configuration, if any.

    `has_had_keys` says whether the cluster has ever had an API key.
    """

    def __init__(self, tenants: Tenants | None, has_had_keys: Callable[[], bool] = lambda: False) -> None:
        self.has_had_keys = has_had_keys
        self._tenants = tenants
        self._low_weights: dict[str, float] = {}  # stated weights below 1, so that bypassing the gateway does not raise them
        self._has_warned = False

    def resolve(self, wire: worker_pb2.RequestEnvelope) -> TenantShare | None:
        """Return the request's tenant and priority, or None if it has no tenant. Raises InvalidField."""
        identity = caller.get()
        name = "" if identity is None else identity.tenant
        if wire.tenant or wire.tenant_weight:
            if _may_act_for_tenants(identity):
                return self._stated(wire, name)
            if not self._has_warned and wire.tenant != name:
                self._has_warned = True
                get_logger().warning("tenant_ignored", caller=str(identity), why=_IGNORED)
        return self._configured(wire, name) if name or self._tenants is not None else None

    def owner(self, wire: worker_pb2.RequestEnvelope) -> str:
        """Return whose prompt caches the request uses. Raises InvalidField."""
        identity = caller.get()
        owner = verified_owner(stated_owner(wire)) or ""
        # A gateway that the worker cannot tell from a stranger still keeps its callers apart, but reaches no trusted gateway's caches.
        if owner and not owner_of(identity) and not _may_act_for_tenants(identity):
            return UNVERIFIED + owner
        return owner

    def _stated(self, wire: worker_pb2.RequestEnvelope, own_name: str) -> TenantShare:
        """Return the tenant, fair-share weight and priority that a trusted caller, such as a gateway, set in the request.

        A caller that sets a weight is trusted to have enforced the tenant's priority limit. Otherwise the weight and the limit come from
        the worker's own tenant configuration.
        """
        name, weight = check_worker_name(wire.tenant, "tenant") if wire.tenant else own_name, wire.tenant_weight
        if not weight:
            return self._configured(wire, name)
        if not MIN_WEIGHT <= weight <= MAX_WEIGHT:
            raise InvalidField("tenant_weight", f"must be {MIN_WEIGHT:g} to {MAX_WEIGHT:g}, or 0 if not known (got {weight})")
        self._low_weights.pop(name, None)
        if weight < 1.0 and len(self._low_weights) < MAX_TENANTS:
            self._low_weights[name] = weight
        return TenantShare(Tenant(name, weight), wire.priority, check_priority(wire.asked_priority, "asked_priority"))

    def _configured(self, wire: worker_pb2.RequestEnvelope, name: str) -> TenantShare:
        priority = check_priority(wire.priority)
        if self._tenants is None:
            return TenantShare(Tenant(name, self._low_weights.get(name, 1.0)), priority, 0)
        limits = self._tenants.limits(name)
        requested = priority if priority > limits.priority else 0
        return TenantShare(Tenant(name, limits.weight), min(priority, limits.priority), requested, limits.background)
