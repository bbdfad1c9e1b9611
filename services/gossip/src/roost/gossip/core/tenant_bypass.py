"""Keep one tenant's burst from delaying other tenants in a gossip sidecar's queue.

The sidecar's queue ignores tenants, while the workers' queues are fair. So when queues grow long, new requests skip the sidecar's queue
and wait on a worker. Short queues stay in the sidecar, because that batches model loads and cuts the mean wait by up to a third.
A request also skips the queue if its model needs a load, and another tenant's models hold more of the memory.
"""

from collections import Counter, OrderedDict
from collections.abc import Callable
from dataclasses import replace
from typing import Final

from roost.cluster.decision import PlacementRequest, Tenant
from roost.scheduler.decider import Decider

BACKLOG_PER_SLOT: Final = 4  # queued requests per slot that count as a backlog
MAX_BACKLOG: Final = 64  # this many always count; it is below the worker queue length at which a sidecar holds requests back
MAX_REMEMBERED: Final = 8192  # requests whose tenants are kept for the metrics


class TenantBypass:
    """Keeps one tenant's burst from delaying others, by letting requests skip the gossip sidecar's queue under a backlog.

    They queue at a worker instead, because only workers' queues are fair between tenants. Nothing is skipped until a tenant has been seen.
    `refresh` updates the scheduler with the latest gossip.
    """

    def __init__(self, decider: Decider, refresh: Callable[[], object]) -> None:
        self._refresh = refresh
        self._decider = decider
        self._has_tenants = False
        self._tenants: OrderedDict[str, str] = OrderedDict()  # by request id
        self._last_users: dict[str, Tenant] = {}  # by loaded model

    def admit(self, request: PlacementRequest, caller_tenant: str = "") -> PlacementRequest:
        """Under a backlog, mark a request to skip the sidecar's queue, because only workers' queues are fair between tenants.

        Requests are marked only once a tenant has been seen, in a request or in a caller's token (`caller_tenant`). The returned request
        has no tenant, as the sidecar's scheduler ignores tenants.
        """
        name = caller_tenant if request.tenant is None else request.tenant.name
        if name:
            self._tenants[request.request_id] = name
            if len(self._tenants) > MAX_REMEMBERED:
                self._tenants.popitem(last=False)
        self._has_tenants |= request.tenant is not None or bool(caller_tenant)
        if not self._has_tenants:
            return request
        tenant = request.tenant or Tenant(caller_tenant)
        if request.tenant is not None:
            request = replace(request, tenant=None, requested_priority=0)
        if not request.may_queue or request.is_background:
            return request
        if self._meets_backlog(request) or self._is_crowded_out(request, tenant):
            return replace(request, may_queue=False)
        return request

    def tenant_of(self, request: PlacementRequest) -> str:
        """Return the tenant that `admit` has taken from a recent request, or ""."""
        return self._tenants.get(request.request_id, "")

    def _is_crowded_out(self, request: PlacementRequest, tenant: Tenant) -> bool:
        """Return whether the model needs a load, after which another tenant would still have more models loaded for its weight.

        A loaded model counts for the tenant that used it last, which this call records.
        """
        placer = self._decider.placer
        fleet, model = placer.fleet, placer.resolve_alias(request).model
        if fleet.replica_count(model):
            self._last_users[model] = tenant
            return False
        self._last_users = {name: user for name, user in self._last_users.items() if fleet.replica_count(name)}
        if any(len(fleet.ready_on(name)) > 1 for name in self._last_users):  # the scheduler first takes a spare replica
            return False
        held = Counter([user for name, user in self._last_users.items() if not fleet.is_external(name)])
        own_share = (held[tenant] + 1) / tenant.weight
        return any(count / user.weight > own_share for user, count in held.items())

    def _meets_backlog(self, request: PlacementRequest) -> bool:
        """Return whether the request faces a long queue, either in this sidecar or on every worker that has its model.

        If no worker has the model, the queues of all workers count.
        """
        self._refresh()
        placer = self._decider.placer
        fleet = placer.fleet
        if not len(fleet):
            return False
        if self._decider.dispatcher.count >= min(MAX_BACKLOG, fleet.slots()):
            return True
        holders = [each for each in fleet.ready_on(placer.resolve_alias(request).model).values() if each.node_id not in request.excluded]
        return all(each.queue_depth >= min(MAX_BACKLOG, BACKLOG_PER_SLOT * each.state.slots) for each in holders or fleet.candidates())
