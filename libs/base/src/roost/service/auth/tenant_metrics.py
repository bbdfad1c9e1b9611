"""Hide other tenants' series from a reader of /metrics."""

from __future__ import annotations

import copy
from collections.abc import Iterable
from typing import Final

from prometheus_client import CollectorRegistry
from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from roost.service.auth.callers import Caller
from roost.service.auth.roles import Role

TENANT_LABEL: Final = "tenant"
READS_ALL_TENANTS: Final = frozenset({Role.OPERATOR, Role.MONITOR})


def visible_metrics(registry: CollectorRegistry, reader: Caller | None) -> CollectorRegistry:
    """Return the metrics that `reader` may see; None is an anonymous reader.

    Operators and monitors see everything. Other readers see the series without a tenant label, and those of their own tenant.
    """
    if reader is not None and reader.role in READS_ALL_TENANTS:
        return registry
    visible = CollectorRegistry(auto_describe=True)  # `?name[]=` finds collectors by the names that they describe
    visible.register(_TenantView(registry, "" if reader is None else reader.tenant))
    return visible


class _TenantView(Collector):
    """A snapshot of a registry for one scrape."""

    def __init__(self, registry: CollectorRegistry, tenant: str) -> None:
        self._families = [copy.copy(family) for family in registry.collect()]
        for family in self._families:
            family.samples = [sample for sample in family.samples if sample.labels.get(TENANT_LABEL, tenant) == tenant]

    def collect(self) -> Iterable[Metric]:
        return self._families
