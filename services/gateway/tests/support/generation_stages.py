"""The gateway's request stages over a stand-in for its client, whose `now` is the clock."""

from prometheus_client import CollectorRegistry

from roost.gateway.metrics import GatewayMetrics
from roost.gateway.models.directory import ModelDirectory
from roost.gateway.models.limits import ModelLimits
from roost.gateway.peers.links import HubLinks
from roost.gateway.peers.tenant_limits import SharedLimits
from roost.gateway.requests.generations import Generations
from roost.gateway.requests.reporting import RequestReporter
from roost.infra.auth.api_keys import KeyRing
from roost.infra.auth.tenants import Tenants
from roost.infra.telemetry.tracing import Spans


def generations_over(client, limits, keys=None, tenants=None):
    def clock():
        return client.now

    reporter = RequestReporter(GatewayMetrics(CollectorRegistry()), None, Spans(), 0.0, clock)
    model_limits = ModelLimits(keys or KeyRing(), ModelDirectory(client, clock))
    return Generations(
        client, limits, model_limits, reporter, tenant_limits=SharedLimits(tenants or Tenants(None), HubLinks()), clock=clock
    )
